//! Decides whether a region should be split, and at which keys.
//!
//! 1. Most checks need only an estimate: either the last measurement plus later writes is within the limits, or the
//!    engine's size for the region is far below them. The engine's size is compressed and has no key count, so it is
//!    used with a safety margin.
//! 2. Otherwise each [`FamilyRange`] of the region is measured into an [`SizeDistribution`]: the cumulative size at some of its keys. A
//!    small map is scanned once and counted exactly. A large one is sampled ([`samples`]), so that a check's cost does
//!    not grow with the region. Only commit records count towards the key limit: locks are transient, and raw pairs are
//!    split by size alone, because common clients scan them in reverse only within one region.
//! 3. The split keys divide one map into equal parts: the largest map, or the commit records if there are too many. A
//!    request to halve gets the middle key, however small the region is.
//! 4. Each key becomes a boundary in the form that clients expect: a complete encoded key without a timestamp, so that
//!    all versions of a key stay together.
//! 5. With API version 1, no encoded key lies between raw keys that share their first eight bytes. If they make a
//!    region too large, it is split on both sides of them. Only then, and only if `raw-boundaries` allows it, is it
//!    split at raw keys.
//!
//! **Invariant.** No check gives a region with transactional keys a boundary that their clients cannot decode.
//! Checked by `raw_keys_with_one_prefix_are_split_apart_from_transactional_keys`.

use bytes::Bytes;
use skerry_proto::{boundary, codec, metapb};

use self::distribution::SizeDistribution;
use crate::Result;
use crate::config::RaftConfig;
use crate::engine::keys::{self, DataSpace};
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, View};
use crate::region::policy::RegionPolicies;
use crate::region::size::{RegionSize, SizeEstimate};
use crate::shared::store_context::StoreCounters;

mod distribution;
mod samples;
#[cfg(test)]
mod tests;

/// The most parts that one check splits a region into.
const PARTS_MAX: u64 = 10;

/// The highest compression ratio assumed.
const COMPRESSION_RATIO_MAX: u64 = 8;
/// Bytes of the smallest pair that is likely, with its prefix and flags.
const PAIR_BYTES_MIN: u64 = 16;

/// A map this large in table files is sampled rather than scanned. Several times as much as sampling reads.
const SAMPLED_TABLE_BYTES: u64 = 16 << 20;

/// A split check of one region.
pub(super) struct SplitCheck<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) config: &'a RaftConfig,
    pub(super) counters: &'a StoreCounters,
    pub(super) policies: RegionPolicies,
    pub(super) region: &'a metapb::Region,
}

/// A region's keys in one column family and one [`DataSpace`].
#[derive(Clone)]
struct FamilyRange {
    family: ColumnFamily,
    /// In data keys. The end is never empty.
    range: KeyRange,
}

impl SplitCheck<'_> {
    /// Returns the split keys (none if no split is needed) and a new size estimate. `known` is the previous estimate.
    pub(super) fn run(&self, known: SizeEstimate) -> Result<(Vec<Bytes>, SizeEstimate)> {
        if known.is_upper_bound && !known.region_size.needs_split(self.config) {
            return Ok((Vec::new(), known));
        }
        let mut occupied = 0;
        for map in self.family_ranges() {
            occupied += self.engine.table_size(map.family, &map.range)?;
        }
        if !size_upper_bound(occupied, known).needs_split(self.config) {
            for map in self.family_ranges() {
                occupied += self.engine.memtable_size(map.family, &map.range)?;
            }
        }
        let bound = size_upper_bound(occupied, known);
        if bound.needs_split(self.config) {
            return self.find_keys(false);
        }
        let region_size = if known.is_upper_bound {
            bound
        } else {
            RegionSize { bytes: occupied, ..known.region_size }
        };
        Ok((Vec::new(), SizeEstimate { region_size, ..known }))
    }

    /// Returns the middle key and the region's size, regardless of the limits.
    pub(super) fn find_middle_key(&self) -> Result<(Vec<Bytes>, SizeEstimate)> {
        self.find_keys(true)
    }

    /// Returns the size of the region's live data.
    pub(super) fn size(&self) -> Result<RegionSize> {
        Ok(total_size(&self.measure(self.engine.view().as_ref())?))
    }

    fn find_keys(&self, halve: bool) -> Result<(Vec<Bytes>, SizeEstimate)> {
        let view = self.engine.view();
        let outlines = self.measure(view.as_ref())?;
        let total = total_size(&outlines);
        let size = SizeEstimate::measured(total);
        let config = self.config;
        if !total.needs_split(config) && !halve {
            return Ok((Vec::new(), size));
        }
        let by_number = total.bytes <= config.region_size_max.bytes() && !halve;
        let weigh = |region_size: RegionSize| {
            if by_number { region_size.commit_records } else { region_size.bytes }
        };
        let cut = outlines.into_iter().max_by_key(|(_, outline)| weigh(outline.total()));
        let Some((map, outline)) = cut else {
            return Ok((Vec::new(), size));
        };
        let parts = match (halve, by_number) {
            (true, _) => 2,
            (false, false) => total.bytes / config.split_size.bytes(),
            (false, true) => total.commit_records / config.split_keys,
        };
        let parts = parts.clamp(2, PARTS_MAX);
        let step = (weigh(outline.total()) / parts).max(1);
        // A raw boundary costs transactional clients their scans across it. To halve a small region is not worth that.
        let metapb::Region { start_key, end_key, .. } = self.region;
        let may_be_raw = total.needs_split(config)
            || !(codec::is_decodable(start_key) && codec::is_decodable(end_key));
        let boundaries = SplitSpacing { step, count_max: parts as usize - 1, may_be_raw };
        let keys = self.pick_split_keys(view.as_ref(), &map, &outline, boundaries, weigh)?;
        Ok((keys, size))
    }

    fn family_ranges(&self) -> impl Iterator<Item = FamilyRange> {
        ColumnFamily::DATA.into_iter().flat_map(move |family| {
            DataSpace::ALL.into_iter().map(move |space| {
                let (start, end) = space.range(&self.region.start_key, &self.region.end_key);
                FamilyRange { family, range: KeyRange { start, end } }
            })
        })
    }

    /// Returns the outline of every map.
    fn measure(&self, view: &dyn View) -> Result<Vec<(FamilyRange, SizeDistribution)>> {
        let mut outlines = Vec::new();
        let mut is_read_whole = true;
        for map in self.family_ranges() {
            let table_bytes = self.engine.table_size(map.family, &map.range)?;
            is_read_whole &= table_bytes < SAMPLED_TABLE_BYTES;
            let outline = size_distribution(self.engine, view, &map, table_bytes)?;
            outlines.push((map, outline));
        }
        let StoreCounters { region_scans, region_samples, .. } = self.counters;
        StoreCounters::add(if is_read_whole { region_scans } else { region_samples }, 1);
        Ok(outlines)
    }

    /// Picks a split key about every `boundaries.step` units, as measured by `weigh`.
    fn pick_split_keys(
        &self,
        view: &dyn View,
        map: &FamilyRange,
        outline: &SizeDistribution,
        boundaries: SplitSpacing,
        weigh: impl Fn(RegionSize) -> u64,
    ) -> Result<Vec<Bytes>> {
        let SplitSpacing { step, count_max, may_be_raw } = boundaries;
        let mut keys: Vec<Bytes> = Vec::new();
        let mut wanted: u64 = step;
        let policy = self.config.raw_boundaries.into();
        let may_be_raw = may_be_raw && map.family == ColumnFamily::Raw;
        let mut cursor = view.uncached_cursor(map.family, &map.range)?;
        for mark in outline.points() {
            let weight = weigh(mark.size_before);
            if keys.len() == count_max {
                break;
            }
            // A sampled mark may not be a real key, so seek to the next one.
            if weight < wanted || !cursor.seek(&mark.key)? {
                continue;
            }
            let last = keys.last().unwrap_or(&self.region.start_key);
            let is_usable = |key: &Vec<u8>| {
                **key > **last
                    && self.region.contains_key(key)
                    && boundary::check(key, self.region.bounds(), policy).is_ok()
            };
            let mut candidates = candidate_boundaries(cursor.key(), may_be_raw, self.policies);
            if let Some(boundary) = candidates.find(is_usable) {
                keys.push(boundary.into());
                wanted = (wanted + step).max(weight + step / 2);
            }
        }
        Ok(keys)
    }
}

/// Returns about how many bytes of keys and values are in `range`. Beyond some megabytes, the cost does not grow.
pub fn live_bytes(engine: &dyn Engine, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
    let map = FamilyRange { family, range: range.clone() };
    let table_bytes = engine.table_size(family, range)?;
    let outline = size_distribution(engine, engine.view().as_ref(), &map, table_bytes)?;
    if table_bytes < SAMPLED_TABLE_BYTES {
        return Ok(outline.total().bytes);
    }
    // The parts have equal shares of the files. A sample that hits a run of zeros makes its parts a hundred times too
    // large, so the largest eighth is limited to twice the next part, or twice its share.
    let ends =
        outline.points().iter().skip(1).map(|mark| mark.size_before).chain([outline.total()]);
    let mut parts: Vec<_> = outline
        .points()
        .iter()
        .zip(ends)
        .map(|(start, end)| end.bytes - start.size_before.bytes)
        .collect();
    parts.sort_unstable();
    let part_max = 2 * parts[parts.len() * 7 / 8].max(table_bytes / parts.len() as u64);
    Ok(parts.into_iter().map(|bytes| bytes.min(part_max)).sum())
}

fn size_distribution(
    engine: &dyn Engine,
    view: &dyn View,
    map: &FamilyRange,
    table_bytes: u64,
) -> Result<SizeDistribution> {
    match table_bytes {
        0..SAMPLED_TABLE_BYTES => SizeDistribution::from_scan(view, map),
        _ => samples::estimate_distribution(engine, view, map, table_bytes),
    }
}

fn total_size(outlines: &[(FamilyRange, SizeDistribution)]) -> RegionSize {
    outlines.iter().fold(RegionSize::default(), |sum, (_, outline)| sum + outline.total())
}

/// Returns an upper bound on the size of a region that takes `occupied` bytes in the engine.
fn size_upper_bound(occupied: u64, known: SizeEstimate) -> RegionSize {
    let bytes = occupied.saturating_mul(COMPRESSION_RATIO_MAX);
    let keys = bytes / PAIR_BYTES_MIN;
    if !known.is_upper_bound {
        return RegionSize { bytes, keys, commit_records: keys };
    }
    let RegionSize { bytes: known_bytes, keys: known_keys, commit_records } = known.region_size;
    RegionSize {
        bytes: bytes.min(known_bytes),
        keys: keys.min(known_keys),
        commit_records: keys.min(commit_records),
    }
}

/// The size of the pair at the cursor.
fn pair_size(family: ColumnFamily, cursor: &dyn Cursor) -> RegionSize {
    RegionSize::from_pair(family, (cursor.key().len() + cursor.value().len()) as u64)
}

/// The spacing and maximum number of split keys.
struct SplitSpacing {
    step: u64,
    count_max: usize,
    may_be_raw: bool,
}

/// Returns the region boundaries for a data key, the best first. A raw key itself is the last, so it is chosen only for
/// a region that lies between the other two.
fn candidate_boundaries(
    data_key: &[u8],
    may_be_raw: bool,
    policies: RegionPolicies,
) -> impl Iterator<Item = Vec<u8>> {
    let key = keys::region_key(data_key).expect("data keys have a prefix");
    let mut boundaries = vec![codec::boundary_near(key)];
    if may_be_raw && !codec::is_decodable(key) {
        boundaries.extend(codec::boundary_below(key).into_iter().chain([key.to_vec()]));
    } else if may_be_raw
        && boundary::BoundaryForm::classify(key) == boundary::BoundaryForm::Misleading
    {
        // Raw keys that look like versions of one key cannot be divided either, so they too get their own region.
        boundaries.extend(boundary::after_versions(key));
    }
    boundaries.into_iter().filter(move |boundary| !policies.is_reserved(boundary))
}

#[test]
fn no_boundary_is_the_encoded_empty_key() {
    let version = [&codec::encode_bytes(b"")[..], &[7; 8]].concat();
    for key in [&[][..], &version] {
        let mut boundaries: Vec<_> =
            candidate_boundaries(&keys::data_key(key), true, RegionPolicies::default()).collect();
        boundaries.dedup();
        assert_eq!(boundaries, [codec::encode_bytes(&[0])]);
    }
}

#[test]
fn no_boundary_lies_among_the_reserved_ranges() {
    let policies = crate::region::policy::tests::POLICIES;
    let after = keys::data_key(&[&[0xff; 9][..], b"rsw"].concat());
    assert_eq!(candidate_boundaries(&after, true, policies).count(), 2);
}
