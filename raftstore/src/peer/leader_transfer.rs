//! Leader transfers that a replica starts itself, without an instruction from the scheduler.
//!
//! 1. **The disk hangs, or is much slower than others** ([`crate::shared::disk_health`]), so writes complete late or
//!    never. The worker identifies healthier stores, and the leader transfers to the most up-to-date follower on one of
//!    them. While the disk hangs, the replica neither campaigns nor accepts a transfer.
//! 2. **The store is evicted**, because it fails its [check](crate::shared::store_check). If the other voters can do
//!    without it, the leader transfers to one of them, or else steps down. The replica does not lead again meanwhile.
//! 3. **A transfer failed.** Its target may still take over later in this term, so the leader has no lease
//!    ([`super::lease`]) and every read needs a quorum. A successful transfer starts a new term, in which leases work
//!    again, so the leader retries with any eligible follower.

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::CheckState;
use skerry_proto::types::StoreId;
use slog::info;

use super::Peer;
use crate::message::effects::Effects;
use crate::region::has_quorum;
use crate::shared::store_context::{StoreContext, StoreCounters};

/// Election timeouts between attempts to leave a term that has no lease.
const TIMEOUTS_WITHOUT_LEASE: u64 = 5;

impl Peer {
    /// Whether this replica must neither campaign nor accept a transfer: its store is evicted, or its disk hangs.
    pub(super) fn must_not_lead(&self) -> bool {
        let StoreContext { disk_health, config, .. } = &self.store_context;
        disk_health.stalled_ticks() >= config.hang_ticks || self.is_evicted()
    }

    /// Whether this store is evicted, and the voters on stores that work form a quorum. If they do not, a leader that
    /// serves some requests is better than none.
    pub fn is_evicted(&self) -> bool {
        let StoreContext { checks, liveness, .. } = &self.store_context;
        let is_working = |member: &metapb::Peer| {
            member.id != self.peer.id
                && !liveness.status(member.store()).is_unreachable
                && checks.state_of(member.store()) < CheckState::Failing
        };
        checks.is_evicted() && has_quorum(self.region(), is_working)
    }

    /// Makes the leader on an evicted store take the next step towards giving up its leadership.
    pub fn give_up_leadership(&mut self, effects: &mut Effects) {
        let Some(leader) = self.role.leader_mut() else { return };
        if self.raft_group.raft.lead_transferee.is_some() {
            return;
        }
        StoreCounters::add(&self.store_context.counters.leaders_evicted, 1);

        // A transfer is faster than an election. But the fault may keep it from ever finishing, so it gets one attempt.
        let has_tried = std::mem::replace(&mut leader.has_tried_to_leave, true);
        let members = self.region().peers.clone();
        if has_tried || !self.try_transfer_leader(&members, "this store fails its check") {
            let term = self.raft_group.raft.term;
            self.raft_group.raft.become_follower(term, raft::INVALID_ID);
            self.seed_election_timeout();
            self.handle_role_change(effects);
        }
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
        if self.try_transfer_leader(&members, "an earlier transfer failed") {
            self.mark_transfer_as_planned();
        }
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
