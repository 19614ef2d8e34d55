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
use crate::region::size::RegionSize;

/// Ticks between reports during a membership change, whose next step may be waiting for one.
const CONF_CHANGE_REPORT_TICKS: u64 = 10;
/// Ticks between adding a follower's read counts to the store's.
const FOLLOWER_READS_TICKS: u64 = 10;

impl Peer {
    pub(super) fn tick_report(&mut self, effects: &mut Effects) {
        if !self.is_leader() {
            return self.tick_follower_reads();
        }
        let is_settled = self.region().peers.iter().all(|peer| peer.role() == PeerRole::Voter);
        let usual = self.environment.config.report_ticks;
        let interval = if is_settled { usual } else { usual.min(CONF_CHANGE_REPORT_TICKS) };
        if self.ticks.is_multiple_of(interval) {
            self.report(effects);
        }
        if self.ticks.is_multiple_of(usual) {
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
        let now = self.environment.clock.monotonic();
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

    /// Follower reads count towards the store's load. A region's report covers only reads at its leader.
    fn tick_follower_reads(&self) {
        if self.ticks.is_multiple_of(FOLLOWER_READS_TICKS) {
            let RegionSize { keys, bytes, .. } = self.read_flow.take();
            self.environment.follower_reads.record(keys, bytes);
        }
    }

    /// Resets the traffic counters of a new leader. The previous leader has reported the writes so far, and the reads
    /// so far were follower reads.
    pub(super) fn reset_flow(&mut self) {
        self.written_since_report = RegionSize::default();
        let RegionSize { keys, bytes, .. } = self.read_flow.take();
        self.environment.follower_reads.record(keys, bytes);
        self.reported_at = self.environment.clock.monotonic();
    }

    /// Whether a replica that was reported as pending or down is neither any more.
    fn has_recovered_peer(&self) -> bool {
        if self.reported_unhealthy.is_empty() || !self.is_leader() {
            return false;
        }
        let pending = self.pending_peers();
        let down = self.down_peers();
        let is_unwell = |id: &PeerId| pending.contains(id) || down.iter().any(|(it, _)| it == id);
        !self.reported_unhealthy.iter().all(is_unwell)
    }

    /// Whether a voter is pending or down, or there are too few to lose one.
    pub(super) fn needs_repair(&self) -> bool {
        let unwell =
            [self.pending_peers(), self.down_peers().into_iter().map(|(id, _)| id).collect()]
                .concat();
        let mut voters = self.region().peers.iter().filter(|peer| !peer.is_learner());
        voters.clone().count() < 3 || voters.any(|peer| unwell.contains(&peer.peer_id()))
    }

    /// Replicas that need a snapshot to catch up, or would if the log's limits were not scaled, and those that are
    /// paused because their disks are full.
    fn pending_peers(&self) -> Vec<PeerId> {
        let truncated = self.raft_group.store().log.truncated().index;
        let usual = self.environment.config.log_gc_size_max.bytes();
        let is_far = |matched| {
            let storage = self.raft_group.store();
            let uncommitted = || storage.bytes_after(self.raft_group.raft.raft_log.committed);
            self.log_limit_factor() > 1 && storage.bytes_after(matched) > usual + uncommitted()
        };
        let lags = |(id, progress): (&u64, &raft::Progress)| {
            (progress.state == ProgressState::Snapshot
                || progress.matched < truncated
                || is_far(progress.matched))
            .then_some(PeerId::new(*id))
        };
        let mut pending: Vec<PeerId> = self.raft_group.raft.prs().iter().filter_map(lags).collect();
        pending.sort_unstable();
        pending
    }

    /// Replicas that have been silent for more than an election timeout, and for how many ticks.
    fn down_peers(&self) -> Vec<(PeerId, u64)> {
        let patience = self.environment.config.election_ticks as u64;
        let others = self.last_heard.iter().filter(|(id, _)| id.get() != self.peer.id);
        let silences = others.map(|(id, tick)| (*id, self.ticks - tick));
        silences.filter(|(_, ticks)| *ticks > patience).collect()
    }
}
