//! Transactional keys: the engine keys for the lock and the versions of a user key.
//!
//! ```text
//! user key        as sent by the client; in API V2, including mode and keyspace
//! lock            'z' memcomparable(user key)
//! version         'z' memcomparable(user key)  inverted timestamp (8 bytes, big-endian)
//! ```
//!
//! Region boundaries are compared with the part after `z`. The encoding is self-terminating, so all versions of a key
//! are adjacent, newest first, and sort directly after the key of its lock.

use bytes::Bytes;
use skerry_proto::codec;
use skerry_proto::redaction::Redacted;
use skerry_proto::types::Ts;
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::{KeyRange, keys};

use crate::error::Result;

/// Bytes of a timestamp in a key.
const TS_BYTES: usize = 8;

/// A user key encoded for the engine, without a timestamp. This is also the key of its lock.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// Encodes a user key.
    pub fn from_user_key(user_key: &[u8]) -> Key {
        Key(keys::data_key(&codec::encode_bytes(user_key)))
    }

    /// Wraps a key of the `lock` family, or a version's key without its timestamp.
    pub fn from_encoded(bytes: &[u8]) -> Key {
        Key(Bytes::copy_from_slice(bytes))
    }

    /// Returns the encoded key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the encoded key without copying. It identifies both the lock and the latch.
    pub fn to_bytes(&self) -> Bytes {
        self.0.clone()
    }

    /// Decodes the user key.
    pub fn user_key(&self) -> Result<Bytes> {
        let encoded = keys::region_key(&self.0).ok_or_else(|| corrupted("no data prefix"))?;
        match codec::decode_bytes(encoded) {
            Ok((user_key, [])) => Ok(user_key.into()),
            Ok(_) => Err(corrupted("it has trailing bytes")),
            Err(error) => Err(corrupted(&error.to_string())),
        }
    }

    /// Returns the engine key of the version at `ts`.
    pub fn with_ts(&self, ts: Ts) -> Bytes {
        let mut bytes = Vec::with_capacity(self.0.len() + TS_BYTES);
        bytes.extend_from_slice(&self.0);
        bytes.extend_from_slice(&codec::encode_u64_descending(ts.get()));
        bytes.into()
    }

    /// Returns the range that covers all versions of this key.
    pub fn versions_range(&self) -> KeyRange {
        KeyRange { start: self.with_ts(Ts::MAX), end: self.versions_end() }
    }

    /// Returns the smallest engine key after all versions of this key, and before those of the next.
    pub fn versions_end(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.0.len() + TS_BYTES + 1);
        bytes.extend_from_slice(&self.0);
        // Timestamp 0 is the last possible version, and a further zero byte gives its successor.
        bytes.extend_from_slice(&[0xFF; TS_BYTES]);
        bytes.push(0);
        bytes.into()
    }

    /// Returns the timestamp of `version`, if it belongs to this key.
    pub fn version_ts(&self, version: &[u8]) -> Option<Ts> {
        let suffix = version.strip_prefix(&self.0[..])?;
        let bytes: [u8; TS_BYTES] = suffix.try_into().ok()?;
        Some(Ts::from(!u64::from_be_bytes(bytes)))
    }
}

/// Splits a version's engine key into the encoded key and the timestamp.
pub fn split_version(version: &[u8]) -> Result<(&[u8], Ts)> {
    let (key, ts) = version
        .split_last_chunk::<TS_BYTES>()
        .ok_or_else(|| corrupted("shorter than a timestamp"))?;
    Ok((key, Ts::from(!u64::from_be_bytes(*ts))))
}

/// Shows the user key rather than its encoding.
impl std::fmt::Debug for Key {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.user_key() {
            Ok(user_key) => write!(formatter, "\"{}\"", Redacted(&user_key)),
            Err(_) => write!(formatter, "corrupted key \"{}\"", Redacted(&self.0)),
        }
    }
}

fn corrupted(reason: &str) -> crate::Error {
    skerry_raftstore::Error::corrupted(CorruptionKind::Record, "a transactional key", reason).into()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_survives_a_round_trip_and_corruption_is_reported() {
        let key = Key::from_user_key(b"x\0\0\0account");
        assert_eq!(&key.user_key().unwrap()[..], b"x\0\0\0account");
        let refused = |bytes: &[u8]| Key::from_encoded(bytes).user_key().unwrap_err().to_string();
        assert!(refused(b"\x01\x01").contains("[corruption=record]"));
        assert!(refused(&key.with_ts(Ts::from(3))).contains("[corruption=record]"));
        assert!(split_version(b"short").is_err());
    }

    proptest! {
        #[test]
        fn versions_of_a_key_are_adjacent_and_sorted_newest_first(
            a in vec(0..3_u8, 0..12), b in vec(0..3_u8, 0..12), x in any::<u64>(), y in any::<u64>(),
        ) {
            let one = Key::from_user_key(&a);
            let other = Key::from_user_key(&b);
            let x = Ts::from(x);
            let y = Ts::from(y);
            prop_assert_eq!(one.with_ts(x).cmp(&other.with_ts(y)), a.cmp(&b).then(y.cmp(&x)));
            prop_assert_eq!(one.versions_range().contains(&other.with_ts(y)), a == b);
            prop_assert_eq!(one.version_ts(&other.with_ts(y)), (a == b).then_some(y));
            let version = one.with_ts(x);
            prop_assert_eq!(split_version(&version).unwrap(), (one.as_bytes(), x));
            prop_assert!(one.as_bytes() < &one.with_ts(Ts::MAX)[..]);
        }
    }
}
