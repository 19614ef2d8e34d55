//! Promotes or removes learners that no running operator is responsible for, as after a scheduler restart.
//!
//! 1. A learner that has caught up, on a store that is up, is promoted if the region lacks voters and no store has
//!    a better location. This applies only under the default rule: other rules may require the learner.
//! 2. A learner is removed if its store is down or being emptied, or its leader has not heard from it for the down
//!    timeout. Otherwise the region would wait for the learner forever.
//! 3. A learner is also removed if it is *starved*: its snapshot has not arrived within the timeout for the region's
//!    size. Manually added learners are exempt. The failure counts against its store
//!    ([`crate::state::stores::ReplicaArrivals`]), and the region gets its replica elsewhere.
//!
//! A learner that is still catching up is left alone. [`super::rule`] removes surplus learners.

use skerry_proto::metapb::Peer;

use super::CheckResult;
use super::rule::is_best_new_voter;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Step, TargetPlacement};
use crate::state::region_tree::RegionRecord;

/// The name of the operator that removes a starved learner.
pub(crate) const REMOVE_STARVED_LEARNER: &str = "remove-starved-learner";

/// Plans to promote or remove one of the region's learners.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let learners = || record.region.peers.iter().filter(|peer| peer.is_learner());
    let plan = |name, task| {
        CheckResult::Schedule(Plan::new(record.id(), name, OperatorKind::Replica, task))
    };

    let caught_up =
        learners().find(|peer| record.is_peer_healthy(peer) && view.is_up(peer.store()));
    let lacks_voters = record.voters().count() < view.replicas_max;
    if let Some(learner) = caught_up
        && lacks_voters
        && view.has_only_default_rule(record)
        && is_best_new_voter(view, record, learner)
    {
        return plan("promote-learner", OperatorTask::Step(Step::PromoteLearner(*learner)));
    }

    // A voter is given up after the down timeout only if its store is down or slow too. No quorum depends on a learner,
    // so the leader's report is enough.
    let must_be_removed = |peer: &&Peer| {
        view.must_leave(record, peer) || record.down_time(peer) > view.store_timeouts.down
    };
    if let Some(learner) = learners().find(must_be_removed) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return plan("remove-lost-learner", OperatorTask::Placement(goal));
    }

    let is_starved =
        |peer: &&Peer| view.is_starved(record, peer) && !view.is_manual_learner(record, peer);
    if let Some(learner) = learners().find(is_starved) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return plan(REMOVE_STARVED_LEARNER, OperatorTask::Placement(goal));
    }

    // There is nothing to do, although a learner may still be catching up.
    CheckResult::Healthy
}
