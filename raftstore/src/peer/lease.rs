//! The leader lease: the time during which a leader may serve reads locally, because no other can be elected.
//!
//! A leader has a lease while a quorum is bound by its promises ([`crate::lease`]). Liveness heartbeats extend it
//! without any work here, so it must be ended explicitly: for a transfer, a split, a merge, or a change of role.
//!
//! **Invariant.** Once a leader has sent `MsgTimeoutNow`, it has no lease for the rest of its term: the message may be
//! delayed indefinitely, and its receiver campaigns without waiting for an election timeout. Checked by
//! `a_leader_that_lets_another_one_take_over_reads_nothing_by_the_lease_that_it_had` and
//! `a_leader_whose_transfer_came_to_nothing_gets_into_a_term_in_which_it_may_read_alone`.

use std::sync::Arc;

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage, Release};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::lease::Epoch;
use crate::message::effects::Effects;
use crate::shared::local_reader::ReadDelegate;
use crate::shared::replica_table::ReplicaRole;

/// A term that a replica has stopped leading in, and whose followers may not know that.
#[derive(Debug)]
pub(super) struct UnconfirmedRelease {
    term: u64,
    /// The ticks since the replica stepped down.
    ticks: u64,
}

impl Peer {
    /// Whether a split is committed but not applied here, so that part of the range may soon have another leader. Uses
    /// the commit index, because a split can commit before it is durable here and handed to the apply worker. Splits
    /// from earlier terms are applied before a leader has any lease.
    pub(super) fn is_splitting(&self) -> bool {
        self.proposed_split_index > self.applied.applied_index
            && self.proposed_split_index <= self.raft_group.raft.raft_log.committed
    }

    /// Whether this replica is the leader of `term`. Once it has been and is not, it never is again.
    pub(super) fn leads_in(&self, term: u64) -> bool {
        self.is_active() && self.is_leader() && self.raft_group.raft.term == term
    }

    /// Returns the epoch of the promise that an outgoing message requests or confirms.
    pub(super) fn promise_epoch_for(&self, to: metapb::Peer, message: &Message) -> Option<Epoch> {
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                self.store_context.liveness.status(to.store()).granted
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                self.following.promise.epoch_in(message.term)
            }
            _ => None,
        }
    }

    /// Records a member's response to an append or a heartbeat of `term`, and the promise that it confirms.
    pub(super) fn on_response(&mut self, from: PeerId, term: u64, promise: Option<Epoch>) {
        if !self.leads_in(term) || self.region().peer_by_id(from).is_none() {
            return;
        }
        self.followers.record_response(from, self.ticks);

        if let Some(epoch) = promise
            && self.lease.promise_of(from) != promise
        {
            self.lease.on_promise(from, epoch);
            self.publish_lease();
        }
    }

    /// Gives up the lease because `MsgTimeoutNow` is being sent.
    pub(super) fn revoke_lease(&mut self) {
        self.lease.revoke();
        self.publish_lease();
    }

    fn publish_lease(&self) {
        if let Some(delegate) = &self.delegate
            && self.store_context.config.lease_reads
        {
            delegate.set_promises(self.lease.clone(), self.store_context.liveness.clone());
        }
    }

    /// Returns when the lease over the region's whole range expires, if there is or was one.
    pub(super) fn lease_expiry(&self) -> Option<MonotonicTime> {
        if self.delegate.is_none() || self.is_splitting() || !self.store_context.config.lease_reads
        {
            return None;
        }
        self.store_context.liveness.lease_expiry(&self.lease, self.region(), self.peer.peer_id())
    }

    /// Releases the followers after this replica has stopped leading in `term`, unless another leader does that.
    pub(super) fn release_followers(&mut self, term: u64, effects: &mut Effects) {
        assert!(self.delegate.is_none(), "lease reads must stop before followers are released");
        self.following.unconfirmed_release = Some(UnconfirmedRelease { term, ticks: 0 });

        let raft = &self.raft_group.raft;
        let has_successor =
            raft.leader_id != INVALID_ID || (raft.term > term && raft.vote != INVALID_ID);
        if has_successor {
            return;
        }

        for member in self.region().peers.clone() {
            if self.lease.promise_of(member.peer_id()).is_some() {
                self.send_extra_message(member, release(term), effects);
            }
        }
    }

    /// Repeats a former leader's release once per election timeout until it knows a successor. The repetitions travel
    /// in liveness heartbeats: if those are lost too, the promises end anyway.
    pub(super) fn tick_release(&mut self) {
        if self.raft_group.raft.leader_id != INVALID_ID {
            self.following.unconfirmed_release = None;
        }
        let Some(unconfirmed) = &mut self.following.unconfirmed_release else { return };
        unconfirmed.ticks += 1;
        if !unconfirmed.ticks.is_multiple_of(self.store_context.config.election_ticks as u64) {
            return;
        }

        // This must not be the current term, which the replica may yet win.
        let term = unconfirmed.term;
        let region = self.region();
        for member in region.peers.iter().filter(|member| member.id != self.peer.id) {
            let release = Release {
                region_id: region.id,
                from_peer_id: self.peer.id,
                to_peer_id: member.id,
                term,
            };
            self.store_context.liveness.queue_release(member.store(), release);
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
            // Complete the new delegate before it gets the lease, because readers use it at once.
            let delegate = ReadDelegate::new(region, self.peer, term, self.read_flow.clone());
            let delegate = Arc::new(delegate);
            delegate.raise_read_floor(self.reads.floor());
            delegate.set_applied(self.applied.applied_index);
            self.store_context.read_delegates.set(delegate.clone());
            self.delegate = Some(delegate);
            self.publish_lease();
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

fn release(term: u64) -> ExtraMessage {
    ExtraMessage { r#type: ExtraMessageType::MsgRelease.into(), term, ..ExtraMessage::default() }
}

/// Returns a release if `message` asks for a leader that this store no longer has. `replica` is the store's replica of
/// the region, if there still is one.
pub fn release_for(message: &RaftMessage, replica: Option<&Peer>) -> Option<RaftMessage> {
    let extra = message.extra_msg.as_ref()?;
    if extra.r#type() != ExtraMessageType::MsgCheckLeader
        || replica.is_some_and(|replica| replica.leads_in(extra.term))
    {
        return None;
    }

    Some(RaftMessage {
        region_id: message.region_id,
        from_peer: message.to_peer,
        to_peer: message.from_peer,
        extra_msg: Some(release(extra.term)),
        ..RaftMessage::default()
    })
}
