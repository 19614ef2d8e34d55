//! Replicas on full disks. They lag, so that the other replicas can go on taking writes.
//!
//! 1. A leader on a full disk transfers its leadership to a store with more space, and no leader transfers to a store
//!    with less. A full replica may still win an election, because it may have the longest log. It then
//!    transfers again.
//! 2. A leader *pauses* a follower on a full disk at the first entry that adds data. From then on the follower gets no
//!    entries and no snapshot. It still votes and confirms reads. It is reported as pending, and the log is truncated
//!    and the region hibernates without it ([`super::stalled`]), as for a follower that is down.
//! 3. The follower resumes when its store has space again.
//! 4. It also resumes if no majority is left without it. Writes that add data are then refused
//!    ([`crate::shared::disk_space`]), but deletes and membership changes must still commit.
//! 5. It also resumes if the region has become smaller than its own copy. Otherwise a disk that is full of data that
//!    clients have since deleted would stay full forever.
//! 6. No leader knows what the others send, so the follower drops appends that exceed its store's budget. It notifies
//!    the leader, which pauses it for a while before it tries again.
//! 7. While no majority is left without a follower that cannot catch up, the leader refuses deletes too.
//!
//! Raft has no switch for step 2. Only its progress state `Snapshot` sends nothing and is not ended by a heartbeat
//! response, so a paused follower is in that state, waiting for a snapshot whose index it can never reach.
//!
//! **Invariant.** While a majority has space, the log of a replica on an exhausted disk does not grow. Checked by
//! `swarm_seeds_hold`.
//!
//! [`crate::shared::disk_space`] describes the states of a disk: *enough*, *short*, *full* and *exhausted*.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::eraftpb::Message;
use raft::{Progress, ProgressState};
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::{self, DiskUsage};
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::message::effects::Effects;
use crate::message::reply::Refusal;
use crate::planted::planted_bug;
use crate::region::has_quorum;

/// The pending snapshot index that marks a paused follower.
const PAUSED: u64 = u64::MAX;

/// How many bytes of puts an exhausted follower is still sent if the majority needs it. A new leader serves no read
/// until the writes that were in flight are committed. The value exceeds the error of the log's size estimate
/// ([`super::log_size`]).
const EXHAUSTED_BACKLOG_BYTES_MAX: u64 = 512 << 10;

/// A follower that lacks no more bytes than this still counts as caught up.
const CAUGHT_UP_BYTES_MAX: u64 = 64 << 10;

/// For how many election timeouts a follower is paused after it has dropped an append.
const BACKOFF_TIMEOUTS: u64 = 2;

/// A report from a follower on a full disk to its leader.
#[derive(Clone, Copy, Debug)]
pub(super) enum SpaceReport {
    /// Catching up frees space if the region is smaller than this many bytes (step 5).
    CatchUpLimit(u64),
    /// An append has exceeded the store's budget (step 6).
    AppendDropped,
}

impl SpaceReport {
    /// The wire form of [`SpaceReport::AppendDropped`].
    const APPEND_DROPPED: u64 = u64::MAX;

    pub(super) fn decode(message: &ExtraMessage) -> SpaceReport {
        match message.region_bytes_max {
            Self::APPEND_DROPPED => SpaceReport::AppendDropped,
            bytes => SpaceReport::CatchUpLimit(bytes),
        }
    }

    fn encode(self) -> ExtraMessage {
        let region_bytes_max = match self {
            SpaceReport::CatchUpLimit(bytes) => bytes.min(Self::APPEND_DROPPED - 1),
            SpaceReport::AppendDropped => Self::APPEND_DROPPED,
        };
        ExtraMessage {
            r#type: ExtraMessageType::MsgCatchUpLimitResponse.into(),
            region_bytes_max,
            ..ExtraMessage::default()
        }
    }
}

/// The last append that a follower has dropped.
#[derive(Debug)]
struct DroppedAppend {
    /// The follower stays paused until this time.
    backoff_until: MonotonicTime,
    /// The follower's matched index when the leader learned of the drop.
    matched: u64,
}

/// A leader's state for followers on full disks.
#[derive(Debug, Default)]
pub(super) struct FullDisks {
    /// No entry after this index adds data.
    last_put_index: u64,
    /// Whether a follower is paused. Lets almost all rounds skip this module.
    has_paused: bool,
    /// By peer id, the index up to which a follower may catch up because that frees space (step 5).
    shrinking: BTreeMap<u64, u64>,
    /// By peer id, the region's size when a paused follower was last asked for its limit (step 5).
    asked_at_bytes: BTreeMap<u64, u64>,
    /// By peer id, the followers that have dropped an append (step 6).
    dropped: BTreeMap<u64, DroppedAppend>,
    /// The peer ids of the followers whose snapshots do not fit. [`super::snapshot_space`] maintains them.
    pub(super) without_snapshot_space: BTreeSet<u64>,
}

impl FullDisks {
    /// The state of a new leader, whose empty first entry is at `first_index`. Any earlier entry may add data.
    pub(super) fn new(first_index: u64) -> FullDisks {
        FullDisks { last_put_index: first_index - 1, ..FullDisks::default() }
    }
}

fn is_paused(progress: &Progress) -> bool {
    progress.pending_snapshot == PAUSED
}

/// Whether a snapshot is being sent to the follower. Raft's state alone would also include paused followers.
pub(super) fn is_receiving_snapshot(progress: &Progress) -> bool {
    progress.state == ProgressState::Snapshot && !is_paused(progress)
}

/// Makes raft probe the follower where it stopped.
fn resume(progress: &mut Progress) {
    // Raft would start at the matched index. That is 0 in a new term, and would cost a needless snapshot.
    let next_index = progress.next_idx.max(progress.matched + 1);
    progress.snapshot_failure();
    progress.become_probe();
    progress.next_idx = next_index;
}

impl Peer {
    // ---- Leadership ---------------------------------------------------------------------------------

    /// Returns the usage of a replica's disk for comparisons. A disk that is only short of space ranks like one with
    /// enough.
    fn disk_usage_rank(&self, peer: &metapb::Peer) -> DiskUsage {
        self.store_context.disk_space.usage_of(peer.store()).max(DiskUsage::Short)
    }

    pub(super) fn has_fuller_disk(&self, peer: &metapb::Peer) -> bool {
        self.disk_usage_rank(peer) > self.disk_usage_rank(&self.peer)
    }

    /// Returns the voters to which this leader should transfer because they have more space.
    pub fn voters_with_more_space(&self) -> Vec<metapb::Peer> {
        if !self.is_leader() {
            return Vec::new();
        }

        let local_rank = self.disk_usage_rank(&self.peer);
        let is_better = |peer: &&metapb::Peer| {
            !peer.is_learner()
                && self.disk_usage_rank(peer) < local_rank
                && self.is_recently_active(peer.peer_id())
        };
        self.region().peers.iter().filter(is_better).copied().collect()
    }

    /// Transfers leadership to a voter with more disk space, if this store's disk is full (step 1).
    pub fn transfer_leader_off_full_disk(&mut self) {
        planted_bug!(FullLeaderStays, return);
        if self.is_active() && self.raft_group.raft.lead_transferee.is_none() {
            let candidates = self.voters_with_more_space();
            self.try_transfer_leader(&candidates, "the disk of this store is full");
        }
    }

    /// Whether this is a follower that its leader may have paused. A follower is not notified of a pause, so it refuses
    /// all reads while its disk is full.
    pub(super) fn may_be_paused(&self) -> bool {
        self.store_context.disk_space.local_usage() >= DiskUsage::Full && !self.is_leader()
    }

    // ---- Replication --------------------------------------------------------------------------------

    fn full_disks(&self) -> Option<&FullDisks> {
        self.role.leader().map(|leader| &leader.full_disks)
    }

    fn has_paused_follower(&self) -> bool {
        self.full_disks().is_some_and(|disks| disks.has_paused)
    }

    /// Whether this is a leader that may have a follower without space.
    fn may_have_full_follower(&self) -> bool {
        self.full_disks().is_some_and(|disks| {
            !disks.without_snapshot_space.is_empty()
                || self.store_context.disk_space.is_any_other_full()
        })
    }

    pub(super) fn is_follower_paused(&self, peer_id: u64) -> bool {
        self.has_paused_follower() && self.raft_group.raft.prs().get(peer_id).is_some_and(is_paused)
    }

    /// Pauses the followers that have no space for the next entry. Must precede the proposal of an entry that adds
    /// data, because raft sends an entry as soon as it is proposed.
    pub(super) fn prepare_for_put(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.full_disks.last_put_index = self.raft_group.raft.raft_log.last_index() + 1;
        self.update_paused_followers();
    }

    /// Pauses and resumes followers (steps 2 to 6).
    pub(super) fn update_paused_followers(&mut self) {
        if !self.has_paused_follower() && !self.may_have_full_follower() {
            return;
        }
        planted_bug!(FullFollowerReplicated, return);

        let quorum = self.quorum_with_most_space();
        let region = self.region().clone();
        let own_id = self.peer.id;
        let mut has_paused = false;
        for follower in region.peers.iter().filter(|peer| peer.id != own_id) {
            let may_replicate = self.may_replicate_to(follower, quorum.contains(&follower.id));
            let Some(progress) = self.raft_group.raft.mut_prs().get_mut(follower.id) else {
                continue;
            };
            if may_replicate && is_paused(progress) {
                resume(progress);
                self.on_follower_resumed(follower.peer_id());
            } else if !may_replicate && !is_receiving_snapshot(progress) {
                // A transfer in progress runs to its end. The receiver aborts it if space runs out.
                progress.become_snapshot(PAUSED);
                has_paused = true;
            }
        }
        if let Some(leader) = self.role.leader_mut() {
            leader.full_disks.has_paused = has_paused;
        }

        // Raft may have requested a snapshot just before the pause. It would be built in vain, and block log
        // truncation.
        let storage = self.raft_group.store();
        let truncated = storage.log.truncated().index;
        let mut followers = self.raft_group.raft.prs().iter().map(|(_, progress)| progress);
        let needs_snapshot =
            |progress: &Progress| !is_paused(progress) && progress.next_idx <= truncated;
        if has_paused && !followers.any(needs_snapshot) {
            storage.outgoing.cancel();
        }
    }

    fn on_follower_resumed(&mut self, follower: PeerId) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.full_disks.asked_at_bytes.remove(&follower.get());
        leader.followers.restart_stall(follower, self.store_context.config.election_ticks);
    }

    /// Whether a paused follower stays paused until a disk, the region's size or the quorum changes.
    pub(super) fn must_stay_paused(&self, follower: &metapb::Peer) -> bool {
        let is_needed = false;
        !self.is_backing_off(follower.id) && !self.may_replicate_to(follower, is_needed)
    }

    /// Returns the ids of a smallest quorum of responsive voters. It prefers free space, and then the shortest lag.
    fn quorum_with_most_space(&self) -> Vec<u64> {
        let region = self.region();
        let is_candidate = |peer: &&metapb::Peer| {
            peer.id != self.peer.id
                && !peer.is_learner()
                && self.is_recently_active(peer.peer_id())
                && !self.lacks_snapshot_space(peer.id)
        };
        let mut candidates: Vec<_> = region.peers.iter().filter(is_candidate).collect();

        // The sort keys are cached, because a disk usage report may change one during the sort.
        candidates.sort_by_cached_key(|peer| {
            let progress = self.raft_group.raft.prs().get(peer.id);
            (self.disk_usage_rank(peer), Reverse(progress.map(|progress| progress.next_idx)))
        });

        let mut quorum = vec![self.peer.id];
        for candidate in candidates {
            if has_quorum(region, |peer| quorum.contains(&peer.id)) {
                break;
            }
            quorum.push(candidate.id);
        }
        quorum
    }

    /// Whether a follower may be sent its missing entries or a snapshot. `is_needed` means that there is no quorum
    /// without it.
    fn may_replicate_to(&self, follower: &metapb::Peer, is_needed: bool) -> bool {
        let Some(disks) = self.full_disks() else { return true };
        let Some(progress) = self.raft_group.raft.prs().get(follower.id) else { return true };
        let storage = self.raft_group.store();
        let needs_snapshot = progress.next_idx <= storage.log.truncated().index;
        let would_grow = needs_snapshot || progress.next_idx <= disks.last_put_index;

        match self.disk_usage_rank(follower) {
            _ if self.lacks_snapshot_space(follower.id) => false,
            DiskUsage::Enough | DiskUsage::Short => true,
            _ if self.is_backing_off(follower.id) => false,
            DiskUsage::Full => {
                let shrinks_until = disks.shrinking.get(&follower.id);
                let would_shrink = shrinks_until.is_some_and(|index| progress.matched < *index);
                is_needed || !would_grow || would_shrink
            }
            DiskUsage::Exhausted if !is_needed || needs_snapshot => false,
            DiskUsage::Exhausted => {
                !would_grow
                    || storage.bytes_after(progress.next_idx - 1) <= EXHAUSTED_BACKLOG_BYTES_MAX
            }
        }
    }

    /// Reports a newly paused follower at once, so that the scheduler stops relying on it.
    pub(super) fn report_paused_followers(&mut self, effects: &mut Effects) {
        let Some(leader) = self.role.leader() else { return };
        let is_unreported = |peer: &metapb::Peer| {
            self.is_follower_paused(peer.id)
                && !leader.reports.unhealthy().contains(&peer.peer_id())
        };
        if leader.full_disks.has_paused && self.region().peers.iter().any(is_unreported) {
            self.report(effects);
        }
    }

    // ---- The budget for appends (step 6) ------------------------------------------------------------

    /// Charges the entries that an append would add to a full disk. Returns `false` if it must be dropped.
    pub(super) fn charge_append(&self, message: &Message) -> bool {
        let space = &self.store_context.disk_space;
        if space.local_usage() < DiskUsage::Full {
            return true;
        }

        // Raft stores nothing of a stale or mismatched append, and the leader needs the response to find the end of
        // this log.
        let raft = &self.raft_group.raft;
        let log = &raft.raft_log;
        let is_stale = message.term < raft.term || message.index < log.committed;
        if is_stale || !log.match_term(message.index, message.log_term) {
            return true;
        }

        let new_entries =
            message.entries.iter().filter(|entry| !log.match_term(entry.index, entry.term));
        let bytes: u64 = new_entries.map(|entry| entry.data.len() as u64).sum();
        let reaches_commit =
            message.entries.last().is_some_and(|entry| entry.index >= message.commit);
        let is_caught_up =
            message.index >= message.commit || (reaches_commit && bytes <= CAUGHT_UP_BYTES_MAX);

        // A new leader serves no read until its empty entry is committed.
        bytes == 0 || space.charge_append(bytes, is_caught_up)
    }

    /// Asks the leader to back off. Otherwise it would repeat the append after every heartbeat.
    pub(super) fn report_dropped_append(&mut self, leader_id: u64, effects: &mut Effects) {
        let Some(leader) = self.find_peer(PeerId::new(leader_id)) else { return };
        self.send_extra_message(leader, SpaceReport::AppendDropped.encode(), effects);
    }

    /// Pauses a follower that has dropped an append, for [`BACKOFF_TIMEOUTS`] election timeouts.
    fn back_off(&mut self, peer_id: u64) {
        let Some(leader) = self.role.leader_mut() else { return };
        let now = self.store_context.clock.monotonic();
        let pause =
            Duration::from_millis(BACKOFF_TIMEOUTS * self.store_context.config.election_ms());
        let followers = self.raft_group.raft.prs();
        let Some(progress) = followers.get(peer_id) else { return };
        let dropped = DroppedAppend { backoff_until: now + pause, matched: progress.matched };

        leader.full_disks.dropped.retain(|id, _| followers.get(*id).is_some());
        leader.full_disks.dropped.insert(peer_id, dropped);
        self.update_paused_followers();
    }

    /// Whether a follower has dropped an append, and has stored nothing since.
    fn needs_dropped_append(&self, peer_id: u64) -> bool {
        let raft = &self.raft_group.raft;
        let Some(progress) = raft.prs().get(peer_id) else { return false };
        let dropped = self.full_disks().and_then(|disks| disks.dropped.get(&peer_id));
        progress.matched < raft.raft_log.last_index()
            && dropped.is_some_and(|dropped| progress.matched <= dropped.matched)
    }

    fn is_backing_off(&self, peer_id: u64) -> bool {
        let dropped = self.full_disks().and_then(|disks| disks.dropped.get(&peer_id));
        dropped.is_some_and(|dropped| self.store_context.clock.monotonic() < dropped.backoff_until)
    }

    // ---- Refusing writes that cannot commit (step 7) ------------------------------------------------

    /// Refuses a write that would wait for a follower that has no space to catch up.
    pub(super) fn check_followers_have_space(&self) -> Result<(), Refusal> {
        if !self.may_have_full_follower() {
            return Ok(());
        }
        let space = &self.store_context.disk_space;
        space.admit_without(self.region(), |peer| peer.id != self.peer.id && self.lacks_space(peer))
    }

    /// Whether a follower's disk keeps it from appending a new entry, even if the majority needs it.
    fn lacks_space(&self, follower: &metapb::Peer) -> bool {
        let raft = &self.raft_group.raft;
        let Some(progress) = raft.prs().get(follower.id) else { return false };
        if self.disk_usage_rank(follower) < DiskUsage::Full {
            return self.lacks_snapshot_space(follower.id);
        }

        // Only the follower knows whether a snapshot or a repeated append fits, so neither counts before it succeeds.
        let needs_snapshot = progress.next_idx <= self.raft_group.store().log.truncated().index;
        let is_needed = true;
        needs_snapshot
            || self.needs_dropped_append(follower.id)
            || !self.may_replicate_to(follower, is_needed)
    }

    // ---- Catching up to free space (step 5) ---------------------------------------------------------

    /// Checks whether paused followers may catch up: periodically, and before the leader hibernates.
    pub(super) fn tick_paused_followers(&mut self, effects: &mut Effects) {
        let is_periodic = self.is_periodic_tick(self.store_context.config.log_gc_ticks);
        if !self.is_leader() || !(is_periodic || self.hibernation.is_due()) {
            return;
        }

        if self.has_paused_follower() {
            // Deletes would otherwise go unnoticed until the next periodic report.
            self.measure_if_due(effects);
        }
        self.recheck_snapshot_space();

        let Some(leader) = self.role.leader_mut() else { return };
        let followers = self.raft_group.raft.prs();
        leader.full_disks.shrinking.retain(|id, index| {
            followers.get(*id).is_some_and(|progress| progress.matched < *index)
        });

        self.request_catch_up_limits(is_periodic, effects);
    }

    /// Asks the paused followers how small the region must be for them to catch up. Unless `repeats` is set, a follower
    /// is asked again only if the region has shrunk since.
    pub(super) fn request_catch_up_limits(&mut self, repeats: bool, effects: &mut Effects) {
        if !self.may_have_full_follower() {
            return;
        }

        let bytes = self.size.bytes();
        for peer in &self.region().clone().peers {
            let may_catch_up = self.is_follower_paused(peer.id)
                && self.size.estimate.is_upper_bound
                && bytes
                    < self.store_context.liveness.snapshot_space(peer.store()).bytes_max(bytes);
            let Some(leader) = self.role.leader_mut() else { return };
            let disks = &mut leader.full_disks;
            let has_shrunk = disks.asked_at_bytes.get(&peer.id).is_none_or(|asked| bytes < *asked);

            // A follower that is catching up is asked too: its free space may no longer suffice.
            let is_shrinking = disks.shrinking.contains_key(&peer.id);
            if (may_catch_up && (repeats || has_shrunk)) || (is_shrinking && repeats) {
                disks.asked_at_bytes.insert(peer.id, bytes);
                self.send_extra(*peer, ExtraMessageType::MsgCatchUpLimitRequest, effects);
            }
        }
    }

    /// Continues step 5 with a new measurement. Neither side ticks while the region hibernates.
    pub(super) fn compare_sizes_after_measurement(&mut self, effects: &mut Effects) {
        if self.is_leader() {
            let repeats = false;
            self.request_catch_up_limits(repeats, effects);
        } else if self.may_be_paused()
            && let Some(leader) = self.leader()
        {
            self.send_catch_up_limit(leader, effects);
        }
    }

    /// Sends the leader the region size below which catching up would free space here. If entries were applied since
    /// the last measurement, starts a new one, and responds when that is done.
    pub(super) fn send_catch_up_limit(&mut self, leader: metapb::Peer, effects: &mut Effects) {
        if !self.is_initialised() || self.installing.is_some() || self.size.is_measuring() {
            return;
        }
        let Some(follower) = self.role.follower_mut() else { return };
        if follower.measured_index != self.apply.applied_index() {
            follower.measured_index = self.apply.applied_index();
            return self.measure(effects);
        }

        // Sizes are estimates, so catching up must save at least an eighth. The snapshot must also fit in the free
        // space, because the old copy stays until it is installed.
        let local_bytes = self.size.bytes();
        let free_bytes = self.store_context.disk_space.snapshot_space().bytes_max(local_bytes);
        let bytes_max = (local_bytes - local_bytes / 8).min(free_bytes);
        self.send_extra_message(leader, SpaceReport::CatchUpLimit(bytes_max).encode(), effects);
    }

    /// Handles the report of a follower whose copy of the region is at `version`.
    pub(super) fn note_space_report(&mut self, peer_id: u64, version: u64, report: SpaceReport) {
        let Some(progress) = self.raft_group.raft.prs().get(peer_id) else { return };
        let next_index = progress.next_idx;

        let bytes_max = match report {
            SpaceReport::CatchUpLimit(bytes_max) => bytes_max,
            SpaceReport::AppendDropped => return self.back_off(peer_id),
        };

        let would_shrink = self.size.estimate.is_upper_bound && self.size.bytes() < bytes_max;
        let is_in_log = next_index > self.raft_group.store().log.truncated().index;
        let may_use_log =
            version == self.region().epoch().version && !self.needs_dropped_append(peer_id);

        let Some(leader) = self.role.leader_mut() else { return };
        if !would_shrink {
            leader.full_disks.shrinking.remove(&peer_id);
        } else if may_use_log || !is_in_log {
            let last_index = self.raft_group.raft.raft_log.last_index();
            leader.full_disks.shrinking.entry(peer_id).or_insert(last_index);
        } else if leader.full_disks.asked_at_bytes.remove(&peer_id).is_some()
            && self.is_follower_paused(peer_id)
        {
            // The log also has data that was deleted or split off since. Only a snapshot is sure to be smaller, so ask
            // again once the log is truncated.
            self.propose_compaction(next_index, None);
        }
    }
}
