//! Assembles a store. This is the only module that knows all its components.
//!
//! [`Node::start`] runs these steps in order, and [`Node::stop`] undoes them in reverse:
//!
//! 1. bind the ports, so that a port conflict is detected before any data is touched;
//! 2. open the data directory and the engines ([`engines`]); any error aborts startup;
//! 3. load or obtain the store's identity (`identity`), bootstrap or join the cluster
//!    (`membership`), and check that no other store uses its id (`registration`);
//! 4. start the raftstore (`raftstore`) and the raw and transactional APIs;
//! 5. serve clients and the status pages (`servers`), and monitor the disk (`disk`);
//! 6. register with the scheduler and start heartbeats ([`crate::scheduler_client::heartbeats`]); clients now find the
//!    store.
//!
//! Startup can be cancelled while it waits for the scheduler (steps 3 and 6). It then cleans up like a normal shutdown.
//!
//! [`multi_store`] starts several stores in one process.
//!
//! **Invariant.** A component stops only after all its users, so the engine is unreachable by the time it closes. Every
//! shutdown step is bounded, so shutdown terminates. Checked by
//! `stopping_under_load_answers_every_request_and_keeps_acknowledged_writes` and
//! `a_stopping_server_waits_only_seconds_for_requests_that_hang`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_base::key_scope::KeyScopes;
use skerry_base::time::SystemClock;
use skerry_client::{Client, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcOptions, GrpcTransport};
use skerry_net::TokioRuntime;
use skerry_proto::metapb;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::repairpb::Receiver;
use skerry_proto::types::{KeyspaceId, Ts};
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::DataDirectory;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_storage::raw::RawStore;
use skerry_storage::storage::{ApiVersion, Storage};
use skerry_storage::txn::{SafePoints, TxnStore};
use slog::{Logger, info};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use self::registration::register_store;
use crate::config::Config;
use crate::config::address::is_address;
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::scheduler_client::heartbeats::{Heartbeats, StatsSource};
use crate::scheduler_client::timestamps::{RetryingTimestamps, poll_timestamps};
use crate::scheduler_client::{SchedulerClient, SchedulerError, check_old_copy};
use crate::server;
use crate::server::etcd::EtcdService;
use crate::server::kv_service::{KvService, StoreContext};
use crate::tasks::gc::{GcTask, GcTaskDeps, LeaderCheck};
use crate::tasks::resolved_ts::ResolvedTsAdvancer;
use crate::tasks::scrub::Scrubber;
use crate::tasks::{deadlocks, shutdown_signal, wait_for};
use crate::transport::check::ServingThreads;

pub mod backups;
pub(crate) mod corruption;
pub mod data_dir;
mod disk;
pub mod engines;
mod fence_file;
mod generation;
mod identity;
pub mod in_process;
mod leader_transfer;
pub mod limits;
mod listeners;
pub mod marker;
pub mod member;
pub(crate) mod membership;
mod memory;
pub mod multi_store;
mod oldest_lock;
mod online_config;
mod raftstore;
pub(crate) mod registration;
mod report;
mod servers;
mod stats;
mod usage;

use disk::{DiskMonitor, SpaceReclaimer};
use engines::StoreEngines;
use fence_file::FenceFile;
use identity::StoreIdentity;
use in_process::{InProcessTransport, LocalStores};
pub use listeners::{Listeners, PortFlags, bind_scheduler};
use raftstore::RaftstoreRuntime;
use stats::StoreStatsSource;

/// The version that stores report to the scheduler: the TiKV release whose protocol they speak. Clients and the real PD
/// use it to decide which features are available.
pub const PROTOCOL_VERSION: &str = "8.5.5";

/// How long shutdown waits for reads that still hold a view of the engine.
pub const ENGINE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a store tries to reach the primary key of a lock. The next request or garbage collection pass retries.
const TXN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long shutdown waits for the scheduler to acknowledge the final heartbeat.
const FINAL_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// How a store is connected to the rest of its cluster.
pub enum Connectivity {
    /// The store serves on these ports, and reaches its scheduler and the other stores over the network.
    Network(Listeners),
    /// No sockets: the store is the only one, its clients call it directly, and this channel leads to its scheduler.
    InProcess(Channel),
}

impl Connectivity {
    fn scheduler_client(&self, config: &Config) -> Result<SchedulerClient> {
        Ok(match self {
            Connectivity::Network(listeners) => SchedulerClient::with_dialer(
                &config.server.schedulers(),
                listeners.security.dialer(),
            )?,
            Connectivity::InProcess(channel) => {
                SchedulerClient::from_channels(vec![("this process".to_string(), channel.clone())])
            }
        })
    }
}

/// A running store.
pub struct Node {
    identity: StoreIdentity,
    engine: Arc<RocksEngine>,
    raftstore: RaftstoreRuntime,
    raw: Arc<RawStore>,
    service: KvService,
    timestamps: Arc<RetryingTimestamps>,
    metrics: Arc<Metrics>,
    /// Set to true at shutdown; both servers watch it.
    stopping: watch::Sender<bool>,
    /// The tasks of the gRPC server and the status server.
    servers: Vec<JoinHandle<()>>,
    /// The etcd API. `None` in a store without ports.
    etcd: Option<Arc<EtcdService>>,
    /// The task that serves the etcd port, if the store has one.
    etcd_servers: Vec<JoinHandle<()>>,
    /// Set once the store is registered.
    heartbeat: Option<HeartbeatTask>,
    /// Background tasks. They run until aborted.
    tasks: Vec<JoinHandle<()>>,
    /// Monitors the disk. Exits on its own at shutdown.
    disk_monitor: JoinHandle<()>,
    logger: Logger,
    /// Dropped last: the directory lock must outlive all writers.
    _directory: Arc<DataDirectory>,
}

/// The running heartbeat task, and the source of the final heartbeat, which announces the shutdown.
struct HeartbeatTask {
    task: JoinHandle<()>,
    stats_source: Arc<dyn StatsSource>,
}

impl Node {
    /// Starts a store on the opened engines. On return, it serves clients and the scheduler knows about it.
    /// `requested_version` is the API version that the operator chose; an existing store keeps its own. If `cancelled`
    /// becomes true during startup, stops the store again and returns `None`.
    ///
    /// Boxed, because the body of an `async fn` is compiled again in each crate that awaits it, and this one holds the
    /// whole server.
    pub fn start(
        config: Config,
        requested_version: Option<ApiVersion>,
        engines: StoreEngines,
        connectivity: Connectivity,
        cancelled: watch::Receiver<bool>,
        logger: Logger,
    ) -> BoxFuture<'static, Result<Option<Node>>> {
        Box::pin(async move {
            let serving =
                Node::serve(&config, requested_version, engines, connectivity, &cancelled, logger);
            let Some((mut node, heartbeats)) = serving.await? else { return Ok(None) };

            // This consumes `heartbeats`, whose references to the store's components must be gone before a shutdown.
            let registration =
                unless_cancelled(&cancelled, node.start_heartbeats(heartbeats)).await;
            if let Some(Err(error)) = registration {
                node.stop().await?;
                return Err(error);
            }
            if registration.is_none() || *cancelled.borrow() {
                node.stop().await?;
                return Ok(None);
            }

            info!(node.logger, "store serves"; "store_id" => node.store_id(),
                "address" => config.server.addr, "api" => %node.identity.api_version);
            Ok(Some(node))
        })
    }

    /// Joins the cluster, and starts the raftstore and the servers (steps 3 to 5). Also returns the heartbeat task,
    /// which is not running yet. Returns `None` if startup is cancelled while the store joins.
    async fn serve(
        config: &Config,
        requested_version: Option<ApiVersion>,
        engines: StoreEngines,
        connectivity: Connectivity,
        cancelled: &watch::Receiver<bool>,
        logger: Logger,
    ) -> Result<Option<(Node, Heartbeats)>> {
        let metrics = Metrics::new(logger.clone());
        metrics.requests.set_slow_threshold_ms(config.server.slow_request_ms);
        let scheduler = with_metrics(connectivity.scheduler_client(config)?, Arc::clone(&metrics));
        // Load the saved fence before joining, so that it cannot overwrite the scheduler's newer one.
        let quotas = &engines.sources.quotas;
        let fence = FenceFile::load(engines.directory.path(), scheduler.fence(), quotas, &logger);
        let was_standby = scheduler.fence().standby_writer() != 0;
        engines.sources.was_standby.store(was_standby, Ordering::Relaxed);
        let (stopping, _) = watch::channel(false);

        let joining =
            join_cluster(&engines, &connectivity, &scheduler, config, requested_version, &logger);
        let Some(identity) = unless_cancelled(cancelled, joining).await.transpose()? else {
            info!(logger, "store has stopped before it was started");
            tokio::task::block_in_place(|| engines.close())?;
            return Ok(None);
        };

        let (mut raftstore, reports) =
            RaftstoreRuntime::start(&engines, &identity, &scheduler, config, &logger)?;
        let disk_monitor = spawn_disk_monitor(&engines, &raftstore, &stopping, &logger);

        let engine = engines.engine;
        let directory = Arc::new(engines.directory);
        let timestamps = RetryingTimestamps::new(Arc::clone(&scheduler), logger.clone());
        let (raw, mut txn) = build_apis(&raftstore, &identity, config, &timestamps);
        raftstore.receiver.set_serving_threads(ServingThreads::of_store(raw.read_pool()));
        // A store without a network finds the cycles among its own waits without a detector.
        if let Connectivity::Network(_) = connectivity {
            let reporter = deadlocks::start(Arc::clone(&scheduler), logger.clone());
            txn = txn.with_deadlock_watcher(Arc::new(reporter));
        }
        let txn = Arc::new(txn);

        let stats_source = StoreStatsSource::new(
            identity, &engine, &txn, &metrics, &raftstore, config, &directory,
        );
        stats_source.register_metrics(&raftstore);
        let context =
            store_context(&raftstore, &identity, &engine, &metrics, &stopping, &scheduler);
        let service = KvService::new(Arc::clone(&raw), Arc::clone(&txn), context);

        let mut node = Node {
            identity,
            engine,
            raftstore,
            raw,
            disk_monitor,
            service,
            timestamps,
            metrics,
            stopping,
            servers: Vec::new(),
            etcd: None,
            etcd_servers: Vec::new(),
            heartbeat: None,
            tasks: Vec::new(),
            logger: logger.clone(),
            _directory: directory,
        };

        node.start_tasks(&connectivity, &txn, fence);
        if let Connectivity::Network(listeners) = connectivity {
            node.start_maintenance(listeners.security.scopes());
            node.start_servers(config, listeners, &stats_source);
        }

        let interval = Duration::from_millis(config.server.store_heartbeat_interval_ms.into());
        let heartbeats = Heartbeats::new(scheduler, stats_source, interval, reports, logger);
        Ok(Some((node, heartbeats)))
    }

    /// Starts the tasks that collect garbage, advance resolved timestamps, poll the scheduler's time, clean up
    /// after backups, save the [`FenceFile`], and search for the oldest lock.
    fn start_tasks(
        &mut self,
        connectivity: &Connectivity,
        txn: &Arc<TxnStore>,
        fence_file: FenceFile,
    ) {
        let StoreIdentity { cluster_id, store_id, api_version } = self.identity;
        let scheduler = self.scheduler();
        let stores = Arc::new(GrpcTransport::new(Arc::clone(&scheduler), GrpcOptions::UNARY));

        let client = match connectivity {
            // Locks name their keys in full, so this client reaches the keys of all keyspaces.
            Connectivity::Network(_) => Client::new(
                stores.clone(),
                (api_version == ApiVersion::V2).then_some(KeyspaceId::DEFAULT),
            ),
            Connectivity::InProcess(_) => self.in_process_client(),
        };
        let options = Options::default().with_timeout(TXN_STATUS_TIMEOUT);
        let client = Arc::new(client.with_options(options).with_forwarding());
        if let Connectivity::Network(listeners) = connectivity {
            txn.set_status_client(client.clone());
            self.service().set_client(&client);
            txn.set_limited_clients(listeners.security.scopes());
        }

        let advancer = ResolvedTsAdvancer {
            cluster_id,
            store_id,
            txn: Arc::clone(txn),
            stores,
            scheduler: Arc::clone(&scheduler),
            config: self.raftstore.settings.subscribe(),
            logger: self.logger.clone(),
        };
        let gc_task = GcTask::new(GcTaskDeps {
            scheduler,
            store_id,
            txn: Arc::clone(txn),
            storage: self.raftstore.storage.clone(),
            disk_space: self.raftstore.disk_space.clone(),
            is_leader: leader_check(&self.raftstore),
            client,
            config: self.raftstore.settings.subscribe(),
            dropped: self.metrics.gc_dropped.clone(),
            logger: self.logger.clone(),
        });
        self.tasks = vec![
            tokio::spawn(gc_task.run()),
            tokio::spawn(advancer.run()),
            tokio::spawn(poll_timestamps(Arc::clone(txn))),
            tokio::spawn(release_idle_cuts(Arc::clone(&self.raw))),
            tokio::spawn(fence_file.run()),
        ];

        if let Connectivity::Network(listeners) = connectivity {
            let scopes = listeners.security.scopes();
            let latest = self.raftstore.sources.oldest_lock.clone();
            let search = oldest_lock::run(Arc::clone(txn), scopes, latest, self.logger.clone());
            self.tasks.push(tokio::spawn(search));
        }
    }

    /// Returns a client that calls this store's service directly.
    fn in_process_client(&self) -> Client {
        let (_, client) = InProcessTransport::open(LocalStores {
            services: [(self.identity.store_id, self.service())].into(),
            scheduler: self.scheduler(),
            timestamps: self.timestamps.clone(),
            dead_before: Ts::ZERO,
            pins: None,
        });
        client
    }

    /// Starts the scrubber, the usage meter and the task that advances the generation, and makes background work slow
    /// down while clients wait.
    fn start_maintenance(&mut self, scopes: KeyScopes) {
        let permits = self.raw.permits().clone();
        let read_pool = Arc::downgrade(self.raw.read_pool());
        self.raftstore.handle().snapshot_rates().set_overload_check(move || {
            permits.has_waiters()
                || read_pool.upgrade().is_some_and(|pool| pool.has_waiting_clients())
        });

        let scrubber = Scrubber {
            identity: self.repair_identity(),
            clock: self.raftstore.sources.clock.clone(),
            inconsistent: self.raftstore.sources.inconsistent_regions.clone(),
            store: self.raftstore.handle(),
            scheduler: self.scheduler(),
            config: self.raftstore.settings.subscribe(),
            logger: self.logger.clone(),
        };
        let replicas = self.raftstore.handle().stored_replicas();
        let meter = usage::UsageMeter::new(
            self.engine.clone(),
            self.identity.api_version,
            scopes,
            Box::new(move |id| replicas.table().get(id).map(|(applied, _)| applied.index)),
        );
        let metering = meter.run(
            self.raftstore.storage.clone(),
            self.raftstore.sources.quotas.clone(),
            self.logger.clone(),
        );
        let generation = self.raftstore.sources.generation.clone();
        self.tasks.extend([tokio::spawn(scrubber.run()), tokio::spawn(metering)]);
        self.tasks.push(tokio::spawn(generation.run()));
    }

    /// Returns the ids by which repair requests address this store.
    fn repair_identity(&self) -> Receiver {
        Receiver { cluster_id: self.identity.cluster_id, store_id: self.store_id() }
    }

    /// Returns the id that the scheduler has assigned to this store.
    pub fn store_id(&self) -> u64 {
        self.identity.store_id.get()
    }

    /// Returns the replicated storage below the raw and transactional APIs.
    pub fn storage(&self) -> &dyn Storage {
        &*self.raftstore.storage
    }

    /// Returns the state of the store's disk, as of its last check.
    pub fn disk_usage(&self) -> metapb::DiskUsage {
        self.raftstore.disk_space.local_usage()
    }

    /// Lets the store run backup jobs. `new_worker` builds the worker from the store's scheduler client.
    pub fn enable_backup_jobs(
        &self,
        new_worker: fn(Arc<SchedulerClient>) -> server::kv_service::BackupWorker,
    ) {
        self.service.set_backup_worker(new_worker(self.scheduler()));
    }

    /// Returns the service, for callers in this process. They must drop it before the node stops.
    pub fn service(&self) -> KvService {
        self.service.clone()
    }

    /// Returns the store's client of the scheduler.
    pub fn scheduler(&self) -> Arc<SchedulerClient> {
        self.timestamps.scheduler()
    }

    /// Registers the store and starts its heartbeats (step 6). Does not wait for an unreachable scheduler: a later
    /// heartbeat registers the store.
    async fn start_heartbeats(&mut self, heartbeats: Heartbeats) -> Result<()> {
        let stats_source = heartbeats.stats_source.clone();
        match self.scheduler().put_store(stats_source.registration()).await {
            Ok(()) | Err(SchedulerError::Unreachable(_)) => {}
            Err(error) => {
                check_old_copy(&error)?;
                return Err(Error::from(error));
            }
        }

        self.heartbeat = Some(HeartbeatTask { task: tokio::spawn(heartbeats.run()), stats_source });
        Ok(())
    }

    /// Stops heartbeats, and sends a final one that announces the shutdown.
    async fn announce_shutdown(&mut self) {
        let Some(HeartbeatTask { task, stats_source }) = self.heartbeat.take() else { return };
        abort_and_join(task).await;

        let scheduler = self.scheduler();
        let stats = StoreStats { is_stopping: true, ..stats_source.store_stats() };
        // If this fails, the scheduler notices the missing heartbeats.
        let _ =
            tokio::time::timeout(FINAL_HEARTBEAT_TIMEOUT, scheduler.store_heartbeat(stats)).await;
    }

    /// Announces that the other stores and then this one are about to stop, so lost connections are expected.
    pub(crate) fn expect_shutdown(&self) {
        self.raftstore.transport.expect_shutdown();
    }

    /// Stops the store after finishing accepted requests. If other stores keep running, transfers leadership to them
    /// first.
    pub fn stop(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            // Announce first, so that the scheduler does not move leaders back here.
            self.announce_shutdown().await;
            if !self.raftstore.transport.expects_shutdown() {
                leader_transfer::transfer_leaders(&self.raftstore.handle(), &self.logger).await;
            }

            // The etcd port stops before the others, because its calls may need new raft connections.
            if let Some(etcd) = &self.etcd {
                etcd.finish_handovers().await;
                etcd.begin_shutdown();
            }
            for server in std::mem::take(&mut self.etcd_servers) {
                let _ = server.await;
            }

            self.expect_shutdown();
            self.stopping.send_replace(true);
            for server in self.servers {
                // A server error would already have terminated the process.
                let _ = server.await;
            }

            // Only now, because the requests that the servers had accepted may need raft messages: a follower read
            // waits for the leader's response.
            self.raftstore.stop_receiving();

            for task in self.tasks {
                abort_and_join(task).await;
            }
            if let Some(etcd) = self.etcd {
                etcd.stop().await;
            }
            // The monitor releases the engines after at most one more reclaim step.
            let _ = self.disk_monitor.await;

            drop(self.service);
            // The metric sources hold components that are about to close.
            self.metrics.clear_sources();

            // Joining threads and writing files blocks, and nothing else is left to run here.
            tokio::task::block_in_place(|| {
                self.raw.stop();
                self.raftstore.stop();
                self.engine.close(ENGINE_CLOSE_TIMEOUT)
            })?;
            info!(self.logger, "store has stopped"; "store_id" => self.identity.store_id.get());
            Ok(())
        })
    }
}

/// Periodically releases the engine views that an abandoned backup still holds. Runs until the future is dropped.
async fn release_idle_cuts(raw: Arc<RawStore>) {
    // A view outlives its idle timeout by at most this interval.
    let check_interval = skerry_storage::raw::cut::IDLE_TIMEOUT / 2;
    loop {
        tokio::time::sleep(check_interval).await;
        raw.release_idle_cuts();
    }
}

/// Aborts a task and waits for it, so that its references to the store are dropped.
async fn abort_and_join(task: JoinHandle<()>) {
    task.abort();
    // An aborted task returns an error.
    let _ = task.await;
}

/// Obtains the store's identity, bootstraps or joins the cluster, and checks that the data directory is not a copy
/// (step 3).
async fn join_cluster(
    engines: &StoreEngines,
    connectivity: &Connectivity,
    scheduler: &SchedulerClient,
    config: &Config,
    requested_version: Option<ApiVersion>,
    logger: &Logger,
) -> Result<StoreIdentity> {
    let StoreEngines { directory, engine, log, sources, .. } = engines;
    add_saved_schedulers(directory, scheduler);

    let identity =
        membership::ensure_identity(directory, scheduler, requested_version, logger).await?;
    let store =
        stats::store_record(&identity, &config.server, directory.path(), sources.started_ms);
    membership::bootstrap_cluster(&identity, &**engine, &**log, scheduler, store.clone(), logger)
        .await?;

    if let Connectivity::Network(_) = connectivity {
        let store = metapb::Store { generation: sources.generation.get().generation, ..store };
        let is_registered =
            register_store(identity.cluster_id, store, &**engine, scheduler).await?;
        if is_registered {
            // Any copy that was made while the store was stopped must be outdated before this store votes.
            sources.generation.advance();
        }
    } else if !membership::has_regions(&**engine)? {
        let path = directory.path().display();
        return Err(Error::Startup(format!(
            "{path} has none of this database's data; put the original back"
        )));
    }
    Ok(identity)
}

/// Adds the scheduler addresses that the store learned before its restart to the client.
fn add_saved_schedulers(directory: &DataDirectory, scheduler: &SchedulerClient) {
    let path = directory.path().join(stats::SCHEDULERS_FILE);
    let contents = std::fs::read_to_string(path).unwrap_or_default();

    // The list begins with the configured addresses. If those have changed, it may lead to another copy of the cluster,
    // and is ignored.
    let configured_prefix = format!("{},", scheduler.addresses());
    let learned_addresses = contents.strip_prefix(&configured_prefix).unwrap_or_default();
    for address in learned_addresses.split(',').filter(|address| is_address(address)) {
        scheduler.add_endpoint(address);
    }
}

/// Starts the task that monitors the store's disk until `stopping` becomes true.
fn spawn_disk_monitor(
    engines: &StoreEngines,
    raftstore: &RaftstoreRuntime,
    stopping: &watch::Sender<bool>,
    logger: &Logger,
) -> JoinHandle<()> {
    let reclaimer = SpaceReclaimer {
        engine: engines.engine.clone(),
        log: engines.log.clone(),
        space: raftstore.disk_space.clone(),
        logger: logger.clone(),
    };
    let monitor = DiskMonitor::new(engines.directory.path(), logger.clone());
    let config = raftstore.settings.subscribe();
    tokio::spawn(monitor.run_store(config, reclaimer, shutdown_signal(stopping)))
}

/// Builds the raw and the transactional API, which share a read pool.
fn build_apis(
    raftstore: &RaftstoreRuntime,
    identity: &StoreIdentity,
    config: &Config,
    timestamps: &Arc<RetryingTimestamps>,
) -> (Arc<RawStore>, TxnStore) {
    let raw = RawStore::new(
        raftstore.storage.clone(),
        identity.api_version,
        raftstore.sources.clock.clone(),
        config.storage.raw_limits(),
    );

    let txn = TxnStore::new(
        raftstore.storage.clone(),
        identity.api_version,
        config.storage.txn_limits(),
        timestamps.clone(),
        Arc::clone(raw.read_pool()),
    )
    .with_deletion_log(timestamps.clone())
    .with_runtime(Arc::new(TokioRuntime::current()))
    .with_resolved_ts(identity.store_id, raftstore.handle().stored_replicas());

    raftstore.handle().set_read_guard(txn.concurrency().clone());

    (Arc::new(raw), txn.with_safe_points(SafePoints::new(Arc::new(SystemClock))))
}

/// Returns a predicate for whether this store leads a region.
fn leader_check(raftstore: &RaftstoreRuntime) -> LeaderCheck {
    let reporter = raftstore.reporter.clone();
    Box::new(move |region_id| {
        reporter.store().is_some_and(|store| store.local_leader(region_id).is_some())
    })
}

/// Collects the components that the gRPC service needs besides the raw and transactional APIs.
fn store_context(
    raftstore: &RaftstoreRuntime,
    identity: &StoreIdentity,
    engine: &Arc<RocksEngine>,
    metrics: &Arc<Metrics>,
    stopping: &watch::Sender<bool>,
    scheduler: &SchedulerClient,
) -> StoreContext {
    StoreContext {
        cluster_id: identity.cluster_id,
        store_id: identity.store_id,
        engine: Arc::clone(engine) as Arc<dyn Engine>,
        storage: raftstore.storage.clone(),
        receiver: Some(raftstore.receiver.clone()),
        reporter: Some(raftstore.reporter.clone()),
        stopping: stopping.subscribe(),
        metrics: Arc::clone(metrics),
        runtime: None,
        quotas: raftstore.sources.quotas.clone(),
        fence: Arc::clone(scheduler.fence()),
    }
}

/// Returns the result of `work`, or `None` if startup is cancelled first.
async fn unless_cancelled<T>(
    cancelled: &watch::Receiver<bool>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        () = wait_for(cancelled, |cancelled| *cancelled) => None,
        output = work => Some(output),
    }
}

/// Counts the client's calls in `metrics`.
fn with_metrics(client: SchedulerClient, metrics: Arc<Metrics>) -> Arc<SchedulerClient> {
    Arc::new(client.with_observer(move |call, result| metrics.record_scheduler_call(call, result)))
}
