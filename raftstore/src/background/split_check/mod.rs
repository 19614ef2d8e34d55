//! Decides whether a region should be split, and at which keys.
//!
//! 1. Most checks need only an estimate: either the last measurement plus later writes is within the limits, or the
//!    engine's size for the region is far below them. The engine's size is compressed and has no key count, so it is
//!    used with a safety margin.
//! 2. Otherwise each [`FamilyRange`] of the region is measured into a [`SizeDistribution`]: the cumulative size at some
//!    of its keys. A small range is scanned once and counted exactly. A large one is sampled ([`samples`]), so that a
//!    check's cost does not grow with the region. Only commit records count towards the key limit: locks are transient,
//!    and raw pairs are split by size alone, because common clients scan them in reverse only within one region.
//! 3. The split keys divide one of these ranges into equal parts: the largest, or that of the commit records if there
//!    are too many. A request to halve the region gets the middle key, however small the region is.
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
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, View, keys};
use crate::region::policy::RegionPolicies;
use crate::region::size::{DataAmount, SizeEstimate};
use crate::shared::store_context::StoreCounters;

mod distribution;
mod samples;
#[cfg(test)]
mod tests;

/// The most parts that one check splits a region into.
const PARTS_MAX: u64 = 10;

/// The highest compression ratio assumed.
const COMPRESSION_RATIO_MAX: u64 = 8;
/// The assumed minimum size of a pair, including its prefix and flags.
const PAIR_BYTES_MIN: u64 = 16;

/// A range with this many table file bytes is sampled rather than scanned. Sampling reads only a fraction of this.
const SAMPLED_TABLE_BYTES: u64 = 16 << 20;

/// A split check of one region.
pub(super) struct SplitCheck<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) config: &'a RaftConfig,
    pub(super) counters: &'a StoreCounters,
    pub(super) policies: RegionPolicies,
    pub(super) region: &'a metapb::Region,
}

/// A region's keys in one column family and one [`keys::DataSpace`].
#[derive(Clone)]
struct FamilyRange {
    family: ColumnFamily,
    /// The bounds are data keys, which include the space's prefix. The end is never empty.
    range: KeyRange,
}

impl SplitCheck<'_> {
    /// Returns the split keys (none if no split is needed), and a size estimate that replaces `previous`.
    pub(super) fn run(&self, previous: SizeEstimate) -> Result<(Vec<Bytes>, SizeEstimate)> {
        if previous.is_upper_bound && !previous.region_size.needs_split(self.config) {
            return Ok((Vec::new(), previous));
        }

        let mut engine_bytes = 0;
        for family_range in self.family_ranges() {
            engine_bytes += self.engine.table_size(family_range.family, &family_range.range)?;
        }
        // The memtables matter only if the tables alone do not already call for a measurement.
        if !size_upper_bound(engine_bytes, previous).needs_split(self.config) {
            for family_range in self.family_ranges() {
                engine_bytes +=
                    self.engine.memtable_size(family_range.family, &family_range.range)?;
            }
        }

        let bound = size_upper_bound(engine_bytes, previous);
        if bound.needs_split(self.config) {
            let halve = false;
            return self.find_keys(halve);
        }

        // The region is within the limits, so update the estimate without reading any data.
        let region_size = if previous.is_upper_bound {
            bound
        } else {
            DataAmount { bytes: engine_bytes, ..previous.region_size }
        };
        Ok((Vec::new(), SizeEstimate { region_size, ..previous }))
    }

    /// Returns the middle key and the region's size, regardless of the limits.
    pub(super) fn find_middle_key(&self) -> Result<(Vec<Bytes>, SizeEstimate)> {
        let halve = true;
        self.find_keys(halve)
    }

    /// Returns the boundary after the versions of the region's start key, if there are any and at least
    /// `split_check_size` of other data follows them. Uses only the engine's sizes, so it reads no pairs from disk.
    ///
    /// A key that is too large for a region ends up as a start key, because [`Self::run`] splits in front of it.
    pub(super) fn boundary_after_first_key(&self) -> Result<Option<Bytes>> {
        let metapb::Region { start_key, end_key, .. } = self.region;
        let Some(boundary) = boundary::after_versions(start_key) else { return Ok(None) };
        if !self.region.contains_key(&boundary) || self.policies.is_reserved(&boundary) {
            return Ok(None);
        }

        let divides_data = self.engine_bytes(start_key, &boundary)? > 0
            && self.engine_bytes(&boundary, end_key)? >= self.config.split_check_size.bytes();
        Ok(divides_data.then(|| boundary.into()))
    }

    /// Returns the engine's estimate of the bytes between two region boundaries.
    fn engine_bytes(&self, start_key: &[u8], end_key: &[u8]) -> Result<u64> {
        let mut bytes = 0;
        for (family, range) in keys::all_data_ranges(start_key, end_key) {
            bytes += self.engine.approximate_size(family, &range)?;
        }
        Ok(bytes)
    }

    /// Returns the size of the region's live data.
    pub(super) fn size(&self) -> Result<DataAmount> {
        Ok(total_size(&self.measure(self.engine.view().as_ref())?))
    }

    /// Measures the region, and returns its split keys and size. Without `halve`, a region within the limits gets none.
    fn find_keys(&self, halve: bool) -> Result<(Vec<Bytes>, SizeEstimate)> {
        let view = self.engine.view();
        let distributions = self.measure(view.as_ref())?;
        let total = total_size(&distributions);
        let size = SizeEstimate::measured(total);
        let config = self.config;
        if !total.needs_split(config) && !halve {
            return Ok((Vec::new(), size));
        }

        // A region that is within the size limit has too many commit records, and is divided by their number.
        let is_by_record_count = total.bytes <= config.region_size_max.bytes() && !halve;
        let weigh = |region_size: DataAmount| {
            if is_by_record_count { region_size.commit_records } else { region_size.bytes }
        };
        let heaviest =
            distributions.into_iter().max_by_key(|(_, distribution)| weigh(distribution.total));
        let Some((family_range, distribution)) = heaviest else {
            return Ok((Vec::new(), size));
        };

        let parts = if halve {
            2
        } else if is_by_record_count {
            total.commit_records / config.split_keys
        } else {
            total.bytes / config.split_size.bytes()
        };
        let parts = parts.clamp(2, PARTS_MAX);
        let step = (weigh(distribution.total) / parts).max(1);

        // Transactional clients cannot scan across a raw boundary. Halving a small region is not worth that, unless it
        // already has such a boundary.
        let metapb::Region { start_key, end_key, .. } = self.region;
        let may_be_raw = total.needs_split(config)
            || !(codec::is_decodable(start_key) && codec::is_decodable(end_key));

        let spacing = SplitSpacing { step, count_max: parts as usize - 1, may_be_raw };
        let keys =
            self.pick_split_keys(view.as_ref(), &family_range, &distribution, spacing, weigh)?;
        Ok((keys, size))
    }

    /// Returns the region's range in every column family and data space.
    fn family_ranges(&self) -> impl Iterator<Item = FamilyRange> {
        keys::all_data_ranges(&self.region.start_key, &self.region.end_key)
            .map(|(family, range)| FamilyRange { family, range })
    }

    /// Returns the size distribution of each of the region's ranges.
    fn measure(&self, view: &dyn View) -> Result<Vec<(FamilyRange, SizeDistribution)>> {
        let mut distributions = Vec::new();
        let mut is_fully_scanned = true;
        for family_range in self.family_ranges() {
            let table_bytes = self.engine.table_size(family_range.family, &family_range.range)?;
            is_fully_scanned &= table_bytes < SAMPLED_TABLE_BYTES;
            let distribution = size_distribution(self.engine, view, &family_range, table_bytes)?;
            distributions.push((family_range, distribution));
        }

        let StoreCounters { region_scans, region_samples, .. } = self.counters;
        StoreCounters::add(if is_fully_scanned { region_scans } else { region_samples }, 1);
        Ok(distributions)
    }

    /// Picks a split key about every `spacing.step` units, as measured by `weigh`.
    fn pick_split_keys(
        &self,
        view: &dyn View,
        family_range: &FamilyRange,
        distribution: &SizeDistribution,
        spacing: SplitSpacing,
        weigh: impl Fn(DataAmount) -> u64,
    ) -> Result<Vec<Bytes>> {
        let SplitSpacing { step, count_max, may_be_raw } = spacing;
        let mut keys: Vec<Bytes> = Vec::new();
        let mut target_weight: u64 = step;
        let policy = self.config.raw_boundaries.into();
        let may_be_raw = may_be_raw && family_range.family == ColumnFamily::Raw;
        let mut cursor = view.uncached_cursor(family_range.family, &family_range.range)?;

        for point in &distribution.points {
            let weight = weigh(point.size_before);
            if keys.len() == count_max {
                break;
            }
            // A sampled point may not be a real key, so seek to the next one.
            if weight < target_weight || !cursor.seek(&point.key)? {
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
                // If this key overshot its target, still leave at least half a step for the next part.
                target_weight = (target_weight + step).max(weight + step / 2);
            }
        }
        Ok(keys)
    }
}

/// Estimates the bytes of live keys and values in `range`. Large ranges are sampled, so the cost is bounded.
pub fn live_bytes(engine: &dyn Engine, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
    let family_range = FamilyRange { family, range: range.clone() };
    let table_bytes = engine.table_size(family, range)?;
    let distribution =
        size_distribution(engine, engine.view().as_ref(), &family_range, table_bytes)?;
    if table_bytes < SAMPLED_TABLE_BYTES {
        return Ok(distribution.total.bytes);
    }

    let points = &distribution.points;
    let ends = points.iter().skip(1).map(|point| point.size_before).chain([distribution.total]);
    let mut part_sizes: Vec<_> =
        points.iter().zip(ends).map(|(start, end)| end.bytes - start.size_before.bytes).collect();
    part_sizes.sort_unstable();

    // The parts have equal shares of the files. But a sample that hits highly compressible data, such as a run of
    // zeros, makes its parts a hundred times too large. So cap the largest eighth of the parts at twice the size of
    // the next smaller part, or at twice their share of the files (whichever is larger).
    let largest_typical_size = part_sizes[part_sizes.len() * 7 / 8];
    let file_share = table_bytes / part_sizes.len() as u64;
    let part_size_max = 2 * largest_typical_size.max(file_share);
    Ok(part_sizes.into_iter().map(|bytes| bytes.min(part_size_max)).sum())
}

/// Measures a range that has `table_bytes` in table files: by a scan if it is small, and otherwise by sampling.
fn size_distribution(
    engine: &dyn Engine,
    view: &dyn View,
    family_range: &FamilyRange,
    table_bytes: u64,
) -> Result<SizeDistribution> {
    if table_bytes < SAMPLED_TABLE_BYTES {
        SizeDistribution::from_scan(view, family_range)
    } else {
        samples::estimate_distribution(engine, view, family_range, table_bytes)
    }
}

fn total_size(distributions: &[(FamilyRange, SizeDistribution)]) -> DataAmount {
    distributions
        .iter()
        .fold(DataAmount::default(), |sum, (_, distribution)| sum + distribution.total)
}

/// Returns an upper bound on the size of a region that takes `engine_bytes` bytes in the engine.
fn size_upper_bound(engine_bytes: u64, previous: SizeEstimate) -> DataAmount {
    let bytes = engine_bytes.saturating_mul(COMPRESSION_RATIO_MAX);
    let keys = bytes / PAIR_BYTES_MIN;
    if !previous.is_upper_bound {
        return DataAmount { bytes, keys, commit_records: keys };
    }

    DataAmount {
        bytes: bytes.min(previous.region_size.bytes),
        keys: keys.min(previous.region_size.keys),
        commit_records: keys.min(previous.region_size.commit_records),
    }
}

/// The size of the pair at the cursor.
fn pair_size(family: ColumnFamily, cursor: &dyn Cursor) -> DataAmount {
    DataAmount::from_pair(family, (cursor.key().len() + cursor.value().len()) as u64)
}

/// The spacing and maximum number of split keys.
struct SplitSpacing {
    /// The distance between split keys, in bytes or in commit records.
    step: u64,
    count_max: usize,
    /// Whether a split key may be a raw key, which transactional clients cannot decode.
    may_be_raw: bool,
}

/// Returns the possible region boundaries near a data key, best first. For a raw key, the encoded keys above and below
/// it come first. The raw key itself is therefore chosen only if the region already lies between those two.
fn candidate_boundaries(
    data_key: &[u8],
    may_be_raw: bool,
    policies: RegionPolicies,
) -> impl Iterator<Item = Vec<u8>> {
    let key = keys::region_key(data_key).expect("data keys have a prefix");
    let mut boundaries = vec![codec::boundary_near(key)];
    if may_be_raw && !codec::is_decodable(key) {
        boundaries.extend(codec::boundary_below(key));
        boundaries.push(key.to_vec());
    } else if may_be_raw
        && boundary::BoundaryForm::classify(key) == boundary::BoundaryForm::Misleading
    {
        // Raw keys that look like versions of one key cannot be divided either, so they too get their own region.
        boundaries.extend(boundary::after_versions(key));
    }

    boundaries.into_iter().filter(move |boundary| !policies.is_reserved(boundary))
}
