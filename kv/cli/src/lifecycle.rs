//! The store of `skerry node` or `skerry server` from start to stop, as a supervisor such as Kubernetes sees it.
//!
//! 1. The probes are served first: a process that waits for its peers or replays its log is live, but not ready.
//! 2. The store starts. With a new disk, or the disk of a drained store, it may join as a new one.
//! 3. It is ready once its replicas have caught up, and no region waits for it. It then stays ready whatever happens to
//!    other stores, or one failure would take all nodes out of their Service.
//! 4. On a signal it goes on serving until it has the scheduler's [restart lock](skerry_scheduler::cluster::restarts).
//!    Kubernetes updates two StatefulSets at the same time, and ignores disruption budgets in an update.
//!
//! **Invariant.** Only a directory without replicas is emptied. Checked by `only_a_drained_store_rejoins`.
//!
//! What it does not do: refuse to stop. Step 4 ends at its timeout, or when no scheduler answers.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryPurpose};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::RestartRequest;
use skerry_scheduler::cluster::restarts::WaitReason;
use skerry_server::config::Config;
use skerry_server::node::{Connectivity, Listeners, Node, PortFlags};
use skerry_server::server::{listen, probes};
use skerry_storage::storage::ApiVersion;
use skerry_storage::storage::replica_lag::find_lagging_regions;
use slog::{Logger, info, warn};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::http::{decode_json, http_client};
use crate::process::StopSignals;
use crate::{heal, kubernetes};

/// The pause before the scheduler is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long one scheduler may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Far longer than an election. Schedulers that do not answer for this long are being shut down too.
const NO_SCHEDULER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
#[command(next_help_heading = "Under a supervisor, such as Kubernetes")]
pub(crate) struct LifecycleFlags {
    /// Serve /livez and /readyz here, always without TLS
    #[arg(long, value_name = "HOST:PORT")]
    probe_addr: Option<String>,
    /// On a signal, go on serving for up to this time, such as 10m, while another store is down or restarts
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    safe_stop_timeout: Option<Duration>,
    /// Join as a new store if this one was drained, or has lost its disk
    #[arg(long)]
    rejoin: bool,
    /// Take the label `zone` from this Kubernetes node, which the pod's service account must be allowed to get
    #[arg(long, value_name = "NODE")]
    zone_from_node: Option<String>,
}

pub(crate) struct Lifecycle {
    flags: LifecycleFlags,
    /// The address of the scheduler in this process.
    scheduler_address: Option<String>,
    is_ready: watch::Sender<bool>,
    logger: Logger,
}

impl Lifecycle {
    /// Step 1.
    pub(crate) async fn start(
        mut flags: LifecycleFlags,
        member: Option<&str>,
        logger: &Logger,
    ) -> Result<Lifecycle> {
        let is_ready = watch::Sender::new(false);
        if let Some(address) = &mut flags.probe_addr {
            let listener = listen(address, "--probe-addr").await?;
            info!(logger, "probes are served"; "address" => &*address);
            tokio::spawn(probes::serve(listener, is_ready.subscribe(), logger.clone()));
        }
        Ok(Lifecycle {
            flags,
            scheduler_address: member.map(String::from),
            is_ready,
            logger: logger.clone(),
        })
    }

    /// Step 2. Returns `None` after a signal.
    pub(crate) async fn start_store(
        &self,
        config: &mut Config,
        wanted: Option<ApiVersion>,
        directory: &Path,
        (mut ports, port_flags): (Listeners, PortFlags),
        signals: &mut StopSignals,
    ) -> Result<Option<Node>> {
        let Lifecycle { flags, scheduler_address, logger, .. } = self;
        if let Some(node) = &flags.zone_from_node {
            kubernetes::label_zone(&mut config.server, node, directory, logger).await?;
        }
        let security = ports.security.clone();
        let (halt, halted) = watch::channel(false);
        let starting = async {
            loop {
                let link = Connectivity::Network(ports);
                match heal::start_store(config, wanted, directory, link, halted.clone(), logger)
                    .await
                {
                    Err(skerry_server::Error::AddressTaken(reason))
                        if flags.rejoin || scheduler_address.is_some() =>
                    {
                        warn!(logger, "waiting to replace the old store at this address"; "reason" => reason);
                        sleep(2 * RETRY_DELAY).await;
                    }
                    Err(skerry_server::Error::Drained(_)) if flags.rejoin => {
                        warn!(logger, "this store was drained, and joins as a new one");
                        DataDirectory::wipe(
                            directory,
                            DirectoryPurpose::replicated_store(&config.raft_engine),
                        )?;
                    }
                    started => return started,
                }
                ports = Listeners::bind(config, port_flags, &security).await?;
            }
        };
        Ok(signals.halt_on_signal(&halt, starting).await?)
    }

    /// Steps 3 and 4. Returns when the store has stopped.
    pub(crate) async fn serve(
        &self,
        node: Node,
        config: &Config,
        signals: &mut StopSignals,
    ) -> Result<()> {
        let Lifecycle { flags, .. } = self;
        // Goes on after a signal, or two stores that get one while they start would wait for each other.
        let readiness = async {
            if flags.probe_addr.is_some() || flags.safe_stop_timeout.is_some() {
                self.become_ready(&node, &config.server.schedulers()).await;
            }
            std::future::pending::<()>().await;
        };
        let turn = async {
            signals.next().await;
            if let Err(Error(reason)) =
                signals.or_force_exit(self.wait_to_stop(&node, config)).await
            {
                warn!(self.logger, "stopping, although the cluster may need this store"; "reason" => reason);
            }
        };
        tokio::select! {
            () = readiness => {}
            () = turn => {}
        }
        self.is_ready.send_replace(false);
        Ok(signals.or_force_exit(node.stop()).await?)
    }

    async fn wait_to_stop(&self, node: &Node, config: &Config) -> Result<()> {
        let schedulers: Vec<String> = match &self.scheduler_address {
            // Not its own scheduler, which still answers when the cluster is uninstalled and all other names are gone.
            Some(own) => config.scheduler.join.iter().filter(|it| *it != own).cloned().collect(),
            None => config.server.schedulers(),
        };
        let Some(limit) = self.flags.safe_stop_timeout.filter(|_| !schedulers.is_empty()) else {
            return Ok(());
        };
        let waited = timeout(limit, self.take_restart_lock(node, &schedulers)).await;
        waited.map_err(|_| Error("--safe-stop-timeout has passed".into()))?
    }

    async fn become_ready(&self, node: &Node, schedulers: &[String]) {
        let storage = node.storage();
        let mut logged = String::new();
        let mut behind: BTreeSet<_> = storage.regions().iter().map(|region| region.id).collect();
        loop {
            behind = find_lagging_regions(storage, StoreId::new(node.store_id()), &behind).await;
            let wait = match behind.len() {
                0 => self.query_schedulers(paths::STORE_FINISH_START, node, schedulers).await,
                count => Ok(Some(format!("replicas that have not caught up: {count}"))),
            };
            let Some(reason) = wait.unwrap_or_else(|error| Some(error.0)) else { break };
            self.log_and_sleep("not ready", reason, &mut logged).await;
        }
        info!(self.logger, "the store has caught up, and is ready");
        self.is_ready.send_replace(true);
    }

    async fn take_restart_lock(&self, node: &Node, schedulers: &[String]) -> Result<()> {
        let mut answered = SystemClock.monotonic();
        let mut logged = String::new();
        loop {
            let reason =
                match self.query_schedulers(paths::STORE_PREPARE_STOP, node, schedulers).await {
                    Ok(None) => return Ok(()),
                    Ok(Some(reason)) => {
                        answered = SystemClock.monotonic();
                        reason
                    }
                    Err(error) if SystemClock.monotonic() > answered + NO_SCHEDULER_TIMEOUT => {
                        return Err(error);
                    }
                    Err(error) => error.0,
                };
            self.log_and_sleep("waiting to stop", reason, &mut logged).await;
        }
    }

    /// Asks one scheduler after the other. The former address of a pod neither accepts nor refuses a connection.
    async fn query_schedulers(
        &self,
        path: &str,
        node: &Node,
        schedulers: &[String],
    ) -> Result<WaitReason> {
        let path = paths::with_parameter(path, node.store_id());
        let request = RestartRequest { member: self.scheduler_address.clone() };
        let mut failure = Error("no scheduler responds".to_string());
        for address in schedulers {
            match timeout(
                RESPONSE_TIMEOUT,
                http_client(vec![address.clone()]).post(&path, &request),
            )
            .await
            {
                Ok(Ok(answer)) => return Ok(decode_json(answer)?),
                Ok(Err(error)) => failure = error.into(),
                Err(_late) => {}
            }
        }
        Err(failure)
    }

    /// Also logs the reason, if it is new.
    async fn log_and_sleep(&self, state: &str, reason: String, logged: &mut String) {
        if reason != *logged {
            info!(self.logger, "{state}"; "reason" => &reason);
            *logged = reason;
        }
        sleep(RETRY_DELAY).await;
    }
}
