//! Assigns the replicas of a region to its placement rules.
//!
//! A rule has one *slot* for each replica that it requires. A replica can take a slot if its store has the labels, and
//! if it is a voter exactly when the rule requires voters. As many slots as possible are filled: the *fit* is a maximum
//! bipartite matching, found by augmenting paths. Checkers and filters judge a change by comparing the fits before and
//! after it.
//!
//! **Invariant.** A fit depends on the rules and on the set of replicas alone, not on the leader or on any history. So
//! a series of improvements cannot cycle. Checked by `a_fit_does_not_depend_on_the_order_of_its_replicas`.
//!
//! Where several rules admit the same stores, the fit need not be the matching that keeps each rule's replicas farthest
//! apart.

use skerry_proto::types::StoreId;

use super::{Role, Rule};
use crate::schedule::location::{Crowding, isolation_violation};
use crate::state::stores::StoreRecord;

/// An existing or hypothetical replica.
#[derive(Clone, Copy, Debug)]
pub struct FitReplica<'a> {
    pub store: &'a StoreRecord,
    /// True for a voter, and false for a learner.
    pub is_voter: bool,
}

impl FitReplica<'_> {
    /// Whether the replica can take a slot of this rule.
    pub fn matches(&self, rule: &Rule) -> bool {
        self.is_voter == rule.is_voting() && rule.matches_store(self.store)
    }
}

/// How strongly the rules prefer a replica as the leader, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderPreference {
    /// The replica should not lead.
    None,
    /// The replica may lead.
    Voter,
    /// The replica should lead.
    Leader,
}

/// How close together the replicas of a fit are. The fields are compared in order, and lower is better.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FitCrowding {
    isolation_violations: usize,
    per_rule: Vec<Crowding>,
}

/// A matching of replicas to rules. See the module docs.
#[derive(Clone, Debug)]
pub struct RegionFit<'a> {
    rules: Vec<&'a Rule>,
    /// The replicas, sorted by store id.
    replicas: Vec<FitReplica<'a>>,
    /// For each replica, the index in `rules` of the rule that it serves, if any.
    slots: Vec<Option<usize>>,
}

impl<'a> RegionFit<'a> {
    /// Assigns as many of the replicas as possible to the rules.
    pub fn new(rules: Vec<&'a Rule>, mut replicas: Vec<FitReplica<'a>>) -> RegionFit<'a> {
        // The matching depends on the order, which must not be the accidental one of the region's peers.
        replicas.sort_by_key(|replica| replica.store.id());
        let mut fit = RegionFit { slots: vec![None; replicas.len()], rules, replicas };
        fit.assign_others(None);
        fit
    }

    /// The fit with one more replica, or with another role for the one on that store.
    pub fn with_replica(&self, replica: FitReplica<'a>) -> RegionFit<'a> {
        RegionFit::new(
            self.rules.clone(),
            self.replicas_except(replica.store.id()).chain([replica]).collect(),
        )
    }

    /// The fit without the replica on a store.
    pub fn without(&self, store: StoreId) -> RegionFit<'a> {
        RegionFit::new(self.rules.clone(), self.replicas_except(store).collect())
    }

    /// The fit after a replica has moved to a store that has none.
    pub fn with_move(&self, from: StoreId, to: &'a StoreRecord) -> RegionFit<'a> {
        let is_voter = self.replica_on(from).is_none_or(|replica| replica.is_voter);
        let replica = FitReplica { store: to, is_voter };
        RegionFit::new(self.rules.clone(), self.replicas_except(from).chain([replica]).collect())
    }

    /// All replicas, assigned or not.
    pub fn replicas(&self) -> &[FitReplica<'a>] {
        &self.replicas
    }

    /// The replica on a store.
    pub fn replica_on(&self, store: StoreId) -> Option<FitReplica<'a>> {
        self.replicas.iter().find(|replica| replica.store.id() == store).copied()
    }

    /// Each rule with the stores that serve it.
    pub fn assignments(&self) -> impl Iterator<Item = (&'a Rule, Vec<&'a StoreRecord>)> {
        let stores =
            |rule| self.assigned_to(rule).map(|replica| self.replicas[replica].store).collect();
        self.rules.iter().enumerate().map(move |(position, rule)| (*rule, stores(position)))
    }

    /// How many slots are taken.
    pub fn assigned_count(&self) -> usize {
        self.slots.iter().flatten().count()
    }

    /// How many slots are taken by voters.
    pub fn assigned_voter_count(&self) -> usize {
        self.slots.iter().flatten().filter(|rule| self.rules[**rule].is_voting()).count()
    }

    /// The rules that have a free slot.
    pub fn unsatisfied_rules(&self) -> impl Iterator<Item = &'a Rule> {
        (0..self.rules.len()).filter(|rule| self.has_capacity(*rule)).map(|rule| self.rules[rule])
    }

    /// The rules through which a new replica would fill a free slot: those with a free slot, and those with a replica
    /// that could switch to such a rule.
    pub fn fillable_rules(&self) -> Vec<&'a Rule> {
        let mut fillable: Vec<&Rule> = self.unsatisfied_rules().collect();

        // This is a breadth-first search, with `fillable` as its queue.
        let mut next = 0;
        while let Some(target_rule) = fillable.get(next).copied() {
            for (replica, slot) in self.replicas.iter().zip(&self.slots) {
                let Some(index) = *slot else { continue };
                let current_rule = self.rules[index];
                if replica.matches(target_rule) && !fillable.contains(&current_rule) {
                    fillable.push(current_rule);
                }
            }
            next += 1;
        }
        fillable
    }

    /// The replicas that violate their rule's isolation level, each with the shared location.
    pub fn violations(&self) -> Vec<(StoreId, String)> {
        let mut violations = Vec::new();
        for (rule, stores) in self.assignments() {
            for (position, store) in stores.iter().enumerate() {
                // Compare only with earlier replicas, so that a conflicting pair counts once.
                if let Some(location) = isolation_violation(store, &stores[..position], rule.into())
                {
                    violations.push((store.id(), location));
                }
            }
        }
        violations
    }

    /// Returns the shared location if the replica on `new_store` has added a violation compared with `before`.
    pub fn new_violation(&self, before: &RegionFit<'_>, new_store: &StoreRecord) -> Option<String> {
        // There is a violation at this index only if their number has grown.
        let (_, fallback) = self.violations().into_iter().nth(before.violations().len())?;

        // Prefer the new replica's own conflict. It may have none, if it only displaced a replica to another rule.
        let assignment = self
            .assignments()
            .find(|(_, stores)| stores.iter().any(|store| store.id() == new_store.id()));
        let conflict = assignment
            .and_then(|(rule, stores)| isolation_violation(new_store, &stores, rule.into()));
        Some(conflict.unwrap_or(fallback))
    }

    /// Returns how close together the replicas are.
    pub fn crowding(&self) -> FitCrowding {
        let per_rule =
            self.assignments().map(|(rule, stores)| Crowding::total(&stores, rule.into()));
        FitCrowding { isolation_violations: self.violations().len(), per_rule: per_rule.collect() }
    }

    /// Whether this fit fills at least as many slots as `other`, and is no more crowded.
    pub fn is_as_good_as(&self, other: &RegionFit<'_>) -> bool {
        self.assigned_count() >= other.assigned_count() && self.crowding() <= other.crowding()
    }

    /// The best role that the replica on a store can have without leaving another slot free.
    pub fn leader_preference(&self, store: StoreId) -> LeaderPreference {
        let Some(replica) = self.replicas.iter().position(|replica| replica.store.id() == store)
        else {
            return LeaderPreference::None;
        };

        // The present matching is one of several. Pin the replica to the rule, and see whether as many slots are
        // filled.
        let can_take = |rule: &usize| {
            let mut pinned_fit = RegionFit { slots: vec![None; self.slots.len()], ..self.clone() };
            pinned_fit.slots[replica] = Some(*rule);
            pinned_fit.assign_others(Some(replica));
            pinned_fit.assigned_count() == self.assigned_count()
        };

        let matching_rules =
            (0..self.rules.len()).filter(|rule| self.replicas[replica].matches(self.rules[*rule]));
        let preferences = matching_rules.filter(can_take).map(|rule| match self.rules[rule].role {
            Role::Leader => LeaderPreference::Leader,
            Role::Voter => LeaderPreference::Voter,
            Role::Follower | Role::Learner => LeaderPreference::None,
        });
        preferences.max().unwrap_or(LeaderPreference::None)
    }

    /// Assigns all replicas except the one at index `fixed`, which keeps its slot.
    fn assign_others(&mut self, fixed: Option<usize>) {
        for replica in (0..self.replicas.len()).filter(|replica| Some(*replica) != fixed) {
            self.find_slot(replica, fixed, &mut vec![false; self.rules.len()]);
        }
    }

    /// Finds a slot for a replica, if necessary by moving another replica to a rule not yet `tried` (an augmenting
    /// path). Replicas and rules are given by index, and the replica `fixed` never moves. Returns whether it succeeded.
    fn find_slot(&mut self, replica: usize, fixed: Option<usize>, tried: &mut [bool]) -> bool {
        for rule in 0..self.rules.len() {
            if tried[rule] || !self.replicas[replica].matches(self.rules[rule]) {
                continue;
            }
            tried[rule] = true;

            let mut others = (0..self.slots.len()).filter(|other| Some(*other) != fixed);
            if self.has_capacity(rule)
                || others.any(|other| {
                    self.slots[other] == Some(rule) && self.find_slot(other, fixed, tried)
                })
            {
                self.slots[replica] = Some(rule);
                return true;
            }
        }
        false
    }

    /// Whether the rule at this index has a free slot.
    fn has_capacity(&self, rule: usize) -> bool {
        self.assigned_to(rule).count() < self.rules[rule].count as usize
    }

    /// The indexes of the replicas that serve the rule at this index.
    fn assigned_to(&self, rule: usize) -> impl Iterator<Item = usize> {
        (0..self.slots.len()).filter(move |replica| self.slots[*replica] == Some(rule))
    }

    fn replicas_except(&self, store: StoreId) -> impl Iterator<Item = FitReplica<'a>> {
        self.replicas.iter().filter(move |replica| replica.store.id() != store).copied()
    }
}
