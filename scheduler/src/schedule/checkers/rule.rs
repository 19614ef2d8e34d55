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

use super::replica::{REPLACE_DOWN, REPLACE_FULL, REPLACE_OFFLINE, heirs, is_whole};
use super::{Blocked, Verdict, first_to_do};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    Reason, Refusal, leader_target, replica_target, snapshot_sender, stays,
};
use crate::schedule::location::Crowding;
use crate::schedule::operator::{Goal, Kind, Plan, Priority, Step, Task};
use crate::schedule::rules::{Fit, Replica, Rule};
use crate::schedule::spread::{Candidate, choose_store, crowding_after};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

/// Keys of one split; the last part is split again if there are more.
const SPLIT_KEYS_MAX: usize = 64;

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> Verdict {
    let (Some(fit), Some(leader)) = (view.fit(record), record.leader) else {
        return Verdict::Well;
    };
    let boundaries = view.rules.boundaries(record.region.bounds());
    let keys: Vec<_> =
        boundaries.filter(|key| !is_reserved(key)).take(SPLIT_KEYS_MAX).cloned().collect();
    // The fit is that of the start key's rules, which are wrong for the rest of such a region.
    if !keys.is_empty() {
        let task = Task::Do(Step::Split { policy: CheckPolicy::Usekey, keys });
        let (name, kind, priority) = ("split-by-rule", Kind::Split, Priority::Repair);
        return Verdict::Do(Plan { region: record.id(), name, kind, priority, task });
    }
    let case = Case { view, record, leader: leader.store(), fit };
    let steps = [Case::fill_or_change_roles, Case::hand_over, Case::remove, Case::spread];
    first_to_do(steps.iter().map(|step| step(&case)))
}

/// Whether a repair has found a store that is worth waiting for.
fn is_waiting(refusals: &[Refusal]) -> bool {
    refusals
        .iter()
        .any(|refusal| refusal.reason.is_temporary() || refusal.reason == Reason::WorseLocation)
}

/// One region under its rules.
struct Case<'a> {
    view: &'a ClusterView<'a>,
    record: &'a RegionRecord,
    leader: StoreId,
    fit: Fit<'a>,
}

impl<'a> Case<'a> {
    fn fill_or_change_roles(&self) -> Verdict {
        let filled = self.fill();
        let Verdict::Stuck(blocked) = &filled else { return filled };

        // A change of roles may put two voters into one zone, so it is no way around a wait for a store.
        if is_waiting(&blocked.refusals) {
            return filled;
        }
        first_to_do([filled, self.change_roles()].into_iter())
    }

    fn fill(&self) -> Verdict {
        let lacking = |votes| self.fit.lacking().find(|rule| rule.votes() == votes);
        first_to_do([true, false].into_iter().filter_map(lacking).map(|it| self.fill_slot(it)))
    }

    fn fill_slot(&self, rule: &Rule) -> Verdict {
        let new = match self.recruit(&self.fit, rule.votes()) {
            Ok(new) => new,
            Err(refusals) => {
                return Verdict::Stuck(Blocked::new(format!("add a replica for {rule}"), refusals));
            }
        };
        let goal = Goal::unchanged(self.record).with(new.store.id(), new.votes);
        let after = self.fit.with(new);
        // With the redundant voter in the same goal the two are swapped, and the number of voters stays constant.
        let is_redundant =
            |peer: &Peer| new.votes && !peer.is_learner() && !self.is_needed_copy(peer);
        let Some(old) = self.spare(&after, is_redundant) else {
            return Verdict::Do(self.plan("add-by-rule", goal));
        };
        let name = match self.view.must_leave(self.record, old) {
            true if self.view.is_dead(self.record, old) => REPLACE_DOWN,
            true if self.view.must_leave_full_disk(self.record, old) => REPLACE_FULL,
            true => REPLACE_OFFLINE,
            false => "move-by-rule",
        };
        Verdict::Do(self.plan(name, goal.without(old.store())))
    }

    /// Whether `peer` is a working voter of a region with too few. It is replaced after the others are added.
    fn is_needed_copy(&self, peer: &Peer) -> bool {
        let rules = self.view.rules.at(&self.record.region.start_key);
        let wanted: usize = rules.filter(|rule| rule.votes()).map(|rule| rule.count as usize).sum();
        self.record.voters().count() < wanted && self.view.is_working(self.record, peer)
    }

    /// The best voter or learner for a free slot of `fit`, or why no store will do.
    fn recruit(&self, fit: &Fit<'a>, votes: bool) -> Result<Replica<'a>, Vec<Refusal>> {
        let Case { view, record, leader, .. } = *self;
        // The rules decide the location. Where they do not care, the voters of all rules are kept apart.
        let replaced =
            self.spare(fit, |peer| votes && !peer.is_learner() && !self.is_needed_copy(peer));
        let location = |after: Fit<'_>, store: StoreId| {
            let voters =
                crowding_after(view, record, replaced.map(Peer::store), votes.then_some(store));
            (after.closeness(), voters)
        };

        let open = fit.open();
        let mut candidates = Vec::new();
        for store in view.stores.iter().filter(|store| !store.is_tombstone()) {
            let new = Replica { store, votes };
            let store = store.id();
            candidates.push(match self.fit_with(fit, &open, new) {
                Ok(after) => {
                    let obstacle = self.takes_now(new).err();
                    Candidate { store, location: Some(location(after, store)), obstacle }
                }
                Err(reason) => Candidate { store, location: None, obstacle: Some(reason) },
            });
        }

        let working = replaced.filter(|peer| view.is_working(record, peer));
        let present = working
            .and_then(|peer| view.stores.get(peer.store()))
            .map(|store| location(fit.with(Replica { store, votes }), store.id()));
        let best = choose_store(view, record, &candidates, present.as_ref())?;

        if fit.on(best).is_none() {
            snapshot_sender(view, record, leader)
                .map_err(|reason| vec![Refusal { store: leader, reason }])?;
        }
        Ok(Replica { store: view.stores.get(best).expect("it was a candidate"), votes })
    }

    /// Checks that the store of `new` can take a replica now, or has a learner to promote.
    fn takes_now(&self, new: Replica<'a>) -> Result<(), Reason> {
        let Some(learner) = self.record.region.peer_on_store(new.store.id()) else {
            return replica_target(self.view, self.record, new.store, None);
        };

        stays(self.view, learner.store())?;
        // A learner that is still catching up will do: its promotion waits for the data.
        if self.record.is_silent(learner) { Err(Reason::Unwell) } else { Ok(()) }
    }

    /// Returns the fit with `new` added, if it fills a slot of the `open` rules. Its store need not be ready.
    fn fit_with(&self, fit: &Fit<'a>, open: &[&Rule], new: Replica<'a>) -> Result<Fit<'a>, Reason> {
        if !open.iter().any(|rule| new.suits(rule)) {
            return Err(Reason::Labels);
        }
        let existing = self.record.region.peer_on_store(new.store.id());
        if existing.is_some_and(|peer| !(new.votes && peer.is_learner())) {
            // If the store is down or being emptied, that explains better why its replica does not count.
            let state = stays(self.view, new.store.id()).err();
            return Err(state
                .filter(|reason| !reason.is_temporary())
                .unwrap_or(Reason::HasReplica));
        }

        let after = fit.with(new);
        // Filling a voter slot is worth vacating a learner slot.
        let gains = after.assigned() > fit.assigned()
            || after.assigned_voters() > self.fit.assigned_voters();
        match after.new_breach(fit, new.store) {
            _ if !gains => Err(Reason::HasReplica),
            Some(place) => Err(Reason::Isolation(place)),
            None => Ok(after),
        }
    }

    /// Finds the shortest chain of role changes that fills a slot. Each replica takes the slot that the one before it
    /// has left, and a recruit takes the last. One operator does it all, because a part of a chain gains nothing.
    fn change_roles(&self) -> Verdict {
        let start = |goal| Verdict::Do(self.plan("change-role-by-rule", goal));
        let mut chains = VecDeque::from([(self.fit.clone(), Goal::unchanged(self.record), None)]);
        let mut tried = BTreeSet::new();
        while let Some((fit, goal, vacated)) = chains.pop_front() {
            let open = fit.open();
            // Demotions and promotions alternate, so that no vote is lost.
            for replica in self.fit.replicas().iter().filter(|it| Some(it.votes) != vacated) {
                let store = replica.store.id();
                let changed = Replica { votes: !replica.votes, ..*replica };
                if tried.contains(&store) || !open.iter().any(|rule| changed.suits(rule)) {
                    continue;
                }
                let Some((peer, after)) = self.with_role(&fit, changed) else { continue };
                tried.insert(store);
                if after.assigned() > self.fit.assigned() {
                    // There is no standalone demotion step: remove the voter now, and add a learner later.
                    if vacated.is_none() && !changed.votes && self.may_go(peer) {
                        return start(goal.without(store));
                    }
                    continue;
                }
                let goal = goal.clone().with(store, changed.votes);
                match self.recruit(&after, replica.votes) {
                    Ok(last) => return start(goal.with(last.store.id(), last.votes)),
                    Err(_) => chains.push_back((after, goal, Some(replica.votes))),
                }
            }
        }
        Verdict::Well
    }

    /// The peer and the resulting fit, if a replica can switch its role now.
    fn with_role(&self, fit: &Fit<'a>, changed: Replica<'a>) -> Option<(&'a Peer, Fit<'a>)> {
        let (store, after) = (changed.store.id(), fit.with(changed));
        let peer = self.record.region.peer_on_store(store)?;
        let is_ready = self.record.is_well(peer) && self.view.is_up(store);
        (is_ready && after.new_breach(fit, changed.store).is_none()).then_some((peer, after))
    }

    fn hand_over(&self) -> Verdict {
        let own = self.fit.claim(self.leader);
        let (mut refusals, mut able) = (Vec::new(), Vec::new());
        for peer in self.record.voters().filter(|peer| peer.store() != self.leader) {
            let (store, claim) = (peer.store(), self.fit.claim(peer.store()));
            if claim <= own {
                continue;
            }
            match leader_target(self.view, self.record, peer) {
                Ok(()) => able.push((claim, self.view.leader_score(store, 0), store)),
                Err(reason) => refusals.push(Refusal { store, reason }),
            }
        }
        match able.into_iter().min_by(|a, b| b.0.cmp(&a.0).then(a.1.total_cmp(&b.1))) {
            Some((_, _, heir)) => {
                Verdict::Do(self.plan("lead-by-rule", Goal::unchanged(self.record).led_from(heir)))
            }
            None if refusals.is_empty() => Verdict::Well,
            None => {
                Verdict::Stuck(Blocked::new("move the leader to where the rules require", refusals))
            }
        }
    }

    fn remove(&self) -> Verdict {
        if self.record.region.peers.len() == self.fit.assigned() {
            return Verdict::Well;
        }
        let Some(peer) = self.spare(&self.fit, |peer| self.may_go(peer)) else {
            return Verdict::Well;
        };
        if let Some(verdict) = self.replace_instead(peer) {
            return verdict;
        }
        if self.is_worth_waiting_for(peer) {
            return Verdict::Stuck(Blocked::because(
                "remove a replica",
                peer.store(),
                Reason::Unwell,
            ));
        }
        Verdict::Do(self.plan("remove-by-rule", Goal::unchanged(self.record).without(peer.store())))
    }

    /// Replaces a surplus voter on a store that is being emptied, if the spread depends on it and another store can
    /// keep its location. The next check then removes a crowded voter.
    fn replace_instead(&self, peer: &Peer) -> Option<Verdict> {
        let Case { view, record, fit, .. } = self;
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

        match self.recruit(&fit.without(crowded.store()), true) {
            Ok(new) => keeps_location(new.store.id()).then(|| {
                let goal = Goal::unchanged(record).moved(peer.store(), new.store.id());
                Verdict::Do(self.plan(REPLACE_OFFLINE, goal))
            }),
            Err(refusals) => is_waiting(&refusals)
                .then(|| Verdict::Stuck(Blocked::new(format!("replace {peer}"), refusals))),
        }
    }

    /// Whether `peer` is an unhealthy voter that may recover, and removing another would spread the rest better.
    fn is_worth_waiting_for(&self, peer: &Peer) -> bool {
        let Case { view, record, fit, .. } = self;
        if peer.is_learner() || record.is_well(peer) || view.must_leave(record, peer) {
            return false;
        }

        let without = |voter: &Peer| {
            let rest = fit.without(voter.store());
            (
                Reverse(rest.assigned()),
                rest.closeness(),
                crowding_after(view, record, Some(voter.store()), None),
            )
        };
        record.voters().any(|other| without(other) < without(peer))
    }

    /// Whether a replica may be removed without replacement. See the module's invariant.
    fn may_go(&self, peer: &Peer) -> bool {
        let Case { view, record, leader, fit } = self;
        // While a voter slot is free, even a misplaced replica is a copy that the region needs.
        if fit.lacking().any(Rule::votes) {
            return false;
        }
        if peer.is_learner() {
            return !view.is_kept(record, peer);
        }
        let has_heir = || heirs(view, record).iter().any(|heir| heir != leader);
        // Removing a healthy voter beside an unhealthy one could cost the quorum.
        let keeps_majority = !record.is_well(peer) || record.voters().all(|it| record.is_well(it));
        keeps_majority && (peer.store() != *leader || has_heir())
    }

    /// The least valuable of the replicas that `fit` can do without.
    fn spare(&self, fit: &Fit<'a>, may_go: impl Fn(&Peer) -> bool) -> Option<&'a Peer> {
        let Case { view, record, leader, .. } = self;
        let ranked = record.region.peers.iter().filter(|peer| may_go(peer)).filter_map(|peer| {
            let (rest, stays) = (fit.without(peer.store()), !view.must_leave(record, peer));
            let spread = (rest.closeness(), crowding_after(view, record, Some(peer.store()), None));
            let worth = (stays, record.is_well(peer), spread, peer.store() == *leader);
            let score = view.region_score(peer.store(), 0);
            (rest.assigned() == fit.assigned()).then_some((worth, score, peer))
        });
        ranked.min_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1))).map(|(_, _, peer)| peer)
    }

    fn spread(&self) -> Verdict {
        let view = &ClusterView { is_optional: true, ..*self.view };
        if view.is_heartbeat || !is_whole(view, self.record, None) {
            return Verdict::Well;
        }
        let is_possible = |(from, to): &(StoreId, &StoreRecord)| {
            snapshot_sender(view, self.record, self.leader).is_ok()
                && replica_target(view, self.record, to, Some(*from)).is_ok()
        };
        let judged = self.larger_places().into_iter().filter(is_possible).map(|(from, to)| {
            (self.fit.moved(from, to).closeness(), view.region_score(to.id(), 0), from, to.id())
        });
        let best = judged.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        // Only a strict gain counts, so that these moves end.
        if let Some((_, _, from, to)) = best.filter(|best| best.0 < self.fit.closeness()) {
            let plan =
                self.plan("move-to-better-place", Goal::unchanged(self.record).moved(from, to));
            return Verdict::Do(Plan { kind: Kind::Region, priority: Priority::Balance, ..plan });
        }
        self.fit.breaches().pop().map_or(Verdict::Well, |(store, place)| {
            let wish = format!("move the replica on {store} out of {place}");
            Verdict::Stuck(Blocked::new(wish, Vec::new()))
        })
    }

    /// Moves after which a replica would have fewer others of its rule close to it.
    fn larger_places(&self) -> Vec<(StoreId, &'a StoreRecord)> {
        let mut moves = Vec::new();
        for (rule, stores) in self.fit.served() {
            for from in &stores {
                let now = Crowding::of(from, &stores, rule.into());
                if now.is_none() {
                    continue;
                }
                let rest: Vec<_> =
                    stores.iter().copied().filter(|it| it.id() != from.id()).collect();
                let admitted = self.view.stores.iter().filter(|to| rule.admits(to));
                let better = admitted.filter(|to| Crowding::of(to, &rest, rule.into()) < now);
                moves.extend(better.map(|to| (from.id(), to)));
            }
        }
        moves
    }

    fn plan(&self, name: &'static str, goal: Goal) -> Plan {
        let task = Task::Reach(goal.with_heirs(heirs(self.view, self.record)));
        Plan {
            region: self.record.id(),
            name,
            kind: Kind::Replica,
            priority: Priority::Repair,
            task,
        }
    }
}
