//! The cursor through which scans use the [cache of empty ranges](super), and add to it.

use super::ScanTarget;
use crate::Result;
use crate::engine::{ColumnFamily, Cursor, KeyRange, View};

/// What a further engine cursor costs. It makes scans report the holes that puts have left.
const STEPS_PER_PART: u64 = 16;

/// Leaves out the ranges that are known to be empty.
///
/// Its user starts at one end of the range, and calls [`SkippingCursor::mark_live`] or [`SkippingCursor::mark_dead`] for *every*
/// key that it meets, in order. The keys between two live ones are then reported as empty.
pub struct SkippingCursor<'view> {
    view: &'view dyn View,
    target: ScanTarget,
    reverse: bool,
    /// The ranges to read, ascending. Each gets its own engine cursor, whose bounds keep it from the tombstones beyond.
    parts: Vec<KeyRange>,
    current: Option<(usize, Box<dyn Cursor + 'view>)>,
    /// The time from which on the skipped ranges are empty.
    skipped_from: u64,
    range: KeyRange,
    /// The bound after the last live key.
    dead_run_start: Vec<u8>,
    /// The cost since that key, and when the last of the keys in between has died.
    steps: u64,
    died_at: u64,
    /// All tombstones that it has passed.
    tombstones: u64,
}

impl<'view> SkippingCursor<'view> {
    /// Creates a cursor for a read at `time`. At time 0 it leaves out no pair.
    pub fn new(
        view: &'view dyn View,
        target: ScanTarget,
        range: &KeyRange,
        time: u64,
        reverse: bool,
    ) -> SkippingCursor<'view> {
        let known =
            view.empty_ranges().and_then(|it| it.ranges_to_read(target, range, time, reverse));
        let (parts, skipped_from) = known.unwrap_or_else(|| (vec![range.clone()], 0));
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
        let moved = if self.reverse { self.seek_to_last() } else { self.seek_to_first() };
        moved.inspect(|is_valid| {
            if !is_valid {
                self.mark_exhausted()
            }
        })
    }

    /// Moves to the next key in the scan's direction.
    pub fn advance(&mut self) -> Result<bool> {
        let moved = if self.reverse { self.previous() } else { self.next() };
        moved.inspect(|is_valid| {
            if !is_valid {
                self.mark_exhausted()
            }
        })
    }

    /// Notes a key that no read at `time` or later needs.
    pub fn mark_dead(&mut self, time: u64) {
        self.steps += 1;
        self.died_at = self.died_at.max(time).max(1);
    }

    /// Notes that a later read may need the current key.
    pub fn mark_live(&mut self) {
        let current = self.current.take().expect("the cursor is on a key");
        self.mark_live_at(self.target.group_prefix(current.1.key()));
        self.current = Some(current);
    }

    /// Like [`SkippingCursor::mark_live`], for a key that the cursor may have left. It has no timestamp.
    pub fn mark_live_at(&mut self, key: &[u8]) {
        self.report_up_to(key, self.reverse);
        self.dead_run_start.clear();
        self.dead_run_start.extend_from_slice(key);
        if !self.reverse {
            self.dead_run_start.extend_from_slice(self.target.end_suffix());
        }
        (self.steps, self.died_at) = (0, 0);
    }

    /// Notes that the scan may stop after `key`, the last one that it has noted. It has no timestamp.
    pub fn pause_after(&self, key: &[u8]) {
        self.report_up_to(key, !self.reverse);
    }

    /// Notes that a seek has passed the last key. `seek_to_start` and `advance` do so themselves.
    pub fn mark_exhausted(&self) {
        self.report_up_to(
            if self.reverse { &self.range.start } else { self.range.end_or_max() },
            false,
        );
    }

    /// Reports the range between the last live key and the start of `key`, or its end.
    fn report_up_to(&self, key: &[u8], to_its_end: bool) {
        if self.steps > 0
            && let Some(ranges) = self.view.empty_ranges()
            && self.steps > ranges.cache.steps_min
        {
            let bound = [key, if to_its_end { self.target.end_suffix() } else { &[] }].concat();
            let (start, end) = if self.reverse {
                (&bound, &self.dead_run_start)
            } else {
                (&self.dead_run_start, &bound)
            };
            ranges.report(self.target, start, end, self.died_at.max(self.skipped_from));
        }
    }

    /// Makes a move in part `first`. If that ends nowhere, continues at the near end of the following parts.
    fn move_from(
        &mut self,
        first: usize,
        backward: bool,
        step: impl FnOnce(&mut dyn Cursor) -> Result<bool>,
    ) -> Result<bool> {
        let mut at = first;
        let mut step = Some(step);
        while let Some(part) = self.parts.get(at) {
            let cursor = match &mut self.current {
                Some((open, cursor)) if *open == at => cursor,
                current => {
                    let cursor = match self.target {
                        ScanTarget::Keys(family) => self.view.cursor(family, part)?,
                        ScanTarget::Changes => self.view.cursor(ColumnFamily::Write, part)?,
                    };
                    self.steps += if current.is_some() { STEPS_PER_PART } else { 0 };
                    &mut current.insert((at, cursor)).1
                }
            };
            let before = cursor.tombstones_skipped();
            let is_valid = match step.take() {
                Some(step) => step(&mut **cursor)?,
                None if backward => cursor.seek_to_last()?,
                None => cursor.seek_to_first()?,
            };
            let skipped = cursor.tombstones_skipped() - before;
            self.steps += skipped;
            self.tombstones += skipped;
            if is_valid {
                return Ok(true);
            }
            at = if backward { at.wrapping_sub(1) } else { at + 1 };
        }
        Ok(false)
    }

    fn current(&self) -> &(usize, Box<dyn Cursor + 'view>) {
        self.current.as_ref().expect("a cursor was used that stands nowhere")
    }
}

impl Cursor for SkippingCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let first = self.parts.partition_point(|part| part.end_or_max() <= key);
        self.move_from(first, false, |cursor| cursor.seek(key))
    }

    fn seek_for_previous(&mut self, key: &[u8]) -> Result<bool> {
        let after = self.parts.partition_point(|part| part.start <= key);
        self.move_from(after.wrapping_sub(1), true, |cursor| cursor.seek_for_previous(key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.move_from(0, false, |cursor| cursor.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.move_from(self.parts.len().wrapping_sub(1), true, |cursor| cursor.seek_to_last())
    }

    fn next(&mut self) -> Result<bool> {
        self.move_from(self.current().0, false, |cursor| cursor.next())
    }

    fn previous(&mut self) -> Result<bool> {
        self.move_from(self.current().0, true, |cursor| cursor.previous())
    }

    fn tombstones_skipped(&self) -> u64 {
        self.tombstones
    }

    fn key(&self) -> &[u8] {
        self.current().1.key()
    }

    fn value(&self) -> &[u8] {
        self.current().1.value()
    }
}
