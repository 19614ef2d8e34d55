//! `balance-leader`: evens out the number of leaders per store, by weight.
//!
//! 1. Sort the stores that are up by score, leaving out those whose leaders are evicted or granted.
//! 2. Sample regions led by the top store, and transfer one to its voter on the store with the fewest leaders.
//! 3. Failing that, sample regions with a voter on the bottom store.
//! 4. Placement rules may pin both of these stores. In that case, try one region of each other store.
//!
//! **It never undoes the work of [`super::hot`].** That balancer evens out load, so the store of one very busy region
//! may lead little else. This one therefore never transfers a busy region if that would widen the gap in load.

use std::collections::BTreeSet;

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};

use super::{
    BALANCED_SOON_MESSAGE, BUSY_RATE, BalancerReport, Hysteresis, SAMPLES_PER_STORE,
    describe_distribution, is_schedulable, mean, sort_by_score, stores_up,
};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{check_leader_target, is_stable};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Step};
use crate::state::region_tree::{RegionRecord, RegionSet};

/// Balancing starts only at a difference of more than this many leaders.
const LEADERS_MIN: f64 = 2.0;

/// Plans one leader transfer that improves the balance. `granted` holds the stores of `grant-leader`.
pub(super) fn plan(
    view: &ClusterView<'_>,
    granted: &BTreeSet<StoreId>,
    hysteresis: &mut Hysteresis,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let mut stores = stores_up(view);
    stores.retain(|id| !granted.contains(id) && !view.evicted_stores.contains(id));
    let scored = sort_by_score(&stores, |id| view.leader_score(id, 0));
    let (Some(&(top_store, top_score)), Some(&(bottom_store, bottom_score))) =
        (scored.first(), scored.last())
    else {
        report.summary = "no store may lead".to_string();
        return None;
    };

    let tolerance = mean(&scored) * super::TOLERANCE_PERCENT / 100.0;
    let start_threshold = tolerance.max(LEADERS_MIN);
    // At a difference of one leader, a transfer would only swap the two stores.
    let stop_threshold = (tolerance * super::STOP_RATIO).max(1.0);
    if !hysteresis.should_move(top_score - bottom_score, start_threshold, stop_threshold) {
        report.summary = balanced_summary(view, &scored, start_threshold);
        return None;
    }

    let mut try_sample = |regions: &RegionSet, targets: &[StoreId]| {
        let record = transferable_region(view, regions.pick(rng.next_u64()), report)?;
        plan_best_transfer(view, record, targets, report)
    };
    let totals = |store| view.regions.store_totals(store);

    let mut plan =
        (0..SAMPLES_PER_STORE).find_map(|_| try_sample(&totals(top_store).leaders, &stores));
    if plan.is_none() {
        // The top store's regions may have no voter on a store with fewer leaders, so search from the other end.
        let replicas = &totals(bottom_store).replicas;
        plan = (0..SAMPLES_PER_STORE).find_map(|_| try_sample(replicas, &[bottom_store]));
    }
    if plan.is_none() && !view.rules.has_only_default_rule(KeyBounds::ALL) {
        // Rules may pin the leaders of both of these stores while others are still uneven.
        plan =
            scored[1..].iter().find_map(|(store, _)| try_sample(&totals(*store).leaders, &stores));
    }

    if plan.is_none() {
        report.summary = "no useful leader transfer is possible now".to_string();
    }
    plan
}

/// Describes a distribution of leaders that needs no further transfer.
fn balanced_summary(
    view: &ClusterView<'_>,
    scored: &[(StoreId, f64)],
    start_threshold: f64,
) -> String {
    let count = |id| view.regions.store_totals(id).leaders.len();
    let leaders = describe_distribution(scored, "leader", count);
    if scored.iter().any(|(id, _)| view.operators.influence_on(*id).leaders != 0) {
        BALANCED_SOON_MESSAGE.to_string()
    } else if scored.iter().any(|(id, score)| *score != count(*id) as f64) {
        format!("balanced by weight: {leaders}")
    } else {
        format!(
            "balanced: {leaders}; moves start above a difference of {}",
            start_threshold.floor()
        )
    }
}

/// Returns the region if its leadership may be transferred.
fn transferable_region<'a>(
    view: &ClusterView<'a>,
    id: Option<RegionId>,
    report: &mut BalancerReport,
) -> Option<&'a RegionRecord> {
    let record = view.regions.get(id?).filter(|record| is_schedulable(view, record))?;
    if !is_stable(view, record) {
        report.add_reason(|| format!("{} has a replica that is not keeping up", record.id()));
        return None;
    }
    Some(record)
}

/// Plans a transfer to the voter with the lowest leader score among `stores`, if that improves the balance.
fn plan_best_transfer(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    stores: &[StoreId],
    report: &mut BalancerReport,
) -> Option<Plan> {
    let source = record.leader?.store();
    if !view.is_up(source) {
        return None;
    }

    // Compare the scores after the transfer: if the target overtook the source, the leader would be moved back.
    let source_score_after = view.leader_score(source, -1);
    let improves = |peer: &&Peer| {
        peer.store() != source
            && stores.contains(&peer.store())
            && source_score_after >= view.leader_score(peer.store(), 1)
            && keeps_load_even(view, record, source, peer.store())
    };
    let transferees = record.voters().filter(improves).collect();
    transfer_to_idlest(view, record, transferees, "balance-leader", report)
}

/// Plans a transfer to the one of `transferees` that may lead and has the lowest leader score.
pub(super) fn transfer_to_idlest(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    mut transferees: Vec<&Peer>,
    name: &'static str,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let score = |peer: &Peer| view.leader_score(peer.store(), 0);
    transferees.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.id.cmp(&b.id)));
    transferees
        .into_iter()
        .find_map(|transferee| try_transfer(view, record, transferee, name, report))
}

/// Whether the transfer does not widen the gap in load between the two stores. Always true unless the region is busy.
fn keeps_load_even(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let rate = i64::try_from(record.rate()).unwrap_or(i64::MAX);
    record.rate() < BUSY_RATE || view.load_score(to).saturating_add(rate) <= view.load_score(from)
}

/// Plans a transfer to `transferee` if it may lead; otherwise notes the reason in `report`.
pub(super) fn try_transfer(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    transferee: &Peer,
    name: &'static str,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let id = record.id();
    let to = transferee.store();
    if let Err(reason) = check_leader_target(view, record, transferee) {
        report.add_reason(|| format!("{id} cannot be led from {to}: it {reason}"));
        return None;
    }

    report.summary =
        format!("transfers the leader of {id} from {} to {to}", record.leader?.store());
    Some(transfer_plan(record, transferee, name, OperatorKind::Leader))
}

/// A leadership transfer at balancing priority.
pub(super) fn transfer_plan(
    record: &RegionRecord,
    transferee: &Peer,
    name: &'static str,
    kind: OperatorKind,
) -> Plan {
    let task = OperatorTask::Step(Step::TransferLeader(*transferee));
    Plan::new(record.id(), name, kind, task)
}
