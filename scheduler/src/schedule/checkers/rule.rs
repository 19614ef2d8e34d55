//! Checks a region against its placement rules ([`crate::schedule::rules`]). Replicas that are dead, or on a store that
//! is being emptied, serve no rule. The first possible action wins:
//!
//! 1. *Split* a region that spans different rules. Nothing else is done until then.
//! 2. *Fill* a free slot, voters first, with an existing learner or on the best store. If that makes a voter redundant,
//!    the new one replaces it. It waits for the stores of the best location ([`crate::schedule::spread`]).
//! 3. *Change roles*, if the only stores for a slot have replicas of the other kind.
//! 4. *Transfer leadership* to the replica with the best claim.
//! 5. *Remove* a replica that no rule needs.
//! 6. *Spread* the replicas of a rule by its location labels. Only the patrol checks this.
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

use super::replica::{
    REPLACE_DOWN, REPLACE_FULL, REPLACE_OFFLINE, is_fully_replicated, transferee_candidates,
};
use super::{BlockedRepair, CheckResult, first_actionable};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    FilterReason, StoreRefusal, check_leader_target, check_replica_target, check_snapshot_sender,
    check_store_up,
};
use crate::schedule::location::Crowding;
use crate::schedule::operator::{
    OperatorKind, OperatorTask, Plan, Priority, Step, TargetPlacement,
};
use crate::schedule::rules::{FitReplica, RegionFit, Rule};
use crate::schedule::spread::{Candidate, choose_store, crowding_after};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

/// Keys of one split; the last part is split again if there are more.
const SPLIT_KEYS_MAX: usize = 64;

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let (Some(fit), Some(leader)) = (view.fit(record), record.leader) else {
        return CheckResult::Healthy;
    };
    let boundaries = view.rules.boundaries(record.region.bounds());
    let keys: Vec<_> =
        boundaries.filter(|key| !is_reserved(key)).take(SPLIT_KEYS_MAX).cloned().collect();
    // The fit is that of the start key's rules, which are wrong for the rest of such a region.
    if !keys.is_empty() {
        let task = OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys });
        let name = "split-by-rule";
        let kind = OperatorKind::Split;
        let priority = Priority::Repair;
        return CheckResult::Schedule(Plan { region: record.id(), name, kind, priority, task });
    }
    let case = RuleChecker { view, record, leader: leader.store(), fit };
    let steps = [
        RuleChecker::fill_or_change_roles,
        RuleChecker::fix_leader,
        RuleChecker::remove_orphan,
        RuleChecker::improve_location,
    ];
    first_actionable(steps.iter().map(|step| step(&case)))
}

/// Whether a repair has found a store that is worth waiting for.
fn should_wait(refusals: &[StoreRefusal]) -> bool {
    refusals.iter().any(|refusal| {
        refusal.reason.is_temporary() || refusal.reason == FilterReason::WorseLocation
    })
}

/// One region under its rules.
struct RuleChecker<'a> {
    view: &'a ClusterView<'a>,
    record: &'a RegionRecord,
    leader: StoreId,
    fit: RegionFit<'a>,
}

impl<'a> RuleChecker<'a> {
    fn fill_or_change_roles(&self) -> CheckResult {
        let filled = self.fill_slots();
        let CheckResult::Blocked(blocked) = &filled else { return filled };

        // A change of roles may put two voters into one zone, so it is no way around a wait for a store.
        if should_wait(&blocked.refusals) {
            return filled;
        }
        first_actionable([filled, self.change_roles()].into_iter())
    }

    fn fill_slots(&self) -> CheckResult {
        let lacking = |votes| self.fit.unsatisfied_rules().find(|rule| rule.is_voting() == votes);
        first_actionable([true, false].into_iter().filter_map(lacking).map(|it| self.fill_slot(it)))
    }

    fn fill_slot(&self, rule: &Rule) -> CheckResult {
        let new = match self.choose_replica(&self.fit, rule.is_voting()) {
            Ok(new) => new,
            Err(refusals) => {
                return CheckResult::Blocked(BlockedRepair::new(
                    format!("add a replica for {rule}"),
                    refusals,
                ));
            }
        };
        let goal =
            TargetPlacement::from_region(self.record).with_replica(new.store.id(), new.is_voter);
        let after = self.fit.with_replica(new);
        // With the redundant voter in the same goal the two are swapped, and the number of voters stays constant.
        let is_redundant =
            |peer: &Peer| new.is_voter && !peer.is_learner() && !self.is_needed_copy(peer);
        let Some(old) = self.redundant_peer(&after, is_redundant) else {
            return CheckResult::Schedule(self.plan("add-by-rule", goal));
        };
        let name = match self.view.must_leave(self.record, old) {
            true if self.view.is_dead(self.record, old) => REPLACE_DOWN,
            true if self.view.must_leave_full_disk(self.record, old) => REPLACE_FULL,
            true => REPLACE_OFFLINE,
            false => "move-by-rule",
        };
        CheckResult::Schedule(self.plan(name, goal.without(old.store())))
    }

    /// Whether `peer` is a working voter of a region with too few. It is replaced after the others are added.
    fn is_needed_copy(&self, peer: &Peer) -> bool {
        let rules = self.view.rules.for_key(&self.record.region.start_key);
        let wanted: usize =
            rules.filter(|rule| rule.is_voting()).map(|rule| rule.count as usize).sum();
        self.record.voters().count() < wanted && self.view.is_working(self.record, peer)
    }

    /// The best voter or learner for a free slot of `fit`, or why no store will do.
    fn choose_replica(
        &self,
        fit: &RegionFit<'a>,
        is_voter: bool,
    ) -> Result<FitReplica<'a>, Vec<StoreRefusal>> {
        let RuleChecker { view, record, leader, .. } = *self;
        // The rules decide the location. Where they do not care, the voters of all rules are kept apart.
        let replaced = self.redundant_peer(fit, |peer| {
            is_voter && !peer.is_learner() && !self.is_needed_copy(peer)
        });
        let location = |after: RegionFit<'_>, store: StoreId| {
            let voters =
                crowding_after(view, record, replaced.map(Peer::store), is_voter.then_some(store));
            (after.crowding(), voters)
        };

        let open = fit.fillable_rules();
        let mut candidates = Vec::new();
        for store in view.stores.iter().filter(|store| !store.is_tombstone()) {
            let new = FitReplica { store, is_voter };
            let store = store.id();
            candidates.push(match self.fit_with(fit, &open, new) {
                Ok(after) => {
                    let blocked_by = self.check_available(new).err();
                    Candidate { store, location: Some(location(after, store)), blocked_by }
                }
                Err(reason) => Candidate { store, location: None, blocked_by: Some(reason) },
            });
        }

        let working = replaced.filter(|peer| view.is_working(record, peer));
        let present = working
            .and_then(|peer| view.stores.get(peer.store()))
            .map(|store| location(fit.with_replica(FitReplica { store, is_voter }), store.id()));
        let best = choose_store(view, record, &candidates, present.as_ref())?;

        if fit.replica_on(best).is_none() {
            check_snapshot_sender(view, record, leader)
                .map_err(|reason| vec![StoreRefusal { store: leader, reason }])?;
        }
        Ok(FitReplica { store: view.stores.get(best).expect("it was a candidate"), is_voter })
    }

    /// Checks that the store of `new` can take a replica now, or has a learner to promote.
    fn check_available(&self, new: FitReplica<'a>) -> Result<(), FilterReason> {
        let Some(learner) = self.record.region.peer_on_store(new.store.id()) else {
            return check_replica_target(self.view, self.record, new.store, None);
        };

        check_store_up(self.view, learner.store())?;
        // A learner that is still catching up will do: its promotion waits for the data.
        if self.record.is_peer_down(learner) { Err(FilterReason::Unhealthy) } else { Ok(()) }
    }

    /// Returns the fit with `new` added, if it fills a slot of the `fillable_rules` rules. Its store need not be ready.
    fn fit_with(
        &self,
        fit: &RegionFit<'a>,
        open: &[&Rule],
        new: FitReplica<'a>,
    ) -> Result<RegionFit<'a>, FilterReason> {
        if !open.iter().any(|rule| new.matches(rule)) {
            return Err(FilterReason::LabelMismatch);
        }
        let existing = self.record.region.peer_on_store(new.store.id());
        if existing.is_some_and(|peer| !(new.is_voter && peer.is_learner())) {
            // If the store is down or being emptied, that explains better why its replica does not count.
            let state = check_store_up(self.view, new.store.id()).err();
            return Err(state
                .filter(|reason| !reason.is_temporary())
                .unwrap_or(FilterReason::HasReplica));
        }

        let after = fit.with_replica(new);
        // Filling a voter slot is worth vacating a learner slot.
        let gains = after.assigned_count() > fit.assigned_count()
            || after.assigned_voter_count() > self.fit.assigned_voter_count();
        match after.new_violation(fit, new.store) {
            _ if !gains => Err(FilterReason::HasReplica),
            Some(place) => Err(FilterReason::Isolation(place)),
            None => Ok(after),
        }
    }

    /// Finds the shortest chain of role changes that fills a slot. Each replica takes the slot that the one before it
    /// has left, and a recruit takes the last. One operator does it all, because a part of a chain gains nothing.
    fn change_roles(&self) -> CheckResult {
        let start = |goal| CheckResult::Schedule(self.plan("change-role-by-rule", goal));
        let mut chains =
            VecDeque::from([(self.fit.clone(), TargetPlacement::from_region(self.record), None)]);
        let mut tried = BTreeSet::new();
        while let Some((fit, goal, vacated)) = chains.pop_front() {
            let open = fit.fillable_rules();
            // Demotions and promotions alternate, so that no vote is lost.
            for replica in self.fit.replicas().iter().filter(|it| Some(it.is_voter) != vacated) {
                let store = replica.store.id();
                let changed = FitReplica { is_voter: !replica.is_voter, ..*replica };
                if tried.contains(&store) || !open.iter().any(|rule| changed.matches(rule)) {
                    continue;
                }
                let Some((peer, after)) = self.with_role(&fit, changed) else { continue };
                tried.insert(store);
                if after.assigned_count() > self.fit.assigned_count() {
                    // There is no standalone demotion step: remove the voter now, and add a learner later.
                    if vacated.is_none() && !changed.is_voter && self.can_remove(peer) {
                        return start(goal.without(store));
                    }
                    continue;
                }
                let goal = goal.clone().with_replica(store, changed.is_voter);
                match self.choose_replica(&after, replica.is_voter) {
                    Ok(last) => return start(goal.with_replica(last.store.id(), last.is_voter)),
                    Err(_) => chains.push_back((after, goal, Some(replica.is_voter))),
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
        let after = fit.with_replica(changed);
        let peer = self.record.region.peer_on_store(store)?;
        let is_ready = self.record.is_peer_healthy(peer) && self.view.is_up(store);
        (is_ready && after.new_violation(fit, changed.store).is_none()).then_some((peer, after))
    }

    fn fix_leader(&self) -> CheckResult {
        let own = self.fit.leader_preference(self.leader);
        let mut refusals = Vec::new();
        let mut able = Vec::new();
        for peer in self.record.voters().filter(|peer| peer.store() != self.leader) {
            let store = peer.store();
            let claim = self.fit.leader_preference(peer.store());
            if claim <= own {
                continue;
            }
            match check_leader_target(self.view, self.record, peer) {
                Ok(()) => able.push((claim, self.view.leader_score(store, 0), store)),
                Err(reason) => refusals.push(StoreRefusal { store, reason }),
            }
        }
        match able.into_iter().min_by(|a, b| b.0.cmp(&a.0).then(a.1.total_cmp(&b.1))) {
            Some((_, _, heir)) => {
                CheckResult::Schedule(self.plan(
                    "lead-by-rule",
                    TargetPlacement::from_region(self.record).with_leader(heir),
                ))
            }
            None if refusals.is_empty() => CheckResult::Healthy,
            None => CheckResult::Blocked(BlockedRepair::new(
                "move the leader to where the rules require",
                refusals,
            )),
        }
    }

    fn remove_orphan(&self) -> CheckResult {
        if self.record.region.peers.len() == self.fit.assigned_count() {
            return CheckResult::Healthy;
        }
        let Some(peer) = self.redundant_peer(&self.fit, |peer| self.can_remove(peer)) else {
            return CheckResult::Healthy;
        };
        if let Some(verdict) = self.removal_alternative(peer) {
            return verdict;
        }
        if self.is_worth_waiting_for(peer) {
            return CheckResult::Blocked(BlockedRepair::by_store(
                "remove a replica",
                peer.store(),
                FilterReason::Unhealthy,
            ));
        }
        CheckResult::Schedule(self.plan(
            "remove-by-rule",
            TargetPlacement::from_region(self.record).without(peer.store()),
        ))
    }

    /// Replaces a surplus voter on a store that is being emptied, if the spread depends on it and another store can
    /// keep its location. The next check then removes a crowded voter.
    fn removal_alternative(&self, peer: &Peer) -> Option<CheckResult> {
        let RuleChecker { view, record, fit, .. } = self;
        if peer.is_learner() || !view.must_leave(record, peer) || !view.is_working(record, peer) {
            return None;
        }

        let without = |voter: &Peer| crowding_after(view, record, Some(voter.store()), None);
        let crowded = record
            .voters()
            .filter(|other| without(other) < without(peer))
            .min_by_key(|other| without(other))?;
        let moved_to = |store| crowding_after(view, record, Some(peer.store()), Some(store));
        let keeps_location = |store| moved_to(store) <= moved_to(peer.store());

        match self.choose_replica(&fit.without(crowded.store()), true) {
            Ok(new) => keeps_location(new.store.id()).then(|| {
                let goal =
                    TargetPlacement::from_region(record).with_move(peer.store(), new.store.id());
                CheckResult::Schedule(self.plan(REPLACE_OFFLINE, goal))
            }),
            Err(refusals) => should_wait(&refusals).then(|| {
                CheckResult::Blocked(BlockedRepair::new(format!("replace {peer}"), refusals))
            }),
        }
    }

    /// Whether `peer` is an unhealthy voter that may recover, and removing another would spread the rest better.
    fn is_worth_waiting_for(&self, peer: &Peer) -> bool {
        let RuleChecker { view, record, fit, .. } = self;
        if peer.is_learner() || record.is_peer_healthy(peer) || view.must_leave(record, peer) {
            return false;
        }

        let without = |voter: &Peer| {
            let rest = fit.without(voter.store());
            (
                Reverse(rest.assigned_count()),
                rest.crowding(),
                crowding_after(view, record, Some(voter.store()), None),
            )
        };
        record.voters().any(|other| without(other) < without(peer))
    }

    /// Whether a replica may be removed without replacement. See the module's invariant.
    fn can_remove(&self, peer: &Peer) -> bool {
        let RuleChecker { view, record, leader, fit } = self;
        // While a voter slot is free, even a misplaced replica is a copy that the region needs.
        if fit.unsatisfied_rules().any(Rule::is_voting) {
            return false;
        }
        if peer.is_learner() {
            return !view.is_manual_learner(record, peer);
        }
        let has_heir = || transferee_candidates(view, record).iter().any(|heir| heir != leader);
        // Removing a healthy voter beside an unhealthy one could cost the quorum.
        let keeps_majority =
            !record.is_peer_healthy(peer) || record.voters().all(|it| record.is_peer_healthy(it));
        keeps_majority && (peer.store() != *leader || has_heir())
    }

    /// The least valuable of the replicas that `fit` can do without.
    fn redundant_peer(
        &self,
        fit: &RegionFit<'a>,
        may_go: impl Fn(&Peer) -> bool,
    ) -> Option<&'a Peer> {
        let RuleChecker { view, record, leader, .. } = self;
        let ranked = record.region.peers.iter().filter(|peer| may_go(peer)).filter_map(|peer| {
            let rest = fit.without(peer.store());
            let stays = !view.must_leave(record, peer);
            let spread = (rest.crowding(), crowding_after(view, record, Some(peer.store()), None));
            let worth = (stays, record.is_peer_healthy(peer), spread, peer.store() == *leader);
            let score = view.region_score(peer.store(), 0);
            (rest.assigned_count() == fit.assigned_count()).then_some((worth, score, peer))
        });
        ranked.min_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1))).map(|(_, _, peer)| peer)
    }

    fn improve_location(&self) -> CheckResult {
        let view = &ClusterView { is_balancing: true, ..*self.view };
        if view.is_heartbeat || !is_fully_replicated(view, self.record, None) {
            return CheckResult::Healthy;
        }
        let is_possible = |(from, to): &(StoreId, &StoreRecord)| {
            check_snapshot_sender(view, self.record, self.leader).is_ok()
                && check_replica_target(view, self.record, to, Some(*from)).is_ok()
        };
        let judged =
            self.better_location_moves().into_iter().filter(is_possible).map(|(from, to)| {
                (
                    self.fit.with_move(from, to).crowding(),
                    view.region_score(to.id(), 0),
                    from,
                    to.id(),
                )
            });
        let best = judged.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        // Only a strict gain counts, so that these moves end.
        if let Some((_, _, from, to)) = best.filter(|best| best.0 < self.fit.crowding()) {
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
        self.fit.violations().pop().map_or(CheckResult::Healthy, |(store, place)| {
            let wish = format!("move the replica on {store} out of {place}");
            CheckResult::Blocked(BlockedRepair::new(wish, Vec::new()))
        })
    }

    /// Moves after which a replica would have fewer others of its rule close to it.
    fn better_location_moves(&self) -> Vec<(StoreId, &'a StoreRecord)> {
        let mut moves = Vec::new();
        for (rule, stores) in self.fit.assignments() {
            for from in &stores {
                let now = Crowding::new(from, &stores, rule.into());
                if now.is_zero() {
                    continue;
                }
                let rest: Vec<_> =
                    stores.iter().copied().filter(|it| it.id() != from.id()).collect();
                let admitted = self.view.stores.iter().filter(|to| rule.matches_store(to));
                let better = admitted.filter(|to| Crowding::new(to, &rest, rule.into()) < now);
                moves.extend(better.map(|to| (from.id(), to)));
            }
        }
        moves
    }

    fn plan(&self, name: &'static str, goal: TargetPlacement) -> Plan {
        let task = OperatorTask::Placement(
            goal.with_transferees(transferee_candidates(self.view, self.record)),
        );
        Plan {
            region: self.record.id(),
            name,
            kind: OperatorKind::Replica,
            priority: Priority::Repair,
            task,
        }
    }
}
