//! Checks a region against its placement rules ([`crate::schedule::rules`]). Replicas that are dead, or on a store that
//! is being emptied, serve no rule. A rule has one *slot* for each replica that it requires. The first possible action
//! wins:
//!
//! 1. *Split* a region that spans different rules. Nothing else is done until then.
//! 2. *Fill* a free slot, voters first, with an existing learner or on the best store. If that makes a voter redundant,
//!    the new one replaces it. It waits for the stores of the best location ([`crate::schedule::spread`]).
//! 3. *Change roles*, if the only stores for a slot have replicas of the other kind.
//! 4. *Transfer leadership* to the replica that the rules prefer as leader.
//! 5. *Remove* a replica that no rule needs.
//! 6. *Spread* the replicas of a rule by its location labels. Only the patrol, the periodic sweep over all regions,
//!    checks this.
//!
//! A *plain* region has only the default rule. Nearly all regions are plain and healthy, and [`needs_no_change`]
//! recognises those without computing a fit. The operators and messages for plain regions do not mention rules.
//!
//! **Invariant.** A voter is removed without replacement only when all voter slots are filled, and a healthy voter only
//! while all others are healthy too. So an unsatisfiable rule costs neither a replica nor the quorum.
//! Checked by `rule_shortage`.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use skerry_proto::etcd::is_reserved;
use skerry_proto::metapb::Peer;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::types::StoreId;

use super::{BlockedRepair, CheckResult, first_actionable};
use crate::planted::planted_bug;
use crate::schedule::budget::RULE_FIT_UNITS;
use crate::schedule::cluster_view::{ClusterView, crowding_after};
use crate::schedule::filter::{
    FilterReason, StoreRefusal, check_leader_target, check_placement_among, check_replica_target,
    check_snapshot_sender, check_store_up, check_target_load, is_fully_replicated,
    transferee_candidates,
};
use crate::schedule::location::{Crowding, is_evenly_spread};
use crate::schedule::operator::{
    OperatorKind, OperatorTask, Plan, Priority, Step, TargetPlacement,
};
use crate::schedule::rules::{FitReplica, RegionFit, Rule};
use crate::schedule::spread::{Candidate, choose_store};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

mod planted;

/// The name of the operator that replaces a dead replica.
pub(super) const REPLACE_DOWN: &str = "replace-down-replica";
/// The name of the operator that replaces a replica on a full disk.
const REPLACE_FULL: &str = "replace-full-replica";
/// The name of the operator that replaces a replica on a store that is being emptied.
const REPLACE_OFFLINE: &str = "replace-offline-replica";

/// The maximum number of keys in one split. If there are more, the last region is split again.
const SPLIT_KEYS_MAX: usize = 64;

/// Plans the most urgent change that brings the region closer to its placement rules.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    if view.has_only_default_rule(record) && needs_no_change(view, record) {
        return CheckResult::Healthy;
    }
    let Some(checker) = RuleChecker::new(view, record) else { return CheckResult::Healthy };

    let boundaries = view.rules.boundaries(record.region.bounds());
    let keys: Vec<_> =
        boundaries.filter(|key| !is_reserved(key)).take(SPLIT_KEYS_MAX).cloned().collect();
    // Split first: the fit uses the rules at the start key, which are wrong beyond the first boundary.
    if !keys.is_empty() {
        let task = OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys });
        let plan = Plan::new(record.id(), "split-by-rule", OperatorKind::Split, task);
        return CheckResult::Schedule(plan);
    }

    let steps = [
        RuleChecker::fill_or_change_roles,
        RuleChecker::fix_leader,
        RuleChecker::remove_orphan,
        RuleChecker::improve_location,
    ];
    first_actionable(steps.iter().map(|step| step(&checker)))
}

/// Whether a plain region is as it should be, or only waits for a learner. This allocates nothing, and looks at no
/// other store, because it runs for every heartbeat and every region of the patrol.
fn needs_no_change(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let peers = &record.region.peers;
    let staying_count = record.voters().filter(|peer| !view.must_leave(record, peer)).count();
    if staying_count < view.replicas_max {
        // A learner that is catching up will become the missing voter, so no second one is added.
        let is_catching_up = |peer: &Peer| {
            peer.is_learner() && !record.is_peer_healthy(peer) && !view.is_starved(record, peer)
        };
        return peers.iter().any(is_catching_up);
    }

    let stores = peers.iter().filter_map(|peer| view.stores.get(peer.store()));
    peers.len() == view.replicas_max
        && (view.is_heartbeat
            || view.settings.location_labels.is_empty()
            || is_evenly_spread(stores, view.settings.into(), view.location_counts))
}

/// Whether `learner` is the replica that a free voter slot should get.
pub(super) fn is_best_new_voter(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    learner: &Peer,
) -> bool {
    let Some(checker) = RuleChecker::new(view, record) else { return false };
    let is_voter = true;
    let best = checker.choose_replica(&checker.fit, is_voter);
    best.is_ok_and(|replica| replica.store.id() == learner.store())
}

/// Whether a repair has found a store that is worth waiting for.
fn should_wait(refusals: &[StoreRefusal]) -> bool {
    refusals.iter().any(|refusal| {
        refusal.reason.is_temporary() || refusal.reason == FilterReason::WorseLocation
    })
}

/// The inputs for checking one region against its placement rules.
struct RuleChecker<'a> {
    view: &'a ClusterView<'a>,
    record: &'a RegionRecord,
    /// The store of the region's leader.
    leader: StoreId,
    /// The current assignment of replicas to rules.
    fit: RegionFit<'a>,
    /// Whether only the default rule applies.
    is_plain: bool,
}

/// A sequence of role changes that [`RuleChecker::change_roles`] may extend.
struct RoleChain<'a> {
    /// The fit after the changes.
    fit: RegionFit<'a>,
    /// The placement after the changes.
    goal: TargetPlacement,
    /// Whether the last change was a demotion. `None` if the chain is empty.
    ends_in_demotion: Option<bool>,
}

impl<'a> RuleChecker<'a> {
    /// Returns `None` if the region has no leader, without which it cannot be changed.
    fn new(view: &'a ClusterView<'a>, record: &'a RegionRecord) -> Option<RuleChecker<'a>> {
        Some(RuleChecker {
            view,
            record,
            leader: record.leader?.store(),
            fit: view.match_rules(record),
            is_plain: view.has_only_default_rule(record),
        })
    }

    /// Fills a free slot, and falls back to changing roles if no store can be expected to take the replica.
    fn fill_or_change_roles(&self) -> CheckResult {
        let fill_result = self.fill_slots();
        let CheckResult::Blocked(blocked) = &fill_result else { return fill_result };

        // A change of roles may put two voters into one zone, so waiting for a store is better.
        if self.is_plain || should_wait(&blocked.refusals) {
            return fill_result;
        }
        first_actionable([fill_result, self.change_roles()].into_iter())
    }

    /// Fills a free voter slot or, failing that, a free learner slot.
    fn fill_slots(&self) -> CheckResult {
        let voter_rule = self.fit.unsatisfied_rules().find(|rule| rule.is_voting());
        let learner_rule = self.fit.unsatisfied_rules().find(|rule| !rule.is_voting());
        first_actionable(
            voter_rule.into_iter().chain(learner_rule).map(|rule| self.fill_slot(rule)),
        )
    }

    /// Plans to add a replica for an unsatisfied rule, and to remove a voter that this makes redundant.
    fn fill_slot(&self, rule: &Rule) -> CheckResult {
        planted_bug!(DeadReplicaDropped if planted::dead_voter(self).is_some(), return planted::drop_dead_voter(self));

        let replica = match self.choose_replica(&self.fit, rule.is_voting()) {
            Ok(replica) => replica,
            Err(refusals) => {
                return CheckResult::Blocked(BlockedRepair::new(
                    self.describe_fill(rule),
                    refusals,
                ));
            }
        };

        let goal = TargetPlacement::from_region(self.record)
            .with_replica(replica.store.id(), replica.is_voter);
        let new_fit = self.fit.with_replica(replica);

        // With the redundant voter in the same goal the two are swapped, and the number of voters stays constant.
        let is_redundant =
            |peer: &Peer| replica.is_voter && !peer.is_learner() && !self.is_needed_copy(peer);
        let Some(redundant) = self.redundant_peer(&new_fit, is_redundant) else {
            let name = if self.is_plain { "make-up-replica" } else { "add-by-rule" };
            return CheckResult::Schedule(self.plan(name, goal));
        };

        let name = if !self.view.must_leave(self.record, redundant) {
            "move-by-rule"
        } else if self.view.is_dead(self.record, redundant) {
            REPLACE_DOWN
        } else if self.view.must_leave_full_disk(self.record, redundant) {
            REPLACE_FULL
        } else {
            REPLACE_OFFLINE
        };
        CheckResult::Schedule(self.plan(name, goal.without(redundant.store())))
    }

    /// Describes the filling of a slot of `rule`, for a repair that is blocked.
    fn describe_fill(&self, rule: &Rule) -> String {
        let RuleChecker { view, record, fit, .. } = self;
        if !self.is_plain {
            return format!("add a replica for {rule}");
        }

        let voter_count = record.voters().count();
        match self.redundant_peer(fit, |peer| !peer.is_learner()) {
            Some(peer) if voter_count >= view.replicas_max => {
                let state = if view.must_leave_full_disk(record, peer) {
                    "full".to_string()
                } else {
                    view.liveness(peer.store()).to_string().to_lowercase()
                };
                format!("replace {peer} (its store is {state})")
            }
            _ => format!("add a replica to the existing {voter_count}"),
        }
    }

    /// Whether the region has too few voters, and `peer` is one that works or only lacks disk space. Such a voter is
    /// replaced only after the missing ones have been added.
    fn is_needed_copy(&self, peer: &Peer) -> bool {
        let required_count = self.view.rules.voters_at(&self.record.region.start_key);
        let is_worth_keeping = self.view.is_working(self.record, peer)
            || self.view.must_leave_full_disk(self.record, peer);
        self.record.voters().count() < required_count && is_worth_keeping
    }

    /// Returns the best voter or learner for a free slot of `fit`, or why each store was refused.
    fn choose_replica(
        &self,
        fit: &RegionFit<'a>,
        is_voter: bool,
    ) -> Result<FitReplica<'a>, Vec<StoreRefusal>> {
        let RuleChecker { view, record, leader, .. } = *self;
        let check_sender = || {
            check_snapshot_sender(view, record, leader)
                .map_err(|reason| vec![StoreRefusal { store: leader, reason }])
        };

        // Without a learner, any target needs a snapshot. If the leader cannot send one, skip comparing the stores.
        if !record.region.peers.iter().any(Peer::is_learner) {
            check_sender()?;
        }

        // The rules decide the location. Where they do not care, the voters of all rules are kept apart.
        let replaced = self.redundant_peer(fit, |peer| {
            is_voter && !peer.is_learner() && !self.is_needed_copy(peer)
        });
        let location = |new_fit: RegionFit<'_>, store: StoreId| {
            let voters =
                crowding_after(view, record, replaced.map(Peer::store), is_voter.then_some(store));
            (new_fit.crowding(), voters)
        };

        let fillable = fit.fillable_rules();
        let mut candidates = Vec::new();
        for store in view.stores.without_tombstones() {
            view.budget.spend(RULE_FIT_UNITS);
            let replica = FitReplica { store, is_voter };
            let store = store.id();
            candidates.push(match self.fit_with(fit, &fillable, replica) {
                Ok(new_fit) => {
                    let blocked_by = self.check_available(replica).err();
                    Candidate { store, location: Some(location(new_fit, store)), blocked_by }
                }
                Err(reason) => Candidate { store, location: None, blocked_by: Some(reason) },
            });
        }

        let working = replaced.filter(|peer| view.is_working(record, peer));
        let current_location = working
            .and_then(|peer| view.stores.get(peer.store()))
            .map(|store| location(fit.with_replica(FitReplica { store, is_voter }), store.id()));
        let best = choose_store(view, record, &candidates, current_location.as_ref())?;

        // Promoting an existing learner needs no snapshot.
        if fit.replica_on(best).is_none() {
            check_sender()?;
        }
        let store = view.stores.get(best).expect("every candidate is a known store");
        Ok(FitReplica { store, is_voter })
    }

    /// Checks that the store of `replica` can take a replica now, or has a learner to promote.
    fn check_available(&self, replica: FitReplica<'a>) -> Result<(), FilterReason> {
        let Some(learner) = self.record.region.peer_on_store(replica.store.id()) else {
            // The fit has checked the isolation level, without the replicas that must leave.
            check_placement_among(self.view, self.record, replica.store, None, Vec::new)?;
            return check_target_load(self.view, self.record, replica.store);
        };

        check_store_up(self.view, learner.store())?;
        // A learner that is still catching up is acceptable: its promotion waits for the data.
        if self.record.is_peer_down(learner) { Err(FilterReason::Unhealthy) } else { Ok(()) }
    }

    /// Returns the fit with `replica` added, if it fills a slot through one of the `fillable` rules. Its store need not
    /// be available now.
    fn fit_with(
        &self,
        fit: &RegionFit<'a>,
        fillable: &[&Rule],
        replica: FitReplica<'a>,
    ) -> Result<RegionFit<'a>, FilterReason> {
        if !fillable.iter().any(|rule| replica.matches(rule)) {
            return Err(FilterReason::LabelMismatch);
        }

        let existing = self.record.region.peer_on_store(replica.store.id());
        let is_promotable = |peer: &Peer| {
            replica.is_voter && peer.is_learner() && !self.view.is_starved(self.record, peer)
        };
        if existing.is_some_and(|peer| !is_promotable(peer)) {
            // If the store is down or being emptied, that explains better why its replica does not count.
            return match check_store_up(self.view, replica.store.id()) {
                Err(reason) if !reason.is_temporary() => Err(reason),
                _ => Err(FilterReason::HasReplica),
            };
        }

        let new_fit = fit.with_replica(replica);
        // Filling a voter slot is worth vacating a learner slot.
        let fills_slot = new_fit.assigned_count() > fit.assigned_count()
            || new_fit.assigned_voter_count() > self.fit.assigned_voter_count();
        if !fills_slot {
            return Err(FilterReason::HasReplica);
        }

        match new_fit.new_violation(fit, replica.store) {
            Some(location) => Err(FilterReason::Isolation(location)),
            None => Ok(new_fit),
        }
    }

    /// Finds the shortest chain of role changes that fills a slot, by breadth-first search. Each replica takes the slot
    /// that the one before it has left, and a new replica takes the last. One operator runs the whole chain, because a
    /// part of it gains nothing.
    fn change_roles(&self) -> CheckResult {
        let schedule = |goal| CheckResult::Schedule(self.plan("change-role-by-rule", goal));
        let mut chains = VecDeque::from([RoleChain {
            fit: self.fit.clone(),
            goal: TargetPlacement::from_region(self.record),
            ends_in_demotion: None,
        }]);
        let mut visited = BTreeSet::new();

        while let Some(RoleChain { fit, goal, ends_in_demotion }) = chains.pop_front() {
            let fillable = fit.fillable_rules();
            for replica in self.fit.replicas() {
                // Demotions and promotions alternate, so that no vote is lost.
                if ends_in_demotion == Some(replica.is_voter) {
                    continue;
                }

                let store = replica.store.id();
                let changed = FitReplica { is_voter: !replica.is_voter, ..*replica };
                if visited.contains(&store) || !fillable.iter().any(|rule| changed.matches(rule)) {
                    continue;
                }
                let Some((peer, new_fit)) = self.with_role(&fit, changed) else { continue };
                visited.insert(store);

                if new_fit.assigned_count() > self.fit.assigned_count() {
                    // There is no standalone demotion step: remove the voter now, and add a learner later.
                    if ends_in_demotion.is_none() && !changed.is_voter && self.can_remove(peer) {
                        return schedule(goal.without(store));
                    }
                    continue;
                }

                // The change has only moved the free slot. Fill that with a new replica, or else extend the chain.
                let goal = goal.clone().with_replica(store, changed.is_voter);
                match self.choose_replica(&new_fit, replica.is_voter) {
                    Ok(last) => return schedule(goal.with_replica(last.store.id(), last.is_voter)),
                    Err(_) => chains.push_back(RoleChain {
                        fit: new_fit,
                        goal,
                        ends_in_demotion: Some(replica.is_voter),
                    }),
                }
            }
        }
        CheckResult::Healthy
    }

    /// The peer and the resulting fit, if a replica can switch its role now.
    fn with_role(
        &self,
        fit: &RegionFit<'a>,
        changed: FitReplica<'a>,
    ) -> Option<(&'a Peer, RegionFit<'a>)> {
        let store = changed.store.id();
        let new_fit = fit.with_replica(changed);
        let peer = self.record.region.peer_on_store(store)?;
        let is_ready = self.record.is_peer_healthy(peer) && self.view.is_up(store);
        if !is_ready || new_fit.new_violation(fit, changed.store).is_some() {
            return None;
        }
        Some((peer, new_fit))
    }

    /// Plans a leader transfer if the rules prefer another voter to the current leader.
    fn fix_leader(&self) -> CheckResult {
        // The default rule prefers no voter. A leader that must leave hands over when it is replaced.
        if self.is_plain {
            return CheckResult::Healthy;
        }

        let current_preference = self.fit.leader_preference(self.leader);
        let mut refusals = Vec::new();
        let mut eligible = Vec::new();
        for peer in self.record.voters().filter(|peer| peer.store() != self.leader) {
            let store = peer.store();
            let preference = self.fit.leader_preference(peer.store());
            if preference <= current_preference {
                continue;
            }
            match check_leader_target(self.view, self.record, peer) {
                Ok(()) => eligible.push((preference, self.view.leader_score(store, 0), store)),
                Err(reason) => refusals.push(StoreRefusal { store, reason }),
            }
        }

        // The strongest preference wins, and then the lowest leader score.
        let best = eligible.into_iter().min_by(
            |(preference_a, score_a, _), (preference_b, score_b, _)| {
                preference_b.cmp(preference_a).then(score_a.total_cmp(score_b))
            },
        );
        match best {
            Some((_, _, transferee)) => CheckResult::Schedule(self.plan(
                "lead-by-rule",
                TargetPlacement::from_region(self.record).with_leader(transferee),
            )),
            None if refusals.is_empty() => CheckResult::Healthy,
            None => CheckResult::Blocked(BlockedRepair::new(
                "move the leader to where the rules require",
                refusals,
            )),
        }
    }

    /// Plans to remove a replica that no rule needs.
    fn remove_orphan(&self) -> CheckResult {
        if self.record.region.peers.len() == self.fit.assigned_count() {
            return CheckResult::Healthy;
        }
        let Some(peer) = self.redundant_peer(&self.fit, |peer| self.can_remove(peer)) else {
            return CheckResult::Healthy;
        };

        if let Some(result) = self.removal_alternative(peer) {
            return result;
        }
        if self.is_worth_waiting_for(peer) {
            return CheckResult::Blocked(BlockedRepair::by_store(
                "remove a replica",
                peer.store(),
                FilterReason::Unhealthy,
            ));
        }

        let name = match (self.is_plain, peer.is_learner()) {
            (false, _) => "remove-by-rule",
            (true, false) => "remove-extra-replica",
            (true, true) => "remove-extra-learner",
        };
        let goal = TargetPlacement::from_region(self.record).without(peer.store());
        planted_bug!(TwoRemovals if !peer.is_learner(), let goal = planted::remove_another(self, goal, peer));
        CheckResult::Schedule(self.plan(name, goal))
    }

    /// Replaces a surplus voter on a store that is being emptied, if the spread depends on it and another store can
    /// keep its location. The next check then removes a crowded voter.
    fn removal_alternative(&self, peer: &Peer) -> Option<CheckResult> {
        let RuleChecker { view, record, fit, .. } = self;
        if peer.is_learner() || !view.must_leave(record, peer) || !view.is_working(record, peer) {
            return None;
        }

        let crowding_without =
            |voter: &Peer| crowding_after(view, record, Some(voter.store()), None);
        let crowded = record
            .voters()
            .filter(|other| crowding_without(other) < crowding_without(peer))
            .min_by_key(|other| crowding_without(other))?;
        let moved_to = |store| crowding_after(view, record, Some(peer.store()), Some(store));
        let keeps_location = |store| moved_to(store) <= moved_to(peer.store());

        let is_voter = true;
        match self.choose_replica(&fit.without(crowded.store()), is_voter) {
            Ok(replica) if keeps_location(replica.store.id()) => {
                let goal = TargetPlacement::from_region(record)
                    .with_move(peer.store(), replica.store.id());
                Some(CheckResult::Schedule(self.plan(REPLACE_OFFLINE, goal)))
            }
            Err(refusals) if should_wait(&refusals) => {
                Some(CheckResult::Blocked(BlockedRepair::new(format!("replace {peer}"), refusals)))
            }
            _ => None,
        }
    }

    /// Whether `peer` is an unhealthy voter that may recover, and removing another would spread the rest better.
    fn is_worth_waiting_for(&self, peer: &Peer) -> bool {
        let RuleChecker { view, record, fit, .. } = self;
        if peer.is_learner() || record.is_peer_healthy(peer) || view.must_leave(record, peer) {
            return false;
        }

        let removal_cost = |voter: &Peer| {
            let remaining = fit.without(voter.store());
            (
                Reverse(remaining.assigned_count()),
                remaining.crowding(),
                crowding_after(view, record, Some(voter.store()), None),
            )
        };
        record.voters().any(|other| removal_cost(other) < removal_cost(peer))
    }

    /// Whether a replica may be removed without replacement. See the module's invariant.
    fn can_remove(&self, peer: &Peer) -> bool {
        let RuleChecker { view, record, leader, fit, .. } = self;
        // While a voter slot is free, even a misplaced replica is a copy that the region needs.
        if fit.unsatisfied_rules().any(Rule::is_voting) {
            return false;
        }
        if peer.is_learner() {
            return !view.is_manual_learner(record, peer);
        }

        let has_transferee =
            || transferee_candidates(view, record).iter().any(|store| store != leader);
        // Removing a healthy voter beside an unhealthy one could cost the quorum.
        let keeps_majority = !record.is_peer_healthy(peer)
            || record.voters().all(|voter| record.is_peer_healthy(voter));
        keeps_majority && (peer.store() != *leader || has_transferee())
    }

    /// Returns the least valuable of the removable replicas that `fit` can lose without vacating a slot.
    fn redundant_peer(
        &self,
        fit: &RegionFit<'a>,
        is_removable: impl Fn(&Peer) -> bool,
    ) -> Option<&'a Peer> {
        let RuleChecker { view, record, leader, .. } = self;
        let ranked =
            record.region.peers.iter().filter(|peer| is_removable(peer)).filter_map(|peer| {
                let remaining = fit.without(peer.store());
                if remaining.assigned_count() != fit.assigned_count() {
                    return None;
                }

                let stays = !view.must_leave(record, peer);
                let crowding =
                    (remaining.crowding(), crowding_after(view, record, Some(peer.store()), None));
                let value =
                    (stays, record.is_peer_healthy(peer), crowding, peer.store() == *leader);
                let score = view.region_score(peer.store(), 0);
                Some((value, score, peer))
            });

        // Among replicas of equal value, choose the one on the fullest store, and then the newest.
        let (_, _, peer) = ranked.min_by(|(value_a, score_a, a), (value_b, score_b, b)| {
            value_a.cmp(value_b).then(score_b.total_cmp(score_a)).then(b.id.cmp(&a.id))
        })?;
        Some(peer)
    }

    /// Plans the replica move that reduces crowding the most.
    fn improve_location(&self) -> CheckResult {
        // This move is optional, so it counts as balancing and leaves reserved slots to repairs.
        let view = &ClusterView { is_balancing: true, ..*self.view };
        if view.is_heartbeat || !is_fully_replicated(view, self.record, None) {
            return CheckResult::Healthy;
        }

        let is_possible = |(from, to): &(StoreId, &StoreRecord)| {
            check_snapshot_sender(view, self.record, self.leader).is_ok()
                && check_replica_target(view, self.record, to, Some(*from)).is_ok()
        };
        let moves = self.better_location_moves().into_iter().filter(is_possible);
        let ranked =
            moves.map(|(from, to)| (self.fit.with_move(from, to).crowding(), from, to.id()));

        // Among moves of equal gain, choose the emptiest target, and then the fullest source.
        let by_score = |a, b| view.region_score(a, 0).total_cmp(&view.region_score(b, 0));
        let best = ranked.min_by(|(crowding_a, from_a, to_a), (crowding_b, from_b, to_b)| {
            let by_source = by_score(*from_b, *from_a).then(from_b.cmp(from_a));
            crowding_a.cmp(crowding_b).then(by_score(*to_a, *to_b)).then(by_source)
        });

        // Only a strict gain counts, so that these moves end.
        if let Some((crowding, from, to)) = best
            && crowding < self.fit.crowding()
        {
            let plan = self.plan(
                "move-to-better-place",
                TargetPlacement::from_region(self.record).with_move(from, to),
            );
            return CheckResult::Schedule(Plan {
                kind: OperatorKind::Region,
                priority: Priority::Balance,
                ..plan
            });
        }

        // Crowding alone is acceptable. Only a violated isolation level is reported as blocked.
        let Some((store, location)) = self.fit.violations().pop() else {
            return CheckResult::Healthy;
        };
        let action = format!("move the replica on {store} out of {location}");
        let targets = view.stores.without_tombstones();
        let refusals = targets.filter_map(|target| {
            let reason = check_replica_target(view, self.record, target, Some(store)).err()?;
            Some(StoreRefusal { store: target.id(), reason })
        });
        let sender_refusal = check_snapshot_sender(view, self.record, self.leader)
            .err()
            .map(|reason| StoreRefusal { store: self.leader, reason });
        CheckResult::Blocked(BlockedRepair::new(action, refusals.chain(sender_refusal).collect()))
    }

    /// Returns the moves, as source and target, after which a replica would have fewer others of its rule nearby.
    fn better_location_moves(&self) -> Vec<(StoreId, &'a StoreRecord)> {
        let mut moves = Vec::new();
        for (rule, stores) in self.fit.assignments() {
            for from in &stores {
                let crowding = Crowding::new(from, &stores, rule.into());
                if crowding.is_zero() {
                    continue;
                }

                let others: Vec<_> =
                    stores.iter().copied().filter(|store| store.id() != from.id()).collect();
                self.view.budget.spend(self.view.stores.iter().count());
                let matching = self.view.stores.iter().filter(|to| rule.matches_store(to));
                let targets =
                    matching.filter(|to| Crowding::new(to, &others, rule.into()) < crowding);
                moves.extend(targets.map(|to| (from.id(), to)));
            }
        }
        moves
    }

    /// Builds the plan of a repair that reaches `goal`.
    fn plan(&self, name: &'static str, goal: TargetPlacement) -> Plan {
        let task = OperatorTask::Placement(
            goal.with_transferees(transferee_candidates(self.view, self.record)),
        );
        Plan::new(self.record.id(), name, OperatorKind::Replica, task)
    }
}
