//! Assembles a store. This is the only module that knows all its components.
//!
//! [`Node::start`] runs these steps in order, and [`Node::stop`] undoes them in reverse:
//!
//! 1. bind the ports, so that a port conflict is detected before any data is touched;
//! 2. open the data directory and the engines ([`opened`]); any error aborts startup;
//! 3. load or obtain the store's identity ([`identity`]); a replicated store also bootstraps or joins its cluster
//!    ([`membership`]) and checks that no other store uses its id ([`claim`]);
//! 4. start the storage backend ([`core`]) and the raw and transactional APIs;
//! 5. serve clients and the status pages, and monitor the disk ([`disk`]);
//! 6. register with the scheduler and start heartbeats ([`crate::net::heartbeats`]); clients now find the store.
//!
//! Startup can be halted while it waits for the scheduler (steps 3 and 6). It then cleans up like a normal shutdown.
//!
//! [`together`] starts several stores in one process.
//!
//! **Invariant.** A component stops only after all its users, so the engine is unreachable by the time it closes. Every
//! shutdown step is bounded, so shutdown terminates.

use std::sync::Arc;
use std::time::Duration;

use skerry_client::grpc::{Grpc, Transport};
use skerry_client::{Client, Options};
use skerry_proto::metapb;
use skerry_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use skerry_proto::types::KeyspaceId;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::DataDirectory;
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::time::{self, SystemClock};
use slog::{Logger, info, warn};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::config::{Config, ServerConfig};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::net::claim::claim;
use crate::net::collector::{Collector, CollectorParts, Leads};
use crate::net::deadlocks;
use crate::net::heartbeats::{Heartbeats, Intervals, Registration, Vitals, register};
use crate::net::resolved::Advancer;
use crate::net::scheduler_client::{Failure, SchedulerClient};
use crate::net::timestamps::{PatientTimestamps, keep_time};
use crate::raw::RawStore;
use crate::server::deadlocks::{DeadlockService, IsDetector};
use crate::server::kv_service::{KvService, StoreContext};
use crate::server::{self, status};
use crate::storage::ApiVersion;
use crate::txn::SafePoints;
use crate::txn::TxnStore;
use crate::txn::deadlock_reporter::DeadlockReporter;

mod core;
mod disk;
mod hand_over;
pub(crate) mod identity;
pub mod limits;
pub(crate) mod membership;
pub mod opened;
pub mod scheduler;
pub mod together;
mod vitals;

use core::{Core, Engines};
use disk::{Clearable, DiskMonitor, Limits};
use identity::StoreIdentity;
use opened::Opened;
use vitals::StoreVitals;

/// The version that stores report to the scheduler: the TiKV release whose protocol they speak. Clients and the real PD
/// use it to decide which features are available.
pub const PROTOCOL_VERSION: &str = "8.5.5";

/// How long shutdown waits for reads that still hold a view of the engine.
pub const VIEWS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long garbage collection tries to reach a primary key. The next pass tries again.
const TXN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long shutdown waits for the scheduler to acknowledge the final heartbeat.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);

/// How long startup waits for the scheduler to learn of the regions.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The poll interval during that wait.
const KNOWN_PAUSE: Duration = Duration::from_millis(10);

/// Ports of a store, bound and not yet served.
pub struct Listeners {
    /// For clients.
    pub store: TcpListener,
    /// For the status pages.
    pub status: TcpListener,
}

/// The names of the port flags, for error messages. They differ between commands.
#[derive(Clone, Copy, Debug)]
pub struct PortFlags {
    pub store: &'static str,
    pub status: &'static str,
}

impl Listeners {
    /// Binds the configured addresses, and replaces port 0 in `config` with the assigned port.
    pub async fn bind(config: &mut Config, flags: PortFlags) -> Result<Listeners> {
        let ServerConfig { addr, advertise_addr, status_addr, .. } = &mut config.server;
        let store = server::listen(addr, flags.store).await?;
        server::settle_port(advertise_addr, &store)?;
        let status = server::listen(status_addr, flags.status).await?;
        Ok(Listeners { store, status })
    }
}

/// Whether the store's regions are replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Standalone,
    Replicated,
}

/// A running store.
pub struct Node {
    identity: StoreIdentity,
    engine: Arc<RocksEngine>,
    core: Core,
    raw: Arc<RawStore>,
    service: KvService,
    timestamps: Arc<PatientTimestamps>,
    metrics: Arc<Metrics>,
    /// Set to true at shutdown; both servers watch it.
    stopping: watch::Sender<bool>,
    servers: Vec<JoinHandle<()>>,
    /// Set once the store is registered.
    heartbeat: Option<HeartbeatTask>,
    /// Background tasks for transactions. They run until aborted.
    tasks: [JoinHandle<()>; 3],
    /// Monitors the disk. Exits on its own at shutdown.
    disk_monitor: JoinHandle<()>,
    logger: Logger,
    /// Dropped last: the directory lock must outlive all writers.
    _directory: DataDirectory,
}

/// The running heartbeat task.
struct HeartbeatTask {
    beats: JoinHandle<()>,
    /// For the final heartbeat, which announces the shutdown.
    last: (Arc<SchedulerClient>, Arc<StoreVitals>),
}

impl Node {
    /// Starts a store on the opened engines. On return, it serves clients and the scheduler knows of it. `wanted` is
    /// the API version the operator asked for; an existing store keeps its own. If `halted` becomes true during
    /// startup, stops the store again and returns `None`.
    pub async fn start(
        config: Config,
        wanted: Option<ApiVersion>,
        opened: Opened,
        listeners: Listeners,
        halted: watch::Receiver<bool>,
        logger: Logger,
    ) -> Result<Option<Node>> {
        let serving = Node::serve(config, wanted, opened, listeners, &halted, logger);
        let Some((mut node, mut startup)) = serving.await? else { return Ok(None) };
        let begun = unless_halted(&halted, node.start_heartbeats(&mut startup)).await;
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
    }

    /// Steps 3 to 5.
    async fn serve(
        mut config: Config,
        wanted: Option<ApiVersion>,
        opened: Opened,
        listeners: Listeners,
        halted: &watch::Receiver<bool>,
        logger: Logger,
    ) -> Result<Option<(Node, Startup)>> {
        let metrics = Metrics::new();
        let scheduler = scheduler_client(&config, Arc::clone(&metrics))?;
        let (stopping, _) = watch::channel(false);
        let parts =
            Parts { opened: &opened, scheduler: &scheduler, stopping: stopping.subscribe() };
        let started = unless_halted(halted, async {
            match &opened.log {
                None => start_standalone(parts, &config, wanted, &logger).await,
                Some(log) => start_replicas(parts, log, &config, wanted, &logger).await,
            }
        });
        let Some(started) = started.await else {
            info!(logger, "store has stopped before it was started");
            tokio::task::block_in_place(|| opened.close())?;
            return Ok(None);
        };
        let (identity, core, reports) = started?;
        let Opened { engine, log, directory } = opened;
        config.storage.api_version = identity.api_version.number();
        let (version, limits) = (identity.api_version, config.storage.raw_limits());
        let raw = Arc::new(RawStore::new(core.storage(), version, Arc::new(SystemClock), limits));
        metrics.add_source(vitals::readings(Arc::clone(&engine), &core, directory.path()));
        let monitor =
            DiskMonitor::new(directory.path(), Limits::of_store(&config.storage), logger.clone());
        let clearable = Clearable { engine: Arc::clone(&engine), log };
        let keeping = monitor.run_store(core.room(), clearable, shutdown_signal(&stopping));
        let timestamps = PatientTimestamps::new(Arc::clone(&scheduler), logger.clone());
        let detecting = deadlocks::start(Arc::clone(&scheduler), logger.clone());
        let deps = (Arc::clone(&timestamps), detecting);
        let txn = transactions(&core, &identity, &config, deps, &raw);
        let owned = (Arc::clone(&engine), Arc::clone(&txn));
        let vitals = StoreVitals::new(identity, owned, &core, &config, directory.path());
        let tasks = start_tasks(&core, &identity, &config, &scheduler, &txn, &logger);
        let pages = pages(&config, &vitals, &metrics);
        let context = store_context(&core, &identity, &engine, &metrics, &stopping, &config);
        let service = KvService::new(Arc::clone(&raw), Arc::clone(&txn), context);
        let both =
            (service.clone(), DeadlockService::new(is_detector(&core), stopping.subscribe()));
        let servers = vec![
            spawn_server(serve_clients(&config, listeners.store, both, &metrics, &stopping)),
            spawn_server(status::serve(listeners.status, pages, shutdown_signal(&stopping))),
        ];
        let node = Node {
            identity,
            engine,
            core,
            raw,
            disk_monitor: tokio::spawn(keeping),
            service,
            timestamps,
            metrics,
            stopping,
            servers,
            heartbeat: None,
            tasks,
            logger,
            _directory: directory,
        };
        Ok(Some((node, Startup { config, scheduler, vitals, reports: Some(reports) })))
    }

    pub fn store_id(&self) -> u64 {
        self.identity.store_id.get()
    }

    /// Returns the service, for callers in this process. They must drop it before the node stops.
    pub(crate) fn service(&self) -> KvService {
        self.service.clone()
    }

    /// The timestamp source. Must be dropped before the node stops.
    pub(crate) fn timestamps(&self) -> Arc<PatientTimestamps> {
        Arc::clone(&self.timestamps)
    }

    /// Step 6: registers, starts heartbeats, and waits until the scheduler routes clients here. Does not wait for an
    /// unreachable scheduler: a later heartbeat registers the store.
    async fn start_heartbeats(&mut self, startup: &mut Startup) -> Result<()> {
        let Startup { config, scheduler, vitals, reports } = startup;
        let registration = vitals.registration();
        let regions = match &registration {
            Registration::Alone(_, regions) => regions.clone(),
            // Leadership depends on other stores. A caller that needs leaders must poll the scheduler itself.
            Registration::Member(_) => Vec::new(),
        };
        let registered = match register(scheduler, registration).await {
            Ok(()) => true,
            Err(Failure::Unreachable(_)) => false,
            Err(failure) => return Err(Error::from(failure)),
        };
        let intervals = Intervals {
            store: milliseconds(config.server.store_heartbeat_interval_ms),
            region: milliseconds(config.server.region_heartbeat_interval_ms),
        };
        let reports = reports.take().expect("a store begins to beat once");
        let (scheduler, vitals) = (Arc::clone(scheduler), Arc::clone(vitals));
        let known = Arc::clone(&scheduler);
        let last = (Arc::clone(&scheduler), Arc::clone(&vitals));
        let heartbeats =
            Heartbeats::new(scheduler, vitals, intervals, reports, self.logger.clone());
        self.heartbeat = Some(HeartbeatTask { beats: tokio::spawn(heartbeats.run()), last });
        let known = tokio::time::timeout(KNOWN_TIMEOUT, until_known(&known, &regions));
        if registered && known.await.is_err() {
            warn!(self.logger, "the scheduler has not confirmed all regions yet");
        }
        Ok(())
    }

    /// Stops heartbeats, and sends a final one that announces the shutdown.
    async fn announce_shutdown(&mut self) {
        let Some(HeartbeatTask { beats, last: (scheduler, vitals) }) = self.heartbeat.take() else {
            return;
        };
        abort_and_join(beats).await;
        let stats = StoreStats { is_stopping: true, ..vitals.store_stats() };
        // If this fails, the scheduler notices the missing heartbeats.
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, scheduler.store_heartbeat(stats)).await;
    }

    /// Announces that the other stores and then this one are about to stop, so lost connections are expected.
    pub(crate) fn expect_shutdown(&self) {
        self.core.expect_shutdown();
    }

    /// Stops the store after finishing accepted requests. If other stores keep running, transfers leadership to them
    /// first.
    pub async fn stop(mut self) -> Result<()> {
        self.announce_shutdown().await;
        self.core.hand_over(&self.logger).await;
        self.expect_shutdown();
        self.stopping.send_replace(true);
        for server in self.servers {
            // A server error would already have terminated the process.
            let _ = server.await;
        }
        for task in self.tasks {
            abort_and_join(task).await;
        }
        // The monitor releases the engines after at most one more reclaim step.
        let _ = self.disk_monitor.await;
        drop(self.service);
        // The metric sources hold components that are about to close.
        self.metrics.forget_sources();
        // Joining threads and writing files blocks, and nothing else is left to run here.
        tokio::task::block_in_place(|| {
            self.raw.stop();
            self.core.stop();
            self.engine.close(VIEWS_TIMEOUT)
        })?;
        info!(self.logger, "store has stopped"; "store_id" => self.identity.store_id.get());
        Ok(())
    }
}

/// Aborts a task and waits for it, so that its references to the store are dropped.
async fn abort_and_join(task: JoinHandle<()>) {
    task.abort();
    // An aborted task returns an error.
    let _ = task.await;
}

/// Inputs of the last startup step.
struct Startup {
    config: Config,
    scheduler: Arc<SchedulerClient>,
    vitals: Arc<StoreVitals>,
    /// Taken by the heartbeats.
    reports: Option<mpsc::Receiver<RegionHeartbeatRequest>>,
}

/// Startup inputs common to both modes.
struct Parts<'a> {
    opened: &'a Opened,
    scheduler: &'a Arc<SchedulerClient>,
    stopping: watch::Receiver<bool>,
}

/// The store's identity, its storage backend, and the receiver of its replicas' heartbeats.
type Started = (StoreIdentity, Core, mpsc::Receiver<RegionHeartbeatRequest>);

async fn start_standalone(
    parts: Parts<'_>,
    config: &Config,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<Started> {
    let Parts { opened: Opened { directory, engine, .. }, scheduler, .. } = parts;
    let (identity, regions) =
        identity::establish(directory, &**engine, scheduler, wanted, logger).await?;
    let engine = Arc::clone(engine) as Arc<dyn Engine>;
    // A standalone store has no replica reports, so the sender is dropped.
    let (_, reports) = mpsc::channel(1);
    Ok((identity, Core::standalone(engine, &identity, regions, config), reports))
}

async fn start_replicas(
    parts: Parts<'_>,
    log: &Arc<dyn LogEngine>,
    config: &Config,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<Started> {
    let Parts { opened: Opened { directory, engine, .. }, scheduler, stopping } = parts;
    let identity = membership::establish(directory, scheduler, wanted, logger).await?;
    let path = directory.path();
    let store = vitals::store_record(&identity, &config.server, path, Mode::Replicated);
    membership::found(&identity, &**engine, &**log, scheduler, store.clone(), logger).await?;
    claim(identity.cluster_id, store, scheduler).await?;
    let engines = Engines {
        data: Arc::clone(engine) as Arc<dyn Engine>,
        log: Arc::clone(log),
        snapshots: &path.join("snapshots"),
    };
    let (core, reports) =
        Core::replicated(engines, &identity, scheduler, config, stopping, logger)?;
    Ok((identity, core, reports))
}

/// Builds the transactional API. It shares the raw API's read pool.
fn transactions(
    core: &Core,
    identity: &StoreIdentity,
    config: &Config,
    (timestamps, detecting): (Arc<PatientTimestamps>, DeadlockReporter),
    raw: &RawStore,
) -> Arc<TxnStore> {
    let (version, limits) = (identity.api_version, config.storage.txn_limits());
    let reads = Arc::clone(raw.read_pool());
    let store = TxnStore::new(core.storage(), version, limits, timestamps, reads);
    let store = store.with_resolved_ts(identity.store_id, core.stored());
    core.guard_reads(store.concurrency().clone());
    let safe_points = SafePoints::new(Arc::new(SystemClock));
    Arc::new(store.with_safe_points(safe_points).with_deadlock_watcher(Arc::new(detecting)))
}

/// Returns a predicate for whether this store leads a region.
fn leads(core: &Core) -> Leads {
    let reporter = core.reporter();
    Box::new(move |region_id| match &reporter {
        Some(reporter) => reporter.store().is_some_and(|store| store.led(region_id).is_some()),
        // A standalone store leads all its regions.
        None => true,
    })
}

fn store_context(
    core: &Core,
    identity: &StoreIdentity,
    engine: &Arc<RocksEngine>,
    metrics: &Arc<Metrics>,
    stopping: &watch::Sender<bool>,
    config: &Config,
) -> StoreContext {
    StoreContext {
        cluster_id: identity.cluster_id,
        store_id: identity.store_id,
        engine: Arc::clone(engine) as Arc<dyn Engine>,
        storage: core.storage(),
        inlet: core.inlet(),
        reporter: core.reporter(),
        stopping: stopping.subscribe(),
        metrics: Arc::clone(metrics),
        command_bytes_max: config.server.requests_in_flight_size_max.length(),
        timer: None,
    }
}

/// Returns a predicate for whether this store is the deadlock detector, that is, leads the first region.
fn is_detector(core: &Core) -> IsDetector {
    let (storage, leads) = (core.storage(), leads(core));
    Arc::new(move || {
        let first = storage.regions().into_iter().find(|region| region.start_key.is_empty());
        first.is_some_and(|region| leads(region.region_id()))
    })
}

/// Starts the tasks that collect garbage, advance resolved timestamps, and poll the scheduler's time.
fn start_tasks(
    core: &Core,
    identity: &StoreIdentity,
    config: &Config,
    scheduler: &Arc<SchedulerClient>,
    txn: &Arc<TxnStore>,
    logger: &Logger,
) -> [JoinHandle<()>; 3] {
    let stores = Arc::new(Grpc::new(Arc::clone(scheduler), Transport::CALLS));
    // Locks name their keys in full, so this client reaches those of all keyspaces.
    let keyspace = (identity.api_version == ApiVersion::V2).then_some(KeyspaceId::DEFAULT);
    let options = Options { timeout: TXN_STATUS_TIMEOUT, ..Options::default() };
    let client = Arc::new(Client::new(stores.clone(), keyspace).with_options(options));
    let advancer = Advancer {
        cluster_id: identity.cluster_id,
        store_id: identity.store_id,
        txn: Arc::clone(txn),
        stores,
        scheduler: Arc::clone(scheduler),
        interval: Duration::from_millis(config.storage.resolved_ts_interval_ms.into()),
        logger: logger.clone(),
    };
    let collector = Collector::new(CollectorParts {
        scheduler: Arc::clone(scheduler),
        store_id: identity.store_id,
        txn: Arc::clone(txn),
        storage: core.storage(),
        leads: leads(core),
        client,
        config: config.gc.clone(),
        logger: logger.clone(),
    });
    [
        tokio::spawn(collector.run()),
        tokio::spawn(advancer.run()),
        tokio::spawn(keep_time(Arc::clone(txn))),
    ]
}

/// Returns the result of `work`, or `None` if startup is halted first.
async fn unless_halted<T>(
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

/// Waits until the scheduler names a leader for every region.
async fn until_known(scheduler: &SchedulerClient, regions: &[metapb::Region]) {
    for region in regions {
        loop {
            let answer = scheduler.region_by_id(region.id).await;
            if answer.is_ok_and(|answer| answer.leader.is_some()) {
                break;
            }
            tokio::time::sleep(KNOWN_PAUSE).await;
        }
    }
}

fn serve_clients(
    config: &Config,
    listener: TcpListener,
    service: (KvService, DeadlockService),
    metrics: &Arc<Metrics>,
    stopping: &watch::Sender<bool>,
) -> impl Future<Output = Result<()>> + Send + 'static {
    let config = config.server.clone();
    let (metrics, stop) = (Arc::clone(metrics), shutdown_signal(stopping));
    let (service, deadlocks) = service;
    async move { server::serve(listener, service, deadlocks, &config, metrics, stop).await }
}

/// Resolves when the store stops.
fn shutdown_signal(stopping: &watch::Sender<bool>) -> impl Future<Output = ()> + Send + 'static {
    let mut stopping = stopping.subscribe();
    async move {
        // An error means the node was dropped, which also counts as stopping.
        let _ = stopping.wait_for(|stop| *stop).await;
    }
}

/// A server failure terminates the process: an unreachable store must not look alive.
fn spawn_server(serving: impl Future<Output = Result<()>> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(async move {
        if let Err(error) = serving.await {
            time::fatal(&error.to_string());
        }
    })
}

fn pages(config: &Config, vitals: &Arc<StoreVitals>, metrics: &Arc<Metrics>) -> status::Pages {
    let vitals = Arc::clone(vitals);
    status::Pages {
        metrics: Arc::clone(metrics),
        status: Arc::new(move || vitals.status()),
        config: Arc::new(status::config_page(config)),
    }
}

fn scheduler_client(config: &Config, metrics: Arc<Metrics>) -> Result<Arc<SchedulerClient>> {
    let client = SchedulerClient::new(&config.server.schedulers())?;
    Ok(Arc::new(client.observed(move |call, result| metrics.scheduler_exchange(call, result))))
}

fn milliseconds(count: u32) -> Duration {
    Duration::from_millis(u64::from(count))
}
