//! `[raftstore]`: replication. Its reference text is in `raft_reference.rs`.

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check};

use crate::Result;
use crate::region::size::RegionSize;

/// `[raftstore]`: replication. Times are in ticks, so that the simulator can control them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Milliseconds of a tick.
    pub tick_ms: u64,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout; the maximum is twice that.
    pub election_ticks: usize,
    /// Raft workers; 0 chooses by the number of cores.
    pub workers: usize,
    /// Apply workers; 0 chooses by the number of cores.
    pub apply_workers: usize,
    /// Messages that an actor takes at a time.
    pub batch_messages_max: usize,
    /// Messages of other stores that wait for a raft worker, in bytes.
    pub messages_waiting_size_max: ByteSize,
    /// Entries of a raft worker on their way to the raft log, in bytes.
    pub log_waiting_size_max: ByteSize,
    /// Entries of a raft worker on their way to the data engine, in bytes.
    pub apply_waiting_size_max: ByteSize,
    /// Largest log entry; a larger write is refused. The binary derives it from `storage.entry-size-max`, so it has no
    /// key of its own.
    #[serde(skip)]
    pub entry_size_max: ByteSize,
    /// Sorted puts of this size in one entry are ingested as a table. It has no key: only tests change it.
    #[serde(skip)]
    pub ingest_size_min: ByteSize,
    /// Entries that a raft message carries, in bytes.
    pub message_size_max: ByteSize,
    /// Unacknowledged appends per follower.
    pub inflight_messages_max: usize,
    /// Entries that are handed to apply at a time, in bytes.
    pub apply_size_max: ByteSize,
    /// Old entries of a raft worker on their way to followers that lack them, in bytes.
    pub catch_up_size_max: ByteSize,
    /// Entries of one region kept in memory, in bytes.
    pub entry_cache_size: ByteSize,
    /// Entries of all regions kept in memory, in bytes.
    pub entry_caches_size_max: ByteSize,
    /// Ticks between checks of the log's length.
    pub log_gc_ticks: u64,
    /// Ticks between purges of unused log files.
    pub log_purge_ticks: u64,
    /// Fully replicated entries at which the log is truncated.
    pub log_gc_threshold: u64,
    /// Entries at which the log is truncated even if a follower still needs them.
    pub log_gc_count_max: u64,
    /// The same limit in bytes.
    pub log_gc_size_max: ByteSize,
    /// Bytes written to a region between split checks.
    pub split_check_size: ByteSize,
    /// Bytes of regions that are measured per second, to find small ones; 0 measures none.
    pub measure_bytes_per_second: ByteSize,
    /// Target size of the parts of a split.
    pub split_size: ByteSize,
    /// Size above which a region is split.
    pub region_size_max: ByteSize,
    /// Target commit records per part when a region is split for having too many.
    pub split_keys: u64,
    /// Commit records above which a region is split.
    pub region_keys_max: u64,
    /// Whether the right part of a split keeps the region's id.
    pub right_derive: bool,
    /// Ticks a read may wait before it is refused.
    pub read_wait_ticks: u64,
    /// Ticks after which an undecided write is reported as unknown, if its replica has lost leadership.
    pub unknown_after_ticks: u64,
    /// Ticks without disk progress after which the store transfers its leaders away.
    pub hang_ticks: u64,
    /// Ticks without disk progress after which the process exits; 0: never.
    pub hang_ticks_max: u64,
    /// Whether leaders serve reads locally while they have a lease.
    pub lease_reads: bool,
    /// Ticks without a leader after which a replica checks that it is still a member.
    pub stale_peer_ticks: u64,
    /// Ticks between reports to the scheduler.
    pub report_ticks: u64,
    /// Ticks without reads and writes after which a region's replicas fall asleep; 0: never.
    pub hibernate_after_ticks: u64,
    /// Snapshots that are built at once; each holds a view.
    pub snapshot_generating_max: usize,
    /// Snapshots on their way to other stores.
    pub snapshot_sending_max: usize,
    /// Snapshots on their way here.
    pub snapshot_receiving_max: usize,
    /// Snapshots that are loaded into the data engine at once.
    pub snapshot_applying_max: usize,
    /// Rate limit for each of building, sending and receiving snapshots; 0 for no limit.
    pub snapshot_bytes_per_second: ByteSize,
    /// Ticks between sweeps for unneeded snapshot files.
    pub snapshot_collect_ticks: u64,
    /// Ticks to keep snapshot files that a queued message or a follower may still need.
    pub snapshot_keep_ticks: u64,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        RaftConfig {
            tick_ms: 100,
            heartbeat_ticks: 2,
            election_ticks: 10,
            workers: 0,
            apply_workers: 0,
            batch_messages_max: 256,
            messages_waiting_size_max: ByteSize::mib(64),
            log_waiting_size_max: ByteSize::mib(64),
            apply_waiting_size_max: ByteSize::mib(64),
            entry_size_max: ByteSize::mib(8),
            ingest_size_min: ByteSize::mib(2),
            message_size_max: ByteSize::mib(1),
            inflight_messages_max: 256,
            apply_size_max: ByteSize::mib(16),
            catch_up_size_max: ByteSize::mib(8),
            entry_cache_size: ByteSize::mib(4),
            entry_caches_size_max: ByteSize::mib(64),
            log_gc_ticks: 30,
            log_purge_ticks: 100,
            log_gc_threshold: 50,
            log_gc_count_max: 72_000,
            log_gc_size_max: ByteSize::mib(72),
            split_check_size: ByteSize::mib(6),
            measure_bytes_per_second: ByteSize::mib(16),
            split_size: ByteSize::mib(96),
            region_size_max: ByteSize::mib(144),
            split_keys: 960_000,
            region_keys_max: 1_440_000,
            right_derive: true,
            read_wait_ticks: 50,
            unknown_after_ticks: 50,
            hang_ticks: 20,
            hang_ticks_max: 600,
            lease_reads: true,
            stale_peer_ticks: 600,
            report_ticks: 600,
            hibernate_after_ticks: 10,
            snapshot_generating_max: 2,
            snapshot_sending_max: 8,
            snapshot_receiving_max: 8,
            snapshot_applying_max: 2,
            snapshot_bytes_per_second: ByteSize::mib(100),
            snapshot_collect_ticks: 300,
            snapshot_keep_ticks: 6_000,
        }
    }
}

impl RaftConfig {
    /// The TOML table.
    pub const SECTION: &'static str = "raftstore";

    /// The minimum election timeout in milliseconds. Other stores' leases rely on it.
    pub fn election_ms(&self) -> u64 {
        self.tick_ms * u64::try_from(self.election_ticks).expect("a small number")
    }

    /// The lease duration: one tick less than the minimum election timeout, minus 10% for clock drift.
    pub fn lease(&self) -> std::time::Duration {
        let ticks = u64::try_from(self.election_ticks - 1).expect("a small number");
        std::time::Duration::from_millis(ticks * self.tick_ms * 9 / 10)
    }

    /// Whether a region of this size should be split.
    pub fn is_large(&self, region_size: RegionSize) -> bool {
        region_size.bytes > self.region_size_max.bytes()
            || region_size.records > self.region_keys_max
    }

    /// Fills in unset worker counts from the number of cores. Below four cores, a second worker of a kind only makes
    /// batches smaller and wake-ups more frequent.
    pub fn for_cores(mut self, cores: usize) -> RaftConfig {
        let fitting = if cores < 4 { 1 } else { (cores / 4).clamp(2, 16) };
        for workers in [&mut self.workers, &mut self.apply_workers] {
            *workers = if *workers == 0 { fitting } else { *workers };
        }
        self
    }

    /// Rejects invalid values. The error names the key and its allowed values.
    pub fn validate(&self) -> Result<()> {
        super::refuse(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of(Self::SECTION);
        check.within("tick-ms", self.tick_ms, 10..=10_000);
        check.within("heartbeat-ticks", self.heartbeat_ticks, 1..=100);
        let election = self.heartbeat_ticks.saturating_mul(3)..=1_000;
        let reason = "three times heartbeat-ticks";
        check.at_least("election-ticks", self.election_ticks, election, reason);
        check.within("workers", self.workers, 0..=64);
        check.within("apply-workers", self.apply_workers, 0..=64);
        check.within("batch-messages-max", self.batch_messages_max, 1..=65_536);
        let waiting = self.message_size_max..=ByteSize::gib(64);
        let reason = "the value of message-size-max";
        check.at_least(
            "messages-waiting-size-max",
            self.messages_waiting_size_max,
            waiting,
            reason,
        );
        let waiting = ByteSize::kib(1)..=ByteSize::gib(64);
        check.within("log-waiting-size-max", self.log_waiting_size_max, waiting.clone());
        check.within("apply-waiting-size-max", self.apply_waiting_size_max, waiting);
        check.within("entry-size-max", self.entry_size_max, ByteSize::kib(1)..=ByteSize::mib(512));
        check.within("message-size-max", self.message_size_max, ByteSize(1)..=ByteSize::mib(32));
        check.within("inflight-messages-max", self.inflight_messages_max, 1..=16_384);
        let catch_up = ByteSize::kib(1)..=ByteSize::gib(64);
        check.within("catch-up-size-max", self.catch_up_size_max, catch_up);
        let caches = ByteSize(0)..=ByteSize::gib(1_024);
        check.within("entry-caches-size-max", self.entry_caches_size_max, caches);
        let log = ByteSize::kib(1)..=ByteSize::gib(64);
        check.within("log-gc-size-max", self.log_gc_size_max, log);
        check.within("log-gc-ticks", self.log_gc_ticks, 1..=1_000_000);
        check.within("log-purge-ticks", self.log_purge_ticks, 1..=1_000_000);
        check.within("log-gc-threshold", self.log_gc_threshold, 1..=1_000_000);
        let counts = self.log_gc_threshold..=1_000_000_000;
        let reason = "the value of log-gc-threshold";
        check.at_least("log-gc-count-max", self.log_gc_count_max, counts, reason);
        let sizes = self.split_size..=ByteSize::gib(64);
        let reason = "the value of split-size";
        check.at_least("region-size-max", self.region_size_max, sizes, reason);
        check.within("split-size", self.split_size, ByteSize(1)..=ByteSize::gib(64));
        check.within("split-keys", self.split_keys, 1..=1_000_000_000);
        let keys = self.split_keys.max(2)..=1_000_000_000;
        let reason = "the value of split-keys";
        check.at_least("region-keys-max", self.region_keys_max, keys, reason);
        check.within("read-wait-ticks", self.read_wait_ticks, 1..=1_000_000);
        check.within("unknown-after-ticks", self.unknown_after_ticks, 1..=1_000_000);
        check.within("hang-ticks", self.hang_ticks, 5..=1_000_000);
        let end = self.hang_ticks..=10_000_000;
        if self.hang_ticks_max > 0 {
            let reason = "the value of hang-ticks, or 0";
            check.at_least("hang-ticks-max", self.hang_ticks_max, end, reason);
        }
        check.within("stale-peer-ticks", self.stale_peer_ticks, 20..=10_000_000);
        check.within("report-ticks", self.report_ticks, 1..=1_000_000);
        check.within("hibernate-after-ticks", self.hibernate_after_ticks, 0..=1_000_000);
        check.within("snapshot-generating-max", self.snapshot_generating_max, 1..=1_024);
        check.within("snapshot-sending-max", self.snapshot_sending_max, 1..=1_024);
        check.within("snapshot-receiving-max", self.snapshot_receiving_max, 1..=1_024);
        check.within("snapshot-applying-max", self.snapshot_applying_max, 1..=1_024);
        let rate = ByteSize(0)..=ByteSize::gib(1_024);
        check.within("snapshot-bytes-per-second", self.snapshot_bytes_per_second, rate);
        check.within("snapshot-collect-ticks", self.snapshot_collect_ticks, 1..=1_000_000);
        check.within("snapshot-keep-ticks", self.snapshot_keep_ticks, 10..=10_000_000);
        check.problems
    }
}
