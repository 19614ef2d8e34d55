//! Merges regions across a boundary that TiKV's transactional clients cannot decode. Stores make them while
//! `raftstore.raw-boundaries` is `allow`.
//!
//! Unlike [`merge`], this does not wait for regions to be small, old or idle. If the result is too large, its leader
//! splits it at encoded keys. Raw keys with one long prefix cannot be split like that, so their regions are joined only
//! if the setting is `remove`.

use skerry_proto::boundary::{self, BoundaryForm};
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::region::KeyBounds;

use super::CheckResult;
use super::merge::{self, BlockReason};
use crate::schedule::cluster_view::{ClusterView, operator_limit};
use crate::schedule::operator::{OperatorKind, Plan};
use crate::state::region_tree::RegionRecord;

/// Two regions that together are smaller than this cannot have come from the split of a hot region.
const TINY_BYTES: u64 = 1 << 20;

/// Whether a boundary harms transactional clients, and `policy` does not accept that.
pub(crate) fn violates_policy(key: &[u8], policy: RawBoundaries) -> bool {
    boundary::check(key, KeyBounds::ALL, policy).is_err()
}

/// Plans to merge the region into a larger neighbour across an undecodable boundary. Only the patrol, the periodic
/// sweep over all regions, does this.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    if view.is_heartbeat {
        return CheckResult::Healthy;
    }

    // The source's replicas may have to move, so the smaller region is the source.
    let rank = |region: &RegionRecord| (region.size_mib, region.id());
    for target in merge_candidates(view, record) {
        if rank(record) < rank(target)
            && let Ok(merge) = plan(view, record, target)
        {
            return CheckResult::Schedule(merge);
        }
    }
    CheckResult::Healthy
}

/// Returns the reason why an unwanted boundary of a region is not being removed.
pub(crate) fn explain(view: &ClusterView<'_>, record: &RegionRecord) -> Option<String> {
    let reason =
        merge_candidates(view, record).find_map(|target| plan(view, record, target).err())?;
    Some(format!("transactional clients cannot decode a boundary, which stays for now: {reason}"))
}

/// Returns the neighbours that lie across an unwanted boundary.
fn merge_candidates<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
) -> impl Iterator<Item = &'a RegionRecord> {
    let should_remove = |key: &[u8]| {
        // Nearly every boundary is encoded, and the policy costs a pass over all stores.
        if BoundaryForm::classify(key) == BoundaryForm::Encoded {
            return false;
        }
        // While the setting is unknown, a store might make the boundary again.
        let policy = view.raw_boundaries();
        policy != RawBoundaries::Unreported && violates_policy(key, policy)
    };

    let KeyBounds { start, end } = record.region.bounds();
    let left = if should_remove(start) { view.regions.previous(start) } else { None };
    let right = if should_remove(end) { view.regions.by_key(end) } else { None };
    left.into_iter().chain(right).map(|neighbour| &**neighbour)
}

/// Plans the merge of `source` into `target`, or returns why it cannot start now.
fn plan(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<Plan, BlockReason> {
    if view.operators.count(OperatorKind::Merge) >= operator_limit(OperatorKind::Merge, view) {
        return Err(BlockReason::ScheduleLimit);
    }
    if view.operators.is_busy(source.id()) || view.operators.has_recent_merge_failure(source.id()) {
        return Err(BlockReason::BusyOrRecentFailure(source.id()));
    }
    if view.raw_boundaries() != RawBoundaries::Remove {
        check_sizes(view, source, target)?;
    }

    let task = merge::build_task(view, source, target)?;
    if !merge::may_move_now(view, source, target) {
        return Err(BlockReason::StoresBusy(target.id()));
    }
    Ok(Plan::new(source.id(), "remove-boundary", OperatorKind::Merge, task))
}

/// Checks that the merged region would be neither huge nor split at a raw key again.
fn check_sizes(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<(), BlockReason> {
    let (Some(source_bytes), Some(target_bytes)) = (source.size_bound, target.size_bound) else {
        return Err(BlockReason::SizesUnknown);
    };
    let bytes = source_bytes.saturating_add(target_bytes);
    let mut ranges = [source.region.bounds(), target.region.bounds()];
    ranges.sort_by_key(|range| range.start);
    let [left, right] = ranges;

    let merged = KeyBounds::new(left.start, right.end);
    let fits = if boundary::is_adjacent_to_raw_boundary(left.end, merged) {
        bytes < TINY_BYTES && merge::check_merged_size(view, source, target).is_ok()
    } else {
        let mut stores =
            target.region.peers.iter().filter_map(|peer| merge::store_stats(view, peer));
        // The result may have twice the maximum size, because its leader then splits it at encoded keys.
        stores.all(|stats| bytes / 2 <= stats.region_size_max)
    };

    // A merge with an empty region makes nothing larger.
    if fits || source_bytes == 0 || target_bytes == 0 {
        return Ok(());
    }
    Err(BlockReason::TooLarge(target.id()))
}
