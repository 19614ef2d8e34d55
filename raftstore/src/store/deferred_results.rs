//! Results of the log writer and the apply workers that are kept until their replica is visited anyway.
//!
//! Most results change nothing that is urgent. The log writer has already sent a follower's acknowledgement, a leader
//! still waits for a follower, and the apply worker has replied to the clients. Visiting the replica for such a result
//! would cost a wake-up and, with many regions, a series of cache misses.
//!
//! So a result is *deferred*. The raft worker delivers it at once only if the replica [awaits
//! results](crate::peer::Peer::awaits_results), or if it changes the region.
//!
//! **Invariant.** A replica gets its deferred results in order, before any other message, and at the next tick at the
//! latest. To the replica, a deferred result is therefore only the result of a slower disk. Checked by
//! `a_follower_acknowledges_only_after_its_sync_and_then_applies_what_was_committed_meanwhile` and `raft_seeds_hold`.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::types::RegionId;

use crate::message::{ApplyResult, Persisted};
use crate::planted::planted_bug;

/// A result of the log writer or of an apply worker.
pub(super) enum DeferredResult {
    Persisted(Persisted),
    Applied(ApplyResult),
}

/// The deferred results of one raft worker's replicas.
#[derive(Default)]
pub(super) struct DeferredResults {
    results: BTreeMap<RegionId, Vec<DeferredResult>>,
    /// The replicas that awaited results after their last visit.
    awaiting: BTreeSet<RegionId>,
}

impl DeferredResults {
    /// Keeps a deferred result. Returns whether its replica must be visited now.
    pub(super) fn defer(&mut self, region_id: RegionId, result: DeferredResult) -> bool {
        let is_significant =
            matches!(&result, DeferredResult::Applied(applied) if applied.is_significant());
        let is_due = is_significant || self.awaiting.contains(&region_id);
        planted_bug!(DeferredResultLost if !is_due, return false);

        self.results.entry(region_id).or_default().push(result);
        is_due
    }

    /// Removes and returns a region's deferred results, oldest first.
    pub(super) fn take(&mut self, region_id: RegionId) -> Vec<DeferredResult> {
        self.results.remove(&region_id).unwrap_or_default()
    }

    /// Returns the regions that have deferred results.
    pub(super) fn regions(&self) -> Vec<RegionId> {
        self.results.keys().copied().collect()
    }

    /// Records whether a replica needs its next results at once.
    pub(super) fn set_awaiting(&mut self, region_id: RegionId, awaits_results: bool) {
        if awaits_results {
            self.awaiting.insert(region_id);
        } else {
            self.awaiting.remove(&region_id);
        }
    }

    /// Whether any replica needs its next results at once.
    pub(super) fn is_any_awaited(&self) -> bool {
        !self.awaiting.is_empty()
    }
}
