//! `shuffle-leader` and `shuffle-region`: random but valid moves, for tests. The scheduler's seed determines them.

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use super::leader::transfer_plan;
use super::{BalancerReport, SAMPLES_PER_STORE, has_no_operator, stores_up};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    check_leader_target, check_replica_target, check_snapshot_sender, is_fully_replicated,
    reduces_isolation, transferee_candidates,
};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, TargetPlacement};
use crate::state::region_tree::RegionRecord;

/// Shuffling pauses while this many operators of its kind run: more would only get in each other's way.
const RUNNING_MAX: usize = 4;

/// Plans to transfer the leadership of a random region to a random eligible voter.
pub(super) fn leader(
    view: &ClusterView<'_>,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let record = pick_region(view, OperatorKind::Leader, rng, report)?;
    let leader_id = record.leader?.id;
    let may_lead =
        |peer: &&Peer| peer.id != leader_id && check_leader_target(view, record, peer).is_ok();
    let candidates: Vec<&Peer> = record.voters().filter(may_lead).collect();
    let transferee = choose_random(&candidates, rng)?;

    report.summary = format!("transfers the leader of {} to {}", record.id(), transferee.store());
    Some(transfer_plan(record, transferee, "shuffle-leader", OperatorKind::Leader))
}

/// Plans to move a random replica to a random eligible store.
pub(super) fn region(
    view: &ClusterView<'_>,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let record = pick_region(view, OperatorKind::Region, rng, report)?;
    check_snapshot_sender(view, record, record.leader?.store()).ok()?;

    let source = choose_random(&record.region.peers, rng)?.store();
    let source_store = view.stores.get(source)?;
    let is_eligible = |id: &StoreId| {
        let store = view.stores.get(*id);
        store.is_some_and(|store| {
            check_replica_target(view, record, store, Some(source)).is_ok()
                && !reduces_isolation(view, record, source_store, store)
        })
    };
    let targets: Vec<StoreId> = stores_up(view).into_iter().filter(is_eligible).collect();
    let target = choose_random(&targets, rng)?;

    report.summary = format!("moves {} from {source} to {target}", record.id());
    let goal = TargetPlacement::from_region(record).with_move(source, target);
    let task = OperatorTask::Placement(goal.with_transferees(transferee_candidates(view, record)));
    Some(Plan::new(record.id(), "shuffle-region", OperatorKind::Region, task))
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
        if let Some(id) = view.regions.store_totals(store).leaders.pick(rng.next_u64())
            && has_no_operator(view, id)
            && let Some(record) = view.regions.get(id)
            && is_fully_replicated(view, record, None)
        {
            return Some(record);
        }
    }
    None
}

/// Returns a random item, or `None` if there are none.
fn choose_random<T: Copy>(items: &[T], rng: &mut Rng) -> Option<T> {
    let count = u64::try_from(items.len()).expect("a length fits in u64");
    let index = rng.next_u64().checked_rem(count)?;
    items.get(usize::try_from(index).expect("the index is below the length")).copied()
}
