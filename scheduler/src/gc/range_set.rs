//! A union of key ranges. A round of garbage collection uses it to detect that locks are resolved on all keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::region::EndKey;

/// A set of keys, stored as ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSet {
    /// The end of each range, by start key.
    ends: BTreeMap<Bytes, EndKey>,
}

impl RangeSet {
    /// Adds `start..end`. An empty `end` is unbounded.
    pub(crate) fn insert(&mut self, mut start: Bytes, end: &Bytes) {
        let mut end = EndKey::from_wire(end);
        if end <= EndKey::Key(start.clone()) {
            return;
        }

        // Merge with the preceding range if it reaches `start`.
        let previous = self.ends.range(..=start.clone()).next_back();
        if let Some((previous_start, previous_end)) = previous
            && *previous_end >= EndKey::Key(start.clone())
        {
            start = previous_start.clone();
            end = end.max(previous_end.clone());
        }

        // Absorb the ranges that start at or before `end`.
        while let Some((next_start, next_end)) = self.ends.range(start.clone()..).next() {
            if EndKey::Key(next_start.clone()) > end {
                break;
            }
            end = end.max(next_end.clone());
            let next_start = next_start.clone();
            self.ends.remove(&next_start);
        }

        self.ends.insert(start, end);
    }

    /// Whether the set contains every key.
    pub(crate) fn covers_all_keys(&self) -> bool {
        let first_end = self.ends.get(&Bytes::new());
        first_end.is_some_and(|end| *end == EndKey::from_wire(&Bytes::new()))
    }

    /// Returns the lowest key that is not in the set, or `None` if the set contains every key.
    pub(crate) fn first_missing(&self) -> Option<Bytes> {
        match self.ends.get(&Bytes::new()) {
            None => Some(Bytes::new()),
            Some(EndKey::Key(key)) => Some(key.clone()),
            Some(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> Bytes {
        if number == 0 { Bytes::new() } else { Bytes::copy_from_slice(&[number]) }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut ranges = RangeSet::default();
        assert_eq!(ranges.first_missing(), Some(Bytes::new()));
        ranges.insert(key(5), &key(9));
        ranges.insert(key(0), &key(3));
        assert_eq!(ranges.first_missing(), Some(key(3)));
        ranges.insert(key(9), &key(0));
        assert!(!ranges.covers_all_keys());
        ranges.insert(key(3), &key(5));
        assert!(ranges.covers_all_keys() && ranges.first_missing().is_none());
        assert_eq!(ranges.ends.len(), 1);
    }

    proptest! {
        /// Compares against a bitmap of one-byte keys.
        #[test]
        fn a_range_set_is_the_union_of_its_inserted_ranges(
            parts in proptest::collection::vec((0..9_u8, 0..9_u8), 0..12),
        ) {
            let mut ranges = RangeSet::default();
            let mut model = [false; 9];
            for (start, end) in parts {
                ranges.insert(key(start), &key(end));
                let end = if end == 0 { 9 } else { end };
                for number in start..end {
                    model[usize::from(number)] = true;
                }
            }
            prop_assert_eq!(ranges.covers_all_keys(), model.iter().all(|&is_in| is_in));
            let missing = model.iter().position(|&is_in| !is_in);
            prop_assert_eq!(ranges.first_missing(), missing.map(|number| key(number as u8)));
        }
    }
}
