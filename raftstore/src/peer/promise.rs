//! A follower's [promise](crate::lease::Promise) to its leader, which takes the place of its election timer.
//!
//! A follower is *bound* while its promise holds. It hears nothing from an idle leader, so it asks with
//! `MsgCheckLeader` if it may have missed a message, for example if entries stay uncommitted. It asks again until
//! it gets the commit index, a release or a tombstone.
//!
//! **Invariant.** A bound follower neither votes nor campaigns, whatever becomes of its term. Asserted in
//! `step_raft` and `handle_role_change`. Checked by
//! `a_bound_follower_does_not_vote_even_after_it_has_learned_of_a_later_term` and `raft_seeds_hold`.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::StoreId;

use super::Peer;
use crate::lease::{Epoch, Promise};
use crate::message::counts::peek_message_type;
use crate::message::effects::Effects;
use crate::planted::planted_bug;

/// A replica's relation to the leader that it last followed. It outlasts changes of role, because a promise that was
/// released must not be made again.
#[derive(Debug, Default)]
pub(super) struct Following {
    promise: Promise,
    /// The leader that has the promise, or last had one.
    leader: metapb::Peer,
    /// The newest `MsgCommit`, which may overtake its entries.
    announced_commit: Commit,
}

/// A commit index, and the term of the leader that has announced it. A later term is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Commit {
    term: u64,
    index: u64,
}

impl Following {
    /// The term of the promise, unless it was released. Its epoch may have ended.
    pub(super) fn promised_term(&self) -> Option<u64> {
        self.promise.term()
    }

    /// The store of the leader that has an unreleased promise.
    pub(super) fn leader_store(&self) -> Option<StoreId> {
        self.promised_term().map(|_| self.leader.store())
    }

    /// Returns the epoch to confirm to the leader of `term`, if it has the promise.
    pub(super) fn promised_epoch(&self, term: u64) -> Option<Epoch> {
        self.promise.epoch_in(term)
    }
}

/// What decides when a follower asks its leader. A message from the leader resets it.
#[derive(Debug, Default)]
pub(super) struct LeaderCheck {
    /// Whether to ask the leader until it responds.
    is_requested: bool,
    /// Ticks awake since the leader was last heard from or asked.
    silent_ticks: u64,
    /// Ticks awake and bound since the leader was last heard from.
    ticks_without_contact: u64,
}

impl Peer {
    /// Whether this replica's promise holds.
    pub(super) fn is_bound(&self) -> bool {
        self.following.promise.holds(|store| self.store_context.liveness.status(store).supported)
    }

    /// Whether no promise forbids voting and campaigning, not even one that a restart has erased.
    pub(super) fn may_vote(&self) -> bool {
        self.store_context.liveness.is_restart_wait_over() && !self.is_bound()
    }

    /// Makes the promise that came with an append or a heartbeat, if raft has accepted its sender as the leader.
    pub(super) fn on_promise_request(&mut self, from: metapb::Peer, term: u64, epoch: Epoch) {
        let raft = &self.raft_group.raft;
        let is_from_leader = (raft.term, raft.leader_id) == (term, from.id);
        let is_new = self.following.promise.epoch_in(term) != Some(epoch);

        // A split may replace an uninitialised replica, and its promise would be lost.
        if is_from_leader && is_new && self.is_initialised() {
            let supported = self.store_context.liveness.status(from.store()).supported;
            self.following.promise.on_request(term, from.store(), epoch, supported);
            self.following.leader = from;
        }
    }

    /// Ends the promise if `message` proves that its leader has no lease.
    pub(super) fn check_for_release(&mut self, message: &Message) {
        let previous_term = message.term.saturating_sub(1);
        match message.get_msg_type() {
            // Only a leader sends these, and it could not be elected while an earlier one had a lease.
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                self.following.promise.release(previous_term);
            }
            // A leader revokes its lease before it sends this, and so before the transfer's target campaigns.
            MessageType::MsgTimeoutNow => self.following.promise.release(message.term),
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER => {
                self.following.promise.release(previous_term);
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                // A leader that campaigns has stepped down.
                self.on_release(message.from, previous_term);
                // Any other candidate may know of a release that was lost on its way here.
                self.check_leader_soon();
            }
            _ => {}
        }
    }

    /// Handles a message which shows that peer `from` leads neither in `term` nor in an earlier one.
    pub(super) fn on_release(&mut self, from: u64, term: u64) {
        planted_bug!(FollowersNotReleased, return);
        let Some(promised_term) = self.following.promise.term() else { return };
        if from != self.following.leader.id || term < promised_term {
            return;
        }
        self.following.promise.release(promised_term);

        // Raft would ignore candidates until the leader has been silent for an election timeout.
        if self.raft_group.raft.leader_id == from {
            self.election_timer().skip_to_timeout();
        }
    }

    /// Records a leader's `MsgCommit`.
    pub(super) fn on_commit(&mut self, term: u64, index: u64) {
        self.following.announced_commit =
            self.following.announced_commit.max(Commit { term, index });
    }

    /// Commits up to the announced index, once the log has the leader's own entry there.
    pub(super) fn adopt_announced_commit(&mut self) {
        let Commit { term, index } = self.following.announced_commit;
        let raft = &mut self.raft_group.raft;
        if raft.state == StateRole::Follower
            && raft.term == term
            && index <= raft.raft_log.last_index()
        {
            raft.raft_log.maybe_commit(index, term);
        }
    }

    /// Records a message from `sender`. If that is the leader, a requested leader check is no longer needed.
    pub(super) fn record_leader_contact(&mut self, sender: u64) {
        if sender == self.raft_group.raft.leader_id
            && let Some(follower) = self.role.follower_mut()
        {
            follower.leader_check = LeaderCheck::default();
        }
    }

    /// Keeps a follower awake until its leader has confirmed that it still leads, and that this replica is a member.
    pub fn check_leader_soon(&mut self) {
        if let Some(follower) = self.role.follower_mut() {
            follower.leader_check.is_requested = true;
        }
    }

    /// Whether a bound follower has a reason to ask its leader.
    pub(super) fn needs_leader_check(&self) -> bool {
        let raft = &self.raft_group.raft;
        // A leader that has committed beyond this log sends the commit index together with the missing entries.
        let announced = self.following.announced_commit;
        let is_behind = announced.term == raft.term && announced.index > raft.raft_log.last_index();
        let awaits_commit = raft.raft_log.committed < raft.raft_log.last_index() && !is_behind;

        (awaits_commit && self.role.follower().is_some()) || self.has_urgent_leader_check()
    }

    /// Whether a bound follower has a reason to ask its leader, apart from entries that may be committed.
    pub(super) fn has_urgent_leader_check(&self) -> bool {
        let Some(follower) = self.role.follower() else { return false };
        let leader = self.region().peer_by_id(self.following.leader.peer_id());
        // It may have missed its removal, and the sweep checks that only for replicas that hibernate.
        let may_be_stale = follower.leader_check.ticks_without_contact
            >= self.store_context.config.stale_peer_ticks;

        follower.leader_check.is_requested
            || may_be_stale
            || self.raft_group.raft.leader_id != self.following.leader.id
            // A leader that is demoted or removed does not campaign, so it does not repeat its release.
            || leader.is_none_or(metapb::Peer::is_learner)
            || self.has_pending_reads()
            || self.is_frozen()
    }

    /// Ticks the election timer of a replica that does not lead.
    pub(super) fn tick_election(&mut self) {
        if !self.may_vote() {
            return self.election_timer().advance_short_of_timeout(1);
        }

        // Pause the election timer of a replica that must not become leader: raft asserts that a new leader's log is
        // durable, a replica installing a snapshot takes no Ready, and one on a faulty store could not serve.
        if self.unpersisted.is_empty() && self.installing.is_none() && !self.must_not_lead() {
            self.raft_group.tick();
        }
    }

    /// Contacts a leader from which a message is overdue.
    pub(super) fn tick_following(&mut self, effects: &mut Effects) {
        let is_bound = self.is_bound();
        let leader = if is_bound { Some(self.following.leader) } else { self.leader() };
        let Some(leader) = leader else { return };
        let Some(follower) = self.role.follower_mut() else { return };
        if is_bound {
            // Store liveness stands in for the leader's heartbeats.
            self.contacts.record_alive(leader.peer_id(), self.ticks);
            follower.leader_check.ticks_without_contact += self.elapsed_ticks;
        }
        if (is_bound && !self.needs_leader_check()) || !self.tick_leader_silence(leader) {
            return;
        }

        if is_bound {
            self.send_leader_check(effects);
        }

        // Only a raft heartbeat renews a promise, or lets the leader find out that this replica has a later term.
        let needs_heartbeat = !is_bound || self.raft_group.raft.leader_id != leader.id;
        if needs_heartbeat && !self.store_context.liveness.status(leader.store()).is_unreachable {
            self.send_extra(leader, ExtraMessageType::MsgRegionWakeUp, effects);
        }
    }

    /// Counts a tick of waiting for `leader`. Returns `true` each time that its message is overdue again.
    fn tick_leader_silence(&mut self, leader: metapb::Peer) -> bool {
        let Some(follower) = self.role.follower_mut() else { return false };
        let two_heartbeats = 2 * self.store_context.config.heartbeat_ticks as u64;
        let round_trip = self.store_context.liveness.round_trip_ticks(leader.store());

        let check = &mut follower.leader_check;
        check.silent_ticks += self.elapsed_ticks;
        // The leader of a steady follower skips as many ticks before it announces a commit.
        let skipped_ticks = self.elapsed_ticks - 1;
        let is_overdue = check.silent_ticks >= two_heartbeats + round_trip + skipped_ticks;
        if is_overdue {
            check.silent_ticks = 0;
        }
        is_overdue
    }

    pub(super) fn send_leader_check(&self, effects: &mut Effects) {
        let Some(term) = self.following.promise.term() else { return };
        let check = ExtraMessage {
            r#type: ExtraMessageType::MsgCheckLeader.into(),
            term,
            ..ExtraMessage::default()
        };
        self.send_extra_message(self.following.leader, check, effects);
    }

    /// Handles a member's message if that changes nothing here, and so need not wake the replica. Returns `false` if
    /// the message must be [stepped](Peer::step).
    pub fn handle_without_waking(&mut self, envelope: &RaftMessage, effects: &mut Effects) -> bool {
        let is_pre_vote =
            peek_message_type(&envelope.message) == Some(MessageType::MsgRequestPreVote);
        if (envelope.extra_msg.is_none() && !is_pre_vote) || envelope.is_tombstone {
            return false;
        }
        let (Some(from), Some(to)) = (envelope.from_peer, envelope.to_peer) else { return false };
        let is_member = self.region().peer_by_id(from.peer_id()).is_some();
        if !self.is_active() || to.id != self.peer.id || !is_member {
            return false;
        }

        let Some(extra) = &envelope.extra_msg else {
            return Message::parse_from_bytes(&envelope.message)
                .is_ok_and(|request| self.dismiss_pre_vote(from, &request, effects));
        };
        match extra.r#type() {
            ExtraMessageType::MsgCheckLeader if self.leads_in(extra.term) => {
                self.send_commit(from, effects);
                true
            }
            ExtraMessageType::MsgCommit => {
                self.is_hibernating()
                    && extra.commit_index <= self.raft_group.raft.raft_log.committed
            }
            ExtraMessageType::MsgRegionWakeUp => self.is_hibernating() && !self.is_leader(),
            ExtraMessageType::MsgLeaderAlive => self.is_hibernating(),
            _ => false,
        }
    }

    /// Dismisses a candidate that has merely lost contact with a live leader, as all replicas of a store do when it
    /// restarts or is cut off. The leader contacts it when its store has a new epoch.
    fn dismiss_pre_vote(
        &mut self,
        candidate: metapb::Peer,
        request: &Message,
        effects: &mut Effects,
    ) -> bool {
        planted_bug!(PromiseIgnored, self.on_release(self.following.leader.id, u64::MAX));
        let raft = &self.raft_group.raft;
        let is_leader_alive = if self.is_leader() {
            // A stalled member may have just been created by a split. No new epoch makes the leader contact it.
            request.term <= raft.term + 1 && !self.is_stalled(&candidate)
        } else {
            // A candidate with a longer log may know that the leader has been demoted.
            let log = &raft.raft_log;
            let is_ahead = (request.log_term, request.index) > (log.last_term(), log.last_index());
            !is_ahead && candidate.id != self.following.leader.id && self.is_bound()
        };
        // A store that receives nothing would only repeat its request.
        let is_reachable = !self.store_context.liveness.status(candidate.store()).is_unreachable;
        if is_leader_alive && is_reachable {
            self.send_extra(candidate, ExtraMessageType::MsgLeaderAlive, effects);
        }
        is_leader_alive
    }
}
