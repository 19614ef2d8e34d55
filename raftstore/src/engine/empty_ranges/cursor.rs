//! The cursor through which scans use the [cache of empty ranges](super), and add to it.
//!
//! A key is *dead* if it is still stored, but deleted by an MVCC record or expired. A *time* is an MVCC timestamp, or
//! Unix seconds for expiry.

use super::ScanTarget;
use crate::Result;
use crate::engine::{ColumnFamily, Cursor, KeyRange, View};

/// The cost of opening another engine cursor, in steps. Counting it makes scans report the gaps that puts have left
/// between cached ranges, once those are empty again.
const STEPS_PER_PART: u64 = 16;

/// A cursor that skips the ranges that are known to be empty.
///
/// The caller starts at one end of the range, and calls [`SkippingCursor::mark_live`] or [`SkippingCursor::mark_dead`]
/// for *every* key that it visits, in order. The keys between two live ones, a *dead run*, are then reported as empty.
pub struct SkippingCursor<'view> {
    view: &'view dyn View,
    target: ScanTarget,
    reverse: bool,
    /// The ranges to read, ascending. Each gets its own engine cursor, whose bounds keep it from the tombstones beyond.
    parts: Vec<KeyRange>,
    /// The engine cursor, or `None` until a seek has opened one.
    current: Option<PartCursor<'view>>,
    /// The earliest time at which all skipped ranges are empty, or 0 if they hold no pairs at all.
    skipped_from: u64,
    /// The whole range of the scan.
    range: KeyRange,
    /// Where the current dead run starts: just past the last live key, in the scan's direction.
    dead_run_start: Vec<u8>,
    /// The cost of the current dead run: its dead keys, its tombstones and the engine cursors opened for it.
    steps: u64,
    /// The latest time at which a key of the current dead run died, or 0 if the run has no keys.
    died_at: u64,
    /// The total number of tombstones that this cursor has passed.
    tombstones: u64,
}

/// The direction of one cursor move.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

/// An engine cursor over one of the ranges to read.
struct PartCursor<'view> {
    /// The index of the range in [`SkippingCursor::parts`].
    index: usize,
    cursor: Box<dyn Cursor + 'view>,
}

impl<'view> SkippingCursor<'view> {
    /// Creates a cursor for a read at `time`. At time 0 it skips only tombstones, and visits every pair.
    pub fn new(
        view: &'view dyn View,
        target: ScanTarget,
        range: &KeyRange,
        time: u64,
        reverse: bool,
    ) -> SkippingCursor<'view> {
        let plan = view
            .empty_ranges()
            .and_then(|cache| cache.ranges_to_read(target, range, time, reverse));
        let (parts, skipped_from) = plan.unwrap_or_else(|| (vec![range.clone()], 0));
        let dead_run_start = if reverse { range.end_or_max() } else { &range.start }.to_vec();

        SkippingCursor {
            view,
            target,
            reverse,
            parts,
            current: None,
            skipped_from,
            range: range.clone(),
            dead_run_start,
            steps: 0,
            died_at: 0,
            tombstones: 0,
        }
    }

    /// Moves to the first key in the scan's direction.
    pub fn seek_to_start(&mut self) -> Result<bool> {
        let is_valid = if self.reverse { self.seek_to_last()? } else { self.seek_to_first()? };
        if !is_valid {
            self.mark_exhausted();
        }
        Ok(is_valid)
    }

    /// Moves to the next key in the scan's direction.
    pub fn advance(&mut self) -> Result<bool> {
        let is_valid = if self.reverse { self.previous()? } else { self.next()? };
        if !is_valid {
            self.mark_exhausted();
        }
        Ok(is_valid)
    }

    /// Records a key that no read at `time` or later needs.
    pub fn mark_dead(&mut self, time: u64) {
        self.steps += 1;
        // Time 0 is reserved for ranges without any pairs.
        self.died_at = self.died_at.max(time).max(1);
    }

    /// Records that a later read may need the current key. This ends the dead run.
    pub fn mark_live(&mut self) {
        // Take the engine cursor out, so that its key can be borrowed while `self` changes.
        let current = self.current.take().expect("the cursor is not positioned on a key");
        self.mark_live_at(self.target.group_prefix(current.cursor.key()));
        self.current = Some(current);
    }

    /// Records that a later read may need `key`, which the cursor may have passed. `key` must have no timestamp.
    pub fn mark_live_at(&mut self, key: &[u8]) {
        self.report_up_to(key, self.reverse);

        self.dead_run_start.clear();
        self.dead_run_start.extend_from_slice(key);
        if !self.reverse {
            self.dead_run_start.extend_from_slice(self.target.end_suffix());
        }
        self.steps = 0;
        self.died_at = 0;
    }

    /// Reports the dead run so far, because the scan may stop here. `key` is the last key that was marked, without its
    /// timestamp.
    pub fn pause_after(&self, key: &[u8]) {
        self.report_up_to(key, !self.reverse);
    }

    /// Reports the final dead run after a seek has passed the last key. `seek_to_start` and `advance` call this
    /// themselves.
    pub fn mark_exhausted(&self) {
        let scan_end = if self.reverse { &self.range.start } else { self.range.end_or_max() };
        let to_group_end = false;
        self.report_up_to(scan_end, to_group_end);
    }

    /// Reports the current dead run, if it was expensive enough to cache. The run extends to the start of the group of
    /// `key`, or to the end of that group if `to_group_end` is set.
    fn report_up_to(&self, key: &[u8], to_group_end: bool) {
        if self.steps > 0
            && let Some(ranges) = self.view.empty_ranges()
            && self.steps > ranges.cache.steps_min
        {
            let suffix = if to_group_end { self.target.end_suffix() } else { &[] };
            let bound = [key, suffix].concat();
            let (start, end) = if self.reverse {
                (&bound, &self.dead_run_start)
            } else {
                (&self.dead_run_start, &bound)
            };
            ranges.report(self.target, start, end, self.died_at.max(self.skipped_from));
        }
    }

    /// Applies `step` to the part with index `first`. If that finds no key, moves to the nearest key of the parts that
    /// follow in the given direction. An index that has wrapped below zero is out of bounds, and so ends the search.
    fn move_from(
        &mut self,
        first: usize,
        direction: Direction,
        step: impl FnOnce(&mut dyn Cursor) -> Result<bool>,
    ) -> Result<bool> {
        let backward = direction == Direction::Backward;
        let mut index = first;
        let mut step = Some(step);
        while let Some(part) = self.parts.get(index) {
            let cursor = match &mut self.current {
                Some(open) if open.index == index => &mut open.cursor,
                current => {
                    let cursor = match self.target {
                        ScanTarget::Keys(family) => self.view.cursor(family, part)?,
                        ScanTarget::Changes => self.view.cursor(ColumnFamily::Write, part)?,
                    };
                    if current.is_some() {
                        self.steps += STEPS_PER_PART;
                    }
                    &mut current.insert(PartCursor { index, cursor }).cursor
                }
            };

            let tombstones_before = cursor.tombstones_skipped();
            let is_valid = match step.take() {
                Some(step) => step(&mut **cursor)?,
                None if backward => cursor.seek_to_last()?,
                None => cursor.seek_to_first()?,
            };
            let skipped = cursor.tombstones_skipped() - tombstones_before;
            self.steps += skipped;
            self.tombstones += skipped;

            if is_valid {
                return Ok(true);
            }
            index = if backward { index.wrapping_sub(1) } else { index + 1 };
        }
        Ok(false)
    }

    fn current(&self) -> &PartCursor<'view> {
        self.current.as_ref().expect("the cursor is not positioned on a key")
    }
}

impl Cursor for SkippingCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let first = self.parts.partition_point(|part| part.end_or_max() <= key);
        self.move_from(first, Direction::Forward, |cursor| cursor.seek(key))
    }

    fn seek_for_previous(&mut self, key: &[u8]) -> Result<bool> {
        let after = self.parts.partition_point(|part| part.start <= key);
        self.move_from(after.wrapping_sub(1), Direction::Backward, |cursor| {
            cursor.seek_for_previous(key)
        })
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.move_from(0, Direction::Forward, |cursor| cursor.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.move_from(self.parts.len().wrapping_sub(1), Direction::Backward, |cursor| {
            cursor.seek_to_last()
        })
    }

    fn next(&mut self) -> Result<bool> {
        self.move_from(self.current().index, Direction::Forward, |cursor| cursor.next())
    }

    fn previous(&mut self) -> Result<bool> {
        self.move_from(self.current().index, Direction::Backward, |cursor| cursor.previous())
    }

    fn tombstones_skipped(&self) -> u64 {
        self.tombstones
    }

    fn key(&self) -> &[u8] {
        self.current().cursor.key()
    }

    fn value(&self) -> &[u8] {
        self.current().cursor.value()
    }
}
