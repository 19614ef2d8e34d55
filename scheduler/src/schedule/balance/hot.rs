//! `balance-hot-region`: evens out the load of stores. A leader carries reads and writes ([`RegionRecord::rate`]);
//! every replica carries writes. The cheapest remedy that helps is used:
//!
//! 1. *Transfer leadership* from the store with the most leader load, for its busiest region that a follower can take.
//! 2. *Move a replica* from the store with the most write load to one with less.
//! 3. *Move the leader's replica* from the store with the most leader load to one with less.
//! 4. *Split* a region if another store could take half its load, but not all.
//!
//! The last three cost a copy or cannot be undone, so they are only for regions that stay hot
//! ([`ClusterView::is_persistently_hot`]).
//!
//! **Invariants.**
//!
//! 1. Each move narrows the gap in write load between two stores, or narrows the gap in leader load without widening
//!    the gap in write load, so balancing terminates. Checked by `scripts_of_placement`.
//! 2. A split halves the size, and is not requested below [`SPLIT_MIB_MIN`] or if the last split did not shrink the
//!    region. So one hot key, or the tail of a queue, causes only a few splits. Checked by `hot_one_key`.
//!
//! This balancer does not know which keys of a region are hot, and does not count reads at followers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_base::size::format_size;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::types::{RegionId, StoreId};

use super::leader::transfer_plan;
use super::region::{keeps_writes_even, plan_move};
use super::{BalancerReport, is_schedulable, stores_up};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{check_leader_target, check_placement, is_stable};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Step};
use crate::schedule::rules::RegionFit;
use crate::state::moment::Moment;
use crate::state::region_tree::{HOT_RATE, RegionRecord};

/// Balancing starts when the loads of two stores differ by more than this percentage of the mean.
const TOLERANCE_PERCENT: i64 = 25;

/// The number of busiest regions considered.
const CANDIDATES_MAX: usize = 32;

/// Smaller regions are not split: sizes are known in whole MiB.
const SPLIT_MIB_MIN: u64 = 2;

/// The splits that this balancer has requested. A region that has not shrunk since either cannot be split, or grows at
/// its end, where the load stays. Another split would not help.
pub(super) type RecentSplits = BTreeMap<RegionId, RequestedSplit>;

#[derive(Debug)]
pub(super) struct RequestedSplit {
    /// The size of the region before the split.
    size_mib: u64,
    requested_at: Moment,
}

/// A split is remembered this long, and then for as long as its region stays hot.
const SPLIT_RETENTION: Duration = Duration::from_secs(3_600);

/// Whether a region's load has lasted ([`ClusterView::is_persistently_hot`]).
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadKind {
    Transient,
    Persistent,
}

/// Either the leader load or the write load of each store, in bytes per second.
struct StoreLoads {
    /// Each load with its store, lowest first. Never empty.
    stores: Vec<(i64, StoreId)>,
    highest_load: i64,
    busiest_store: StoreId,
    /// The largest difference between two loads that counts as balanced.
    tolerance: i64,
}

impl StoreLoads {
    /// Measures each store with `load`. Returns `None` if there are no stores.
    fn new(stores: &[StoreId], load: impl Fn(StoreId) -> i64) -> Option<StoreLoads> {
        let mut stores: Vec<_> = stores.iter().map(|id| (load(*id), *id)).collect();
        stores.sort_unstable();
        let (highest_load, busiest_store) = *stores.last()?;

        let mean = stores.iter().map(|(load, _)| load).sum::<i64>() / stores.len() as i64;
        let tolerance = (mean * TOLERANCE_PERCENT / 100).max(HOT_RATE as i64);
        Some(StoreLoads { stores, highest_load, busiest_store, tolerance })
    }

    /// The difference between the highest and the lowest load.
    fn difference(&self) -> i64 {
        let (lowest_load, _) = self.stores[0];
        self.highest_load - lowest_load
    }

    fn is_balanced(&self) -> bool {
        self.difference() <= self.tolerance
    }

    /// The stores that can take `rate` from the busiest store without overtaking it, idlest first. For a persistent
    /// load, it is enough that the maximum of the two falls by the tolerance.
    fn targets(&self, rate: u64, kind: LoadKind) -> impl Iterator<Item = StoreId> {
        let rate = i64::try_from(rate).unwrap_or(i64::MAX);
        let margin = if kind == LoadKind::Persistent { rate.min(self.tolerance) } else { rate };
        let limit = self.highest_load - margin;
        self.stores
            .iter()
            .take_while(move |(load, _)| load.saturating_add(rate) <= limit)
            .map(|(_, store)| *store)
    }
}

/// Plans the cheapest leader transfer, replica move or split that evens out the load.
pub(super) fn plan(
    view: &ClusterView<'_>,
    splits: &mut RecentSplits,
    report: &mut BalancerReport,
) -> Option<Plan> {
    splits.retain(|id, split| {
        view.now.since(split.requested_at) < SPLIT_RETENTION
            || view.regions.get(*id).is_some_and(|record| view.is_persistently_hot(record))
    });

    let mut stores = stores_up(view);
    stores.retain(|id| !view.evicted_stores.contains(id));
    let Some(leader_loads) = StoreLoads::new(&stores, |id| view.load_score(id)) else {
        report.summary = "no store may lead".to_string();
        return None;
    };

    if leader_loads.is_balanced() {
        let difference = format_size(leader_loads.difference().unsigned_abs());
        let tolerance = format_size(leader_loads.tolerance.unsigned_abs());
        report.summary = format!(
            "nothing to move: recent loads differ by {difference}/s, and moves start above {tolerance}/s"
        );
        // Leaders can be balanced while the writes to followers are not.
        return balance_writes(view, &stores, report);
    }

    // This summary remains only if none of the remedies below finds a plan.
    let busiest = leader_loads.busiest_store;
    let load = format_size(leader_loads.highest_load.unsigned_abs());
    report.summary =
        format!("{busiest} has a recent load of {load}/s, and none of it can go elsewhere");

    let hot_regions = || hottest_regions(view, &view.regions.store_totals(busiest).hot_leaders);
    let persistently_hot = || hot_regions().filter(|record| view.is_persistently_hot(record));
    // The cheapest remedy first: a transfer copies nothing.
    hot_regions()
        .find_map(|record| transfer_leader(view, record, &leader_loads, report))
        .or_else(|| balance_writes(view, &stores, report))
        .or_else(|| {
            persistently_hot().find_map(|record| move_leader(view, record, &leader_loads, report))
        })
        .or_else(|| {
            persistently_hot().find_map(|record| split(view, record, &leader_loads, splits, report))
        })
}

/// The busiest regions that have neither an operator nor a cooldown.
fn hottest_regions<'a>(
    view: &'a ClusterView<'_>,
    rates: &'a BTreeSet<(u64, RegionId)>,
) -> impl Iterator<Item = &'a RegionRecord> {
    let records =
        rates.iter().rev().take(CANDIDATES_MAX).filter_map(|(_, id)| view.regions.get(*id));
    records.map(|record| &**record).filter(|record| is_schedulable(view, record))
}

/// Plans a leader transfer to the idlest store that has an eligible voter and can take the region's load.
fn transfer_leader(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leader_loads: &StoreLoads,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let id = record.id();
    let rate = record.rate();
    let kind =
        if view.is_persistently_hot(record) { LoadKind::Persistent } else { LoadKind::Transient };
    for store in leader_loads.targets(rate, kind) {
        let Some(transferee) = record.region.peer_on_store(store) else { continue };
        if !is_stable(view, record) {
            report.add_reason(|| format!("{id} has a replica that is not keeping up"));
        } else if let Err(reason) = check_leader_target(view, record, transferee) {
            report.add_reason(|| format!("{id} cannot be led from {store}: it {reason}"));
        } else {
            let rate = format_size(rate);
            let load = format_size(view.load_score(store).unsigned_abs());
            report.summary =
                format!("transfers the leader of {id} ({rate}/s) to {store}, which has {load}/s");
            return Some(transfer_plan(
                record,
                transferee,
                "balance-hot-region",
                OperatorKind::HotRegion,
            ));
        }
    }
    None
}

/// Plans to move a persistently hot replica off the store with the most write load.
fn balance_writes(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    report: &mut BalancerReport,
) -> Option<Plan> {
    let write_loads = StoreLoads::new(stores, |id| view.write_score(id))?;
    if write_loads.is_balanced() {
        return None;
    }

    let source = write_loads.busiest_store;
    for record in hottest_regions(view, &view.regions.store_totals(source).write_hot_replicas) {
        if !view.is_persistently_hot(record) {
            continue;
        }

        let targets: Vec<StoreId> =
            write_loads.targets(record.write_rate(), LoadKind::Persistent).collect();
        if let Some((target, goal)) = plan_move(view, record, source, &targets, report) {
            report.summary = format!("moves {} from {source} to {target}", record.id());
            return Some(hot_region_plan(
                record,
                "move-hot-replica",
                OperatorTask::Placement(goal),
            ));
        }
    }
    None
}

/// Plans to move the leader's replica, together with leadership, from the busiest store to an idler one.
fn move_leader(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leader_loads: &StoreLoads,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let is_eligible = |to: &StoreId| {
        could_take_over(view, record, leader_loads.busiest_store, *to)
            && keeps_writes_even(view, record, leader_loads.busiest_store, *to)
    };
    let targets: Vec<StoreId> =
        leader_loads.targets(record.rate(), LoadKind::Persistent).filter(is_eligible).collect();
    let (to, goal) = plan_move(view, record, leader_loads.busiest_store, &targets, report)?;

    report.summary =
        format!("moves {} and its leader from {} to {to}", record.id(), leader_loads.busiest_store);
    Some(hot_region_plan(record, "move-hot-leader", OperatorTask::Placement(goal.with_leader(to))))
}

/// Whether `to` may take over both the leader's replica and leadership.
fn could_take_over(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let Some(store) = view.stores.get(to) else { return false };
    let rules_allow_leading = |fit: RegionFit<'_>| {
        fit.with_move(from, store).leader_preference(to) >= fit.leader_preference(from)
    };
    check_placement(view, record, store, Some(from)).is_ok()
        && view.fit(record).is_none_or(rules_allow_leading)
}

/// Plans a split if another store could take half the region's load but not all of it, and records it in `splits`.
fn split(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leader_loads: &StoreLoads,
    splits: &mut RecentSplits,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let id = record.id();
    let rate = record.rate();
    let could_lead = |to: StoreId| match record.region.peer_on_store(to) {
        Some(peer) => check_leader_target(view, record, peer).is_ok(),
        None => could_take_over(view, record, leader_loads.busiest_store, to),
    };
    let has_target = |rate| leader_loads.targets(rate, LoadKind::Persistent).any(could_lead);

    // If a store could take the whole load, a move is enough. If none could take half, a split gains nothing.
    let helps = has_target(rate / 2) && !has_target(rate) && !record.is_etcd_tenant();
    if record.size_mib < SPLIT_MIB_MIN || !helps || !is_stable(view, record) {
        return None;
    }

    if view.is_indivisible(record) {
        report
            .add_reason(|| format!("{id} has no split key that transactional clients can decode"));
        return None;
    }
    if splits.get(&id).is_some_and(|split| record.size_mib >= split.size_mib) {
        report.add_reason(|| format!("{id} has not shrunk since its last split request"));
        return None;
    }

    splits.insert(id, RequestedSplit { size_mib: record.size_mib, requested_at: view.now });
    report.summary = format!("splits {id}, which has a load of {}/s", format_size(rate));
    let step = Step::Split { policy: CheckPolicy::Approximate, keys: Vec::new() };
    Some(hot_region_plan(record, "split-hot-region", OperatorTask::Step(step)))
}

fn hot_region_plan(record: &RegionRecord, name: &'static str, task: OperatorTask) -> Plan {
    Plan::new(record.id(), name, OperatorKind::HotRegion, task)
}
