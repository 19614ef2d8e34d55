//! The servers of an embedded database: stores and a scheduler, all in this process. A single store uses no socket.
//! Several talk gRPC to each other, as in a playground, and TiKV clients can connect too.
//!
//! 1. A dedicated thread owns their runtime. It binds all ports, opens the scheduler, starts the stores
//!    ([`skerry_server::node::multi_store`]) and waits until every region has its replicas and a leader.
//!    The database is then open.
//! 2. The library calls the stores directly. Any of them may lead a region.
//! 3. On shutdown the thread stops the stores, then the scheduler, and exits.
//!
//! Ports are consecutive from `port`: the servers', the scheduler's, then each server's status port. If `port` is 0,
//! free ports are picked.
//!
//! Unlike a standalone cluster, an embedded database cannot remove servers.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use skerry_base::config::ByteSize;
use skerry_base::time::{self, Clock, ClusterClock, SystemClock};
use skerry_client::Client;
use skerry_net::Security;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::directory::MANIFEST;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::server::Scheduler;
use skerry_server::Error as ServerError;
use skerry_server::config::Config;
use skerry_server::config::address::local_dial_address;
use skerry_server::config::load::LoadedConfig;
use skerry_server::node::backups::Backups;
use skerry_server::node::in_process::{InProcessTransport, LocalStores};
use skerry_server::node::multi_store::{self, StartOptions, StoreSpec};
use skerry_server::node::{Connectivity, Listeners, Node, PortFlags, bind_scheduler, data_dir};
use skerry_server::scheduler_client::SchedulerClient;
use skerry_storage::storage::ApiVersion;
use slog::Logger;
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinError;

use super::scheduler::{
    EmbeddedScheduler, LocalTimestamps, SchedulerListener, in_process_listener, keep_saving_time,
};
use super::settings::Settings;
use super::{Error, Result, from_server_error, full_disk, no_backups};

/// The hint shown when a port is in use.
const PORT_HINT: &str = "`port` in the configuration";
/// The API version of all embedded databases.
const API_VERSION: ApiVersion = ApiVersion::V1;
/// Request threads, shared by all servers.
const WORKER_THREADS: usize = 2;
/// How long shutdown waits for leftover tasks, which no longer hold any resources.
const RUNTIME_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long startup waits for replicas and leaders. After that, replication continues in the background.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The address of a store that has no port.
const NO_ADDRESS: &str = "in-process:0";

/// A handle to the thread that runs the servers.
pub(super) struct EmbeddedCluster {
    pub(super) scheduler: Arc<SchedulerClient>,
    pub(super) transport: Arc<InProcessTransport>,
    /// Tells the thread to shut the servers down.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<skerry_server::Result<()>>,
}

/// Describes the servers to start.
pub(super) struct ClusterSpec {
    /// The configuration of each store. The first also configures the scheduler.
    pub(super) stores: Vec<Config>,
    /// The source of timestamps.
    pub(super) clock: Arc<dyn Clock>,
    /// Runs scheduled backups, if the application has supplied it.
    pub(super) backups: Option<Backups>,
    /// Whether to start even if the clock is behind the saved time.
    trust_clock: bool,
    path: PathBuf,
    logger: Logger,
}

/// Refuses a directory that has data of more than `count` servers.
fn check_server_count(path: &Path, count: u16) -> Result<()> {
    if path.join(store_name(count + 1)).exists() {
        let path = path.display();
        let message = format!(
            "{path} has the data of more than {count} servers: open it with as many as before"
        );
        return Err(Error::Open(message.into()));
    }
    Ok(())
}

/// Returns the default configuration of a store, sized for its share of the memory budget if there is one.
fn sized_config(settings: &Settings) -> Config {
    let mut config = Config::default();
    let Some(budget) = settings.memory_budget else { return config };

    let share = budget / u64::from(settings.servers);
    config.storage.memory_usage_limit = ByteSize(share);
    let mut loaded = LoadedConfig { config, ..LoadedConfig::default() };
    loaded.size_for_machine(share, time::cores() / usize::from(settings.servers));
    loaded.config
}

/// Returns the name of a store's directory. Stores are numbered from 1.
fn store_name(number: u16) -> String {
    format!("store-{number}")
}

impl EmbeddedCluster {
    /// Starts all servers and returns them with a client.
    pub(super) fn open(spec: ClusterSpec) -> Result<(EmbeddedCluster, Client)> {
        let (started, startup) = bounded(1);
        let (stop, stopped) = oneshot::channel();
        let thread = time::spawn("skerry-fleet", move || run_thread(&spec, &started, stopped));

        match startup.recv() {
            Ok(stores) => {
                let scheduler = Arc::clone(&stores.scheduler);
                let (transport, client) = InProcessTransport::open(stores);
                Ok((EmbeddedCluster { scheduler, transport, stop, thread }, client))
            }
            // The thread exited during startup; its result has the reason.
            Err(_disconnected) => Err(match thread.join() {
                Ok(Err(error)) => from_server_error(error),
                _ => Error::Open("the servers exited during startup".into()),
            }),
        }
    }

    /// Stops all servers.
    pub(super) fn stop(self) -> Result<()> {
        self.transport.close();
        // Sending fails if the thread has already exited; `join` returns the reason.
        let _ = self.stop.send(());
        match self.thread.join() {
            Ok(result) => result.map_err(from_server_error),
            Err(_) => Err(Error::Open("the server thread panicked".into())),
        }
    }
}

impl ClusterSpec {
    /// Checks the data directory, and derives the configuration of each server from `settings`.
    pub(super) fn from_settings(settings: &Settings, logger: Logger) -> Result<ClusterSpec> {
        check_server_count(&settings.path, settings.servers)?;
        data_dir::check_single_process_cluster(&settings.path, &logger)
            .map_err(from_server_error)?;

        let Settings { servers, address, port, path, .. } = settings;
        let scheduler = settings.scheduler_config();
        let address_at = |offset: u16| match port {
            _ if *servers == 1 => NO_ADDRESS.to_string(),
            0 => format!("{address}:0"),
            port => format!("{address}:{}", port + offset),
        };
        let store_config = |index: u16| {
            let mut config = sized_config(settings);
            config.security.insecure = settings.insecure;
            config.server.addr = address_at(index);
            config.server.status_addr = address_at(servers + 1 + index);
            config.server.etcd_addr = skerry_server::config::sections::OFF.to_string();
            // Reserve no space: the disk belongs to the application.
            config.storage.disk_reserve_size = ByteSize(0);
            config.storage.disk_free_min = ByteSize::mib(512);
            if *servers == 1 {
                // No other store could take over from a hung one, and there are no followers to serve stale reads. 0
                // turns off the hang check and the periodic advance of resolved timestamps.
                config.raftstore.hang_ticks_max = 0;
                config.storage.resolved_ts_interval_ms = 0;

                config.gc.poll_interval_ms = full_disk::POLL_INTERVAL_MS;
            }
            config.scheduler = SchedulerConfig { addr: address_at(*servers), ..scheduler.clone() };
            config
        };

        let stores: Vec<Config> = (0..*servers).map(store_config).collect();
        if let Some(problem) = stores.iter().flat_map(Config::problems).next() {
            return Err(Error::Open(problem.into()));
        }

        Ok(ClusterSpec {
            stores,
            clock: Arc::new(ClusterClock::new(Arc::new(SystemClock))),
            backups: None,
            trust_clock: settings.trust_clock,
            path: path.clone(),
            logger,
        })
    }
}

/// Runs the servers on a new runtime. Sends the stores to `started` once the database is open.
fn run_thread(
    spec: &ClusterSpec,
    started: &Sender<LocalStores>,
    stopped: oneshot::Receiver<()>,
) -> skerry_server::Result<()> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .thread_name("skerry-edge")
        .enable_all()
        .build()
        .map_err(|error| ServerError::Startup(format!("the runtime cannot be started: {error}")))?;

    let result = runtime.block_on(serve(spec, started, stopped));
    runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
    result
}

/// Runs the servers until `stopped`. The scheduler starts first and stops last.
async fn serve(
    spec: &ClusterSpec,
    started: &Sender<LocalStores>,
    stopped: oneshot::Receiver<()>,
) -> skerry_server::Result<()> {
    let mut config = spec.stores[0].scheduler.clone();
    let (listener, store_specs) = bind_ports(spec, &mut config).await?;
    let mut embedded_scheduler = EmbeddedScheduler::open(
        &config,
        &spec.path.join("scheduler"),
        spec.clock.clone(),
        spec.logger.clone(),
    )?;
    if !spec.trust_clock {
        embedded_scheduler.check_clock()?;
    }
    embedded_scheduler.scheduler.leader_state.save_trusted_time().await?;

    embedded_scheduler.scheduler.probe_location = match spec.backups {
        Some(backups) => Some(backups.probe_location),
        None => Some(no_backups::refuse_location),
    };
    let handle = embedded_scheduler.scheduler.clone();
    let leader_state = Arc::downgrade(&handle.leader_state);
    let has_ports = matches!(listener, SchedulerListener::Tcp(_));
    let (stop, stop_scheduler) = oneshot::channel::<()>();
    let mut scheduler = tokio::spawn(async {
        // An error means that the sender was dropped, which is also a shutdown.
        embedded_scheduler.serve(listener, async { stop_scheduler.await.unwrap_or_default() }).await
    });

    let mut nodes = Vec::new();
    let start_result = tokio::select! {
        start_result = start_stores(handle, store_specs, &mut nodes) => start_result,
        // The stores would wait forever for a scheduler that has failed. Without ports, the scheduler exits because its
        // store has failed, so the store's error is the one to report.
        result = &mut scheduler, if has_ports => {
            return scheduler_result(result).and(multi_store::stop(nodes).await);
        }
    };

    let serve_result = match start_result {
        Ok(stores) => {
            let backups = run_backups(spec, &config.addr, &leader_state, &nodes);
            let pins = stores.pins.clone();
            let collect_while_full = async {
                let Some(pins) = &pins else { return std::future::pending().await };
                full_disk::collect_while_full(&nodes[0], &leader_state, pins, &spec.logger).await
            };

            // An error on either channel means that the library dropped its end, so shut down.
            if started.send(stores).is_ok() {
                tokio::select! {
                    _ = stopped => {}
                    never = keep_saving_time(&leader_state, &spec.logger) => match never {},
                    never = collect_while_full => match never {},
                    // Only a cluster with ports can be given a backup schedule.
                    never = backups, if has_ports => match never {},
                }
            }
            Ok(())
        }
        Err(error) => Err(error),
    };

    // Stop everything even after a failure, and report the first error.
    let stop_result = multi_store::stop(nodes).await;
    let _ = stop.send(());
    serve_result.and(stop_result).and(scheduler_result(scheduler.await))
}

/// Runs the backup schedule of the scheduler that listens at `address`, for as long as it is polled.
async fn run_backups(
    spec: &ClusterSpec,
    address: &str,
    leader_state: &Weak<LeaderState>,
    nodes: &[Node],
) -> Infallible {
    let Some(backups) = spec.backups else {
        if let Some(leader_state) = leader_state.upgrade() {
            no_backups::report_schedule(&leader_state, &spec.logger).await;
        }
        return std::future::pending().await;
    };

    for node in nodes {
        node.enable_backup_jobs(backups.start_worker);
    }
    let address = local_dial_address(address);
    (backups.run_schedule)(address, leader_state.clone(), spec.logger.clone()).await
}

/// Returns the result of the scheduler's task, treating a panic as an error.
fn scheduler_result(
    result: std::result::Result<skerry_server::Result<()>, JoinError>,
) -> skerry_server::Result<()> {
    result.map_err(|error| ServerError::Startup(format!("the scheduler failed: {error}")))?
}

/// Binds the ports of the scheduler and all stores. A single store needs none: it reaches its scheduler in memory.
async fn bind_ports(
    spec: &ClusterSpec,
    scheduler: &mut SchedulerConfig,
) -> skerry_server::Result<(SchedulerListener, Vec<StoreSpec>)> {
    let store_spec = |number, config, connectivity| StoreSpec {
        config,
        directory: spec.path.join(store_name(number)),
        connectivity,
        logger: spec.logger.new(slog::o!("server" => number)),
    };
    if let [only] = &spec.stores[..] {
        let (listener, channel) = in_process_listener();
        return Ok((listener, vec![store_spec(1, only.clone(), Connectivity::InProcess(channel))]));
    }

    let listener = bind_scheduler(scheduler, PORT_HINT).await?;
    check_exposure(spec, &listener)?;

    let mut store_specs = Vec::new();
    let security = Security::default();
    for (mut config, number) in spec.stores.iter().cloned().zip(1..) {
        config.server.scheduler_addr = local_dial_address(&scheduler.addr);
        let listeners = Listeners::bind(
            &mut config,
            PortFlags { store: PORT_HINT, status: PORT_HINT },
            &security,
        )
        .await?;
        store_specs.push(store_spec(number, config, Connectivity::Network(listeners)));
    }
    Ok((SchedulerListener::Tcp(listener), store_specs))
}

/// Refuses to serve a new database to a network unless `insecure` is set. An existing one gets a warning, so that an
/// upgrade stops no application. All ports are on the host of `listener`.
pub(super) fn check_exposure(
    spec: &ClusterSpec,
    listener: &TcpListener,
) -> skerry_server::Result<()> {
    let Ok(address) = listener.local_addr() else { return Ok(()) };
    if address.ip().to_canonical().is_loopback() || spec.stores[0].security.insecure {
        return Ok(());
    }

    let warning = format!(
        "{address} is open to the network without TLS, so any machine there can read and destroy all data; listen on \
         127.0.0.1, or set `insecure: true`"
    );
    let is_new_database = !spec.path.join(data_dir::SCHEDULER_DIR).join(MANIFEST).exists();
    if is_new_database {
        return Err(ServerError::Startup(warning));
    }
    slog::warn!(spec.logger, "{warning}");
    Ok(())
}

/// Starts the stores and waits for replication. Started stores are left in `nodes`, even on an error.
async fn start_stores(
    scheduler: Scheduler,
    store_specs: Vec<StoreSpec>,
    nodes: &mut Vec<Node>,
) -> skerry_server::Result<LocalStores> {
    // Startup is never cancelled: the caller blocks until the database is open.
    let (_cancel, cancelled) = watch::channel(false);
    let options = StartOptions { api_version: Some(API_VERSION), cancelled };
    multi_store::start(multi_store::open(store_specs).await?, &options, nodes).await?;

    let client = nodes[0].scheduler();
    let replicated = async {
        while multi_store::not_ready_reason(&client, nodes, API_VERSION, nodes.len())
            .await
            .is_some()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // On a timeout, replication continues in the background and calls wait as needed.
    let _ = tokio::time::timeout(REPLICAS_TIMEOUT, replicated).await;
    scheduler.request_initial_gc()?;

    // Without ports, all earlier transactions died with their process. Clients on a network outlive a restart.
    let dead_before = if nodes.len() == 1 { scheduler.timestamp().await } else { Ts::ZERO };
    let services =
        nodes.iter().map(|node| (StoreId::new(node.store_id()), node.service())).collect();
    Ok(LocalStores {
        services,
        scheduler: client,
        timestamps: Arc::new(LocalTimestamps(scheduler)),
        dead_before,
        // The snapshots of clients on a network cannot be tracked.
        pins: (nodes.len() == 1).then(Arc::default),
    })
}
