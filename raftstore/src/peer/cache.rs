//! One replica's in-memory log entries: those not yet durable, which raft must be able to read back; those waiting to
//! be applied; and, on a leader, recent ones that followers will need.
//!
//! **Invariants.** The entries are a contiguous suffix of the log. Only durable entries are evicted. The store's
//! `cached_bytes` counter is the total size of all its caches. Asserted in `EntryCache::append` and
//! `ReplicaLog::evict`. Checked by `the_bytes_of_all_entry_caches_are_counted_until_they_are_dropped`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::eraftpb::Entry;

use crate::shared::store_context::StoreCounters;

/// The memory an entry uses in addition to its data.
const OVERHEAD_BYTES: usize = 64;

/// The newest entries of one replica's log.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    entries: VecDeque<Entry>,
    /// The memory that `entries` use, including their overhead.
    bytes: usize,
    counters: Arc<StoreCounters>,
}

impl EntryCache {
    pub(super) fn new(counters: &Arc<StoreCounters>) -> EntryCache {
        EntryCache { entries: VecDeque::new(), bytes: 0, counters: counters.clone() }
    }

    /// Index of the first entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.index)
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.first()?;
        let offset = index.checked_sub(first)?;
        self.entries.get(usize::try_from(offset).expect("the offset fits in usize"))
    }

    /// Appends entries, first removing those that they overwrite.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };

        while self.entries.back().is_some_and(|last| last.index >= first.index) {
            let replaced = self.entries.pop_back();
            self.count_dropped(replaced.as_ref());
        }
        if let Some(last) = self.entries.back() {
            assert_eq!(last.index + 1, first.index, "a gap in the log");
        }

        let bytes = entries.iter().map(memory_bytes).sum::<usize>();
        self.bytes += bytes;
        self.counters.cached_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.entries.extend(entries.iter().cloned());
    }

    /// Evicts the oldest entries until the cache fits `bytes_max`, but none after index `last`.
    pub(super) fn shrink(&mut self, last: u64, bytes_max: usize) {
        while self.bytes > bytes_max && self.first().is_some_and(|first| first <= last) {
            let oldest = self.entries.pop_front();
            self.count_dropped(oldest.as_ref());
        }

        if self.entries.is_empty() {
            // Free the buffer too: an emptied queue keeps its capacity.
            self.entries = VecDeque::new();
        }
    }

    /// Evicts all entries up to and including index `last`.
    pub(super) fn drop_up_to(&mut self, last: u64) {
        self.shrink(last, 0);
    }

    pub(super) fn clear(&mut self) {
        self.drop_up_to(u64::MAX);
    }

    /// Subtracts a removed entry from the size of this cache and from the store's total.
    fn count_dropped(&mut self, entry: Option<&Entry>) {
        let bytes = entry.map_or(0, memory_bytes);
        self.bytes -= bytes;
        self.counters.cached_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

impl Drop for EntryCache {
    fn drop(&mut self) {
        self.clear();
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(indexes: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
        indexes.map(|index| Entry { index, term, ..Entry::default() }).collect()
    }

    #[test]
    fn entries_of_a_new_leader_replace_the_conflicting_suffix() {
        let mut cache = EntryCache::default();
        cache.append(&entries(6..10, 1));
        cache.append(&entries(8..9, 2));
        assert_eq!(cache.get(7).map(|entry| entry.term), Some(1));
        assert_eq!(cache.get(8).map(|entry| entry.term), Some(2));
        assert!(cache.get(9).is_none() && cache.get(5).is_none());
        assert_eq!(cache.bytes, 3 * OVERHEAD_BYTES);
    }

    #[test]
    fn the_entry_cache_shrinks_from_the_front_up_to_an_index_until_the_rest_fits() {
        let mut cache = EntryCache::default();
        cache.append(&entries(6..10, 1));
        cache.shrink(7, 0);
        assert_eq!(cache.first(), Some(8));
        cache.shrink(9, OVERHEAD_BYTES);
        assert_eq!(cache.first(), Some(9));
        cache.clear();
        assert_eq!((cache.first(), cache.bytes), (None, 0));
    }

    #[test]
    fn the_bytes_of_all_entry_caches_are_counted_until_they_are_dropped() {
        let counters = Arc::<StoreCounters>::default();
        let held = || counters.cached_bytes.load(Ordering::Relaxed) as usize;
        let mut one = EntryCache::new(&counters);
        let mut other = EntryCache::new(&counters);
        one.append(&entries(6..10, 1));
        other.append(&entries(1..3, 1));
        one.append(&entries(8..9, 2));
        assert_eq!(held(), 5 * OVERHEAD_BYTES);
        drop(one);
        assert_eq!(held(), 2 * OVERHEAD_BYTES);
        other.clear();
        assert_eq!(held(), 0);
    }

    #[test]
    #[should_panic(expected = "a gap in the log")]
    fn a_gap_in_the_entry_cache_panics() {
        let mut cache = EntryCache::default();
        cache.append(&entries(6..7, 1));
        cache.append(&entries(8..9, 1));
    }
}
