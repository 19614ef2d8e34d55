//! The stored form of a raw value: the user's bytes, the expiry time, and a byte of flags.
//!
//! ```text
//! user value ‖ expiry: 8 bytes, big-endian, seconds since 1970 ‖ flags: bit 0 = has an expiry
//! ```
//!
//! Every value has the nine-byte suffix, in both API versions, so TTLs work for every client and the format never has
//! to be guessed. Without an expiry, its eight bytes are zero.
//!
//! **Invariant.** A pair has *expired* when `expiry <= now`. From then on every read treats it as absent, whether or
//! not it has been physically removed. Decoding is strict: bytes that the encoder cannot have written are reported as
//! corruption. Checked by `a_value_expires_at_the_second_of_its_expiry` and
//! `every_decodable_value_is_encoded_to_the_same_bytes`.
//!
//! Expiry uses the store's wall clock, because a TTL must survive a restart. Setting the clock back extends TTLs by the
//! same amount, and can revive an expired pair that has not been removed yet.

use bytes::Bytes;
use skerry_raftstore::CorruptionKind;

use crate::error::{Error, Refusal, Result};

/// The length of the expiry time and the flags, which follow the user's value.
const SUFFIX_BYTES: usize = 9;
/// The flag of a value that expires. No other flag is defined.
const HAS_EXPIRY: u8 = 1;

/// A value as it was stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The user's value.
    pub user_value: Bytes,
    /// In seconds since 1970; `None` if the value never expires.
    pub expiry: Option<u64>,
}

impl StoredValue {
    /// Creates a value that expires `ttl_seconds` after `now_seconds`, saturating. A TTL of 0 never expires.
    pub fn new(user_value: Bytes, ttl_seconds: u64, now_seconds: u64) -> StoredValue {
        let expiry = (ttl_seconds > 0).then(|| now_seconds.saturating_add(ttl_seconds));
        StoredValue { user_value, expiry }
    }

    /// Encodes the value, with one allocation.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.user_value.len() + SUFFIX_BYTES);
        bytes.extend_from_slice(&self.user_value);
        bytes.extend_from_slice(&self.expiry.unwrap_or(0).to_be_bytes());
        bytes.push(if self.expiry.is_some() { HAS_EXPIRY } else { 0 });
        bytes.into()
    }

    /// Reads what [`StoredValue::encode`] wrote, without copying the user's part.
    pub fn decode(stored: Bytes) -> Result<StoredValue> {
        let (_, expiry) = split(&stored)?;
        let user_value = stored.slice(..stored.len() - SUFFIX_BYTES);
        Ok(StoredValue { user_value, expiry })
    }

    /// Decodes the result of a point read. Returns `None` if the key is absent, or has expired at `now_seconds`.
    pub(super) fn decode_live(
        stored: Option<Bytes>,
        now_seconds: u64,
    ) -> Result<Option<StoredValue>> {
        let Some(stored) = stored else { return Ok(None) };
        StoredValue::decode(stored)?.live_at(now_seconds)
    }

    /// Returns the value unless it has expired at `now_seconds`.
    pub fn live_at(self, now_seconds: u64) -> Result<Option<StoredValue>> {
        Ok(is_live(self.expiry, now_seconds)?.then_some(self))
    }

    /// Returns the seconds left at `now_seconds`, or 0 if the value never expires.
    pub fn ttl_at(&self, now_seconds: u64) -> u64 {
        self.expiry.map_or(0, |expiry| expiry.saturating_sub(now_seconds))
    }
}

/// Splits a stored value into the user's bytes and the expiry. It borrows, so scans copy only what they return.
pub fn split(stored: &[u8]) -> Result<(&[u8], Option<u64>)> {
    let corrupted = |reason: String| {
        skerry_raftstore::Error::corrupted(CorruptionKind::Record, "a raw value", reason)
    };
    let Some((user_value, suffix)) = stored.split_last_chunk::<SUFFIX_BYTES>() else {
        let reason = format!("it has {} bytes, fewer than its suffix", stored.len());
        return Err(corrupted(reason).into());
    };

    let [expiry @ .., flags] = *suffix;
    match (flags, u64::from_be_bytes(expiry)) {
        (0, 0) => Ok((user_value, None)),
        (HAS_EXPIRY, expiry) if expiry > 0 => Ok((user_value, Some(expiry))),
        (flags, expiry) => {
            let reason = format!("flags {flags:#04x} are inconsistent with expiry {expiry}");
            Err(corrupted(reason).into())
        }
    }
}

/// Returns the expiry of a stored value, for compaction. Returns `None` if it never expires, and also if it is corrupt:
/// corruption must be noticed, not cleaned up.
pub fn expiry_of(stored: &[u8]) -> Option<u64> {
    split(stored).ok().and_then(|(_, expiry)| expiry)
}

/// Whether a pair with this expiry is still visible.
pub fn is_live(expiry: Option<u64>, now_seconds: u64) -> Result<bool> {
    check_time_known(expiry.is_some(), now_seconds)?;
    Ok(expiry.is_none_or(|expiry| expiry > now_seconds))
}

/// Fails if a value has an expiry but the store does not know the cluster's time yet (`now_seconds` is 0). The
/// machine's own clock may be years off.
pub fn check_time_known(has_expiry: bool, now_seconds: u64) -> Result<()> {
    if has_expiry && now_seconds == 0 {
        Err(Error::Refused(Refusal::Busy(
            "a key with a TTL needs the cluster's time, which this store does not know yet; see `skerry ctl health`",
        )))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_stored_format_of_raw_values_never_changes() {
        let hexadecimal = |value: StoredValue| {
            value.encode().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
        };
        let user = Bytes::from_static(b"v");
        assert_eq!(
            hexadecimal(StoredValue::new(user.clone(), 0, 1_000)),
            "76 00 00 00 00 00 00 00 00 00"
        );
        assert_eq!(hexadecimal(StoredValue::new(user, 10, 1_000)), "76 00 00 00 00 00 00 03 f2 01");
    }

    #[test]
    fn a_value_expires_at_the_second_of_its_expiry() {
        let value = StoredValue::new(Bytes::from_static(b"v"), 2, 100);
        assert_eq!(value.ttl_at(100), 2);
        assert_eq!(value.ttl_at(101), 1);
        assert!(value.clone().live_at(101).unwrap().is_some());
        assert!(value.live_at(102).unwrap().is_none());
        assert!(
            StoredValue::new(Bytes::new(), u64::MAX, 100).live_at(u64::MAX - 1).unwrap().is_some()
        );
    }

    #[test]
    fn corruption_is_reported_and_never_cleared_away() {
        for corrupted in [
            &b""[..],
            b"12345678",
            b"v\0\0\0\0\0\0\0\0\x01",
            b"v\0\0\0\0\0\0\0\x01\0",
            b"v\0\0\0\0\0\0\0\x01\x03",
        ] {
            assert!(split(corrupted).is_err(), "{corrupted:?}");
            assert!(StoredValue::decode(Bytes::copy_from_slice(corrupted)).is_err());
            assert_eq!(expiry_of(corrupted), None);
        }
    }

    proptest! {
        #[test]
        fn raw_values_survive_a_round_trip(user: Vec<u8>, ttl: u64, now in 1..u64::MAX) {
            let value = StoredValue::new(user.into(), ttl, now);
            let stored = value.encode();
            prop_assert_eq!(expiry_of(&stored), value.expiry);
            prop_assert_eq!(StoredValue::decode(stored).unwrap(), value);
        }

        #[test]
        fn a_value_that_compaction_may_remove_is_never_visible_again(
            ttl: u64, written in 0..1_000_u64, now: u64,
        ) {
            let value = StoredValue::new(Bytes::new(), ttl, written);
            if expiry_of(&value.encode()).is_some_and(|expiry| expiry < now) {
                prop_assert!(value.clone().live_at(now).unwrap().is_none());
                prop_assert!(value.live_at(u64::MAX).unwrap().is_none());
            }
        }

        #[test]
        fn every_decodable_value_is_encoded_to_the_same_bytes(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            if let Ok(value) = StoredValue::decode(bytes.clone()) {
                prop_assert_eq!(value.encode(), bytes);
            }
        }
    }
}
