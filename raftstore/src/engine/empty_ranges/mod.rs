//! A cache of key ranges in which scans have found nothing, so that later scans jump over them.
//!
//! Deleted data slows scans down: first as MVCC delete records or expired pairs (*dead* keys), then as tombstones.
//! Without this cache, every scan of a queue that is consumed from its head would step over all consumed items.
//!
//! 1. A scan that has passed many dead keys reports their range ([`SkippingCursor`]). A put may have arrived there
//!    since its view was taken, so the range is *unconfirmed* at first.
//! 2. Before the engine applies a batch, each put cuts its key out of the range that holds it.
//! 3. A second scan, whose view has all writes from before step 1, finds the range empty again. That confirms it.
//! 4. Scans with a still newer view skip the range, if they read at or after the time at which its last key died. That
//!    time is in the scan's unit: an MVCC timestamp, or Unix seconds for expiry. It is 0 for a range without any pairs.
//! 5. Neighbours of similar age are merged. So a queue needs few entries, and a reader that lags a little still skips
//!    all but the newest.
//!
//! **Invariants.**
//!
//! 1. No write after number [`Entry::sequence`] has put a key into the entry's range.
//! 2. A range of keys in family `write` has all versions of a key, or none. Deleting versions cannot revive a key,
//!    because garbage collection removes a delete record last.
//!
//! Checked by `a_skipping_scan_finds_what_a_plain_one_does` and `scans_at_any_timestamp_agree_with_the_model`.
//!
//! The simulator's scans exercise the cache too.
//!
//! The cache persists nothing, and forgets the range of an ingested table. It knows no regions and no
//! leaders: it sees every write of its engine.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub use self::cursor::SkippingCursor;
use super::{ColumnFamily, KeyRange, Operation, TIMESTAMP_BYTES, WriteBatch};
use crate::planted::planted_bug;

mod cursor;
#[cfg(test)]
mod tests;

/// The memory limit for the entries of one [`ScanTarget`]. It is enough for several thousand entries.
const BYTES_MAX: usize = 1 << 20;
/// After this many cuts a range only shrinks, so that puts cannot fill the cache with its parts. It keeps its start,
/// where a queue has its consumed items.
const SPLITS_MAX: u8 = 3;
/// The most ranges that one cursor skips. A longer scan opens new cursors.
const SKIPS_MAX: usize = 32;
/// Entries are merged only if their ages, counted in writes, differ by at most this factor. So a view that lags can
/// still skip all ranges that are older than this multiple of its lag.
const AGE_RATIO: u64 = 8;
/// The value of [`Entry::empty_from`] until a second scan has confirmed the range.
const UNCONFIRMED: u64 = u64::MAX;

/// What a scan looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanTarget {
    /// The live keys of a family.
    Keys(ColumnFamily),
    /// The versions of one key in family `write` that change its value.
    Changes,
}

impl ScanTarget {
    /// Returns this target's index in [`State::entries`].
    fn index(self) -> usize {
        match self {
            ScanTarget::Keys(family) => family as usize,
            ScanTarget::Changes => ColumnFamily::ALL.len(),
        }
    }

    /// Returns the targets that a write to `family` affects.
    fn for_family(family: ColumnFamily) -> impl Iterator<Item = ScanTarget> {
        let changes = (family == ColumnFamily::Write).then_some(ScanTarget::Changes);
        std::iter::once(ScanTarget::Keys(family)).chain(changes)
    }

    /// Returns the start of the *group* of `key`: the keys that are live or dead together. In a scan for the keys of
    /// family `write`, these are all versions of a user key. Otherwise, each key is its own group.
    fn group_prefix(self, key: &[u8]) -> &[u8] {
        match self {
            ScanTarget::Keys(ColumnFamily::Write) => {
                &key[..key.len().saturating_sub(TIMESTAMP_BYTES)]
            }
            _ => key,
        }
    }

    /// Returns the suffix to append to a group's prefix to get the group's exclusive end.
    fn end_suffix(self) -> &'static [u8] {
        match self {
            ScanTarget::Keys(ColumnFamily::Write) => b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\0",
            _ => &[0],
        }
    }
}

/// The known empty ranges of one engine, and the sequence numbers of its writes.
#[derive(Default)]
pub struct EmptyRangeCache {
    /// A range is worth an entry if passing it has taken more steps than this.
    steps_min: u64,
    /// All writes up to this sequence number have completed.
    completed_sequence: AtomicU64,
    /// Never held across a read or write of the engine.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The sequence number of the latest write that has begun.
    last_sequence: u64,
    /// The sequence numbers of the writes in progress, ascending.
    in_flight: VecDeque<u64>,
    /// The entries of each [`ScanTarget`], disjoint and in key order.
    entries: [Vec<Entry>; ColumnFamily::ALL.len() + 1],
}

/// A half-open key range that a scan has found empty.
#[derive(Clone, Debug)]
struct Entry {
    start: Bytes,
    end: Bytes,
    /// Only views that contain all writes up to this sequence number may use the entry.
    sequence: u64,
    /// The lowest `sequence` of the entries that were merged into this one.
    oldest_sequence: u64,
    /// Reads at this time or later find nothing here.
    empty_from: u64,
    /// How many times puts have split the range (see [`SPLITS_MAX`]).
    splits: u8,
    /// The latest sequence number at the time when a scan last used the entry. The lowest are evicted first.
    last_used: u64,
}

/// A view's handle to the cache. It ignores entries that are newer than the view.
pub struct EmptyRangeView {
    cache: Arc<EmptyRangeCache>,
    /// The view has all writes up to this number.
    visible_sequence: u64,
}

/// Marks a write as in progress until it is dropped.
pub(super) struct WriteGuard<'a> {
    cache: &'a EmptyRangeCache,
    sequence: u64,
}

impl EmptyRangeCache {
    pub(super) fn new(steps_min: u64) -> Arc<EmptyRangeCache> {
        Arc::new(EmptyRangeCache { steps_min, ..EmptyRangeCache::default() })
    }

    /// Returns the handle for a new view. Call this before taking the view, so that the view contains every write that
    /// the handle counts as visible.
    pub(super) fn for_view(self: &Arc<Self>) -> EmptyRangeView {
        EmptyRangeView {
            cache: self.clone(),
            visible_sequence: self.completed_sequence.load(Ordering::SeqCst),
        }
    }

    /// Removes the keys that `batch` puts from all cached ranges. Call this before applying the batch, and hold the
    /// guard until the batch is visible.
    pub(super) fn begin_write(&self, batch: &WriteBatch) -> WriteGuard<'_> {
        let mut state = self.state.lock();
        for operation in batch.operations() {
            let Operation::Put(family, key, _) = operation else { continue };
            planted_bug!(PutInEmptyRange, continue);
            for target in ScanTarget::for_family(*family) {
                exclude_key(&mut state.entries[target.index()], target, key);
            }
        }
        WriteGuard { cache: self, sequence: state.begin() }
    }

    /// Drops the cached ranges that overlap `ranges`. Call this before ingesting tables there, and hold the guard until
    /// they are visible.
    pub(super) fn begin_ingest(&self, family: ColumnFamily, ranges: &[KeyRange]) -> WriteGuard<'_> {
        let mut state = self.state.lock();
        for target in ScanTarget::for_family(family) {
            let entries = &mut state.entries[target.index()];
            for range in ranges {
                entries.drain(overlapping(entries, &range.start, range.end_or_max()));
            }
        }
        WriteGuard { cache: self, sequence: state.begin() }
    }
}

impl State {
    /// Registers a write as in progress, and returns its sequence number.
    fn begin(&mut self) -> u64 {
        self.last_sequence += 1;
        self.in_flight.push_back(self.last_sequence);
        self.last_sequence
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        state.in_flight.retain(|sequence| *sequence != self.sequence);

        // Writes may finish out of order, so only those before the oldest one in progress count as completed.
        let completed = state.in_flight.front().map_or(state.last_sequence, |oldest| oldest - 1);
        self.cache.completed_sequence.store(completed, Ordering::SeqCst);
    }
}

impl EmptyRangeView {
    /// Returns the parts of `range` that a scan at `time` has to read, ascending, and the earliest time at which all
    /// the skipped parts are empty. Returns `None` if the scan can skip nothing.
    fn ranges_to_read(
        &self,
        target: ScanTarget,
        range: &KeyRange,
        time: u64,
        reverse: bool,
    ) -> Option<(Vec<KeyRange>, u64)> {
        planted_bug!(EmptyRangeAtAnyTime if time > 0, let time = u64::MAX);
        let State { last_sequence, entries, .. } = &mut *self.cache.state.lock();
        let entries = &mut entries[target.index()];
        let overlap = overlapping(entries, &range.start, range.end_or_max());
        let mut usable = entries[overlap].iter_mut().filter(|entry| {
            entry.sequence <= self.visible_sequence
                && entry.empty_from <= time
                && entry.is_confirmed()
        });

        // Go in the scan's direction, so that the limited skips are spent on the ranges that it reaches first.
        let mut remainder = range.clone();
        let mut parts = Vec::new();
        let mut empty_from = None;
        while parts.len() < SKIPS_MAX {
            let next = if reverse { usable.next_back() } else { usable.next() };
            let Some(entry) = next else { break };
            entry.last_used = *last_sequence;
            empty_from = empty_from.max(Some(entry.empty_from));

            let below = KeyRange { start: remainder.start, end: entry.start.clone() };
            let above = KeyRange { start: entry.end.clone(), end: remainder.end };
            let (near_side, far_side) = if reverse { (above, below) } else { (below, above) };
            if !near_side.is_empty() {
                parts.push(near_side);
            }
            remainder = far_side;
        }

        let empty_from = empty_from?;
        if !remainder.is_empty() {
            parts.push(remainder);
        }
        if reverse {
            parts.reverse();
        }
        Some((parts, empty_from))
    }

    /// Records that in this view, reads at `empty_from` or later find nothing in `start..end`. This confirms the parts
    /// that were reported before the view was taken, and adds the unknown parts as unconfirmed.
    fn report(&self, target: ScanTarget, start: &[u8], end: &[u8], empty_from: u64) {
        // An entry's start becomes the end of a range to read, where an empty key would mean no bound.
        let start = start.max(&[0]);
        if start >= end {
            return;
        }
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);

        let mut state = self.cache.state.lock();
        let now = state.last_sequence;
        let entries = &mut state.entries[target.index()];
        let overlap = overlapping(entries, &start, &end);

        // Build the replacement for the overlapping entries. Parts that turn out to be empty are dropped below.
        let mut parts = Vec::new();
        let mut gap_start = start.clone();
        for old in entries[overlap.clone()].iter().cloned() {
            // No entry has tracked the puts into a gap, so one may have arrived since the view was taken.
            parts.push(Entry::new(gap_start, old.start.clone(), UNCONFIRMED, now));
            gap_start = old.end.clone();

            // If the view has all writes up to the entry's sequence number, it misses no put there (invariant 1).
            if old.sequence <= self.visible_sequence && empty_from < old.empty_from {
                let confirmed_start = (&start).max(&old.start).clone();
                let confirmed_end = (&end).min(&old.end).clone();
                parts.push(Entry { end: start.clone(), ..old.clone() });
                parts.push(Entry::new(confirmed_start, confirmed_end, empty_from, now));
                parts.push(Entry { start: end.clone(), ..old });
            } else {
                parts.push(old);
            }
        }
        parts.push(Entry::new(gap_start, end, UNCONFIRMED, now));

        entries.splice(overlap, parts.into_iter().filter(|part| part.start < part.end));
        entries.dedup_by(|right, left| left.try_merge(right, now));
        evict(entries);
    }
}

impl Entry {
    fn new(start: Bytes, end: Bytes, empty_from: u64, sequence: u64) -> Entry {
        Entry {
            start,
            end,
            sequence,
            oldest_sequence: sequence,
            empty_from,
            splits: 0,
            last_used: sequence,
        }
    }

    fn is_confirmed(&self) -> bool {
        self.empty_from != UNCONFIRMED
    }

    /// Whether the range holds no pairs at all, not even dead ones.
    fn is_always_empty(&self) -> bool {
        self.empty_from == 0
    }

    fn memory_size(&self) -> usize {
        size_of::<Entry>() + self.start.len() + self.end.len()
    }

    /// Extends this entry over `right` if the two are adjacent, of the same kind and of similar age. Returns whether
    /// they were merged. `now` is the latest sequence number.
    fn try_merge(&mut self, right: &Entry, now: u64) -> bool {
        let oldest = self.oldest_sequence.min(right.oldest_sequence);
        let newest = self.sequence.max(right.sequence);
        let is_similar_age = now - oldest <= AGE_RATIO * (now - newest);
        let is_same_kind = self.is_always_empty() == right.is_always_empty()
            && self.is_confirmed() == right.is_confirmed();
        if !is_similar_age || !is_same_kind || self.end != right.start {
            return false;
        }

        // A scan may use the merged entry only if it could have used both parts.
        self.end = right.end.clone();
        self.sequence = newest;
        self.empty_from = self.empty_from.max(right.empty_from);
        self.oldest_sequence = oldest;
        self.splits = 0;
        self.last_used = self.last_used.max(right.last_used);
        true
    }
}

/// Returns the indexes of the entries that overlap `start..end`.
fn overlapping(entries: &[Entry], start: &[u8], end: &[u8]) -> std::ops::Range<usize> {
    let first = entries.partition_point(|entry| entry.end <= start);
    let after_last = entries.partition_point(|entry| entry.start < end);
    first..after_last.max(first)
}

/// Splits the entry that contains `key`, if any, so that it no longer covers the key's group.
fn exclude_key(entries: &mut Vec<Entry>, target: ScanTarget, key: &[u8]) {
    let index = entries.partition_point(|entry| entry.end <= key);
    let Some(old) = entries.get(index).filter(|entry| entry.start <= key) else { return };

    let group_start = target.group_prefix(key);
    let group_end = [group_start, target.end_suffix()].concat();
    let splits = old.splits.saturating_add(1);
    let below = Entry { end: Bytes::copy_from_slice(group_start), splits, ..old.clone() };
    let above = Entry { start: group_end.into(), splits, ..old.clone() };

    let part_count = if splits <= SPLITS_MAX { 2 } else { 1 };
    let parts = [below, above].into_iter().take(part_count);
    entries.splice(index..=index, parts.filter(|part| part.start < part.end));
}

/// Drops the least recently used quarter of the entries if they exceed [`BYTES_MAX`].
fn evict(entries: &mut Vec<Entry>) {
    let total_bytes: usize = entries.iter().map(Entry::memory_size).sum();
    if total_bytes > BYTES_MAX {
        entries.sort_by_key(|entry| entry.last_used);
        entries.drain(..entries.len().div_ceil(4));
        entries.sort_by(|left, right| left.start.cmp(&right.start));
    }
}
