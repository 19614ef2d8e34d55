//! Results of the log writer and the apply workers that are kept until their replica is visited anyway.
//!
//! Most results change nothing that is urgent. The log writer has already sent a follower's acknowledgement, a leader
//! still waits for a follower, and the apply worker has replied to the clients. Visiting the replica for such a result
//! would cost a wake-up and, with many regions, a series of cache misses.
//!
//! So a result is *deferred*. The raft worker delivers it at once only if the replica [awaits
//! results](crate::peer::Peer::awaits_results), or if it changes the region.
//!
//! **Invariant.** A replica gets its deferred results in order, before any other message, and at its next tick at the
//! latest. To the replica, a deferred result is therefore only the result of a slower disk. Checked by
//! `a_follower_acknowledges_only_after_its_sync_and_then_applies_what_was_committed_meanwhile` and `raft_seeds_hold`.

use super::peer_table::{DeferredResult, Flag, PeerEntry};
use crate::planted::planted_bug;

impl PeerEntry<'_> {
    /// Keeps a result for the replica's next visit. Returns whether the replica must be visited now.
    pub(super) fn defer(&mut self, result: DeferredResult) -> bool {
        let is_significant =
            matches!(&result, DeferredResult::Applied(applied) if applied.is_significant());
        let gets_ticks = self.flags.contains(Flag::Awake);
        let is_due = is_significant || !gets_ticks || self.flags.contains(Flag::AwaitsResults);
        planted_bug!(DeferredResultLost if !is_due, return false);

        self.deferred_results.push(result);
        is_due
    }
}
