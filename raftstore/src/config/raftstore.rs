//! The `[raftstore]` section: replication settings. Durations are stored as ticks, so that the simulator controls them.
//!
//! The fields without keys are derived from settings ([`RaftConfig::derive_values`]) or from the memory budget, or are
//! changed only by tests and the simulator.

use serde::{Deserialize, Serialize};
use skerry_base::config::TimeUnit::{Milliseconds, Ticks};
use skerry_base::config::{ByteSize, DEFAULT_TICK_MS, SectionValidator};
use skerry_proto::nodepb;

use crate::Result;

/// Whether regions are split at keys that TiKV's transactional clients cannot decode. See [`skerry_proto::boundary`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RawBoundaries {
    /// Split at raw keys wherever that is needed or requested.
    Allow,
    /// Split at raw keys only under a prefix that already has such a boundary.
    Keep,
    /// Never split at raw keys. The scheduler merges regions across all such boundaries.
    Remove,
}

impl From<RawBoundaries> for nodepb::RawBoundaries {
    fn from(setting: RawBoundaries) -> Self {
        match setting {
            RawBoundaries::Allow => Self::Allow,
            RawBoundaries::Keep => Self::Keep,
            RawBoundaries::Remove => Self::Remove,
        }
    }
}

skerry_base::section! {
    /// Replication: raft groups, their logs, splits and snapshots.
    pub struct RaftConfig in "raftstore" {
        /// The length of a tick. The other durations of this section are rounded up to whole ticks, and their defaults
        /// and limits scale with it. Must be the same on every store of a cluster.
        advanced tick_ms as "tick-interval": u64 = DEFAULT_TICK_MS,
        /// Minimum election timeout in ticks; the maximum is twice that. Smaller values replace a dead leader sooner
        /// and a slow one too often. Must be the same on every store.
        advanced election_ticks: usize = 10,
        /// Raft worker threads; regions are spread over them. As many other threads apply committed writes. 0: one to
        /// sixteen, depending on the number of cores.
        advanced workers: usize = 0,
        /// Number of entries at which the log is truncated even if a replica still needs them; that replica then gets a
        /// snapshot.
        advanced log_gc_count_max: u64 = 72_000,
        /// Size at which the log is truncated even if a replica still needs its entries. If this is below the size of a
        /// region, the resulting snapshot costs more than the entries would have.
        advanced log_gc_size_max: ByteSize = ByteSize::mib(72),
        /// Target size of the parts when a region is split.
        stable split_size: ByteSize = ByteSize::mib(96),
        /// Size above which a region is split. The size of a large region is estimated from samples, to within a few
        /// percent. At least `split-size`.
        stable region_size_max: ByteSize = ByteSize::mib(144),
        /// Number of transaction commit records above which a region is split. Raw keys do not count: they are split
        /// by size alone. Each part gets two thirds of this number.
        advanced region_keys_max: u64 = 1_440_000,
        /// Whether regions of API version 1 are split between raw keys that share their first eight bytes, which breaks
        /// TiKV's transactional clients there. `allow`: yes. `keep`: only under a prefix that is already split.
        /// `remove`: no, and such regions are merged, whatever their size. Should be the same on every store.
        stable raw_boundaries: RawBoundaries = RawBoundaries::Keep,
        /// The time without disk progress after which the store transfers its leaders to other stores.
        advanced hang_ticks as "hang-timeout": u64 = 20,
        /// The time without disk progress after which the process exits, so that its supervisor can restart it. 0:
        /// never.
        advanced hang_ticks_max as "hang-exit-timeout": u64 = 600,
        /// Whether a leader serves reads locally while it holds a lease. `false` confirms every read with a quorum: for
        /// machines whose clocks cannot be trusted, such as those that are paused and migrated while they run.
        stable lease_reads: bool = true,
        /// The time between a leader's reports to the scheduler when nothing has changed. A hibernating region with
        /// nothing new sends only every fifth report, and after 15 minutes every 60th. An awake one reports at least
        /// with every fourth heartbeat of its store.
        advanced report_ticks as "report-interval": u64 = 600,
        /// The time without writes after which a region's replicas stop ticking. The next write wakes them. 0: they
        /// never stop, and every leader sends heartbeats.
        advanced hibernate_after_ticks as "hibernate-after": u64 = 1,
        /// Bytes per second for each of building, sending and receiving snapshots: at least 64 KiB. `0B` is no limit.
        stable snapshot_bytes_per_second: ByteSize = ByteSize::mib(100),
    }
    without keys {
        /// Ticks between two liveness heartbeats of a store, and between two heartbeats of a leader that needs them.
        heartbeat_ticks: usize = 2,
        /// Threads that apply committed writes to the data engine. 0 is as for `workers`.
        apply_workers: usize = 0,
        /// Messages that a worker takes at a time.
        batch_messages_max: usize = 256,
        /// Bytes of raft messages that may queue for one raft worker. Further messages are dropped and counted; the
        /// sender retries.
        messages_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of entries that each raft worker may have in flight to the raft log. Beyond that it takes no more from
        /// raft until the disk has caught up.
        log_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of committed entries that each raft worker may have in flight to the data engine.
        apply_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of log entries in one raft message. A larger entry is sent in a message of its own.
        message_size_max: ByteSize = ByteSize::mib(1),
        /// Unacknowledged append messages that may be in flight to one replica.
        inflight_messages_max: usize = 256,
        /// Bytes of committed entries of one region that are applied at a time.
        apply_size_max: ByteSize = ByteSize::mib(16),
        /// Bytes of old log entries that each raft worker may have in flight to lagging replicas, over all regions.
        catch_up_size_max: ByteSize = ByteSize::mib(8),
        /// Bytes of the newest log entries of one region that its leader keeps in memory.
        entry_cache_size: ByteSize = ByteSize::mib(4),
        /// Bytes of cached log entries of all regions together. Beyond this, applied entries are evicted at once.
        entry_caches_size_max: ByteSize = ByteSize::mib(64),
        /// Ticks between checks of a region's log length.
        log_gc_ticks: u64 = 30,
        /// Ticks between purges of log files, and between checks of the logs that are kept for lagging followers.
        log_purge_ticks: u64 = 100,
        /// Entries that all leaders of a store together keep for lagging followers. Their index is in memory.
        kept_entries_max: u64 = 1_000_000,
        /// Number of fully replicated entries at which the log is truncated.
        log_gc_threshold: u64 = 50,
        /// Bytes written to a region before its size is checked again.
        split_check_size: ByteSize = ByteSize::mib(6),
        /// How fast regions are read to learn their size after a start, a split or deletes. Only measured regions are
        /// merged; 0 measures none.
        measure_bytes_per_second: ByteSize = ByteSize::mib(16),
        /// Target number of commit records per part when a region is split for having too many.
        split_keys: u64 = 960_000,
        /// Whether the right part of a split keeps the region's id; otherwise the left part does.
        right_derive: bool = true,
        /// Ticks for which a read may wait for the other replicas.
        read_wait_ticks: u64 = 50,
        /// Ticks after which an undecided write is reported as unknown, if its replica has lost leadership. Until then
        /// it occupies capacity that other writes could use.
        unknown_after_ticks: u64 = 50,
        /// Ticks without a leader after which a replica asks whether it still belongs to its region.
        stale_peer_ticks: u64 = 600,
        /// Snapshots of regions that are built at once; each holds back disk space.
        snapshot_generating_max: usize = 2,
        /// Snapshots that are sent to other stores at once.
        snapshot_sending_max: usize = 8,
        /// Snapshots that are received from other stores at once.
        snapshot_receiving_max: usize = 8,
        /// Snapshots that are loaded into the data engine at once.
        snapshot_applying_max: usize = 2,
        /// Ticks between sweeps for unneeded snapshot files.
        snapshot_collect_ticks: u64 = 300,
        /// Ticks for which snapshot files are kept that a queued message or a replica may still need.
        snapshot_keep_ticks: u64 = 6_000,
        /// Largest log entry; a larger write is refused. The binary derives it from `storage.entry-size-max`, so it has
        /// no key of its own.
        entry_size_max: ByteSize = ByteSize::mib(8),
        /// Sorted puts of this size in one entry are ingested as a table. It has no key: only tests change it.
        ingest_size_min: ByteSize = ByteSize::mib(2),
        /// The rows of a [reserved range](crate::region::policy) are cut into tables of this size in a snapshot. Only
        /// tests change it.
        snapshot_table_size: ByteSize = ByteSize::mib(32),
    }
}

impl RaftConfig {
    /// Sets the fields that follow from settings. The defaults yield the defaults.
    pub fn derive_values(&mut self) {
        let defaults = RaftConfig::default();
        self.apply_workers = self.workers;
        // An election timeout must span at least three heartbeats.
        self.heartbeat_ticks = (self.election_ticks / 3).clamp(1, defaults.heartbeat_ticks);

        // A shorter tick speeds up elections, but not disks, so requests keep their time.
        let with_default_time =
            |ticks: u64| ticks.max(ticks * DEFAULT_TICK_MS / self.tick_ms.max(1));
        self.read_wait_ticks = with_default_time(defaults.read_wait_ticks);
        self.unknown_after_ticks = with_default_time(defaults.unknown_after_ticks);

        // A short log is checked and truncated more often, or it would grow far beyond its limit.
        self.log_gc_ticks = (self.log_gc_count_max / 20).clamp(1, defaults.log_gc_ticks);
        self.log_gc_threshold = self.log_gc_count_max.div_ceil(3).min(defaults.log_gc_threshold);

        // A region is checked many times before it reaches either limit: a commit record has far more than 5 bytes.
        let check_bytes =
            (self.split_size.bytes() / 16).min(self.region_keys_max.saturating_mul(5));
        self.split_check_size = ByteSize(check_bytes.max(1));
        self.split_keys = self.region_keys_max - self.region_keys_max / 3;

        // The snapshot of a small region is soon installed, and cheap to build again.
        let keep_ticks =
            self.split_size.bytes() / (defaults.split_size.bytes() / defaults.snapshot_keep_ticks);
        self.snapshot_keep_ticks = keep_ticks.clamp(100, defaults.snapshot_keep_ticks);
        self.snapshot_collect_ticks = self.snapshot_keep_ticks / 20;
    }

    /// Returns a copy that has the values of `new` in the fields that can change while a store runs. Leases and routing
    /// depend on none of them.
    pub(crate) fn with_online(&self, new: &RaftConfig) -> RaftConfig {
        RaftConfig {
            log_gc_ticks: new.log_gc_ticks,
            log_gc_threshold: new.log_gc_threshold,
            log_gc_count_max: new.log_gc_count_max,
            log_gc_size_max: new.log_gc_size_max,
            split_check_size: new.split_check_size,
            split_size: new.split_size,
            region_size_max: new.region_size_max,
            split_keys: new.split_keys,
            region_keys_max: new.region_keys_max,
            raw_boundaries: new.raw_boundaries,
            report_ticks: new.report_ticks,
            hibernate_after_ticks: new.hibernate_after_ticks,
            snapshot_bytes_per_second: new.snapshot_bytes_per_second,
            snapshot_collect_ticks: new.snapshot_collect_ticks,
            snapshot_keep_ticks: new.snapshot_keep_ticks,
            ..self.clone()
        }
    }

    /// The minimum election timeout in milliseconds. A liveness heartbeat earns support for this long.
    pub fn election_ms(&self) -> u64 {
        self.tick_ms * u64::try_from(self.election_ticks).expect("a tick count fits in u64")
    }

    /// Fills in unset worker counts from the number of cores. Below four cores, a second worker of a kind only makes
    /// batches smaller and wake-ups more frequent.
    pub fn for_cores(mut self, cores: usize) -> RaftConfig {
        let default_count = if cores < 4 { 1 } else { (cores / 4).clamp(2, 16) };
        for workers in [&mut self.workers, &mut self.apply_workers] {
            if *workers == 0 {
                *workers = default_count;
            }
        }
        self
    }

    /// Rejects invalid values. The error names the key and its allowed values.
    pub fn validate(&self) -> Result<()> {
        super::problems_to_result(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        check.duration_within("tick-interval", self.tick_ms, 10..=10_000, Milliseconds);
        check.within("election-ticks", self.election_ticks, 3..=1_000);
        check.within("workers", self.workers, 0..=64);
        check.within("log-gc-size-max", self.log_gc_size_max, ByteSize::kib(1)..=ByteSize::gib(64));
        check.within("log-gc-count-max", self.log_gc_count_max, 1..=1_000_000_000);
        check.within(
            "snapshot-bytes-per-second",
            self.snapshot_bytes_per_second,
            ByteSize(0)..=ByteSize::gib(1_024),
        );

        check.at_least(
            "region-size-max",
            self.region_size_max,
            self.split_size..=ByteSize::gib(64),
            "the value of split-size",
        );
        check.within("split-size", self.split_size, ByteSize(1)..=ByteSize::gib(64));
        check.within("region-keys-max", self.region_keys_max, 2..=1_000_000_000);

        let ticks = Ticks { tick_ms: self.tick_ms };
        check.duration_within("hang-timeout", self.hang_ticks, 5..=1_000_000, ticks);
        if self.hang_ticks_max > 0 {
            check.at_least(
                "hang-exit-timeout",
                ticks.duration(self.hang_ticks_max),
                ticks.duration(self.hang_ticks)..=ticks.duration(10_000_000),
                "the value of hang-timeout, or 0",
            );
        }
        check.duration_within("report-interval", self.report_ticks, 1..=1_000_000, ticks);
        check.duration_within("hibernate-after", self.hibernate_after_ticks, 0..=1_000_000, ticks);
        check.problems
    }
}
