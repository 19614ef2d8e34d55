//! Log compaction: truncates the entries that all replicas have.
//!
//! The leader proposes the truncation, so that all replicas agree on where their logs start. The entries are deleted
//! later, in the background, once their effects are durable in the data engine.
//!
//! The limits on a log's length and size are meant for regions that split. The [policy](crate::region::policy) of a
//! larger region may scale them with its size, because its snapshots cost more. The entries after a snapshot are
//! kept for a limited time while the follower installs it. After a large one, they are also kept while it catches up.
//!
//! The entries that a follower lacks may pin old log files. They are kept all the same while they are cheaper than a
//! snapshot, and the log engine moves them to new files. The store limits all such logs together
//! (`store/log_budget.rs`).
//!
//! While the store has active watches, entries are kept for [`RETENTION`], because watches read them. If the log then
//! exceeds its limits, its older half is truncated anyway, so that no watch can fill a disk.
//!
//! Cache eviction is decided here too. A leader keeps recent entries for slightly lagging followers, as long as the
//! region receives writes and the store's caches are within their limit. Other replicas evict entries that the apply
//! worker has.
//!
//! **Invariants.** Truncation never removes an unapplied entry, or one that the receiver of a snapshot in flight will
//! need. Entries are kept for a lagging follower until the log is too long. An unsent snapshot delays truncation no
//! longer than its follower would, since that follower may get a snapshot from another leader, or go away. Checked by
//! `unapplied_entries_are_not_truncated`, `the_entries_behind_a_snapshot_stay_until_its_follower_has_it`,
//! `a_log_waits_for_a_follower_until_it_has_too_many_entries` and
//! `a_snapshot_that_is_no_longer_needed_does_not_hold_the_log`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::raft_cmdpb::{CompactLogRequest, admin_request};
use skerry_proto::types::{PeerId, RegionId, StoreId};

use super::Peer;
use super::full_disk::is_receiving_snapshot;
use crate::message::reply::{Refusal, Reply};
use crate::message::{AdminResult, Waiters};
use crate::planted::planted_bug;
use crate::shared::lag::{self, Lag, Lags};
use crate::shared::store_context::StoreContext;

/// The largest factor by which the limit on the number of entries is scaled. The log engine indexes every entry in
/// memory.
const COUNT_SCALE_MAX: u64 = 32;
/// The size of a log that costs as much as building, sending and installing even an empty snapshot.
const SNAPSHOT_COST_BYTES_MIN: u64 = 1 << 20;
/// How long a watch may pause and still resume from the log.
const RETENTION: Duration = Duration::from_secs(30);

/// Why a log is compacted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Compaction {
    /// All replicas have the entries.
    Routine,
    /// The log exceeds its limits, or pins old log files.
    Forced,
}

/// The entries that a leader keeps only because a follower lacks them.
pub struct KeptLog {
    pub region_id: RegionId,
    pub bytes: u64,
    pub entries: u64,
    /// Whether they save a snapshot.
    pub is_useful: bool,
    /// The stores that hold them.
    pub stores: Vec<StoreId>,
}

/// Keeps entries for followers that have just received a snapshot, and for watches.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    /// The store's tick at which the latest snapshot build was requested. The leader may hibernate during the transfer.
    snapshot_requested_at: u64,
    /// The followers that have just received a snapshot, by peer id.
    followers: BTreeMap<u64, SnapshotHold>,
    /// Recent samples of the applied index, oldest first.
    recent: VecDeque<AppliedSample>,
    /// The highest applied index that was sampled at least [`RETENTION`] ago, or 0 if there is none.
    expired: u64,
    /// The last index at the previous tick.
    last_index: u64,
    /// For how many ticks `last_index` has not changed.
    idle_ticks: u64,
}

#[derive(Clone, Copy, Debug)]
struct AppliedSample {
    index: u64,
    sampled_at: MonotonicTime,
}

impl LogRetention {
    /// Starts timing a snapshot. The longer it takes to arrive, the longer the log waits for its receiver.
    pub(super) fn on_snapshot_requested(&mut self, tick: u64) {
        self.snapshot_requested_at = tick;
    }
}

/// Keeps the entries after a snapshot while its receiver installs it.
#[derive(Debug)]
struct SnapshotHold {
    snapshot_index: u64,
    /// The tick at which the hold ends.
    expires_at: u64,
}

impl Peer {
    /// Keeps the log for a follower that has received a snapshot. Must be called before raft learns of the delivery
    /// and forgets the snapshot's index.
    pub(super) fn retain_log_for(&mut self, follower: PeerId) {
        let Some(progress) = self.raft_group.raft.prs().get(follower.get()) else { return };

        // To install the snapshot and catch up, the follower gets twice the time that building and sending it took.
        let elapsed_ticks =
            self.store_context.liveness.ticks() - self.log_retention.snapshot_requested_at;
        let election_ticks = self.store_context.config.election_ticks as u64;
        let hold = SnapshotHold {
            snapshot_index: progress.pending_snapshot,
            expires_at: self.ticks + (2 * elapsed_ticks).max(election_ticks),
        };
        self.log_retention.followers.insert(follower.get(), hold);
    }

    /// Returns the factor by which this region's log limits are scaled. It is 1 for an ordinary region.
    pub(super) fn log_limit_factor(&self) -> u64 {
        let region_bytes_max = self.store_context.config.region_size_max.bytes();
        if self.policy().scales_log_limits {
            (self.size.bytes() / region_bytes_max).max(1)
        } else {
            1
        }
    }

    /// Periodically frees an idle cache and, on a leader, proposes compaction if it is due.
    pub(super) fn tick_log_gc(&mut self) {
        let has_become_idle = self.tick_idle_log();
        if !self.is_periodic_tick(self.store_context.config.log_gc_ticks) {
            // A due compaction would otherwise keep the region awake until the next periodic check.
            if has_become_idle && let Some(index) = self.due_compaction() {
                self.propose_compaction(index, None);
            }
            return;
        }

        if self.log_retention.idle_ticks >= self.store_context.config.log_gc_ticks {
            self.evict_applied_entries();
        }
        self.log_retention.followers.retain(|_, hold| hold.expires_at > self.ticks);
        self.record_applied_index();

        if !self.is_leader() {
            return;
        }
        self.record_lag();

        // An unsent snapshot blocks truncation. Discard it if no follower needs it, or if the log has grown too long.
        let truncated = self.raft_group.store().log.truncated().index;
        let applied = self.apply.applied_index();
        if self.replicated_index() >= truncated || self.exceeds_log_limits(truncated, applied) {
            self.raft_group.store().outgoing.discard();
        }

        if let Some(index) = self.due_compaction() {
            self.propose_compaction(index, None);
        }
    }

    /// Counts the ticks without a new entry. Returns `true` once when a leader's log is fully replicated and has been
    /// idle for long enough to hibernate.
    fn tick_idle_log(&mut self) -> bool {
        let last_index = self.raft_group.raft.raft_log.last_index();
        let retention = &mut self.log_retention;
        if retention.last_index != last_index {
            retention.last_index = last_index;
            retention.idle_ticks = 0;
            return false;
        }

        let was_idle = retention.idle_ticks >= self.store_context.config.hibernate_after_ticks;
        retention.idle_ticks += self.elapsed_ticks;
        !was_idle
            && retention.idle_ticks >= self.store_context.config.hibernate_after_ticks
            && self.is_leader()
            && self.replicated_index() == last_index
    }

    /// Samples the applied index, and expires the samples that are older than [`RETENTION`].
    fn record_applied_index(&mut self) {
        let index = self.apply.applied_index();
        let now = self.store_context.clock.monotonic();
        let LogRetention { recent, expired, .. } = &mut self.log_retention;
        if recent.back().map_or(*expired, |sample| sample.index) < index {
            recent.push_back(AppliedSample { index, sampled_at: now });
        }

        while let Some(&AppliedSample { index, sampled_at }) = recent.front()
            && sampled_at + RETENTION <= now
        {
            *expired = index;
            recent.pop_front();
        }
    }

    /// Returns the highest index that watches allow to be truncated. For a forced compaction, the index covers at least
    /// the older half of the applied entries.
    fn retention_limit(&self, compaction: Compaction) -> u64 {
        let StoreContext { replicas, clock, .. } = &self.store_context;
        if self.policy().skips_change_feed || !replicas.is_watched(clock.monotonic()) {
            return u64::MAX;
        }

        let truncated = self.raft_group.store().log.truncated().index;
        let applied = self.apply.applied_index();
        let is_forced = compaction == Compaction::Forced;
        let mut limit = if is_forced { (truncated + applied).div_ceil(2) } else { truncated };
        while self.exceeds_log_limits(limit, applied) {
            limit = (limit + applied).div_ceil(2);
        }
        limit.max(self.log_retention.expired)
    }

    /// Publishes each follower's lag, for operators.
    pub(super) fn record_lag(&self) {
        let storage = self.raft_group.store();
        let mut lags = Lags::new();
        for peer in self.other_members() {
            let progress = self.raft_group.raft.prs().get(peer.id);
            let Some(matched) = progress.map(|progress| progress.matched) else { continue };
            let needs_snapshot = matched < storage.log.truncated().index;
            let bytes = if needs_snapshot {
                self.size.bytes().max(lag::LAG_BYTES_MIN)
            } else {
                storage.bytes_after(matched)
            };
            let lag = Lag { store_id: peer.store(), bytes, needs_snapshot, bytes_per_second: 0 };
            if bytes >= lag::LAG_BYTES_MIN {
                lags.insert(peer.peer_id(), lag);
            }
        }

        let now = self.store_context.clock.monotonic();
        self.store_context.lag_tracker.record(self.region_id(), lags, now);
    }

    /// Returns the index to truncate up to, if compaction is due.
    pub(super) fn due_compaction(&self) -> Option<u64> {
        let truncated = self.raft_group.store().log.truncated().index;
        let limit = self.compaction_limit();
        let replicated = self.replicated_index().min(limit);
        if self.exceeds_log_limits(replicated.max(truncated), limit) {
            // The slowest follower is too far behind to wait for.
            return Some(limit.min(self.retention_limit(Compaction::Forced)));
        }

        let index = replicated.min(self.retention_limit(Compaction::Routine));
        let threshold = self.store_context.config.log_gc_threshold;
        let is_due = index.saturating_sub(truncated) >= threshold
            || self.exceeds_log_limits(truncated, replicated);
        is_due.then_some(index)
    }

    /// Whether the entries in `from + 1..=to` are too many or too large to keep for a follower.
    fn exceeds_log_limits(&self, from: u64, to: u64) -> bool {
        let config = &self.store_context.config;
        let storage = self.raft_group.store();
        planted_bug!(LogKept, return to.saturating_sub(from) > config.log_gc_count_max);
        let bytes = || storage.bytes_after(from).saturating_sub(storage.bytes_after(to));
        let scale = self.log_limit_factor();
        to.saturating_sub(from) > config.log_gc_count_max * scale.min(COUNT_SCALE_MAX)
            || (to > from && bytes() > config.log_gc_size_max.bytes().saturating_mul(scale))
    }

    /// Returns the index to truncate up to, if any, when this region's old entries pin whole log files. The entries
    /// that all replicas have go first, however few. The others go unless they are cheaper than a snapshot.
    pub fn forced_compaction(&self) -> Option<u64> {
        if !self.is_active() || !self.is_leader() {
            return None;
        }

        let storage = self.raft_group.store();
        let truncated = storage.log.truncated().index;
        let limit = self.compaction_limit();
        let replicated = self.replicated_index().min(limit);
        if replicated > truncated {
            return Some(replicated);
        }

        // An entry is written several times, and a snapshot once. Also, the region's size counts overwrites as growth.
        let bytes_max = (self.size.bytes() / 2).max(SNAPSHOT_COST_BYTES_MIN);
        let is_cheaper =
            !self.size.estimate.is_known || storage.bytes_after(truncated) <= bytes_max;
        let must_keep = is_cheaper && self.has_follower_that_needs(limit);
        (limit > truncated && !must_keep).then_some(limit)
    }

    /// Whether a follower lacks the entry at `index`, and may be able to catch up from the log. A new leader does not
    /// know where the log of an absent follower ends, and assumes that it can.
    fn has_follower_that_needs(&self, index: u64) -> bool {
        let truncated = self.raft_group.store().log.truncated().index;
        let mut followers = self.raft_group.raft.prs().iter();
        followers.any(|(_, progress)| progress.matched < index && progress.next_idx > truncated)
    }

    /// Returns what a leader keeps for followers that still lack entries which were applied at the previous call. So a
    /// follower that lags only briefly never counts. Neither does a region whose log has scaled limits of its own.
    pub fn check_kept_log(&mut self) -> Option<KeptLog> {
        let leader = self.role.leader_mut()?;
        let earlier_index =
            std::mem::replace(&mut leader.kept_log_checked_index, self.apply.applied_index());

        let storage = self.raft_group.store();
        let replicated = self.replicated_index().max(storage.log.truncated().index);
        let limit = self.compaction_limit();
        if !self.is_active()
            || replicated >= earlier_index.min(limit)
            || self.log_limit_factor() > 1
        {
            return None;
        }

        let followers = self.raft_group.raft.prs();
        let holders = self.region().peers.iter().filter(|member| {
            followers.get(member.id).is_some_and(|progress| progress.matched >= earlier_index)
        });
        Some(KeptLog {
            region_id: self.region_id(),
            bytes: storage.bytes_after(replicated),
            entries: limit - replicated,
            is_useful: self.has_follower_that_needs(limit),
            stores: holders.map(|member| member.store()).collect(),
        })
    }

    /// Proposes to truncate up to `index`, or as far as is allowed, even if a follower then needs a snapshot.
    pub fn force_compact_log(&mut self, index: u64) {
        let limit = self.compaction_limit().min(self.retention_limit(Compaction::Forced));
        if self.is_active() && self.is_leader() {
            self.propose_compaction(index.min(limit), None);
        }
    }

    /// Evicts cached entries that are no longer needed.
    pub(super) fn trim_cache(&mut self) {
        let StoreContext { config, counters, .. } = &self.store_context;
        let store_cached_bytes = counters.cached_bytes.load(Ordering::Relaxed);
        let keeps_applied =
            self.is_leader() && store_cached_bytes <= config.entry_caches_size_max.bytes();
        planted_bug!(CacheKept, return);
        let bytes_max = config.entry_cache_size.as_usize();
        let log = &mut self.raft_group.mut_store().log;

        // Only followers can still need the entries that the apply worker has. Later ones will be read again.
        log.evict(self.apply.scheduled_index(), if keeps_applied { bytes_max } else { 0 });
        log.evict(u64::MAX, bytes_max);
    }

    /// Evicts all entries that were handed to the apply worker. Used when the region is idle.
    pub(super) fn evict_applied_entries(&mut self) {
        self.raft_group.mut_store().log.evict(self.apply.scheduled_index(), 0);
    }

    /// The highest index that all peers have.
    fn replicated_index(&self) -> u64 {
        let progress = self.raft_group.raft.prs().iter().map(|(_, progress)| progress.matched);
        progress.min().unwrap_or(0)
    }

    /// The highest index that may be truncated.
    fn compaction_limit(&self) -> u64 {
        let storage = self.raft_group.store();
        let followers = self.raft_group.raft.prs();
        let mut limit = self.apply.applied_index();

        // A follower needs the entries after its snapshot, whether that is being built, sent or installed.
        if storage.outgoing.is_pending() {
            limit = limit.min(storage.log.truncated().index);
        }
        for (_, progress) in followers.iter() {
            if is_receiving_snapshot(progress) {
                limit = limit.min(progress.pending_snapshot);
            }
        }
        for (peer_id, hold) in &self.log_retention.followers {
            let Some(progress) = followers.get(*peer_id) else { continue };
            let is_installing = progress.matched < hold.snapshot_index;
            if is_installing || self.policy().has_large_snapshots {
                limit = limit.min(progress.matched.max(hold.snapshot_index));
            }
        }
        limit
    }

    /// Proposes to truncate the log up to and including `index`.
    pub(super) fn propose_compaction(&mut self, index: u64, reply: Option<Reply<AdminResult>>) {
        if self.is_frozen() {
            // Frozen followers take no snapshots, so they need the log.
            return Waiters::Admin(reply).refuse(Refusal::Busy("the region is being merged"));
        }

        let store = self.raft_group.store();
        let allowed = store.log.truncated().index + 1..=self.apply.applied_index();
        if !allowed.contains(&index) {
            let reason = format!("the compaction index must be in {allowed:?}");
            return Waiters::Admin(reply).refuse(Refusal::Admin(reason));
        }

        let compact_term = raft::Storage::term(store, index).expect("the index is in the log");
        let request = CompactLogRequest { compact_index: index, compact_term };
        let data = self.encode_admin(admin_request::Command::CompactLog(request));
        self.propose(data, Waiters::Admin(reply));
    }
}
