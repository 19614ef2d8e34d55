//! Assembles a store. This is the only module that knows all its components.
//!
//! [`Node::start`] runs these steps in order, and [`Node::stop`] undoes them in reverse:
//!
//! 1. bind the ports, so that a port conflict is detected before any data is touched;
//! 2. open the data directory and the engines ([`opened`]); any error aborts startup;
//! 3. load or obtain the store's identity (`identity`), bootstrap or join the cluster
//!    (`membership`), and check that no other store uses its id (`claim`);
//! 4. start the raftstore (`replicas`) and the raw and transactional APIs;
//! 5. serve clients and the status pages (`servers`), and monitor the disk (`disk`);
//! 6. register with the scheduler and start heartbeats ([`crate::scheduler_client::heartbeats`]); clients now find the
//!    store.
//!
//! Startup can be halted while it waits for the scheduler (steps 3 and 6). It then cleans up like a normal shutdown.
//!
//! [`together`] starts several stores in one process.
//!
//! **Invariant.** A component stops only after all its users, so the engine is unreachable by the time it closes. Every
//! shutdown step is bounded, so shutdown terminates. Checked by
//! `stopping_under_load_answers_everyone_and_keeps_what_was_acknowledged` and
//! `a_server_that_stops_waits_for_seconds_for_what_does_not_end`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_base::time::SystemClock;
use skerry_client::grpc::{Grpc, GrpcOptions};
use skerry_client::{Client, Options};
use skerry_proto::metapb;
use skerry_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use skerry_proto::repairpb::Receiver;
use skerry_proto::types::{KeyspaceId, Ts};
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::DataDirectory;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_security::Scopes;
use skerry_storage::raw::RawStore;
use skerry_storage::storage::{ApiVersion, Storage};
use skerry_storage::txn::{SafePoints, TxnStore};
use slog::{Logger, info};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use self::claim::claim;
use crate::config::address::is_address;
use crate::config::{Config, ServerConfig};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::metrics::requests::SlowLog;
use crate::scheduler_client::heartbeats::{Heartbeats, Intervals, StatsSource};
use crate::scheduler_client::timestamps::{PatientTimestamps, keep_time};
use crate::scheduler_client::{Failure, SchedulerClient, check_old_copy};
use crate::server;
use crate::server::etcd::EtcdService;
use crate::server::kv_service::{KvService, StoreContext};
use crate::tasks::deadlocks;
use crate::tasks::gc::{Collector, CollectorParts, Leads};
use crate::tasks::resolved::Advancer;
use crate::tasks::scrub::Scrubber;

pub(crate) mod claim;
pub(crate) mod corruption;
pub mod data_dir;
mod disk;
mod fence_file;
mod generation;
mod hand_over;
mod identity;
pub mod in_process;
pub mod limits;
mod listeners;
pub mod member;
pub(crate) mod membership;
mod oldest_lock;
pub mod opened;
mod replicas;
mod report;
pub mod scheduler;
mod servers;
mod settings;
mod stats;
pub mod together;
mod usage;

use disk::{Clearable, DiskMonitor, Limits};
use fence_file::FenceFile;
use identity::StoreIdentity;
use in_process::{InProcess, Stores};
pub use listeners::{Listeners, PortFlags};
use opened::Opened;
use replicas::Replicas;
use stats::StoreStatsSource;

/// The version that stores report to the scheduler: the TiKV release whose protocol they speak. Clients and the real PD
/// use it to decide which features are available.
pub const PROTOCOL_VERSION: &str = "8.5.5";

/// How long shutdown waits for reads that still hold a view of the engine.
pub const VIEWS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a store tries to reach the primary key of a lock. The next request, or pass of garbage collection, goes on.
const TXN_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long shutdown waits for the scheduler to acknowledge the final heartbeat.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);

/// How a store is connected to the rest of its cluster.
pub enum Link {
    Ports(Listeners),
    /// No sockets: the store is the only one, its clients call it directly, and this channel leads to its scheduler.
    InProcess(Channel),
}

impl Link {
    fn watch_deadlocks(
        &self,
        txn: TxnStore,
        scheduler: &Arc<SchedulerClient>,
        logger: &Logger,
    ) -> TxnStore {
        match self {
            Link::Ports(_) => txn.with_deadlock_watcher(Arc::new(deadlocks::start(
                Arc::clone(scheduler),
                logger.clone(),
            ))),
            // A store finds the cycles among its own waits without a detector.
            Link::InProcess(_) => txn,
        }
    }

    fn scheduler(&self, config: &Config) -> Result<SchedulerClient> {
        Ok(match self {
            Link::Ports(ports) => {
                SchedulerClient::with(&config.server.schedulers(), ports.security.dialer())?
            }
            Link::InProcess(channel) => {
                SchedulerClient::over(vec![("this process".to_string(), channel.clone())])
            }
        })
    }
}

/// A running store.
pub struct Node {
    identity: StoreIdentity,
    engine: Arc<RocksEngine>,
    replicas: Replicas,
    raw: Arc<RawStore>,
    service: KvService,
    timestamps: Arc<PatientTimestamps>,
    metrics: Arc<Metrics>,
    /// Set to true at shutdown; both servers watch it.
    stopping: watch::Sender<bool>,
    servers: Vec<JoinHandle<()>>,
    /// `None` in a store without ports.
    etcd: Option<Arc<EtcdService>>,
    etcd_port: Option<JoinHandle<()>>,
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
    beats: JoinHandle<()>,
    /// For the final heartbeat, which announces the shutdown.
    last: (Arc<SchedulerClient>, Arc<StoreStatsSource>),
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
        opened: Opened,
        link: Link,
        halted: watch::Receiver<bool>,
        logger: Logger,
    ) -> BoxFuture<'static, Result<Option<Node>>> {
        Box::pin(async move {
            let serving = Node::serve(config, wanted, opened, link, &halted, logger);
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
        })
    }

    /// Steps 3 to 5.
    async fn serve(
        config: Config,
        wanted: Option<ApiVersion>,
        opened: Opened,
        link: Link,
        halted: &watch::Receiver<bool>,
        logger: Logger,
    ) -> Result<Option<(Node, Startup)>> {
        let metrics = Metrics::new(slow_log(&config.server, &logger));
        let scheduler = observed(link.scheduler(&config)?, Arc::clone(&metrics));
        let quotas = &opened.sources.quotas;
        let fence = FenceFile::load(opened.directory.path(), scheduler.fence(), quotas, &logger);
        let (stopping, _) = watch::channel(false);
        let joining = join(&opened, &link, &scheduler, &config, wanted, &logger);
        let Some(identity) = unless_halted(halted, joining).await.transpose()? else {
            info!(logger, "store has stopped before it was started");
            tokio::task::block_in_place(|| opened.close())?;
            return Ok(None);
        };
        let (replicas, reports) = Replicas::start(
            &opened,
            &identity,
            &scheduler,
            &config,
            stopping.subscribe(),
            &logger,
        )?;
        let (engine, log, directory) = (opened.engine, opened.log, Arc::new(opened.directory));
        let (version, limits) = (identity.api_version, config.storage.raw_limits());
        let clock = replicas.sources.clock.clone();
        let raw = Arc::new(RawStore::new(replicas.storage.clone(), version, clock, limits));
        let monitor =
            DiskMonitor::new(directory.path(), Limits::of_store(&config.storage), logger.clone());
        let clearable = Clearable { engine: Arc::clone(&engine), log };
        let (space, settings) = (replicas.space.clone(), replicas.settings.watch());
        let keeping = monitor.run_store(space, settings, clearable, shutdown_signal(&stopping));
        let timestamps = PatientTimestamps::new(Arc::clone(&scheduler), logger.clone());
        let txn = transactions(&replicas, &identity, &config, Arc::clone(&timestamps), &raw);
        let txn = Arc::new(link.watch_deadlocks(txn, &scheduler, &logger));
        let owned = (Arc::clone(&engine), Arc::clone(&txn), Arc::clone(&metrics));
        let stats_source = StoreStatsSource::new(identity, owned, &replicas, &config, &directory);
        stats_source.export(&replicas);
        let context = store_context(&replicas, &identity, &engine, &metrics, &stopping, &scheduler);
        let service = KvService::new(Arc::clone(&raw), Arc::clone(&txn), context);
        let mut node = Node {
            identity,
            engine,
            replicas,
            raw,
            disk_monitor: tokio::spawn(keeping),
            service,
            timestamps,
            metrics,
            stopping,
            servers: Vec::new(),
            etcd: None,
            etcd_port: None,
            heartbeat: None,
            tasks: Vec::new(),
            logger,
            _directory: directory,
        };
        node.start_tasks(&link, &txn, fence);
        if let Link::Ports(listeners) = link {
            node.start_background(listeners.security.scopes());
            node.start_servers(&config, listeners, &stats_source);
            node.tasks.push(tokio::spawn(node.replicas.sources.generation.clone().run()));
        }
        Ok(Some((node, Startup { config, scheduler, stats_source, reports: Some(reports) })))
    }

    /// Starts the tasks that collect garbage, advance resolved timestamps, poll the scheduler's time, clean up
    /// after backups, and save the fence.
    fn start_tasks(&mut self, link: &Link, txn: &Arc<TxnStore>, fence_file: FenceFile) {
        let StoreIdentity { cluster_id, store_id, api_version } = self.identity;
        let scheduler = self.scheduler();
        let stores = Arc::new(Grpc::new(Arc::clone(&scheduler), GrpcOptions::CALLS));
        let client = match link {
            // Locks name their keys in full, so this client reaches those of all keyspaces.
            Link::Ports(_) => Client::new(
                stores.clone(),
                (api_version == ApiVersion::V2).then_some(KeyspaceId::DEFAULT),
            ),
            Link::InProcess(_) => {
                let (services, timestamps) =
                    ([(store_id, self.service())].into(), self.timestamps.clone());
                let scheduler = Arc::clone(&scheduler);
                InProcess::open(Stores { services, scheduler, timestamps, dead_before: Ts::ZERO }).1
            }
        };
        let options = Options { timeout: TXN_STATUS_TIMEOUT, ..Options::default() };
        let client = Arc::new(client.with_options(options).with_forwarding());
        if let Link::Ports(listeners) = link {
            txn.set_status_client(client.clone());
            self.service().set_client(&client);
            txn.set_limited_clients(listeners.security.scopes());
        }
        let advancer = Advancer {
            cluster_id,
            store_id,
            txn: Arc::clone(txn),
            stores,
            scheduler: Arc::clone(&scheduler),
            config: self.replicas.settings.watch(),
            logger: self.logger.clone(),
        };
        let collector = Collector::new(CollectorParts {
            scheduler,
            store_id,
            txn: Arc::clone(txn),
            storage: self.replicas.storage.clone(),
            leads: leads(&self.replicas),
            client,
            config: self.replicas.settings.watch(),
            dropped: self.metrics.gc_dropped.clone(),
            logger: self.logger.clone(),
        });
        self.tasks = vec![
            tokio::spawn(collector.run()),
            tokio::spawn(advancer.run()),
            tokio::spawn(keep_time(Arc::clone(txn))),
            tokio::spawn(release_idle_cuts(Arc::clone(&self.raw))),
            tokio::spawn(fence_file.run()),
        ];

        if let Link::Ports(listeners) = link {
            let scopes = listeners.security.scopes();
            let latest = self.replicas.sources.oldest_lock.clone();
            let search = oldest_lock::run(Arc::clone(txn), scopes, latest, self.logger.clone());
            self.tasks.push(tokio::spawn(search));
        }
    }

    /// Starts checking replicas and measuring tenants, and has background work give way to clients.
    fn start_background(&mut self, scopes: Scopes) {
        let (permits, reads) = (self.raw.permits().clone(), Arc::downgrade(self.raw.read_pool()));
        self.replicas.handle().snapshot_rates().watch_load(move || {
            permits.has_waiters() || reads.upgrade().is_some_and(|it| it.has_waiting_clients())
        });
        let scrubber = Scrubber {
            own: self.receiver(),
            clock: self.replicas.sources.clock.clone(),
            inconsistent: self.replicas.sources.inconsistent.clone(),
            store: self.replicas.handle(),
            scheduler: self.scheduler(),
            config: self.replicas.settings.watch(),
            logger: self.logger.clone(),
        };
        let meter = usage::Meter::new(self.engine.clone(), self.identity.api_version, scopes);
        let measuring = meter.run(
            self.replicas.storage.clone(),
            self.replicas.sources.quotas.clone(),
            self.logger.clone(),
        );
        self.tasks.extend([tokio::spawn(scrubber.run()), tokio::spawn(measuring)]);
    }

    /// How requests for repairs name this store.
    fn receiver(&self) -> Receiver {
        Receiver { cluster_id: self.identity.cluster_id, store_id: self.store_id() }
    }

    pub fn store_id(&self) -> u64 {
        self.identity.store_id.get()
    }

    pub fn storage(&self) -> &dyn Storage {
        &*self.replicas.storage
    }

    /// Lets the store run backup jobs, with a worker that is made from its connection to the scheduler.
    pub fn run_backup_jobs(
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
    async fn start_heartbeats(&mut self, startup: &mut Startup) -> Result<()> {
        let Startup { config, scheduler, stats_source, reports } = startup;
        match scheduler.put_store(stats_source.registration()).await {
            Ok(()) | Err(Failure::Unreachable(_)) => {}
            Err(failure) => {
                check_old_copy(&failure)?;
                return Err(Error::from(failure));
            }
        }
        let intervals = Intervals {
            store: milliseconds(config.server.store_heartbeat_interval_ms),
            region: milliseconds(config.server.region_heartbeat_interval_ms),
        };
        let reports = reports.take().expect("a store begins to beat once");
        let (scheduler, stats_source) = (Arc::clone(scheduler), Arc::clone(stats_source));
        let last = (Arc::clone(&scheduler), Arc::clone(&stats_source));
        let heartbeats =
            Heartbeats::new(scheduler, stats_source, intervals, reports, self.logger.clone());
        self.heartbeat = Some(HeartbeatTask { beats: tokio::spawn(heartbeats.run()), last });
        Ok(())
    }

    /// Stops heartbeats, and sends a final one that announces the shutdown.
    async fn announce_shutdown(&mut self) {
        let Some(HeartbeatTask { beats, last: (scheduler, stats_source) }) = self.heartbeat.take()
        else {
            return;
        };
        abort_and_join(beats).await;
        let stats = StoreStats { is_stopping: true, ..stats_source.store_stats() };
        // If this fails, the scheduler notices the missing heartbeats.
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, scheduler.store_heartbeat(stats)).await;
    }

    /// Announces that the other stores and then this one are about to stop, so lost connections are expected.
    pub(crate) fn expect_shutdown(&self) {
        self.replicas.transport.expect_shutdown();
    }

    /// Stops the store after finishing accepted requests. If other stores keep running, transfers leadership to them
    /// first.
    pub fn stop(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.announce_shutdown().await;
            if !self.replicas.transport.expects_shutdown() {
                hand_over::hand_over(&self.replicas.handle(), &self.logger).await;
            }
            // First, because its calls need raft messages also at a follower.
            self.etcd.iter().for_each(|etcd| etcd.end_streams());
            if let Some(port) = self.etcd_port.take() {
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
            self.metrics.forget_sources();
            // Joining threads and writing files blocks, and nothing else is left to run here.
            tokio::task::block_in_place(|| {
                self.raw.stop();
                self.replicas.stop();
                self.engine.close(VIEWS_TIMEOUT)
            })?;
            info!(self.logger, "store has stopped"; "store_id" => self.identity.store_id.get());
            Ok(())
        })
    }
}

/// Drops the views that a dead backup has left. Runs until the future is dropped.
async fn release_idle_cuts(raw: Arc<RawStore>) {
    loop {
        tokio::time::sleep(skerry_storage::raw::cut::IDLE_MAX / 2).await;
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
struct Startup {
    config: Config,
    scheduler: Arc<SchedulerClient>,
    stats_source: Arc<StoreStatsSource>,
    /// Taken by the heartbeats.
    reports: Option<mpsc::Receiver<RegionHeartbeatRequest>>,
}

/// Step 3.
async fn join(
    opened: &Opened,
    link: &Link,
    scheduler: &SchedulerClient,
    config: &Config,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<StoreIdentity> {
    let Opened { directory, engine, log, sources } = opened;
    let saved =
        std::fs::read_to_string(directory.path().join(stats::SCHEDULERS_FILE)).unwrap_or_default();
    // The list begins with the configured addresses. If those have changed, it may lead to another copy of the cluster.
    let learned = saved.strip_prefix(&format!("{},", scheduler.addresses())).unwrap_or_default();
    for address in learned.split(',').filter(|address| is_address(address)) {
        scheduler.learn(address);
    }
    let identity = membership::establish(directory, scheduler, wanted, logger).await?;
    let store = stats::store_record(&identity, &config.server, directory.path());
    membership::found(&identity, &**engine, &**log, scheduler, store.clone(), logger).await?;
    if let Link::Ports(_) = link {
        let store = metapb::Store { generation: sources.generation.get().0, ..store };
        if claim(identity.cluster_id, store, &**engine, scheduler).await? {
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
fn transactions(
    replicas: &Replicas,
    identity: &StoreIdentity,
    config: &Config,
    timestamps: Arc<PatientTimestamps>,
    raw: &RawStore,
) -> TxnStore {
    let (version, limits) = (identity.api_version, config.storage.txn_limits());
    let reads = Arc::clone(raw.read_pool());
    let store = TxnStore::new(replicas.storage.clone(), version, limits, timestamps.clone(), reads);
    let store = store.with_deletion_log(timestamps);
    let store = store.with_resolved_ts(identity.store_id, replicas.handle().stored());
    replicas.handle().guard_reads(store.concurrency().clone());
    store.with_safe_points(SafePoints::new(Arc::new(SystemClock)))
}

/// Returns a predicate for whether this store leads a region.
fn leads(replicas: &Replicas) -> Leads {
    let reporter = replicas.reporter.clone();
    Box::new(move |region_id| reporter.store().is_some_and(|store| store.led(region_id).is_some()))
}

fn store_context(
    replicas: &Replicas,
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
        timer: None,
        quotas: replicas.sources.quotas.clone(),
        fence: Arc::clone(scheduler.fence()),
    }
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
fn observed(client: SchedulerClient, metrics: Arc<Metrics>) -> Arc<SchedulerClient> {
    Arc::new(client.observed(move |call, result| metrics.scheduler_exchange(call, result)))
}

fn milliseconds(count: u32) -> Duration {
    Duration::from_millis(u64::from(count))
}
