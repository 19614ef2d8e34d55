//! The leader lease: the time during which a leader may serve reads locally, because no other can be elected.
//!
//! A lease counts from when the leader *sent* a message that a majority has since acknowledged. So it expires before
//! any of those followers may vote for a candidate.
//!
//! **Invariant.** Once a leader has sent `MsgTimeoutNow`, it has no lease for the rest of its term: the message may be
//! delayed indefinitely, and its receiver campaigns without waiting for an election timeout. Checked by
//! `a_leader_that_lets_another_one_take_over_reads_nothing_by_the_lease_that_it_had` and
//! `a_leader_whose_transfer_came_to_nothing_gets_into_a_term_in_which_it_may_read_alone`.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::MonotonicTime;

use super::Peer;
use crate::shared::local_reader::ReadDelegate;
use crate::shared::replica_table::ReplicaRole;

/// A replica's leader lease. Its expiry is a time on the store's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct LeaderLease {
    expires_at: Option<MonotonicTime>,
    /// The term in which `MsgTimeoutNow` was sent.
    revoked_term: Option<u64>,
}

impl LeaderLease {
    pub(super) fn expires_at(&self) -> Option<MonotonicTime> {
        self.expires_at
    }

    pub(super) fn expire(&mut self) {
        self.expires_at = None;
    }

    /// Gives up the lease for the rest of `term`.
    fn revoke(&mut self, term: u64) {
        self.expires_at = None;
        self.revoked_term = Some(term);
    }

    pub(super) fn is_revoked(&self, term: u64) -> bool {
        self.revoked_term == Some(term)
    }

    /// Extends the lease to `until`, unless it was revoked in `term`. Never shortens it.
    fn renew(&mut self, term: u64, until: MonotonicTime) {
        if !self.is_revoked(term) {
            self.expires_at = self.expires_at.max(Some(until));
        }
    }
}

impl Peer {
    /// Whether a split is committed but not applied here, so that part of the range may soon have another leader. Uses
    /// the commit index, because a split can commit before it is durable here and handed to the apply worker. Splits
    /// from earlier terms are applied before a leader has any lease.
    pub(super) fn is_splitting(&self) -> bool {
        self.proposed_split_index > self.applied.applied_index
            && self.proposed_split_index <= self.raft_group.raft.raft_log.committed
    }

    /// Extends the lease after a majority has acknowledged a message sent at `sent_at`.
    pub(super) fn renew_lease(&mut self, sent_at: MonotonicTime) {
        if !self.is_leader()
            || !self.store_context.config.lease_reads
            || self.is_splitting()
            || !self.may_serve_reads()
            || self.applied_term != self.raft_group.raft.term
        {
            return;
        }

        self.lease.renew(self.raft_group.raft.term, sent_at + self.store_context.config.lease());
        if let (Some(delegate), Some(until)) = (&self.delegate, self.lease.expires_at()) {
            delegate.set_lease(until);
        }
    }

    /// Gives up the lease because `MsgTimeoutNow` is being sent.
    pub(super) fn revoke_lease(&mut self) {
        self.lease.revoke(self.raft_group.raft.term);
        if let Some(delegate) = &self.delegate {
            delegate.set_lease(Duration::ZERO);
        }
    }

    /// Renews the lease when one of this leader's proposals is applied, which proves that a majority acknowledged it.
    pub(super) fn on_proposal_applied(&mut self, proposed_at: Option<MonotonicTime>) {
        if let Some(proposed_at) = proposed_at {
            self.renew_lease(proposed_at);
        }
    }

    /// Whether a view that includes index `applied` may be served at once.
    pub(super) fn has_lease(&self, now: MonotonicTime, applied: u64) -> bool {
        self.delegate.as_ref().is_some_and(|delegate| delegate.can_serve(now, applied))
    }

    /// Publishes the leader's current region, term and applied index to reader threads.
    pub(super) fn update_delegate(&mut self) {
        let term = self.raft_group.raft.term;
        if !self.is_leader() || self.applied_term != term || !self.may_serve_reads() {
            return;
        }

        let region = self.region().clone();
        let current = self.delegate.as_ref();
        if current.is_none_or(|delegate| delegate.term != term || delegate.region != region) {
            // Complete the new delegate before publishing it, because readers use it at once.
            let delegate = ReadDelegate::new(region, self.peer, term, self.read_flow.clone());
            let delegate = Arc::new(delegate);
            delegate.raise_read_floor(self.reads.floor());
            delegate.set_lease(self.lease.expires_at().unwrap_or_default());
            delegate.set_applied(self.applied.applied_index);
            self.store_context.read_delegates.set(delegate.clone());
            self.delegate = Some(delegate);
        }

        let delegate = self.delegate.as_ref().expect("the delegate was set above");
        delegate.set_applied(self.applied.applied_index);
    }

    /// Stops reads on callers' threads, so that they go through the worker again.
    pub(super) fn drop_delegate(&mut self) {
        if self.delegate.take().is_some() {
            self.store_context.read_delegates.remove(self.region_id());

            // Withdraw the role now, not at the end of the round: proposals may get the reply *unknown* next, which
            // releases their in-memory locks.
            self.set_published_role(None);
        }
    }

    /// Publishes this replica's role in the store's [replica table](crate::shared::replica_table). Called last in a
    /// round, and so before the round's messages are sent.
    pub fn publish_role(&mut self) {
        let has_data = self.is_active() && self.is_initialised() && self.installing.is_none();
        let term = self.raft_group.raft.term;
        let is_leader = self.delegate.as_ref().is_some_and(|delegate| delegate.term == term);
        let role = ReplicaRole { epoch: self.region().epoch(), term, is_leader };
        let is_published = has_data && !self.is_frozen() && !self.policy().skips_change_feed;
        self.set_published_role(is_published.then_some(role));
    }

    /// Updates the replica table if the role has changed. `None` withdraws the role.
    pub(super) fn set_published_role(&mut self, role: Option<ReplicaRole>) {
        if self.published_role != role {
            self.published_role = role;
            self.store_context.replicas.set_role(self.region_id(), role);
        }
    }
}
