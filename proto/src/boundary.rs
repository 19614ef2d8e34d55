//! Decides which keys may become region boundaries, and formats boundaries as human-readable text.
//!
//! TiKV's transactional clients decode both boundaries of every region that they use, and fail if they cannot. So a
//! boundary is normally one [encoded key](crate::codec), with nothing after it.
//!
//! With API version 1, raw keys share regions with transactional keys, and are compared with boundaries as they are.
//! The ninth byte of an encoded key is at least 0xF7, so none lies between raw keys such as `session/1` and
//! `session/2`. Only a *raw boundary* (a boundary that is not an encoded key) can divide such keys. The setting
//! `raftstore.raw-boundaries` says whether raw boundaries are allowed.
//!
//! Leaders call [`check`] before they propose any split. `docs/decisions/boundaries.md` has the alternatives.

use prost::bytes::Bytes;

use crate::codec::{self, KeyMode};
use crate::nodepb::RawBoundaries;
use crate::redaction::Redacted;
use crate::region::KeyBounds;

/// The encoding of a key up to this long begins with the whole key, so both divide raw keys at nearly the same point.
pub const SHORT_KEY_BYTES: usize = 8;

/// How TiKV's transactional clients read a boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BoundaryForm {
    /// One encoded key, or the open end of the key space.
    Encoded,
    /// Bytes that the clients fail to decode.
    Raw,
    /// Bytes that the clients decode wrongly, so that they send keys to the wrong region. They ignore anything after an
    /// encoded key, and mistake the encoded empty key for an open end.
    Misleading,
}

impl BoundaryForm {
    pub fn classify(boundary: &[u8]) -> BoundaryForm {
        match codec::decode_bytes(boundary) {
            Ok((key, [])) if !key.is_empty() => BoundaryForm::Encoded,
            Ok(_) => BoundaryForm::Misleading,
            Err(_) if boundary.is_empty() => BoundaryForm::Encoded,
            Err(_) => BoundaryForm::Raw,
        }
    }
}

/// Why a key may not become a boundary.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BoundaryError {
    #[error(
        "a split at the raw key \"{}\" would break TiKV's transactional clients. Split at an encoded key, or at a key \
         of up to eight bytes. A cluster of API version 1 without such clients can set raftstore.raw-boundaries to allow",
        Redacted(.0)
    )]
    Raw(Vec<u8>),
    #[error("a split key must not be the empty key, nor lie between the versions of a key")]
    Misleading,
}

/// Checks that a split of `region` at `key` harms no transactional client, or that `policy` accepts the harm.
pub fn check(
    key: &[u8],
    region: KeyBounds<'_>,
    policy: RawBoundaries,
) -> Result<(), BoundaryError> {
    match (BoundaryForm::classify(key), policy) {
        (BoundaryForm::Encoded, _) | (BoundaryForm::Raw, RawBoundaries::Allow) => Ok(()),
        // Every request that would meet the new boundary already fails at the old one.
        (BoundaryForm::Raw, RawBoundaries::Keep) if is_adjacent_to_raw_boundary(key, region) => {
            Ok(())
        }
        (BoundaryForm::Raw, _) => Err(BoundaryError::Raw(key.to_vec())),
        (BoundaryForm::Misleading, _) => Err(BoundaryError::Misleading),
    }
}

/// Returns the boundary for a request to split `region` at `key`: the key itself if it passes [`check`], or else an
/// encoded key next to it. The encoded key may lie at either end of the region. For the empty key, the result is empty.
pub fn for_request(
    key: &[u8],
    region: KeyBounds<'_>,
    policy: RawBoundaries,
) -> Result<Bytes, BoundaryError> {
    match check(key, region, policy) {
        Ok(()) => Ok(Bytes::copy_from_slice(key)),
        Err(BoundaryError::Misleading) if key.starts_with(codec::EMPTY_KEY) => Ok(Bytes::new()),
        // As in TiKV, a timestamp after the key is dropped.
        Err(BoundaryError::Misleading) => Ok(codec::boundary_near(key).into()),
        Err(BoundaryError::Raw(_)) if key.len() <= SHORT_KEY_BYTES => {
            Ok(codec::encode_bytes(key).into())
        }
        Err(error) => Err(error),
    }
}

/// Whether `key` and one end of `range` are both raw, with no encoded key between them.
pub fn is_adjacent_to_raw_boundary(key: &[u8], range: KeyBounds<'_>) -> bool {
    let is_adjacent = |end: &[u8]| {
        BoundaryForm::classify(end) == BoundaryForm::Raw
            && codec::first_key_from(end) == codec::first_key_from(key)
    };
    BoundaryForm::classify(key) == BoundaryForm::Raw
        && (is_adjacent(range.start) || is_adjacent(range.end))
}

/// Whether split checks have narrowed `region` down to keys that they cannot divide under `policy`.
pub fn is_indivisible(region: KeyBounds<'_>, policy: RawBoundaries) -> bool {
    let has_encoded_ends = BoundaryForm::classify(region.start) == BoundaryForm::Encoded
        && BoundaryForm::classify(region.end) == BoundaryForm::Encoded;
    if region.end.is_empty() || !has_encoded_ends {
        return false;
    }

    match policy {
        // Any boundary is allowed, except between the versions of one key.
        RawBoundaries::Allow => after_versions(region.start).is_some_and(|next| next == region.end),
        // Only encoded boundaries are allowed, and the one below the region's end is not inside the region.
        _ => codec::boundary_below(region.end).unwrap_or_default().as_slice() <= region.start,
    }
}

/// If `key` begins with an encoded key, returns the first boundary after all versions of that key.
pub fn after_versions(key: &[u8]) -> Option<Vec<u8>> {
    let (mut next, _) = codec::decode_bytes(key).ok()?;
    next.push(0);
    Some(codec::encode_bytes(&next))
}

/// Formats keys and boundaries as the keys that applications use.
#[derive(Clone, Copy)]
pub struct KeyFormatter {
    /// Whether the cluster has API version 2, where keys begin with their keyspace.
    pub has_keyspaces: bool,
    /// Makes bytes printable.
    pub escape: fn(&[u8]) -> String,
}

impl KeyFormatter {
    /// Returns a formatter for logs and errors, which follows `log.redact`.
    pub fn redacted(has_keyspaces: bool) -> KeyFormatter {
        KeyFormatter { has_keyspaces, escape: |key| Redacted(key).to_string() }
    }

    /// Formats a boundary. One that is not an encoded key is marked, as in `session/5 (raw)`. An open end is empty.
    pub fn boundary(&self, boundary: &[u8]) -> String {
        match BoundaryForm::classify(boundary) {
            BoundaryForm::Encoded if boundary.is_empty() => String::new(),
            BoundaryForm::Encoded => self.key(&codec::first_key_from(boundary)),
            BoundaryForm::Raw | BoundaryForm::Misleading => {
                format!("{} (raw)", (self.escape)(boundary))
            }
        }
    }

    /// Formats a key of a request. A keyspace prefix is spelled out, as in `alice (keyspace 0, txn)`.
    pub fn key(&self, key: &[u8]) -> String {
        let keyspace = codec::keyspace_of(key).filter(|_| self.has_keyspaces);
        let (Some(keyspace), [mode, _, _, _, user_key @ ..]) = (keyspace, key) else {
            return (self.escape)(key);
        };

        let mode = if *mode == KeyMode::Raw.byte() { "raw" } else { "txn" };
        let label = format!("(keyspace {}, {mode})", keyspace.get());
        if user_key.is_empty() { label } else { format!("{} {label}", (self.escape)(user_key)) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::codec::encode_bytes;

    proptest! {
        #[test]
        fn no_request_creates_the_first_undecodable_boundary(
            key in vec(select(&[0, 0, b'a', 0xf7, 0xfe, 0xff][..]), 0..22),
        ) {
            for policy in [RawBoundaries::Unreported, RawBoundaries::Keep, RawBoundaries::Remove] {
                match for_request(&key, KeyBounds::ALL, policy) {
                    Ok(boundary) => prop_assert_eq!(BoundaryForm::classify(&boundary), BoundaryForm::Encoded),
                    Err(_) => prop_assert!(key.len() > SHORT_KEY_BYTES),
                }
            }
        }
    }

    #[test]
    fn boundaries_are_shown_as_user_keys() {
        let version_1 = KeyFormatter::redacted(false);
        assert_eq!(version_1.boundary(&encode_bytes(b"receipts/2026")), "receipts/2026");
        assert_eq!(version_1.boundary(b"session/5"), "session/5 (raw)");

        let version_2 = KeyFormatter::redacted(true);
        assert_eq!(version_2.boundary(&encode_bytes(b"x\0\0\x07bob")), "bob (keyspace 7, txn)");
        assert_eq!(version_2.boundary(&encode_bytes(b"r\0\0\0")), "(keyspace 0, raw)");
    }
}
