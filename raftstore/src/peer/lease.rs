//! The leader lease: the time during which a leader may serve reads locally, because no other can be elected.
//!
//! A leader has a lease while a quorum is bound by its promises ([`crate::lease`]). Liveness heartbeats extend it
//! without any work here, so it must be ended explicitly: for a transfer, a split, a merge, or a change of role.
//!
//! **Invariant.** Once a leader has sent `MsgTimeoutNow`, it has no lease for the rest of its term: the message may be
//! delayed indefinitely, and its receiver campaigns without waiting for an election timeout. Checked by
//! `a_leader_that_transfers_leadership_serves_no_lease_read` and
//! `a_leader_regains_its_lease_in_a_new_term_after_a_failed_transfer`.
//!
//! **Invariant.** Lease reads stop before any follower is released, and until then use the members that the leader has
//! last applied. Asserted in `release_followers`, `tick_release` and `assert_delegate_is_current`.

use std::sync::Arc;

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage, Release};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::lease::{Epoch, Lease};
use crate::message::effects::Effects;
use crate::shared::local_reader::ReadDelegate;

/// A leader's lease, and its copy for other threads.
#[derive(Debug, Default)]
pub(super) struct LeaderLease {
    promises: Lease,
    /// The state with which other threads serve lease reads. It exists once the leader has applied an entry of its
    /// term, and while the region is not frozen.
    delegate: Option<Arc<ReadDelegate>>,
}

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
        let split_index = self.proposals.split_index();
        split_index > self.apply.applied_index()
            && split_index <= self.raft_group.raft.raft_log.committed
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
                self.following.promised_epoch(message.term)
            }
            _ => None,
        }
    }

    /// Records a member's response to an append or a heartbeat of `term`, and the promise that it confirms.
    pub(super) fn on_response(&mut self, from: PeerId, term: u64, promise: Option<Epoch>) {
        if !self.leads_in(term) || self.region().peer_by_id(from).is_none() {
            return;
        }
        let Some(leader) = self.role.leader_mut() else { return };
        leader.followers.record_response(from, self.ticks);

        if let Some(epoch) = promise
            && leader.lease.promises.promise_of(from) != promise
        {
            leader.lease.promises.on_promise(from, epoch);
            self.publish_lease();
        }
    }

    /// Returns the epoch of the promise that a member has made to this leader.
    pub(super) fn promise_of(&self, member: PeerId) -> Option<Epoch> {
        self.role.leader()?.lease.promises.promise_of(member)
    }

    /// Gives up the lease because `MsgTimeoutNow` is being sent.
    pub(super) fn revoke_lease(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.lease.promises.revoke();
        self.publish_lease();
    }

    pub(super) fn is_lease_revoked(&self) -> bool {
        self.role.leader().is_some_and(|leader| leader.lease.promises.is_revoked())
    }

    /// The state with which other threads serve lease reads, if they may.
    pub(super) fn delegate(&self) -> Option<&ReadDelegate> {
        self.role.leader()?.lease.delegate.as_deref()
    }

    /// The delegate, and the promises that give it a lease. `None` if no read may use a lease.
    fn usable_lease(&self) -> Option<(&ReadDelegate, &Lease)> {
        let lease = &self.role.leader()?.lease;
        let delegate = lease.delegate.as_deref()?;
        self.store_context.config.lease_reads.then_some((delegate, &lease.promises))
    }

    fn publish_lease(&self) {
        if let Some((delegate, promises)) = self.usable_lease() {
            delegate.set_promises(promises.clone(), self.store_context.liveness.clone());
        }
    }

    /// Returns when the lease over the region's whole range expires, if there is or was one.
    pub(super) fn lease_expiry(&self) -> Option<MonotonicTime> {
        let (_, promises) = self.usable_lease()?;
        if self.is_splitting() {
            return None;
        }
        self.store_context.liveness.lease_expiry(promises, self.region(), self.peer.peer_id())
    }

    /// Releases the followers after this replica has stopped leading in `term`, unless another leader does that.
    pub(super) fn release_followers(
        &mut self,
        term: u64,
        lease: &LeaderLease,
        effects: &mut Effects,
    ) {
        assert!(lease.delegate.is_none(), "lease reads must stop before followers are released");
        self.unconfirmed_release = Some(UnconfirmedRelease { term, ticks: 0 });

        let raft = &self.raft_group.raft;
        let has_successor =
            raft.leader_id != INVALID_ID || (raft.term > term && raft.vote != INVALID_ID);
        if has_successor {
            return;
        }

        for member in &self.region().peers {
            if lease.promises.promise_of(member.peer_id()).is_some() {
                self.send_extra_message(*member, release(term), effects);
            }
        }
    }

    /// Repeats a former leader's release once per election timeout until it knows a successor. The repetitions travel
    /// in liveness heartbeats: if those are lost too, the promises end anyway.
    pub(super) fn tick_release(&mut self) {
        if self.raft_group.raft.leader_id != INVALID_ID {
            self.unconfirmed_release = None;
        }
        let Some(unconfirmed) = &mut self.unconfirmed_release else { return };
        unconfirmed.ticks += 1;
        if !unconfirmed.ticks.is_multiple_of(self.store_context.config.election_ticks as u64) {
            return;
        }

        // This must not be the current term, which the replica may yet win.
        let term = unconfirmed.term;
        assert!(!self.leads_in(term), "a leader must not release its own followers");

        for member in self.other_members() {
            let release = Release {
                region_id: self.region().id,
                from_peer_id: self.peer.id,
                to_peer_id: member.id,
                term,
            };
            self.store_context.liveness.queue_release(member.store(), release);
        }
    }

    /// Whether a view that includes index `applied` may be served at once.
    pub(super) fn has_lease(&self, now: MonotonicTime, applied: u64) -> bool {
        self.delegate().is_some_and(|delegate| delegate.can_serve(now, applied))
    }

    /// Publishes the leader's current region, term and applied index to reader threads.
    pub(super) fn update_delegate(&mut self) {
        let term = self.raft_group.raft.term;
        if self.apply.applied_term() != term || !self.may_serve_reads() {
            return;
        }
        let Some(leader) = self.role.leader_mut() else { return };

        let region = self.raft_group.store().region();
        let locks = self.locks.table();
        if let Some(delegate) = &leader.lease.delegate
            && delegate.region == *region
            && delegate.pessimistic_locks.as_ref().map(Arc::as_ptr) == locks.map(Arc::as_ptr)
        {
            return delegate.set_applied(self.apply.applied_index());
        }

        // Complete the new delegate before it gets the lease, because readers use it at once.
        let flow = self.reads.flow().clone();
        let mut delegate = ReadDelegate::new(region.clone(), self.peer, term, flow);
        delegate.pessimistic_locks = locks.cloned();
        let delegate = Arc::new(delegate);
        delegate.raise_read_floor(leader.follower_reads.floor());
        delegate.set_applied(self.apply.applied_index());
        self.store_context.read_delegates.set(delegate.clone());
        leader.lease.delegate = Some(delegate);
        self.publish_lease();
    }

    /// Asserts that other threads compute the lease for this term, and from the members that were last applied.
    pub(super) fn assert_delegate_is_current(&self) {
        let Some(delegate) = self.delegate() else { return };
        assert_eq!(delegate.term, self.raft_group.raft.term, "a lease has outlived its term");
        assert_eq!(delegate.region.epoch(), self.region().epoch(), "a lease is for an old region");
    }

    /// Stops reads on callers' threads, so that they go through the worker again.
    pub(super) fn drop_delegate(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        if leader.lease.delegate.take().is_some() {
            self.store_context.read_delegates.remove(self.region_id());

            // Withdraw the role now, not at the end of the round: proposals may get the reply *unknown* next, which
            // releases their in-memory locks.
            self.set_published_role(None);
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
