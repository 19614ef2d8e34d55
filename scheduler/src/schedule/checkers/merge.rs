//! Merges a small region into a neighbour, so that deleted data does not leave thousands of empty regions.
//!
//! 1. A region is a *source* if its leader has measured it, it is small, and it is neither hot nor recently split.
//! 2. Its *target* is the smaller of the neighbours that are also measured and neither hot nor recently split,
//!    provided that no store would split the result again.
//! 3. The operator moves the source's replicas to the target's stores, then instructs its leader to merge
//!    (`raftstore/src/peer/merge.rs`). Balancers leave the target alone meanwhile.
//!
//! **Invariants.**
//!
//! 1. No merge removes a boundary of the API version or of a keyspace.
//!    Checked by `no_merge_crosses_a_boundary_of_the_api_version_or_a_keyspace`.
//! 2. No merge removes a boundary of a placement rule. Checked by `checker_merge_boundaries`.
//! 3. No automatic merge gives transactional keys a boundary that their clients cannot decode.
//!    Checked by `checker_merge_raw`.

use std::time::Duration;

use skerry_proto::codec::{
    KeyMode, V1_LAST_SPLIT_KEY, decode_bytes, is_decodable, keyspace_prefix,
};
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::{KeyspaceId, RegionId, StoreId};
use skerry_raftstore::region::{is_joint, precedes};

use super::CheckResult;
use crate::schedule::cluster_view::{ClusterView, crowding, operator_limit};
use crate::schedule::filter::{
    FilterReason, check_placement_among, check_snapshot_sender, check_target_load,
    transferee_candidates,
};
use crate::schedule::operator::{
    Operator, OperatorKind, OperatorTask, Plan, Step, TargetPlacement,
};
use crate::state::region_tree::RegionRecord;

const MIB: u64 = 1 << 20;

/// Why a merge does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlockReason {
    #[error("it has no neighbour")]
    NoNeighbour,

    #[error("{}", join_reasons(.0))]
    NeighboursBlocked(Vec<BlockReason>),

    #[error("{0} is younger than split-merge-interval")]
    RecentlySplit(RegionId),

    #[error("{0} is part of another operator")]
    HasOperator(RegionId),

    #[error("{0} has just failed to merge")]
    RecentFailure(RegionId),

    #[error("{0} is hot")]
    Hot(RegionId),

    #[error("{0} has not been measured yet")]
    Unmeasured(RegionId),

    #[error("with {0}, transactional keys would get a raw boundary")]
    RawBoundary(RegionId),

    #[error("together with {0} it would be split again")]
    WouldSplit(RegionId),

    #[error("the replicas of {0} are closer together")]
    WorseIsolation(RegionId),

    #[error("{0} has fewer voters")]
    FewerVoters(RegionId),

    #[error("{store} {reason}")]
    StoreFiltered { store: StoreId, reason: FilterReason },

    #[error("{0} is not a neighbour")]
    NotAdjacent(RegionId),

    #[error("{0} lies across a boundary that clients rely on")]
    FixedBoundary(RegionId),

    #[error("{0} lies across a boundary of etcd's tenants")]
    TenantBoundary(RegionId),

    #[error("{0} has other placement rules")]
    DifferentRules(RegionId),

    #[error("not every replica of {0} is healthy")]
    Unhealthy(RegionId),

    #[error("merge-schedule-limit is reached")]
    ScheduleLimit,

    #[error("{0} is part of an operator, or has just failed to merge")]
    BusyOrRecentFailure(RegionId),

    #[error("the stores of {0} cannot accept a replica now")]
    StoresBusy(RegionId),

    #[error("the regions have not been measured yet")]
    SizesUnknown,

    #[error("together with {0} it is too large, unless raw-boundaries is set to remove")]
    TooLarge(RegionId),
}

fn join_reasons(reasons: &[BlockReason]) -> String {
    let messages: Vec<String> = reasons.iter().map(ToString::to_string).collect();
    messages.join("; ")
}

/// Plans to merge a small region into a neighbour. Only the patrol, the periodic sweep over all regions, does this. A
/// merge that has to wait is harmless, so it is never reported as blocked.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let has_slot =
        view.operators.count(OperatorKind::Merge) < operator_limit(OperatorKind::Merge, view);
    if !has_slot || view.is_heartbeat || !is_small(view, record) {
        return CheckResult::Healthy;
    }

    let Ok(task) = choose_target(view, record) else { return CheckResult::Healthy };
    CheckResult::Schedule(Plan::new(record.id(), "merge-region", OperatorKind::Merge, task))
}

/// Returns the reason why a small region is not being merged.
pub(crate) fn explain(view: &ClusterView<'_>, record: &RegionRecord) -> Option<String> {
    if !is_small(view, record) || view.operators.is_busy(record.id()) {
        return None;
    }
    choose_target(view, record).err().map(|reason| format!("small, but not merged: {reason}"))
}

/// Whether the region has been measured, and is within the size and key limits for the source of a merge.
fn is_small(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let Some(bytes) = record.size_bound else { return false };
    let size_mib = bytes.div_ceil(MIB).max(1);
    size_mib <= view.settings.max_merge_region_size
        && record.keys <= view.settings.max_merge_region_keys
}

/// Returns the merge into the smaller of the neighbours that qualify.
fn choose_target(
    view: &ClusterView<'_>,
    source: &RegionRecord,
) -> Result<OperatorTask, BlockReason> {
    check_mergeable(view, source)?;

    let Region { start_key, end_key, .. } = &source.region;
    // An empty end key is unbounded. As a key it would find the first region.
    let right = if end_key.is_empty() { None } else { view.regions.by_key(end_key) };
    let mut neighbours: Vec<_> =
        view.regions.previous(start_key).into_iter().chain(right).collect();
    neighbours.sort_by_key(|record| record.size_bound.unwrap_or(u64::MAX));

    let mut reasons = Vec::new();
    for target in neighbours {
        match check_target(view, source, target) {
            Ok(task) => return Ok(task),
            Err(reason) => reasons.push(reason),
        }
    }

    Err(if reasons.is_empty() {
        BlockReason::NoNeighbour
    } else {
        BlockReason::NeighboursBlocked(reasons)
    })
}

/// Returns the merge of `source` into `target` if it is useful, safe and within the limits on moves.
fn check_target(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<OperatorTask, BlockReason> {
    check_mergeable(view, target)?;
    check_raw_boundaries(&source.region, &target.region)?;
    check_merged_size(view, source, target)?;

    let task = build_task(view, source, target)?;
    if !may_move_now(view, source, target) {
        return Err(BlockReason::StoresBusy(target.id()));
    }
    Ok(task)
}

/// Checks the conditions that both the source and the target of an automatic merge must meet.
fn check_mergeable(view: &ClusterView<'_>, record: &RegionRecord) -> Result<(), BlockReason> {
    let id = record.id();
    let interval = Duration::from_millis(view.settings.split_merge_interval_ms);

    if view.now.since(record.split_at) < interval {
        return Err(BlockReason::RecentlySplit(id));
    }
    if view.operators.is_busy(id) {
        return Err(BlockReason::HasOperator(id));
    }
    if view.operators.has_recent_merge_failure(id) {
        return Err(BlockReason::RecentFailure(id));
    }
    if !record.hot_duration().is_zero() {
        return Err(BlockReason::Hot(id));
    }
    if record.size_bound.is_none() {
        return Err(BlockReason::Unmeasured(id));
    }
    Ok(())
}

/// Checks that the merge does not remove an encoded boundary next to a raw one.
///
/// Stores split on both sides of raw keys before they split at them (`raftstore/src/background/split_check/mod.rs`).
/// Those encoded boundaries may be removed only after the raw ones between them.
fn check_raw_boundaries(source: &Region, target: &Region) -> Result<(), BlockReason> {
    let (left, right) = if precedes(source, target) { (source, target) } else { (target, source) };
    let has_raw_outer_boundary = !is_decodable(&left.start_key) || !is_decodable(&right.end_key);
    if is_decodable(&left.end_key) && has_raw_outer_boundary {
        return Err(BlockReason::RawBoundary(target.region_id()));
    }
    Ok(())
}

/// Checks that the stores would not split the merged region.
pub(super) fn check_merged_size(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<(), BlockReason> {
    let bytes =
        [source, target].iter().filter_map(|record| record.size_bound).fold(0, u64::saturating_add);
    let keys = source.keys.saturating_add(target.keys);

    // A limit of zero means that there is no limit.
    let exceeds = |amount: u64, limit: u64| limit > 0 && amount >= limit;
    let would_split =
        |stats: &StoreStats| exceeds(bytes, stats.split_size) || exceeds(keys, stats.split_keys);
    let mut stores = target.region.peers.iter().filter_map(|peer| store_stats(view, peer));
    if stores.any(would_split) { Err(BlockReason::WouldSplit(target.id())) } else { Ok(()) }
}

/// Whether the limits on moves allow the replicas that the source needs on the target's stores.
pub(super) fn may_move_now(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> bool {
    let can_send = |leader: Peer| check_snapshot_sender(view, source, leader.store()).is_ok();
    unmatched_peers(source, target).all(|peer| {
        let store = view.stores.get(peer.store());
        source.leader.is_some_and(can_send)
            && store.is_some_and(|store| check_target_load(view, source, store).is_ok())
    })
}

/// The replicas of `target` on stores where `source` has none.
fn unmatched_peers<'a>(
    source: &'a RegionRecord,
    target: &'a RegionRecord,
) -> impl Iterator<Item = &'a Peer> {
    target
        .region
        .peers
        .iter()
        .filter(move |peer| source.region.peer_on_store(peer.store()).is_none())
}

/// Returns the merge of `source` into `target`, if the merge is safe. Sizes and ages do not matter here.
pub(crate) fn build_task(
    view: &ClusterView<'_>,
    source: &RegionRecord,
    target: &RegionRecord,
) -> Result<OperatorTask, BlockReason> {
    check_boundary(view, &source.region, &target.region)?;
    for record in [source, target] {
        check_health(view, record)?;
    }
    if view.operators.is_busy(target.id()) {
        return Err(BlockReason::HasOperator(target.id()));
    }

    let crowding_of = |record: &RegionRecord| {
        let by_rules = view.fit(record).map(|fit| fit.crowding());
        (by_rules, crowding(view, record, record.voters().map(Peer::store)))
    };
    if crowding_of(target) > crowding_of(source) {
        return Err(BlockReason::WorseIsolation(target.id()));
    }

    // The source takes the target's placement, so it would lose a voter while the target waits for its repair.
    if target.voters().count() < source.voters().count() {
        return Err(BlockReason::FewerVoters(target.id()));
    }

    // Each replica merges locally, so the source needs one on every store of the target.
    for peer in unmatched_peers(source, target) {
        let store = view.stores.get(peer.store()).expect("the health check found the store up");
        let others = || view.peer_stores(target, Some(peer.store()));
        check_placement_among(view, source, store, None, others)
            .map_err(|reason| BlockReason::StoreFiltered { store: peer.store(), reason })?;
    }

    let goal =
        TargetPlacement::from_region(target).with_transferees(transferee_candidates(view, source));
    Ok(OperatorTask::Merge(goal, target.region.clone()))
}

/// Checks that the regions are adjacent, and that the boundary between them may be removed.
fn check_boundary(
    view: &ClusterView<'_>,
    source: &Region,
    target: &Region,
) -> Result<(), BlockReason> {
    let (left, right) = if precedes(source, target) { (source, target) } else { (target, source) };
    let rules = |region: &Region| view.rules.for_key(&region.start_key).collect::<Vec<_>>();

    if !precedes(left, right) {
        return Err(BlockReason::NotAdjacent(target.region_id()));
    }
    if is_fixed_boundary(view, &left.end_key) {
        return Err(BlockReason::FixedBoundary(target.region_id()));
    }
    if super::etcd::is_start_key_pinned(view, right) {
        return Err(BlockReason::TenantBoundary(target.region_id()));
    }
    if rules(left) != rules(right) {
        return Err(BlockReason::DifferentRules(target.region_id()));
    }
    Ok(())
}

/// Whether a boundary belongs to the API version or to a keyspace.
fn is_fixed_boundary(view: &ClusterView<'_>, boundary: &[u8]) -> bool {
    let Ok((key, [])) = decode_bytes(boundary) else { return false };
    if view.stores.iter().any(|store| store.has_keyspaces()) {
        key.len() <= keyspace_prefix(KeyMode::Raw, KeyspaceId::DEFAULT).len()
    } else {
        key == V1_LAST_SPLIT_KEY
    }
}

/// Checks that the region has a leader, is not in a joint configuration, and has only healthy replicas.
fn check_health(view: &ClusterView<'_>, record: &RegionRecord) -> Result<(), BlockReason> {
    let is_healthy = |peer: &Peer| view.is_up(peer.store()) && record.is_peer_healthy(peer);
    let region = &record.region;
    if record.leader.is_none() || is_joint(region) || !region.peers.iter().all(is_healthy) {
        return Err(BlockReason::Unhealthy(record.id()));
    }
    Ok(())
}

/// The statistics from the latest heartbeat of the peer's store.
pub(super) fn store_stats<'a>(view: &ClusterView<'a>, peer: &Peer) -> Option<&'a StoreStats> {
    view.stores.get(peer.store())?.stats()
}

/// Returns the reason if `operator` is a merge that can no longer succeed.
pub(crate) fn cancel_reason(
    view: &ClusterView<'_>,
    operator: &Operator,
    source: &RegionRecord,
) -> Option<String> {
    let target = operator.merge_target()?;
    let is_unchanged =
        view.regions.get(target.region_id()).is_some_and(|record| record.region == *target);

    // The source's version rises by one when it freezes for the merge, and again if the merge is rolled back.
    match (operator.version_delta(source), operator.current_step()) {
        (0, _) if is_unchanged => None,
        (0, _) => Some(format!("{} has changed", target.region_id())),
        // The source is frozen, and the stores settle the rest among themselves.
        (1, Some(Step::Merge(_))) => None,
        _ => Some("the region was split, or has given the merge up".to_string()),
    }
}
