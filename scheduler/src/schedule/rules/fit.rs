//! Which replica of a region serves which rule.
//!
//! A rule has as many *slots* as its count says. A replica can take one if its store has the labels, and if it votes
//! exactly when the rule wants that. As many slots as possible are taken: a maximum bipartite matching, found by
//! augmenting paths. Checkers and filters judge a change by comparing the fits before and after it.
//!
//! **Invariant.** A fit depends on the rules and on the set of replicas alone, not on the leader or on any history. So
//! a series of improvements cannot cycle. Checked by `a_fit_does_not_depend_on_the_order_of_its_replicas`.
//!
//! What it does not do: where several rules admit the same stores, it does not look for the matching that keeps the
//! replicas of each farthest apart.

use skerry_proto::types::StoreId;

use super::{Role, Rule};
use crate::schedule::location::{Crowding, Topology, isolation_violation};
use crate::state::stores::StoreRecord;

/// An existing or hypothetical replica.
#[derive(Clone, Copy, Debug)]
pub struct FitReplica<'a> {
    pub store: &'a StoreRecord,
    /// Whether it is a voter.
    pub is_voter: bool,
}

impl FitReplica<'_> {
    /// Whether it can take a slot of this rule.
    pub fn matches(&self, rule: &Rule) -> bool {
        self.is_voter == rule.is_voting() && rule.matches_store(self.store)
    }
}

/// How much the rules want a replica to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderPreference {
    /// It should not.
    None,
    /// It may.
    Voter,
    /// It should.
    Leader,
}

/// A matching of replicas to rules. See the module docs.
#[derive(Clone, Debug)]
pub struct RegionFit<'a> {
    rules: Vec<&'a Rule>,
    /// By store id.
    replicas: Vec<FitReplica<'a>>,
    /// For each replica, the position of the rule that it serves.
    slots: Vec<Option<usize>>,
}

impl<'a> RegionFit<'a> {
    /// Assigns the replicas.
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
        let replica =
            FitReplica { store: to, is_voter: self.replica_on(from).is_none_or(|it| it.is_voter) };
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
        let stores = |rule| self.assigned_to(rule).map(|it| self.replicas[it].store).collect();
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
        let mut open: Vec<&Rule> = self.unsatisfied_rules().collect();
        let mut next = 0;
        while let Some(wanting) = open.get(next).copied() {
            for (replica, slot) in self.replicas.iter().zip(&self.slots) {
                let own = slot.map(|rule| self.rules[rule]);
                open.extend(own.filter(|own| replica.matches(wanting) && !open.contains(own)));
            }
            next += 1;
        }
        open
    }

    /// The replicas that violate their rule's isolation level, each with the shared location.
    pub fn violations(&self) -> Vec<(StoreId, String)> {
        let mut breaches = Vec::new();
        for (rule, stores) in self.assignments() {
            for (position, store) in stores.iter().enumerate() {
                let place = isolation_violation(store, &stores[..position], Topology::from(rule));
                breaches.extend(place.map(|place| (store.id(), place)));
            }
        }
        breaches
    }

    /// Returns the shared location if the replica on `new` has added a violation compared with `before`.
    pub fn new_violation(&self, before: &RegionFit<'_>, new: &StoreRecord) -> Option<String> {
        let (_, any) = self.violations().into_iter().nth(before.violations().len())?;
        let own =
            self.assignments().find(|(_, stores)| stores.iter().any(|it| it.id() == new.id()));
        own.and_then(|(rule, stores)| isolation_violation(new, &stores, rule.into())).or(Some(any))
    }

    /// How close together the replicas stand: breaches, then the crowding rule by rule. Less is better.
    pub fn crowding(&self) -> (usize, Vec<Crowding>) {
        let each = self.assignments().map(|(rule, stores)| Crowding::total(&stores, rule.into()));
        (self.violations().len(), each.collect())
    }

    /// Whether it is no worse than `other`, in slots and in closeness.
    pub fn is_as_good_as(&self, other: &RegionFit<'_>) -> bool {
        self.assigned_count() >= other.assigned_count() && self.crowding() <= other.crowding()
    }

    /// The best role that the replica on a store can have without leaving another slot free.
    pub fn leader_preference(&self, store: StoreId) -> LeaderPreference {
        let Some(replica) = self.replicas.iter().position(|it| it.store.id() == store) else {
            return LeaderPreference::None;
        };
        // The present matching is one of several. Pin the replica to the rule, and see whether as many slots are
        // filled.
        let can_take = |rule: &usize| {
            let mut other = RegionFit { slots: vec![None; self.slots.len()], ..self.clone() };
            other.slots[replica] = Some(*rule);
            other.assign_others(Some(replica));
            other.assigned_count() == self.assigned_count()
        };
        let suited =
            (0..self.rules.len()).filter(|it| self.replicas[replica].matches(self.rules[*it]));
        let claims = suited.filter(can_take).map(|rule| match self.rules[rule].role {
            Role::Leader => LeaderPreference::Leader,
            Role::Voter => LeaderPreference::Voter,
            Role::Follower | Role::Learner => LeaderPreference::None,
        });
        claims.max().unwrap_or(LeaderPreference::None)
    }

    /// Assigns all replicas but the one that is `fixed` in its slot.
    fn assign_others(&mut self, fixed: Option<usize>) {
        for replica in (0..self.replicas.len()).filter(|replica| Some(*replica) != fixed) {
            self.find_slot(replica, fixed, &mut vec![false; self.rules.len()]);
        }
    }

    /// Finds a slot for a replica, if necessary by moving another replica to a rule not yet `tried` (an augmenting
    /// path).
    fn find_slot(&mut self, replica: usize, fixed: Option<usize>, tried: &mut [bool]) -> bool {
        for rule in 0..self.rules.len() {
            if tried[rule] || !self.replicas[replica].matches(self.rules[rule]) {
                continue;
            }
            tried[rule] = true;
            let mut others = (0..self.slots.len()).filter(|other| Some(*other) != fixed);
            if self.has_capacity(rule)
                || others.any(|it| self.slots[it] == Some(rule) && self.find_slot(it, fixed, tried))
            {
                self.slots[replica] = Some(rule);
                return true;
            }
        }
        false
    }

    fn has_capacity(&self, rule: usize) -> bool {
        self.assigned_to(rule).count() < self.rules[rule].count as usize
    }

    fn assigned_to(&self, rule: usize) -> impl Iterator<Item = usize> {
        (0..self.slots.len()).filter(move |replica| self.slots[*replica] == Some(rule))
    }

    fn replicas_except(&self, but: StoreId) -> impl Iterator<Item = FitReplica<'a>> {
        self.replicas.iter().filter(move |replica| replica.store.id() != but).copied()
    }
}
