//! The steps of a store's life that need the scheduler's admin API: healing, rejoining and coordinated restarts.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | why a store does not start, or stops without consent |
//! | `healing` | replaces corrupted data from the store's peers |
//! | `restarts` | readiness, and one restart at a time |
//!
//! **Invariant.** To rejoin, only a directory without replicas is emptied. Checked by `only_a_drained_store_rejoins`.

use std::io;
use std::path::Path;
use std::time::Duration;

use skerry_raftstore::corruption::raise_alarm;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryPurpose};
use skerry_server::Error as ServerError;
use skerry_server::config::Config;
use skerry_server::node::{Connectivity, Listeners, Node, PortFlags};
use skerry_storage::storage::ApiVersion;
use slog::{Logger, warn};
use tokio::sync::watch;

pub use self::error::{StartError, StopError};
use self::healing::{Healer, record_unsafe_corruption, restart_on_corruption};
pub use self::restarts::RestartCoordinator;
use crate::http::HttpClient;

mod error;
mod healing;
mod restarts;
#[cfg(test)]
mod tests;

/// The pause before a new store tries again to take over the address of an old one.
const REPLACE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// When a store may join the cluster as a new one without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinPolicy {
    /// The store exits instead.
    Never,
    /// A store with an empty disk waits until it can replace the old store at its address.
    AfterDiskLoss,
    /// Like `AfterDiskLoss`, and a store that was drained also empties its directory and joins again.
    AfterDiskLossOrDrain,
}

/// What must happen before a failed start is tried again.
#[derive(Debug, PartialEq, Eq)]
enum Retry {
    AfterDelay,
    AfterWipe,
}

impl RejoinPolicy {
    /// Decides how to retry a start that has failed with `error`. Returns `None` if the error is final.
    fn retry_for(self, error: &ServerError) -> Option<Retry> {
        match error {
            ServerError::AddressTaken { .. } if self != RejoinPolicy::Never => {
                Some(Retry::AfterDelay)
            }
            ServerError::Drained { .. } if self == RejoinPolicy::AfterDiskLossOrDrain => {
                Some(Retry::AfterWipe)
            }
            _ => None,
        }
    }
}

/// Starts the only store of a server process.
pub struct StoreLauncher<'a> {
    pub directory: &'a Path,
    /// The API version that the operator has requested, if any.
    pub api_version: Option<ApiVersion>,
    /// The flags to suggest if a port is in use.
    pub port_flags: PortFlags,
    pub rejoin: RejoinPolicy,
    /// Restarts the program after corruption was recorded. It returns only if that has failed.
    pub restart: fn() -> io::Result<()>,
    /// Cancels the start when it becomes true.
    pub halted: watch::Receiver<bool>,
    pub logger: &'a Logger,
}

impl StoreLauncher<'_> {
    /// Opens, heals and starts the store. Returns `None` if the start was cancelled.
    pub async fn start(
        &self,
        config: &mut Config,
        mut listeners: Listeners,
    ) -> Result<Option<Node>, StartError> {
        let security = listeners.security.clone();
        loop {
            let error = match self.start_once(config, listeners).await {
                Err(StartError::Server(error)) => error,
                started => return started,
            };

            match self.rejoin.retry_for(&error) {
                Some(Retry::AfterDelay) => {
                    warn!(self.logger, "waiting to replace the old store at this address"; "reason" => %error);
                    tokio::time::sleep(REPLACE_RETRY_DELAY).await;
                }
                Some(Retry::AfterWipe) => {
                    warn!(self.logger, "this store was drained, and joins as a new one");
                    let purpose = DirectoryPurpose::replicated_store(&config.raft_engine);
                    DataDirectory::wipe(self.directory, purpose)?;
                }
                None => return Err(error.into()),
            }

            // The failed attempt has closed the ports.
            listeners = Listeners::bind(config, self.port_flags, &security).await?;
        }
    }

    async fn start_once(
        &self,
        config: &Config,
        listeners: Listeners,
    ) -> Result<Option<Node>, StartError> {
        let scheduler = HttpClient::new(config.server.schedulers(), listeners.security.dialer());
        let connectivity = Connectivity::Network(listeners);
        let healer = Healer {
            config,
            directory: self.directory,
            connectivity: &connectivity,
            scheduler,
            logger: self.logger,
        };

        let engines = if config.storage.heal_corruption {
            restart_on_corruption(self.directory, self.restart);
            healer.open_and_heal().await?
        } else {
            record_unsafe_corruption(self.directory);
            healer.open_without_healing()?
        };

        let halted = self.halted.clone();
        let logger = self.logger.clone();
        let started =
            Node::start(config.clone(), self.api_version, engines, connectivity, halted, logger)
                .await;
        match &started {
            Ok(Some(node)) => node.enable_backup_jobs(crate::worker::start),
            // Some corruption shows only when the replicas are loaded, or when the store registers.
            Err(ServerError::Store(error)) => raise_alarm(error),
            Ok(None) | Err(_) => {}
        }
        Ok(started?)
    }
}
