//! A leader's region reports to the scheduler. A report is sent:
//!
//! * at once after an election, a split or a membership change, because clients are waiting for the new route;
//! * when a replica recovers, because the scheduler promotes only healthy replicas;
//! * periodically, and more often during a membership change.

use raft::ProgressState;
use skerry_proto::metapb::PeerRole;
use skerry_proto::types::PeerId;

use super::Peer;
use crate::message::effects::{Effects, RegionReport};
use crate::region::size::DataAmount;

/// Ticks between reports during a membership change, whose next step may be waiting for one.
const CONF_CHANGE_REPORT_TICKS: u64 = 10;
/// Ticks between adding a follower's read counts to the store's.
const FOLLOWER_READS_TICKS: u64 = 10;
/// The fewest voters with which a region survives the loss of one.
const FAULT_TOLERANT_VOTERS_MIN: usize = 3;

impl Peer {
    /// Sends a leader's periodic report, and repeats its split check and measurement if they are due.
    pub(super) fn tick_report(&mut self, effects: &mut Effects) {
        if !self.is_leader() {
            return self.tick_follower_reads();
        }

        let is_settled = self.region().peers.iter().all(|peer| peer.role() == PeerRole::Voter);
        let report_ticks = self.store_context.config.report_ticks;
        let interval =
            if is_settled { report_ticks } else { report_ticks.min(CONF_CHANGE_REPORT_TICKS) };
        if self.ticks.is_multiple_of(interval) {
            self.report(effects);
        }

        if self.ticks.is_multiple_of(report_ticks) {
            // The scheduler may have missed an earlier split request.
            self.check_split_if_large(effects);
            self.measure_if_due(effects);
        }
    }

    /// Reports at once if a replica has recovered, since the scheduler may be waiting for that.
    pub(super) fn report_recovery(&mut self, effects: &mut Effects) {
        if self.has_recovered_peer() {
            self.report(effects);
        }
    }

    /// Reports now, if this replica is the leader.
    pub fn report(&mut self, effects: &mut Effects) {
        if !self.is_leader() {
            return;
        }

        let now = self.store_context.clock.monotonic();
        let pending = self.pending_peers();
        let down = self.down_peers();
        self.reported_unhealthy =
            pending.iter().chain(down.iter().map(|(id, _)| id)).copied().collect();

        effects.reports.push(RegionReport {
            region: skerry_proto::metapb::Region::clone(self.region()),
            leader: self.peer,
            term: self.raft_group.raft.term,
            pending,
            down,
            size: self.size_to_report(),
            written: std::mem::take(&mut self.written_since_report),
            read: self.read_flow.take(),
            interval: std::mem::replace(&mut self.reported_at, now)..now,
        });
    }

    /// Periodically adds a follower's reads to the store's load. A region's report covers only reads at its leader.
    fn tick_follower_reads(&self) {
        if self.ticks.is_multiple_of(FOLLOWER_READS_TICKS) {
            self.flush_follower_reads();
        }
    }

    /// Moves the reads counted so far to the store's count of follower reads.
    pub(super) fn flush_follower_reads(&self) {
        let DataAmount { keys, bytes, .. } = self.read_flow.take();
        self.store_context.follower_reads.record(keys, bytes);
    }

    /// Resets the traffic counters of a new leader. The previous leader has reported the writes so far, and the reads
    /// so far were follower reads.
    pub(super) fn reset_flow(&mut self) {
        self.written_since_report = DataAmount::default();
        self.flush_follower_reads();
        self.reported_at = self.store_context.clock.monotonic();
    }

    /// Whether a replica that was reported as pending or down is neither any more.
    fn has_recovered_peer(&self) -> bool {
        if self.reported_unhealthy.is_empty() || !self.is_leader() {
            return false;
        }

        let pending = self.pending_peers();
        let down = self.down_peers();
        let is_unhealthy =
            |id: &PeerId| pending.contains(id) || down.iter().any(|(down_id, _)| down_id == id);
        !self.reported_unhealthy.iter().all(is_unhealthy)
    }

    /// Whether a voter is pending or down, or the region has too few voters to survive the loss of one.
    pub(super) fn needs_repair(&self) -> bool {
        let mut unhealthy = self.pending_peers();
        unhealthy.extend(self.down_peers().into_iter().map(|(id, _)| id));

        let mut voters = self.region().peers.iter().filter(|peer| !peer.is_learner());
        voters.clone().count() < FAULT_TOLERANT_VOTERS_MIN
            || voters.any(|peer| unhealthy.contains(&peer.peer_id()))
    }

    /// Replicas that need a snapshot to catch up, or would if the log's limits were not scaled, and those that are
    /// paused (`peer::full_disk`) because their disks are full.
    fn pending_peers(&self) -> Vec<PeerId> {
        let raft = &self.raft_group.raft;
        let storage = self.raft_group.store();
        let truncated = storage.log.truncated().index;
        let unscaled_bytes_max = self.store_context.config.log_gc_size_max.bytes();
        let is_far_behind = |matched| {
            // Uncommitted entries do not count as lag.
            self.log_limit_factor() > 1
                && storage.bytes_after(matched)
                    > unscaled_bytes_max + storage.bytes_after(raft.raft_log.committed)
        };

        let mut pending = Vec::new();
        for (id, progress) in raft.prs().iter() {
            if progress.state == ProgressState::Snapshot
                || progress.matched < truncated
                || is_far_behind(progress.matched)
            {
                pending.push(PeerId::new(*id));
            }
        }
        pending.sort_unstable();
        pending
    }

    /// Replicas that have been silent for more than an election timeout, and for how many ticks.
    fn down_peers(&self) -> Vec<(PeerId, u64)> {
        let timeout = self.store_context.config.election_ticks as u64;
        let others = self.last_heard.iter().filter(|(id, _)| id.get() != self.peer.id);
        let silences =
            others.map(|(id, tick)| (*id, self.absent_ticks(*id).unwrap_or(self.ticks - tick)));
        silences.filter(|(_, ticks)| *ticks > timeout).collect()
    }
}
