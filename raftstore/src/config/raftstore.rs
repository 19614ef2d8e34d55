//! The `[raftstore]` section: replication settings. Durations are stored as ticks, so that the simulator controls them.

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
        /// Ticks between two liveness heartbeats of a store, and between two heartbeats of a leader that needs them.
        advanced heartbeat_ticks: usize = 2,
        /// Minimum election timeout in ticks; the maximum is twice that. Smaller values replace a dead leader sooner
        /// and a slow one too often. Must be the same on every store.
        advanced election_ticks: usize = 10,
        /// Raft worker threads; regions are spread over them. 0: one to sixteen, depending on the number of cores.
        advanced workers: usize = 0,
        /// Threads that apply committed writes to the data engine. 0: one to sixteen, depending on the number of cores.
        advanced apply_workers: usize = 0,
        /// Messages that a worker takes at a time.
        advanced batch_messages_max: usize = 256,
        /// Bytes of raft messages that may queue for one raft worker. Further messages are dropped and counted; the
        /// sender retries. At least `message-size-max`.
        advanced messages_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of entries that each raft worker may have in flight to the raft log. Beyond that it takes no more from
        /// raft until the disk has caught up.
        advanced log_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of committed entries that each raft worker may have in flight to the data engine.
        advanced apply_waiting_size_max: ByteSize = ByteSize::mib(64),
        /// Bytes of log entries in one raft message. A larger entry is sent in a message of its own.
        advanced message_size_max: ByteSize = ByteSize::mib(1),
        /// Unacknowledged append messages that may be in flight to one replica.
        advanced inflight_messages_max: usize = 256,
        /// Bytes of committed entries of one region that are applied at a time.
        advanced apply_size_max: ByteSize = ByteSize::mib(16),
        /// Bytes of old log entries that each raft worker may have in flight to lagging replicas, over all regions.
        /// Larger values speed up catch-up at the expense of other traffic.
        advanced catch_up_size_max: ByteSize = ByteSize::mib(8),
        /// Bytes of the newest log entries of one region that its leader keeps in memory.
        advanced entry_cache_size: ByteSize = ByteSize::mib(4),
        /// Bytes of cached log entries of all regions together. Beyond this, applied entries are evicted at once.
        advanced entry_caches_size_max: ByteSize = ByteSize::mib(64),
        /// The time between checks of a region's log length.
        advanced log_gc_ticks as "log-gc-interval": u64 = 30,
        /// The time between purges of log files that hold no live entries.
        advanced log_purge_ticks as "log-purge-interval": u64 = 100,
        /// Number of fully replicated entries at which the log is truncated.
        advanced log_gc_threshold: u64 = 50,
        /// Number of entries at which the log is truncated even if a replica still needs them; that replica then gets a
        /// snapshot.
        advanced log_gc_count_max: u64 = 72_000,
        /// Size at which the log is truncated even if a replica still needs its entries. If this is below the size of a
        /// region, the resulting snapshot costs more than the entries would have.
        advanced log_gc_size_max: ByteSize = ByteSize::mib(72),
        /// Bytes written to a region before its size is checked again.
        advanced split_check_size: ByteSize = ByteSize::mib(6),
        /// How fast regions are read to learn their size after a start, a split or deletes. Only measured regions are
        /// merged; 0 measures none.
        advanced measure_bytes_per_second: ByteSize = ByteSize::mib(16),
        /// Target size of the parts when a region is split.
        stable split_size: ByteSize = ByteSize::mib(96),
        /// Size above which a region is split. The size of a large region is estimated from samples, to within a few
        /// percent. At least `split-size`.
        stable region_size_max: ByteSize = ByteSize::mib(144),
        /// Target number of commit records per part when a region is split for having too many.
        advanced split_keys: u64 = 960_000,
        /// Number of transaction commit records above which a region is split. Raw keys do not count: they are split
        /// by size alone. At least `split-keys`.
        advanced region_keys_max: u64 = 1_440_000,
        /// Whether regions of API version 1 are split between raw keys that share their first eight bytes, which breaks
        /// TiKV's transactional clients there. `allow`: yes. `keep`: only under a prefix that is already split.
        /// `remove`: no, and such regions are merged, whatever their size. Should be the same on every store.
        stable raw_boundaries: RawBoundaries = RawBoundaries::Keep,
        /// Whether the right part of a split keeps the region's id; otherwise the left part does.
        advanced right_derive: bool = true,
        /// How long a read may wait for the other replicas.
        advanced read_wait_ticks as "read-wait-timeout": u64 = 50,
        /// The time after which an undecided write is reported as unknown, if its replica has lost leadership. Until
        /// then it occupies capacity that other writes could use.
        advanced unknown_after_ticks as "undecided-write-timeout": u64 = 50,
        /// The time without disk progress after which the store transfers its leaders to other stores.
        advanced hang_ticks as "hang-timeout": u64 = 20,
        /// The time without disk progress after which the process exits, so that its supervisor can restart it. 0:
        /// never.
        advanced hang_ticks_max as "hang-exit-timeout": u64 = 600,
        /// Whether a leader serves reads locally while it holds a lease. `false` confirms every read with a quorum: for
        /// machines whose clocks cannot be trusted, such as those that are paused and migrated while they run.
        stable lease_reads: bool = true,
        /// The time without a leader after which a replica asks whether it still belongs to its region.
        advanced stale_peer_ticks as "stale-peer-timeout": u64 = 600,
        /// The time between a leader's reports to the scheduler when nothing has changed. A hibernating region with
        /// nothing new sends only every fifth report, and after 15 minutes every 60th. An awake one reports every
        /// `server.region-heartbeat-interval` if that is shorter.
        advanced report_ticks as "report-interval": u64 = 600,
        /// The time without writes after which a region's replicas stop ticking. The next write wakes them. 0: they
        /// never stop, and every leader sends heartbeats.
        advanced hibernate_after_ticks as "hibernate-after": u64 = 1,
        /// Snapshots of regions that are built at once; each holds back disk space.
        advanced snapshot_generating_max: usize = 2,
        /// Snapshots that are sent to other stores at once.
        advanced snapshot_sending_max: usize = 8,
        /// Snapshots that are received from other stores at once.
        advanced snapshot_receiving_max: usize = 8,
        /// Snapshots that are loaded into the data engine at once.
        advanced snapshot_applying_max: usize = 2,
        /// Bytes per second for each of building, sending and receiving snapshots: at least 64 KiB. `0B` is no limit.
        stable snapshot_bytes_per_second: ByteSize = ByteSize::mib(100),
        /// The time between sweeps for unneeded snapshot files.
        advanced snapshot_collect_ticks as "snapshot-gc-interval": u64 = 300,
        /// How long to keep snapshot files that a queued message or a replica may still need.
        advanced snapshot_keep_ticks as "snapshot-retention": u64 = 6_000,
    }
    without keys {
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

/// Declares the fields that can be changed without a restart.
macro_rules! online {
    ($($field:ident)+) => {
        impl RaftConfig {
            /// The fields that can change while a store runs. Leases and routing depend on none of them.
            pub const ONLINE: &[&str] = &[$(stringify!($field)),+];

            /// Returns a copy in which the [`Self::ONLINE`] fields have their values from `new`.
            pub(crate) fn with_online(&self, new: &RaftConfig) -> RaftConfig {
                RaftConfig { $($field: new.$field,)+ ..self.clone() }
            }
        }
    };
}

online! {
    log_waiting_size_max apply_waiting_size_max catch_up_size_max entry_cache_size entry_caches_size_max
    log_gc_ticks log_purge_ticks log_gc_threshold log_gc_count_max log_gc_size_max
    split_check_size measure_bytes_per_second split_size region_size_max split_keys region_keys_max raw_boundaries
    read_wait_ticks unknown_after_ticks stale_peer_ticks report_ticks hibernate_after_ticks
    snapshot_generating_max snapshot_sending_max snapshot_receiving_max snapshot_applying_max
    snapshot_bytes_per_second snapshot_collect_ticks snapshot_keep_ticks
}

impl RaftConfig {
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
        self.check_ticks(&mut check);
        self.check_flow_control(&mut check);
        self.check_log_gc(&mut check);
        self.check_splits(&mut check);
        self.check_timeouts(&mut check);
        self.check_snapshots(&mut check);
        check.problems
    }

    fn check_ticks(&self, check: &mut SectionValidator) {
        check.duration_within("tick-interval", self.tick_ms, 10..=10_000, Milliseconds);
        check.within("heartbeat-ticks", self.heartbeat_ticks, 1..=100);
        check.at_least(
            "election-ticks",
            self.election_ticks,
            self.heartbeat_ticks.saturating_mul(3)..=1_000,
            "three times heartbeat-ticks",
        );
    }

    fn check_flow_control(&self, check: &mut SectionValidator) {
        check.within("workers", self.workers, 0..=64);
        check.within("apply-workers", self.apply_workers, 0..=64);
        check.within("batch-messages-max", self.batch_messages_max, 1..=65_536);

        check.at_least(
            "messages-waiting-size-max",
            self.messages_waiting_size_max,
            self.message_size_max..=ByteSize::gib(64),
            "the value of message-size-max",
        );
        let budget_range = ByteSize::kib(1)..=ByteSize::gib(64);
        check.within("log-waiting-size-max", self.log_waiting_size_max, budget_range.clone());
        check.within("apply-waiting-size-max", self.apply_waiting_size_max, budget_range.clone());

        check.within("entry-size-max", self.entry_size_max, ByteSize::kib(1)..=ByteSize::mib(512));
        check.within("message-size-max", self.message_size_max, ByteSize(1)..=ByteSize::mib(32));
        check.within("inflight-messages-max", self.inflight_messages_max, 1..=16_384);
        check.within("catch-up-size-max", self.catch_up_size_max, budget_range);
        check.within(
            "entry-caches-size-max",
            self.entry_caches_size_max,
            ByteSize(0)..=ByteSize::gib(1_024),
        );
    }

    fn check_log_gc(&self, check: &mut SectionValidator) {
        let ticks = Ticks { tick_ms: self.tick_ms };
        check.within("log-gc-size-max", self.log_gc_size_max, ByteSize::kib(1)..=ByteSize::gib(64));
        check.duration_within("log-gc-interval", self.log_gc_ticks, 1..=1_000_000, ticks);
        check.duration_within("log-purge-interval", self.log_purge_ticks, 1..=1_000_000, ticks);
        check.within("log-gc-threshold", self.log_gc_threshold, 1..=1_000_000);
        check.at_least(
            "log-gc-count-max",
            self.log_gc_count_max,
            self.log_gc_threshold..=1_000_000_000,
            "the value of log-gc-threshold",
        );
    }

    fn check_splits(&self, check: &mut SectionValidator) {
        check.at_least(
            "region-size-max",
            self.region_size_max,
            self.split_size..=ByteSize::gib(64),
            "the value of split-size",
        );
        check.within("split-size", self.split_size, ByteSize(1)..=ByteSize::gib(64));
        check.within("split-keys", self.split_keys, 1..=1_000_000_000);
        check.at_least(
            "region-keys-max",
            self.region_keys_max,
            self.split_keys.max(2)..=1_000_000_000,
            "the value of split-keys",
        );
    }

    fn check_timeouts(&self, check: &mut SectionValidator) {
        let ticks = Ticks { tick_ms: self.tick_ms };
        check.duration_within("read-wait-timeout", self.read_wait_ticks, 1..=1_000_000, ticks);
        check.duration_within(
            "undecided-write-timeout",
            self.unknown_after_ticks,
            1..=1_000_000,
            ticks,
        );

        check.duration_within("hang-timeout", self.hang_ticks, 5..=1_000_000, ticks);
        if self.hang_ticks_max > 0 {
            check.at_least(
                "hang-exit-timeout",
                ticks.duration(self.hang_ticks_max),
                ticks.duration(self.hang_ticks)..=ticks.duration(10_000_000),
                "the value of hang-timeout, or 0",
            );
        }

        check.duration_within("stale-peer-timeout", self.stale_peer_ticks, 20..=10_000_000, ticks);
        check.duration_within("report-interval", self.report_ticks, 1..=1_000_000, ticks);
        check.duration_within("hibernate-after", self.hibernate_after_ticks, 0..=1_000_000, ticks);
    }

    fn check_snapshots(&self, check: &mut SectionValidator) {
        check.within("snapshot-generating-max", self.snapshot_generating_max, 1..=1_024);
        check.within("snapshot-sending-max", self.snapshot_sending_max, 1..=1_024);
        check.within("snapshot-receiving-max", self.snapshot_receiving_max, 1..=1_024);
        check.within("snapshot-applying-max", self.snapshot_applying_max, 1..=1_024);
        check.within(
            "snapshot-bytes-per-second",
            self.snapshot_bytes_per_second,
            ByteSize(0)..=ByteSize::gib(1_024),
        );

        let ticks = Ticks { tick_ms: self.tick_ms };
        check.duration_within(
            "snapshot-gc-interval",
            self.snapshot_collect_ticks,
            1..=1_000_000,
            ticks,
        );
        check.duration_within(
            "snapshot-retention",
            self.snapshot_keep_ticks,
            10..=10_000_000,
            ticks,
        );
    }
}
