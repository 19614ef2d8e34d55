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
//! 1. No write after number [`Entry::since`] has put a key into the entry's range.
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
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

pub use self::cursor::SkippingCursor;
use super::{ColumnFamily, KeyRange, Operation, TIMESTAMP_BYTES, WriteBatch};
use crate::planted::planted;

mod cursor;
#[cfg(test)]
mod tests;

/// Memory for the entries of one [`Subject`]: several thousand.
const BYTES_MAX: usize = 1 << 20;
/// After this many cuts a range only shrinks, so that puts cannot fill the cache with its parts. It keeps its start,
/// where a queue has its consumed items.
const CUTS_MAX: u8 = 3;
/// The most ranges that one cursor skips. A longer scan opens new cursors.
const SKIPS_MAX: usize = 32;
/// The parts of an entry differ in age by at most this factor. A view that lags loses that many times its lag.
const AGE_RATIO: u64 = 8;
/// The time of an entry that is not confirmed.
const WATCHED: u64 = u64::MAX;

/// What a scan looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The live keys of a family.
    Keys(ColumnFamily),
    /// Those versions of one key in family `write` that change its value.
    Changes,
}

impl Subject {
    fn index(self) -> usize {
        match self {
            Subject::Keys(family) => family as usize,
            Subject::Changes => ColumnFamily::ALL.len(),
        }
    }

    fn all_in(family: ColumnFamily) -> impl Iterator<Item = Subject> {
        std::iter::once(Subject::Keys(family))
            .chain((family == ColumnFamily::Write).then_some(Subject::Changes))
    }

    /// Returns the start of the keys that live and die with `key`.
    fn unit(self, key: &[u8]) -> &[u8] {
        match self {
            Subject::Keys(ColumnFamily::Write) => &key[..key.len().saturating_sub(TIMESTAMP_BYTES)],
            _ => key,
        }
    }

    /// Returns the suffix that turns that start into their end.
    fn end_suffix(self) -> &'static [u8] {
        match self {
            Subject::Keys(ColumnFamily::Write) => b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\0",
            _ => &[0],
        }
    }
}

/// The cache of one engine.
#[derive(Default)]
pub struct EmptyRanges {
    /// A range is worth an entry if passing it has taken more steps than this.
    steps_min: u64,
    /// All writes up to this number have ended.
    ended: AtomicU64,
    /// Never held across a read or write of the engine.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of the latest write.
    begun: u64,
    /// The writes in progress, ascending.
    running: VecDeque<u64>,
    /// By subject: disjoint, in key order.
    entries: [Vec<Entry>; ColumnFamily::ALL.len() + 1],
}

#[derive(Clone, Debug)]
struct Entry {
    start: Bytes,
    end: Bytes,
    /// It says nothing about a view that may lack a write up to this number.
    since: u64,
    /// The lowest `since` of the entries that were merged into this one.
    oldest: u64,
    /// Reads at this time or later find nothing here.
    time: u64,
    cuts: u8,
    /// The latest write when a scan last met it, for eviction.
    used: u64,
}

/// The cache as one view may use it.
pub struct ViewRanges {
    cache: Arc<EmptyRanges>,
    /// The view has all writes up to this number.
    has_writes: u64,
}

/// Marks a write as in progress until it is dropped.
pub(super) struct Writing<'a>(&'a EmptyRanges, u64);

impl EmptyRanges {
    pub(super) fn new(steps_min: u64) -> Arc<EmptyRanges> {
        Arc::new(EmptyRanges { steps_min, ..EmptyRanges::default() })
    }

    /// Must be called before the view is taken.
    pub(super) fn for_view(self: &Arc<Self>) -> ViewRanges {
        ViewRanges { cache: self.clone(), has_writes: self.ended.load(Ordering::SeqCst) }
    }

    /// Step 2.
    pub(super) fn begin_write(&self, batch: &WriteBatch) -> Writing<'_> {
        let mut state = self.lock();
        for operation in batch.operations() {
            let Operation::Put(family, key, _) = operation else { continue };
            planted!(PutInEmptyRange, continue);
            Subject::all_in(*family).for_each(|it| cut(&mut state.entries[it.index()], it, key));
        }
        Writing(self, state.begin())
    }

    pub(super) fn begin_ingest(&self, family: ColumnFamily, ranges: &[KeyRange]) -> Writing<'_> {
        let mut state = self.lock();
        for subject in Subject::all_in(family) {
            let entries = &mut state.entries[subject.index()];
            for range in ranges {
                entries.drain(overlapping(entries, &range.start, range.end_or_last()));
            }
        }
        Writing(self, state.begin())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while it holds this lock")
    }
}

impl State {
    fn begin(&mut self) -> u64 {
        self.begun += 1;
        self.running.push_back(self.begun);
        self.begun
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.running.retain(|number| *number != self.1);
        let ended = state.running.front().map_or(state.begun, |oldest| oldest - 1);
        self.0.ended.store(ended, Ordering::SeqCst);
    }
}

impl ViewRanges {
    /// Step 4. Returns the parts of `range` that a scan at `time` has to read, ascending, and the time from which on
    /// the rest is empty. Returns `None` if it can skip nothing.
    fn to_read(
        &self,
        subject: Subject,
        range: &KeyRange,
        time: u64,
        reverse: bool,
    ) -> Option<(Vec<KeyRange>, u64)> {
        planted!(EmptyRangeAtAnyTime if time > 0, let time = u64::MAX);
        let State { begun, entries, .. } = &mut *self.cache.lock();
        let entries = &mut entries[subject.index()];
        let inside = overlapping(entries, &range.start, range.end_or_last());
        let mut usable = entries[inside]
            .iter_mut()
            .filter(|it| it.since <= self.has_writes && it.time <= time && it.time != WATCHED);
        let (mut rest, mut parts, mut empty_from) = (range.clone(), Vec::new(), None);
        while parts.len() < SKIPS_MAX
            && let Some(entry) = if reverse { usable.next_back() } else { usable.next() }
        {
            (entry.used, empty_from) = (*begun, empty_from.max(Some(entry.time)));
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

    /// Steps 1, 3 and 5: in this view, reads at `time` or later find nothing in `start..end`.
    fn report(&self, subject: Subject, start: &[u8], end: &[u8], time: u64) {
        // As the end of a part to read, an empty key would mean no bound.
        let start = start.max(&[0]);
        if start >= end {
            return;
        }
        let (start, end) = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
        let mut state = self.cache.lock();
        let (now, entries) = (state.begun, &mut state.entries[subject.index()]);
        let new = |start, end, time| Entry {
            start,
            end,
            since: now,
            oldest: now,
            time,
            cuts: 0,
            used: now,
        };
        let inside = overlapping(entries, &start, &end);
        let (mut parts, mut covered) = (Vec::new(), start.clone());
        for old in entries[inside.clone()].iter().cloned() {
            parts.push(new(
                std::mem::replace(&mut covered, old.end.clone()),
                old.start.clone(),
                WATCHED,
            ));
            if old.since <= self.has_writes && time < old.time {
                parts.push(Entry { end: start.clone(), ..old.clone() });
                parts.push(new(
                    (&start).max(&old.start).clone(),
                    (&end).min(&old.end).clone(),
                    time,
                ));
                parts.push(Entry { start: end.clone(), ..old });
            } else {
                parts.push(old);
            }
        }
        parts.push(new(covered, end, WATCHED));
        entries.splice(inside, parts.into_iter().filter(|it| it.start < it.end));
        entries.dedup_by(|right, left| left.absorb(right, now));
        evict(entries);
    }
}

impl Entry {
    /// Step 5. Returns whether `right` has become a part of this entry.
    fn absorb(&mut self, right: &Entry, now: u64) -> bool {
        let kind = |it: &Entry| (it.time == 0, it.time == WATCHED);
        let (older, newer) = (self.oldest.min(right.oldest), self.since.max(right.since));
        if now - older > AGE_RATIO * (now - newer)
            || kind(self) != kind(right)
            || self.end != right.start
        {
            return false;
        }
        (self.end, self.since, self.time) = (right.end.clone(), newer, self.time.max(right.time));
        (self.oldest, self.cuts, self.used) = (older, 0, self.used.max(right.used));
        true
    }
}

fn overlapping(entries: &[Entry], start: &[u8], end: &[u8]) -> std::ops::Range<usize> {
    let first = entries.partition_point(|it| it.end <= start);
    first..entries.partition_point(|it| it.start < end).max(first)
}

/// Takes `key` out of the entry that holds it, if any.
fn cut(entries: &mut Vec<Entry>, subject: Subject, key: &[u8]) {
    let at = entries.partition_point(|it| it.end <= key);
    let Some(old) = entries.get(at).filter(|it| it.start <= key) else { return };
    let (unit, cuts) = (subject.unit(key), old.cuts.saturating_add(1));
    let parts = [
        Entry { end: Bytes::copy_from_slice(unit), cuts, ..old.clone() },
        Entry { start: [unit, subject.end_suffix()].concat().into(), cuts, ..old.clone() },
    ];
    let kept = parts.into_iter().take(if cuts <= CUTS_MAX { 2 } else { 1 });
    entries.splice(at..=at, kept.filter(|it| it.start < it.end));
}

/// Drops the entries that were used least recently, if there are too many.
fn evict(entries: &mut Vec<Entry>) {
    let bytes = |it: &Entry| size_of::<Entry>() + it.start.len() + it.end.len();
    if entries.iter().map(bytes).sum::<usize>() > BYTES_MAX {
        entries.sort_by_key(|it| it.used);
        entries.drain(..entries.len().div_ceil(4));
        entries.sort_by(|one, other| one.start.cmp(&other.start));
    }
}
