//! The servers of an embedded database: stores and a scheduler, all in this process. A single store uses no socket.
//! Several talk gRPC to each other, as in a playground, and TiKV clients can connect too.
//!
//! 1. A dedicated thread owns their runtime. It binds all ports, opens the scheduler, starts the stores
//!    ([`skerry_server::node::multi_store`]) and waits until every region has its replicas and a leader. The database is
//!    then open.
//! 2. The library calls the stores directly. Any of them may lead a region.
//! 3. On shutdown the thread stops the stores, then the scheduler, and exits.
//!
//! Ports are consecutive from `port`: the servers', the scheduler's, then each server's status port. If `port` is 0,
//! free ports are picked.
//!
//! What it does not do: remove servers, as a real cluster can.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use skerry_admin::service::BackupService;
use skerry_base::config::ByteSize;
use skerry_base::time::{self, Clock, ClusterClock, SystemClock};
use skerry_client::Client;
use skerry_net::{Dialer, Security};
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::directory::MANIFEST;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::server::Scheduler;
use skerry_server::Error as ServerError;
use skerry_server::config::Config;
use skerry_server::config::address::local_dial_address;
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
use super::{Error, Result, from_server_error};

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
    stop: oneshot::Sender<()>,
    thread: JoinHandle<skerry_server::Result<()>>,
}

/// Describes the servers to start.
pub(super) struct ClusterSpec {
    /// One per store; the first also configures the scheduler.
    pub(super) stores: Vec<Config>,
    /// The source of timestamps.
    pub(super) clock: Arc<dyn Clock>,
    trust_clock: bool,
    path: PathBuf,
    logger: Logger,
}

/// Refuses a directory that has data of more than `count` servers.
fn check_server_count(path: &Path, count: u16) -> Result<()> {
    if path.join(store_name(count + 1)).exists() {
        let path = path.display();
        return Err(Error::Open(
            format!(
                "{path} has the data of more than {count} servers: open it with as many as before"
            )
            .into(),
        ));
    }
    Ok(())
}

fn store_name(number: u16) -> String {
    format!("store-{number}")
}

impl EmbeddedCluster {
    /// Starts all servers and returns them with a client.
    pub(super) fn open(plan: ClusterSpec) -> Result<(EmbeddedCluster, Client)> {
        let (started, running) = bounded(1);
        let (stop, stopped) = oneshot::channel();
        let thread = time::spawn("skerry-fleet", move || run_thread(&plan, &started, stopped));
        match running.recv() {
            Ok(stores) => {
                let scheduler = Arc::clone(&stores.scheduler);
                let (transport, client) = InProcessTransport::open(stores);
                Ok((EmbeddedCluster { scheduler, transport, stop, thread }, client))
            }
            // The thread exited during startup; its result has the reason.
            Err(_ended) => Err(match thread.join() {
                Ok(Err(error)) => from_server_error(error),
                _ => Error::Open("the servers ended while they were started".into()),
            }),
        }
    }

    /// Stops all servers.
    pub(super) fn stop(self) -> Result<()> {
        self.transport.close();
        // Sending fails if the thread has already exited; `join` returns the reason.
        let _ = self.stop.send(());
        match self.thread.join() {
            Ok(ended) => ended.map_err(from_server_error),
            Err(_) => Err(Error::Open("the servers ended by a panic".into())),
        }
    }
}

impl ClusterSpec {
    pub(super) fn from_settings(settings: &Settings, logger: Logger) -> Result<ClusterSpec> {
        check_server_count(&settings.path, settings.servers)?;
        data_dir::check_single_process_cluster(&settings.path, &logger)
            .map_err(from_server_error)?;
        let Settings { servers, address, port, path, .. } = settings;
        let scheduler = settings.scheduler_config();
        let at = |offset: u16| match port {
            _ if *servers == 1 => NO_ADDRESS.to_string(),
            0 => format!("{address}:0"),
            port => format!("{address}:{}", port + offset),
        };
        let store = |number: u16| {
            let mut config = Config::default();
            config.security.insecure = settings.insecure;
            config.server.addr = at(number);
            config.server.status_addr = at(servers + 1 + number);
            config.server.etcd_addr = skerry_server::config::sections::OFF.to_string();
            // Reserve no space: the disk belongs to the application.
            config.storage.disk_reserve_size = ByteSize(0);
            config.storage.disk_free_min = ByteSize::mib(512);
            if *servers == 1 {
                // No other store could take over from a hung one, and none serves stale reads.
                config.raftstore.hang_ticks_max = 0;
                config.storage.resolved_ts_interval_ms = 0;
            }
            config.scheduler = SchedulerConfig { addr: at(*servers), ..scheduler.clone() };
            config
        };
        let stores: Vec<Config> = (0..*servers).map(store).collect();
        let problems: Vec<String> = stores.iter().flat_map(Config::problems).collect();
        match problems.first() {
            Some(problem) => Err(Error::Open(problem.clone().into())),
            None => Ok(ClusterSpec {
                stores,
                clock: Arc::new(ClusterClock::new(Arc::new(SystemClock))),
                trust_clock: settings.trust_clock,
                path: path.clone(),
                logger,
            }),
        }
    }
}

/// The thread's main function.
fn run_thread(
    plan: &ClusterSpec,
    started: &Sender<LocalStores>,
    stopped: oneshot::Receiver<()>,
) -> skerry_server::Result<()> {
    let built = Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .thread_name("skerry-edge")
        .enable_all()
        .build();
    let runtime = built
        .map_err(|error| ServerError::Startup(format!("the runtime cannot be started: {error}")))?;
    let lived = runtime.block_on(serve(plan, started, stopped));
    runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
    lived
}

/// Runs the servers until `stopped`. The scheduler starts first and stops last.
async fn serve(
    plan: &ClusterSpec,
    started: &Sender<LocalStores>,
    stopped: oneshot::Receiver<()>,
) -> skerry_server::Result<()> {
    let mut config = plan.stores[0].scheduler.clone();
    let (port, members) = bind_ports(plan, &mut config).await?;
    let opened = EmbeddedScheduler::open(
        &config,
        &plan.path.join("scheduler"),
        plan.clock.clone(),
        plan.logger.clone(),
    )?;
    if !plan.trust_clock {
        opened.check_clock()?;
    }
    opened.scheduler.leader_state.save_trusted_time().await?;

    let handle = opened.scheduler.clone();
    let leader_state = Arc::downgrade(&handle.leader_state);
    let has_ports = matches!(port, SchedulerListener::Tcp(_));
    let (stop, stop_scheduler) = oneshot::channel::<()>();
    let mut scheduler = tokio::spawn(async {
        // An error means that the sender was dropped, which is also a shutdown.
        opened.serve(port, async { stop_scheduler.await.unwrap_or_default() }).await
    });
    let mut nodes = Vec::new();
    let starting = tokio::select! {
        starting = start_stores(handle, members, &mut nodes) => starting,
        // The stores would wait for it for ever. Without ports, it ends because its store has failed, and that
        // store has the reason.
        ended = &mut scheduler, if has_ports => return scheduler_result(ended).and(multi_store::stop(nodes).await),
    };
    let served = match starting {
        Ok(running) => {
            // Only a cluster with ports can be given a schedule.
            for node in nodes.iter().filter(|_| has_ports) {
                node.enable_backup_jobs(skerry_admin::worker::start);
            }
            let backups = BackupService {
                address: local_dial_address(&config.addr),
                dialer: Dialer::default(),
                logger: plan.logger.clone(),
            };

            // An error on either channel means that the library dropped its end, so shut down.
            if started.send(running).is_ok() {
                tokio::select! {
                    _ = stopped => {}
                    never = keep_saving_time(&leader_state, &plan.logger) => match never {},
                    never = backups.run(|| leader_state.upgrade()), if has_ports => match never {},
                }
            }
            Ok(())
        }
        Err(error) => Err(error),
    };
    let stopping = multi_store::stop(nodes).await;
    let _ = stop.send(());
    served.and(stopping).and(scheduler_result(scheduler.await))
}

fn scheduler_result(
    ended: std::result::Result<skerry_server::Result<()>, JoinError>,
) -> skerry_server::Result<()> {
    ended.map_err(|error| ServerError::Startup(format!("the scheduler failed: {error}")))?
}

/// Binds the ports of all servers, unless there is only one.
async fn bind_ports(
    plan: &ClusterSpec,
    scheduler: &mut SchedulerConfig,
) -> skerry_server::Result<(SchedulerListener, Vec<StoreSpec>)> {
    let member = |number, config, connectivity| StoreSpec {
        config,
        directory: plan.path.join(store_name(number)),
        connectivity,
        logger: plan.logger.new(slog::o!("server" => number)),
    };
    if let [only] = &plan.stores[..] {
        let (port, channel) = in_process_listener();
        return Ok((port, vec![member(1, only.clone(), Connectivity::InProcess(channel))]));
    }
    let listener = bind_scheduler(scheduler, PORT_HINT).await?;
    check_exposure(plan, &listener)?;
    let port = SchedulerListener::Tcp(listener);
    let mut members = Vec::new();
    let security = Security::default();
    for (mut config, number) in plan.stores.iter().cloned().zip(1..) {
        config.server.scheduler_addr = local_dial_address(&scheduler.addr);
        let listeners = Listeners::bind(
            &mut config,
            PortFlags { store: PORT_HINT, status: PORT_HINT },
            &security,
        )
        .await?;
        members.push(member(number, config, Connectivity::Network(listeners)));
    }
    Ok((port, members))
}

/// Refuses to serve a new database to a network unless `insecure` is set. An existing one gets a warning, so that an
/// upgrade stops no application. All ports are on the host of `listener`.
pub(super) fn check_exposure(
    plan: &ClusterSpec,
    listener: &TcpListener,
) -> skerry_server::Result<()> {
    let Ok(address) = listener.local_addr() else { return Ok(()) };
    if address.ip().to_canonical().is_loopback() || plan.stores[0].security.insecure {
        return Ok(());
    }

    let danger = format!(
        "{address} is open to the network without TLS, so any machine there can read and destroy all data; listen on \
         127.0.0.1, or set `insecure: true`"
    );
    if !plan.path.join(data_dir::SCHEDULER_DIR).join(MANIFEST).exists() {
        return Err(ServerError::Startup(danger));
    }
    slog::warn!(plan.logger, "{danger}");
    Ok(())
}

/// Starts the stores and waits for replication. Started stores are left in `nodes`, even on an error.
async fn start_stores(
    scheduler: Scheduler,
    members: Vec<StoreSpec>,
    nodes: &mut Vec<Node>,
) -> skerry_server::Result<LocalStores> {
    // Startup is never cancelled: the caller blocks until the database is open.
    let (_halt, cancelled) = watch::channel(false);
    let options = StartOptions { api_version: Some(API_VERSION), cancelled };
    multi_store::start(multi_store::open(members).await?, &options, nodes).await?;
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
    })
}
