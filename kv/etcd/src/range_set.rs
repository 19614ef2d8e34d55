//! A set of key ranges, for the deletes of a transaction and the permissions of a role.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use skerry_raftstore::engine::KeyRange;

/// A set of disjoint key ranges, indexed by their starts. A transaction with nesting can have a hundred
/// thousand ranges.
#[derive(Default)]
pub(crate) struct RangeSet(BTreeMap<Bytes, KeyRange>);

impl RangeSet {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.range_containing(key).is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the ranges that overlap `range`.
    pub(crate) fn overlapping(&self, range: &KeyRange) -> RangeSet {
        let later = self.0.range(range.start.clone()..).map(|(_, later)| later);
        let inside = later.take_while(|later| range.contains(&later.start));
        // The ranges are disjoint, so at most one of those that start earlier reaches into `range`.
        let overlaps = self.range_containing(&range.start).into_iter().chain(inside);
        RangeSet(overlaps.map(|overlap| (overlap.start.clone(), overlap.clone())).collect())
    }

    /// Adds a range, and merges it with the ranges that it overlaps.
    pub(crate) fn insert(&mut self, mut new: KeyRange) {
        if new.is_empty() {
            return;
        }

        // Extend the new range to the left first, so that the loop finds every overlapping range by its start.
        if let Some(old) = self.range_containing(&new.start) {
            new.start = old.start.clone();
        }
        while let Some(old) = self.0.range(new.start.clone()..).next().map(|(_, old)| old.clone())
            && new.contains(&old.start)
        {
            self.0.remove(&old.start);
            if old.end.is_empty() || !new.contains(&old.end) {
                new.end = old.end;
            }
        }
        self.0.insert(new.start.clone(), new);
    }

    pub(crate) fn into_ranges(self) -> impl Iterator<Item = KeyRange> {
        self.0.into_values()
    }

    pub(crate) fn range_containing(&self, key: &[u8]) -> Option<&KeyRange> {
        let (_, range) = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        range.contains(key).then_some(range)
    }
}
