//! A store's running raftstore, its connections to other stores and the scheduler, and its metrics.
//!
//! **Invariant.** The raftstore stops before its engines close, and responds to all pending requests. Checked by
//! `a_client_that_waits_for_a_replica_is_answered_when_the_store_stops` and
//! `stopping_under_load_answers_everyone_and_keeps_what_was_acknowledged`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock, splitmix64};
use skerry_proto::pdpb::RegionHeartbeatRequest;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::shared::store_context::StoreCounters;
use skerry_raftstore::store::threads::{RunningStore, StoreHandle};
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_storage::storage::etcd::REGION_POLICIES;
use skerry_storage::storage::{DiskSpace, ReplicatedStorage};
use slog::Logger;
use tokio::sync::{mpsc, watch};

use super::engines::StoreEngines;
use super::identity::StoreIdentity;
use super::online_config::OnlineConfig;
use super::report::ReportSources;
use crate::config::Config;
use crate::error::Result;
use crate::metrics::MetricSample;
use crate::scheduler_client::SchedulerClient;
use crate::scheduler_client::reporter::{Reporter, ReporterSettings, ReporterSink};
use crate::transport::RaftTransport;
use crate::transport::receiver::RaftReceiver;
use crate::transport::resolver::AddressResolver;

/// A running raftstore and the components around it.
pub(super) struct RaftstoreRuntime {
    running: RunningStore,
    pub(super) storage: Arc<ReplicatedStorage>,
    pub(super) disk_space: Arc<DiskSpace>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) receiver: RaftReceiver,
    pub(super) transport: Arc<RaftTransport>,
    pub(super) sources: ReportSources,
    pub(super) settings: Arc<OnlineConfig>,
    /// The log engine closes when dropped.
    _log: Arc<dyn LogEngine>,
}

impl RaftstoreRuntime {
    /// Starts a store's replicas, which accept raft messages until `stopping` is true. Also returns the receiver of
    /// their heartbeats.
    pub(super) fn start(
        opened: &StoreEngines,
        identity: &StoreIdentity,
        scheduler: &Arc<SchedulerClient>,
        config: &Config,
        stopping: watch::Receiver<bool>,
        logger: &Logger,
    ) -> Result<(RaftstoreRuntime, mpsc::Receiver<RegionHeartbeatRequest>)> {
        let data = opened.engine.clone();
        let log = opened.log.clone();
        let &StoreIdentity { cluster_id, store_id, api_version } = identity;
        let raft = RaftConfig {
            entry_size_max: config.storage.entry_size_max,
            ..config.raftstore.clone()
        };
        let settings = ReporterSettings {
            fixed_boundaries: api_version.initial_split_keys(),
            right_derive: raft.right_derive,
            tick: Duration::from_millis(raft.tick_ms),
        };
        let resolver =
            Arc::new(AddressResolver::persistent(Some(scheduler.clone()), data.clone())?);
        let store = Store::open(StoreOptions {
            store_id,
            engine: data,
            log: log.clone(),
            snapshots: opened.directory.path().join("snapshots"),
            clock: Arc::new(SystemClock),
            config: raft,
            policies: REGION_POLICIES,
            // Stores need different seeds, so that they do not campaign at the same time.
            seed: splitmix64(cluster_id ^ SystemClock.wall_ms()).wrapping_add(store_id.get()),
            logger: logger.clone(),
        })?;
        let own = (store_id, config.server.advertised());
        let disk_space = store.handle().disk_space().clone();
        let dialer = scheduler.dialer().clone();
        let transport = RaftTransport::new(
            cluster_id,
            own,
            resolver.clone(),
            dialer,
            disk_space.clone(),
            logger.clone(),
        );
        let (reporter, heartbeats) = Reporter::new(scheduler.clone(), settings, logger.clone());
        let running = store
            .with_corruption_alarm()
            .run(transport.clone(), Arc::new(ReporterSink(reporter.clone())));
        let handle = running.handle();
        transport.attach_store(&handle);
        reporter.attach_store(&handle);
        let permits = config.storage.write_permits();
        let storage = ReplicatedStorage::new(store_id, handle.clone(), permits, disk_space.clone());
        let settings = OnlineConfig::new(config, identity, logger);
        let known = disk_space.clone();
        let logger = logger.clone();
        let receiver =
            RaftReceiver::new(cluster_id, store_id, handle, resolver, known, stopping, logger);
        let replicas = RaftstoreRuntime {
            running,
            storage,
            disk_space,
            reporter,
            receiver,
            transport,
            sources: opened.sources.clone(),
            settings,
            _log: log,
        };
        Ok((replicas, heartbeats))
    }

    pub(super) fn handle(&self) -> StoreHandle {
        self.running.handle()
    }

    /// Returns the source of the raft readings in `/metrics`.
    pub(super) fn metrics_source(&self) -> Box<dyn Fn() -> Vec<MetricSample> + Send + Sync> {
        let counters = self.handle().counters();
        let store = self.handle().downgrade();
        let storage = self.storage.clone();
        let receiver = self.receiver.clone();
        let transport = self.transport.clone();
        Box::new(move || {
            let mut readings = counter_metrics(&counters);
            readings.extend(store.upgrade().iter().flat_map(replica_metrics));
            readings.extend([
                MetricSample::new(
                    "skerry_storage_unanswered_total",
                    UNANSWERED,
                    storage.dropped_replies(),
                ),
                MetricSample::new(
                    "skerry_raft_misdirected_messages_total",
                    MISDIRECTED,
                    receiver.misdirected(),
                ),
                MetricSample::new(
                    "skerry_raft_unsent_messages_total",
                    UNSENT,
                    transport.dropped_messages(),
                ),
            ]);
            readings
        })
    }

    /// Rejects new requests and responds to accepted ones. Blocks until all threads have exited.
    pub(super) fn stop(self) {
        self.running.stop();
    }
}

fn replica_metrics(store: &StoreHandle) -> [MetricSample; 6] {
    let microseconds = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let behind = store.lag_tracker().list();
    let bytes = behind.iter().map(|(_, _, lag)| lag.bytes).sum();
    [
        MetricSample::new("skerry_raft_replicas", "Replicas here.", store.regions().len() as u64),
        MetricSample::new(
            "skerry_raft_leaders",
            "Replicas that lead.",
            store.leader_count() as u64,
        ),
        MetricSample::new(
            "skerry_raft_log_sync_microseconds",
            SYNC,
            microseconds(store.sync_latency()),
        ),
        MetricSample::new(
            "skerry_disk_stall_microseconds",
            STALL,
            microseconds(store.disk_stall_duration()),
        ),
        MetricSample::new("skerry_raft_replicas_behind", BEHIND, behind.len() as u64),
        MetricSample::new("skerry_raft_behind_bytes", BEHIND_BYTES, bytes),
    ]
}

const BEHIND: &str = "Followers that lag far behind leaders on this store.";
const BEHIND_BYTES: &str = "Estimated bytes by which followers lag.";

const SYNC: &str = "Moving average of the duration of raft log syncs.";
const STALL: &str = "How long the disk has had pending writes without completing any.";

fn counter_metrics(counters: &StoreCounters) -> Vec<MetricSample> {
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    vec![
        MetricSample::new("skerry_raft_log_bytes_total", LOG_BYTES, read(&counters.log_bytes)),
        MetricSample::new("skerry_raft_log_writes_total", LOG_WRITES, read(&counters.log_writes)),
        MetricSample::new("skerry_raft_log_syncs_total", LOG_SYNCS, read(&counters.log_syncs)),
        MetricSample::new(
            "skerry_raft_refused_messages_total",
            REFUSED,
            read(&counters.messages_refused),
        ),
        MetricSample::new("skerry_region_scans_total", SCANS, read(&counters.region_scans)),
        MetricSample::new("skerry_region_samples_total", SAMPLES, read(&counters.region_samples)),
        MetricSample::new(
            "skerry_ingested_tables_total",
            "Tables that were made of large log entries and ingested.",
            read(&counters.tables_ingested),
        ),
        MetricSample::new(
            "skerry_raft_dropped_messages_total",
            DROPPED,
            read(&counters.messages_dropped),
        ),
        MetricSample::new(
            "skerry_raft_sleeping_replicas",
            HIBERNATING_HELP,
            read(&counters.replicas_hibernating),
        ),
        MetricSample::new(
            "skerry_raft_elections_won_total",
            ELECTIONS,
            read(&counters.elections_won),
        ),
        MetricSample::new("skerry_raft_cached_bytes", CACHED, read(&counters.cached_bytes)),
        MetricSample::new(
            "skerry_raft_leaders_evicted_total",
            EVICTED,
            read(&counters.leaders_evicted),
        ),
        MetricSample::new(
            "skerry_raft_failed_transfers_total",
            FAILED_TRANSFERS,
            read(&counters.transfers_failed),
        ),
        MetricSample::new(
            "skerry_raft_unlike_election_times_total",
            TIMEOUT_MISMATCH_HELP,
            read(&counters.election_timeout_mismatches),
        ),
    ]
}

const UNANSWERED: &str = "Requests that were dropped without an answer. Any value but 0 is a bug.";
const MISDIRECTED: &str = "Raft messages that were for another store.";
const UNSENT: &str = "Outgoing raft messages dropped because a queue was full or a store unreachable; raft resends \
    them.";
const REFUSED: &str = "Raft messages that were malformed, asked for a vote right after a start, or found the disk too far behind.";
const SCANS: &str = "Regions that were scanned to find split keys.";
const SAMPLES: &str = "Large regions that were sampled to find split keys.";
const DROPPED: &str = "Raft messages that found their queue full; their senders repeat them.";
const HIBERNATING_HELP: &str = "Replicas that hibernate, because nothing happens in their regions.";
const ELECTIONS: &str = "How often a replica here became leader, also by a split or a transfer.";
const CACHED: &str = "Log entries in memory, of all replicas.";
const EVICTED: &str = "Leaderships that were handed over because the disk here hung or was slow.";
const FAILED_TRANSFERS: &str = "Leader transfers that did not complete; reads on those leaders are slower until \
    their next transfer.";
const TIMEOUT_MISMATCH_HELP: &str = "How often another store was found to use a different election timeout. Any value but 0 is a \
    configuration error.";
const LOG_BYTES: &str = "Bytes that were written to the raft log.";
const LOG_WRITES: &str = "Batches that were written to the raft log.";
const LOG_SYNCS: &str = "Batches that were synced.";
