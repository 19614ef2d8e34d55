//! The store of `skerry node` or `skerry server` from start to stop, as a supervisor such as Kubernetes sees it.
//!
//! 1. The probes are served first: a process that waits for its peers or replays its log is live, but not ready.
//! 2. The store starts. With a new disk, or the disk of a drained store, it may join as a new one.
//! 3. It is ready once its replicas have caught up, and no region waits for it. It then stays ready whatever happens to
//!    other stores, or one failure would take all nodes out of their Service.
//! 4. On a signal it goes on serving until it has the scheduler's [restart lock](skerry_scheduler::cluster::restarts).
//!    Kubernetes updates two StatefulSets at the same time, and ignores disruption budgets in an update.
//!
//! This file has the flags, the probes and the signals. The decisions are made in [`skerry_admin::store`].

use std::path::Path;
use std::time::Duration;

use clap::Args;
use skerry_admin::store::{RejoinPolicy, RestartCoordinator, StoreLauncher};
use skerry_net::Dialer;
use skerry_server::config::Config;
use skerry_server::node::{Listeners, Node, PortFlags};
use skerry_server::server::{listen, probes};
use skerry_storage::storage::ApiVersion;
use slog::{Logger, info, warn};
use tokio::sync::watch;

use crate::error::Result;
use crate::process::StopSignals;
use crate::serve::kubernetes;
use crate::serve::restart::{restart_process, restart_when_out_of_space};

#[derive(Debug, Args)]
#[command(next_help_heading = "Under a supervisor, such as Kubernetes")]
pub(crate) struct LifecycleFlags {
    /// Serve /livez and /readyz here, always without TLS
    #[arg(long, value_name = "HOST:PORT")]
    probe_addr: Option<String>,
    /// After a signal, keep serving for up to this time, such as 10m, while another store is down or restarting
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    safe_stop_timeout: Option<Duration>,
    /// Join as a new store if this one was drained, or has lost its disk
    #[arg(long)]
    rejoin: bool,
    /// Take the label `zone` from this Kubernetes node, which the pod's service account must be allowed to get
    #[arg(long, value_name = "NODE")]
    zone_from_node: Option<String>,
}

/// Starts, runs and stops the store of this process.
pub(crate) struct Lifecycle {
    flags: LifecycleFlags,
    /// The address of the scheduler in this process, if there is one.
    scheduler_address: Option<String>,
    /// The state that `/readyz` reports.
    is_ready: watch::Sender<bool>,
    logger: Logger,
}

impl Lifecycle {
    /// Starts to serve the probes. From now on, a write that finds the disk full restarts the process.
    pub(crate) async fn start(
        mut flags: LifecycleFlags,
        scheduler_address: Option<&str>,
        logger: &Logger,
    ) -> Result<Lifecycle> {
        restart_when_out_of_space(logger);

        let is_ready = watch::Sender::new(false);
        if let Some(address) = &mut flags.probe_addr {
            let listener = listen(address, "--probe-addr").await?;
            info!(logger, "probes are served"; "address" => &*address);
            tokio::spawn(probes::serve(listener, is_ready.subscribe(), logger.clone()));
        }

        Ok(Lifecycle {
            flags,
            scheduler_address: scheduler_address.map(String::from),
            is_ready,
            logger: logger.clone(),
        })
    }

    /// Starts the store. Returns `None` after a signal.
    pub(crate) async fn start_store(
        &self,
        config: &mut Config,
        api_version: Option<ApiVersion>,
        directory: &Path,
        listeners: Listeners,
        port_flags: PortFlags,
        signals: &mut StopSignals,
    ) -> Result<Option<Node>> {
        let Lifecycle { flags, scheduler_address, logger, .. } = self;
        if let Some(node) = &flags.zone_from_node {
            kubernetes::label_zone(&mut config.server, node, directory, logger).await?;
        }

        let rejoin = if flags.rejoin {
            RejoinPolicy::AfterDiskLossOrDrain
        } else if scheduler_address.is_some() {
            RejoinPolicy::AfterDiskLoss
        } else {
            RejoinPolicy::Never
        };

        let (halt, halted) = watch::channel(false);
        let launcher = StoreLauncher {
            directory,
            api_version,
            port_flags,
            rejoin,
            restart: restart_process,
            halted,
            logger,
        };
        Ok(signals.halt_on_signal(&halt, launcher.start(config, listeners)).await?)
    }

    /// Reports readiness, and serves until a signal. Returns when the store has stopped.
    pub(crate) async fn serve(
        &self,
        node: Node,
        config: &Config,
        dialer: &Dialer,
        signals: &mut StopSignals,
    ) -> Result<()> {
        let Lifecycle { flags, logger, .. } = self;
        let own_scheduler = self.scheduler_address.as_deref();
        let coordinator = RestartCoordinator { node: &node, config, own_scheduler, dialer, logger };

        // This continues after a signal. Otherwise two stores stopped during startup would wait for each other.
        let readiness = async {
            if flags.probe_addr.is_some() || flags.safe_stop_timeout.is_some() {
                coordinator.wait_until_ready().await;
                self.is_ready.send_replace(true);
            }
            std::future::pending::<()>().await;
        };
        let permission_to_stop = async {
            signals.next().await;
            let Some(limit) = flags.safe_stop_timeout else { return };
            let wait = coordinator.wait_until_safe_to_stop(limit);
            if let Err(error) = signals.or_force_exit(wait).await {
                warn!(logger, "stopping, although the cluster may need this store"; "reason" => %error);
            }
        };
        tokio::select! {
            () = readiness => {}
            () = permission_to_stop => {}
        }

        self.is_ready.send_replace(false);
        Ok(signals.or_force_exit(node.stop()).await?)
    }
}
