//! *Stalled* members: those that take no entries although their stores are alive. A leader treats them like the
//! members on silent stores ([`super::absent`]): it hibernates without them, if the others form a quorum.
//!
//! | the member | is stalled after | its leader wakes when |
//! | --- | --- | --- |
//! | is [paused](super::full_disk) for lack of space | an election timeout | it may resume |
//! | waits for a snapshot that is queued or being sent | an election timeout | the transfer ends |
//! | makes no progress for any other reason | [`STALL_TIMEOUTS`] of them | it sends a message, and at each sweep |
//!
//! The leader also wakes when the member's store restarts, and when the quorum comes to need the member.
//!
//! **Invariant.** A stalled member is reported as pending before its leader hibernates. Asserted in
//! `hibernate_as_leader`.

use raft::ProgressState;
use skerry_proto::metapb;
use skerry_proto::types::PeerId;

use super::Peer;
use super::full_disk::is_receiving_snapshot;

/// For how many election timeouts a leader keeps trying before it leaves further attempts to the sweep. A store that
/// is merely busy, for example with other snapshots, makes progress sooner.
const STALL_TIMEOUTS: u64 = 30;

impl Peer {
    /// Whether a member has acknowledged none of the entries that it lacks for an election timeout.
    pub(super) fn is_overdue(&self, member: PeerId) -> bool {
        self.stalled_ticks(member) >= self.store_context.config.election_ticks as u64
    }

    /// Whether this is a leader that has no reason to wait for a member's acknowledgement.
    pub(super) fn is_stalled(&self, member: &metapb::Peer) -> bool {
        if !self.is_overdue(member.peer_id()) {
            return false;
        }
        if self.is_follower_paused(member.id) {
            return self.must_stay_paused(member);
        }

        let ticks_max = STALL_TIMEOUTS * self.store_context.config.election_ticks as u64;
        self.raft_group.raft.prs().get(member.id).is_some_and(is_receiving_snapshot)
            || self.stalled_ticks(member.peer_id()) >= ticks_max
    }

    /// Whether raft sends a member no entries, even if it responds to a heartbeat.
    pub(super) fn is_replication_suspended(&self, member: &metapb::Peer) -> bool {
        let progress = self.raft_group.raft.prs().get(member.id);
        progress.is_some_and(|progress| progress.state == ProgressState::Snapshot)
    }

    /// Lets a hibernating leader try its stalled members again. Returns whether it must wake.
    pub fn retry_stalled_members(&mut self) -> bool {
        if !self.other_members().any(|member| self.is_overdue(member.peer_id())) {
            return false;
        }

        // Space for a snapshot appears without any change of a store's state.
        if self.on_liveness_change().is_some() {
            return true;
        }

        // Raft resends the entries or the snapshot when a heartbeat is answered. The other members need not wake.
        let needs_heartbeat = |member: &&metapb::Peer| {
            self.is_stalled(member) && !self.is_replication_suspended(member)
        };
        let receivers: Vec<u64> =
            self.other_members().filter(needs_heartbeat).map(|member| member.id).collect();
        let first_new = self.raft_group.raft.msgs.len();
        self.raft_group.ping();

        let messages = &mut self.raft_group.raft.msgs;
        let heartbeats = messages.split_off(first_new);
        messages.extend(heartbeats.into_iter().filter(|message| receivers.contains(&message.to)));
        !receivers.is_empty()
    }
}
