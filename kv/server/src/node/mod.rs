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
//! Startup can be halted while it waits for the scheduler (steps 3 and 6). It then cleans up like a normal shutdown.
//!
//! [`multi_store`] starts several stores in one process.
//!
//! **Invariant.** A component stops only after all its users, so the engine is unreachable by the time it closes. Every
//! shutdown step is bounded, so shutdown terminates. Checked by
//! `stopping_under_load_answers_everyone_and_keeps_what_was_acknowledged` and
//! `a_server_that_stops_waits_for_seconds_for_what_does_not_end`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_base::key_scope::KeyScopes;
use skerry_base::time::SystemClock;
use skerry_client::{Client, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcOptions, GrpcTransport};
use skerry_proto::metapb;
use skerry_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use skerry_proto::repairpb::Receiver;
use skerry_proto::types::{KeyspaceId, Ts};
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::DataDirectory;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_storage::raw::RawStore;
use skerry_storage::storage::{ApiVersion, Storage};
use skerry_storage::txn::{SafePoints, TxnStore};
use slog::{Logger, info};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use self::registration::register_store;
use crate::config::address::is_address;
use crate::config::{Config, ServerConfig};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::metrics::requests::SlowLog;
use crate::scheduler_client::heartbeats::{HeartbeatIntervals, Heartbeats, StatsSource};
use crate::scheduler_client::timestamps::{RetryingTimestamps, poll_timestamps};
use crate::scheduler_client::{SchedulerClient, SchedulerError, check_old_copy};
use crate::server;
use crate::server::etcd::EtcdService;
use crate::server::kv_service::{KvService, StoreContext};
use crate::tasks::deadlocks;
use crate::tasks::gc::{GcTask, GcTaskDeps, LeaderCheck};
use crate::tasks::resolved_ts::ResolvedTsAdvancer;
use crate::tasks::scrub::Scrubber;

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
pub mod member;
pub(crate) mod membership;
pub mod multi_store;
mod oldest_lock;
mod online_config;
mod raftstore;
pub(crate) mod registration;
mod report;
mod servers;
mod stats;
mod usage;

use disk::{DiskLimits, DiskMonitor, SpaceReclaimer};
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

/// How long a store tries to reach the primary key of a lock. The next request, or pass of garbage collection, goes on.
const TXN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long shutdown waits for the scheduler to acknowledge the final heartbeat.
const FINAL_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// How a store is connected to the rest of its cluster.
pub enum Connectivity {
    Network(Listeners),
    /// No sockets: the store is the only one, its clients call it directly, and this channel leads to its scheduler.
    InProcess(Channel),
}

impl Connectivity {
    fn attach_deadlock_reporter(
        &self,
        txn: TxnStore,
        scheduler: &Arc<SchedulerClient>,
        logger: &Logger,
    ) -> TxnStore {
        match self {
            Connectivity::Network(_) => txn.with_deadlock_watcher(Arc::new(deadlocks::start(
                Arc::clone(scheduler),
                logger.clone(),
            ))),
            // A store finds the cycles among its own waits without a detector.
            Connectivity::InProcess(_) => txn,
        }
    }

    fn scheduler_client(&self, config: &Config) -> Result<SchedulerClient> {
        Ok(match self {
            Connectivity::Network(ports) => {
                SchedulerClient::with_dialer(&config.server.schedulers(), ports.security.dialer())?
            }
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
    servers: Vec<JoinHandle<()>>,
    /// `None` in a store without ports.
    etcd: Option<Arc<EtcdService>>,
    etcd_server: Option<JoinHandle<()>>,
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

/// The running heartbeat task.
struct HeartbeatTask {
    task: JoinHandle<()>,
    /// For the final heartbeat, which announces the shutdown.
    final_heartbeat: (Arc<SchedulerClient>, Arc<StoreStatsSource>),
}

impl Node {
    /// Starts a store on the opened engines. On return, it serves clients and the scheduler knows of it. `wanted` is
    /// the API version the operator asked for; an existing store keeps its own. If `halted` becomes true during
    /// startup, stops the store again and returns `None`.
    ///
    /// Boxed, because the body of an `async fn` is compiled again in each crate that awaits it, and this one holds the
    /// whole server.
    pub fn start(
        config: Config,
        wanted: Option<ApiVersion>,
        opened: StoreEngines,
        link: Connectivity,
        halted: watch::Receiver<bool>,
        logger: Logger,
    ) -> BoxFuture<'static, Result<Option<Node>>> {
        Box::pin(async move {
            let serving = Node::serve(config, wanted, opened, link, &halted, logger);
            let Some((mut node, mut startup)) = serving.await? else { return Ok(None) };
            let begun = unless_cancelled(&halted, node.start_heartbeats(&mut startup)).await;
            let is_halted = begun.is_none() || *halted.borrow();
            let address = std::mem::take(&mut startup.config.server.addr);
            // Release its references to the store before a possible shutdown.
            drop(startup);
            match begun.unwrap_or(Ok(())) {
                Ok(()) if is_halted => node.stop().await.map(|()| None),
                Ok(()) => {
                    info!(node.logger, "store serves"; "store_id" => node.store_id(),
                    "address" => address, "api" => %node.identity.api_version);
                    Ok(Some(node))
                }
                Err(error) => {
                    node.stop().await?;
                    Err(error)
                }
            }
        })
    }

    /// Steps 3 to 5.
    async fn serve(
        config: Config,
        wanted: Option<ApiVersion>,
        opened: StoreEngines,
        link: Connectivity,
        halted: &watch::Receiver<bool>,
        logger: Logger,
    ) -> Result<Option<(Node, HeartbeatDeps)>> {
        let metrics = Metrics::new(slow_log(&config.server, &logger));
        let scheduler = with_metrics(link.scheduler_client(&config)?, Arc::clone(&metrics));
        let quotas = &opened.sources.quotas;
        let fence = FenceFile::load(opened.directory.path(), scheduler.fence(), quotas, &logger);
        let (stopping, _) = watch::channel(false);
        let joining = join_cluster(&opened, &link, &scheduler, &config, wanted, &logger);
        let Some(identity) = unless_cancelled(halted, joining).await.transpose()? else {
            info!(logger, "store has stopped before it was started");
            tokio::task::block_in_place(|| opened.close())?;
            return Ok(None);
        };
        let (raftstore, reports) = RaftstoreRuntime::start(
            &opened,
            &identity,
            &scheduler,
            &config,
            stopping.subscribe(),
            &logger,
        )?;
        let engine = opened.engine;
        let log = opened.log;
        let directory = Arc::new(opened.directory);
        let version = identity.api_version;
        let limits = config.storage.raw_limits();
        let clock = raftstore.sources.clock.clone();
        let raw = Arc::new(RawStore::new(raftstore.storage.clone(), version, clock, limits));
        let monitor = DiskMonitor::new(
            directory.path(),
            DiskLimits::for_store(&config.storage),
            logger.clone(),
        );
        let clearable = SpaceReclaimer { engine: Arc::clone(&engine), log };
        let space = raftstore.disk_space.clone();
        let settings = raftstore.settings.subscribe();
        let keeping = monitor.run_store(space, settings, clearable, shutdown_signal(&stopping));
        let timestamps = RetryingTimestamps::new(Arc::clone(&scheduler), logger.clone());
        let txn = build_txn_store(&raftstore, &identity, &config, Arc::clone(&timestamps), &raw);
        let txn = Arc::new(link.attach_deadlock_reporter(txn, &scheduler, &logger));
        let owned = (Arc::clone(&engine), Arc::clone(&txn), Arc::clone(&metrics));
        let stats_source = StoreStatsSource::new(identity, owned, &raftstore, &config, &directory);
        stats_source.register_metrics(&raftstore);
        let context =
            store_context(&raftstore, &identity, &engine, &metrics, &stopping, &scheduler);
        let service = KvService::new(Arc::clone(&raw), Arc::clone(&txn), context);
        let mut node = Node {
            identity,
            engine,
            raftstore,
            raw,
            disk_monitor: tokio::spawn(keeping),
            service,
            timestamps,
            metrics,
            stopping,
            servers: Vec::new(),
            etcd: None,
            etcd_server: None,
            heartbeat: None,
            tasks: Vec::new(),
            logger,
            _directory: directory,
        };
        node.start_tasks(&link, &txn, fence);
        if let Connectivity::Network(listeners) = link {
            node.start_background(listeners.security.scopes());
            node.start_servers(&config, listeners, &stats_source);
            node.tasks.push(tokio::spawn(node.raftstore.sources.generation.clone().run()));
        }
        Ok(Some((node, HeartbeatDeps { config, scheduler, stats_source, reports: Some(reports) })))
    }

    /// Starts the tasks that collect garbage, advance resolved timestamps, poll the scheduler's time, clean up
    /// after backups, and save the fence.
    fn start_tasks(&mut self, link: &Connectivity, txn: &Arc<TxnStore>, fence_file: FenceFile) {
        let StoreIdentity { cluster_id, store_id, api_version } = self.identity;
        let scheduler = self.scheduler();
        let stores = Arc::new(GrpcTransport::new(Arc::clone(&scheduler), GrpcOptions::UNARY));
        let client = match link {
            // Locks name their keys in full, so this client reaches those of all keyspaces.
            Connectivity::Network(_) => Client::new(
                stores.clone(),
                (api_version == ApiVersion::V2).then_some(KeyspaceId::DEFAULT),
            ),
            Connectivity::InProcess(_) => {
                let services = [(store_id, self.service())].into();
                let timestamps = self.timestamps.clone();
                let scheduler = Arc::clone(&scheduler);
                InProcessTransport::open(LocalStores {
                    services,
                    scheduler,
                    timestamps,
                    dead_before: Ts::ZERO,
                })
                .1
            }
        };
        let options = Options::default().with_timeout(TXN_STATUS_TIMEOUT);
        let client = Arc::new(client.with_options(options).with_forwarding());
        if let Connectivity::Network(listeners) = link {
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
        let collector = GcTask::new(GcTaskDeps {
            scheduler,
            store_id,
            txn: Arc::clone(txn),
            storage: self.raftstore.storage.clone(),
            is_leader: leader_check(&self.raftstore),
            client,
            config: self.raftstore.settings.subscribe(),
            dropped: self.metrics.gc_dropped.clone(),
            logger: self.logger.clone(),
        });
        self.tasks = vec![
            tokio::spawn(collector.run()),
            tokio::spawn(advancer.run()),
            tokio::spawn(poll_timestamps(Arc::clone(txn))),
            tokio::spawn(release_idle_cuts(Arc::clone(&self.raw))),
            tokio::spawn(fence_file.run()),
        ];

        if let Connectivity::Network(listeners) = link {
            let scopes = listeners.security.scopes();
            let latest = self.raftstore.sources.oldest_lock.clone();
            let search = oldest_lock::run(Arc::clone(txn), scopes, latest, self.logger.clone());
            self.tasks.push(tokio::spawn(search));
        }
    }

    /// Starts checking replicas and measuring quota scopes, and has background work give way to clients.
    fn start_background(&mut self, scopes: KeyScopes) {
        let permits = self.raw.permits().clone();
        let reads = Arc::downgrade(self.raw.read_pool());
        self.raftstore.handle().snapshot_rates().set_overload_check(move || {
            permits.has_waiters() || reads.upgrade().is_some_and(|it| it.has_waiting_clients())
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
        let meter = usage::UsageMeter::new(self.engine.clone(), self.identity.api_version, scopes);
        let measuring = meter.run(
            self.raftstore.storage.clone(),
            self.raftstore.sources.quotas.clone(),
            self.logger.clone(),
        );
        self.tasks.extend([tokio::spawn(scrubber.run()), tokio::spawn(measuring)]);
    }

    /// How requests for repairs name this store.
    fn repair_identity(&self) -> Receiver {
        Receiver { cluster_id: self.identity.cluster_id, store_id: self.store_id() }
    }

    pub fn store_id(&self) -> u64 {
        self.identity.store_id.get()
    }

    pub fn storage(&self) -> &dyn Storage {
        &*self.raftstore.storage
    }

    /// Lets the store run backup jobs, with a worker that is made from its connection to the scheduler.
    pub fn enable_backup_jobs(
        &self,
        worker: fn(Arc<SchedulerClient>) -> server::kv_service::BackupWorker,
    ) {
        self.service.set_backup_worker(worker(self.scheduler()));
    }

    /// Returns the service, for callers in this process. They must drop it before the node stops.
    pub fn service(&self) -> KvService {
        self.service.clone()
    }

    pub fn scheduler(&self) -> Arc<SchedulerClient> {
        self.timestamps.scheduler()
    }

    /// Step 6. Does not wait for an unreachable scheduler: a later heartbeat registers the store.
    async fn start_heartbeats(&mut self, startup: &mut HeartbeatDeps) -> Result<()> {
        let HeartbeatDeps { config, scheduler, stats_source, reports } = startup;
        match scheduler.put_store(stats_source.registration()).await {
            Ok(()) | Err(SchedulerError::Unreachable(_)) => {}
            Err(failure) => {
                check_old_copy(&failure)?;
                return Err(Error::from(failure));
            }
        }
        let intervals = HeartbeatIntervals {
            store: milliseconds(config.server.store_heartbeat_interval_ms),
            region: milliseconds(config.server.region_heartbeat_interval_ms),
        };
        let reports = reports.take().expect("a store begins to beat once");
        let scheduler = Arc::clone(scheduler);
        let stats_source = Arc::clone(stats_source);
        let final_heartbeat = (Arc::clone(&scheduler), Arc::clone(&stats_source));
        let heartbeats =
            Heartbeats::new(scheduler, stats_source, intervals, reports, self.logger.clone());
        self.heartbeat =
            Some(HeartbeatTask { task: tokio::spawn(heartbeats.run()), final_heartbeat });
        Ok(())
    }

    /// Stops heartbeats, and sends a final one that announces the shutdown.
    async fn announce_shutdown(&mut self) {
        let Some(HeartbeatTask { task, final_heartbeat: (scheduler, stats_source) }) =
            self.heartbeat.take()
        else {
            return;
        };
        abort_and_join(task).await;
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
            self.announce_shutdown().await;
            if !self.raftstore.transport.expects_shutdown() {
                leader_transfer::transfer_leaders(&self.raftstore.handle(), &self.logger).await;
            }
            // First, because its calls need raft messages also at a follower.
            for etcd in self.etcd.iter() {
                etcd.end_streams();
            }
            if let Some(port) = self.etcd_server.take() {
                let _ = port.await;
            }
            self.expect_shutdown();
            self.stopping.send_replace(true);
            for server in self.servers {
                // A server error would already have terminated the process.
                let _ = server.await;
            }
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

/// Drops the views that a dead backup has left. Runs until the future is dropped.
async fn release_idle_cuts(raw: Arc<RawStore>) {
    loop {
        tokio::time::sleep(skerry_storage::raw::cut::IDLE_TIMEOUT / 2).await;
        raw.release_idle_cuts();
    }
}

/// Aborts a task and waits for it, so that its references to the store are dropped.
async fn abort_and_join(task: JoinHandle<()>) {
    task.abort();
    // An aborted task returns an error.
    let _ = task.await;
}

/// Inputs of the last startup step.
struct HeartbeatDeps {
    config: Config,
    scheduler: Arc<SchedulerClient>,
    stats_source: Arc<StoreStatsSource>,
    /// Taken by the heartbeats.
    reports: Option<mpsc::Receiver<RegionHeartbeatRequest>>,
}

/// Step 3.
async fn join_cluster(
    opened: &StoreEngines,
    link: &Connectivity,
    scheduler: &SchedulerClient,
    config: &Config,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<StoreIdentity> {
    let StoreEngines { directory, engine, log, sources } = opened;
    let saved =
        std::fs::read_to_string(directory.path().join(stats::SCHEDULERS_FILE)).unwrap_or_default();
    // The list begins with the configured addresses. If those have changed, it may lead to another copy of the cluster.
    let learned = saved.strip_prefix(&format!("{},", scheduler.addresses())).unwrap_or_default();
    for address in learned.split(',').filter(|address| is_address(address)) {
        scheduler.add_endpoint(address);
    }
    let identity = membership::ensure_identity(directory, scheduler, wanted, logger).await?;
    let store = stats::store_record(&identity, &config.server, directory.path());
    membership::bootstrap_cluster(&identity, &**engine, &**log, scheduler, store.clone(), logger)
        .await?;
    if let Connectivity::Network(_) = link {
        let store = metapb::Store { generation: sources.generation.get().0, ..store };
        if register_store(identity.cluster_id, store, &**engine, scheduler).await? {
            // So that a copy of the stopped store is old before this one votes.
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

/// Builds the transactional API. It shares the raw API's read pool.
fn build_txn_store(
    replicas: &RaftstoreRuntime,
    identity: &StoreIdentity,
    config: &Config,
    timestamps: Arc<RetryingTimestamps>,
    raw: &RawStore,
) -> TxnStore {
    let version = identity.api_version;
    let limits = config.storage.txn_limits();
    let reads = Arc::clone(raw.read_pool());
    let store = TxnStore::new(replicas.storage.clone(), version, limits, timestamps.clone(), reads);
    let store = store.with_deletion_log(timestamps);
    let store = store.with_resolved_ts(identity.store_id, replicas.handle().stored_replicas());
    replicas.handle().set_read_guard(store.concurrency().clone());
    store.with_safe_points(SafePoints::new(Arc::new(SystemClock)))
}

/// Returns a predicate for whether this store leads a region.
fn leader_check(replicas: &RaftstoreRuntime) -> LeaderCheck {
    let reporter = replicas.reporter.clone();
    Box::new(move |region_id| {
        reporter.store().is_some_and(|store| store.local_leader(region_id).is_some())
    })
}

fn store_context(
    replicas: &RaftstoreRuntime,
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
        storage: replicas.storage.clone(),
        receiver: Some(replicas.receiver.clone()),
        reporter: Some(replicas.reporter.clone()),
        stopping: stopping.subscribe(),
        metrics: Arc::clone(metrics),
        runtime: None,
        quotas: replicas.sources.quotas.clone(),
        fence: Arc::clone(scheduler.fence()),
    }
}

/// Returns the result of `work`, or `None` if startup is halted first.
async fn unless_cancelled<T>(
    halted: &watch::Receiver<bool>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut halted = halted.clone();
    let halt = async {
        if halted.wait_for(|halted| *halted).await.is_err() {
            // The sender is gone, so startup can no longer be halted.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = halt => None,
        done = work => Some(done),
    }
}

/// Resolves when the store stops.
fn shutdown_signal(stopping: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + 'static {
    let mut stopping = stopping.subscribe();
    async move {
        // An error means the node was dropped, which also counts as stopping.
        let _ = stopping.wait_for(|stop| *stop).await;
    }
}

fn slow_log(config: &ServerConfig, logger: &Logger) -> Option<SlowLog> {
    Some(SlowLog { threshold_ms: config.slow_request_ms.into(), logger: logger.clone() })
}

/// Counts the client's calls in `metrics`.
fn with_metrics(client: SchedulerClient, metrics: Arc<Metrics>) -> Arc<SchedulerClient> {
    Arc::new(client.with_observer(move |call, result| metrics.record_scheduler_call(call, result)))
}

fn milliseconds(count: u32) -> Duration {
    Duration::from_millis(u64::from(count))
}
