//! Measures a large map without scanning it: table file sizes divide it into parts, and samples estimate their
//! contents.
//!
//! 1. [`Bisector`] searches the key space for keys that divide the map's table file bytes into equal parts. Sizes come
//!    from the files' indexes, so no pair is read. Keys may share long prefixes or form tight clusters; where bisection
//!    makes no progress, it continues between keys that exist.
//! 2. Every few parts, a sample of pairs is read. It gives the ratio of live bytes to file bytes: overwritten and
//!    deleted pairs lower it, and compression raises it.
//! 3. File sizes do not include the write buffers. Buffered bytes are subtracted from the samples, and added to the
//!    part that holds them.
//!
//! **Invariant.** A sample never extends past its parts. If it reaches their end, it has read everything and is exact.
//! Asserted in `add`.
//!
//! What it does not do: file sizes are current rather than those of the view, and compactions run meanwhile. So results
//! can vary by a few percent.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::distribution::SizeDistribution;
use super::{FamilyRange, pair_size};
use crate::Result;
use crate::engine::{Cursor, Engine, KeyRange, View};
use crate::region::size::{RegionSize, scale};

/// How many parts of about equal file size a map is divided into.
const PARTS: u64 = 64;
/// Parts that share a sample.
const SAMPLED_PARTS: usize = 2;
/// A sample's minimum bytes and pairs, if there is that much data. Its size on disk is accurate only to one block per
/// file at each end, so it must span many blocks.
const SAMPLE_BYTES: u64 = 256 << 10;
const SAMPLE_PAIRS: u64 = 16;
/// The most bisection steps to find one key.
const STEPS_MAX: u32 = 64;
/// One step in this many probes existing keys instead of the midpoint.
const STEPS_BETWEEN_KEYS: u32 = 16;
/// How many bytes after the common prefix are used to compute a midpoint.
const MIDPOINT_BYTES: usize = 16;

/// Estimates the outline of a map that has `table_bytes` in table files.
pub(super) fn estimate_distribution(
    engine: &dyn Engine,
    view: &dyn View,
    map: &FamilyRange,
    table_bytes: u64,
) -> Result<SizeDistribution> {
    let mut outline = SizeDistribution::default();
    let places = Bisector::new(engine, view, map, table_bytes)?.part_boundaries()?;
    let sampled = (0..places.len() - 1).step_by(SAMPLED_PARTS);
    for parts in sampled.map(|first| &places[first..places.len().min(first + SAMPLED_PARTS + 1)]) {
        add_sampled_parts(&mut outline, engine, view, map, parts)?;
    }
    Ok(outline)
}

/// Adds the parts between `part_boundaries`, estimated from one sample.
fn add_sampled_parts(
    outline: &mut SizeDistribution,
    engine: &dyn Engine,
    view: &dyn View,
    map: &FamilyRange,
    places: &[KeyOffset],
) -> Result<()> {
    let range =
        KeyRange { start: places[0].key.clone(), end: places[places.len() - 1].key.clone() };
    let mut cursor = view.uncached_cursor(map.family, &range)?;
    let mut sample = RegionSize::default();
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid && (sample.bytes < SAMPLE_BYTES || sample.keys < SAMPLE_PAIRS) {
        sample += pair_size(map.family, cursor.as_ref());
        is_valid = cursor.next()?;
    }
    assert!(!is_valid || cursor.key() < &range.end[..], "a sample extends past its parts");
    let end = if is_valid { Bytes::copy_from_slice(cursor.key()) } else { range.end };
    let sampled = KeyRange { start: range.start, end };
    let table_bytes = engine.table_size(map.family, &sampled)?;
    let stored = sample.bytes.saturating_sub(engine.memtable_size(map.family, &sampled)?);
    for part in places.windows(2) {
        let range = KeyRange { start: part[0].key.clone(), end: part[1].key.clone() };
        let part_bytes = part[1].bytes_before.saturating_sub(part[0].bytes_before);
        // If none of the sample is in table files, almost none of its parts is.
        let stored =
            if table_bytes == 0 { part_bytes } else { scale(stored, part_bytes, table_bytes) };
        let bytes = stored + engine.memtable_size(map.family, &range)?;
        outline.add(&range.start, sample.with_bytes(bytes));
    }
    Ok(())
}

/// A position in a map.
#[derive(Clone)]
struct KeyOffset {
    /// A data key, which may not exist.
    key: Bytes,
    /// Table file bytes before the key.
    bytes_before: u64,
}

/// Finds the key at a given offset into a map's table file bytes.
struct Bisector<'a> {
    engine: &'a dyn Engine,
    map: &'a FamilyRange,
    cursor: Box<dyn Cursor + 'a>,
    /// Known offsets: those of the map's ends and of all keys probed so far.
    known_offsets: BTreeMap<Bytes, u64>,
    table_bytes: u64,
}

impl<'a> Bisector<'a> {
    fn new(
        engine: &'a dyn Engine,
        view: &'a dyn View,
        map: &'a FamilyRange,
        table_bytes: u64,
    ) -> Result<Bisector<'a>> {
        let cursor = view.uncached_cursor(map.family, &map.range)?;
        let ends = [(map.range.start.clone(), 0), (map.range.end.clone(), table_bytes)];
        let mut bisector =
            Bisector { engine, map, cursor, known_offsets: BTreeMap::from(ends), table_bytes };
        // A map's keys are often clustered far from both ends of its range.
        let [start, end] = [&map.range.start, &map.range.end].map(Bytes::clone);
        bisector.probe_keys_between(&start, &end)?;
        Ok(bisector)
    }

    /// Returns the boundaries of the parts, including both ends of the map.
    fn part_boundaries(mut self) -> Result<Vec<KeyOffset>> {
        let mut places = vec![KeyOffset { key: self.map.range.start.clone(), bytes_before: 0 }];
        for part in 1..PARTS {
            let last = places[places.len() - 1].key.clone();
            let place = self.find_offset(self.table_bytes / PARTS * part, &last)?;
            if place.key > last && place.key < self.map.range.end {
                places.push(place);
            }
        }
        places.push(KeyOffset { key: self.map.range.end.clone(), bytes_before: self.table_bytes });
        Ok(places)
    }

    /// Finds a position at or after `last` with about `wanted` table file bytes before it.
    fn find_offset(&mut self, wanted: u64, last: &Bytes) -> Result<KeyOffset> {
        let tolerance = self.table_bytes / PARTS / 8;
        for step in 1..=STEPS_MAX {
            let [low, high] = self.bracket(wanted, last);
            if wanted.abs_diff(low.bytes_before) <= tolerance {
                return Ok(low);
            }
            if high.bytes_before.abs_diff(wanted) <= tolerance {
                return Ok(high);
            }
            match midpoint(&low.key, &high.key) {
                Some(key) if step % STEPS_BETWEEN_KEYS != 0 => self.probe(key)?,
                _ if self.probe_keys_between(&low.key, &high.key)? => {}
                _ => break,
            }
        }
        let [_, high] = self.bracket(wanted, last);
        Ok(high)
    }

    /// Returns the two adjacent known positions that bracket offset `wanted`, searching from `last`.
    fn bracket(&self, wanted: u64, last: &Bytes) -> [KeyOffset; 2] {
        const ENDS: &str = "the ends of the map are known";
        let place =
            |(key, before): (&Bytes, &u64)| KeyOffset { key: key.clone(), bytes_before: *before };
        let mut from = self.known_offsets.range(last.clone()..);
        let behind = from.find(|(_, before)| **before > wanted).expect(ENDS);
        let front = self.known_offsets.range(..behind.0.clone()).next_back().expect(ENDS);
        [place(front), place(behind)]
    }

    fn probe(&mut self, key: Bytes) -> Result<()> {
        let range = KeyRange { start: self.map.range.start.clone(), end: key.clone() };
        let before = self.engine.table_size(self.map.family, &range)?;
        self.known_offsets.insert(key, before);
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
    let shared = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    let number = |key: &[u8]| {
        let mut digits = [0; MIDPOINT_BYTES];
        let tail = &key[shared..key.len().min(shared + MIDPOINT_BYTES)];
        digits[..tail.len()].copy_from_slice(tail);
        u128::from_be_bytes(digits)
    };
    let least = number(low);
    let most = number(high);
    let middle = least + (most - least) / 2;
    if middle == least {
        return None;
    }
    let mut key = low[..shared].to_vec();
    key.extend_from_slice(&middle.to_be_bytes());
    let length = key.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    key.truncate(length);
    Some(key.into())
}
