//! Raw keys: validates the keys that clients send, and maps them to engine keys.
//!
//! | | API V1 | API V2 |
//! | --- | --- | --- |
//! | a client sends | any bytes | `r`, keyspace id (3 bytes), any bytes |
//! | as a region boundary | the client's key | the memcomparable encoding of the client's key |
//! | in the engine | data prefix, then the boundary | data prefix, then the boundary |
//!
//! A *point* key names one pair, and may be empty. A V2 *range* stays within one keyspace: it starts with the
//! keyspace's prefix, and ends inside it or at its upper bound. Both ends are required, because an open end would reach
//! into other keyspaces. A V1 range with an empty end has no upper bound.
//!
//! **Invariant.** Both encodings preserve the order of client keys, so the results of a range need no filtering.
//! Checked by `both_key_encodings_preserve_the_order_of_user_keys`.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::{self, KeyMode};
use skerry_proto::metapb::Region;
use skerry_proto::redaction::Redacted;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::engine::keys::{self, DataSpace};

use crate::error::{Error, Refusal, Result};
use crate::storage::{ApiVersion, clamp_to_region};

/// The length of the mode and keyspace id that precede an application's key in API V2.
const PREFIX_BYTES: usize = 4;
/// An error message quotes at most this many characters of an unknown column family's name.
const QUOTED_FAMILY_CHARS_MAX: usize = 32;

/// Validates and encodes keys for the cluster's API version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawKeyCodec {
    /// The cluster's API version, which is fixed at bootstrap.
    pub version: ApiVersion,
    /// The longest key accepted, as sent by the client.
    pub key_bytes_max: usize,
    /// The data space selected by the request's column family.
    pub space: DataSpace,
}

/// The ends of a range in the form of region boundaries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RawRange {
    /// Inclusive.
    pub start: Bytes,
    /// Exclusive; empty for no bound.
    pub end: Bytes,
}

impl RawRange {
    /// Returns the data keys of the part in `region`, or `None` for an empty range. Fails if the range lies outside the
    /// region, or starts outside it although it `must_start_inside`.
    pub(crate) fn clamp(
        self,
        region: &Arc<Region>,
        space: DataSpace,
        must_start_inside: bool,
    ) -> Result<Option<KeyRange>> {
        let bounds = KeyBounds::new(&self.start, &self.end);
        if bounds.is_empty() {
            return Ok(None);
        }

        match clamp_to_region(region, space, &bounds) {
            Some(range) if !must_start_inside || region.contains_key(&self.start) => {
                Ok(Some(range))
            }
            _ => Err(Refusal::KeyNotInRegion { key: self.start, region: region.clone() }.into()),
        }
    }
}

impl RawKeyCodec {
    /// Selects the data space for a request's column family. In API V1 each of TiKV's three families holds its own
    /// pairs; V2 has only one.
    pub(crate) fn with_column_family(self, family: &str) -> Result<RawKeyCodec> {
        let space = match (family, self.version) {
            ("" | "default", _) => DataSpace::Main,
            ("lock", ApiVersion::V1) => DataSpace::RawLock,
            ("write", ApiVersion::V1) => DataSpace::RawWrite,
            (other, _) => {
                return Err(Error::UnknownColumnFamily {
                    family: other.chars().take(QUOTED_FAMILY_CHARS_MAX).collect(),
                });
            }
        };
        Ok(RawKeyCodec { space, ..self })
    }

    /// Validates a point key and returns its data key.
    pub(crate) fn encode_key(&self, key: &[u8]) -> Result<Bytes> {
        if key.len() > self.key_bytes_max {
            return Err(Error::KeyTooLong { bytes: key.len(), bytes_max: self.key_bytes_max });
        }

        match self.version {
            ApiVersion::V1 => Ok(self.space.key(key)),
            ApiVersion::V2 => match keyspace_of(key) {
                None => {
                    Err(Error::InvalidKeyMode { kind: "raw", mode: 'r', start: format_prefix(key) })
                }
                Some(_) => Ok(self.space.key(&codec::encode_bytes(key))),
            },
        }
    }

    /// Validates and encodes `start..end`. The bounds have no length limit: a client that resumes after a key of
    /// maximum length starts at a longer one.
    pub(crate) fn encode_range(&self, start: &[u8], end: &[u8]) -> Result<RawRange> {
        if self.version == ApiVersion::V1 {
            let start = Bytes::copy_from_slice(start);
            let end = Bytes::copy_from_slice(end);
            return Ok(RawRange { start, end });
        }

        let invalid_range =
            || Error::InvalidRangeMode { start: format_prefix(start), end: format_prefix(end) };
        let keyspace = keyspace_of(start).ok_or_else(invalid_range)?;
        if keyspace_of(end) != Some(keyspace) && end != upper_bound(keyspace) {
            return Err(invalid_range());
        }

        Ok(RawRange {
            start: codec::encode_bytes(start).into(),
            end: codec::encode_bytes(end).into(),
        })
    }

    /// Decodes a data key into the client's key.
    pub(crate) fn decode_key(&self, data_key: &[u8]) -> Result<Bytes> {
        let corrupted = |reason: String| {
            skerry_raftstore::Error::corrupted(CorruptionKind::Record, "a raw key", reason)
        };
        let key = keys::region_key(data_key)
            .ok_or_else(|| corrupted("it has no data prefix".to_string()))?;

        match self.version {
            ApiVersion::V1 => Ok(Bytes::copy_from_slice(key)),
            ApiVersion::V2 => match codec::decode_bytes(key) {
                Ok((key, [])) => Ok(key.into()),
                Ok(_) => Err(corrupted("it has trailing bytes".to_string()).into()),
                Err(error) => Err(corrupted(error.to_string()).into()),
            },
        }
    }
}

/// Returns the data space that holds the keys of a backup's or a watch's `space`.
pub(crate) fn data_space(space: Space) -> DataSpace {
    match space {
        Space::RawLock => DataSpace::RawLock,
        Space::RawWrite => DataSpace::RawWrite,
        Space::Raw | Space::Transactional => DataSpace::Main,
    }
}

/// Returns the mode and keyspace prefix, or `None` if `key` is not a raw key of API V2.
fn keyspace_of(key: &[u8]) -> Option<[u8; PREFIX_BYTES]> {
    let prefix = key.first_chunk::<PREFIX_BYTES>()?;
    (prefix[0] == KeyMode::Raw.byte()).then_some(*prefix)
}

/// Returns the first prefix after `keyspace`, which clients send as the end of an open range.
fn upper_bound(keyspace: [u8; PREFIX_BYTES]) -> [u8; PREFIX_BYTES] {
    // The first byte is 'r', so this cannot overflow.
    (u32::from_be_bytes(keyspace) + 1).to_be_bytes()
}

/// Formats a key's first bytes for an error message. In a key that lacks its prefix, they are user data.
fn format_prefix(key: &[u8]) -> String {
    match &key[..key.len().min(PREFIX_BYTES)] {
        [] => "nothing".to_string(),
        prefix => format!("\"{}\"", Redacted(prefix)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const V1: RawKeyCodec =
        RawKeyCodec { version: ApiVersion::V1, key_bytes_max: 16, space: DataSpace::Main };
    const V2: RawKeyCodec =
        RawKeyCodec { version: ApiVersion::V2, key_bytes_max: 16, space: DataSpace::Main };

    #[test]
    fn raw_keys_survive_a_round_trip_through_the_engine_encoding() {
        for (codec, key) in [(V1, &b"\0a"[..]), (V2, b"r\0\0\0a"), (V2, b"r\xff\xff\xff12345678")] {
            assert_eq!(codec.decode_key(&codec.encode_key(key).unwrap()).unwrap(), key);
        }
        assert!(V2.decode_key(b"zplain").is_err());
        assert!(V1.decode_key(b"\x01\x01").is_err());
    }

    #[test]
    fn invalid_raw_keys_are_refused_with_the_reason() {
        let refused =
            |codec: RawKeyCodec, key: &[u8]| codec.encode_key(key).unwrap_err().to_string();
        assert!(V1.encode_key(b"").is_ok() && V2.encode_key(b"r\0\0\0").is_ok());
        assert!(matches!(V2.encode_key(b""), Err(Error::InvalidKeyMode { .. })));
        assert!(refused(V2, b"x\0\0\0a").contains(r#"starts with "x\x00\x00\x00""#));
        assert!(refused(V2, b"r\0").contains("three bytes of keyspace id"));
        assert!(refused(V1, &[7; 17]).contains("17 bytes is over the limit of 16"));
    }

    #[test]
    fn ranges_stay_in_their_keyspace() {
        assert!(V2.encode_range(b"r\0\0\0", b"r\0\0\x01").is_ok());
        assert!(V2.encode_range(b"r\0\0\0b", b"r\0\0\0a").is_ok(), "inverted is empty, not wrong");
        assert!(V2.encode_range(b"r\xff\xff\xff", b"s\0\0\0").is_ok());

        for (start, end) in [
            (&b"r\0\0\0"[..], &b""[..]),
            (b"", b"r\0\0\0"),
            (b"r\0\0\0", b"r\0\0\x01a"),
            (b"r\0\0\0", b"r\0\0\x02"),
            (b"r\0\0\0", b"s"),
            (b"x\0\0\0", b"x\0\0\x01"),
        ] {
            assert!(
                matches!(V2.encode_range(start, end), Err(Error::InvalidRangeMode { .. })),
                "{start:?}"
            );
        }

        assert!(V1.encode_range(b"", b"").is_ok());
        assert!(V1.encode_range(&[7; 17], b"").is_ok(), "the key behind the longest one");
    }

    #[test]
    fn an_api_version_mismatch_names_both_versions() {
        let text =
            |codec: RawKeyCodec, wire: i32| codec.version.check(wire).unwrap_err().to_string();
        assert!(V1.version.check(0).is_ok() && V1.version.check(1).is_ok());
        assert!(V2.version.check(2).is_ok());
        let text_2 = text(V2, 0);
        assert!(text_2.contains("API V1,") && text_2.contains("bootstrapped with API V2"));
        let text_1 = text(V1, 2);
        assert!(text_1.contains("API V2,") && text_1.contains("bootstrapped with API V1"));
        assert!(text(V1, 77).contains("unknown API version"));
    }

    proptest! {
        #[test]
        fn both_key_encodings_preserve_the_order_of_user_keys(a in "[ab\0]{1,9}", b in "[ab\0]{1,9}") {
            for codec in [V1, V2] {
                let prefix = if codec.version == ApiVersion::V2 { "r\0\0\0" } else { "" };
                let [a, b] = [&a, &b].map(|key| format!("{prefix}{key}").into_bytes());
                let one = codec.encode_key(&a).unwrap();
                let other = codec.encode_key(&b).unwrap();
                prop_assert_eq!(one.cmp(&other), a.cmp(&b));
            }
        }
    }
}
