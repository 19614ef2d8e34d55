//! Runs [`skerry_backup::service`] in a scheduler, while that scheduler is the leader and has a backup schedule.
//!
//! It gets a thread and a runtime of its own, because compressing and hashing would delay the scheduler's timestamps.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use skerry_backup::probe::run_step;
use skerry_backup::service::{report_failure, run};
use skerry_base::time;
use skerry_net::Dialer;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::state::backup::{LocationProbe, ProbeStep};
use skerry_server::node::backups::Backups;
use slog::{Logger, warn};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::cluster::{AdminClient, open_location, open_or_create_location};
use crate::worker;

/// How often a scheduler checks whether it is the leader and has a backup schedule.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a service that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long a step of a probe may take. The client of an object store would retry for minutes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// Lets an embedded cluster run scheduled backups. Pass it to `Db::with_backups` of the crate `skerry-kv`.
pub const BACKUPS: Backups = Backups {
    probe_location,
    start_worker: worker::start,
    run_schedule: |address, leader_state, logger| {
        let service = BackupService { address, dialer: Dialer::default(), logger };
        Box::pin(service.run(move || leader_state.upgrade()))
    },
};

/// The task that runs scheduled backups, as a client of the scheduler in the same process.
#[derive(Clone)]
pub struct BackupService {
    /// The address at which the scheduler reaches its own port.
    pub address: String,
    pub dialer: Dialer,
    pub logger: Logger,
}

impl BackupService {
    /// Runs until the future is dropped. `leader_state` must return `None` unless this scheduler is the leader.
    pub async fn run(self, leader_state: impl Fn() -> Option<Arc<LeaderState>>) -> Infallible {
        // The reference is weak, because a leader's state holds its data directory open.
        let leader_with_work = || {
            let leader = leader_state()?;
            let state = leader.cluster().backup_state();
            let has_work = state.schedule.is_some() || state.has_stopped_log;
            has_work.then(|| Arc::downgrade(&leader))
        };

        loop {
            sleep(POLL_INTERVAL).await;
            let Some(leader) = leader_with_work() else { continue };

            // Dropping the sender stops the thread.
            let (running, stopped) = oneshot::channel::<()>();
            self.clone().spawn(leader.clone(), stopped);
            while !running.is_closed()
                && leader_with_work().is_some_and(|current| current.ptr_eq(&leader))
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Starts the service's thread, which runs until the service fails or the sender of `stopped` is dropped.
    fn spawn(self, leader: Weak<LeaderState>, mut stopped: oneshot::Receiver<()>) {
        time::spawn("skerry-backup", move || {
            let runtime = Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("skerry-backup")
                .enable_all()
                .build();

            match runtime {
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
        let connect =
            AdminClient::connect_on_leader(self.address.clone(), self.dialer.clone(), leader);
        let cluster = match connect.await {
            Ok(cluster) => cluster,
            Err(error) => return warn!(self.logger, "backups cannot start"; "error" => %error),
        };

        // The object store's client panics on some settings. Such a schedule must not crash each new leader in turn.
        let Err(_panic) =
            AssertUnwindSafe(run(&cluster, &open_location, &self.logger)).catch_unwind().await;
        report_failure(&cluster, "it panicked; see the scheduler's log").await;
    }
}

/// Takes a step of a [probe](skerry_backup::probe) for this scheduler, whether or not it leads.
pub fn probe_location(probe: LocationProbe) -> BoxFuture<'static, skerry_scheduler::Result<()>> {
    // A share that does not respond blocks the thread that opens it.
    let (sender, receiver) = oneshot::channel();
    let url = probe.url.clone();
    time::spawn("skerry-backup", move || {
        let _ = sender.send(run_probe_step(&probe));
    });

    Box::pin(async move {
        let reason = match timeout(PROBE_TIMEOUT, receiver).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) => format!("the client of {url} has crashed; see the scheduler's log"),
            Err(_) => format!("{url} does not respond"),
        };
        Err(skerry_scheduler::Error::InvalidValue(reason))
    })
}

fn run_probe_step(probe: &LocationProbe) -> skerry_backup::Result<()> {
    // This is the only time that a scheduler creates the directory. Later, a missing one is an unmounted share.
    let open = match probe.step {
        ProbeStep::Create => open_or_create_location,
        ProbeStep::Check | ProbeStep::Confirm | ProbeStep::Remove => open_location,
    };
    let repository = open(&probe.url, probe.key_file.as_deref())?;

    let runtime = Builder::new_current_thread().enable_all().build().map_err(|source| {
        skerry_backup::Error::Io { action: "start a runtime".to_string(), source }
    })?;
    runtime.block_on(run_step(&repository, probe.id, probe.step))
}
