//! Flow control for catching up (*feeding*) lagging followers from the log on disk.
//!
//! 1. Raft sends the entries that a follower lacks. Reading uncached ones costs credit ([`crate::credits`]), which all
//!    regions of a raft worker share.
//! 2. A batch holds its credit until the follower acknowledges it, or an election timeout passes.
//! 3. Reads deferred for lack of credit are retried when credit is released, one region at a time.
//!
//! So each worker round reads little and the send queues stay short, however far behind the followers are.
//!
//! What it does not do: it does not limit cached entries, which are sent at once.

use raft::eraftpb::Message;

use super::Peer;
use crate::credits::Credit;

/// A batch of old entries in flight to a follower.
#[derive(Debug)]
pub(super) struct Portion {
    to: u64,
    /// The index of its last entry.
    last: u64,
    /// In ticks.
    sent_at: u64,
    /// Released when the batch is acknowledged or times out.
    _credit: Credit,
}

impl Peer {
    /// Releases the credit of acknowledged and timed-out batches, then retries deferred reads.
    pub(super) fn feed(&mut self) {
        let raft = &self.raft_group.raft;
        let patience = self.environment.config.election_ticks as u64;
        self.feeding.retain(|portion| {
            let progress = raft.prs().get(portion.to);
            let lacks = progress.is_some_and(|progress| progress.matched < portion.last);
            lacks && self.ticks - portion.sent_at < patience
        });
        if raft.msgs.is_empty() {
            // Any remaining reads were for messages that raft never created.
            self.raft_group.mut_store().forget_read();
        }
        if self.is_hungry() && self.environment.credits.may_feed() {
            for context in self.raft_group.mut_store().take_wanted() {
                self.raft_group.on_entries_fetched(context);
            }
        }
    }

    /// Whether followers wait for old entries for which there is no credit.
    pub fn is_hungry(&self) -> bool {
        self.raft_group.store().has_wanted()
    }

    /// Tracks an outgoing append if its entries were read from disk.
    pub(super) fn note_fed(&mut self, message: &Message) {
        let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) else {
            return;
        };
        let (to, last) = (message.to, last.index);
        if let Some(credit) = self.raft_group.mut_store().take_read(first.index..=last) {
            self.feeding.push(Portion { to, last, sent_at: self.ticks, _credit: credit });
        }
    }

    /// It leads no more.
    pub(super) fn feed_nobody(&mut self) {
        self.feeding.clear();
        let storage = self.raft_group.mut_store();
        storage.forget_read();
        drop(storage.take_wanted());
    }
}
