//! A replica's [`RegionPolicy`], and what it decides: whether the replica and its role are published for the layer
//! above, and whether the region may be merged.
//!
//! Only voters are published in [`crate::shared::published`], because a learner may be gigabytes behind. A follower on
//! a full disk is left out too, because its leader may have stopped replicating to it.

use skerry_proto::metapb::Region;
use skerry_proto::types::Term;

use super::Peer;
use crate::message::reply::Refusal;
use crate::region::policy::{RangeId, RegionPolicy};
use crate::shared::published::PublishedReplica;
use crate::shared::replica_table::ReplicaRole;

/// What a replica has last written to the tables that other threads read. Most rounds change nothing, and take no lock.
#[derive(Default)]
pub(super) struct Published {
    /// Its entry in [`crate::shared::published`].
    replica: Option<(RangeId, PublishedReplica)>,
    /// Its role in the [replica table](crate::shared::replica_table).
    role: Option<ReplicaRole>,
    /// See [`PublishedReplica::transferred_term`].
    transferred_term: Option<Term>,
}

impl Peer {
    pub(crate) fn policy(&self) -> RegionPolicy {
        self.store_context.policies.for_region(self.region())
    }

    /// Publishes this replica's role. Called last in a round, and so before the round's messages are sent.
    pub fn publish_role(&mut self) {
        self.assert_delegate_is_current();

        let has_data = self.is_active() && self.is_initialised() && self.installing.is_none();
        let is_published = has_data && !self.is_frozen() && !self.policy().skips_change_feed;
        let role = ReplicaRole {
            epoch: self.region().epoch(),
            term: self.raft_group.raft.term,
            is_leader: self.delegate().is_some(),
        };
        self.set_published_role(is_published.then_some(role));
    }

    /// Updates the replica table if the role has changed. `None` withdraws the role.
    pub(super) fn set_published_role(&mut self, role: Option<ReplicaRole>) {
        if self.published.role != role {
            self.published.role = role;
            self.store_context.replicas.set_role(self.region_id(), role);
        }
    }

    /// Updates or withdraws this replica's published entry. Called last in a round, and so before the round's effects
    /// can replace or remove the data.
    pub fn publish_replica(&mut self) {
        let range = self.store_context.policies.published_range(self.region());
        let range = range.filter(|_| self.may_be_published());
        if let Some((former, _)) =
            self.published.replica.take_if(|(former, _)| Some(*former) != range)
        {
            self.store_context.published.remove(former);
        }
        let Some(range) = range else { return };

        let leader = self.leader().filter(|_| self.has_recent_leader()).map(|peer| peer.store());
        let term = Term::new(self.raft_group.raft.term);

        // After an election timeout raft votes for a new leader. That is one tick before `leader` becomes `None`.
        let has_timed_out = self.has_leader_timed_out();
        let leaders_lost = self.published.replica.as_ref().map_or(0, |(_, former)| {
            let is_lost = former.leader.is_some()
                && (leader.is_none() || has_timed_out)
                && former.term == term;
            former.leaders_lost + u64::from(is_lost)
        });

        // Raft abandons a transfer after an election timeout.
        if self.is_leader() && self.raft_group.raft.lead_transferee.is_none() {
            self.published.transferred_term = None;
        }

        let replica = PublishedReplica {
            region: self.region().clone(),
            leader,
            term,
            leaders_lost,
            transferred_term: self.published.transferred_term,
            is_installing: self.installing.is_some(),
        };
        if self.published.replica.as_ref().is_none_or(|(_, former)| *former != replica) {
            self.store_context.published.set(range, &replica, self.apply.applied_index());
            self.published.replica = Some((range, replica));
        }
    }

    /// Records that the transfer which has just begun is not due to a fault of this store.
    pub(super) fn mark_transfer_as_planned(&mut self) {
        self.published.transferred_term = Some(Term::new(self.raft_group.raft.term));
    }

    /// Whether this replica is a voter that serves its range and receives new entries.
    fn may_be_published(&self) -> bool {
        let member = self.region().peer_by_id(self.peer.peer_id());
        let is_voter = member.is_some_and(|peer| !peer.is_learner());
        self.is_active() && !self.is_frozen() && is_voter && !self.may_be_paused()
    }

    /// Refuses to merge a region whose policy requires its range to be deleted first. A deleted range stays deleted, so
    /// the result holds until the merge is done.
    pub(super) fn check_policy_allows_merge(&self, region: &Region) -> Result<(), Refusal> {
        let policy = self.store_context.policies.for_region(region);
        if policy.merges_only_when_deleted && !self.store_context.is_range_deleted(region) {
            let id = region.region_id();
            return Err(Refusal::Admin(format!("the range of {id} needs a region of its own")));
        }
        Ok(())
    }
}
