//! A store's running raftstore, its connections to other stores and the scheduler, and its metrics.
//!
//! **Invariant.** The raftstore stops before its engines close, and responds to all pending requests. Checked by
//! `a_client_that_waits_for_a_replica_is_answered_when_the_store_stops` and
//! `stopping_under_load_answers_every_request_and_keeps_acknowledged_writes`.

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
use crate::metrics::{MetricSample, MetricsSource};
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
    pub(super) resolver: Arc<AddressResolver>,
    pub(super) transport: Arc<RaftTransport>,
    pub(super) sources: ReportSources,
    pub(super) settings: Arc<OnlineConfig>,
    /// Set to true to close the incoming raft connections.
    receiver_stopping: watch::Sender<bool>,
    /// The log engine closes when dropped.
    _log: Arc<dyn LogEngine>,
}

impl RaftstoreRuntime {
    /// Starts a store's replicas, which accept raft messages until [`Self::stop_receiving`]. Also returns the
    /// receiver of their heartbeats.
    pub(super) fn start(
        engines: &StoreEngines,
        identity: &StoreIdentity,
        scheduler: &Arc<SchedulerClient>,
        config: &Config,
        logger: &Logger,
    ) -> Result<(RaftstoreRuntime, mpsc::Receiver<RegionHeartbeatRequest>)> {
        let &StoreIdentity { cluster_id, store_id, api_version } = identity;
        let resolver =
            AddressResolver::persistent(Some(scheduler.clone()), engines.engine.clone())?;
        let resolver = Arc::new(resolver);
        let store = open_store(engines, identity, config, logger)?;
        let disk_space = store.handle().disk_space().clone();
        if let Some(recorder) = &engines.corruption_recorder {
            store.handle().set_corruption_recorder(recorder.clone());
        }

        let transport = RaftTransport::new(
            cluster_id,
            store_id,
            config.server.advertised(),
            resolver.clone(),
            scheduler.dialer().clone(),
            disk_space.clone(),
            logger.clone(),
        );
        let settings = ReporterSettings {
            fixed_boundaries: api_version.initial_split_keys(),
            right_derive: config.raftstore.right_derive,
            tick: Duration::from_millis(config.raftstore.tick_ms),
        };
        let (reporter, heartbeats) = Reporter::new(scheduler.clone(), settings, logger.clone());

        // The store needs the transport and the reporter to run, so they get its handle only afterwards.
        let running = store
            .with_corruption_alarm()
            .run(transport.clone(), Arc::new(ReporterSink(reporter.clone())));
        let handle = running.handle();
        transport.attach_store(&handle);
        reporter.attach_store(&handle);

        let receiver_stopping = watch::Sender::new(false);
        let permits = config.storage.write_permits();
        let runtime = RaftstoreRuntime {
            running,
            storage: ReplicatedStorage::new(store_id, handle.clone(), permits, disk_space.clone()),
            settings: OnlineConfig::new(config, identity, logger),
            receiver: RaftReceiver::new(&transport, handle, receiver_stopping.subscribe()),
            resolver,
            disk_space,
            reporter,
            transport,
            sources: engines.sources.clone(),
            receiver_stopping,
            _log: engines.log.clone(),
        };
        Ok((runtime, heartbeats))
    }

    pub(super) fn handle(&self) -> StoreHandle {
        self.running.handle()
    }

    /// Returns the source of the raft metrics in `/metrics`.
    pub(super) fn metrics_source(&self) -> MetricsSource {
        let counters = self.handle().counters();
        let store = self.handle().downgrade();
        let storage = self.storage.clone();
        let receiver = self.receiver.clone();
        let transport = self.transport.clone();

        Box::new(move || {
            let mut samples = storage_metrics(&counters);
            samples.extend(consensus_metrics(&counters));
            if let Some(store) = store.upgrade() {
                samples.extend(replica_metrics(&store));
            }
            samples.extend([
                MetricSample::new(
                    "skerry_storage_unanswered_total",
                    "Requests that were dropped without a response. Any value but 0 is a bug.",
                    storage.dropped_replies(),
                ),
                MetricSample::new(
                    "skerry_raft_misdirected_messages_total",
                    "Received raft messages that were addressed to another store.",
                    receiver.misdirected(),
                ),
                MetricSample::new(
                    "skerry_raft_unsent_messages_total",
                    "Outgoing raft messages dropped because a queue was full or a store unreachable; \
                     raft resends them.",
                    transport.dropped_messages(),
                ),
            ]);
            for (label, count) in transport.sent_messages().by_label() {
                let sent = MetricSample::new(
                    "skerry_raft_sent_messages_total",
                    "Raft messages to other stores, including those that were dropped afterwards.",
                    count,
                );
                samples.push(sent.with_label("type", label));
            }
            samples
        })
    }

    /// Closes the incoming raft connections.
    pub(super) fn stop_receiving(&self) {
        self.receiver_stopping.send_replace(true);
    }

    /// Rejects new requests and responds to accepted ones. Blocks until all threads have exited.
    pub(super) fn stop(self) {
        self.running.stop();
    }
}

/// Loads the replicas from the engines, without starting the raftstore's threads.
fn open_store(
    engines: &StoreEngines,
    identity: &StoreIdentity,
    config: &Config,
    logger: &Logger,
) -> Result<Store> {
    let &StoreIdentity { cluster_id, store_id, .. } = identity;
    Ok(Store::open(StoreOptions {
        store_id,
        engine: engines.engine.clone(),
        log: engines.log.clone(),
        snapshots: engines.directory.path().join("snapshots"),
        clock: Arc::new(SystemClock),
        config: RaftConfig {
            entry_size_max: config.storage.entry_size_max,
            ..config.raftstore.clone()
        },
        policies: REGION_POLICIES,
        // Stores need different seeds, so that they do not campaign at the same time.
        seed: splitmix64(cluster_id ^ SystemClock.wall_ms()).wrapping_add(store_id.get()),
        logger: logger.clone(),
    })?)
}

/// Returns the metrics that are available only while the raftstore runs.
fn replica_metrics(store: &StoreHandle) -> [MetricSample; 6] {
    let microseconds = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let lagging_followers = store.lag_tracker().list();
    let lag_bytes = lagging_followers.iter().map(|(_, _, lag)| lag.bytes).sum();

    [
        MetricSample::new(
            "skerry_raft_replicas",
            "Replicas on this store.",
            store.region_count() as u64,
        ),
        MetricSample::new(
            "skerry_raft_leaders",
            "Leaders on this store.",
            store.leader_count() as u64,
        ),
        MetricSample::new(
            "skerry_raft_log_sync_microseconds",
            "Moving average of the duration of raft log syncs.",
            microseconds(store.sync_latency()),
        ),
        MetricSample::new(
            "skerry_disk_stall_microseconds",
            "How long the disk has had pending writes without completing any.",
            microseconds(store.disk_stall_duration()),
        ),
        MetricSample::new(
            "skerry_raft_replicas_behind",
            "Followers that lag far behind leaders on this store.",
            lagging_followers.len() as u64,
        ),
        MetricSample::new(
            "skerry_raft_behind_bytes",
            "Estimated bytes by which followers lag.",
            lag_bytes,
        ),
    ]
}

/// Returns the counters of the raft log, split checks and table ingestion.
fn storage_metrics(counters: &StoreCounters) -> Vec<MetricSample> {
    vec![
        sample(
            "skerry_raft_log_bytes_total",
            "Bytes written to the raft log.",
            &counters.log_bytes,
        ),
        sample(
            "skerry_raft_log_writes_total",
            "Batches written to the raft log.",
            &counters.log_writes,
        ),
        sample(
            "skerry_raft_log_syncs_total",
            "Raft log batches that were synced.",
            &counters.log_syncs,
        ),
        sample(
            "skerry_raft_cached_bytes",
            "Size of the log entries that all replicas cache in memory.",
            &counters.cached_bytes,
        ),
        sample(
            "skerry_region_scans_total",
            "Regions that were scanned to find split keys.",
            &counters.region_scans,
        ),
        sample(
            "skerry_region_samples_total",
            "Large regions that were sampled to find split keys.",
            &counters.region_samples,
        ),
        sample(
            "skerry_ingested_tables_total",
            "Table files that were built from large log entries and ingested.",
            &counters.tables_ingested,
        ),
    ]
}

/// Returns the counters of raft messages, hibernation and leadership.
fn consensus_metrics(counters: &StoreCounters) -> Vec<MetricSample> {
    vec![
        sample(
            "skerry_raft_refused_messages_total",
            "Raft messages refused because they were malformed, requested a vote right after \
             startup, or arrived while the disk was too far behind.",
            &counters.messages_refused,
        ),
        sample(
            "skerry_raft_dropped_messages_total",
            "Incoming raft messages dropped because a queue was full; raft resends them.",
            &counters.messages_dropped,
        ),
        sample(
            "skerry_raft_sleeping_replicas",
            "Replicas that hibernate because their regions are idle.",
            &counters.replicas_hibernating,
        ),
        sample(
            "skerry_raft_elections_won_total",
            "Times that a replica on this store became leader, including splits and transfers.",
            &counters.elections_won,
        ),
        sample(
            "skerry_raft_leaders_evicted_total",
            "Leaders transferred away because this store's disk was stalled or slow.",
            &counters.leaders_evicted,
        ),
        sample(
            "skerry_raft_failed_transfers_total",
            "Leader transfers that did not complete; reads on those leaders are slower until \
             their next transfer.",
            &counters.transfers_failed,
        ),
        sample(
            "skerry_raft_unlike_election_times_total",
            "How often another store was found to use a different election timeout. Any value \
             but 0 is a configuration error.",
            &counters.election_timeout_mismatches,
        ),
    ]
}

fn sample(name: &'static str, help: &'static str, counter: &AtomicU64) -> MetricSample {
    MetricSample::new(name, help, counter.load(Ordering::Relaxed))
}
