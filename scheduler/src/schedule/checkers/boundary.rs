//! Merges regions across a boundary that TiKV's transactional clients cannot decode. Such boundaries come from release
//! 0.1.0, or from a time when `raftstore.raw-boundaries` was `allow`.
//!
//! Unlike [`merge`], this does not wait for regions to be small, old or idle. If the result is too large, its leader
//! splits it at encoded keys. Raw keys with one long prefix cannot be split like that, so their regions are joined only
//! if the setting is `remove`.

use skerry_proto::boundary::{self, Form};
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::region::KeyBounds;

use super::Verdict;
use super::merge::{self, Obstacle};
use crate::schedule::balance::limit;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{Kind, Plan, Priority};
use crate::state::region_tree::RegionRecord;

/// Two regions with fewer bytes together do not come from the split of a hot region.
const TINY_BYTES: u64 = 1 << 20;

/// Whether a boundary harms transactional clients, and `policy` does not accept that.
pub(crate) fn is_unwanted(key: &[u8], policy: RawBoundaries) -> bool {
    boundary::check(key, KeyBounds::ALL, policy).is_err()
}

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> Verdict {
    if view.is_heartbeat {
        return Verdict::Well;
    }

    // The source's replicas may have to move, so the smaller region is the source.
    let rank = |region: &RegionRecord| (region.size_mib, region.id());
    let targets = neighbours_to_join(view, record).filter(|target| rank(record) < rank(target));
    let mut plans = targets.filter_map(|target| plan(view, record, target).ok());
    plans.next().map_or(Verdict::Well, Verdict::Do)
}

/// Returns the reason why an unwanted boundary of a region is not being removed.
pub(crate) fn explain(view: &ClusterView<'_>, record: &RegionRecord) -> Option<String> {
    let obstacle =
        neighbours_to_join(view, record).find_map(|target| plan(view, record, target).err())?;
    Some(format!("transactional clients cannot decode a boundary, which stays for now: {obstacle}"))
}

/// Returns the neighbours that lie across an unwanted boundary.
fn neighbours_to_join<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
) -> impl Iterator<Item = &'a RegionRecord> {
    let should_go = |key: &[u8]| {
        // Nearly every boundary is encoded, and the policy costs a pass over all stores.
        if Form::of(key) == Form::Encoded {
            return false;
        }
        // A store without the setting would make the boundary again.
        let policy = view.raw_boundaries();
        policy != RawBoundaries::Unreported && is_unwanted(key, policy)
    };

    let KeyBounds { start, end } = record.region.bounds();
    let left = if should_go(start) { view.regions.previous(start) } else { None };
    let right = if should_go(end) { view.regions.by_key(end) } else { None };
    left.into_iter().chain(right).map(|neighbour| &**neighbour)
}

fn plan(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<Plan, Obstacle> {
    if view.operators.count(Kind::Merge) >= limit(Kind::Merge, view) {
        return Err("merge-schedule-limit is reached".to_string());
    }
    if view.operators.is_busy(source.id()) || view.operators.has_just_failed_to_merge(source.id()) {
        return Err(format!("{} is part of an operator, or has just failed to merge", source.id()));
    }
    if view.raw_boundaries() != RawBoundaries::Remove {
        check_sizes(view, source, target)?;
    }

    let task = merge::task(view, source, target)?;
    if !merge::may_move_now(view, source, target) {
        return Err(format!("the stores of {} take no replica just now", target.id()));
    }
    Ok(Plan {
        region: source.id(),
        name: "remove-boundary",
        kind: Kind::Merge,
        priority: Priority::Balance,
        task,
    })
}

/// Checks that the merged region would be neither huge nor split at a raw key again.
fn check_sizes(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<(), Obstacle> {
    let (Some(source_bytes), Some(target_bytes)) = (source.size_bound, target.size_bound) else {
        return Err("the regions have not been measured yet".to_string());
    };
    let bytes = source_bytes.saturating_add(target_bytes);
    let mut ranges = [source.region.bounds(), target.region.bounds()];
    ranges.sort_by_key(|range| range.start);
    let [left, right] = ranges;

    let fits = if boundary::is_beside_raw_boundary(left.end, KeyBounds::new(left.start, right.end))
    {
        bytes < TINY_BYTES && merge::fit_together(view, source, target).is_ok()
    } else {
        let mut stores = target.region.peers.iter().filter_map(|peer| merge::stats_of(view, peer));
        stores.all(|stats| bytes / 2 <= stats.region_size_max)
    };
    if fits || source_bytes == 0 || target_bytes == 0 {
        return Ok(());
    }
    Err(format!(
        "together with {} it is too large, unless raw-boundaries is set to remove",
        target.id()
    ))
}
