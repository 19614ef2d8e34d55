//! Messages that are sent even when the worker has no [credit](crate::message::credits).
//!
//! While the disk cannot keep up, no entries are taken from raft ([`crate::message::credits`]). Leadership must not
//! depend on that: without heartbeats, heartbeat responses and votes, a store would lose all its leaders at once, to
//! stores under the same load. So:
//!
//! 1. A Ready with no entries to write or apply is taken as usual. Most regions need nothing more.
//! 2. Otherwise messages and ReadIndex results are taken directly from raft. A leader sends all its messages at once,
//!    since its followers may be faster than its own disk. The others send only heartbeat and vote responses; if a
//!    vote is new, the vote is written on its own and the responses wait for it.
//! 3. Incoming entries are dropped once enough are waiting. The leader resends them.
//!
//! The same applies while a snapshot waits for the replica's writes and apply tasks to finish.
//!
//! **Invariant.** On this path a follower acknowledges no entries, and promises no term or vote that is not durable. A
//! candidate with entries that are not durable asks for no votes. Checked by
//! `a_vote_that_overtakes_entries_is_on_the_disk_before_it_leaves` and `raft_seeds_hold`.

use raft::StateRole;
use raft::eraftpb::Message;

use super::Peer;
use super::ready::is_urgent_response;
use crate::message::LogTask;
use crate::message::effects::Effects;

/// How many full-size messages of entries may wait in raft while there is no credit.
const MESSAGES_WAITING_MAX: usize = 4;

impl Peer {
    /// Whether the next Ready has nothing to apply, and nothing to write except a vote.
    pub(super) fn is_next_ready_without_entries(&self) -> bool {
        let log = &self.raft_group.raft.raft_log;
        log.unstable_entries().is_empty()
            && log.unstable_snapshot().is_none()
            && !log.has_next_entries_since(self.apply.scheduled_index())
    }

    /// Whether incoming entries must be dropped (step 3).
    pub(super) fn is_append_backlog_full(&self) -> bool {
        let message_bytes_max = self.store_context.config.message_size_max.as_usize();
        let waiting_bytes = self.raft_group.raft.raft_log.unstable().entries_size;
        !self.store_context.credits.has_capacity()
            && waiting_bytes >= MESSAGES_WAITING_MAX * message_bytes_max
    }

    /// Sends urgent messages without taking a Ready (step 2).
    pub(super) fn send_urgent(&mut self, effects: &mut Effects) {
        // The messages may raise a follower's commit index, and lease reads must not lag behind follower reads.
        self.update_read_floor();

        let raft = &mut self.raft_group.raft;
        let urgent: Vec<Message> = match raft.state {
            StateRole::Leader => std::mem::take(&mut raft.msgs),
            // A candidate cannot win here, so it must at least let another one win.
            StateRole::Follower | StateRole::PreCandidate | StateRole::Candidate => {
                raft.msgs.extract_if(.., |message| is_urgent_response(message)).collect()
            }
        };

        let read_states = std::mem::take(&mut raft.read_states);
        self.on_read_states(read_states);

        // Queue the write of a new vote first, so that the messages wait for it.
        self.write_vote(effects);
        self.send_after_vote(urgent, effects);
    }

    /// Writes term and vote, if they are new, without the entries that came with them.
    fn write_vote(&mut self, effects: &mut Effects) {
        let state = self.raft_group.raft.hard_state();
        let Some(operation) = self.raft_group.mut_store().log.vote(&state) else { return };
        let task = self.unpersisted.push_vote();
        effects.log.push(LogTask::new(self.region_id(), self.serial, task, vec![operation]));
    }
}
