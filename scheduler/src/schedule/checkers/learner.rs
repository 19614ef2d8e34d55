//! Handles learners without an operator, such as those left by a scheduler restart.
//!
//! 1. A learner that has caught up, on a store that is up, is promoted if the region lacks voters and no store has
//!    a better location. Under placement rules [`super::rule`] decides that.
//! 2. A learner is removed if its store is down or being emptied, or its leader has not heard from it for the down
//!    timeout. Otherwise the region would wait for it for ever.
//! 3. A learner is also removed if its data is overdue for its size, unless it was added manually. The failure counts
//!    against its store ([`crate::state::stores::ReplicaArrivals`]), and the region gets its replica elsewhere.
//!
//! What it does not do: it leaves a learner alone while it catches up. [`super::replica`] removes surplus learners.

use skerry_proto::metapb::Peer;

use super::CheckResult;
use super::replica::has_best_location;
use crate::planted::planted_bug;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{
    OperatorKind, OperatorTask, Plan, Priority, Step, TargetPlacement,
};
use crate::state::region_tree::RegionRecord;

/// The name of the operator that removes a learner whose snapshot is overdue.
pub(crate) const REMOVE_STARVED_LEARNER: &str = "remove-starved-learner";

/// Plans to promote or remove one of the region's learners.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let learners = || record.region.peers.iter().filter(|peer| peer.is_learner());
    let plan = |name, task| {
        CheckResult::Schedule(Plan {
            region: record.id(),
            name,
            kind: OperatorKind::Replica,
            priority: Priority::Repair,
            task,
        })
    };

    let caught_up =
        learners().find(|peer| record.is_peer_healthy(peer) && view.is_up(peer.store()));
    planted_bug!(LearnerPromotedUnseen, let caught_up = learners().find(|peer| view.is_up(peer.store())));
    let lacks_voters =
        record.voters().count() < view.replicas_max && view.has_only_default_rule(record);
    if let Some(learner) = caught_up
        && lacks_voters
        && has_best_location(view, record, learner)
    {
        return plan("promote-learner", OperatorTask::Step(Step::PromoteLearner(*learner)));
    }

    // For a learner the leader's report alone is enough: no quorum depends on it.
    let is_lost = |peer: &&Peer| {
        view.must_leave(record, peer) || record.down_time(peer) > view.store_timeouts.down
    };
    if let Some(learner) = learners().find(is_lost) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return plan("remove-lost-learner", OperatorTask::Placement(goal));
    }

    let is_starved =
        |peer: &&Peer| view.is_starved(record, peer) && !view.is_manual_learner(record, peer);
    if let Some(learner) = learners().find(is_starved) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return plan(REMOVE_STARVED_LEARNER, OperatorTask::Placement(goal));
    }

    CheckResult::Healthy
}
