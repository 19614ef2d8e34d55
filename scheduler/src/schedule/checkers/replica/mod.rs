//! Checks the number and placement of the replicas of a region to which only the default rule applies
//! ([`crate::schedule::rules`]).
//!
//! The first case that applies wins:
//!
//! 1. *Too many voters*: remove one. Prefer a voter that must leave its store, then an unhealthy one, then the worst
//!    placed, then the one on the fullest store, so a removal never loses an existing quorum. The leader is removed
//!    only if it alone must leave. A voter that is not dead stays while removing it would leave the voters closer
//!    together than necessary.
//! 2. *Too few*: add a replica on the best store, as a learner until it has the data, and one at a time. Otherwise
//!    every write to a single-replica region would wait for an empty replica.
//! 3. *Dead*: replace a voter that neither the scheduler nor its leader hears from ([`ClusterView::is_dead`]), keeping
//!    the number of voters constant. If its store returns before the new replica has its data, the old one stays.
//! 4. *Leaving*: replace a voter whose store is being emptied, or is full ([`ClusterView::must_leave_full_disk`]). A
//!    leader there transfers leadership first.
//! 5. *Not needed*: remove the remaining learners, except manually added ones.
//! 6. *Misplaced*: move a voter if another store is farther from the other replicas, by the location labels. Only the
//!    patrol, the periodic sweep over all regions, checks this.
//!
//! Cases 2 to 4 wait while a learner is catching up, since it will become the missing voter.
//!
//! The best store has the fewest other replicas nearby, and then the lowest score. A repair waits for the stores
//! of the best location ([`crate::schedule::spread`]).

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::types::StoreId;

use super::{BlockedRepair, CheckResult};
use crate::planted::planted_bug;
use crate::schedule::cluster_view::{ClusterView, crowding_after};
use crate::schedule::filter::{
    FilterReason, StoreRefusal, check_leader_target, check_replica_target, check_snapshot_sender,
    check_store_up,
};
use crate::schedule::location::{Crowding, is_evenly_spread, isolation_violation};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::schedule::spread::{Candidate, choose_store, worst_acceptable_location};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

mod planted;

/// The name of the operator that replaces a dead replica.
pub(crate) const REPLACE_DOWN: &str = "replace-down-replica";
/// The name of the operator that replaces a replica on a full disk.
pub(crate) const REPLACE_FULL: &str = "replace-full-replica";
/// The name of the operator that replaces a replica on a store that is being emptied.
pub(crate) const REPLACE_OFFLINE: &str = "replace-offline-replica";

/// Plans the most urgent change to the region's replicas, in the order that the module docs give.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let voter_count = record.voters().count();
    let required_count = view.replicas_max;
    if voter_count > required_count {
        return remove_voter(view, record);
    }

    let leaving_voter = record.voters().find(|peer| view.must_leave(record, peer));
    let is_catching_up = |peer: &Peer| {
        peer.is_learner() && !record.is_peer_healthy(peer) && !view.is_starved(record, peer)
    };
    let needs_voter = voter_count < required_count || leaving_voter.is_some();
    if needs_voter && record.region.peers.iter().any(is_catching_up) {
        // A learner is catching up, and will become the missing voter.
        return CheckResult::Healthy;
    }
    if voter_count < required_count {
        return add_voter(view, record);
    }

    if let Some(peer) = leaving_voter {
        // Dead voters go before those on a store that is being emptied, which still count for the quorum.
        if let Some(dead) = record.voters().find(|voter| view.is_dead(record, voter)) {
            planted_bug!(DeadReplicaDropped, return planted::drop_replica(record, dead));
            return replace(view, record, dead, REPLACE_DOWN);
        }

        let is_full = view.must_leave_full_disk(record, peer);
        let name = if is_full { REPLACE_FULL } else { REPLACE_OFFLINE };
        return replace(view, record, peer, name);
    }

    // Learners are removed this late because the cases above may promote one.
    let is_unwanted = |peer: &&Peer| peer.is_learner() && !view.is_manual_learner(record, peer);
    if let Some(learner) = record.region.peers.iter().find(is_unwanted) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return repair_plan(record, "remove-extra-learner", goal);
    }

    improve_location(view, record)
}

fn repair_plan(record: &RegionRecord, name: &'static str, goal: TargetPlacement) -> CheckResult {
    CheckResult::Schedule(Plan {
        region: record.id(),
        name,
        kind: OperatorKind::Replica,
        priority: Priority::Repair,
        task: OperatorTask::Placement(goal),
    })
}

/// Plans to remove the least valuable voter of a region that has too many.
fn remove_voter(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let leader_id = record.leader.map(|leader| leader.id);
    let transferees = transferee_candidates(view, record);

    // The voter that ranks highest is removed. Among equals, it is the one on the fullest store.
    let rank = |peer: &&Peer| {
        let store_id = peer.store();
        let crowding = view.stores.get(store_id).map(|store| {
            Crowding::new(store, &view.voter_stores(record, Some(store_id)), view.settings.into())
        });
        (view.must_leave(record, peer), !record.is_peer_healthy(peer), crowding)
    };
    let removal_order = |a: &&Peer, b: &&Peer| {
        let score = |peer: &Peer| view.region_score(peer.store(), 0);
        rank(a).cmp(&rank(b)).then(score(a).total_cmp(&score(b))).then(a.id.cmp(&b.id))
    };

    let followers = || record.voters().filter(|peer| Some(peer.id) != leader_id);
    let must_leave = |peer: &Peer| view.must_leave(record, peer);
    // Remove the leader if only it must leave. Otherwise a good replica is dropped and the leader's is copied anyway.
    let leaving_leader = record.leader.filter(|leader| {
        must_leave(leader)
            && !followers().any(must_leave)
            && transferees.iter().any(|store| *store != leader.store())
    });
    let Some(peer) = leaving_leader.as_ref().or_else(|| followers().max_by(removal_order)) else {
        return CheckResult::Healthy;
    };
    if let Some(alternative) = removal_alternative(view, record, peer) {
        return alternative;
    }

    let goal =
        TargetPlacement::from_region(record).without(peer.store()).with_transferees(transferees);
    planted_bug!(TwoRemovals, let goal = planted::remove_another(goal, record, peer.id, leader_id));
    repair_plan(record, "remove-extra-replica", goal)
}

/// Returns what to do if removing `peer` would leave the voters closer together than removing another voter.
fn removal_alternative(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    peer: &Peer,
) -> Option<CheckResult> {
    let crowding_without = |voter: &Peer| crowding_after(view, record, Some(voter.store()), None);
    let is_needed = record.voters().any(|other| crowding_without(other) < crowding_without(peer));
    if !is_needed || !view.is_working(record, peer) {
        return None;
    }

    if !view.must_leave(record, peer) {
        // The voter was chosen only because it is unhealthy. Wait until it either recovers or counts as dead.
        let blocked =
            BlockedRepair::by_store("remove a replica", peer.store(), FilterReason::Unhealthy);
        return Some(CheckResult::Blocked(blocked));
    }

    // If another store can keep its location, move it there. The next check then removes a crowded voter.
    let current_location = peer_crowding(view, record, peer)?;
    let candidates = candidates(view, record, Some(peer.store()));
    let keeps_location =
        *worst_acceptable_location(&candidates, Some(&current_location))? <= current_location;
    if !keeps_location {
        return None;
    }
    Some(replace(view, record, peer, REPLACE_OFFLINE))
}

/// Plans to add one voter on the best store.
fn add_voter(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    match best_target(view, record, None) {
        Ok(store) => repair_plan(
            record,
            "make-up-replica",
            TargetPlacement::from_region(record).with_voter(store),
        ),
        Err(refusals) => {
            let action = format!("add a replica to the existing {}", record.voters().count());
            CheckResult::Blocked(BlockedRepair::new(action, refusals))
        }
    }
}

/// Replaces a voter with an existing learner or a new replica.
fn replace(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaving: &Peer,
    name: &'static str,
) -> CheckResult {
    match best_target(view, record, Some(leaving.store())) {
        Ok(store) => {
            let goal =
                TargetPlacement::from_region(record).without(leaving.store()).with_voter(store);
            repair_plan(record, name, goal.with_transferees(transferee_candidates(view, record)))
        }
        Err(refusals) => {
            let state = if view.must_leave_full_disk(record, leaving) {
                "full".to_string()
            } else {
                view.liveness(leaving.store()).to_string().to_lowercase()
            };
            let action = format!("replace {leaving} (its store is {state})");
            CheckResult::Blocked(BlockedRepair::new(action, refusals))
        }
    }
}

/// Plans to move the most crowded voter to a store that is farther from the other voters.
fn improve_location(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    if view.settings.location_labels.is_empty() || view.is_heartbeat {
        return CheckResult::Healthy;
    }

    // Nearly every region ends here, without a look at the other stores.
    let voters = view.voter_stores(record, None);
    let is_isolated =
        |store: &&StoreRecord| isolation_violation(store, &voters, view.settings.into()).is_none();
    if is_evenly_spread(&voters, &view.settings.location_labels, view.location_counts)
        && voters.iter().all(is_isolated)
    {
        return CheckResult::Healthy;
    }

    // This move is optional, so it counts as balancing and leaves reserved slots to repairs.
    let view = &ClusterView { is_balancing: true, ..*view };
    let crowding = |store: &StoreRecord, leaving_store| {
        Crowding::new(store, &view.voter_stores(record, leaving_store), view.settings.into())
    };

    let score = |store: &StoreRecord| view.region_score(store.id(), 0);
    let most_crowded = record
        .voters()
        .filter_map(|peer| view.stores.get(peer.store()))
        .map(|store| (crowding(store, Some(store.id())), store))
        .max_by(|(crowding_a, store_a), (crowding_b, store_b)| {
            crowding_a.cmp(crowding_b).then(score(store_a).total_cmp(&score(store_b)))
        });
    let Some((old_crowding, source)) = most_crowded else { return CheckResult::Healthy };
    if old_crowding.is_zero() {
        return CheckResult::Healthy;
    }

    let leaving_store = Some(source.id());
    match best_target(view, record, leaving_store) {
        Ok(target) => {
            let new_crowding = view.stores.get(target).map(|store| crowding(store, leaving_store));
            // Only a strict gain counts, or a replica would move between equal stores forever.
            if new_crowding.is_none_or(|new_crowding| new_crowding >= old_crowding) {
                return CheckResult::Healthy;
            }

            let goal = TargetPlacement::from_region(record).without(source.id()).with_voter(target);
            let task =
                OperatorTask::Placement(goal.with_transferees(transferee_candidates(view, record)));
            CheckResult::Schedule(Plan {
                region: record.id(),
                name: "move-to-better-place",
                // This is an optimisation, so it must not use a repair slot.
                kind: OperatorKind::Region,
                priority: Priority::Balance,
                task,
            })
        }
        Err(refusals) => {
            let peer_stores = view.peer_stores(record, leaving_store);
            // Crowding alone is acceptable. Only a violated isolation level is reported as blocked.
            match isolation_violation(source, &peer_stores, view.settings.into()) {
                Some(location) => {
                    let action = format!("move the replica on {} out of {location}", source.id());
                    CheckResult::Blocked(BlockedRepair::new(action, refusals))
                }
                None => CheckResult::Healthy,
            }
        }
    }
}

/// Returns the best store for a new voter, which may have a learner already, or why each store was refused. The new
/// voter replaces the one on `leaving_store`, if any.
fn best_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaving_store: Option<StoreId>,
) -> Result<StoreId, Vec<StoreRefusal>> {
    let Some(leader) = record.leader else { return Err(Vec::new()) };
    let check_sender = || {
        check_snapshot_sender(view, record, leader.store())
            .map_err(|reason| vec![StoreRefusal { store: leader.store(), reason }])
    };

    // Without a learner, any target needs a snapshot. If the leader cannot send one, skip comparing the stores.
    if !record.region.peers.iter().any(Peer::is_learner) {
        check_sender()?;
    }

    let leaving = leaving_store.and_then(|store| record.region.peer_on_store(store));
    let working = leaving.filter(|peer| view.is_working(record, peer));
    let current_location = working.and_then(|peer| peer_crowding(view, record, peer));
    let store = choose_store(
        view,
        record,
        &candidates(view, record, leaving_store),
        current_location.as_ref(),
    )?;

    if record.region.peer_on_store(store).is_none() {
        check_sender()?;
    }
    Ok(store)
}

/// Whether the location of `learner` is as good for a new voter as that of any store worth waiting for.
pub(super) fn has_best_location(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    learner: &Peer,
) -> bool {
    let candidates = candidates(view, record, None);
    peer_crowding(view, record, learner).as_ref() <= worst_acceptable_location(&candidates, None)
}

/// Returns how many other voters are close to a replica, or `None` if its store is unknown.
fn peer_crowding(view: &ClusterView<'_>, record: &RegionRecord, peer: &Peer) -> Option<Crowding> {
    let store = view.stores.get(peer.store())?;
    Some(Crowding::new(store, &view.voter_stores(record, None), view.settings.into()))
}

/// Evaluates every store as the target for a new voter. The voter on `leaving_store` is ignored.
fn candidates(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaving_store: Option<StoreId>,
) -> Vec<Candidate<Crowding>> {
    // Learners are not counted: a zone that has only a learner adds nothing to the quorum.
    let voters = view.voter_stores(record, leaving_store);
    let evaluate = |store: &StoreRecord| {
        let replica = record.region.peer_on_store(store.id());
        // Only a repair may take a learner that was added manually.
        let learner = replica.filter(|peer| {
            peer.is_learner() && !view.is_balancing && !view.is_starved(record, peer)
        });
        let violation = isolation_violation(store, &voters, view.settings.into());
        let is_possible = violation.is_none() && (replica.is_none() || learner.is_some());

        let blocked_by = match (learner, violation) {
            (None, _) => check_replica_target(view, record, store, leaving_store).err(),
            (Some(_), Some(location)) => Some(FilterReason::Isolation(location)),
            (Some(learner), None) if !record.is_peer_healthy(learner) => {
                Some(FilterReason::Unhealthy)
            }
            (Some(_), None) => check_store_up(view, store.id()).err(),
        };
        let location = is_possible.then(|| Crowding::new(store, &voters, view.settings.into()));
        Candidate { store: store.id(), location, blocked_by }
    };

    view.stores.iter().filter(|store| !store.is_tombstone()).map(evaluate).collect()
}

/// Stores that may take over leadership when the leader's replica moves, fewest leaders first.
pub(crate) fn transferee_candidates(view: &ClusterView<'_>, record: &RegionRecord) -> Vec<StoreId> {
    let may_lead = |peer: &&Peer| check_leader_target(view, record, peer).is_ok();
    let mut transferees: Vec<StoreId> = record.voters().filter(may_lead).map(Peer::store).collect();
    let score = |store: &StoreId| view.leader_score(*store, 0);
    transferees.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.cmp(b)));
    transferees
}

/// Whether a balancer may transfer the region's leadership: every replica is either settled and healthy, or dead.
/// Missing replicas do not matter, as there may never be stores for them.
pub(crate) fn is_stable(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let is_acceptable = |peer: &Peer| {
        view.is_dead(record, peer)
            || (has_stable_role(view, record, peer) && record.is_peer_healthy(peer))
    };
    let has_leader = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    has_leader && record.region.peers.iter().all(is_acceptable)
}

/// Whether the region has exactly the required replicas, all healthy, so that a balancer may move one. The replica on
/// `leaving_store` may be unhealthy.
pub(crate) fn is_fully_replicated(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaving_store: Option<StoreId>,
) -> bool {
    let peers = &record.region.peers;
    let is_acceptable = |peer: &Peer| {
        has_stable_role(view, record, peer)
            && (Some(peer.store()) == leaving_store || record.is_peer_healthy(peer))
    };
    let has_leader = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    let is_complete = view.fit(record).map_or(peers.len() == view.replicas_max, |fit| {
        let has_uniform_rules = view.rules.boundaries(record.region.bounds()).next().is_none();
        has_uniform_rules
            && fit.unsatisfied_rules().next().is_none()
            && fit.assigned_count() == peers.len()
    });
    has_leader && is_complete && peers.iter().all(is_acceptable)
}

/// Whether a replica is in a permanent role: a voter, or a learner where the rules require learners.
fn has_stable_role(view: &ClusterView<'_>, record: &RegionRecord, peer: &Peer) -> bool {
    let wants_learners =
        || view.rules.for_key(&record.region.start_key).any(|rule| !rule.is_voting());
    peer.role() == PeerRole::Voter || (peer.is_learner() && wants_learners())
}
