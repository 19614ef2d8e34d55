//! The reference text for `[raftstore]`.

use skerry_base::config::Knob;

use super::{RaftConfig, quoted};

impl RaftConfig {
    /// One line for every field that a file may set, in order.
    pub fn reference() -> Vec<Knob> {
        let default = RaftConfig::default();
        let knob = |name, default: &dyn std::fmt::Display, description| Knob {
            section: Self::SECTION,
            name,
            default: default.to_string(),
            description,
        };
        let size = |name, default, description| knob(name, &quoted(default), description);
        vec![
            knob("tick-ms", &default.tick_ms, TICK),
            knob("heartbeat-ticks", &default.heartbeat_ticks, HEARTBEAT),
            knob("election-ticks", &default.election_ticks, ELECTION),
            knob("workers", &default.workers, WORKERS),
            knob("apply-workers", &default.apply_workers, APPLY_WORKERS),
            knob("batch-messages-max", &default.batch_messages_max, BATCH),
            size("messages-waiting-size-max", default.messages_waiting_size_max, WAITING),
            size("log-waiting-size-max", default.log_waiting_size_max, LOG_WAITING),
            size("apply-waiting-size-max", default.apply_waiting_size_max, APPLY_WAITING),
            size("message-size-max", default.message_size_max, MESSAGE),
            knob("inflight-messages-max", &default.inflight_messages_max, INFLIGHT),
            size("apply-size-max", default.apply_size_max, APPLY),
            size("catch-up-size-max", default.catch_up_size_max, CATCH_UP),
            size("entry-cache-size", default.entry_cache_size, CACHE),
            size("entry-caches-size-max", default.entry_caches_size_max, CACHES),
            knob("log-gc-ticks", &default.log_gc_ticks, LOG_GC_TICKS),
            knob("log-purge-ticks", &default.log_purge_ticks, LOG_PURGE),
            knob("log-gc-threshold", &default.log_gc_threshold, LOG_GC_THRESHOLD),
            knob("log-gc-count-max", &default.log_gc_count_max, LOG_GC_COUNT),
            size("log-gc-size-max", default.log_gc_size_max, LOG_GC_SIZE),
            size("split-check-size", default.split_check_size, SPLIT_CHECK),
            size("measure-bytes-per-second", default.measure_bytes_per_second, MEASURE),
            size("split-size", default.split_size, SPLIT),
            size("region-size-max", default.region_size_max, REGION_SIZE),
            knob("split-keys", &default.split_keys, SPLIT_KEYS),
            knob("region-keys-max", &default.region_keys_max, REGION_KEYS),
            knob("right-derive", &default.right_derive, RIGHT_DERIVE),
            knob("read-wait-ticks", &default.read_wait_ticks, READ_WAIT),
            knob("unknown-after-ticks", &default.unknown_after_ticks, UNKNOWN_AFTER),
            knob("hang-ticks", &default.hang_ticks, HANG),
            knob("hang-ticks-max", &default.hang_ticks_max, HANG_MAX),
            knob("lease-reads", &default.lease_reads, LEASE_READS),
            knob("stale-peer-ticks", &default.stale_peer_ticks, STALE_PEER),
            knob("report-ticks", &default.report_ticks, REPORT),
            knob("hibernate-after-ticks", &default.hibernate_after_ticks, HIBERNATE_AFTER),
            knob("snapshot-generating-max", &default.snapshot_generating_max, GENERATING),
            knob("snapshot-sending-max", &default.snapshot_sending_max, SENDING),
            knob("snapshot-receiving-max", &default.snapshot_receiving_max, RECEIVING),
            knob("snapshot-applying-max", &default.snapshot_applying_max, APPLYING),
            size("snapshot-bytes-per-second", default.snapshot_bytes_per_second, SNAPSHOT_RATE),
            knob("snapshot-collect-ticks", &default.snapshot_collect_ticks, COLLECT),
            knob("snapshot-keep-ticks", &default.snapshot_keep_ticks, KEEP),
        ]
    }
}

const TICK: &str = "Milliseconds per tick, the unit of all times here. Must be the same on every store of a cluster, \
    because leases depend on it.";
const HEARTBEAT: &str = "Ticks between two heartbeats of a leader.";
const ELECTION: &str = "Minimum election timeout in ticks; the maximum is twice that. Smaller values replace a dead \
    leader sooner and a slow one too often. Must be the same on every store.";
const WORKERS: &str =
    "Raft worker threads; regions are spread over them. 0: one to sixteen, by the cores.";
const APPLY_WORKERS: &str =
    "Threads that apply committed writes to the data engine. 0: as for `workers`.";
const BATCH: &str = "Messages that a worker takes at a time.";
const WAITING: &str = "Bytes of raft messages that may queue for one raft worker. Further messages are dropped and \
    counted; the sender retries. At least `message-size-max`.";
const LOG_WAITING: &str = "Bytes of entries that each raft worker may have in flight to the raft log. Beyond that it \
    takes no more from raft until the disk has caught up.";
const APPLY_WAITING: &str = "The same for committed entries on their way to the data engine.";
const MESSAGE: &str = "Bytes of log entries in one raft message; a longer entry goes alone.";
const INFLIGHT: &str = "Unacknowledged append messages that may be in flight to one replica.";
const APPLY: &str = "Bytes of committed entries of one region that are applied at a time.";
const CATCH_UP: &str = "Bytes of old log entries that each raft worker may have in flight to lagging replicas, over all \
    regions. Larger values speed up catch-up at the expense of other traffic.";
const CACHE: &str =
    "Bytes of the newest log entries of one region that its leader keeps in memory.";
const CACHES: &str =
    "The same limit for all regions together. Beyond it, applied entries are evicted at once.";
const LOG_GC_TICKS: &str = "Ticks between checks of a region's log length.";
const LOG_PURGE: &str = "Ticks between purges of log files that hold no live entries.";
const LOG_GC_THRESHOLD: &str = "Number of fully replicated entries at which the log is truncated.";
const LOG_GC_COUNT: &str = "Number of entries at which the log is truncated even if a replica still needs them; that \
    replica then gets a snapshot.";
const LOG_GC_SIZE: &str = "The same limit in bytes. Below the size of a region, the snapshot costs more than the \
    entries would have.";
const SPLIT_CHECK: &str = "Bytes written to a region before its size is checked again.";
const MEASURE: &str = "How fast regions are read to learn their size after a start, a split or deletes. Only measured \
    regions are merged; 0 measures none.";
const SPLIT: &str = "Target size of the parts when a region is split.";
const REGION_SIZE: &str = "Size above which a region is split. The size of a large region is estimated from samples, \
    to within a few percent. At least `split-size`.";
const SPLIT_KEYS: &str =
    "Target number of commit records per part when a region is split for having too many.";
const REGION_KEYS: &str = "Number of transaction commit records above which a region is split. Raw keys do not \
    count: they are split by size alone. At least `split-keys`.";
const RIGHT_DERIVE: &str =
    "Whether the right part of a split keeps the region's id; otherwise the left part does.";
const READ_WAIT: &str = "Ticks a read may wait for the other replicas.";
const UNKNOWN_AFTER: &str = "Ticks after which an undecided write is reported as unknown, if its replica has lost \
    leadership. Until then it occupies capacity that other writes could use.";
const HANG: &str =
    "Ticks without disk progress after which the store transfers its leaders to other stores.";
const HANG_MAX: &str = "Ticks without disk progress after which the process exits, so that its supervisor can \
    restart it. 0: never.";
const LEASE_READS: &str = "Whether a leader serves reads locally while it holds a lease. `false` confirms every read \
    with a quorum: for machines whose clocks cannot be trusted, such as those that are paused and migrated while \
    they run.";
const STALE_PEER: &str = "Ticks without a leader after which a replica asks whether it still belongs to its \
    region.";
const REPORT: &str = "Ticks between a leader's reports to the scheduler when nothing has changed. A sleeping region \
    with nothing new sends only every fifth report; an awake one reports every `server.region-heartbeat-interval-ms` \
    if that is shorter.";
const HIBERNATE_AFTER: &str = "Ticks without reads and writes after which a region's replicas stop sending heartbeats. \
    The next request wakes them. 0: they never stop.";
const GENERATING: &str = "Snapshots of regions that are built at once; each holds back disk space.";
const SENDING: &str = "Snapshots that are sent to other stores at once.";
const RECEIVING: &str = "Snapshots that are received from other stores at once.";
const APPLYING: &str = "Snapshots that are loaded into the data engine at once.";
const SNAPSHOT_RATE: &str =
    "Bytes per second for each of building, sending and receiving snapshots. `0B` is no limit.";
const COLLECT: &str = "Ticks between sweeps for unneeded snapshot files.";
const KEEP: &str =
    "Ticks to keep snapshot files that a queued message or a replica may still need.";
