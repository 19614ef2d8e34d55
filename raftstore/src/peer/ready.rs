//! Turns raft's Ready (messages to send, entries to write, entries to apply) into effects.
//!
//! 1. A leader's messages are sent at once. Other roles hold theirs until the Ready is durable, except for heartbeat
//!    and vote responses, which wait only for the term and vote.
//! 2. Entries, term and vote become a task for the log writer, which also sends their acknowledgements. A Ready with
//!    none of these completes at once if no write is in flight. Otherwise its messages wait for the newest write, whose
//!    entries they may acknowledge.
//! 3. Committed entries go to the apply worker at once; raft hands out only durable ones.
//!
//! While the worker has no credit (byte budget) for entries, only urgent messages are sent ([`super::urgent`]).
//!
//! A new commit index alone is not worth a write. It is stored with the next entries.
//!
//! **Invariants.**
//!
//! 1. Readies become durable in order, because the log writer completes its tasks in order.
//! 2. An entry is stored together with the commit index known when it arrived. Raft changes its membership when a
//!    change is applied, and does not let a replica campaign while it knows about a committed but unapplied change. If
//!    a replica kept the entries after a change but forgot in a crash that the change was committed, the old members
//!    could elect it while the new members have another leader.
//!
//! Checked by `a_voter_that_crashed_before_it_had_applied_a_swap_does_not_lead_without_the_new_one` and
//! `the_commit_index_is_written_with_the_next_entries_and_not_alone`.

use std::collections::VecDeque;

use prost::bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{INVALID_ID, Ready};
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::message::effects::Effects;
use crate::message::{ApplyMessage, ApplyTask, LogTask};
use crate::planted::planted_bug;

/// A replica's tasks at the log writer.
#[derive(Debug, Default)]
pub(super) struct Unpersisted {
    /// The tasks that are not durable yet, in order.
    readies: VecDeque<UnpersistedReady>,
    /// The number of the newest task.
    last_task: u64,
}

/// A log task in flight, and the messages that wait for it.
#[derive(Debug)]
struct UnpersistedReady {
    /// The task's number.
    task: u64,
    /// The number of the newest Ready that this task completes, or 0 if it completes none.
    ready_number: u64,
    /// Whether the task writes a new term or vote.
    has_vote: bool,
    /// Sent once the task is durable.
    messages: Vec<Message>,
}

impl Unpersisted {
    pub(super) fn is_empty(&self) -> bool {
        self.readies.is_empty()
    }

    /// Allocates the number of the next task.
    fn next_task(&mut self) -> u64 {
        self.last_task += 1;
        self.last_task
    }

    /// Adds a task that writes only a term or vote, and completes no Ready. Returns its number.
    pub(super) fn push_vote(&mut self) -> u64 {
        let task = self.next_task();
        let vote = UnpersistedReady { task, ready_number: 0, has_vote: true, messages: Vec::new() };
        self.readies.push_back(vote);
        task
    }
}

impl Peer {
    /// Turns raft's pending work into effects. Called once per worker round, after the round's messages.
    pub fn ready(&mut self, effects: &mut Effects) {
        // First, because an absorbed replica must acknowledge nothing more.
        self.drive_merge(effects);

        // A stopping replica must not use raft, and one that is installing a snapshot has no data to apply entries to.
        if !self.is_active() || self.installing.is_some() {
            return;
        }

        // Submit the round's requests only now, so that writes share an entry and reads share a heartbeat.
        self.propose_writes();
        self.begin_read_round();
        self.search_leader_for_reads(effects);
        self.adopt_announced_commit();

        // A deposed leader's lease must be gone before anything is sent.
        self.assert_role_is_current();
        self.choose_commit_broadcast();

        // Disk states, and the positions of followers, may have changed since the last round.
        self.update_paused_followers();

        // Credit may have been released since the last round, so retry reads for lagging followers.
        self.continue_catch_up();

        // Completing one Ready can produce another.
        while self.is_active() && self.raft_group.has_ready() && self.may_take_ready() {
            // The messages may raise a follower's commit index. Lease reads here must not lag behind follower reads.
            self.update_read_floor();
            let ready = self.raft_group.ready();
            self.handle_ready(ready, effects);
            planted_bug!(AcknowledgeBeforePersist, super::planted::send_acknowledgements(effects));
        }

        // A Ready had to wait. Heartbeats and votes cannot, or a slow disk would cause elections.
        if self.is_active() && self.installing.is_none() && self.raft_group.has_ready() {
            self.send_urgent(effects);
        }
        if self.is_active() {
            // Raft may have asked the storage for a snapshot, and the scheduler may be waiting for a follower.
            self.request_snapshot_build(effects);
            self.report_recovery(effects);
            self.report_paused_followers(effects);

            if self.is_leader() && self.policy().broadcasts_commits {
                self.announce_commit(effects);
            }
            self.try_hibernate();
        }
    }

    /// Followers normally learn of a commit with the next append or tick: an immediate broadcast would double the
    /// messages of an unbatched write. Only region changes, a new leader's first entry, and the writes of a region
    /// whose [policy](crate::region::policy) asks for it are broadcast at once. The latter use `MsgCommit` if they can.
    fn choose_commit_broadcast(&mut self) {
        let can_wait = self.proposals.change_index() <= self.apply.applied_index()
            && (!self.policy().broadcasts_commits || self.can_announce_commits());
        self.raft_group.skip_bcast_commit(can_wait);
    }

    /// A Ready with a snapshot replaces the log and region, so it waits until no write or apply is in flight. A Ready
    /// with entries needs credit, which bounds the backlog of the log writer and the apply workers.
    fn may_take_ready(&self) -> bool {
        self.installing.is_none()
            && (self.raft_group.snap().is_none() || self.is_idle())
            && (self.store_context.credits.has_capacity() || self.is_next_ready_without_entries())
    }

    /// Sends a Ready's messages, schedules its committed entries, and queues its log write.
    fn handle_ready(&mut self, mut ready: Ready, effects: &mut Effects) {
        // Only a leader has these messages. It may replicate entries in parallel with writing them itself.
        self.send_all(ready.take_messages(), effects);
        self.on_read_states(ready.take_read_states());

        // Committed entries are already durable, so they need not wait for this Ready's write. That write overwrites
        // everything after `last_retained`.
        let last_retained = ready.entries().first().map_or(u64::MAX, |first| first.index - 1);
        self.schedule_apply(ready.take_committed_entries(), last_retained, effects);

        let hard_state = ready.hs().cloned();
        let ready_number = ready.number();
        let task = self.unpersisted.next_task();

        // Check this before `append` below replaces the storage's hard state.
        let has_vote =
            ready.hs().is_some_and(|state| self.raft_group.store().log.changes_term_or_vote(state));

        // These messages promise that something is durable, so they must wait for the write.
        let must_sync = ready.must_sync();
        let mut messages = ready.take_persisted_messages();

        // Heartbeat and vote responses acknowledge no entries, so a large append must not delay them.
        let responses = messages.extract_if(.., |message| is_urgent_response(message)).collect();

        // A snapshot clears the log, so its operations come before any append.
        let (mut operations, data) = if ready.snapshot().is_empty() {
            (Vec::new(), None)
        } else {
            self.accept_snapshot(&ready, task)
        };
        self.hold_snapshot_acknowledgements(&mut messages);

        let credit = self.store_context.credits.for_log(ready.entries());

        // A snapshot may be followed by entries that arrived while it was waiting.
        let entries = ready.take_entries();
        operations.extend(self.raft_group.mut_store().append(task, entries, hard_state.as_ref()));

        // Raft can carry on during the write. It counts the entries as durable only after `on_persist_ready`.
        self.raft_group.advance_append_async(ready);
        if !operations.is_empty() {
            // The log writer sends the acknowledgements. Other messages are held until it reports to `on_persisted`.
            let acknowledgements =
                if must_sync { self.take_acknowledgements(&mut messages) } else { Vec::new() };
            self.unpersisted.readies.push_back(UnpersistedReady {
                task,
                ready_number,
                has_vote,
                messages,
            });
            let task = LogTask::new(self.region_id(), self.serial, task, operations);
            let task = LogTask { must_sync, acknowledgements, credit, ..task };
            match data {
                // A snapshot is recorded in the data engine first, so that a crash while clearing the log is
                // repairable.
                Some(data) => effects.apply.push(ApplyMessage::SyncDataThenLog { data, task }),
                None => effects.log.push(task),
            }
        } else if let Some(newest) = self.unpersisted.readies.back_mut() {
            // Nothing to write, but the messages may acknowledge entries that an earlier task is still writing.
            newest.ready_number = ready_number;
            newest.messages.extend(messages);
        } else {
            // Nothing to write and nothing in flight: the Ready is already durable.
            self.raft_group.on_persist_ready(ready_number);
            self.send_all(messages, effects);
        }

        // Last, so that the responses also wait for a vote in the task queued above.
        self.send_after_vote(responses, effects);
    }

    /// Takes the responses to appends out of `messages`, ready to be sent. Unlike others, sending them has no effect on
    /// this replica.
    fn take_acknowledgements(&self, messages: &mut Vec<Message>) -> Vec<RaftMessage> {
        let mut acknowledgements = Vec::new();
        for message in messages.extract_if(.., |message| is_append_response(message)) {
            if let Some(to_peer) = self.find_peer(PeerId::new(message.to)) {
                acknowledgements.push(self.build_raft_message(to_peer, &message));
            }
        }
        acknowledgements
    }

    /// Sends messages that promise only a term and a vote, as soon as those are durable.
    pub(super) fn send_after_vote(&mut self, responses: Vec<Message>, effects: &mut Effects) {
        match self.unpersisted.readies.iter_mut().rev().find(|task| task.has_vote) {
            Some(vote) => vote.messages.extend(responses),
            None => self.send_all(responses, effects),
        }
    }

    /// Called when the log writer has completed task `number`.
    pub fn on_persisted(&mut self, number: u64, effects: &mut Effects) {
        // A stopping replica's last task deletes its log, and belongs to no Ready.
        if self.is_destroy_task(number) {
            return self.finish_destroy(effects);
        }

        // Tasks complete in order, so all earlier ones are durable too.
        while self.unpersisted.readies.front().is_some_and(|first| first.task <= number) {
            let done = self.unpersisted.readies.pop_front().expect("the queue is not empty");
            if self.is_active() {
                self.raft_group.mut_store().log.persisted(done.task);
                if self.raft_group.store().log.may_notify_raft() {
                    // This also covers earlier Readies that were withheld while an overwrite was in flight.
                    self.raft_group.on_persist_ready(done.ready_number);
                }

                // The held acknowledgements are now true, and the entries can be read back from disk.
                self.send_all(done.messages, effects);
                self.trim_cache();
            }

            // Even for a stopping replica: its destruction waits for the installation that starts here.
            self.on_snapshot_persisted(done.task, effects);
        }

        // A leader transfer or the replica's destruction may have been waiting for these writes.
        self.step_deferred_transfer(effects);
        self.continue_destroy(effects);
    }

    /// Whether anything waits for the results of this replica's log and apply tasks. If not, they may be delivered as
    /// late as its next tick. That is the usual case, between the writes of a region whose members are settled.
    pub fn awaits_results(&self) -> bool {
        if !self.is_active() {
            return !self.is_destroyed();
        }
        if self.is_idle() {
            return false;
        }

        let raft = &self.raft_group.raft;
        let holds_messages = |task: &UnpersistedReady| task.has_vote || !task.messages.is_empty();

        // Raft applies only entries that it knows to be durable here.
        raft.raft_log.committed > raft.raft_log.persisted
            || (self.is_leader() && self.commit_needs_own_disk())
            || self.unpersisted.readies.iter().any(holds_messages)
            || self.has_pending_reads()
            // The rest is rare: a new term, a change of the region or the leader, or a snapshot.
            || self.apply.applied_term() != raft.term
            || self.proposals.change_index() > self.apply.applied_index()
            || self.is_frozen()
            || self.has_deferred_transfer()
            || self.installing.is_some()
            || self.raft_group.snap().is_some()
    }

    /// Whether this leader's own write may complete a majority: it is the only voter, or a follower has been faster.
    fn commit_needs_own_disk(&self) -> bool {
        let raft = &self.raft_group.raft;
        let is_ahead = |peer: &metapb::Peer| {
            raft.prs()
                .get(peer.id)
                .is_some_and(|progress| progress.matched > raft.raft_log.committed)
        };
        !self.unpersisted.is_empty()
            && (self.other_members().all(|peer| peer.role() != PeerRole::Voter)
                || self.other_members().any(is_ahead))
    }

    /// Sends committed entries to the apply worker. `last_retained` is the last index that the current Ready does not
    /// overwrite.
    fn schedule_apply(&mut self, entries: Vec<Entry>, last_retained: u64, effects: &mut Effects) {
        let Some(last) = entries.last() else { return };
        let last_index = last.index;
        let last_term = last.term;
        self.apply.on_scheduled(&entries);

        let raft_log = &self.raft_group.raft.raft_log;

        // The apply worker stores this commit index, and a restart refuses a log that lacks that entry. Other replicas
        // may have committed entries that are not durable here yet, so cap it.
        let durable = self.raft_group.store().log.durable_up_to().min(last_retained);
        let commit_index = raft_log.committed.min(durable).max(last_index);
        let commit_term = raft_log.term(commit_index).unwrap_or(last_term);

        let committed_at = self.store_context.clock.monotonic();
        let proposals = self.proposals.take_decided(last_index, last_term);
        for proposal in &proposals {
            let latency = committed_at.saturating_sub(proposal.proposed_at);
            self.store_context.counters.latencies.commit.observe(latency.as_secs_f64());
        }

        effects.apply.push(ApplyMessage::Apply(Box::new(ApplyTask {
            region_id: self.region_id(),
            serial: self.serial,
            commit_index,
            commit_term,
            committed_at,
            proposals,
            credit: self.store_context.credits.for_apply(&entries),
            entries,
        })));
    }

    pub(super) fn send_all(&mut self, messages: Vec<Message>, effects: &mut Effects) {
        for message in messages {
            self.send(message, effects);
        }
    }

    fn send(&mut self, message: Message, effects: &mut Effects) {
        // Without a known store the message cannot be routed. Raft tolerates the loss.
        let Some(to_peer) = self.find_peer(PeerId::new(message.to)) else { return };
        match message.get_msg_type() {
            // Raft created this append before the pause, for example in response to a rejected probe.
            MessageType::MsgAppend if self.is_follower_paused(message.to) => return,
            // Catch-up entries hold their credit until the follower acknowledges them.
            MessageType::MsgAppend => self.track_catch_up_batch(&message),
            // The target may win an election at any moment from now on, so the lease is no longer safe.
            MessageType::MsgTimeoutNow => self.revoke_lease(),
            // The follower may now serve entries that this leader has not applied, so lease reads must wait for them.
            MessageType::MsgReadIndexResp => self.grant_follower_read(),
            _ => {}
        }
        effects.send.push(self.build_raft_message(to_peer, &message));
    }

    /// Wraps a raft message in the envelope that routes it between stores.
    fn build_raft_message(&self, to_peer: metapb::Peer, message: &Message) -> RaftMessage {
        let region = self.region();
        // These messages can create the replica on the receiving store, which needs the range to check for overlaps.
        let may_create_replica = match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
            MessageType::MsgHeartbeat => message.commit == 0,
            _ => false,
        };
        let (start_key, end_key) = if may_create_replica && self.is_initialised() {
            (region.start_key.clone(), region.end_key.clone())
        } else {
            (Bytes::new(), Bytes::new())
        };

        RaftMessage {
            region_id: region.id,
            from_peer: Some(self.peer),
            to_peer: Some(to_peer),
            message: message.write_to_bytes().expect("no required fields").into(),
            region_epoch: Some(self.epoch_for(to_peer.peer_id())),
            start_key,
            end_key,
            promise_epoch: self.promise_epoch_for(to_peer, message).map_or(0, |epoch| epoch.0),
            merge_version: self.merge_version(),
            is_low_priority: message.get_msg_type() == MessageType::MsgSnapshot
                && !self.needs_repair(),
            ..RaftMessage::default()
        }
    }

    /// Sends a message that is not part of raft, and has no content but its `kind`.
    pub(super) fn send_extra(
        &self,
        to: metapb::Peer,
        kind: ExtraMessageType,
        effects: &mut Effects,
    ) {
        let extra = ExtraMessage { r#type: kind.into(), ..ExtraMessage::default() };
        self.send_extra_message(to, extra, effects);
    }

    pub(super) fn send_extra_message(
        &self,
        to: metapb::Peer,
        extra: ExtraMessage,
        effects: &mut Effects,
    ) {
        if to.id == INVALID_ID {
            return;
        }
        effects.send.push(RaftMessage {
            region_id: self.region().id,
            from_peer: Some(self.peer),
            to_peer: Some(to),
            region_epoch: Some(self.epoch_for(to.peer_id())),
            extra_msg: Some(extra),
            merge_version: self.merge_version(),
            ..RaftMessage::default()
        });
    }
}

/// Whether the message is a response to entries or to a snapshot.
pub(super) fn is_append_response(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppendResponse
}

/// Whether the message is a response to a heartbeat, vote or pre-vote.
pub(super) fn is_urgent_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    )
}
