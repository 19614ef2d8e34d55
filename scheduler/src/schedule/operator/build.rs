//! Turns a [`TargetPlacement`], the *goal* of an operator, into a safe sequence of steps.
//!
//! 1. A store that needs a voter first gets a learner, unless it has one. If a follower is to send the snapshot,
//!    it takes over leadership before that.
//! 2. If another voter is to leave, the two are swapped through a joint configuration, which keeps the number of voters
//!    constant. Otherwise the learner is simply promoted.
//! 3. A leader is never demoted or removed: it first transfers leadership to a voter that stays. If there is none (in a
//!    single-replica region), the new voter is promoted and takes over.
//! 4. The remaining unwanted replicas are removed, learners last.
//! 5. Finally, leadership moves to the requested store.
//!
//! **Invariant.** The steps lead from the record's peers to the goal, and the number of voters never drops below the
//! smaller of its initial and final values. Checked by
//! `every_goal_is_reached_without_dropping_below_the_minimum_of_voters`.

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::types::StoreId;

use super::step::Step;
use crate::state::region_tree::RegionRecord;

/// The desired placement of a region's replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TargetPlacement {
    /// Stores with a voter.
    pub voters: Vec<StoreId>,
    /// Stores with a learner.
    pub learners: Vec<StoreId>,
    /// The leader's store; `None` for any.
    pub leader: Option<StoreId>,
    /// Stores that may take over leadership if the leader's replica moves, best first.
    pub transferees: Vec<StoreId>,
    /// Which new voter replaces which old one, in order. Voters that are not named here are paired in any order.
    pub swaps: Vec<VoterSwap>,
    /// The store that leads while new replicas get their snapshots; `None` for the present leader.
    pub snapshot_sender: Option<StoreId>,
}

/// The move of one voter between two stores.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VoterSwap {
    pub from: StoreId,
    pub to: StoreId,
}

impl TargetPlacement {
    /// The region's current placement.
    pub fn from_region(record: &RegionRecord) -> TargetPlacement {
        let (learners, voters): (Vec<&Peer>, Vec<&Peer>) =
            record.region.peers.iter().partition(|peer| peer.is_learner());
        let stores = |peers: Vec<&Peer>| peers.into_iter().map(Peer::store).collect();
        TargetPlacement {
            voters: stores(voters),
            learners: stores(learners),
            ..TargetPlacement::default()
        }
    }

    pub fn with_voter(self, store: StoreId) -> TargetPlacement {
        let is_voter = true;
        self.with_replica(store, is_voter)
    }

    /// Sets the store's replica to a voter or a learner.
    pub fn with_replica(self, store: StoreId, is_voter: bool) -> TargetPlacement {
        let mut goal = self.without(store);
        if is_voter {
            goal.voters.push(store);
        } else {
            goal.learners.push(store);
        }
        goal
    }

    /// Moves a replica, keeping its role.
    pub fn with_move(self, from: StoreId, to: StoreId) -> TargetPlacement {
        let is_voter = !self.learners.contains(&from);
        self.without(from).with_replica(to, is_voter)
    }

    /// Removes the store's replica, if it has one.
    pub fn without(mut self, store: StoreId) -> TargetPlacement {
        self.voters.retain(|voter| *voter != store);
        self.learners.retain(|learner| *learner != store);
        self
    }

    pub fn with_transferees(self, transferees: Vec<StoreId>) -> TargetPlacement {
        TargetPlacement { transferees, ..self }
    }

    pub fn with_leader(self, store: StoreId) -> TargetPlacement {
        TargetPlacement { leader: Some(store), ..self }
    }

    /// How many replicas must be created to bring the region to this placement.
    pub fn new_replica_count(&self, record: &RegionRecord) -> usize {
        let is_new = |store: &&StoreId| record.region.peer_on_store(**store).is_none();
        self.voters.iter().chain(&self.learners).filter(is_new).count()
    }
}

/// Builds the steps, taking the ids of new replicas from `ids`. The region must have a leader and not be in a joint
/// configuration. Returns `None` if the goal is unreachable.
pub(crate) fn build_steps(
    record: &RegionRecord,
    goal: &TargetPlacement,
    ids: impl Iterator<Item = u64>,
) -> Option<Vec<Step>> {
    let mut builder = Builder {
        goal,
        leader: record.leader?,
        peers: record.region.peers.clone(),
        steps: Vec::new(),
    };
    builder.build(ids)?;
    Some(builder.steps)
}

/// Collects steps, and simulates their effect on the region.
struct Builder<'a> {
    goal: &'a TargetPlacement,
    /// The region's peers after the steps so far.
    peers: Vec<Peer>,
    /// The region's leader after the steps so far.
    leader: Peer,
    steps: Vec<Step>,
}

impl Builder<'_> {
    /// Appends all steps. Returns `None` if `ids` runs out, or no voter can take over from a leader that must leave.
    fn build(&mut self, mut ids: impl Iterator<Item = u64>) -> Option<()> {
        let goal = self.goal;

        // Only a leader sends snapshots.
        if let Some(sender) = goal.snapshot_sender.and_then(|store| self.peer_on_store(store)) {
            self.transfer_leader(sender);
        }

        // Additions come before removals, so that the number of voters does not dip on the way.
        for store in goal.swaps.iter().map(|swap| &swap.to).chain(&goal.voters) {
            match self.peer_on_store(*store) {
                Some(peer) if peer.is_learner() => self.promote(peer),
                Some(_) => {}
                None => {
                    let learner = self.add_learner(*store, ids.next()?);
                    self.promote(learner);
                }
            }
        }
        for store in &goal.learners {
            if self.peer_on_store(*store).is_none() {
                self.add_learner(*store, ids.next()?);
            }
        }

        // These voters had no new one to be swapped with.
        while let Some(leaving) = self.next_voter_to_remove() {
            if leaving.id == self.leader.id {
                let transferee = self.transferee()?;
                self.transfer_leader(transferee);
            }
            self.push(Step::RemovePeer(leaving));
        }

        let is_surplus_learner = |peer: &&Peer| {
            peer.is_learner()
                && !goal.learners.contains(&peer.store())
                && !goal.voters.contains(&peer.store())
        };
        while let Some(learner) = self.peers.iter().find(is_surplus_learner).copied() {
            self.push(Step::RemovePeer(learner));
        }

        // Leadership moves last, because the requested leader may be one of the new voters.
        if let Some(store) = goal.leader
            && let Some(leader) = self.peer_on_store(store)
            && leader.id != self.leader.id
        {
            self.transfer_leader(leader);
        }
        Some(())
    }

    fn add_learner(&mut self, store: StoreId, id: u64) -> Peer {
        let learner = Peer { id, store_id: store.get(), role: PeerRole::Learner.into() };
        self.push(Step::AddLearner(learner));
        learner
    }

    /// Promotes a learner, swapping it with a leaving voter if there is one.
    fn promote(&mut self, learner: Peer) {
        let swap = self.goal.swaps.iter().find(|swap| swap.to == learner.store());
        let paired = swap.and_then(|swap| self.peer_on_store(swap.from));
        let Some(leaving) = paired.or_else(|| self.next_voter_to_remove()) else {
            self.push(Step::PromoteLearner(learner));
            return;
        };

        if leaving.id == self.leader.id {
            let Some(transferee) = self.transferee() else {
                // No other voter can lead. Promote now, and remove the leader once the new voter can take over.
                self.push(Step::PromoteLearner(learner));
                return;
            };
            self.transfer_leader(transferee);
        }

        self.push(Step::EnterJoint { promote: learner, demote: leaving });
        self.push(Step::LeaveJoint);

        let demoted = Peer { role: PeerRole::Learner.into(), ..leaving };
        if !self.goal.learners.contains(&demoted.store()) {
            self.push(Step::RemovePeer(demoted));
        }
    }

    /// The next voter to remove. The leader comes last.
    fn next_voter_to_remove(&self) -> Option<Peer> {
        let voters = self.peers.iter().filter(|peer| !peer.is_learner());
        let leaving = voters.filter(|peer| !self.goal.voters.contains(&peer.store()));
        leaving.min_by_key(|peer| peer.id == self.leader.id).copied()
    }

    /// Returns the best voter to take over leadership, among those that stay.
    fn transferee(&self) -> Option<Peer> {
        for store in self.goal.leader.iter().chain(&self.goal.transferees) {
            if self.goal.voters.contains(store)
                && let Some(peer) = self.peer_on_store(*store)
                && !peer.is_learner()
            {
                return Some(peer);
            }
        }

        // Fall back to a voter promoted by these steps, which is known to have the data.
        self.peers.iter().find(|peer| self.has_promoted(peer)).copied()
    }

    /// Whether one of the steps so far makes `peer` a voter.
    fn has_promoted(&self, peer: &Peer) -> bool {
        self.steps.iter().any(|step| match step {
            Step::PromoteLearner(learner) | Step::EnterJoint { promote: learner, .. } => {
                learner.id == peer.id
            }
            _ => false,
        })
    }

    fn transfer_leader(&mut self, transferee: Peer) {
        self.leader = transferee;
        self.push(Step::TransferLeader(transferee));
    }

    /// Appends a step and applies it to the simulated peers.
    fn push(&mut self, step: Step) {
        self.peers = step.apply_to(&self.peers);
        self.steps.push(step);
    }

    fn peer_on_store(&self, store: StoreId) -> Option<Peer> {
        self.peers.iter().find(|peer| peer.store() == store).copied()
    }
}
