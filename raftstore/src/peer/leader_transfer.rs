//! Leader transfers that a replica starts itself, without an instruction from the scheduler.
//!
//! 1. **The disk hangs, or is much slower than others** ([`crate::shared::disk_health`]), so writes complete late or
//!    never. The worker identifies healthier stores, and the leader transfers to the most up-to-date follower on one of
//!    them. While the disk hangs, the replica neither campaigns nor accepts a transfer.
//! 2. **A transfer failed.** Its target may still take over later in this term, so the leader has no lease
//!    ([`super::lease`]) and every read needs a quorum. A successful transfer starts a new term, in which leases work
//!    again, so the leader retries with any eligible follower.

use skerry_proto::metapb;
use skerry_proto::types::StoreId;
use slog::info;

use super::Peer;
use crate::shared::store_context::StoreCounters;

/// Election timeouts between attempts to leave a term that has no lease.
const TIMEOUTS_WITHOUT_LEASE: u64 = 5;

impl Peer {
    /// Whether this store's disk has been stalled for at least `hang_ticks`.
    pub(super) fn is_disk_hanging(&self) -> bool {
        let store_context = &self.store_context;
        store_context.disk_health.stalled_ticks() >= store_context.config.hang_ticks
    }

    /// Transfers leadership away from a slow or hung disk, to a store that `is_better`.
    pub fn transfer_leader_off_slow_disk(&mut self, is_better: impl Fn(StoreId) -> bool) {
        if !self.is_leader() || self.raft_group.raft.lead_transferee.is_some() {
            return;
        }

        let members = self.region().peers.iter().copied();
        let candidates: Vec<_> = members.filter(|peer| is_better(peer.store())).collect();
        if self.try_transfer_leader(&candidates, "the disk of this store is slow or hangs") {
            StoreCounters::add(&self.store_context.counters.leaders_evicted, 1);
        }
    }

    /// Starts another transfer if a failed one has left this leader without a lease.
    pub(super) fn tick_transfer_retry(&mut self) {
        if !self.is_lease_revoked() || self.raft_group.raft.lead_transferee.is_some() {
            return;
        }

        let Some(leader) = self.role.leader_mut() else { return };
        let retry_interval =
            TIMEOUTS_WITHOUT_LEASE * self.store_context.config.election_ticks as u64;
        if self.ticks - leader.transfer_started_at < retry_interval {
            return;
        }

        // This counts as an attempt even if no follower is eligible.
        leader.transfer_started_at = self.ticks;
        StoreCounters::add(&self.store_context.counters.transfers_failed, 1);
        let members = self.region().peers.clone();
        self.try_transfer_leader(&members, "an earlier transfer failed");
    }

    /// Starts a transfer to the best of `candidates`. Returns `false` if none is eligible.
    pub(super) fn try_transfer_leader(
        &mut self,
        candidates: &[metapb::Peer],
        reason: &'static str,
    ) -> bool {
        let Some(transferee) = self.best_transferee(candidates) else { return false };
        info!(self.store_context.logger, "transferring leadership"; "region" => self.region().id, "to" => %transferee,
            "reason" => reason);
        self.begin_transfer(transferee);
        true
    }
}
