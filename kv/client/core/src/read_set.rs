//! The keys and ranges that a transaction has read from its snapshot, with a digest of what it found there.
//!
//! A serializable commit [validates](crate::validation) them. With either isolation level, the transaction consults
//! them when it locks a key, because a lock must not replace a version that it may already have acted on.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use skerry_proto::region::is_before_end;

use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::keys::KeyCodec;
use crate::planted::planted_bug;
use crate::scan::Scan;

/// The most memory that the reads of one transaction take. One that reads more can go on reading.
const BYTES_MAX: usize = 64 << 20;
/// An estimate of the memory that a key or range takes besides the bytes of its keys.
const ENTRY_BYTES: usize = 128;
/// Reads of up to this many pairs and bytes can be repeated in about one round trip.
const QUICK_PAIRS_MAX: usize = 256;
const QUICK_BYTES_MAX: usize = 1 << 20;

/// Stands for a set of pairs, whatever the order in which they were read. The default is the empty set.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pairs: usize,
    bytes: usize,
    /// The sum of the hashes of all pairs.
    hash: u64,
}

impl Digest {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.pairs += 1;
        self.bytes += value.len();
        self.hash = self.hash.wrapping_add(keyed_hash((key, value)));
    }

    pub(crate) fn pairs(&self) -> usize {
        self.pairs
    }

    /// Returns the digest of a key that has this value, or is missing.
    pub(crate) fn of_key(key: &[u8], value: Option<&Bytes>) -> Digest {
        let mut digest = Digest::default();
        if let Some(value) = value {
            digest.add(key, value);
        }
        digest
    }
}

/// Hashes with a secret that never leaves the process. So nobody can construct a change that goes unnoticed, and one
/// does so by chance with a probability of 2^-64. A cryptographic hash would slow down every read.
#[allow(clippy::disallowed_types, reason = "hashes are only compared, so runs can be replayed")]
fn keyed_hash(value: impl Hash) -> u64 {
    static SECRET: LazyLock<std::hash::RandomState> = LazyLock::new(Default::default);
    SECRET.hash_one(value)
}

/// One page of a scan.
pub(crate) struct RangeRead {
    /// All keys that the page has covered, including the missing ones before, between and after its pairs.
    pub(crate) covered: Scan,
    /// The whole scan, as the application has asked for it.
    pub(crate) requested: Arc<Scan>,
    pub(crate) digest: Digest,
}

/// All reads of a transaction, whether or not they have found anything.
#[derive(Default)]
pub(crate) struct ReadSet {
    /// By [wire key](crate::keys).
    pub(crate) keys: BTreeMap<Bytes, Digest>,
    pub(crate) ranges: Vec<RangeRead>,
    /// The memory that all reads would take. Above [`BYTES_MAX`], none is kept.
    bytes: usize,
}

impl ReadSet {
    pub(crate) fn add_key(&mut self, key: Bytes, digest: Digest) {
        planted_bug!(MissingKeysNotRecorded if digest.pairs == 0, return);
        if !self.keys.contains_key(&key) && self.reserve(key.len()) {
            self.keys.insert(key, digest);
        }
    }

    pub(crate) fn add_range(&mut self, range: RangeRead) {
        planted_bug!(EmptyRangesNotRecorded if range.digest.pairs == 0, return);
        if self.reserve(range.covered.start.len() + range.covered.end.len()) {
            self.ranges.push(range);
        }
    }

    /// Whether the wire key `key` may have been read. A full set contains every key, which can cause a needless
    /// conflict, but never hides one.
    pub(crate) fn contains(&self, key: &Bytes, codec: KeyCodec) -> bool {
        let user_key = codec.to_user(key);
        let covers = |RangeRead { covered, .. }: &RangeRead| {
            covered.start <= user_key && is_before_end(&user_key, &covered.end)
        };
        self.is_full() || self.keys.contains_key(key) || self.ranges.iter().any(covers)
    }

    /// Fails if there were too many reads to remember them.
    pub(crate) fn check_complete(&self) -> Result<()> {
        if !self.is_full() {
            return Ok(());
        }

        let message = format!(
            "the transaction cannot write, because it has read too many keys to check them at its commit (their list \
             exceeds {} MiB); read them with one scan, split the transaction, or use snapshot isolation",
            BYTES_MAX >> 20
        );
        Err(Error::Invalid(ErrorDetails::new(ErrorKind::TransactionTooLarge, message)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    /// Whether repeating all reads takes about as long as any other request.
    pub(crate) fn is_quick_to_repeat(&self) -> bool {
        let scanned_pairs: usize = self.ranges.iter().map(|range| range.digest.pairs + 1).sum();
        let digests = self.keys.values().chain(self.ranges.iter().map(|range| &range.digest));
        let bytes: usize = digests.map(|digest| digest.bytes).sum();
        self.keys.len() + scanned_pairs <= QUICK_PAIRS_MAX && bytes <= QUICK_BYTES_MAX
    }

    /// Returns whether there is room for another entry.
    fn reserve(&mut self, key_bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(ENTRY_BYTES + key_bytes);
        if self.is_full() {
            *self = ReadSet { bytes: self.bytes, ..ReadSet::default() };
        }
        !self.is_full()
    }

    fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::codec::KeyMode;

    use super::*;

    #[test]
    fn a_full_read_set_forgets_no_key_and_cannot_be_validated() {
        let codec = KeyCodec::new(KeyMode::Transactional, None);
        let text = Bytes::from((0..=u8::MAX).cycle().take(2 << 20).collect::<Vec<u8>>());
        let keys: Vec<Bytes> = (0..100).map(|start| text.slice(start..start + (1 << 20))).collect();
        let mut reads = ReadSet::default();

        reads.add_key(keys[0].clone(), Digest::default());
        assert!(!reads.contains(&keys[1], codec));
        assert_eq!(reads.check_complete(), Ok(()));

        for key in &keys {
            reads.add_key(key.clone(), Digest::default());
        }
        assert!(reads.is_empty());
        assert!(keys.iter().all(|key| reads.contains(key, codec)));
        assert_eq!(reads.check_complete().unwrap_err().kind(), ErrorKind::TransactionTooLarge);
    }

    #[test]
    fn a_digest_tells_sets_of_pairs_apart_but_not_their_order() {
        let digest = |pairs: &[(&str, &str)]| {
            let mut digest = Digest::default();
            for (key, value) in pairs {
                digest.add(key.as_bytes(), value.as_bytes());
            }
            digest
        };

        assert!(digest(&[("a", "1"), ("b", "2")]) == digest(&[("b", "2"), ("a", "1")]));
        assert!(digest(&[("a", "1"), ("b", "2")]) != digest(&[("a", "2"), ("b", "1")]));
        assert!(digest(&[("a", "b"), ("cd", "")]) != digest(&[("ab", ""), ("c", "d")]));
        assert!(digest(&[("a", "")]) != digest(&[]));
    }
}
