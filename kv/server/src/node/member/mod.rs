//! Runs a scheduler that others can join: the network and the threads around [`skerry_scheduler::members`].
//!
//! A process goes through these stages, starting where its disk says:
//!
//! 1. **Empty.** It probes the addresses of `scheduler.join` until it may found a cluster (2) or has joined one (3).
//!    Beside old data, it only joins the cluster of that data.
//! 2. **Single.** It serves from its own engine, without raft. The first request to join makes it a group of one.
//! 3. **Member.** It runs its `replica` of the rows. Whenever raft makes it the leader, it opens a leader state.
//!
//! The port is served throughout, and holds clients' requests while there is no leader. Through `discovery`, members
//! find the leader and each other, and compare their clocks.
//!
//! **Invariant.** An empty process shows no cluster id. Stores treat a wrong one as fatal. Checked by
//! `an_empty_process_shows_no_cluster_id`.

mod diagnostics;
mod discovery;
pub mod recover;
mod replica;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_base::time::{SystemClock, entropy};
use skerry_net::Security;
use skerry_proto::memberpb::members_server::MembersServer;
use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_proto::tikvpb::tikv_server::TikvServer;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity, DirectoryPurpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::clock::MajorityClock;
use skerry_scheduler::members::discovery::DiscoveryDecision;
use skerry_scheduler::members::{SchedulerGroup, identity};
use skerry_scheduler::persist::Storage;
use skerry_scheduler::server::{Gateway, Scheduler};
use slog::{Logger, debug, info, warn};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;

use self::discovery::DiscoveryState;
use self::replica::{MemberReplica, open_log};
use super::data_dir::DataDir;
use super::disk::{DiskLimits, DiskMonitor};
use super::report::{PROCESS_ID, process_stats};
use super::{ENGINE_CLOSE_TIMEOUT, shutdown_signal};
use crate::config::StorageConfig;
use crate::error::Result;
use crate::http_api::HttpApi;
use crate::transport::receiver::divert_raft_connections;

/// The pause between an empty process's rounds of discovery, and the number of rounds between two warnings.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(50);
const ROUNDS_PER_WARNING: u32 = 60;

/// How long a scheduler that refuses to found a cluster still responds, so that the others reach the same conclusion.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// How long a stopping leader waits to see its successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// The size limit of a batch of raft messages.
const RAFT_BYTES_MAX: usize = 64 << 20;

/// A scheduler with its data. See the module docs.
pub struct SchedulerMember {
    config: SchedulerConfig,
    /// See [`crate::config::Config::http_budget`].
    http_budget: ByteSize,
    security: Security,
    gateway: Arc<Gateway>,
    clock: Arc<MajorityClock>,
    /// Distinguishes this process from earlier ones at its address.
    process_id: u64,
    discovery: Mutex<DiscoveryState>,
    /// Signalled when another scheduler asks a single one to join.
    join_requested: Notify,
    /// Signalled by each of this member's reports as the leader, and by hello messages.
    group_changed: Arc<Notify>,
    replica: OnceLock<MemberReplica>,
    /// Set once the port is closed.
    is_port_closed: watch::Sender<bool>,
    logger: Logger,
    engine: Arc<RocksEngine>,
    /// Released last: the lock must outlive the engines.
    directory: DataDirectory,
}

/// What the disk says.
enum Stage {
    /// Empty, but another directory nearby holds the data of a stopped cluster.
    NearOldData(DataDir),
    Empty,
    Single(Arc<LeaderState>),
    Member(MemberIdentity),
}

/// A scheduler that is ready to serve.
pub struct OpenedScheduler(Arc<SchedulerMember>, Stage);

impl OpenedScheduler {
    /// Opens or creates the data in `path`. Blocks on the disk.
    pub fn open(
        config: &SchedulerConfig,
        http_budget: ByteSize,
        path: &Path,
        security: &Security,
        logger: Logger,
    ) -> Result<OpenedScheduler> {
        let config = &SchedulerConfig { schemes: Some(security.schemes()), ..config.clone() };
        let (directory, engine) = open_data(path)?;
        let member = Arc::new(SchedulerMember {
            config: config.clone(),
            http_budget,
            security: security.clone(),
            gateway: Gateway::new(
                config.clone(),
                config.advertised_address().to_string(),
                security.clone(),
            ),
            clock: MajorityClock::new(
                Arc::new(SystemClock),
                config.advertised_address(),
                *PROCESS_ID,
            )
            .with_process_stats(process_stats),
            process_id: entropy(),
            discovery: Mutex::new(DiscoveryState::new(&config.join, security.dialer())),
            join_requested: Notify::new(),
            group_changed: Arc::default(),
            replica: OnceLock::new(),
            is_port_closed: watch::Sender::new(false),
            logger,
            engine,
            directory,
        });
        let stage = match identity::read(&*member.engine)? {
            Some(identity) => member.set_identity(identity).map(|()| Stage::Member(identity))?,
            None if !config.join.is_empty()
                && Storage::new(member.engine.clone()).load()?.is_empty() =>
            {
                Stage::Empty
            }
            None => member.open_single()?,
        };
        Ok(OpenedScheduler(member, stage))
    }

    /// Keeps an empty scheduler from founding or joining a cluster that would leave old data in `data_dir` behind.
    pub fn with_old_data_check(self, data_dir: &DataDir) -> OpenedScheduler {
        let OpenedScheduler(member, stage) = self;
        if !matches!(stage, Stage::Empty) || data_dir.check_cluster(None).is_ok() {
            return OpenedScheduler(member, stage);
        }
        // It must not appear empty to the others, or one whose disk is really empty would found a cluster.
        member.discovery().identity = Some(MemberIdentity::default());
        OpenedScheduler(member, Stage::NearOldData(data_dir.clone()))
    }

    /// Returns a function that gives this member's leader state while it leads.
    pub fn leader_state(&self) -> impl Fn() -> Option<Arc<LeaderState>> + Send + Sync + use<> {
        let gateway = Arc::downgrade(&self.0.gateway);
        move || gateway.upgrade()?.leader_state()
    }

    /// Returns the address at which others reach this member.
    pub fn address(&self) -> String {
        self.0.config.advertised_address().to_string()
    }

    pub fn logger(&self) -> Logger {
        self.0.logger.clone()
    }

    /// Keeps the configured disk reserve until the returned task is aborted, for a scheduler in its own process.
    pub fn spawn_disk_monitor(&self, config: &StorageConfig) -> JoinHandle<()> {
        let SchedulerMember { directory, logger, .. } = &*self.0;
        tokio::spawn(
            DiskMonitor::new(directory.path(), DiskLimits::for_scheduler(config), logger.clone())
                .run_scheduler(),
        )
    }

    /// Serves until `stop` resolves, then closes the engine. A leader first hands over if `stop` returns true.
    /// Boxed for the same reason as [`crate::node::Node::start`].
    pub fn serve(
        self,
        listener: TcpListener,
        stop: BoxFuture<'_, bool>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let OpenedScheduler(member, stage) = self;
            info!(member.logger, "scheduler serves"; "advertised" => member.config.advertised_address());
            let raft =
                TikvServer::from_arc(member.clone()).max_decoding_message_size(RAFT_BYTES_MAX);
            let keys = HttpApi::new(
                &member.config,
                member.http_budget,
                &member.security,
                member.gateway.stopping(),
            );
            member.gateway.set_extra_metrics(keys.metrics());
            let routes = Routes::from(keys.router())
                .add_service(MembersServer::from_arc(member.clone()))
                .add_service(raft);
            let routes = member.clone().with_diagnostics(routes);
            let shutdown = async {
                if stop.await {
                    member.transfer_leader().await;
                }
                member.replica.get().into_iter().for_each(MemberReplica::expect_shutdown);
            };
            let serving = async {
                let receiver = || member.replica.get().map(|replica| replica.receiver.clone());
                let incoming = divert_raft_connections(
                    member.security.accept(listener),
                    RAFT_BYTES_MAX,
                    receiver,
                );
                member.gateway.serve(incoming, routes, shutdown).await;
                member.is_port_closed.send_replace(true);
                Ok(())
            };
            let result = tokio::try_join!(member.run(stage), serving, member.follow_log_level());
            block_in_place(|| {
                member.replica.get().into_iter().for_each(MemberReplica::stop);
                member.engine.close(ENGINE_CLOSE_TIMEOUT)
            })?;
            info!(member.logger, "scheduler has stopped");
            result.map(drop)
        })
    }
}

pub fn open_data(path: &Path) -> Result<(DataDirectory, Arc<RocksEngine>)> {
    let directory = DataDirectory::open(path, DirectoryPurpose::SCHEDULER)?;
    let engine = Arc::new(RocksEngine::open(&directory.data_path(), &RocksConfig::small(), None)?);
    Ok((directory, engine))
}

impl SchedulerMember {
    /// Goes through the stages until the port is closed.
    async fn run(&self, mut stage: Stage) -> Result<()> {
        let closed = || shutdown_signal(&self.is_port_closed);
        loop {
            stage = match stage {
                Stage::NearOldData(data_dir) => tokio::select! {
                    next = self.wait_for_old_cluster(&data_dir) => next?,
                    () = closed() => return Ok(()),
                },
                Stage::Empty => tokio::select! {
                    next = self.bootstrap_or_join() => next?,
                    () = closed() => return Ok(()),
                },
                Stage::Single(leader_state) => {
                    let until = async {
                        tokio::select! {
                            () = self.join_requested.notified() => {}
                            () = closed() => {}
                        }
                    };
                    self.gateway.lead(&leader_state, until).await;
                    if *self.is_port_closed.borrow() {
                        return Ok(());
                    }
                    block_in_place(|| self.become_group())?
                }
                Stage::Member(identity) => {
                    if self
                        .config
                        .join
                        .iter()
                        .all(|address| address == self.config.advertised_address())
                    {
                        warn!(
                            self.logger,
                            "list all members in --join, or this one founds another cluster if it is wiped"
                        );
                    }
                    let replica = block_in_place(|| MemberReplica::start(self, identity))?;
                    let replica = self.replica.get_or_init(|| replica);
                    return tokio::select! {
                        failure = self.run_discovery(replica) => failure,
                        failure = self.lead_when_elected(&replica.group) => failure,
                        () = closed() => Ok(()),
                    };
                }
            };
        }
    }

    /// Waits until a leader responds, and fails unless it leads the cluster of the old data. Also fails once all other
    /// schedulers turn out to have no cluster.
    async fn wait_for_old_cluster(&self, data_dir: &DataDir) -> Result<Stage> {
        let cluster_of = |hello: &HelloMessage| {
            hello.identity.map(|identity| identity.cluster_id).filter(|id| *id != 0)
        };
        let mut round = 0;
        let cluster_id = loop {
            let hellos = self.probe_others().await;
            if let Some(leader) = hellos.iter().flatten().find(|hello| hello.leads) {
                break cluster_of(leader);
            }
            if hellos
                .iter()
                .all(|hello| hello.as_ref().is_some_and(|hello| cluster_of(hello).is_none()))
            {
                sleep(REFUSAL_DELAY).await;
                break None;
            }

            round += 1;
            if round % ROUNDS_PER_WARNING == 0 {
                warn!(self.logger, "this scheduler has no data, but there is older data nearby; waiting to join its cluster";
                    "directory" => %data_dir.path().display());
            }
            sleep(BOOTSTRAP_RETRY_DELAY).await;
        };

        block_in_place(|| data_dir.check_cluster(cluster_id))?;
        self.discovery().identity = None;
        Ok(Stage::Empty)
    }

    async fn bootstrap_or_join(&self) -> Result<Stage> {
        let mut round = 0;
        loop {
            let reason = match self.bootstrap_round().await {
                DiscoveryDecision::Bootstrap => return block_in_place(|| self.open_single()),
                DiscoveryDecision::Join(leader) => match self.request_join(&leader).await {
                    Ok(identity) => return block_in_place(|| self.join_as(identity)),
                    Err(error) => error.to_string(),
                },
                DiscoveryDecision::Wait(reason) => reason,
            };
            round += 1;
            if round % ROUNDS_PER_WARNING == 0 {
                warn!(self.logger, "waiting to found or join a cluster"; "reason" => reason);
            }
            sleep(BOOTSTRAP_RETRY_DELAY).await;
        }
    }

    /// Opens the rows of a single scheduler. Founds a cluster if there are none.
    fn open_single(&self) -> Result<Stage> {
        let config = self.config.clone();
        let clock = self.clock.clone();
        let Scheduler { leader_state } = Scheduler::open_with_majority_clock(
            config,
            self.engine.clone(),
            clock,
            self.logger.clone(),
        )?;
        let generation = leader_state.cluster().member_list().generation;
        self.set_identity(MemberIdentity {
            cluster_id: leader_state.cluster_id.get(),
            generation,
            member_id: 0,
        })?;
        Ok(Stage::Single(leader_state))
    }

    fn become_group(&self) -> Result<Stage> {
        let identity = identity::become_group(
            &*self.engine,
            &*open_log(&self.directory)?,
            &self.hello(false),
        )?;
        info!(self.logger, "this scheduler is now the first member of a group");
        self.set_identity(identity).map(|()| Stage::Member(identity))
    }

    fn join_as(&self, identity: MemberIdentity) -> Result<Stage> {
        // The log comes first, so that a member without one is known to have lost it.
        open_log(&self.directory)?;
        identity::save(&*self.engine, identity)?;
        info!(self.logger, "this scheduler has joined a group"; "member" => identity.member_id);
        self.set_identity(identity).map(|()| Stage::Member(identity))
    }

    /// Ties the directory to the cluster, and shows the identity in hello messages from now on.
    fn set_identity(&self, identity: MemberIdentity) -> Result<()> {
        self.discovery().identity = Some(identity);
        Ok(self.directory.ensure_identity(DirectoryIdentity {
            cluster_id: Some(identity.cluster_id),
            ..DirectoryIdentity::default()
        })?)
    }

    /// Opens a leader state whenever raft allows it. Returns only if the rows cannot be read.
    async fn lead_when_elected(&self, group: &SchedulerGroup) -> Result<()> {
        loop {
            match LeaderState::open(group, &self.config, &self.clock, &self.logger).await {
                Ok(leader_state) => {
                    info!(self.logger, "this scheduler became leader");
                    self.gateway
                        .lead(&leader_state, self.reconcile_members(&leader_state, group))
                        .await;
                    info!(self.logger, "this scheduler lost leadership");
                    // Raft refuses writes throughout a transfer, so another leader state in this term would end at
                    // once.
                    let _ = timeout(BOOTSTRAP_RETRY_DELAY, self.group_changed.notified()).await;
                }
                Err(skerry_scheduler::Error::NotLeader) => self.group_changed.notified().await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Keeps raft's configuration in line with the member list, and the member list with the members' addresses.
    async fn reconcile_members(&self, leader_state: &Arc<LeaderState>, group: &SchedulerGroup) {
        self.gateway.request_leader_refresh();
        loop {
            let tended = async {
                self.save_addresses(leader_state, group.member_id).await?;
                let slow = self.discovery().slow_members();
                let Some((report, step)) = leader_state.next_group_step(|id| slow.contains(&id))
                else {
                    return Ok(());
                };
                group.propose_admin(&report, step).await
            };
            if let Err(error) = tended.await {
                debug!(self.logger, "a change of the group has to wait"; "reason" => %error);
            }
            self.group_changed.notified().await;
        }
    }

    /// Hands over, and waits until the requests that are held here can go to the successor.
    async fn transfer_leader(&self) {
        let Some(leader_state) =
            self.gateway.leader_state().filter(|leader_state| leader_state.group().is_some())
        else {
            return;
        };
        match leader_state.transfer_leader(None).await {
            Ok(()) => drop(timeout(SUCCESSOR_TIMEOUT, self.gateway.wait_until_following()).await),
            Err(error) => info!(self.logger, "stopping without a successor"; "reason" => %error),
        }
    }
}
