//! Computes and validates a batch's effect on each region's bounds before anything is written.
//!
//! All three log engines use this, so they reject the same misuse with the same message, and raft-engine never gets a
//! batch on which it would panic halfway.

use std::collections::BTreeMap;
use std::ops::Range;

use raft::eraftpb::Entry;

use super::LogBounds;

/// Each region's bounds as they will be after the operations recorded so far.
pub(super) struct PendingBounds<'a> {
    /// Returns a region's bounds before the batch.
    current: &'a dyn Fn(u64) -> Option<LogBounds>,
    /// The new bounds of the regions that the batch has changed so far. `None` means that a region has no entries.
    changed: BTreeMap<u64, Option<LogBounds>>,
}

impl<'a> PendingBounds<'a> {
    /// Starts from the bounds that `current` returns.
    pub(super) fn new(current: &'a dyn Fn(u64) -> Option<LogBounds>) -> PendingBounds<'a> {
        PendingBounds { current, changed: BTreeMap::new() }
    }

    /// Returns a region's bounds after the recorded operations, or `None` if it will have no entries.
    pub(super) fn bounds(&self, region: u64) -> Option<LogBounds> {
        self.changed.get(&region).copied().unwrap_or_else(|| (self.current)(region))
    }

    /// Records an append. Returns the indexes it truncates beyond the new last entry. Panics if the entries are not
    /// consecutive, leave a gap, or start in the compacted range.
    pub(super) fn append(&mut self, region: u64, entries: &[Entry]) -> Range<u64> {
        let (Some(head), Some(tail)) = (entries.first(), entries.last()) else { return 0..0 };
        for pair in entries.windows(2) {
            let previous = pair[0].index;
            let next = pair[1].index;
            assert!(
                next == previous + 1,
                "raft log of region {region}: entry {next} was appended directly after {previous}"
            );
        }

        let mut first = head.index;
        let mut truncated = 0..0;
        if let Some(bounds) = self.bounds(region) {
            assert!(
                head.index >= bounds.first && head.index <= bounds.last + 1,
                "raft log of region {region}: entry {} does not continue {}..={}",
                head.index,
                bounds.first,
                bounds.last
            );
            first = bounds.first;
            truncated = tail.index + 1..bounds.last + 1;
        }

        self.changed.insert(region, Some(LogBounds { first, last: tail.index }));
        truncated
    }

    /// Records a compaction of the entries below `index`. Returns the indexes it deletes.
    pub(super) fn compact(&mut self, region: u64, index: u64) -> Range<u64> {
        let Some(bounds) = self.bounds(region) else { return 0..0 };
        let deleted = bounds.first..index.min(bounds.last + 1);
        if !deleted.is_empty() {
            let first = deleted.end;
            let remaining = (first <= bounds.last).then_some(LogBounds { first, ..bounds });
            self.changed.insert(region, remaining);
        }
        deleted
    }

    /// Records the deletion of a whole region.
    pub(super) fn clean(&mut self, region: u64) {
        self.changed.insert(region, None);
    }

    /// Returns the new bounds of every region that the batch changes.
    pub(super) fn into_changed(self) -> BTreeMap<u64, Option<LogBounds>> {
        self.changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(indexes: impl IntoIterator<Item = u64>) -> Vec<Entry> {
        indexes.into_iter().map(|index| Entry { index, ..Entry::default() }).collect()
    }

    fn five_to_nine(_: u64) -> Option<LogBounds> {
        Some(LogBounds { first: 5, last: 9 })
    }

    #[test]
    fn later_operations_of_a_batch_see_the_bounds_of_earlier_ones() {
        let mut pending_bounds = PendingBounds::new(&five_to_nine);
        // Nothing is truncated, so the returned range is empty.
        assert!(pending_bounds.append(1, &entries(10..=12)).is_empty());
        assert_eq!(pending_bounds.append(1, &entries(7..=8)), 9..13);
        assert_eq!(pending_bounds.compact(1, 8), 5..8);
        assert_eq!(pending_bounds.bounds(1), Some(LogBounds { first: 8, last: 8 }));
        pending_bounds.clean(1);
        assert_eq!(pending_bounds.append(1, &entries([40])), 0..0);
        assert_eq!(
            pending_bounds.into_changed(),
            [(1, Some(LogBounds { first: 40, last: 40 }))].into()
        );
    }

    #[test]
    fn compaction_below_the_log_changes_nothing_and_beyond_it_empties_the_log() {
        let mut pending_bounds = PendingBounds::new(&five_to_nine);
        assert!(pending_bounds.compact(1, 5).is_empty());
        assert_eq!(pending_bounds.bounds(1), five_to_nine(1));
        assert_eq!(pending_bounds.compact(1, 1_000), 5..10);
        assert_eq!(pending_bounds.bounds(1), None);
    }

    #[test]
    #[should_panic(expected = "region 1: entry 11 does not continue 5..=9")]
    fn appending_after_a_gap_panics() {
        PendingBounds::new(&five_to_nine).append(1, &entries([11]));
    }

    #[test]
    #[should_panic(expected = "region 1: entry 4 does not continue 5..=9")]
    fn appending_below_the_compacted_index_panics() {
        PendingBounds::new(&five_to_nine).append(1, &entries([4]));
    }

    #[test]
    #[should_panic(expected = "region 1: entry 12 was appended directly after 10")]
    fn entries_that_are_not_consecutive_panic() {
        PendingBounds::new(&five_to_nine).append(1, &entries([10, 12]));
    }
}
