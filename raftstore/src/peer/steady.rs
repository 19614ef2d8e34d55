//! A steady replica gets one tick per election timeout, which counts for all of them.
//!
//! With many regions, most replicas that are awake are between two writes. Their ticks only announce the commit index
//! and let them hibernate. If that waits, the next append often brings the commit index, and a follower applies the
//! earlier entry in the same round in which it receives the next.
//!
//! A replica is *steady* while it waits for no timeout, and store liveness detects every failure that concerns it. The
//! raft worker decides that anew after each round of the replica, and ticks all steady replicas when liveness changes.
//!
//! **Invariant.** A steady replica reacts to a lost append, and to the loss of its leader, as soon as any other.
//! Checked by `a_lost_append_is_repaired_without_another_write` and
//! `a_dead_leader_is_replaced_at_once_in_a_busy_region`.

use skerry_proto::metapb::{self, PeerRole};

use super::Peer;

impl Peer {
    /// Whether the replica's ticks may be rare until its next round.
    pub fn is_steady(&self) -> bool {
        let has_steady_role =
            if self.is_leader() { self.is_steady_leader() } else { self.is_steady_follower() };

        // Clients use the followers of some regions directly, and those must not lag.
        has_steady_role && self.is_active() && !self.policy().publishes_replicas
    }

    fn is_steady_leader(&self) -> bool {
        let log = &self.raft_group.raft.raft_log;
        let is_settled =
            |member: &metapb::Peer| member.role() == PeerRole::Voter && self.is_member_idle(member);
        // A new leader accepts membership changes only after its first tick has found the members alive.
        self.role.leader().is_some_and(|leader| self.ticks > leader.since)
            && log.committed == log.last_index()
            && self.other_members().all(is_settled)
            && !self.needs_responses_from_all()
            && !self.has_pending_reads()
    }

    /// The follower may wait for the commit index, which a steady leader announces late.
    fn is_steady_follower(&self) -> bool {
        self.role.follower().is_some()
            && self.store_context.config.hibernate_after_ticks > 0
            && self.installing.is_none()
            && !self.has_deferred_transfer()
            && !self.has_urgent_leader_check()
            && self.is_bound()
    }

    /// Whether the current tick has completed another period of `interval` ticks.
    pub(super) fn is_periodic_tick(&self, interval: u64) -> bool {
        self.ticks % interval < self.elapsed_ticks
    }
}
