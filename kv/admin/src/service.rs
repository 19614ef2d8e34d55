//! Runs [`skerry_backup::service`] in a scheduler, for as long as that leads and has a schedule.
//!
//! It gets a thread and a runtime of its own, because compressing and hashing would delay the scheduler's timestamps.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_backup::service::{report_failure, run};
use skerry_base::time;
use skerry_net::Dialer;
use skerry_scheduler::leader_state::LeaderState;
use slog::{Logger, warn};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::cluster::{AdminClient, open_or_create_location};

/// How often a scheduler looks whether it leads and has a schedule.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a service that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// How a scheduler reaches its own port.
#[derive(Clone)]
pub struct BackupService {
    pub address: String,
    pub dialer: Dialer,
    pub logger: Logger,
}

impl BackupService {
    /// Runs until the future is dropped. `leader_state` returns nothing unless this scheduler leads.
    pub async fn run(self, leader_state: impl Fn() -> Option<Arc<LeaderState>>) -> Infallible {
        // Weak, because a leader's state holds its data directory open.
        let leader_with_work = || {
            let leader = leader_state()?;
            let state = leader.cluster().backup_state();
            (state.schedule.is_some() || state.has_stopped_log).then(|| Arc::downgrade(&leader))
        };

        loop {
            sleep(POLL_INTERVAL).await;
            let Some(leader) = leader_with_work() else { continue };

            // Dropping the sender stops the thread.
            let (running, stopped) = oneshot::channel::<()>();
            self.clone().spawn(leader.clone(), stopped);
            while !running.is_closed()
                && leader_with_work().is_some_and(|present| present.ptr_eq(&leader))
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn spawn(self, leader: Weak<LeaderState>, mut stopped: oneshot::Receiver<()>) {
        time::spawn("skerry-backup", move || {
            match Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("skerry-backup")
                .enable_all()
                .build()
            {
                Ok(runtime) => runtime.block_on(async {
                    tokio::select! {
                        () = self.serve_until_failure(leader) => sleep(RESTART_DELAY).await,
                        _ = &mut stopped => {}
                    }
                }),
                Err(error) => warn!(self.logger, "backups cannot start"; "error" => %error),
            }
        });
    }

    async fn serve_until_failure(&self, leader: Weak<LeaderState>) {
        let cluster =
            match AdminClient::connect_on_leader(self.address.clone(), self.dialer.clone(), leader)
                .await
            {
                Ok(cluster) => cluster,
                Err(error) => return warn!(self.logger, "backups cannot start"; "error" => %error),
            };

        // The client of an object store panics on some settings. That must not end one scheduler after the other.
        let Err(_panic) = AssertUnwindSafe(run(&cluster, &open_or_create_location, &self.logger))
            .catch_unwind()
            .await;
        report_failure(&cluster, "it panicked; see the scheduler's log").await;
    }
}
