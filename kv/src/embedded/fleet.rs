//! An embedded database with several servers: full stores and a scheduler, all in this process. They talk gRPC to each
//! other, as in a playground, and TiKV clients can connect too.
//!
//! 1. A dedicated thread owns their runtime. It binds all ports, opens the scheduler, starts the stores
//!    ([`crate::node::together`]) and waits until every region has its replicas and a leader. The database is then
//!    open.
//! 2. The library calls the stores directly. Any of them may lead a region.
//! 3. On shutdown the thread stops the stores, then the scheduler, and exits.
//!
//! Ports are consecutive from `port`: the servers', the scheduler's, then each server's status port. If `port` is 0,
//! free ports are picked.
//!
//! What it does not do: add or remove servers, as a real cluster can. A directory keeps its server count.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use skerry_client::Client;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::config::ByteSize;
use skerry_raftstore::time;
use skerry_scheduler::config::SchedulerConfig;
use slog::Logger;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};

use super::carrier::{InProcess, Stores};
use super::settings::Settings;
use super::{Error, Result};
use crate::config::Config;
use crate::config::address::from_here;
use crate::error::Error as StoreError;
use crate::net::SchedulerClient;
use crate::net::patiently;
use crate::node::scheduler::{self, Opened};
use crate::node::together::{self, Member, StartOptions};
use crate::node::{Listeners, Mode, Node, PortFlags};
use crate::storage::ApiVersion;

/// The hint shown when a port is in use.
const PORT: &str = "`port` in the configuration";
/// The API version of all embedded databases.
const VERSION: ApiVersion = ApiVersion::V1;
/// Request threads, shared by all servers.
const WORKER_THREADS: usize = 2;
/// How long shutdown waits for leftover tasks, which no longer hold any resources.
const RUNTIME_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long startup waits for replicas and leaders. After that, replication continues in the background.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// High enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

/// A handle to the thread that runs the servers.
pub(super) struct Fleet {
    pub(super) scheduler: Arc<SchedulerClient>,
    carrier: Arc<InProcess>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<crate::Result<()>>,
}

/// Describes the servers to start.
struct Plan {
    /// One per store; the first also configures the scheduler.
    stores: Vec<Config>,
    path: PathBuf,
    logger: Logger,
}

/// The handles through which the library calls the running stores.
type Running = (Stores, Arc<SchedulerClient>);

/// Refuses a directory that has data of more than `count` servers.
pub(super) fn refuse_other_count(path: &Path, count: u16) -> Result<()> {
    if path.join(store_name(count + 1)).exists() {
        let path = path.display();
        return Err(Error::Open(format!(
            "{path} has the data of more than {count} servers: open it with as many as before"
        )));
    }
    Ok(())
}

fn store_name(number: u16) -> String {
    format!("store-{number}")
}

impl Fleet {
    /// Starts all servers and returns them with a client.
    pub(super) fn open(settings: &Settings, logger: Logger) -> Result<(Fleet, Client)> {
        refuse_other_count(&settings.path, settings.servers)?;
        let plan = Plan::of(settings, logger)?;
        let (started, running) = bounded(1);
        let (stop, stopped) = oneshot::channel();
        let thread = time::spawn("skerry-fleet", move || run_thread(&plan, &started, stopped));
        match running.recv() {
            Ok((stores, scheduler)) => {
                let (carrier, client) = InProcess::open(stores);
                Ok((Fleet { scheduler, carrier, stop, thread }, client))
            }
            // The thread exited during startup; its result has the reason.
            Err(_ended) => Err(match thread.join() {
                Ok(Err(error)) => Error::from(error),
                _ => Error::Open("the servers ended while they were started".to_string()),
            }),
        }
    }

    /// Stops all servers.
    pub(super) fn stop(self) -> Result<()> {
        self.carrier.close();
        // Sending fails if the thread has already exited; `join` returns the reason.
        let _ = self.stop.send(());
        match self.thread.join() {
            Ok(ended) => Ok(ended?),
            Err(_) => Err(Error::Damaged("the servers ended by a panic".to_string())),
        }
    }
}

impl Plan {
    fn of(settings: &Settings, logger: Logger) -> Result<Plan> {
        let Settings { servers, address, port, path, .. } = settings;
        let scheduler = settings.scheduler();
        let at = |offset: u16| match port {
            0 => format!("{address}:0"),
            port => format!("{address}:{}", port + offset),
        };
        let store = |number: u16| {
            let mut config = Config::default();
            config.server.addr = at(number);
            config.server.status_addr = at(servers + 1 + number);
            // Reserve no space: the disk belongs to the application.
            config.storage.disk_reserve_size = ByteSize(0);
            config.scheduler = SchedulerConfig { addr: at(*servers), ..scheduler.clone() };
            config
        };
        let stores: Vec<Config> = (0..*servers).map(store).collect();
        let problems: Vec<String> = stores.iter().flat_map(Config::problems).collect();
        match problems.first() {
            Some(problem) => Err(Error::Open(problem.clone())),
            None => Ok(Plan { stores, path: path.clone(), logger }),
        }
    }
}

/// The thread's main function.
fn run_thread(
    plan: &Plan,
    started: &Sender<Running>,
    stopped: oneshot::Receiver<()>,
) -> crate::Result<()> {
    let built = Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .thread_name("skerry-edge")
        .enable_all()
        .build();
    let runtime = built
        .map_err(|error| StoreError::Startup(format!("the runtime cannot be started: {error}")))?;
    let lived = runtime.block_on(serve(plan, started, stopped));
    runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
    lived
}

/// Runs the servers until `stopped`. The scheduler starts first and stops last.
async fn serve(
    plan: &Plan,
    started: &Sender<Running>,
    stopped: oneshot::Receiver<()>,
) -> crate::Result<()> {
    let mut scheduler = plan.stores[0].scheduler.clone();
    let port = scheduler::bind(&mut scheduler, PORT).await?;
    let mut members = Vec::new();
    for (config, number) in plan.stores.iter().zip(1..) {
        let mut config = config.clone();
        config.server.scheduler_addr = from_here(&scheduler.addr);
        let flags = PortFlags { store: PORT, status: PORT };
        let listeners = Listeners::bind(&mut config, flags).await?;
        let directory = plan.path.join(store_name(number));
        let logger = plan.logger.new(slog::o!("server" => number));
        members.push(Member { config, directory, listeners, logger });
    }
    let logger = plan.logger.clone();
    let opened = Opened::open(&scheduler, &plan.path.join("scheduler"), logger)?;
    let (stop, stop_scheduler) = oneshot::channel::<()>();
    let scheduler = tokio::spawn(async {
        // An error means that the sender was dropped, which is also a shutdown.
        opened.serve(port, async { stop_scheduler.await.unwrap_or_default() }).await
    });
    let mut nodes = Vec::new();
    let served = match start_stores(plan, members, &mut nodes).await {
        Ok(()) => {
            let running = running(&nodes);
            // An error on either channel means that the library dropped its end, so shut down.
            if started.send(running).is_ok() {
                let _ = stopped.await;
            }
            Ok(())
        }
        Err(error) => Err(error),
    };
    let stopping = together::stop(nodes).await;
    let _ = stop.send(());
    let ended = scheduler
        .await
        .map_err(|error| StoreError::Startup(format!("the scheduler failed: {error}")));
    served.and(stopping).and(ended?)
}

/// Starts the stores and waits for replication. Started stores are left in `nodes`, even on an error.
async fn start_stores(
    plan: &Plan,
    members: Vec<Member>,
    nodes: &mut Vec<Node>,
) -> crate::Result<()> {
    // Startup is never cancelled: the caller blocks until the database is open.
    let (_halt, halted) = watch::channel(false);
    let manner = StartOptions { wanted: Some(VERSION), halted };
    let schedulers = members[0].config.server.schedulers();
    let members = together::open(members, Mode::Replicated).await?;
    together::start(members, &manner, nodes).await?;
    let replicated = until_replicated(plan, &schedulers);
    // On a timeout, replication continues in the background and calls wait as needed.
    let _ = tokio::time::timeout(REPLICAS_TIMEOUT, replicated).await;
    Ok(())
}

/// Waits until every region has a leader and a replica on every server.
async fn until_replicated(plan: &Plan, schedulers: &[String]) -> crate::Result<()> {
    let scheduler = SchedulerClient::new(schedulers)?;
    let cluster_id = patiently(&plan.logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let is_whole = |region: &pdpb::Region| {
        let peers = region.region.iter().flat_map(|region| &region.peers);
        let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
        let is_led = region.leader.is_some_and(|leader| leader.id != 0);
        is_led && voters >= plan.stores.len() && region.pending_peers.is_empty()
    };
    loop {
        let regions = scheduler.regions(b"", REGIONS_MAX).await.unwrap_or_default();
        if regions.len() >= VERSION.region_count() && regions.iter().all(is_whole) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn running(nodes: &[Node]) -> Running {
    let services =
        nodes.iter().map(|node| (StoreId::new(node.store_id()), node.service())).collect();
    let timestamps = nodes[0].timestamps();
    let scheduler = timestamps.scheduler();
    // Clients on the network may have transactions that outlive a restart.
    (Stores { services, timestamps, dead_before: Ts::ZERO }, scheduler)
}
