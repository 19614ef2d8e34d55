//! Looks up the regions of several ranges at once, for clients that load their routes in bulk.

use std::sync::Arc;

use skerry_base::hex::to_hex;
use skerry_proto::redaction::Redacted;
use skerry_proto::region::KeyBounds;

use super::{RegionRecord, RouteTable};
use crate::{Error, Result};

impl RouteTable {
    /// Returns up to `limit` regions that overlap `ranges`, each region once. The ranges must be sorted and disjoint,
    /// and those after an unbounded one are ignored. With `require_coverage`, a hole before the limit is an error.
    pub fn batch_scan(
        &self,
        ranges: &[KeyBounds<'_>],
        limit: usize,
        require_coverage: bool,
    ) -> Result<Vec<Arc<RegionRecord>>> {
        check_ranges(ranges)?;

        let mut regions: Vec<Arc<RegionRecord>> = Vec::new();
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            // This range may start in the last region of the previous range.
            let repeats_last =
                regions.last().is_some_and(|last| last.region.contains_key(range.start));
            // That region is dropped from the result below, so it must not use up the limit.
            let remaining = (limit - regions.len()).saturating_add(usize::from(repeats_last));
            let records = self.scan(*range, remaining);
            if require_coverage {
                check_no_hole(*range, &records, records.len() == remaining)?;
            }

            regions.extend(records.into_iter().skip(usize::from(repeats_last)));
            if regions.len() == limit || range.end.is_empty() {
                break;
            }
        }
        Ok(regions)
    }
}

/// Checks that the ranges are well formed, sorted and disjoint.
fn check_ranges(ranges: &[KeyBounds<'_>]) -> Result<()> {
    let is_inverted = |range: &&KeyBounds<'_>| !range.end.is_empty() && range.end < range.start;
    if let Some(inverted) = ranges.iter().find(is_inverted) {
        return Err(Error::InvalidValue(format!("range {inverted} ends before it begins")));
    }

    let is_ordered = |pair: &[KeyBounds<'_>]| pair[0].start.max(pair[0].end) <= pair[1].start;
    if !ranges.windows(2).all(is_ordered) {
        return Err(Error::InvalidValue("the ranges are out of order or overlap".to_string()));
    }
    Ok(())
}

/// Checks that `records` cover `range` without holes from its start, and up to its end unless the scan hit its limit.
pub(crate) fn check_no_hole(
    range: KeyBounds<'_>,
    records: &[Arc<RegionRecord>],
    has_hit_limit: bool,
) -> Result<()> {
    let not_covered =
        |key: &[u8]| Err(Error::RangeNotCovered(Redacted(to_hex(key).as_bytes()).to_string()));

    let mut covered_until = range.start;
    for record in records {
        if &record.region.start_key[..] > covered_until {
            return not_covered(covered_until);
        }
        covered_until = &record.region.end_key;
        if covered_until.is_empty() {
            return Ok(());
        }
    }

    if has_hit_limit || (!range.end.is_empty() && covered_until >= range.end) {
        return Ok(());
    }
    not_covered(covered_until)
}
