//! A leader's region reports to the scheduler. A report is sent:
//!
//! * at once after an election, a split or a membership change, because clients are waiting for the new route;
//! * when a replica falls behind, because the scheduler must not count on it if another one fails;
//! * when a replica recovers, because the scheduler promotes only healthy replicas;
//! * periodically, and more often during a membership change. An idle region repeats its last report a few times, in
//!   case it was lost, and then only rarely.

use std::time::Duration;

use raft::ProgressState;
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::{PeerRole, RegionEpoch};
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
/// For how long after a change an idle leader repeats its report.
const REPEAT_PERIOD: Duration = Duration::from_secs(15 * 60);
/// The number of report intervals between those repetitions.
const REPEAT_EVERY: u32 = 5;
/// The number of report intervals between an idle leader's reports after [`REPEAT_PERIOD`].
const IDLE_REPORT_EVERY: u32 = 60;

/// What a leader has reported so far, and what it has counted for its next report.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// When the last report was sent, or else when the leader was elected.
    reported_at: MonotonicTime,
    /// The data written since then.
    written: DataAmount,
    /// The epoch in the last report.
    epoch: Option<RegionEpoch>,
    /// The replicas that the last report listed as pending or down.
    unhealthy: Vec<PeerId>,
    /// The size in the last report.
    size_bytes: Option<u64>,
    /// When the leader was elected, or the epoch or the health of a member last changed.
    state_changed_at: MonotonicTime,
    /// When a report last had such a change, a new size or any traffic.
    changed_at: MonotonicTime,
}

impl Reports {
    pub(super) fn new(elected_at: MonotonicTime) -> Reports {
        Reports { reported_at: elected_at, ..Reports::default() }
    }

    pub(super) fn reported_at(&self) -> MonotonicTime {
        self.reported_at
    }

    /// The replicas that the last report listed as pending or down.
    pub(super) fn unhealthy(&self) -> &[PeerId] {
        &self.unhealthy
    }

    pub(super) fn record_written(&mut self, written: DataAmount) {
        self.written += written;
    }

    /// Starts a new interval, and notes how `report` differs from the previous one.
    fn on_sent(&mut self, report: &RegionReport) {
        let down = report.down.iter().map(|(id, _)| id);
        let unhealthy: Vec<PeerId> = report.pending.iter().chain(down).copied().collect();
        let epoch = Some(report.region.epoch());
        let size_bytes = report.size.map(|size| size.region_size.bytes);
        let has_traffic = report.written != DataAmount::default() || report.read.keys > 0;

        let now = report.interval.end;
        let has_new_state = epoch != self.epoch || unhealthy != self.unhealthy;
        if has_new_state {
            self.state_changed_at = now;
        }
        if has_new_state || has_traffic || size_bytes != self.size_bytes {
            self.changed_at = now;
        }

        self.reported_at = now;
        self.written = DataAmount::default();
        self.epoch = epoch;
        self.unhealthy = unhealthy;
        self.size_bytes = size_bytes;
    }
}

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
        if self.is_periodic_tick(interval) || self.has_unreported_pending_peer() {
            self.report(effects);
        }

        if self.is_periodic_tick(report_ticks) {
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

    /// Reports for a hibernating leader: promptly if it has new traffic or unhealthy members, otherwise rarely.
    pub(super) fn report_in_hibernation(&mut self, effects: &mut Effects) {
        let Some(leader) = self.role.leader() else { return };
        let reports = &leader.reports;
        let config = &self.store_context.config;
        let now = self.store_context.clock.monotonic();

        let has_traffic = reports.written != DataAmount::default() || self.reads.flow().keys() > 0;
        // A lost split request is repeated together with a report.
        let awaits_split =
            !self.policy().never_splits && self.size.estimate.region_size.needs_split(config);
        let intervals = if has_traffic || self.has_absent_members() || !reports.unhealthy.is_empty()
        {
            1
        } else if now < reports.changed_at + REPEAT_PERIOD || awaits_split {
            REPEAT_EVERY
        } else {
            IDLE_REPORT_EVERY
        };

        // A sweep may come a tick early. Half an interval of slack keeps it from skipping a report.
        let interval = Duration::from_millis(config.report_ticks * config.tick_ms);
        let age = now.saturating_sub(reports.reported_at);
        if age + interval / 2 >= interval * intervals {
            self.report(effects);
            self.check_split_if_large(effects);
        }
    }

    /// Reports now, if this replica is the leader.
    pub fn report(&mut self, effects: &mut Effects) {
        let Some(leader) = self.role.leader() else { return };
        let report = RegionReport {
            region: skerry_proto::metapb::Region::clone(self.region()),
            leader: self.peer,
            term: self.raft_group.raft.term,
            pending: self.pending_peers(),
            down: self.down_peers(),
            size: self.size_to_report(),
            written: leader.reports.written,
            read: self.reads.flow().take(),
            interval: leader.reports.reported_at..self.store_context.clock.monotonic(),
        };

        if let Some(leader) = self.role.leader_mut() {
            leader.reports.on_sent(&report);
        }
        effects.reports.push(report);
    }

    /// Returns when this leader last reported a new term or epoch, or a change in the health of a member.
    pub fn state_changed_at(&self) -> MonotonicTime {
        self.role.leader().map_or(MonotonicTime::ZERO, |leader| leader.reports.state_changed_at)
    }

    /// Periodically adds a follower's reads to the store's load. A region's report covers only reads at its leader.
    fn tick_follower_reads(&self) {
        if self.is_periodic_tick(FOLLOWER_READS_TICKS) {
            self.flush_follower_reads();
        }
    }

    /// Moves the reads counted so far to the store's count of follower reads.
    pub(super) fn flush_follower_reads(&self) {
        let DataAmount { keys, bytes, .. } = self.reads.flow().take();
        self.store_context.follower_reads.record(keys, bytes);
    }

    /// Whether a replica is pending that the last report listed as neither pending nor down.
    fn has_unreported_pending_peer(&self) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        self.pending_ids().any(|id| !leader.reports.unhealthy.contains(&id))
    }

    /// Whether a replica that was reported as pending or down is neither any more.
    fn has_recovered_peer(&self) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        if leader.reports.unhealthy.is_empty() {
            return false;
        }

        let pending = self.pending_peers();
        let down = self.down_peers();
        let is_unhealthy =
            |id: &PeerId| pending.contains(id) || down.iter().any(|(down_id, _)| down_id == id);
        !leader.reports.unhealthy.iter().all(is_unhealthy)
    }

    /// Whether a voter is pending or down, or the region has too few voters to survive the loss of one.
    pub(super) fn needs_repair(&self) -> bool {
        let mut unhealthy = self.pending_peers();
        unhealthy.extend(self.down_peers().into_iter().map(|(id, _)| id));

        let mut voters = self.region().peers.iter().filter(|peer| !peer.is_learner());
        voters.clone().count() < FAULT_TOLERANT_VOTERS_MIN
            || voters.any(|peer| unhealthy.contains(&peer.peer_id()))
    }

    /// Replicas that are behind, stalled or need a snapshot, and those that are paused for lack of space.
    fn pending_ids(&self) -> impl Iterator<Item = PeerId> {
        let truncated = self.raft_group.store().log.truncated().index;
        self.raft_group.raft.prs().iter().filter_map(move |(id, progress)| {
            let id = PeerId::new(*id);
            let is_pending = progress.state == ProgressState::Snapshot
                || progress.matched < truncated
                || self.is_behind(id, progress.matched)
                || self.region().peer_by_id(id).is_some_and(|member| self.is_stalled(member));
            is_pending.then_some(id)
        })
    }

    /// The pending replicas, ordered by id.
    fn pending_peers(&self) -> Vec<PeerId> {
        let mut pending: Vec<_> = self.pending_ids().collect();
        pending.sort_unstable();
        pending
    }

    /// Replicas that have been silent for more than an election timeout, and for how many ticks.
    fn down_peers(&self) -> Vec<(PeerId, u64)> {
        let timeout = self.store_context.config.election_ticks as u64;
        let others = self.contacts.all_last_heard().filter(|(id, _)| id.get() != self.peer.id);
        let silences =
            others.map(|(id, tick)| (id, self.absent_ticks(id).unwrap_or(self.ticks - tick)));
        silences.filter(|(_, ticks)| *ticks > timeout).collect()
    }
}
