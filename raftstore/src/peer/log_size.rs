//! Estimates the size of a replica's log, to decide whether to truncate entries that a follower still needs.
//!
//! 1. Appended bytes are summed. Every [`STEP_BYTES`], a checkpoint records the index and the running total. The
//!    difference between two checkpoints is the size of the entries between them.
//! 2. Entries from before the replica started are estimated on demand, from a few samples.
//!
//! Overwritten entries keep counting until the log is truncated past them.

use std::cell::OnceCell;
use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// Bytes between checkpoints.
const STEP_BYTES: u64 = 256 << 10;
/// How many pre-existing entries are sampled.
const SAMPLES: u64 = 4;
/// Fewer pre-existing entries than this are not worth sampling, and count as zero.
const PREEXISTING_ENTRIES_MIN: u64 = 50;

/// The running total of appended bytes, up to and including the entry at `index`.
#[derive(Debug)]
struct Checkpoint {
    index: u64,
    appended: u64,
}

/// The size estimate of one log. *Pre-existing* entries are those that the log had when tracking started.
#[derive(Debug, Default)]
pub(super) struct LogSize {
    /// Bytes that were appended so far.
    appended: u64,
    /// The checkpoints, in index order.
    checkpoints: VecDeque<Checkpoint>,
    /// The index of the last pre-existing entry.
    preexisting_last_index: u64,
    /// The mean size of a pre-existing entry, once sampled.
    preexisting_entry_bytes: OnceCell<u64>,
}

impl LogSize {
    /// Starts tracking a log that ends at index `last`.
    pub(super) fn new(last: u64) -> LogSize {
        LogSize { preexisting_last_index: last, ..LogSize::default() }
    }

    /// Accounts for new entries, which may overwrite others.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        self.preexisting_last_index = self.preexisting_last_index.min(first.index - 1);
        while self.checkpoints.back().is_some_and(|checkpoint| checkpoint.index >= first.index) {
            self.checkpoints.pop_back();
        }

        for entry in entries {
            self.appended += (entry.data.len() + entry.context.len()) as u64;
            let baseline = self.checkpoints.back().map_or(0, |checkpoint| checkpoint.appended);
            if self.appended - baseline >= STEP_BYTES {
                self.checkpoints
                    .push_back(Checkpoint { index: entry.index, appended: self.appended });
            }
        }
    }

    /// Records that the log now starts after `truncated`.
    pub(super) fn truncate(&mut self, truncated: u64) {
        // Keep the last checkpoint before the log as the baseline.
        while self.checkpoints.get(1).is_some_and(|checkpoint| checkpoint.index <= truncated) {
            self.checkpoints.pop_front();
        }
    }

    /// Estimates the size of the entries after `index`. `bytes_of` reads the size of one entry.
    pub(super) fn bytes_after(&self, index: u64, bytes_of: impl Fn(u64) -> u64) -> u64 {
        let position = self.checkpoints.partition_point(|checkpoint| checkpoint.index <= index);
        let baseline = if position == 0 { 0 } else { self.checkpoints[position - 1].appended };
        let appended = self.appended - baseline;

        let preexisting = self.preexisting_last_index.saturating_sub(index);
        let is_sampled = self.preexisting_entry_bytes.get().is_some();
        if preexisting == 0 || (!is_sampled && preexisting < PREEXISTING_ENTRIES_MIN) {
            return appended;
        }

        let mean_bytes = *self.preexisting_entry_bytes.get_or_init(|| {
            let samples = preexisting.min(SAMPLES);
            let indexes = (0..samples).map(|number| index + 1 + number * preexisting / samples);
            indexes.map(bytes_of).sum::<u64>() / samples
        });
        appended + preexisting * mean_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1_024;

    fn entries(indexes: std::ops::RangeInclusive<u64>, bytes: u64) -> Vec<Entry> {
        let data = vec![0; usize::try_from(bytes).expect("small")];
        let entry = |index| Entry { index, data: data.clone().into(), ..Entry::default() };
        indexes.map(entry).collect()
    }

    fn no_lookup(index: u64) -> u64 {
        panic!("{index} is looked up")
    }

    #[test]
    fn truncation_subtracts_the_size_of_earlier_entries() {
        let mut size = LogSize::new(5);
        size.append(&entries(6..=105, 64 * KIB));
        assert_eq!(size.bytes_after(5, no_lookup), 100 * 64 * KIB);
        assert_eq!(
            size.bytes_after(55, no_lookup),
            50 * 64 * KIB + 2 * 64 * KIB,
            "counted from the preceding checkpoint"
        );
        size.truncate(55);
        assert_eq!(size.bytes_after(55, no_lookup), 52 * 64 * KIB);
        assert_eq!(size.bytes_after(105, no_lookup), 0);
        assert!(size.checkpoints.len() <= 14, "old checkpoints are dropped: {size:?}");
    }

    #[test]
    fn the_size_of_earlier_entries_is_sampled_and_counts_until_they_are_truncated_or_replaced() {
        let mut size = LogSize::new(100);
        size.append(&entries(101..=104, 256 * KIB));

        assert_eq!(
            size.bytes_after(0, |index| index),
            1_024 * KIB + 100 * 38,
            "(1 + 26 + 51 + 76) / 4"
        );
        assert_eq!(size.bytes_after(90, no_lookup), 1_024 * KIB + 10 * 38);

        size.append(&entries(51..=51, 0));
        assert_eq!(
            size.bytes_after(0, no_lookup),
            1_024 * KIB + 50 * 38,
            "overwritten entries still count"
        );
    }
}
