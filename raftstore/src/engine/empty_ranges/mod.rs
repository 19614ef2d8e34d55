//! A cache of key ranges in which scans have found nothing, so that later scans jump over them.
//!
//! Deleted data stays in the way: first as MVCC delete records or expired pairs, then as tombstones. A queue that is
//! consumed from its head would pay for all its earlier items in every scan.
//!
//! 1. A scan that has passed many dead keys reports their range ([`SkippingCursor`]). A put may have arrived there
//!    since its view was taken, so the range is only *watched* at first.
//! 2. Before the engine applies a batch, each put cuts its key out of the range that holds it.
//! 3. A second scan, whose view has all writes from before step 1, finds the range empty again. That confirms it.
//! 4. Scans with a still newer view skip the range, if they read at or after the time at which its last key died. That
//!    time is the scan's own: a timestamp, or a second of expiry. It is 0 for a range without any pairs.
//! 5. Neighbours of similar age are merged. So a queue needs few entries, and a reader that lags a little still skips
//!    all but the newest.
//!
//! **Invariants.**
//!
//! 1. No write after number [`Entry::sequence`] has put a key into the entry's range.
//! 2. A range of keys in family `write` has all versions of a key, or none. Deleting versions cannot revive a key,
//!    because garbage collection removes a delete record last.
//!
//! Checked by `a_skipping_scan_finds_what_a_plain_one_does` and `scans_of_any_time_find_what_the_model_has`.
//!
//! *Checked by* `tests.rs`, and by the simulator's scans.
//!
//! What it does not do: it persists nothing, and forgets the range of an ingested table. It knows no regions and no
//! leaders: it sees every write of its engine.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub use self::cursor::SkippingCursor;
use super::{ColumnFamily, KeyRange, Operation, TIMESTAMP_BYTES, WriteBatch};
use crate::planted::planted;

mod cursor;
#[cfg(test)]
mod tests;

/// Memory for the entries of one [`ScanTarget`]: several thousand.
const BYTES_MAX: usize = 1 << 20;
/// After this many cuts a range only shrinks, so that puts cannot fill the cache with its parts. It keeps its start,
/// where a queue has its consumed items.
const SPLITS_MAX: u8 = 3;
/// The most ranges that one cursor skips. A longer scan opens new cursors.
const SKIPS_MAX: usize = 32;
/// The parts of an entry differ in age by at most this factor. A view that lags loses that many times its lag.
const AGE_RATIO: u64 = 8;
/// The time of an entry that is not confirmed.
const UNCONFIRMED: u64 = u64::MAX;

/// What a scan looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanTarget {
    /// The live keys of a family.
    Keys(ColumnFamily),
    /// Those versions of one key in family `write` that change its value.
    Changes,
}

impl ScanTarget {
    fn index(self) -> usize {
        match self {
            ScanTarget::Keys(family) => family as usize,
            ScanTarget::Changes => ColumnFamily::ALL.len(),
        }
    }

    fn for_family(family: ColumnFamily) -> impl Iterator<Item = ScanTarget> {
        std::iter::once(ScanTarget::Keys(family))
            .chain((family == ColumnFamily::Write).then_some(ScanTarget::Changes))
    }

    /// Returns the start of the keys that live and die with `key`.
    fn group_prefix(self, key: &[u8]) -> &[u8] {
        match self {
            ScanTarget::Keys(ColumnFamily::Write) => {
                &key[..key.len().saturating_sub(TIMESTAMP_BYTES)]
            }
            _ => key,
        }
    }

    /// Returns the suffix that turns that start into their end.
    fn end_suffix(self) -> &'static [u8] {
        match self {
            ScanTarget::Keys(ColumnFamily::Write) => b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\0",
            _ => &[0],
        }
    }
}

/// The cache of one engine.
#[derive(Default)]
pub struct EmptyRangeCache {
    /// A range is worth an entry if passing it has taken more steps than this.
    steps_min: u64,
    /// All writes up to this number have ended.
    completed_sequence: AtomicU64,
    /// Never held across a read or write of the engine.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of the latest write.
    last_sequence: u64,
    /// The writes in progress, ascending.
    in_flight: VecDeque<u64>,
    /// By subject: disjoint, in key order.
    entries: [Vec<Entry>; ColumnFamily::ALL.len() + 1],
}

#[derive(Clone, Debug)]
struct Entry {
    start: Bytes,
    end: Bytes,
    /// It says nothing about a view that may lack a write up to this number.
    sequence: u64,
    /// The lowest `sequence` of the entries that were merged into this one.
    oldest_sequence: u64,
    /// Reads at this time or later find nothing here.
    empty_from: u64,
    splits: u8,
    /// The latest write when a scan last met it, for eviction.
    last_used: u64,
}

/// The cache as one view may use it.
pub struct EmptyRangeView {
    cache: Arc<EmptyRangeCache>,
    /// The view has all writes up to this number.
    visible_sequence: u64,
}

/// Marks a write as in progress until it is dropped.
pub(super) struct WriteGuard<'a>(&'a EmptyRangeCache, u64);

impl EmptyRangeCache {
    pub(super) fn new(steps_min: u64) -> Arc<EmptyRangeCache> {
        Arc::new(EmptyRangeCache { steps_min, ..EmptyRangeCache::default() })
    }

    /// Must be called before the view is taken.
    pub(super) fn for_view(self: &Arc<Self>) -> EmptyRangeView {
        EmptyRangeView {
            cache: self.clone(),
            visible_sequence: self.completed_sequence.load(Ordering::SeqCst),
        }
    }

    /// Step 2.
    pub(super) fn begin_write(&self, batch: &WriteBatch) -> WriteGuard<'_> {
        let mut state = self.state.lock();
        for operation in batch.operations() {
            let Operation::Put(family, key, _) = operation else { continue };
            planted!(PutInEmptyRange, continue);
            for it in ScanTarget::for_family(*family) {
                exclude_key(&mut state.entries[it.index()], it, key);
            }
        }
        WriteGuard(self, state.begin())
    }

    pub(super) fn begin_ingest(&self, family: ColumnFamily, ranges: &[KeyRange]) -> WriteGuard<'_> {
        let mut state = self.state.lock();
        for subject in ScanTarget::for_family(family) {
            let entries = &mut state.entries[subject.index()];
            for range in ranges {
                entries.drain(overlapping(entries, &range.start, range.end_or_max()));
            }
        }
        WriteGuard(self, state.begin())
    }
}

impl State {
    fn begin(&mut self) -> u64 {
        self.last_sequence += 1;
        self.in_flight.push_back(self.last_sequence);
        self.last_sequence
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight.retain(|number| *number != self.1);
        let ended = state.in_flight.front().map_or(state.last_sequence, |oldest| oldest - 1);
        self.0.completed_sequence.store(ended, Ordering::SeqCst);
    }
}

impl EmptyRangeView {
    /// Step 4. Returns the parts of `range` that a scan at `empty_from` has to read, ascending, and the time from which on
    /// the rest is empty. Returns `None` if it can skip nothing.
    fn ranges_to_read(
        &self,
        subject: ScanTarget,
        range: &KeyRange,
        time: u64,
        reverse: bool,
    ) -> Option<(Vec<KeyRange>, u64)> {
        planted!(EmptyRangeAtAnyTime if time > 0, let time = u64::MAX);
        let State { last_sequence, entries, .. } = &mut *self.cache.state.lock();
        let entries = &mut entries[subject.index()];
        let inside = overlapping(entries, &range.start, range.end_or_max());
        let mut usable = entries[inside].iter_mut().filter(|it| {
            it.sequence <= self.visible_sequence
                && it.empty_from <= time
                && it.empty_from != UNCONFIRMED
        });
        let mut rest = range.clone();
        let mut parts = Vec::new();
        let mut empty_from = None;
        while parts.len() < SKIPS_MAX
            && let Some(entry) = if reverse { usable.next_back() } else { usable.next() }
        {
            (entry.last_used, empty_from) =
                (*last_sequence, empty_from.max(Some(entry.empty_from)));
            let below = KeyRange { start: rest.start, end: entry.start.clone() };
            let above = KeyRange { start: entry.end.clone(), end: rest.end };
            let passed;
            (passed, rest) = if reverse { (above, below) } else { (below, above) };
            parts.extend(Some(passed).filter(|it| !it.is_empty()));
        }
        let empty_from = empty_from?;
        parts.extend(Some(rest).filter(|it| !it.is_empty()));
        if reverse {
            parts.reverse();
        }
        Some((parts, empty_from))
    }

    /// Steps 1, 3 and 5: in this view, reads at `empty_from` or later find nothing in `start..end`.
    fn report(&self, subject: ScanTarget, start: &[u8], end: &[u8], empty_from: u64) {
        // As the end of a part to read, an empty key would mean no bound.
        let start = start.max(&[0]);
        if start >= end {
            return;
        }
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        let mut state = self.cache.state.lock();
        let now = state.last_sequence;
        let entries = &mut state.entries[subject.index()];
        let new = |start, end, empty_from| Entry {
            start,
            end,
            sequence: now,
            oldest_sequence: now,
            empty_from,
            splits: 0,
            last_used: now,
        };
        let inside = overlapping(entries, &start, &end);
        let mut parts = Vec::new();
        let mut covered = start.clone();
        for old in entries[inside.clone()].iter().cloned() {
            parts.push(new(
                std::mem::replace(&mut covered, old.end.clone()),
                old.start.clone(),
                UNCONFIRMED,
            ));
            if old.sequence <= self.visible_sequence && empty_from < old.empty_from {
                parts.push(Entry { end: start.clone(), ..old.clone() });
                parts.push(new(
                    (&start).max(&old.start).clone(),
                    (&end).min(&old.end).clone(),
                    empty_from,
                ));
                parts.push(Entry { start: end.clone(), ..old });
            } else {
                parts.push(old);
            }
        }
        parts.push(new(covered, end, UNCONFIRMED));
        entries.splice(inside, parts.into_iter().filter(|it| it.start < it.end));
        entries.dedup_by(|right, left| left.try_merge(right, now));
        evict(entries);
    }
}

impl Entry {
    /// Step 5. Returns whether `right` has become a part of this entry.
    fn try_merge(&mut self, right: &Entry, now: u64) -> bool {
        let kind = |it: &Entry| (it.empty_from == 0, it.empty_from == UNCONFIRMED);
        let older = self.oldest_sequence.min(right.oldest_sequence);
        let newer = self.sequence.max(right.sequence);
        if now - older > AGE_RATIO * (now - newer)
            || kind(self) != kind(right)
            || self.end != right.start
        {
            return false;
        }
        (self.end, self.sequence, self.empty_from) =
            (right.end.clone(), newer, self.empty_from.max(right.empty_from));
        (self.oldest_sequence, self.splits, self.last_used) =
            (older, 0, self.last_used.max(right.last_used));
        true
    }
}

fn overlapping(entries: &[Entry], start: &[u8], end: &[u8]) -> std::ops::Range<usize> {
    let first = entries.partition_point(|it| it.end <= start);
    first..entries.partition_point(|it| it.start < end).max(first)
}

/// Takes `key` out of the entry that holds it, if any.
fn exclude_key(entries: &mut Vec<Entry>, subject: ScanTarget, key: &[u8]) {
    let at = entries.partition_point(|it| it.end <= key);
    let Some(old) = entries.get(at).filter(|it| it.start <= key) else { return };
    let unit = subject.group_prefix(key);
    let splits = old.splits.saturating_add(1);
    let parts = [
        Entry { end: Bytes::copy_from_slice(unit), splits, ..old.clone() },
        Entry { start: [unit, subject.end_suffix()].concat().into(), splits, ..old.clone() },
    ];
    let kept = parts.into_iter().take(if splits <= SPLITS_MAX { 2 } else { 1 });
    entries.splice(at..=at, kept.filter(|it| it.start < it.end));
}

/// Drops the entries that were used least recently, if there are too many.
fn evict(entries: &mut Vec<Entry>) {
    let bytes = |it: &Entry| size_of::<Entry>() + it.start.len() + it.end.len();
    if entries.iter().map(bytes).sum::<usize>() > BYTES_MAX {
        entries.sort_by_key(|it| it.last_used);
        entries.drain(..entries.len().div_ceil(4));
        entries.sort_by(|one, other| one.start.cmp(&other.start));
    }
}
