//! Measures a large [`FamilyRange`] without scanning it: table file sizes divide it into parts, and samples estimate
//! their contents.
//!
//! 1. [`Bisector`] searches the key space for keys that divide the range's table file bytes into equal parts. Sizes
//!    come from the files' indexes, so no pair is read. Keys may share long prefixes or form tight clusters; where
//!    bisection makes no progress, it continues between keys that exist.
//! 2. Every few parts, a sample of pairs is read. It gives the ratio of live bytes to file bytes: overwritten and
//!    deleted pairs lower it, and compression raises it.
//! 3. File sizes do not include the write buffers. Buffered bytes are subtracted from the samples, and added to the
//!    part that holds them.
//!
//! **Invariant.** A sample never extends past its parts. If it reaches their end, it has read everything and is exact.
//! Asserted in `add_sampled_parts`.
//!
//! File sizes are current rather than those of the view, and compactions run meanwhile. So results
//! can vary by a few percent.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::distribution::SizeDistribution;
use super::{FamilyRange, pair_size};
use crate::Result;
use crate::engine::{Cursor, Engine, KeyRange, View};
use crate::region::size::{DataAmount, scale};

/// How many parts of about equal file size a range is divided into.
const PARTS: u64 = 64;
/// How many adjacent parts are estimated from one sample.
const SAMPLED_PARTS: usize = 2;
/// A sample's minimum bytes and pairs, if there is that much data. Its size on disk is accurate only to one block per
/// file at each end, so it must span many blocks.
const SAMPLE_BYTES: u64 = 256 << 10;
const SAMPLE_PAIRS: u64 = 16;
/// A sample ends at this size, however few pairs it has. That is more than its share of a region of the default maximum
/// size, so it costs no accuracy where a split is decided.
const SAMPLE_BYTES_MAX: u64 = 8 << 20;
/// The most bisection steps to find one key.
const STEPS_MAX: u32 = 64;
/// One step in this many probes existing keys instead of the midpoint.
const STEPS_BETWEEN_KEYS: u32 = 16;
/// How many bytes after the common prefix are used to compute a midpoint.
const MIDPOINT_BYTES: usize = 16;

/// Estimates the distribution of a range that has `table_bytes` in table files.
pub(super) fn estimate_distribution(
    engine: &dyn Engine,
    view: &dyn View,
    family_range: &FamilyRange,
    table_bytes: u64,
) -> Result<SizeDistribution> {
    let mut distribution = SizeDistribution::default();
    let boundaries = Bisector::new(engine, view, family_range, table_bytes)?.part_boundaries()?;
    for first in (0..boundaries.len() - 1).step_by(SAMPLED_PARTS) {
        let last = (first + SAMPLED_PARTS).min(boundaries.len() - 1);
        let parts = &boundaries[first..=last];
        add_sampled_parts(&mut distribution, engine, view, family_range, parts)?;
    }
    Ok(distribution)
}

/// Adds the parts between `boundaries` to `distribution`. Their sizes are estimated from one sample at their start.
fn add_sampled_parts(
    distribution: &mut SizeDistribution,
    engine: &dyn Engine,
    view: &dyn View,
    family_range: &FamilyRange,
    boundaries: &[KeyOffset],
) -> Result<()> {
    let range = KeyRange {
        start: boundaries[0].key.clone(),
        end: boundaries[boundaries.len() - 1].key.clone(),
    };
    let mut cursor = view.uncached_cursor(family_range.family, &range)?;
    let mut sample = DataAmount::default();
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid
        && sample.bytes < SAMPLE_BYTES_MAX
        && (sample.bytes < SAMPLE_BYTES || sample.keys < SAMPLE_PAIRS)
    {
        sample += pair_size(family_range.family, cursor.as_ref());
        is_valid = cursor.next()?;
    }
    assert!(!is_valid || cursor.key() < &range.end[..], "a sample extends past its parts");

    // Compare the sample's live bytes with its size in table files. Buffered bytes are in no file, so leave them out.
    let end = if is_valid { Bytes::copy_from_slice(cursor.key()) } else { range.end };
    let sample_range = KeyRange { start: range.start, end };
    let table_bytes = engine.table_size(family_range.family, &sample_range)?;
    let flushed_bytes =
        sample.bytes.saturating_sub(engine.memtable_size(family_range.family, &sample_range)?);

    for part in boundaries.windows(2) {
        let range = KeyRange { start: part[0].key.clone(), end: part[1].key.clone() };
        let part_bytes = part[1].bytes_before.saturating_sub(part[0].bytes_before);

        // If none of the sample is in table files, the parts have almost no file bytes either, and need no scaling.
        let live_bytes = if table_bytes == 0 {
            part_bytes
        } else {
            scale(flushed_bytes, part_bytes, table_bytes)
        };
        let bytes = live_bytes + engine.memtable_size(family_range.family, &range)?;
        distribution.add(&range.start, sample.with_bytes(bytes));
    }
    Ok(())
}

/// A position in a range.
#[derive(Clone)]
struct KeyOffset {
    /// A data key, which may not exist.
    key: Bytes,
    /// Table file bytes before the key.
    bytes_before: u64,
}

/// Finds the key at a given offset into a range's table file bytes.
struct Bisector<'a> {
    engine: &'a dyn Engine,
    family_range: &'a FamilyRange,
    cursor: Box<dyn Cursor + 'a>,
    /// Known offsets: those of the range's ends and of all keys probed so far.
    known_offsets: BTreeMap<Bytes, u64>,
    table_bytes: u64,
}

impl<'a> Bisector<'a> {
    fn new(
        engine: &'a dyn Engine,
        view: &'a dyn View,
        family_range: &'a FamilyRange,
        table_bytes: u64,
    ) -> Result<Bisector<'a>> {
        let cursor = view.uncached_cursor(family_range.family, &family_range.range)?;
        let KeyRange { start, end } = &family_range.range;
        let known_offsets = BTreeMap::from([(start.clone(), 0), (end.clone(), table_bytes)]);
        let mut bisector = Bisector { engine, family_range, cursor, known_offsets, table_bytes };

        // A range's keys are often clustered far from both ends of its range.
        bisector.probe_keys_between(start, end)?;
        Ok(bisector)
    }

    /// Returns the boundaries of the parts, including both ends of the range.
    fn part_boundaries(mut self) -> Result<Vec<KeyOffset>> {
        let KeyRange { start, end } = self.family_range.range.clone();
        let mut boundaries = vec![KeyOffset { key: start, bytes_before: 0 }];
        for part in 1..PARTS {
            let last = boundaries[boundaries.len() - 1].key.clone();
            let boundary = self.find_offset(self.table_bytes / PARTS * part, &last)?;
            if boundary.key > last && boundary.key < end {
                boundaries.push(boundary);
            }
        }

        boundaries.push(KeyOffset { key: end, bytes_before: self.table_bytes });
        Ok(boundaries)
    }

    /// Finds a position at or after the key `start` that has about `target` table file bytes before it.
    fn find_offset(&mut self, target: u64, start: &Bytes) -> Result<KeyOffset> {
        // A boundary may miss its target by an eighth of a part.
        let tolerance = self.table_bytes / PARTS / 8;
        for step in 1..=STEPS_MAX {
            let [low, high] = self.bracket(target, start);
            if low.bytes_before.abs_diff(target) <= tolerance {
                return Ok(low);
            }
            if high.bytes_before.abs_diff(target) <= tolerance {
                return Ok(high);
            }

            // Midpoints approach a tight cluster of keys only slowly, so sometimes jump to existing keys instead.
            if let Some(key) = midpoint(&low.key, &high.key)
                && step % STEPS_BETWEEN_KEYS != 0
            {
                self.probe(key)?;
            } else if !self.probe_keys_between(&low.key, &high.key)? {
                break;
            }
        }

        let [_, high] = self.bracket(target, start);
        Ok(high)
    }

    /// Returns the two adjacent known positions on either side of offset `target`, searching from the key `start`.
    fn bracket(&self, target: u64, start: &Bytes) -> [KeyOffset; 2] {
        let (high_key, high_offset) = self
            .known_offsets
            .range(start.clone()..)
            .find(|(_, offset)| **offset > target)
            .expect("the offset of the range's end is known");
        let (low_key, low_offset) = self
            .known_offsets
            .range(..high_key.clone())
            .next_back()
            .expect("the offset of the range's start is known");

        [
            KeyOffset { key: low_key.clone(), bytes_before: *low_offset },
            KeyOffset { key: high_key.clone(), bytes_before: *high_offset },
        ]
    }

    /// Looks up the offset of `key` in the engine, and remembers it.
    fn probe(&mut self, key: Bytes) -> Result<()> {
        let range = KeyRange { start: self.family_range.range.start.clone(), end: key.clone() };
        let offset = self.engine.table_size(self.family_range.family, &range)?;
        self.known_offsets.insert(key, offset);
        Ok(())
    }

    /// Probes the first and last existing keys strictly between `low` and `high`. Returns whether there are any.
    fn probe_keys_between(&mut self, low: &Bytes, high: &Bytes) -> Result<bool> {
        let cursor = &mut self.cursor;
        let mut is_valid = cursor.seek(low)?;
        if is_valid && cursor.key() == low {
            is_valid = cursor.next()?;
        }
        if !is_valid || cursor.key() >= &high[..] {
            return Ok(false);
        }
        let first = Bytes::copy_from_slice(cursor.key());

        let mut is_valid = cursor.seek_for_previous(high)?;
        if is_valid && cursor.key() == high {
            is_valid = cursor.previous()?;
        }
        if is_valid && cursor.key() > &first[..] {
            let last = Bytes::copy_from_slice(cursor.key());
            self.probe(last)?;
        }
        self.probe(first)?;
        Ok(true)
    }
}

/// Returns the midpoint of two keys, or `None` if they are too close. Treats the bytes after their common prefix as a
/// number.
pub(super) fn midpoint(low: &[u8], high: &[u8]) -> Option<Bytes> {
    let prefix_length = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    let to_number = |key: &[u8]| {
        let mut digits = [0; MIDPOINT_BYTES];
        let tail = &key[prefix_length..key.len().min(prefix_length + MIDPOINT_BYTES)];
        digits[..tail.len()].copy_from_slice(tail);
        u128::from_be_bytes(digits)
    };

    let low_number = to_number(low);
    let middle = low_number + (to_number(high) - low_number) / 2;
    if middle == low_number {
        return None;
    }

    let mut key = low[..prefix_length].to_vec();
    key.extend_from_slice(&middle.to_be_bytes());

    // Trailing zeros are only padding.
    let length = key.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    key.truncate(length);
    Some(key.into())
}
