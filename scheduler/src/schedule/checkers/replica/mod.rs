//! Checks the number and placement of the replicas of a plain region ([`crate::schedule::rules`]).
//!
//! The first case that applies wins:
//!
//! 1. *Too many voters*: remove one. Prefer a voter that must leave its store, then an unhealthy one, then the worst
//!    placed, then the one on the fullest store, so a removal never loses an existing quorum. The leader is removed
//!    only if it alone must leave. A voter that is not dead stays while the spread depends on it.
//! 2. *Too few*: add a replica on the best store, as a learner until it has the data, and one at a time. Otherwise
//!    every write to a single-replica region would wait for an empty replica.
//! 3. *Dead*: replace a voter that neither the scheduler nor its leader hears from ([`ClusterView::is_dead`]), keeping
//!    the number of voters constant. If its store returns before the new replica has its data, the old one stays.
//! 4. *Leaving*: the same for a store that is being emptied, or is full ([`ClusterView::must_leave_full_disk`]); a
//!    leader there transfers leadership first.
//! 5. *Not needed*: remove the remaining learners, except manually added ones.
//! 6. *Misplaced*: move a voter if another store is farther from the other replicas, by the location labels. Only the
//!    patrol checks this.
//!
//! Cases 2 to 4 wait while a learner is catching up, since it will become the missing voter.
//!
//! The best store has the fewest other replicas nearby, and then the lowest score. A repair waits for the stores
//! of the best location ([`crate::schedule::spread`]).

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::types::StoreId;

use super::{BlockedRepair, CheckResult};
use crate::planted::planted;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    FilterReason, StoreRefusal, check_leader_target, check_replica_target, check_snapshot_sender,
    check_store_up,
};
use crate::schedule::location::{Crowding, isolation_violation};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::schedule::spread::{Candidate, choose_store, crowding_after, worst_acceptable_location};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

mod planted;

/// The name of the operator that replaces a dead replica.
pub(crate) const REPLACE_DOWN: &str = "replace-down-replica";
/// The name of the operator that replaces a replica on a full disk.
pub(crate) const REPLACE_FULL: &str = "replace-full-replica";
/// The name of the operator that replaces a replica on a store that is being emptied.
pub(crate) const REPLACE_OFFLINE: &str = "replace-offline-replica";

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let voters = record.voters().count();
    let wanted = view.replicas_max;
    if voters > wanted {
        return remove_voter(view, record);
    }
    let leaving = || record.voters().find(|peer| view.must_leave(record, peer));
    let is_catching_up = |peer: &Peer| {
        peer.is_learner() && !record.is_peer_healthy(peer) && !view.is_starved(record, peer)
    };
    let is_needed = voters < wanted || leaving().is_some();
    if is_needed && record.region.peers.iter().any(is_catching_up) {
        // A learner is catching up, and will become the missing voter.
        return CheckResult::Healthy;
    }
    if voters < wanted {
        return add_voter(view, record);
    }
    // Dead voters go before those on a store that is being emptied, which still count for the quorum.
    let dead = record.voters().find(|peer| view.is_dead(record, peer));
    if let Some(peer) = dead {
        planted!(DeadReplicaDropped, return planted::drop_replica(record, peer));
        return replace(view, record, peer, REPLACE_DOWN);
    }
    if let Some(peer) = leaving() {
        let is_full = view.must_leave_full_disk(record, peer);
        let name = if is_full { REPLACE_FULL } else { REPLACE_OFFLINE };
        return replace(view, record, peer, name);
    }
    // Only now, because the cases above may have a use for a learner.
    let is_unwanted = |peer: &&Peer| peer.is_learner() && !view.is_manual_learner(record, peer);
    if let Some(learner) = record.region.peers.iter().find(is_unwanted) {
        let goal = TargetPlacement::from_region(record).without(learner.store());
        return repair_plan(record, "remove-extra-learner", goal);
    }
    improve_location(view, record)
}

fn repair_plan(record: &RegionRecord, name: &'static str, goal: TargetPlacement) -> CheckResult {
    let kind = OperatorKind::Replica;
    let priority = Priority::Repair;
    CheckResult::Schedule(Plan {
        region: record.id(),
        name,
        kind,
        priority,
        task: OperatorTask::Placement(goal),
    })
}

fn remove_voter(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let leader = record.leader.map(|leader| leader.id);
    let heirs = transferee_candidates(view, record);
    let rank = |peer: &&Peer| {
        let store = peer.store();
        let crowding = view.stores.get(store).map(|it| {
            Crowding::new(it, &view.voter_stores(record, Some(store)), view.settings.into())
        });
        (view.must_leave(record, peer), !record.is_peer_healthy(peer), crowding)
    };
    let heavier = |a: &&Peer, b: &&Peer| {
        let score = |peer: &Peer| view.region_score(peer.store(), 0);
        rank(a).cmp(&rank(b)).then(score(a).total_cmp(&score(b))).then(a.id.cmp(&b.id))
    };
    let others = || record.voters().filter(|peer| Some(peer.id) != leader);
    let leaves = |peer: &Peer| view.must_leave(record, peer);
    // Remove the leader if only it must leave. Otherwise a good replica is dropped and the leader's is copied anyway.
    let leader_leaves = record.leader.filter(|leader| {
        leaves(leader) && !others().any(leaves) && heirs.iter().any(|it| *it != leader.store())
    });
    match leader_leaves.as_ref().or_else(|| others().max_by(heavier)) {
        Some(peer) => {
            if let Some(verdict) = removal_alternative(view, record, peer) {
                return verdict;
            }
            let goal =
                TargetPlacement::from_region(record).without(peer.store()).with_transferees(heirs);
            planted!(TwoRemovals, let goal = planted::remove_another(goal, record, peer.id, leader));
            repair_plan(record, "remove-extra-replica", goal)
        }
        None => CheckResult::Healthy,
    }
}

/// Returns what to do if removing `peer` would leave the voters closer together than removing another voter.
fn removal_alternative(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    peer: &Peer,
) -> Option<CheckResult> {
    let without = |voter: &Peer| crowding_after(view, record, Some(voter.store()), None);
    let is_needed = record.voters().any(|other| without(other) < without(peer));
    if !is_needed || !view.is_working(record, peer) {
        return None;
    }

    if !view.must_leave(record, peer) {
        // Only its health has singled it out. It will either recover or be given up.
        let blocked =
            BlockedRepair::by_store("remove a replica", peer.store(), FilterReason::Unhealthy);
        return Some(CheckResult::Blocked(blocked));
    }

    // If another store can keep its location, move it there. The next check then removes a crowded voter.
    let present = peer_crowding(view, record, peer)?;
    let candidates = candidates(view, record, Some(peer.store()));
    let keeps_location = *worst_acceptable_location(&candidates, Some(&present))? <= present;
    keeps_location.then(|| replace(view, record, peer, REPLACE_OFFLINE))
}

fn add_voter(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let wish = || format!("add a replica to {}", record.voters().count());
    match best_target(view, record, None) {
        Ok(store) => repair_plan(
            record,
            "make-up-replica",
            TargetPlacement::from_region(record).with_voter(store),
        ),
        Err(refusals) => CheckResult::Blocked(BlockedRepair::new(wish(), refusals)),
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
            let wish = format!("replace {leaving} (its store is {state})");
            CheckResult::Blocked(BlockedRepair::new(wish, refusals))
        }
    }
}

fn improve_location(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    if view.settings.location_labels.is_empty() || view.is_heartbeat {
        return CheckResult::Healthy;
    }
    // As an optional move, it leaves reserved slots to repairs.
    let view = &ClusterView { is_balancing: true, ..*view };
    let crowding = |store: &StoreRecord, leaves| {
        Crowding::new(store, &view.voter_stores(record, leaves), view.settings.into())
    };
    let placed = record.voters().filter_map(|peer| view.stores.get(peer.store()));
    let worst = placed.map(|store| (crowding(store, Some(store.id())), store)).max_by(|a, b| {
        let score = |store: &StoreRecord| view.region_score(store.id(), 0);
        a.0.cmp(&b.0).then(score(a.1).total_cmp(&score(b.1)))
    });
    let Some((now, worst)) = worst.filter(|(now, _)| !now.is_zero()) else {
        return CheckResult::Healthy;
    };
    let leaves = Some(worst.id());
    match best_target(view, record, leaves) {
        Ok(better) => {
            let then = view.stores.get(better).map(|store| crowding(store, leaves));
            // Only a strict gain counts, or a replica would move between equal stores for ever.
            if then.is_none_or(|then| then >= now) {
                return CheckResult::Healthy;
            }
            let goal = TargetPlacement::from_region(record).without(worst.id()).with_voter(better);
            let task =
                OperatorTask::Placement(goal.with_transferees(transferee_candidates(view, record)));
            // This is an optimisation, so it must not use a repair slot.
            let kind = OperatorKind::Region;
            let priority = Priority::Balance;
            let name = "move-to-better-place";
            CheckResult::Schedule(Plan { region: record.id(), name, kind, priority, task })
        }
        Err(refusals) => {
            let peer_stores = view.peer_stores(record, leaves);
            // Crowding alone is no fault. Only a violated isolation level is reported as stuck.
            match isolation_violation(worst, &peer_stores, view.settings.into()) {
                Some(place) => {
                    let wish = format!("move the replica on {} out of {place}", worst.id());
                    CheckResult::Blocked(BlockedRepair::new(wish, refusals))
                }
                None => CheckResult::Healthy,
            }
        }
    }
}

/// The best store for a new voter, which may have a learner already, or why no store will do.
fn best_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaves: Option<StoreId>,
) -> Result<StoreId, Vec<StoreRefusal>> {
    let Some(leader) = record.leader else { return Err(Vec::new()) };
    let check_sender = || {
        check_snapshot_sender(view, record, leader.store())
            .map_err(|reason| vec![StoreRefusal { store: leader.store(), reason }])
    };
    // Without a learner every store needs a snapshot, so a busy sender spares comparing them.
    if !record.region.peers.iter().any(Peer::is_learner) {
        check_sender()?;
    }

    let leaving = leaves.and_then(|store| record.region.peer_on_store(store));
    let working = leaving.filter(|peer| view.is_working(record, peer));
    let present = working.and_then(|peer| peer_crowding(view, record, peer));
    let store = choose_store(view, record, &candidates(view, record, leaves), present.as_ref())?;

    if record.region.peer_on_store(store).is_none() {
        check_sender()?;
    }
    Ok(store)
}

/// Whether no store that is worth waiting for is a better place for a new voter than that of `learner`.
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

/// Judges every store as the place of a new voter. The voter on `leaves` is ignored.
fn candidates(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaves: Option<StoreId>,
) -> Vec<Candidate<Crowding>> {
    // Learners are not counted: a zone that has only a learner adds nothing to the quorum.
    let voters = view.voter_stores(record, leaves);
    let judge = |store: &StoreRecord| {
        let replica = record.region.peer_on_store(store.id());
        // Only a repair may take a learner that was added manually.
        let learner = replica.filter(|peer| {
            peer.is_learner() && !view.is_balancing && !view.is_starved(record, peer)
        });
        let breach = isolation_violation(store, &voters, view.settings.into());
        let is_possible = breach.is_none() && (replica.is_none() || learner.is_some());

        let blocked_by = match (learner, breach) {
            (None, _) => check_replica_target(view, record, store, leaves).err(),
            (Some(_), Some(place)) => Some(FilterReason::Isolation(place)),
            (Some(learner), None) if !record.is_peer_healthy(learner) => {
                Some(FilterReason::Unhealthy)
            }
            (Some(_), None) => check_store_up(view, store.id()).err(),
        };
        let location = is_possible.then(|| Crowding::new(store, &voters, view.settings.into()));
        Candidate { store: store.id(), location, blocked_by }
    };
    view.stores.iter().filter(|store| !store.is_tombstone()).map(judge).collect()
}

/// Stores that may take over leadership when the leader's replica moves, fewest leaders first.
pub(crate) fn transferee_candidates(view: &ClusterView<'_>, record: &RegionRecord) -> Vec<StoreId> {
    let may_lead = |peer: &&Peer| check_leader_target(view, record, peer).is_ok();
    let mut heirs: Vec<StoreId> = record.voters().filter(may_lead).map(Peer::store).collect();
    let score = |store: &StoreId| view.leader_score(*store, 0);
    heirs.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.cmp(b)));
    heirs
}

/// Whether a balancer may transfer the region's leadership: every replica is either settled and healthy, or dead.
/// Missing replicas do not matter, as there may never be stores for them.
pub(crate) fn is_stable(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let is_well = |peer: &Peer| {
        view.is_dead(record, peer)
            || (has_stable_role(view, record, peer) && record.is_peer_healthy(peer))
    };
    let is_led = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    is_led && record.region.peers.iter().all(is_well)
}

/// Whether the region has exactly the required replicas, all healthy, so that a balancer may move one. The replica on
/// `leaves` may be unhealthy.
pub(crate) fn is_fully_replicated(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaves: Option<StoreId>,
) -> bool {
    let peers = &record.region.peers;
    let is_well = |peer: &Peer| {
        has_stable_role(view, record, peer)
            && (Some(peer.store()) == leaves || record.is_peer_healthy(peer))
    };
    let is_led = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    let is_complete = view.fit(record).map_or(peers.len() == view.replicas_max, |fit| {
        let is_split = view.rules.boundaries(record.region.bounds()).next().is_none();
        is_split && fit.unsatisfied_rules().next().is_none() && fit.assigned_count() == peers.len()
    });
    is_led && is_complete && peers.iter().all(is_well)
}

/// Whether a replica is in a permanent role: a voter, or a learner where the rules ask for learners.
fn has_stable_role(view: &ClusterView<'_>, record: &RegionRecord, peer: &Peer) -> bool {
    let wants_learners =
        || view.rules.for_key(&record.region.start_key).any(|rule| !rule.is_voting());
    peer.role() == PeerRole::Voter || (peer.is_learner() && wants_learners())
}
