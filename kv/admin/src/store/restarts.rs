//! A store's side of rolling restarts.
//!
//! * After a start, the store is ready once its replicas have caught up, and no region waits for it.
//! * Before a stop, the store keeps serving until it has the [restart lock](skerry_scheduler::cluster::restarts).
//!
//! A store never refuses to stop. The wait for the lock ends at its timeout, or when no scheduler responds.

use std::collections::BTreeSet;
use std::time::Duration;

use skerry_base::time::{Clock as _, SystemClock};
use skerry_net::Dialer;
use skerry_proto::types::StoreId;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::RestartRequest;
use skerry_scheduler::cluster::restarts::WaitReason;
use skerry_server::config::Config;
use skerry_server::node::Node;
use skerry_storage::storage::replica_lag::find_lagging_regions;
use slog::{Logger, info};
use tokio::time::{sleep, timeout};

use super::error::StopError;
use crate::error::{Error, Result};
use crate::http::{HttpClient, decode_json};

/// The delay between requests to the scheduler.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long one scheduler may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Schedulers that do not respond for this long, far longer than an election, are assumed to be shutting down too.
const NO_SCHEDULER_TIMEOUT: Duration = Duration::from_secs(20);

/// Coordinates the start and the stop of a running store with the scheduler.
pub struct RestartCoordinator<'a> {
    pub node: &'a Node,
    pub config: &'a Config,
    /// The address of the scheduler in this process, if there is one.
    pub own_scheduler: Option<&'a str>,
    pub dialer: &'a Dialer,
    pub logger: &'a Logger,
}

impl RestartCoordinator<'_> {
    /// Waits until the store's replicas have caught up, and the scheduler agrees that its start is complete.
    pub async fn wait_until_ready(&self) {
        let schedulers = self.config.server.schedulers();
        let storage = self.node.storage();
        let store_id = StoreId::new(self.node.store_id());
        let mut last_reason = String::new();
        let mut lagging: BTreeSet<_> = storage.regions().iter().map(|region| region.id).collect();

        loop {
            lagging = find_lagging_regions(storage, store_id, &lagging).await;
            let reason = if lagging.is_empty() {
                match self.query_schedulers(paths::STORE_FINISH_START, &schedulers).await {
                    Ok(None) => break,
                    Ok(Some(reason)) => reason,
                    Err(error) => error.to_string(),
                }
            } else {
                format!("replicas that have not caught up: {}", lagging.len())
            };
            self.log_and_sleep("not ready", reason, &mut last_reason).await;
        }
        info!(self.logger, "the store has caught up, and is ready");
    }

    /// Waits for up to `limit` until the cluster can do without this store.
    pub async fn wait_until_safe_to_stop(&self, limit: Duration) -> Result<(), StopError> {
        let schedulers = schedulers_for_stop(self.config, self.own_scheduler);
        if schedulers.is_empty() {
            return Ok(());
        }

        match timeout(limit, self.take_restart_lock(&schedulers)).await {
            Ok(result) => result.map_err(StopError::Scheduler),
            Err(_elapsed) => Err(StopError::TimedOut),
        }
    }

    /// Requests the restart lock until it is granted. Fails if no scheduler responds for [`NO_SCHEDULER_TIMEOUT`].
    async fn take_restart_lock(&self, schedulers: &[String]) -> Result<()> {
        let mut last_response = SystemClock.monotonic();
        let mut last_reason = String::new();

        loop {
            let reason = match self.query_schedulers(paths::STORE_PREPARE_STOP, schedulers).await {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => {
                    last_response = SystemClock.monotonic();
                    reason
                }
                Err(error) if SystemClock.monotonic() > last_response + NO_SCHEDULER_TIMEOUT => {
                    return Err(error);
                }
                Err(error) => error.to_string(),
            };
            self.log_and_sleep("waiting to stop", reason, &mut last_reason).await;
        }
    }

    /// Tries the schedulers in turn. Each has its own timeout, because the former address of a pod neither accepts nor
    /// refuses a connection.
    async fn query_schedulers(&self, path: &str, schedulers: &[String]) -> Result<WaitReason> {
        let path = paths::with_parameter(path, self.node.store_id());
        let request = RestartRequest { member: self.own_scheduler.map(String::from) };

        let mut failure = Error::Unavailable("no scheduler responds".to_string());
        for address in schedulers {
            let scheduler = HttpClient::new(vec![address.clone()], self.dialer.clone());
            match timeout(RESPONSE_TIMEOUT, scheduler.post(&path, &request)).await {
                Ok(Ok(response)) => return decode_json(response),
                Ok(Err(error)) => failure = error,
                Err(_elapsed) => {}
            }
        }
        Err(failure)
    }

    /// Logs `reason` unless it was the last one logged, and pauses before the next attempt.
    async fn log_and_sleep(&self, state: &str, reason: String, last_reason: &mut String) {
        if reason != *last_reason {
            info!(self.logger, "{state}"; "reason" => &reason);
            *last_reason = reason;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the schedulers to ask for the restart lock. The scheduler in this process is left out, because it still
/// responds when the cluster is being uninstalled and all others are gone.
fn schedulers_for_stop(config: &Config, own_scheduler: Option<&str>) -> Vec<String> {
    match own_scheduler {
        Some(own_address) => config
            .scheduler
            .join
            .iter()
            .filter(|address| *address != own_address)
            .cloned()
            .collect(),
        None => config.server.schedulers(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_does_not_ask_its_own_scheduler_whether_it_may_stop() {
        let cases: [(&[&str], &[&str]); 3] =
            [(&[], &[]), (&["own:1"], &[]), (&["a:1", "own:1", "b:1"], &["a:1", "b:1"])];
        for (join, expected) in cases {
            let mut config = Config::default();
            config.scheduler.join = join.iter().map(ToString::to_string).collect();
            assert_eq!(schedulers_for_stop(&config, Some("own:1")), expected);
            assert_eq!(schedulers_for_stop(&config, None), config.server.schedulers());
        }
    }
}
