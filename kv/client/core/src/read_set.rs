//! The keys and ranges that a transaction has read from its snapshot. The transaction consults them when it locks a
//! key, because a lock must not replace a version that it may already have acted on.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds as _};

use bytes::Bytes;

/// The most bytes of keys that are remembered, so that a transaction which reads without end needs no more memory.
const BYTES_MAX: usize = 4 << 20;
/// An estimate of the memory that a key takes besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// A range of [wire keys](crate::keys).
type KeyRange = (Bound<Bytes>, Bound<Bytes>);

/// A set of wire keys that includes all that were read, whether or not they existed.
#[derive(Default)]
pub(crate) struct ReadSet {
    keys: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    bytes: usize,
}

impl ReadSet {
    pub(crate) fn add_keys(&mut self, keys: &[Bytes]) {
        for key in keys {
            if !self.is_full() && self.keys.insert(key.clone()) {
                self.bytes += key.len() + KEY_OVERHEAD_BYTES;
            }
        }
    }

    pub(crate) fn add_range(&mut self, (start, end): KeyRange) {
        if !self.is_full() {
            self.bytes += bound_bytes(&start) + bound_bytes(&end);
            self.ranges.push((start, end));
        }
    }

    /// Whether `key` may have been read. A full set contains every key, which can cause a needless conflict, but never
    /// hides one.
    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        self.is_full()
            || self.keys.contains(key)
            || self.ranges.iter().any(|range| range.contains(key))
    }

    fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }
}

fn bound_bytes(bound: &Bound<Bytes>) -> usize {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => key.len() + KEY_OVERHEAD_BYTES,
        Bound::Unbounded => KEY_OVERHEAD_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_read_set_stops_growing_and_forgets_no_key() {
        let keys: Vec<Bytes> = (0..5_000).map(|number| format!("{number:01000}").into()).collect();
        let mut reads = ReadSet::default();

        reads.add_keys(&keys[..1_000]);
        assert!(!reads.contains(&keys[1_000]));

        reads.add_keys(&keys);
        assert!(reads.keys.len() < keys.len());
        assert!(keys.iter().all(|key| reads.contains(key)));
    }
}
