//! A store's statistics, for heartbeats, `/status` and `/metrics`.

use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::{Value, json};
use skerry_base::time::{Clock, SystemClock, fatal};
use skerry_proto::codec::{KeyMode, decode_bytes, keyspace_prefix};
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::types::{KeyspaceId, Ts};
use skerry_proto::{metapb, pdpb};
use skerry_raftstore::engine::directory::DataDirectory;
use skerry_raftstore::engine::disk::{DiskStats, ReserveFile};
use skerry_raftstore::engine::format;
use skerry_raftstore::engine::rocks::{FamilyStatistics, RocksEngine, Statistics};
use skerry_raftstore::snapshot::Activity;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_scheduler::state::keyspace::VERSION_LABEL;
use skerry_storage::storage::{ApiVersion, DiskSpace, Storage};
use skerry_storage::txn::TxnStore;

use super::PROTOCOL_VERSION;
use super::identity::StoreIdentity;
use super::online_config::OnlineConfig;
use super::raftstore::RaftstoreRuntime;
use super::report::ReportSources;
use crate::config::{Config, ServerConfig};
use crate::logging::{Escaped, Redacted};
use crate::metrics::slow_score::slow_score;
use crate::metrics::{self, MetricSample, Metrics};
use crate::scheduler_client::heartbeats::StatsSource;
use crate::scheduler_client::reporter::Reporter;

/// Lists the schedulers that a store has learned of, so that it can start while the configured ones are down.
pub(super) const SCHEDULERS_FILE: &str = "schedulers";

/// Selects one number from the statistics of a column family.
type FamilyField = fn(&FamilyStatistics) -> u64;

/// Supplies the contents of heartbeats and of `/status`.
pub(super) struct StoreStatsSource {
    identity: StoreIdentity,
    engine: Arc<RocksEngine>,
    txn: Arc<TxnStore>,
    metrics: Arc<Metrics>,
    storage: Arc<dyn Storage>,
    disk_space: Arc<DiskSpace>,
    reporter: Arc<Reporter>,
    sources: ReportSources,
    config: ServerConfig,
    directory: PathBuf,
    /// Holds the manifest. Weak, because a late heartbeat must not keep the directory locked.
    data_directory: Weak<DataDirectory>,
    pub(super) settings: Arc<OnlineConfig>,
    entry_size_max: u64,
}

impl StoreStatsSource {
    pub(super) fn new(
        identity: StoreIdentity,
        engine: &Arc<RocksEngine>,
        txn: &Arc<TxnStore>,
        metrics: &Arc<Metrics>,
        raftstore: &RaftstoreRuntime,
        config: &Config,
        directory: &Arc<DataDirectory>,
    ) -> Arc<StoreStatsSource> {
        Arc::new(StoreStatsSource {
            identity,
            engine: Arc::clone(engine),
            txn: Arc::clone(txn),
            metrics: Arc::clone(metrics),
            storage: raftstore.storage.clone(),
            disk_space: raftstore.disk_space.clone(),
            reporter: raftstore.reporter.clone(),
            sources: raftstore.sources.clone(),
            config: config.server.clone(),
            directory: directory.path().to_path_buf(),
            data_directory: Arc::downgrade(directory),
            settings: raftstore.settings.clone(),
            entry_size_max: config.storage.entry_size_max.bytes(),
        })
    }
}

/// Builds the record with which a store registers at the scheduler.
pub(super) fn store_record(
    identity: &StoreIdentity,
    config: &ServerConfig,
    directory: &Path,
    started_ms: u64,
) -> metapb::Store {
    let version_label = metapb::StoreLabel {
        key: VERSION_LABEL.to_string(),
        value: identity.api_version.number().to_string(),
    };
    let labels =
        config.labels.clone().into_iter().map(|(key, value)| metapb::StoreLabel { key, value });

    metapb::Store {
        id: identity.store_id.get(),
        address: config.advertised().to_string(),
        version: PROTOCOL_VERSION.to_string(),
        status_address: config.advertised_status(),
        git_hash: format!("skerry-{}", env!("CARGO_PKG_VERSION")),
        // This must be the same in every registration, because the scheduler takes a change for a restart.
        start_timestamp: i64::try_from(started_ms / 1_000).unwrap_or(i64::MAX),
        // The path is absolute, because its readers have other working directories.
        deploy_path: absolute(directory).as_deref().unwrap_or(directory).display().to_string(),
        labels: [version_label].into_iter().chain(labels).collect(),
        newest_format: format::NEWEST,
        ..config.etcd_addresses()
    }
}

/// Lists the followers that lag far behind leaders on this store.
fn lagging_replicas_status(store: &StoreHandle) -> Value {
    let list = store.lag_tracker().list().into_iter().map(|(region_id, peer_id, lag)| {
        json!({
            "region": region_id.get(),
            "peer": peer_id.get(),
            "store": lag.store_id.get(),
            "bytes": lag.bytes,
            "needs_snapshot": lag.needs_snapshot,
            "seconds_left": lag.catch_up_time().map(|time| time.as_secs()),
        })
    });
    list.collect()
}

/// Lists the snapshot operations in progress.
fn snapshots_status(store: &StoreHandle) -> Value {
    let manager = store.snapshots();
    let list = manager.list().into_iter().map(|(id, activity)| {
        json!({
            "region": id.region_id,
            "term": id.term,
            "index": id.index,
            "state": activity.name(),
        })
    });
    json!({ "active": list.collect::<Vec<_>>() })
}

/// Summarises the engine's statistics over all column families.
fn engine_status(statistics: &Statistics) -> Value {
    let sum = |field: FamilyField| statistics.families.iter().map(field).sum::<u64>();
    json!({
        "name": "rocksdb",
        "table_bytes": sum(|family| family.table_bytes),
        "write_buffers_bytes": statistics.write_buffers_bytes,
        "block_cache_bytes": statistics.block_cache_bytes,
        "pending_compaction_bytes": sum(|family| family.pending_compaction_bytes),
        "estimated_keys": sum(|family| family.estimated_keys),
        "write_stopped": statistics.write_stopped,
    })
}

impl StoreStatsSource {
    /// Returns a handle to the raftstore, or `None` once it has stopped.
    fn store(&self) -> Option<StoreHandle> {
        self.reporter.store()
    }

    /// Describes a region for `/status`.
    fn region_status(&self, region: &metapb::Region, store: Option<&StoreHandle>) -> Value {
        // The page shows 0 if the region lists no peer on this store.
        let peer_id = region.peer_on_store(self.identity.store_id).map_or(0, |peer| peer.id);
        let leadership = store.and_then(|store| store.local_leader(region.region_id()));
        let peers = region.peers.iter().map(|peer| {
            let role = peer.role().as_str_name();
            json!({ "id": peer.id, "store_id": peer.store_id, "role": role })
        });

        json!({
            "id": region.id,
            "start_key": self.format_boundary(&region.start_key),
            "end_key": self.format_boundary(&region.end_key),
            "version": region.epoch().version,
            "conf_version": region.epoch().conf_ver,
            "peer": peer_id,
            "peers": peers.collect::<Vec<_>>(),
            "leads": leadership.is_some(),
            "term": leadership.map(|(_, term)| term.get()),
        })
    }

    /// Formats a region boundary, redacted like a user key. Keyspace boundaries are always shown: they contain no user
    /// data, and `skerry scheduler --recover` needs them.
    fn format_boundary(&self, key: &[u8]) -> String {
        let prefix_bytes = keyspace_prefix(KeyMode::Raw, KeyspaceId::DEFAULT).len();
        let is_keyspace_boundary = self.identity.api_version == ApiVersion::V2
            && decode_bytes(key)
                .is_ok_and(|(key, rest)| key.len() <= prefix_bytes && rest.is_empty());
        if key.is_empty() || is_keyspace_boundary {
            Escaped(key).to_string()
        } else {
            Redacted(key).to_string()
        }
    }

    /// Builds the `/status` page.
    pub(super) fn status(&self) -> Value {
        let identity = &self.identity;
        let store = self.store();
        let regions = self.storage.regions();
        let regions = regions.iter().map(|region| self.region_status(region, store.as_ref()));
        let stats = self.stats();
        let uptime = SystemClock.monotonic().saturating_sub(metrics::process_started_at());
        let engine = self.engine.statistics().ok().map(|statistics| engine_status(&statistics));
        let watermark = self.sources.generation.get().watermark;

        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "git_hash": option_env!("SKERRY_GIT_HASH"),
            "protocol_version": PROTOCOL_VERSION,
            "cluster_id": identity.cluster_id,
            "store_id": identity.store_id.get(),
            "api_version": identity.api_version.number(),
            "address": self.config.advertised(),
            "data_dir": self.directory,
            "start_timestamp": metrics::start_time_seconds(),
            "uptime_seconds": uptime.as_secs(),
            // A recovered scheduler resumes above these values.
            "now_ms": self.sources.clock.wall_ms().max(watermark.timestamp_limit_ms),
            "newest_timestamp": self.txn.horizon().map(Ts::get),
            "gc_safe_point": self.txn.safe_points().enforced().get(),
            "data_format": self.data_format(),
            // Only a standby has a writer id, which identifies the command that replays a backup into it.
            "is_standby": self.reporter.fence().standby_writer() != 0,
            "is_replaced": self.reporter.fence().is_replaced(),
            "regions": regions.collect::<Vec<_>>(),
            "replicas_behind": store.as_ref().map(lagging_replicas_status),
            "snapshots": store.map(|store| snapshots_status(&store)),
            "disk": {
                "capacity": stats.capacity,
                "available": stats.available,
                "used": stats.used_size,
                "space": stats.disk_usage().as_str_name().to_lowercase(),
            },
            "engine": engine,
            "resident_bytes": metrics::resident_bytes(),
        })
    }

    /// Returns the data format in the directory's manifest, or 0 once the directory is closed.
    fn data_format(&self) -> u32 {
        self.data_directory.upgrade().map_or(0, |directory| directory.manifest().format)
    }

    /// Returns the statistics that do not depend on the time of the last report.
    fn stats(&self) -> pdpb::StoreStats {
        let disk = DiskStats::for_path(&self.directory).unwrap_or_default();
        let used_size = self.engine.statistics().map_or(0, |statistics| {
            let bytes = |family: &FamilyStatistics| family.table_bytes + family.memtable_bytes;
            statistics.families.iter().map(bytes).sum()
        });
        let snapshots =
            |activity| self.store().map_or(0, |store| store.snapshots().count(activity));
        let raft = self.settings.subscribe().borrow().raftstore.clone();
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);

        pdpb::StoreStats {
            store_id: self.identity.store_id.get(),
            start_time: u32::try_from(metrics::start_time_seconds()).unwrap_or(u32::MAX),
            capacity: disk.capacity,
            available: disk.free,
            disk_usage: self.disk_space.local_usage().into(),
            used_size,
            used_memory: metrics::resident_bytes().unwrap_or(0),
            region_count: count(self.store().map_or(0, |store| store.region_count())),
            sending_snap_count: count(
                snapshots(Activity::Generating) + snapshots(Activity::Sending),
            ),
            receiving_snap_count: count(snapshots(Activity::Receiving)),
            applying_snap_count: count(snapshots(Activity::Applying)),
            slow_score: u64::from(slow_score(self.storage.as_ref(), self.store().as_ref())),
            format: self.data_format(),
            split_size: raft.split_size.bytes(),
            split_keys: raft.split_keys,
            region_size_max: raft.region_size_max.bytes(),
            raw_boundaries: RawBoundaries::from(raft.raw_boundaries).into(),
            key_size_max: self.txn.key_codec().key_bytes_max as u64,
            entry_size_max: self.entry_size_max,
            ..Default::default()
        }
    }
}

impl StatsSource for StoreStatsSource {
    fn store_stats(&self) -> pdpb::StoreStats {
        let activity = self.metrics.requests.take_activity();
        let has_served = !activity.reads.is_empty() || !activity.writes.is_empty();
        if has_served && let Some(store) = self.store() {
            store.report_client_activity();
        }

        let safe_point = self.txn.safe_points().enforced().get();
        let report = self.store().map(|store| self.sources.report(&store, safe_point));
        let usage = self.sources.quotas.usage();

        self.reporter.take_flow(pdpb::StoreStats {
            activity: Some(activity),
            report,
            usage,
            settings: Some(self.settings.report()),
            ..self.stats()
        })
    }

    fn request_region_reports(&self, include_hibernating: bool) {
        if let Some(store) = self.store() {
            store.report_regions(include_hibernating);
        }
    }

    fn registration(&self) -> metapb::Store {
        metapb::Store {
            generation: self.sources.generation.get().generation,
            ..store_record(&self.identity, &self.config, &self.directory, self.sources.started_ms)
        }
    }

    fn save_schedulers(&self, addresses: String) {
        let file = self.directory.join(SCHEDULERS_FILE);
        let has_several = addresses.contains(',');
        if has_several {
            // The file is only a hint, so neither a failed nor a torn write matters.
            tokio::task::spawn_blocking(move || std::fs::write(file, addresses));
        }
    }

    fn on_store_heartbeat_response(&self, response: pdpb::StoreHeartbeatResponse, delay: Duration) {
        self.sources.on_heartbeat_response(&response, delay);

        if let Some(overrides) = response.overrides
            && let Some(config) = self.settings.update(overrides.values, &self.engine)
        {
            self.metrics.requests.set_slow_threshold_ms(config.server.slow_request_ms);
            self.txn.set_lock_wait_timeout(config.storage.txn_limits().lock_wait_timeout);
            if let Some(store) = self.store() {
                store.reconfigure(&config.raftstore);
            }
        }

        let format = response.format;
        if let Some(directory) = self.data_directory.upgrade()
            && format > self.data_format()
        {
            // A new store learns its cluster's format only here. With that mark, it would refuse its own directory.
            if format::is_too_old(format) {
                fatal(&format!("cannot join this cluster: {}", format::too_old_reason(format)));
            }

            // If this fails, the next heartbeat tries again. Until then the scheduler does not enable the new format.
            let _ = tokio::task::block_in_place(|| directory.raise_format(format));
        }
    }

    fn take_config_changed(&self) -> bool {
        self.settings.take_changed()
    }

    fn on_region_heartbeat_response(&self, response: pdpb::RegionHeartbeatResponse) {
        self.reporter.on_heartbeat_response(response);
    }
}

impl StoreStatsSource {
    /// Adds the replicas, transactions, engine and disk to `/metrics`.
    pub(super) fn register_metrics(&self, raftstore: &RaftstoreRuntime) {
        let latencies = &raftstore.handle().counters().latencies;
        for histogram in [&latencies.log_sync, &latencies.commit, &latencies.apply] {
            self.metrics.register(histogram.clone());
        }

        let engine = self.engine.clone();
        let txn = self.txn.clone();
        let space = self.disk_space.clone();
        let store_id = self.identity.store_id.get();
        let directory = self.directory.clone();
        let raft_metrics = raftstore.metrics_source();

        self.metrics.add_source(Box::new(move || {
            let waiters = txn.lock_waiter_count() as u64;
            let mut samples = vec![
                MetricSample::new("skerry_store_id", "The id of this store.", store_id),
                MetricSample::new(
                    "skerry_lock_waiters",
                    "Requests that are waiting for a lock.",
                    waiters,
                ),
            ];
            samples.extend(raft_metrics());
            samples.extend(disk_metrics(&directory, &space));
            // Skip errors: a broken engine also fails its writes, which terminates the process.
            if let Ok(statistics) = engine.statistics() {
                samples.extend(engine_metrics(&statistics));
            }
            samples
        }));
    }
}

fn disk_metrics(directory: &Path, space: &DiskSpace) -> Vec<MetricSample> {
    let DiskStats { capacity, free } = DiskStats::for_path(directory).unwrap_or_default();
    let state = i32::from(space.local_usage()).unsigned_abs().into();
    vec![
        MetricSample::new("skerry_disk_capacity_bytes", "Size of the data disk.", capacity),
        MetricSample::new("skerry_disk_free_bytes", "Free space on the data disk.", free),
        MetricSample::new(
            "skerry_disk_reserve_bytes",
            "Reserved space, which is released when the disk is full.",
            ReserveFile::new(directory).size(),
        ),
        MetricSample::new(
            "skerry_disk_space_state",
            "0 enough, 1 short, 2 full: no new data, 3 exhausted: no client writes.",
            state,
        ),
        MetricSample::new(
            "skerry_storage_disk_full_refusals_total",
            "Writes that were refused because this disk, or that of another replica, is full.",
            space.refused_writes(),
        ),
    ]
}

fn engine_metrics(statistics: &Statistics) -> Vec<MetricSample> {
    let mut samples = vec![
        MetricSample::new(
            "skerry_engine_block_cache_bytes",
            "Size of the block cache.",
            statistics.block_cache_bytes,
        ),
        MetricSample::new(
            "skerry_engine_write_buffers_bytes",
            "Size of the memtables of all column families.",
            statistics.write_buffers_bytes,
        ),
        MetricSample::new("skerry_engine_views", "Open views of the engine.", statistics.views),
        MetricSample::new(
            "skerry_engine_running_flushes",
            "Memtable flushes in progress.",
            statistics.running_flushes,
        ),
        MetricSample::new(
            "skerry_engine_running_compactions",
            "Compactions in progress.",
            statistics.running_compactions,
        ),
        MetricSample::new(
            "skerry_engine_background_errors_total",
            "Flushes and compactions that failed.",
            statistics.background_errors,
        ),
        MetricSample::new(
            "skerry_engine_delayed_write_bytes_per_second",
            "Rate to which writers are slowed down; 0 when they are not.",
            statistics.delayed_write_bytes_per_second,
        ),
        MetricSample::new(
            "skerry_engine_write_stopped",
            "1 while writers are stopped.",
            u64::from(statistics.write_stopped),
        ),
    ];

    let family_metrics: [(&str, &str, FamilyField); 5] = [
        ("skerry_engine_table_bytes", "Size of the table files.", |family| family.table_bytes),
        ("skerry_engine_memtable_bytes", "Size of the memtables.", |family| family.memtable_bytes),
        ("skerry_engine_level0_files", "Table files at level 0.", |family| family.level0_files),
        ("skerry_engine_pending_compaction_bytes", "Bytes awaiting compaction.", |family| {
            family.pending_compaction_bytes
        }),
        ("skerry_engine_estimated_keys", "Estimated number of keys.", |family| {
            family.estimated_keys
        }),
    ];
    for (name, help, field) in family_metrics {
        for family in &statistics.families {
            let sample = MetricSample::new(name, help, field(family));
            samples.push(sample.with_label("family", family.family.name()));
        }
    }
    samples
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::DiskUsage;
    use skerry_proto::types::StoreId;
    use skerry_raftstore::store::bootstrap::bootstrap;
    use skerry_storage::raw::RawStore;
    use skerry_storage::storage::local::two_regions;
    use tonic::transport::Endpoint;

    use super::*;
    use crate::fixtures::{CLUSTER_ID, discard_logger, unreachable_scheduler};
    use crate::node::{Connectivity, ENGINE_CLOSE_TIMEOUT, StoreEngines};
    use crate::scheduler_client::timestamps::RetryingTimestamps;

    /// The scheduler uses these values to decide whether to send replicas and clients here.
    #[tokio::test]
    async fn store_statistics_report_the_actual_state_of_the_store() {
        let root = tempfile::tempdir().expect("a temporary directory can be made");
        let config = Config::default();
        let version = ApiVersion::V1;
        let connectivity =
            Connectivity::InProcess(Endpoint::from_static("http://127.0.0.1:1").connect_lazy());
        let engines = StoreEngines::open(&config, &connectivity, root.path(), &discard_logger())
            .expect("an empty directory");
        let engine = engines.engine.clone();
        let store_id = StoreId::new(1);
        let identity = StoreIdentity { cluster_id: CLUSTER_ID, store_id, api_version: version };
        for region in two_regions(store_id) {
            bootstrap(&*engine, &*engines.log, &region).expect("it is written");
        }
        let (raftstore, _) = RaftstoreRuntime::start(
            &engines,
            &identity,
            &unreachable_scheduler(),
            &config,
            &discard_logger(),
        )
        .expect("it starts");
        let clock = Arc::new(SystemClock);
        let limits = config.storage.raw_limits();
        let raw = RawStore::new(raftstore.storage.clone(), version, clock, limits);
        let limits = config.storage.txn_limits();
        let reads = raw.read_pool().clone();
        let timestamps = RetryingTimestamps::new(unreachable_scheduler(), discard_logger());
        let txn =
            Arc::new(TxnStore::new(raftstore.storage.clone(), version, limits, timestamps, reads));
        let directory = Arc::new(engines.directory);
        let stats_source = StoreStatsSource::new(
            identity,
            &engine,
            &txn,
            &Metrics::new(discard_logger()),
            &raftstore,
            &config,
            &directory,
        );

        raftstore.disk_space.set_local_usage(DiskUsage::Full);
        let stats = stats_source.store_stats();
        assert_eq!((stats.store_id, stats.region_count, stats.slow_score), (1, 2, 1));
        assert_eq!(stats.disk_usage(), DiskUsage::Full);
        let disk = DiskStats::for_path(root.path()).expect("a disk");
        assert!(stats.capacity.abs_diff(disk.capacity) < disk.capacity / 10);
        assert!((1..stats.capacity).contains(&stats.available), "{stats:?}");
        assert_eq!(stats_source.registration().id, 1);

        drop(stats_source);
        drop(txn);
        raw.stop();
        raftstore.stop();
        engine.close(ENGINE_CLOSE_TIMEOUT).expect("the engine is no longer in use");
    }
}
