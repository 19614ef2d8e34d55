//! Validates messages from other replicas and steps them into raft.
//!
//! The raft crate trusts its input, and panics on some well-formed messages. So each message is checked first: its
//! sender and receiver, its type, and its contents. A message that fails is dropped, which is safe because raft
//! retries.
//!
//! **Invariant.** If the current leader's heartbeat has a commit index past the end of this replica's log, the replica
//! has lost acknowledged entries. The store then stops with an error that names the region. Checked by
//! `a_store_that_has_lost_acknowledged_entries_stops_and_reports_them`.
//!
//! **Invariant.** A leader that contradicts a committed entry was elected by replicas that have lost it. The store
//! stops then too, before that leader overwrites what may be the last copy. Checked by
//! `a_store_ends_if_a_new_leader_contradicts_a_committed_entry`.

use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{HardState, Message, MessageType};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::PeerId;
use slog::debug;

use super::Peer;
use super::full_disk::SpaceReport;
use super::role::DeferredTransfer;
use crate::lease::Epoch;
use crate::message::effects::Effects;
use crate::region::state::corrupted_log;
use crate::shared::store_context::StoreCounters;
use crate::{CorruptionKind, Error, Result};

impl Peer {
    /// Handles a message from another replica, already known to be for this store. An error means that the log has lost
    /// acknowledged entries, and is fatal to the store.
    pub fn step(&mut self, envelope: RaftMessage, effects: &mut Effects) -> Result<()> {
        let (Some(from), Some(to)) = (envelope.from_peer, envelope.to_peer) else { return Ok(()) };

        // A release counts even if its sender has been removed from the region.
        if let Some(extra) = &envelope.extra_msg
            && extra.r#type() == ExtraMessageType::MsgRelease
        {
            if self.is_active() {
                self.on_release(from.id, extra.term);
            }
            return Ok(());
        }

        // Raft knows nothing of epochs or tombstones, so filter out removed and replaced replicas first.
        if !self.is_active() || !self.check_envelope(&envelope, from, to, effects) {
            return Ok(());
        }

        // Any message shows that the sender is alive, even one that is dropped below.
        self.record_sender(from);
        self.record_merge_version(from, envelope.merge_version);
        if let Some(extra) = &envelope.extra_msg {
            self.step_extra(from, extra, epoch_of(&envelope), effects);
            return Ok(());
        }

        let Ok(message) = Message::parse_from_bytes(&envelope.message) else {
            self.refuse_message("it cannot be decoded");
            return Ok(());
        };

        // Only the envelope was checked above, but raft acts on the ids inside it.
        let is_addressed = message.from == from.id && message.to == to.id;
        if !is_addressed || !is_plausible(&message) {
            self.refuse_message("it failed validation");
            return Ok(());
        }

        self.check_for_release(&message);
        if !self.may_step(&message)? {
            self.refuse_message("the replica cannot accept it now");
            return Ok(());
        }

        let kind = message.get_msg_type();
        let term = message.term;
        let promise = (envelope.promise_epoch != 0).then_some(Epoch(envelope.promise_epoch));
        self.step_raft(message, effects);
        self.after_step(from, kind, term, promise);
        Ok(())
    }

    /// Updates promises after raft has handled a message, and so has settled the replica's term and leader.
    fn after_step(
        &mut self,
        from: metapb::Peer,
        kind: MessageType,
        term: u64,
        promise: Option<Epoch>,
    ) {
        self.record_leader_contact(from.id);
        match kind {
            MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                self.forget_dismissal();
                if let Some(epoch) = promise {
                    self.on_promise_request(from, term, epoch);
                }
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse => {
                self.on_response(from.peer_id(), term, promise);
            }
            MessageType::MsgRequestPreVote => {
                self.forget_dismissal();
                // If this is the leader, the sender has missed that.
                self.raft_group.ping();
            }
            _ => {}
        }
    }

    /// Returns whether the message is for this replica and its sender is not known to be removed. Otherwise acts on the
    /// mismatch: destroys this replica if it is stale, or sends a tombstone if the sender is.
    fn check_envelope(
        &mut self,
        envelope: &RaftMessage,
        from: metapb::Peer,
        to: metapb::Peer,
        effects: &mut Effects,
    ) -> bool {
        if from.id == self.peer.id {
            self.refuse_message("it claims to come from this replica");
            return false;
        }
        if envelope.is_tombstone && envelope.is_region_gone {
            self.on_region_gone(from, effects);
            return false;
        }

        let epoch = epoch_of(envelope);
        if to.id > self.peer.id {
            // Peer ids only grow and a store has one replica per region, so this one must have been removed.
            self.start_destroy("a newer replica replaces it", effects);
            return false;
        }
        if to.id < self.peer.id {
            // Meant for an earlier replica on this store. Still notify a removed sender: if all the replicas it knows
            // are gone, it would never find out otherwise.
            if !envelope.is_tombstone && self.is_former_member(&from, &epoch) {
                self.send_tombstone(from, envelope, effects);
            }
            return false;
        }

        if envelope.is_tombstone {
            // The sender claims that this replica was removed. The epoch decides whether to believe it.
            self.handle_tombstone(&epoch, effects);
            return false;
        }
        if self.is_former_member(&from, &epoch) {
            // The leader no longer replicates to the sender, so it cannot learn of its removal from the log.
            self.send_tombstone(from, envelope, effects);
            return false;
        }

        // This replica is a member at the sender's `conf_ver`, so only a newer tombstone may destroy it.
        self.contacts.record_membership(epoch.conf_ver);
        true
    }

    /// Whether a replica has been heard from within an election timeout.
    pub(super) fn is_recently_active(&self, from: PeerId) -> bool {
        let timeout = self.store_context.config.election_ticks as u64;
        !self.is_absent(from)
            && self.contacts.last_heard(from).is_some_and(|tick| tick + timeout >= self.ticks)
    }

    fn record_sender(&mut self, from: metapb::Peer) {
        self.contacts.record_sender(from, self.raft_group.store().region(), self.ticks);
        if let Some(leader) = self.role.leader_mut() {
            leader.absences.on_message(from.peer_id());
        }
    }

    /// Logs and counts a dropped message.
    fn refuse_message(&self, reason: &'static str) {
        debug!(self.store_context.logger, "dropped a raft message"; "region" => self.region().id, "reason" => reason);
        StoreCounters::add(&self.store_context.counters.messages_refused, 1);
    }

    /// Whether the sender was removed from the region and does not know it.
    fn is_former_member(&self, from: &metapb::Peer, epoch: &metapb::RegionEpoch) -> bool {
        self.is_initialised()
            && epoch.conf_ver < self.region().epoch().conf_ver
            && self.region().peer_by_id(from.peer_id()).is_none()
    }

    fn send_tombstone(&self, to: metapb::Peer, message: &RaftMessage, effects: &mut Effects) {
        effects.send.push(tombstone_for(to, message, self.peer, self.region().epoch()));
    }

    /// Handles a message that is not part of raft.
    fn step_extra(
        &mut self,
        from: metapb::Peer,
        extra: &ExtraMessage,
        epoch: metapb::RegionEpoch,
        effects: &mut Effects,
    ) {
        match extra.r#type() {
            ExtraMessageType::MsgCommit => {
                self.record_leader_contact(from.id);
                self.on_commit(extra.term, extra.commit_index);
            }
            ExtraMessageType::MsgLeaderAlive => {
                if let Some(candidate) = self.role.pre_candidate_mut() {
                    candidate.dismissed_by = Some(from.store());
                    self.unconfirmed_release = None;
                }
            }
            ExtraMessageType::MsgMerge => {
                self.decide_merge(epoch, extra.merge.as_deref().cloned().unwrap_or_default())
            }
            ExtraMessageType::MsgCatchUpLimitRequest => self.send_catch_up_limit(from, effects),
            ExtraMessageType::MsgCatchUpLimitResponse => {
                self.note_space_report(from.id, epoch.version, SpaceReport::decode(extra));
            }
            // The sender is a member that misses its leader. Only a leader responds.
            ExtraMessageType::MsgRegionWakeUp | ExtraMessageType::MsgCheckStalePeer => {
                self.raft_group.ping();
            }
            _ => {}
        }
    }

    /// Returns whether raft can safely be given this message from the network.
    fn may_step(&self, message: &Message) -> Result<bool> {
        use MessageType::{
            MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgReadIndex,
            MsgReadIndexResp, MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote,
            MsgRequestVoteResponse, MsgSnapshot, MsgTimeoutNow, MsgTransferLeader,
        };
        self.check_leader_completeness(message)?;

        Ok(match message.get_msg_type() {
            // Dropping entries while the disk is behind bounds memory. The leader resends them.
            MsgAppend => {
                is_contiguous(message)
                    && (message.entries.is_empty() || !self.is_append_backlog_full())
            }
            MsgAppendResponse => self.is_acknowledgement_in_range(message),
            // The single entry carries the read's context.
            MsgReadIndex | MsgReadIndexResp => message.entries.len() == 1,
            MsgHeartbeat => self.check_heartbeat_commit(message)?,
            // A leader's lease may rely on this replica not voting.
            MsgRequestVote | MsgRequestPreVote => self.may_vote(),
            MsgSnapshot => message.has_snapshot(),
            // Raft would adopt the higher term of a late rejection and forget its leader, whose lease relies on it.
            MsgRequestPreVoteResponse => self.raft_group.raft.state == StateRole::PreCandidate,
            // A leader on a faulty store could not serve.
            MsgTimeoutNow => !self.must_not_lead(),
            MsgHeartbeatResponse | MsgRequestVoteResponse | MsgTransferLeader => true,
            // The other types are local to a replica, and proposals are never forwarded.
            _ => false,
        })
    }

    /// Rejects an acknowledgement past the end of the leader's log: raft would try to replicate from there.
    fn is_acknowledgement_in_range(&self, message: &Message) -> bool {
        !self.is_leader() || message.index <= self.raft_group.raft.raft_log.last_index()
    }

    /// Fails if a leader of this or a later term has a different entry at an index that is committed here.
    fn check_leader_completeness(&self, message: &Message) -> Result<()> {
        let raft = &self.raft_group.raft;
        if message.term < raft.term {
            return Ok(());
        }

        let snapshot = message.get_snapshot().get_metadata();
        let base = match message.get_msg_type() {
            MessageType::MsgAppend if is_contiguous(message) => (message.index, message.log_term),
            MessageType::MsgSnapshot => (snapshot.index, snapshot.term),
            _ => return Ok(()),
        };

        // Logs that agree in an entry agree in all before it, so the last committed one decides.
        let log = &raft.raft_log;
        let entries =
            [base].into_iter().chain(message.entries.iter().map(|entry| (entry.index, entry.term)));
        let Some((index, term)) = entries.take_while(|(index, _)| *index <= log.committed).last()
        else {
            return Ok(());
        };

        // Only an upper bound is known for a truncated entry's term.
        let known_index = index.max(log.first_index() - 1);
        let Ok(local_term) = log.term(known_index) else { return Ok(()) };
        let has_diverged =
            if known_index == index { term != local_term } else { term > local_term };
        if !has_diverged {
            return Ok(());
        }

        Err(Error::corrupted(
            CorruptionKind::Diverged { region_id: self.region_id().get() },
            format!("region {}", self.region_id().get()),
            format!(
                "its leader lacks committed entries: entry {index} is of term {term} there. Another node was \
                 probably started from an old copy of its data directory, and this one may have the only copy of \
                 acknowledged writes. See \"Old copies\" in docs/operate/recovery.md"
            ),
        ))
    }

    /// Returns whether a heartbeat's commit index is within this log. Fails if it proves that acknowledged entries were
    /// lost.
    fn check_heartbeat_commit(&self, message: &Message) -> Result<bool> {
        let raft = &self.raft_group.raft;
        let commit = message.commit;
        let last = raft.raft_log.last_index();

        // After a restart no leader is known, and the leader of an idle region sends only heartbeats, so trust any
        // member.
        let is_member = || self.region().peers.iter().any(|peer| peer.id == message.from);
        let is_from_leader =
            raft.leader_id == message.from || (raft.leader_id == raft::INVALID_ID && is_member());

        // A leader caps a heartbeat's commit index at what this replica has acknowledged.
        if commit > last && message.term == raft.term && is_from_leader {
            let reason = format!(
                "it has lost acknowledged entries: it ends with {last}, the leader knows that it had {commit}"
            );
            let kind = CorruptionKind::LostEntries { region_id: self.region_id().get() };
            return Err(corrupted_log(kind, self.region_id(), reason));
        }

        // From any sender but the current leader, such an index proves no loss. Raft would panic on it.
        Ok(commit <= last)
    }

    /// Passes a validated message to raft, unless it must be deferred or dropped in the replica's current state.
    fn step_raft(&mut self, message: Message, effects: &mut Effects) {
        let kind = message.get_msg_type();

        // Raft cannot undo a snapshot, so check its files and reserve its key range first.
        if kind == MessageType::MsgSnapshot && !self.check_and_reserve_snapshot(&message, effects) {
            return;
        }
        if kind == MessageType::MsgTransferLeader {
            // A follower is asking to lead, but only the scheduler may request that.
            return;
        }
        if kind == MessageType::MsgTimeoutNow && !self.is_idle() {
            // Campaigning now could use an old configuration, lead with entries that are not durable, or read entries
            // that a snapshot has replaced. Defer the message rather than drop it: the leader does not resend it, and
            // accepts no proposals until it gives up an election timeout later.
            if let Some(follower) = self.role.follower_mut() {
                let transfer = DeferredTransfer { message, received_at: self.ticks };
                follower.deferred_transfer = Some(Box::new(transfer));
            }
            return;
        }
        if kind == MessageType::MsgReadIndex {
            // A follower read may have to wait for commits in flight before raft picks its index.
            return self.step_read_index(message);
        }
        if kind == MessageType::MsgReadIndexResp {
            // A read index is a commit index. Raft forgets that if the message has overtaken the entries.
            self.on_commit(message.term, message.index);
        }
        if kind == MessageType::MsgAppend && !self.charge_append(&message) {
            // A rejection would make raft send the entries again at once.
            return self.report_dropped_append(message.from, effects);
        }

        let former_state = self.hard_state();
        if let Err(error) = self.raft_group.step(message) {
            debug!(self.store_context.logger, "raft rejected a message"; "kind" => ?kind, "error" => %error);
        }

        // Leases rest on this, and on promises that a restart has erased.
        assert!(
            !self.has_voted_since(&former_state) || self.may_vote(),
            "a vote has broken a promise"
        );

        // Raft may have drawn a random timeout. Replace it to keep runs reproducible.
        self.seed_election_timeout();
        if kind == MessageType::MsgSnapshot {
            // If raft ignored the snapshot, the range reserved above must not stay blocked.
            self.release_refused_snapshot();
        }

        // If the message deposed this leader, lease reads on other threads must stop at once.
        self.handle_role_change(effects);
    }

    /// Whether this replica has voted for another since it had `former_state`.
    fn has_voted_since(&self, former_state: &HardState) -> bool {
        let raft = &self.raft_group.raft;
        let is_new = raft.term != former_state.term || raft.vote != former_state.vote;
        is_new && raft.vote != raft::INVALID_ID && raft.vote != self.peer.id
    }

    /// Whether no log write, apply task or snapshot installation is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.unpersisted.is_empty() && self.apply.is_idle() && self.installing.is_none()
    }

    /// Steps a deferred `MsgTimeoutNow` once the replica is idle. Drops it if an election timeout has passed, because
    /// the leader has abandoned the transfer by then.
    pub(super) fn step_deferred_transfer(&mut self, effects: &mut Effects) {
        if !self.is_active() || !self.is_idle() {
            return;
        }

        let Some(follower) = self.role.follower_mut() else { return };
        let Some(transfer) = follower.deferred_transfer.take() else { return };
        let age_max = self.store_context.config.election_ticks as u64;
        if self.ticks - transfer.received_at < age_max {
            self.step_raft(transfer.message, effects);
        }
    }

    pub(super) fn has_deferred_transfer(&self) -> bool {
        self.role.follower().is_some_and(|follower| follower.deferred_transfer.is_some())
    }

    /// Reports to raft that a message to peer `to` could not be delivered.
    pub fn report_unreachable(&mut self, to: u64) {
        if self.is_active() {
            self.raft_group.report_unreachable(to);
            self.on_send_failed(PeerId::new(to));
        }
    }
}

fn epoch_of(envelope: &RaftMessage) -> metapb::RegionEpoch {
    envelope.region_epoch.unwrap_or_default()
}

/// Builds the reply that notifies a replica of its removal, with the newer `epoch` as evidence.
pub fn tombstone_for(
    to: metapb::Peer,
    message: &RaftMessage,
    from: metapb::Peer,
    epoch: metapb::RegionEpoch,
) -> RaftMessage {
    RaftMessage {
        region_id: message.region_id,
        from_peer: Some(from),
        to_peer: Some(to),
        region_epoch: Some(epoch),
        is_tombstone: true,
        ..RaftMessage::default()
    }
}

/// No real term or index is this large. Raft adds to them without checking for overflow.
const TERM_OR_INDEX_MAX: u64 = u64::MAX >> 8;

/// Checks that the numbers cannot overflow and that the term is set: raft treats a message without a term as local. The
/// exception is a forwarded `MsgReadIndex`, which must have no term; raft asserts that when it forwards it again.
fn is_plausible(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
        metadata.index,
        metadata.term,
    ];
    let needs_term = message.get_msg_type() != MessageType::MsgReadIndex;

    // Skerry's followers never request snapshots.
    (message.term > 0) == needs_term
        && message.request_snapshot == 0
        && numbers.iter().all(|number| *number <= TERM_OR_INDEX_MAX)
}

/// Checks that an append's indexes are consecutive and its terms never decrease, starting from its base entry. Only
/// index 0 may have term 0: raft uses term 0 for entries that it lacks, so such a base would falsely match.
fn is_contiguous(message: &Message) -> bool {
    if (message.index == 0) != (message.log_term == 0) {
        return false;
    }

    let mut index = message.index;
    let mut term = message.log_term;
    for entry in message.entries.iter() {
        let follows = entry.index == index + 1 && entry.term >= term.max(1);
        if !follows || entry.term > message.term {
            return false;
        }
        index = entry.index;
        term = entry.term;
    }
    true
}
