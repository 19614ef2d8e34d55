//! Flow control for catching up lagging followers from the log on disk.
//!
//! 1. Raft sends the entries that a follower lacks. Reading uncached ones costs credit ([`crate::message::credits`]),
//!    which all regions of a raft worker share.
//! 2. A batch holds its credit until the follower acknowledges it, or an election timeout passes.
//! 3. Reads deferred for lack of credit are retried when credit is released, one region at a time.
//!
//! So each worker round reads little and the send queues stay short, however far behind the followers are.
//!
//! Cached entries need no credit, and are sent at once.

use raft::eraftpb::Message;

use super::Peer;
use crate::message::credits::Credit;

/// A leader's batches of old entries in flight.
#[derive(Debug, Default)]
pub(super) struct CatchUpBatches(Vec<CatchUpBatch>);

impl CatchUpBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A batch of old entries in flight to a follower.
#[derive(Debug)]
struct CatchUpBatch {
    /// The follower's peer id.
    to: u64,
    /// The index of the batch's last entry.
    last_index: u64,
    /// The tick at which the batch was sent.
    sent_at: u64,
    /// Released when the batch is acknowledged or times out.
    _credit: Credit,
}

impl Peer {
    /// Releases the credit of acknowledged and timed-out batches, then retries deferred reads.
    pub(super) fn continue_catch_up(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        let raft = &self.raft_group.raft;
        let timeout = self.store_context.config.election_ticks as u64;
        leader.catch_up.0.retain(|batch| {
            let progress = raft.prs().get(batch.to);
            let is_unacknowledged =
                progress.is_some_and(|progress| progress.matched < batch.last_index);
            is_unacknowledged && self.ticks - batch.sent_at < timeout
        });

        if raft.msgs.is_empty() {
            // Any remaining reads were for messages that raft never created.
            self.raft_group.mut_store().catch_up.release_unsent();
        }

        if self.awaits_catch_up_credit() && self.store_context.credits.may_catch_up() {
            for context in self.raft_group.mut_store().catch_up.take_deferred() {
                self.raft_group.on_entries_fetched(context);
            }
        }
    }

    /// Whether reads for lagging followers are waiting for credit.
    pub fn awaits_catch_up_credit(&self) -> bool {
        self.raft_group.store().catch_up.has_deferred()
    }

    /// Tracks an outgoing append if its entries were read from disk.
    pub(super) fn track_catch_up_batch(&mut self, message: &Message) {
        let Some(leader) = self.role.leader_mut() else { return };
        let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) else {
            return;
        };

        let indexes = first.index..=last.index;
        if let Some(credit) = self.raft_group.mut_store().catch_up.take_credit(indexes) {
            leader.catch_up.0.push(CatchUpBatch {
                to: message.to,
                last_index: last.index,
                sent_at: self.ticks,
                _credit: credit,
            });
        }
    }

    /// Drops the reads that no message has used, and their credit, after a change of role or term.
    pub(super) fn stop_catch_up(&mut self) {
        let storage = self.raft_group.mut_store();
        storage.catch_up.release_unsent();
        drop(storage.catch_up.take_deferred());
    }
}
