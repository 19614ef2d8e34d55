//! Finds and compacts ranges with much deleted or expired data. RocksDB compacts when writes have filled a level, so
//! without further writes that data would stay for days.
//!
//! 1. Each family's keys are divided into *spans* of about one table file. Writes count their deletes by span.
//! 2. A span is sampled when its size has changed, or a part of its pairs was deleted. A few short reads at equal
//!    distances show how much of it is deleted, and when the rest expires.
//! 3. A span is compacted once a fifth of it is garbage, together with such neighbours. So a byte that is freed costs
//!    at most about five bytes of writing.
//!
//! **Invariant.** Nothing is read while the data does not change. A compaction that frees nothing, because a view still
//! needs the data, is not repeated: RocksDB does that when the view is released. Checked by
//! `what_a_view_needs_is_not_compacted_again_and_again`.
//!
//! What it does not do: it persists nothing, so each span is sampled once after a start. It has no thread and no pace.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{ErrorKind, ReadOptions};

use super::RocksEngine;
use super::view::{family_handle, int_property, tombstones_skipped};
use crate::Result;
use crate::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};

/// The other two are small, and written so often that RocksDB keeps them compact.
const FAMILIES: [ColumnFamily; 3] = [ColumnFamily::Default, ColumnFamily::Write, ColumnFamily::Raw];
/// The share of garbage at which a span is compacted.
const GARBAGE_RATIO_MIN: f64 = 0.2;
/// A span is sampled again when one in this many of its bytes or pairs has changed.
const RESAMPLE_DIVISOR: u64 = 16;
/// The spans of a family that one step looks at.
const SPANS_PER_STEP: usize = 64;
/// This many spans are about as large as the first level.
const SPANS_PER_COMPACTION: usize = 4;
/// A span is halved this many times for its samples.
const HALVINGS: u32 = 3;
/// Limits of one sample.
const SAMPLE_PAIRS: usize = 32;
const SAMPLE_BYTES: u64 = 64 << 10;
const SAMPLE_SKIPS: u64 = 1_024;
/// The size of a range is uncertain by a block in each file that holds one of its ends.
const UNCERTAIN_BLOCKS: u64 = 8;
/// Keys that differ only after this many bytes are not told apart.
const BOUND_BYTES_MAX: usize = 512;

/// The spans of all families, by their first keys. The lock is never held across a read.
pub(super) struct Spans(Mutex<BTreeMap<ColumnFamily, BTreeMap<Bytes, Span>>>);

#[derive(Clone, Copy, Default)]
struct Span {
    /// The size of the family when the span was last looked at, and the number of that look.
    family_bytes: u64,
    last_check: u64,
    /// Its size and its estimated pairs when it was sampled.
    bytes: u64,
    pairs: u64,
    /// Deletes since then, and those of them before the last look.
    deletes: u64,
    deletes_seen: u64,
    /// The second from which on it is worth a compaction.
    due_at: Option<u64>,
}

impl Span {
    /// A few deletes may have freed most of the bytes. They are worth a sample once no more follow.
    fn have_deletes_stopped(&self) -> bool {
        self.deletes > 0 && self.deletes == self.deletes_seen
    }

    fn has_many_deletes(&self) -> bool {
        self.deletes > self.pairs / RESAMPLE_DIVISOR
    }
}

/// The samples of a span.
#[derive(Default)]
struct GarbageEstimate {
    pairs: u64,
    /// Bytes by the second in which they become garbage; 0 for those that are deleted.
    garbage: BTreeMap<u64, f64>,
}

impl Spans {
    pub(super) fn new() -> Spans {
        Spans(Mutex::new(FAMILIES.map(|family| (family, [Default::default()].into())).into()))
    }

    pub(super) fn count_deletes(&self, batch: &WriteBatch) {
        let mut families = self.0.lock();
        for operation in batch.operations() {
            let (family, first, last, count) = match operation {
                Operation::Put(..) => continue,
                Operation::Delete(family, key) => (family, key, &key[..], 1),
                Operation::DeleteRange(family, range) => {
                    (family, &range.start, range.end_or_max(), u64::MAX)
                }
            };
            let Some(spans) = families.get_mut(family) else { continue };
            for (start, span) in spans.range_mut::<[u8], _>((Unbounded, Included(last))).rev() {
                span.deletes = span.deletes.saturating_add(count);
                if start <= first {
                    break;
                }
            }
        }
    }

    /// Returns a range from `start` on whose tables make one compaction.
    pub(super) fn compaction_range_from(&self, family: ColumnFamily, start: Bytes) -> KeyRange {
        let end = self.with_family(family, |spans| {
            spans.range(start.clone()..).nth(SPANS_PER_COMPACTION).map(|it| it.0.clone())
        });
        KeyRange { start, end: end.unwrap_or_default() }
    }

    fn with_family<T>(
        &self,
        family: ColumnFamily,
        work: impl FnOnce(&mut BTreeMap<Bytes, Span>) -> T,
    ) -> T {
        work(self.0.lock().get_mut(&family).expect("it is one of the families"))
    }
}

/// Returns the end of the span that starts at `start`.
fn end_of(spans: &BTreeMap<Bytes, Span>, start: &Bytes) -> Bytes {
    let next = spans.range::<Bytes, _>((Excluded(start), Unbounded)).next();
    next.map(|(start, _)| start.clone()).unwrap_or_default()
}

impl RocksEngine {
    /// Runs one bounded step, blocking until it is done. Returns the bytes that it has freed. One caller at a time.
    pub fn compact_garbage(&self) -> Result<u64> {
        let mut freed = 0;
        for family in FAMILIES {
            self.check_spans(family)?;
            if let Some(range) = self.take_due(family) {
                let before = self.size_without_blobs(family, &range);
                self.compact(
                    family_handle(&self.database, family),
                    &range.start,
                    range.end_or_max(),
                );
                freed += before.saturating_sub(self.size_without_blobs(family, &range));
            }
        }
        Ok(freed)
    }

    fn size_without_blobs(&self, family: ColumnFamily, range: &KeyRange) -> u64 {
        self.size_in_tables(family_handle(&self.database, family), range)
    }

    /// Step 2, for the spans that have waited longest. Those with many deletes get up to half of the places.
    fn check_spans(&self, family: ColumnFamily) -> Result<()> {
        let family_bytes = int_property(&self.database, family, LIVE_SST_FILES_SIZE)?;
        let mut deleted = Vec::new();
        let mut others = Vec::new();
        let mut turn = 0;
        self.spans.with_family(family, |spans| {
            for (start, span) in spans {
                turn = turn.max(span.last_check + 1);
                if span.has_many_deletes() {
                    deleted.push((span.last_check, start.clone()));
                } else if span.family_bytes != family_bytes || span.deletes > 0 {
                    others.push((span.last_check, start.clone()));
                }
            }
        });
        deleted.sort_by_key(|(turn, _)| *turn);
        others.sort_by_key(|(turn, _)| *turn);
        let waiting = deleted.into_iter().take(SPANS_PER_STEP / 2).chain(others);
        let mut starts: VecDeque<Bytes> = waiting.take(SPANS_PER_STEP).map(|it| it.1).collect();
        for _ in 0..SPANS_PER_STEP {
            let Some(start) = starts.pop_front() else { break };
            starts.extend(self.check_span(family, start, family_bytes, turn)?);
        }
        Ok(())
    }

    /// Splits, merges or samples a span if it needs that. Returns the halves of a split.
    fn check_span(
        &self,
        family: ColumnFamily,
        start: Bytes,
        family_bytes: u64,
        last_check: u64,
    ) -> Result<Vec<Bytes>> {
        let (old, end) = self.spans.with_family(family, |spans| {
            let span = spans.get_mut(&start).expect("only its own check removes a span");
            let old = *span;
            (span.family_bytes, span.last_check, span.deletes_seen) =
                (family_bytes, last_check, span.deletes);
            (old, end_of(spans, &start))
        });
        let range = KeyRange { start: start.clone(), end };
        let bytes = self.size_without_blobs(family, &range);
        let file = self.config.target_file_size.bytes();
        if bytes > 2 * file
            && let Some(halves) = self.halve(family, &range, bytes)
        {
            let starts = halves.map(|half| half.start);
            self.spans.with_family(family, |spans| {
                spans.extend(starts.clone().map(|it| (it, Span::default())))
            });
            return Ok(starts.into());
        }
        if bytes < file / RESAMPLE_DIVISOR {
            // Too small for a compaction of its own. It joins the span before it, which is looked at again.
            self.spans.with_family(family, |spans| {
                match spans.range_mut(..start.clone()).next_back() {
                    Some((_, before)) => {
                        before.family_bytes = 0;
                        spans.remove(&start)
                    }
                    None => {
                        spans.insert(start, Span { family_bytes, last_check, ..Span::default() })
                    }
                }
            });
        } else if old.has_many_deletes()
            || old.have_deletes_stopped()
            || bytes.abs_diff(old.bytes) > old.bytes / RESAMPLE_DIVISOR
        {
            // Deletes that arrive during the sampling count for the next one.
            let fresh = Span { family_bytes, last_check, bytes, ..Span::default() };
            self.spans.with_family(family, |spans| spans.insert(start.clone(), fresh));
            let mut estimate = GarbageEstimate::default();
            self.estimate(family, &range, HALVINGS, &mut estimate)?;
            let mut missing = GARBAGE_RATIO_MIN * bytes as f64;
            let due = estimate.garbage.into_iter().find_map(|(second, bytes)| {
                missing -= bytes;
                (missing <= 0.0).then_some(second)
            });
            self.spans.with_family(family, |spans| {
                spans.entry(start).and_modify(|it| (it.pairs, it.due_at) = (estimate.pairs, due));
            });
        }
        Ok(Vec::new())
    }

    /// Step 3. Returns the largest run of spans that are due, up to the size of one compaction.
    fn take_due(&self, family: ColumnFamily) -> Option<KeyRange> {
        let now = self.raw_expiry.as_ref().map_or(0, |it| it.clock.wall_ms() / 1000);
        let bytes_max = self
            .config
            .merge_size_max
            .map_or(2 * self.config.level_base_size.bytes(), |it| it.bytes());
        self.spans.with_family(family, |spans| {
            let mut run = None::<(u64, &Bytes, &Bytes)>;
            let mut largest = None;
            for (start, span) in spans.iter() {
                let (bytes, first, _) =
                    run.filter(|(bytes, ..)| *bytes < bytes_max).unwrap_or((0, start, start));
                run = span.due_at.is_some_and(|due| due <= now).then_some((
                    bytes + span.bytes,
                    first,
                    start,
                ));
                largest = largest.max(run);
            }
            let (first, last) = largest.map(|(_, first, last)| (first.clone(), last.clone()))?;
            for (_, span) in spans.range_mut::<Bytes, _>(&first..=&last) {
                span.due_at = None;
            }
            Some(KeyRange { start: first, end: end_of(spans, &last) })
        })
    }

    /// Divides a range of `bytes` near its middle, by the indexes alone. The bound is found byte by byte.
    fn halve(&self, family: ColumnFamily, range: &KeyRange, bytes: u64) -> Option<[KeyRange; 2]> {
        let mut bound = Vec::new();
        let mut below = 0;
        // A long row of 0xFF creeps up to a block that is too large for either half.
        while below < bytes * 3 / 8
            && bound.len() < BOUND_BYTES_MAX
            && !bound.ends_with(&[0xFF; 24])
        {
            let mut byte = 0_u8;
            for bit in (0..8).rev() {
                let end = [&bound[..], &[byte | 1 << bit]].concat();
                if &end[..] < range.end_or_max() {
                    let size =
                        self.size_without_blobs(family, &KeyRange::new(range.start.clone(), end));
                    if size <= bytes / 2 {
                        (byte, below) = (byte | 1 << bit, size);
                    }
                }
            }
            bound.push(byte);
            // The bound stays in the block that holds the middle, so that a sample there meets a large value.
            if byte == 0
                && self
                    .size_without_blobs(family, &KeyRange::new(range.start.clone(), bound.clone()))
                    > bytes / 2
            {
                bound.pop();
                break;
            }
        }
        let bound = Bytes::from(bound);
        let KeyRange { start, end } = range.clone();
        let is_inside = below > 0 && range.contains(&bound);
        is_inside.then(|| [KeyRange::new(start, bound.clone()), KeyRange::new(bound, end)])
    }

    fn estimate(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
        halvings: u32,
        estimate: &mut GarbageEstimate,
    ) -> Result<()> {
        let bytes = self.size_without_blobs(family, range);
        if halvings > 0
            && let Some(halves) = self.halve(family, range, bytes)
        {
            return halves
                .iter()
                .try_for_each(|half| self.estimate(family, half, halvings - 1, estimate));
        }
        self.sample(family, range, bytes, estimate)
    }

    /// Reads the first pairs of a range of `bytes`, which stand for all of it.
    fn sample(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
        bytes: u64,
        estimate: &mut GarbageEstimate,
    ) -> Result<()> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_total_order_seek(true);
        options.set_max_skippable_internal_keys(SAMPLE_SKIPS);
        options.set_iterate_upper_bound(range.end_or_max());
        let mut pairs =
            self.database.raw_iterator_cf_opt(family_handle(&self.database, family), options);
        let expiry = self.raw_expiry.as_ref().filter(|_| family == ColumnFamily::Raw);
        // The first block counts for this range, even if its last value lies before it.
        pairs.seek_for_prev(&range.start);
        let value_before = pairs.value().map_or(0, <[u8]>::len) as u64;
        let before = tombstones_skipped();
        let mut found = Vec::new();
        let mut read = 0;
        pairs.seek(&range.start);
        while found.len() < SAMPLE_PAIRS
            && read < SAMPLE_BYTES
            && let Some((key, value)) = pairs.item()
        {
            read += (key.len() + value.len()) as u64;
            found.push((expiry.and_then(|it| (it.expiry_seconds)(value)), key.len() + value.len()));
            pairs.next();
        }
        let live_share = match pairs.status() {
            Err(error) if error.kind() != ErrorKind::Incomplete => {
                return Err(self.corruption_policy.handle_error(
                    "sampling",
                    self.database.path(),
                    error,
                ));
            }
            // Too many tombstones in a row, or nothing else.
            Err(_) => 0.0,
            Ok(()) if found.is_empty() => 0.0,
            Ok(()) => {
                let by_count = found.len() as f64
                    / (found.len() as u64 + tombstones_skipped() - before) as f64;
                // What a range tombstone covers is not counted, but it takes space.
                let end = Bytes::copy_from_slice(pairs.key().unwrap_or(&range.end));
                let passed =
                    self.size_without_blobs(family, &KeyRange { start: range.start.clone(), end });
                let explained =
                    2 * read + value_before + UNCERTAIN_BLOCKS * self.config.block_size.bytes();
                by_count.min(explained as f64 / passed.max(1) as f64)
            }
        };
        estimate.pairs += bytes * found.len() as u64 / read.max(1);
        *estimate.garbage.entry(0).or_default() += bytes as f64 * (1.0 - live_share);
        for (second, size) in found.into_iter().filter_map(|(expiry, size)| Some((expiry?, size))) {
            // The filter removes a pair only after its second.
            *estimate.garbage.entry(second.saturating_add(1)).or_default() +=
                bytes as f64 * live_share * size as f64 / read as f64;
        }
        Ok(())
    }
}
