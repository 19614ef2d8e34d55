//! Runs a scheduler that others can join: the network and the threads around [`skerry_scheduler::members`].
//!
//! A process goes through these stages. The data on its disk decides where it starts:
//!
//! 1. **Empty.** It probes the addresses of `scheduler.join` until it may bootstrap a cluster (2) or has joined one
//!    (3). If there is old data nearby, it only joins the cluster of that data.
//! 2. **Single.** It serves from its own engine, without raft. The first request to join makes it a group of one.
//! 3. **Member.** It runs a `replica` of the scheduler's state, and opens a [`LeaderState`] whenever raft elects it.
//!
//! The port is served throughout, and holds clients' requests while there is no leader. Through `discovery`, members
//! find the leader and each other, and compare their clocks.
//!
//! **Invariant.** An empty process shows no cluster id. Stores treat a wrong one as fatal. Checked by
//! `a_node_without_a_cluster_reports_no_cluster_id`.

mod diagnostics;
mod discovery;
pub mod recover;
mod replica;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_base::time::{SystemClock, entropy};
use skerry_net::Security;
use skerry_proto::memberpb::members_server::MembersServer;
use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity, DirectoryPurpose};
use skerry_raftstore::engine::rocks::{ReadOnlyEngine, RocksEngine};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::ErrorResponse;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::clock::MajorityClock;
use skerry_scheduler::members::discovery::DiscoveryDecision;
use skerry_scheduler::members::{SchedulerGroup, identity};
use skerry_scheduler::persist::{Layout, check_saved_format};
use skerry_scheduler::server::{Gateway, ProbeLocation, Scheduler};
use slog::{Logger, debug, info, warn};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;

use self::discovery::DiscoveryState;
use self::replica::{MemberReplica, open_log};
use super::ENGINE_CLOSE_TIMEOUT;
use super::data_dir::DataDir;
use super::disk::{DiskLimits, DiskMonitor};
use super::report::{PROCESS_ID, process_stats};
use crate::config::StorageConfig;
use crate::error::Result;
use crate::http_api::HttpApi;
use crate::scheduler_client::SchedulerClient;
use crate::scheduler_client::keyspaces::poll_keyspace_ids;
use crate::tasks::shutdown_signal;
use crate::transport::receiver::divert_raft_connections;

/// The delay between an empty process's rounds of discovery.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A process that is waiting for a cluster logs a warning once in this many rounds.
const ROUNDS_PER_WARNING: u32 = 60;

/// How long a scheduler that refuses to bootstrap keeps responding, so that the others reach the same conclusion.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// How long a stopping leader waits to see its successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// The size limit of a batch of raft messages.
const RAFT_BYTES_MAX: usize = 64 << 20;

/// The state that a scheduler's tasks and gRPC services share, in all stages.
pub struct SchedulerMember {
    config: SchedulerConfig,
    /// The size of each memory budget of the HTTP key API ([`crate::config::Config::http_budget`]).
    http_budget: ByteSize,
    security: Security,
    /// Serves clients from the local leader state, or forwards them to the leader.
    gateway: Arc<Gateway>,
    clock: Arc<MajorityClock>,
    /// Distinguishes this process from earlier ones at its address.
    process_id: u64,
    discovery: Mutex<DiscoveryState>,
    /// Signalled when another scheduler requests to join this single one.
    join_requested: Notify,
    /// Signalled by each of this member's reports as the leader, and by hello messages.
    group_changed: Arc<Notify>,
    /// Set once this scheduler runs as a member of a group.
    replica: OnceLock<MemberReplica>,
    /// Set once the port is closed.
    is_port_closed: watch::Sender<bool>,
    logger: Logger,
    engine: Arc<RocksEngine>,
    /// Released last: the lock must outlive the engines.
    directory: DataDirectory,
}

/// How far a scheduler is on its way from an empty directory to membership in a group.
enum Stage {
    /// Empty, but another directory nearby holds the data of a stopped cluster.
    NearOldData(DataDir),
    /// It has no data, and must bootstrap or join a cluster.
    Empty,
    /// It serves alone, without raft.
    Single(Arc<LeaderState>),
    /// It belongs to a raft group of schedulers.
    Member(MemberIdentity),
}

/// A scheduler that is ready to serve.
pub struct OpenedScheduler {
    member: Arc<SchedulerMember>,
    stage: Stage,
    /// The handlers of [`paths::PLAYGROUND`].
    playground: MethodRouter,
}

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

        let stage = member.initial_stage()?;
        Ok(OpenedScheduler { member, stage, playground: not_a_playground() })
    }

    /// Serves the controls of a playground, which a scheduler otherwise refuses.
    pub fn with_playground(self, playground: MethodRouter) -> OpenedScheduler {
        OpenedScheduler { playground, ..self }
    }

    /// Lets `backup every` test a location from this scheduler.
    pub fn set_probe_location(&self, probe_location: ProbeLocation) {
        self.member.gateway.set_probe_location(probe_location);
    }

    /// Keeps an empty scheduler from bootstrapping or joining a cluster if that would abandon old data in `data_dir`.
    pub fn with_old_data_check(mut self, data_dir: &DataDir) -> OpenedScheduler {
        if matches!(self.stage, Stage::Empty) && data_dir.check_cluster(None).is_err() {
            // It must not appear empty to the others, or one whose disk is really empty would bootstrap a cluster.
            self.member.discovery().identity = Some(MemberIdentity::default());
            self.stage = Stage::NearOldData(data_dir.clone());
        }
        self
    }

    /// Returns a function that gives this member's leader state while it leads and has loaded the regions.
    pub fn leader_state(&self) -> impl Fn() -> Option<Arc<LeaderState>> + Send + Sync + use<> {
        let gateway = Arc::downgrade(&self.member.gateway);
        move || gateway.upgrade()?.leader_state().filter(|state| state.has_loaded_regions())
    }

    /// Returns the address at which others reach this member.
    pub fn address(&self) -> String {
        self.member.config.advertised_address().to_string()
    }

    /// Returns the scheduler's logger.
    pub fn logger(&self) -> Logger {
        self.member.logger.clone()
    }

    /// Keeps the configured disk reserve until the returned task is aborted, for a scheduler in its own process.
    pub fn spawn_disk_monitor(&self, config: &StorageConfig) -> JoinHandle<()> {
        let SchedulerMember { directory, logger, .. } = &*self.member;
        let monitor = DiskMonitor::new(directory.path(), logger.clone());
        tokio::spawn(monitor.run_scheduler(DiskLimits::for_scheduler(config)))
    }

    /// Serves until `stop` resolves, then closes the engine. If `stop` returns true, a leader first transfers its
    /// leadership. The future is boxed, so that it is not compiled again in each crate that awaits it.
    pub fn serve(
        self,
        listener: TcpListener,
        stop: BoxFuture<'_, bool>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let OpenedScheduler { member, stage, playground } = self;
            info!(member.logger, "scheduler serves"; "advertised" => member.config.advertised_address());

            let http_api = Arc::new(HttpApi::new(
                &member.config,
                member.http_budget,
                &member.security,
                member.gateway.stopping(),
            ));
            member.gateway.set_extra_metrics(http_api.metrics());
            let routes =
                Routes::from(http_api.clone().router().route(paths::PLAYGROUND, playground))
                    .add_service(MembersServer::from_arc(member.clone()));
            let routes = member.clone().with_diagnostics(routes);

            let address = member.config.advertised_address().to_string();
            let own_port = SchedulerClient::with_dialer(&[address], member.security.dialer())?;

            let shutdown = async {
                if stop.await {
                    member.transfer_leader().await;
                }
                if let Some(replica) = member.replica.get() {
                    replica.expect_shutdown();
                }
            };
            let serving = async {
                let receiver = || member.replica.get().map(|replica| replica.receiver.clone());
                let incoming = divert_raft_connections(
                    member.security.accept(listener),
                    RAFT_BYTES_MAX,
                    receiver,
                );
                tokio::select! {
                    () = member.gateway.serve(incoming, routes, shutdown) => {}
                    () = poll_keyspace_ids(&member.security, &own_port) => {}
                }
                http_api.client_pool.close().await;
                member.is_port_closed.send_replace(true);
                Ok(())
            };
            let result = tokio::try_join!(member.run(stage), serving, member.follow_log_level());

            // Shut down in order even after an error. The replica writes to the engine, so it stops first.
            block_in_place(|| {
                if let Some(replica) = member.replica.get() {
                    replica.stop();
                }
                member.engine.close(ENGINE_CLOSE_TIMEOUT)
            })?;
            info!(member.logger, "scheduler has stopped");
            result?;
            Ok(())
        })
    }
}

/// Returns handlers that report no playground status, and refuse every action.
fn not_a_playground() -> MethodRouter {
    let refuse = async || {
        let error = ErrorResponse { error: "this cluster is not a playground".into() };
        (StatusCode::FORBIDDEN, Json(error))
    };
    get(async || Json(serde_json::Value::Null)).post(refuse)
}

/// Opens or creates a scheduler's data directory and its engine.
pub fn open_data(path: &Path) -> Result<(DataDirectory, Arc<RocksEngine>)> {
    let directory = DataDirectory::open(path, DirectoryPurpose::SCHEDULER)?;
    // This fails for a new engine, and for a damaged one, which the next step repairs or reports.
    if let Ok(engine) = ReadOnlyEngine::open(&directory.data_path()) {
        check_saved_format(&engine)?;
    }

    let engine = Arc::new(RocksEngine::open(&directory.data_path(), &RocksConfig::small(), None)?);
    Ok((directory, engine))
}

impl SchedulerMember {
    /// Determines the first stage from the data on disk. Without data or addresses to join, bootstraps a cluster.
    fn initial_stage(&self) -> Result<Stage> {
        if let Some(identity) = identity::read(&*self.engine)? {
            self.set_identity(identity)?;
            return Ok(Stage::Member(identity));
        }
        if !self.config.join.is_empty()
            && Layout::Single.load_without_regions(&*self.engine.view())?.is_empty()
        {
            return Ok(Stage::Empty);
        }
        self.open_single()
    }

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
                    let join_or_shutdown = async {
                        tokio::select! {
                            () = self.join_requested.notified() => {}
                            () = closed() => {}
                        }
                    };
                    self.gateway.lead(&leader_state, join_or_shutdown).await;
                    if *self.is_port_closed.borrow() {
                        return Ok(());
                    }
                    block_in_place(|| self.become_group())?
                }
                Stage::Member(identity) => return self.run_member(identity).await,
            };
        }
    }

    /// Runs this scheduler as a member of its group, until the port is closed.
    async fn run_member(&self, identity: MemberIdentity) -> Result<()> {
        let own_address = self.config.advertised_address();
        if self.config.join.iter().all(|address| address == own_address) {
            warn!(
                self.logger,
                "list all members in --join, or this one bootstraps another cluster if it is wiped"
            );
        }

        let replica = block_in_place(|| MemberReplica::start(self, identity))?;
        let replica = self.replica.get_or_init(|| replica);
        tokio::select! {
            failure = self.run_discovery(replica) => failure,
            failure = self.lead_when_elected(&replica.group) => failure,
            () = shutdown_signal(&self.is_port_closed) => Ok(()),
        }
    }

    /// Waits until a leader responds, and fails unless it leads the cluster of the old data. Also fails once all other
    /// schedulers turn out to have no cluster.
    async fn wait_for_old_cluster(&self, data_dir: &DataDir) -> Result<Stage> {
        // A process with the cluster id 0 has no cluster yet.
        let cluster_of = |hello: &HelloMessage| {
            hello.identity.map(|identity| identity.cluster_id).filter(|id| *id != 0)
        };
        let mut round = 0;
        let cluster_id = loop {
            let hellos = self.probe_others().await;
            if let Some(leader) = hellos.iter().flatten().find(|hello| hello.leads) {
                break cluster_of(leader);
            }

            let are_all_empty = hellos
                .iter()
                .all(|hello| hello.as_ref().is_some_and(|hello| cluster_of(hello).is_none()));
            if are_all_empty {
                sleep(REFUSAL_DELAY).await;
                break None;
            }

            round += 1;
            if round % ROUNDS_PER_WARNING == 0 {
                warn!(self.logger,
                    "this scheduler has no data, but there is older data nearby; waiting to join its cluster";
                    "directory" => %data_dir.path().display());
            }
            sleep(BOOTSTRAP_RETRY_DELAY).await;
        };

        block_in_place(|| data_dir.check_cluster(cluster_id))?;
        self.discovery().identity = None;
        Ok(Stage::Empty)
    }

    /// Repeats discovery until this empty process has bootstrapped or joined a cluster.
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
                warn!(self.logger, "waiting to bootstrap or join a cluster"; "reason" => reason);
            }
            sleep(BOOTSTRAP_RETRY_DELAY).await;
        }
    }

    /// Loads the state of a single scheduler. Bootstraps a cluster if there is none.
    fn open_single(&self) -> Result<Stage> {
        let Scheduler { leader_state, .. } = Scheduler::open_with_majority_clock(
            self.config.clone(),
            self.engine.clone(),
            self.clock.clone(),
            self.logger.clone(),
        )?;

        let generation = leader_state.cluster().member_list().generation;
        self.set_identity(MemberIdentity {
            cluster_id: leader_state.cluster_id.get(),
            generation,
            // Only the members of a scheduler group have an id.
            member_id: 0,
        })?;
        Ok(Stage::Single(leader_state))
    }

    /// Converts this single scheduler into a raft group of one, so that others can join.
    fn become_group(&self) -> Result<Stage> {
        let identity =
            identity::become_group(&*self.engine, &*open_log(&self.directory)?, &self.own_hello())?;
        info!(self.logger, "this scheduler is now the first member of a group");
        self.set_identity(identity)?;
        Ok(Stage::Member(identity))
    }

    /// Persists the identity that the leader has assigned to this new member.
    fn join_as(&self, identity: MemberIdentity) -> Result<Stage> {
        // The log comes first, so that a member without one is known to have lost it.
        open_log(&self.directory)?;
        identity::save(&*self.engine, identity)?;
        info!(self.logger, "this scheduler has joined a group"; "member" => identity.member_id);
        self.set_identity(identity)?;
        Ok(Stage::Member(identity))
    }

    /// Ties the directory to the cluster, and shows the identity in hello messages from now on.
    fn set_identity(&self, identity: MemberIdentity) -> Result<()> {
        self.discovery().identity = Some(identity);
        Ok(self.directory.ensure_identity(DirectoryIdentity {
            cluster_id: Some(identity.cluster_id),
            ..DirectoryIdentity::default()
        })?)
    }

    /// Serves as the leader whenever raft elects this member. Returns only if the stored state cannot be read.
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
            if let Err(error) = self.reconcile_once(leader_state, group).await {
                debug!(self.logger, "postponed a change of the scheduler group"; "reason" => %error);
            }
            self.group_changed.notified().await;
        }
    }

    /// Saves changed addresses, and proposes the next change that the group needs, if any.
    async fn reconcile_once(
        &self,
        leader_state: &Arc<LeaderState>,
        group: &SchedulerGroup,
    ) -> skerry_scheduler::Result<()> {
        self.save_addresses(leader_state, group.member_id).await?;

        let slow_members = self.discovery().slow_members();
        let Some((report, step)) = leader_state.next_group_step(|id| slow_members.contains(&id))
        else {
            return Ok(());
        };
        group.propose_admin(&report, step).await
    }

    /// If this member leads a group, transfers leadership and waits until pending requests can go to the successor.
    async fn transfer_leader(&self) {
        let Some(leader_state) = self.gateway.leader_state() else { return };
        if leader_state.group().is_none() {
            return;
        }

        match leader_state.transfer_leader(None).await {
            Ok(()) => {
                let _ = timeout(SUCCESSOR_TIMEOUT, self.gateway.wait_until_following()).await;
            }
            Err(error) => info!(self.logger, "stopping without a successor"; "reason" => %error),
        }
    }
}
