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
//!    that in write load, so balancing terminates. Checked by `scripts_of_placement`.
//! 2. A split halves the size, and is not requested below [`SPLIT_MIB_MIN`] or if the last split did not shrink the
//!    region. So one hot key, or the tail of a queue, causes only a few splits. Checked by `hot_one_key`.
//!
//! What it does not do: it does not know which keys of a region are hot, and does not count reads at followers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_base::size::format_size;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::types::{RegionId, StoreId};

use super::leader::transfer_plan;
use super::region::plan_move;
use super::{BalancerReport, is_schedulable, stores_up};
use crate::schedule::checkers::replica::is_stable;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{check_leader_target, check_placement};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, Step};
use crate::schedule::rules::RegionFit;
use crate::state::moment::Moment;
use crate::state::region_tree::{HOT_RATE, RegionRecord};

/// Percent of the mean by which two stores must differ.
const TOLERANCE_PERCENT: i64 = 25;

/// The number of busiest regions considered.
const CANDIDATES_MAX: usize = 32;

/// Smaller regions are not split: sizes are known in whole MiB.
const SPLIT_MIB_MIN: u64 = 2;

/// Requested splits, with the region's MiB and the time. A region that has not shrunk since either cannot be split, or
/// grows at its end, where the load stays. Another split would not help.
pub(super) type RecentSplits = BTreeMap<RegionId, (u64, Moment)>;

/// A split is remembered this long, and then for as long as its region stays hot.
const SPLIT_RETENTION: Duration = Duration::from_secs(3_600);

/// One kind of load on the stores.
struct StoreLoads {
    /// The lowest first.
    stores: Vec<(i64, StoreId)>,
    /// The highest, and its store.
    highest_load: i64,
    busiest_store: StoreId,
    tolerance: i64,
}

impl StoreLoads {
    fn new(stores: &[StoreId], load: impl Fn(StoreId) -> i64) -> Option<StoreLoads> {
        let mut stores: Vec<_> = stores.iter().map(|id| (load(*id), *id)).collect();
        stores.sort_unstable();
        let (highest_load, busiest_store) = *stores.last()?;
        let mean = stores.iter().map(|(load, _)| load).sum::<i64>() / stores.len() as i64;
        let tolerance = (mean * TOLERANCE_PERCENT / 100).max(HOT_RATE as i64);
        Some(StoreLoads { stores, highest_load, busiest_store, tolerance })
    }

    fn is_balanced(&self) -> bool {
        self.highest_load - self.stores[0].0 <= self.tolerance
    }

    /// The stores that can take `rate` from the busiest store without overtaking it. For a lasting load, it is enough
    /// that the maximum of the two falls by the tolerance.
    fn targets(&self, rate: u64, lasts: bool) -> impl Iterator<Item = StoreId> {
        let rate = i64::try_from(rate).unwrap_or(i64::MAX);
        let limit = self.highest_load - if lasts { rate.min(self.tolerance) } else { rate };
        let able =
            self.stores.iter().take_while(move |(load, _)| load.saturating_add(rate) <= limit);
        able.map(|(_, store)| *store)
    }
}

pub(super) fn plan(
    view: &ClusterView<'_>,
    splits: &mut RecentSplits,
    report: &mut BalancerReport,
) -> Option<Plan> {
    splits.retain(|id, (_, asked)| {
        view.now.since(*asked) < SPLIT_RETENTION
            || view.regions.get(*id).is_some_and(|it| view.is_persistently_hot(it))
    });
    let mut stores = stores_up(view);
    stores.retain(|id| !view.evicted_stores.contains(id));
    let Some(led) = StoreLoads::new(&stores, |id| view.load_score(id)) else {
        report.summary = "no store may lead".to_string();
        return None;
    };
    let busy = led.busiest_store;
    let [most, difference, tolerance] =
        [led.highest_load, led.highest_load - led.stores[0].0, led.tolerance]
            .map(|it| format_size(it.unsigned_abs()));
    if led.is_balanced() {
        report.summary = format!(
            "nothing to move: recent loads differ by {difference}/s, and moves start above {tolerance}/s"
        );
        // Leaders can be balanced while the writes to followers are not.
        return balance_writes(view, &stores, report);
    }
    report.summary =
        format!("{busy} has a recent load of {most}/s, and none of it can go elsewhere");
    let hot = || hottest_regions(view, &view.regions.store_totals(busy).hot_leaders);
    let lasting = || hot().filter(|record| view.is_persistently_hot(record));
    // The cheapest remedy first: a transfer copies nothing.
    hot()
        .find_map(|record| transfer_leader(view, record, &led, report))
        .or_else(|| balance_writes(view, &stores, report))
        .or_else(|| lasting().find_map(|record| move_leader(view, record, &led, report)))
        .or_else(|| lasting().find_map(|record| split(view, record, &led, splits, report)))
}

/// Whether the move does not widen the gap in write load between the two stores.
pub(super) fn keeps_writes_even(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let rate = i64::try_from(record.write_rate()).unwrap_or(i64::MAX);
    rate == 0 || view.write_score(to).saturating_add(rate) <= view.write_score(from)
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

fn transfer_leader(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    led: &StoreLoads,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let id = record.id();
    let rate = record.rate();
    for store in led.targets(rate, view.is_persistently_hot(record)) {
        let Some(heir) = record.region.peer_on_store(store) else { continue };
        if !is_stable(view, record) {
            report.add_reason(|| format!("{id} has a replica that is not keeping up"));
        } else if let Err(reason) = check_leader_target(view, record, heir) {
            report.add_reason(|| format!("{id} cannot be led from {store}: it {reason}"));
        } else {
            let [rate, load] = [rate, view.load_score(store).unsigned_abs()].map(format_size);
            report.summary =
                format!("hands {id} with a load of {rate}/s to {store}, which has {load}/s");
            return Some(transfer_plan(
                record,
                heir,
                "balance-hot-region",
                OperatorKind::HotRegion,
            ));
        }
    }
    None
}

fn balance_writes(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    report: &mut BalancerReport,
) -> Option<Plan> {
    let writes =
        StoreLoads::new(stores, |id| view.write_score(id)).filter(|it| !it.is_balanced())?;
    let hot =
        hottest_regions(view, &view.regions.store_totals(writes.busiest_store).write_hot_replicas);
    hot.filter(|record| view.is_persistently_hot(record)).find_map(|record| {
        let takers: Vec<StoreId> = writes.targets(record.write_rate(), true).collect();
        let (to, goal) = plan_move(view, record, writes.busiest_store, &takers, report)?;
        report.summary = format!("moves {} from {} to {to}", record.id(), writes.busiest_store);
        Some(hot_region_plan(record, "move-hot-replica", OperatorTask::Placement(goal)))
    })
}

fn move_leader(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    led: &StoreLoads,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let is_able = |to: &StoreId| {
        could_take_over(view, record, led.busiest_store, *to)
            && keeps_writes_even(view, record, led.busiest_store, *to)
    };
    let takers: Vec<StoreId> = led.targets(record.rate(), true).filter(is_able).collect();
    let (to, goal) = plan_move(view, record, led.busiest_store, &takers, report)?;
    report.summary =
        format!("moves {} and its leader from {} to {to}", record.id(), led.busiest_store);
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
    let has_claim = |fit: RegionFit<'_>| {
        fit.with_move(from, store).leader_preference(to) >= fit.leader_preference(from)
    };
    check_placement(view, record, store, Some(from)).is_ok()
        && view.fit(record).is_none_or(has_claim)
}

fn split(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    led: &StoreLoads,
    splits: &mut RecentSplits,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let id = record.id();
    let rate = record.rate();
    let could_lead = |to: StoreId| match record.region.peer_on_store(to) {
        Some(peer) => check_leader_target(view, record, peer).is_ok(),
        None => could_take_over(view, record, led.busiest_store, to),
    };
    let has_taker = |rate| led.targets(rate, true).any(could_lead);
    // If a store could take the whole load, a move will do. If none could take half, a split gains nothing.
    let helps = has_taker(rate / 2) && !has_taker(rate) && !record.is_etcd_tenant();
    if record.size_mib < SPLIT_MIB_MIN || !helps || !is_stable(view, record) {
        return None;
    }
    if view.is_indivisible(record) {
        report
            .add_reason(|| format!("{id} has no split key that transactional clients can decode"));
        return None;
    }
    if splits.get(&id).is_some_and(|(size_mib, _)| record.size_mib >= *size_mib) {
        report.add_reason(|| format!("{id} was to be split, and has not become smaller"));
        return None;
    }
    splits.insert(id, (record.size_mib, view.now));
    report.summary = format!("splits {id}, which has a load of {}/s", format_size(rate));
    let step = Step::Split { policy: CheckPolicy::Approximate, keys: Vec::new() };
    Some(hot_region_plan(record, "split-hot-region", OperatorTask::Step(step)))
}

fn hot_region_plan(record: &RegionRecord, name: &'static str, task: OperatorTask) -> Plan {
    Plan {
        region: record.id(),
        name,
        kind: OperatorKind::HotRegion,
        priority: Priority::Balance,
        task,
    }
}
