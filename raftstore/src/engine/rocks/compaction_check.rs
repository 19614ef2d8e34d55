//! Finds and compacts ranges with much deleted or expired data. RocksDB compacts when writes have filled a level, so
//! without further writes that data would stay for days.
//!
//! 1. Each family's keys are divided into *spans* of about one table file. Writes count their deletes by span.
//! 2. A span is sampled when its size has changed, or a part of its pairs was deleted. A few short reads at equal
//!    distances show how much of it is deleted, and when the rest expires.
//! 3. A span is compacted once a fifth of it is garbage ([`GARBAGE_RATIO_MIN`]), together with adjacent spans that are
//!    also due. So freeing a byte costs at most about five bytes of writing.
//!
//! **Invariant.** Nothing is read while the data does not change. A compaction that frees nothing, because a view still
//! needs the data, is not repeated: RocksDB does that when the view is released. Checked by
//! `data_that_a_view_holds_is_not_compacted_repeatedly`.
//!
//! The check persists nothing, so each span is sampled once after a start. It has no thread of its own,
//! and the caller decides how often it runs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{ErrorKind, ReadOptions};

use super::RocksEngine;
use super::view::tombstones_skipped;
use crate::Result;
use crate::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};

/// The families that are checked. `lock` and `raft` are small, and written so often that RocksDB keeps them compact.
const FAMILIES: [ColumnFamily; 3] = [ColumnFamily::Default, ColumnFamily::Write, ColumnFamily::Raw];
/// The share of garbage at which a span is compacted.
const GARBAGE_RATIO_MIN: f64 = 0.2;
/// A span is sampled again when one in this many of its bytes or pairs has changed.
const RESAMPLE_DIVISOR: u64 = 16;
/// The maximum number of spans per family that one step checks.
const SPANS_PER_STEP: usize = 64;
/// The number of spans in one compaction of a [blob pass](super::blobs). Together they are about as large as the first
/// level.
const SPANS_PER_COMPACTION: usize = 4;
/// A span is halved this many times, and each resulting part is sampled.
const HALVINGS: u32 = 3;
/// A sample ends after this many pairs.
const SAMPLE_PAIRS: usize = 32;
/// A sample ends after this many bytes.
const SAMPLE_BYTES: u64 = 64 << 10;
/// A sample ends after this many consecutive tombstones or hidden versions.
const SAMPLE_SKIPS: u64 = 1_024;
/// The assumed error of a range's size, in blocks. Each file that holds an end of the range may add one.
const UNCERTAIN_BLOCKS: u64 = 8;
/// The maximum length of a span's bound. Keys with a longer common prefix are never separated.
const BOUND_BYTES_MAX: usize = 512;
/// A search for a bound that ends in these bytes is only approaching a block that is too large for either half.
const STALLED_BOUND_SUFFIX: [u8; 24] = [0xFF; 24];

/// The spans of all checked families.
pub(super) struct Spans {
    /// Each family's spans, by start key. The lock is never held across a read of the engine.
    families: Mutex<BTreeMap<ColumnFamily, BTreeMap<Bytes, Span>>>,
}

/// Statistics for the keys from this span's start up to the start of the next span.
#[derive(Clone, Copy, Default)]
struct Span {
    /// The size of the whole family when the span was last checked. Setting it to 0 forces another check.
    family_bytes: u64,
    /// The number of the step that last checked the span, or 0 if none has.
    last_check: u64,
    /// The size of the span when it was last sampled.
    bytes: u64,
    /// The estimated number of pairs when the span was last sampled.
    pairs: u64,
    /// The number of deletes since the span was last sampled.
    deletes: u64,
    /// The value of `deletes` when the span was last checked.
    deletes_seen: u64,
    /// The time, in Unix seconds, at which the span has enough garbage to be compacted.
    due_at: Option<u64>,
}

impl Span {
    /// Whether the span has deletes, but no new ones since the last check. Even a few deletes may have freed most of
    /// its bytes, so they justify a sample once they stop.
    fn have_deletes_stopped(&self) -> bool {
        self.deletes > 0 && self.deletes == self.deletes_seen
    }

    fn has_many_deletes(&self) -> bool {
        self.deletes > self.pairs / RESAMPLE_DIVISOR
    }

    /// Whether the last sample is out of date, now that the span has a size of `bytes`.
    fn needs_sample(&self, bytes: u64) -> bool {
        self.has_many_deletes()
            || self.have_deletes_stopped()
            || bytes.abs_diff(self.bytes) > self.bytes / RESAMPLE_DIVISOR
    }
}

/// Adjacent spans that are all due for compaction. Runs are ordered by size first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DueRun<'a> {
    bytes: u64,
    /// The start key of the first span.
    first: &'a Bytes,
    /// The start key of the last span.
    last: &'a Bytes,
}

/// The contents of a span, extrapolated from its samples.
#[derive(Default)]
struct GarbageEstimate {
    pairs: u64,
    /// The bytes that become garbage at each time, in Unix seconds. Deleted bytes have time 0.
    garbage: BTreeMap<u64, f64>,
}

impl GarbageEstimate {
    /// Returns the time at which garbage reaches [`GARBAGE_RATIO_MIN`] of `span_bytes`, if it ever does.
    fn due_at(&self, span_bytes: u64) -> Option<u64> {
        let mut missing_bytes = GARBAGE_RATIO_MIN * span_bytes as f64;
        for (&second, &bytes) in &self.garbage {
            missing_bytes -= bytes;
            if missing_bytes <= 0.0 {
                return Some(second);
            }
        }
        None
    }
}

impl Spans {
    /// Starts each family with one span that covers all keys.
    pub(super) fn new() -> Spans {
        let families =
            FAMILIES.map(|family| (family, BTreeMap::from([(Bytes::new(), Span::default())])));
        Spans { families: Mutex::new(BTreeMap::from(families)) }
    }

    /// Adds the deletes in `batch` to the spans that they affect. A range deletion counts as infinitely many.
    pub(super) fn count_deletes(&self, batch: &WriteBatch) {
        let mut families = self.families.lock();
        for operation in batch.operations() {
            let (family, first, last, count) = match operation {
                Operation::Put(..) => continue,
                Operation::Delete(family, key) => (family, key, &key[..], 1),
                Operation::DeleteRange(family, range) => {
                    (family, &range.start, range.end_or_max(), u64::MAX)
                }
            };
            let Some(spans) = families.get_mut(family) else { continue };

            // Walk backwards from the span that contains `last` to the one that contains `first`.
            for (start, span) in spans.range_mut::<[u8], _>((Unbounded, Included(last))).rev() {
                span.deletes = span.deletes.saturating_add(count);
                if start <= first {
                    break;
                }
            }
        }
    }

    /// Returns a range that begins at `start` and has the right size for one compaction.
    pub(super) fn compaction_range_from(&self, family: ColumnFamily, start: Bytes) -> KeyRange {
        let end = self.with_family(family, |spans| {
            spans.range(start.clone()..).nth(SPANS_PER_COMPACTION).map(|(key, _)| key.clone())
        });
        KeyRange { start, end: end.unwrap_or_default() }
    }

    /// Calls `work` with the spans of `family`, while holding the lock.
    fn with_family<T>(
        &self,
        family: ColumnFamily,
        work: impl FnOnce(&mut BTreeMap<Bytes, Span>) -> T,
    ) -> T {
        work(self.families.lock().get_mut(&family).expect("only checked families have spans"))
    }
}

/// Returns the end of the span that starts at `start`.
fn end_of(spans: &BTreeMap<Bytes, Span>, start: &Bytes) -> Bytes {
    let next = spans.range::<Bytes, _>((Excluded(start), Unbounded)).next();
    next.map(|(start, _)| start.clone()).unwrap_or_default()
}

impl RocksEngine {
    /// Checks some spans of each family and compacts at most one range per family, blocking until that is done. Returns
    /// the bytes freed. Must not be called concurrently.
    pub fn compact_garbage(&self) -> Result<u64> {
        let mut freed_bytes = 0;
        for family in FAMILIES {
            self.check_spans(family)?;
            if let Some(range) = self.take_due(family) {
                let bytes_before = self.size_without_blobs(family, &range);
                self.compact(self.handle(family), &range.start, range.end_or_max());
                freed_bytes += bytes_before.saturating_sub(self.size_without_blobs(family, &range));
            }
        }
        Ok(freed_bytes)
    }

    pub(super) fn size_without_blobs(&self, family: ColumnFamily, range: &KeyRange) -> u64 {
        self.size_in_tables(self.handle(family), range)
    }

    /// Checks the spans that may have changed, least recently checked first. Spans with many deletes have priority, but
    /// take at most half of a step.
    fn check_spans(&self, family: ColumnFamily) -> Result<()> {
        let family_bytes = self.property(family, LIVE_SST_FILES_SIZE)?;

        let mut urgent = Vec::new();
        let mut others = Vec::new();
        let mut step = 0;
        self.spans.with_family(family, |spans| {
            for (start, span) in spans {
                step = step.max(span.last_check + 1);
                if span.has_many_deletes() {
                    urgent.push((span.last_check, start.clone()));
                } else if span.family_bytes != family_bytes || span.deletes > 0 {
                    others.push((span.last_check, start.clone()));
                }
            }
        });

        urgent.sort_by_key(|(last_check, _)| *last_check);
        others.sort_by_key(|(last_check, _)| *last_check);
        let candidates = urgent.into_iter().take(SPANS_PER_STEP / 2).chain(others);
        let mut starts: VecDeque<Bytes> =
            candidates.take(SPANS_PER_STEP).map(|(_, start)| start).collect();

        // The halves of a split join the queue, and are checked in this step if the limit allows.
        for _ in 0..SPANS_PER_STEP {
            let Some(start) = starts.pop_front() else { break };
            starts.extend(self.check_span(family, start, family_bytes, step)?);
        }
        Ok(())
    }

    /// Splits, merges or samples the span at `start` as needed. After a split, returns the start keys of both halves.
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
            span.family_bytes = family_bytes;
            span.last_check = last_check;
            span.deletes_seen = span.deletes;
            (old, end_of(spans, &start))
        });
        let range = KeyRange { start: start.clone(), end };
        let bytes = self.size_without_blobs(family, &range);
        let file_bytes = self.config.target_file_size.bytes();

        // Halve a span of more than two files, so that each half is about one file.
        if bytes > 2 * file_bytes
            && let Some(halves) = self.halve(family, &range, bytes)
        {
            let starts = halves.map(|half| half.start);
            self.spans.with_family(family, |spans| {
                for half_start in &starts {
                    spans.insert(half_start.clone(), Span::default());
                }
            });
            return Ok(starts.into());
        }

        if bytes < file_bytes / RESAMPLE_DIVISOR {
            // The span is too small for a compaction of its own. Merge it into the previous span, and have that one
            // checked again. The first span of a family is only reset.
            self.spans.with_family(family, |spans| {
                if let Some((_, previous)) = spans.range_mut(..start.clone()).next_back() {
                    previous.family_bytes = 0;
                    spans.remove(&start);
                } else {
                    spans.insert(start, Span { family_bytes, last_check, ..Span::default() });
                }
            });
        } else if old.needs_sample(bytes) {
            // Reset the counters first, so that deletes during the sampling count towards the next sample.
            let reset_span = Span { family_bytes, last_check, bytes, ..Span::default() };
            self.spans.with_family(family, |spans| spans.insert(start.clone(), reset_span));

            let mut estimate = GarbageEstimate::default();
            self.estimate(family, &range, HALVINGS, &mut estimate)?;
            let due_at = estimate.due_at(bytes);

            self.spans.with_family(family, |spans| {
                if let Some(span) = spans.get_mut(&start) {
                    span.pairs = estimate.pairs;
                    span.due_at = due_at;
                }
            });
        }
        Ok(Vec::new())
    }

    /// Returns the range of the largest run of adjacent spans that are due, up to the size of one compaction. Those
    /// spans are not due again until they are resampled.
    fn take_due(&self, family: ColumnFamily) -> Option<KeyRange> {
        let now = self.raw_expiry.as_ref().map_or(0, |expiry| expiry.clock.wall_ms() / 1000);
        let bytes_max = match self.config.merge_size_max {
            Some(size) => size.bytes(),
            None => 2 * self.config.level_base_size.bytes(),
        };

        self.spans.with_family(family, |spans| {
            let mut current: Option<DueRun<'_>> = None;
            let mut largest: Option<DueRun<'_>> = None;
            for (start, span) in spans.iter() {
                if span.due_at.is_none_or(|due_at| due_at > now) {
                    current = None;
                    continue;
                }
                current = Some(match current {
                    Some(run) if run.bytes < bytes_max => {
                        DueRun { bytes: run.bytes + span.bytes, first: run.first, last: start }
                    }
                    _ => DueRun { bytes: span.bytes, first: start, last: start },
                });
                largest = largest.max(current);
            }

            let largest = largest?;
            let first = largest.first.clone();
            let last = largest.last.clone();
            for (_, span) in spans.range_mut::<Bytes, _>(&first..=&last) {
                span.due_at = None;
            }
            Some(KeyRange { start: first, end: end_of(spans, &last) })
        })
    }

    /// Splits a range of size `bytes` near its middle, using only the tables' indexes. Returns `None` if no key divides
    /// the range.
    fn halve(&self, family: ColumnFamily, range: &KeyRange, bytes: u64) -> Option<[KeyRange; 2]> {
        let size_below = |end: Vec<u8>| {
            self.size_without_blobs(family, &KeyRange::new(range.start.clone(), end))
        };

        // Extend the bound byte by byte, until the lower part has 3/8 of the range, which is close enough to half.
        let half_bytes = bytes / 2;
        let lower_bytes_min = bytes * 3 / 8;
        let mut bound = Vec::new();
        let mut lower_bytes = 0;
        while lower_bytes < lower_bytes_min
            && bound.len() < BOUND_BYTES_MAX
            && !bound.ends_with(&STALLED_BOUND_SUFFIX)
        {
            // Binary search for the largest next byte that leaves at most half of the range below the bound.
            let mut byte = 0_u8;
            for bit in (0..8).rev() {
                let candidate = byte | (1 << bit);
                let end = [&bound[..], &[candidate]].concat();
                if &end[..] < range.end_or_max() {
                    let size = size_below(end);
                    if size <= half_bytes {
                        byte = candidate;
                        lower_bytes = size;
                    }
                }
            }
            bound.push(byte);

            // Keep the bound in the block that holds the middle, so that a sample there sees a large value.
            if byte == 0 && size_below(bound.clone()) > half_bytes {
                bound.pop();
                break;
            }
        }

        let bound = Bytes::from(bound);
        if lower_bytes == 0 || !range.contains(&bound) {
            return None;
        }
        let KeyRange { start, end } = range.clone();
        Some([KeyRange::new(start, bound.clone()), KeyRange::new(bound, end)])
    }

    /// Halves `range` up to `halvings` times, and adds a sample of each part to `estimate`.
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
            for half in &halves {
                self.estimate(family, half, halvings - 1, estimate)?;
            }
            return Ok(());
        }
        self.sample(family, range, bytes, estimate)
    }

    /// Reads the first pairs of a range of size `bytes`, extrapolates to the whole range, and adds that to `estimate`.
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
        let mut iterator = self.database.raw_iterator_cf_opt(self.handle(family), options);
        let expiry = self.raw_expiry.as_ref().filter(|_| family == ColumnFamily::Raw);

        // The first block counts for this range, even if its last value lies before it.
        iterator.seek_for_prev(&range.start);
        let previous_value_bytes = iterator.value().map_or(0, <[u8]>::len) as u64;

        let tombstones_before = tombstones_skipped();
        let mut samples = Vec::new();
        let mut sampled_bytes = 0;
        iterator.seek(&range.start);
        while samples.len() < SAMPLE_PAIRS
            && sampled_bytes < SAMPLE_BYTES
            && let Some((key, value)) = iterator.item()
        {
            let size = key.len() + value.len();
            let expires_at = expiry.and_then(|expiry| (expiry.expiry_seconds)(value));
            sampled_bytes += size as u64;
            samples.push((expires_at, size));
            iterator.next();
        }

        // Estimate the fraction of the range that is not deleted.
        let live_share = match iterator.status() {
            Err(error) if error.kind() != ErrorKind::Incomplete => {
                let path = self.database.path();
                return Err(self.corruption_policy.handle_error("sampling", path, error));
            }
            // The sample hit too many tombstones in a row, or found no pairs.
            Err(_) => 0.0,
            Ok(()) if samples.is_empty() => 0.0,
            Ok(()) => {
                let tombstones = tombstones_skipped() - tombstones_before;
                let share_by_count =
                    samples.len() as f64 / (samples.len() as u64 + tombstones) as f64;

                // Keys under a range tombstone are not counted as tombstones, but they take space. So also compare the
                // size on disk of the scanned keys with the size that the live pairs can account for.
                let end = Bytes::copy_from_slice(iterator.key().unwrap_or(&range.end));
                let scanned_bytes =
                    self.size_without_blobs(family, &KeyRange { start: range.start.clone(), end });
                let live_bytes_max = 2 * sampled_bytes
                    + previous_value_bytes
                    + UNCERTAIN_BLOCKS * self.config.block_size.bytes();
                share_by_count.min(live_bytes_max as f64 / scanned_bytes.max(1) as f64)
            }
        };

        estimate.pairs += bytes * samples.len() as u64 / sampled_bytes.max(1);
        *estimate.garbage.entry(0).or_default() += bytes as f64 * (1.0 - live_share);
        for (expires_at, size) in samples {
            let Some(expires_at) = expires_at else { continue };
            // The compaction filter removes a pair only after the second in which it expires.
            *estimate.garbage.entry(expires_at.saturating_add(1)).or_default() +=
                bytes as f64 * live_share * size as f64 / sampled_bytes as f64;
        }
        Ok(())
    }
}
