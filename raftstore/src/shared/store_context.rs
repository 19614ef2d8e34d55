//! The state and services that all actors of a store share.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use skerry_base::time::{Clock, splitmix64};
use skerry_proto::metapb::Region;
use skerry_proto::types::{RegionId, StoreId};
use slog::Logger;

use crate::config::RaftConfig;
use crate::engine::Engine;
use crate::engine::log::LogEngine;
use crate::message::credits::Credits;
use crate::message::external::ReadGuard;
use crate::region::policy::RegionPolicies;
use crate::region::size::FlowCounter;
use crate::shared::disk_health::DiskHealth;
use crate::shared::disk_space::DiskSpace;
use crate::shared::lag::LagTracker;
use crate::shared::latencies::Latencies;
use crate::shared::liveness::StoreLiveness;
use crate::shared::local_reader::ReadDelegates;
use crate::shared::meta::StoreMeta;
use crate::shared::published::PublishedReplicas;
use crate::shared::replica_table::ReplicaTable;
use crate::shared::store_check::StoreChecks;
use crate::snapshot;

/// Handles to a store's shared state. Cheap to clone.
#[derive(Clone)]
pub struct StoreContext {
    pub store_id: StoreId,
    /// How many times this store has started. Keeps identifiers unique across restarts.
    pub incarnation: u64,
    /// The only source of randomness.
    pub seed: u64,
    /// Only raft workers, their replicas and the background worker see changes of online settings.
    pub config: Arc<RaftConfig>,
    /// Data and states of regions.
    pub engine: Arc<dyn Engine>,
    /// Entries and raft states.
    pub log: Arc<dyn LogEngine>,
    /// The store's regions and their ranges.
    pub meta: Arc<Mutex<StoreMeta>>,
    /// Delegates for lease reads on callers' threads.
    pub read_delegates: Arc<ReadDelegates>,
    /// The terms, applied indexes and locks of replicas, for resolved timestamps and watches.
    pub replicas: Arc<ReplicaTable>,
    pub policies: RegionPolicies,
    /// The replicas of [reserved ranges](crate::region::policy).
    pub published: Arc<PublishedReplicas>,
    /// Tracks snapshot files and which are in use.
    pub snapshots: Arc<snapshot::SnapManager>,
    /// Rate limits for building, sending and receiving snapshots.
    pub snapshot_rates: Arc<snapshot::RateLimits>,
    pub clock: Arc<dyn Clock>,
    pub liveness: Arc<StoreLiveness>,
    pub(crate) checks: Arc<StoreChecks>,
    pub disk_health: Arc<DiskHealth>,
    pub disk_space: Arc<DiskSpace>,
    /// Replicas elsewhere that are far behind leaders here.
    pub lag_tracker: Arc<LagTracker>,
    pub logger: Logger,
    /// For the raft crate: only warnings and errors. This crate logs leader and membership changes itself.
    pub raft_logger: Logger,
    pub counters: Arc<StoreCounters>,
    /// The credits of the raft worker that owns this clone. Other actors do not use them.
    pub credits: Arc<Credits>,
    /// Follower read traffic since it was last reported.
    pub follower_reads: Arc<FlowCounter>,
    /// The memory that the pessimistic locks of all leaders use.
    pub pessimistic_lock_bytes: Arc<AtomicUsize>,
    /// Guards transactional follower reads. Those reads wait until it is set.
    pub read_guard: Arc<OnceLock<Arc<dyn ReadGuard>>>,
}

/// Statistics since the store started, for `/metrics` and benchmarks.
#[derive(Debug, Default)]
pub struct StoreCounters {
    /// Bytes that went to the raft log.
    pub log_bytes: AtomicU64,
    /// Writes to the raft log.
    pub log_writes: AtomicU64,
    /// Synced writes to the raft log.
    pub log_syncs: AtomicU64,
    /// Incoming messages that a replica rejected before raft saw them.
    pub messages_refused: AtomicU64,
    /// Split checks that scanned the whole region.
    pub region_scans: AtomicU64,
    /// Split checks that used samples.
    pub region_samples: AtomicU64,
    /// Tables that were built from log entries and ingested.
    pub tables_ingested: AtomicU64,
    /// Incoming messages dropped because a queue was full.
    pub messages_dropped: AtomicU64,
    /// Replicas that hibernate now.
    pub replicas_hibernating: AtomicU64,
    /// Bytes of log entries that replicas keep in memory now.
    pub cached_bytes: AtomicU64,
    /// How many times another store was found to use a different election timeout.
    pub election_timeout_mismatches: AtomicU64,
    /// Leader transfers started because the disk hangs or is slow, or the store fails its check.
    pub leaders_evicted: AtomicU64,
    /// Failed leader transfers, which leave the leader without a lease.
    pub transfers_failed: AtomicU64,
    /// How many times a replica here became leader.
    pub elections_won: AtomicU64,
    pub latencies: Latencies,
}

impl StoreCounters {
    pub fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}

impl StoreContext {
    /// Whether `region` is a reserved range that the layer above has marked as deleted.
    pub(crate) fn is_range_deleted(&self, region: &Region) -> bool {
        let range = self.policies.range_of(region);
        range.is_some_and(|range| self.published.is_deleted(self.engine.view(), range))
    }

    /// The raft worker that owns a region. Region ids are allocated in strides, so they are hashed first.
    pub fn worker_of(&self, region_id: RegionId) -> usize {
        worker_index(region_id, self.config.workers)
    }

    /// The apply worker that owns a region. With equal numbers of both kinds, each raft worker has one apply worker, so
    /// its batches are not divided again.
    pub fn apply_worker_of(&self, region_id: RegionId) -> usize {
        worker_index(region_id, self.config.apply_workers)
    }
}

/// Assigns a region to one of `workers` workers by hashing its id.
fn worker_index(region_id: RegionId, workers: usize) -> usize {
    let workers = u64::try_from(workers).expect("the worker count fits in a u64");
    let index = splitmix64(region_id.get()) % workers;
    usize::try_from(index).expect("the index is below the worker count")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_whose_ids_step_by_four_are_spread_over_all_workers() {
        for workers in [2, 3, 4] {
            let mut counts = vec![0; workers];
            for number in 0..1_000 {
                counts[worker_index(RegionId::new(number * 4), workers)] += 1
            }
            let even = 1_000 / workers;
            let within = |count: &usize| count.abs_diff(even) * 5 <= even;
            assert!(counts.iter().all(within), "{counts:?}");
        }
    }
}
