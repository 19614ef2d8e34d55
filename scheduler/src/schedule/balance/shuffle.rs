//! `shuffle-leader` and `shuffle-region`: random but valid moves, for tests. The scheduler's seed determines them.

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use super::leader::transfer_plan;
use super::{BalancerReport, SAMPLES_PER_STORE, has_no_operator, stores_up};
use crate::schedule::checkers::replica::{is_fully_replicated, transferee_candidates};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    check_leader_target, check_replica_target, check_snapshot_sender, reduces_isolation,
};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::state::region_tree::RegionRecord;

/// More than a few at once only get into each other's way.
const RUNNING_MAX: usize = 4;

pub(super) fn leader(
    view: &ClusterView<'_>,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let record = pick_region(view, OperatorKind::Leader, rng, report)?;
    let leader = record.leader?.id;
    let may_lead =
        |peer: &&Peer| peer.id != leader && check_leader_target(view, record, peer).is_ok();
    let candidates: Vec<&Peer> = record.voters().filter(may_lead).collect();
    let heir = choose_random(&candidates, rng)?;
    report.summary = format!("hands {} to {}", record.id(), heir.store());
    Some(transfer_plan(record, heir, "shuffle-leader", OperatorKind::Leader))
}

pub(super) fn region(
    view: &ClusterView<'_>,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let record = pick_region(view, OperatorKind::Region, rng, report)?;
    check_snapshot_sender(view, record, record.leader?.store()).ok()?;
    let source = choose_random(&record.region.peers, rng)?.store();
    let own = view.stores.get(source)?;
    let fits = |id: &StoreId| {
        let store = view.stores.get(*id);
        store.is_some_and(|store| {
            check_replica_target(view, record, store, Some(source)).is_ok()
                && !reduces_isolation(view, record, own, store)
        })
    };
    let targets: Vec<StoreId> = stores_up(view).into_iter().filter(fits).collect();
    let target = choose_random(&targets, rng)?;
    report.summary = format!("moves {} from {source} to {target}", record.id());
    let goal = TargetPlacement::from_region(record).with_move(source, target);
    let task = OperatorTask::Placement(goal.with_transferees(transferee_candidates(view, record)));
    let kind = OperatorKind::Region;
    let priority = Priority::Balance;
    Some(Plan { region: record.id(), name: "shuffle-region", kind, priority, task })
}

/// Picks a random healthy region without an operator.
fn pick_region<'a>(
    view: &ClusterView<'a>,
    kind: OperatorKind,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<&'a RegionRecord> {
    report.summary = "nothing was found to shuffle".to_string();
    if view.operators.count(kind) >= RUNNING_MAX {
        return None;
    }
    let stores = stores_up(view);
    for _ in 0..SAMPLES_PER_STORE {
        let store = choose_random(&stores, rng)?;
        let id = view.regions.store_totals(store).leaders.pick(rng.next_u64());
        let record = id.filter(|id| has_no_operator(view, *id)).and_then(|id| view.regions.get(id));
        if let Some(record) = record.filter(|record| is_fully_replicated(view, record, None)) {
            return Some(record);
        }
    }
    None
}

fn choose_random<T: Copy>(items: &[T], rng: &mut Rng) -> Option<T> {
    let count = u64::try_from(items.len()).expect("a count fits");
    let place = rng.next_u64().checked_rem(count)?;
    items.get(usize::try_from(place).expect("below a count")).copied()
}
