//! Runs the continuous backup (`ctl backup every --log`) at the scheduler that leads, and records its [`LogStatus`].
//!
//! The repository has all that a new leader needs. If an old and a new one overlap, it takes each segment from one.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use skerry_backup::create::Cluster as _;
use skerry_backup::log::{BARRIER, Head, Pace, record};
use skerry_scheduler::health::backup_log::{LOG_KEY, LogStatus};
use skerry_scheduler::health::backups::Schedule;
use skerry_scheduler::leader_state::LeaderState;
use slog::{Logger, warn};

use super::schedule::LOOK_INTERVAL;
use super::{Connected, note_segment, on_own_thread, repository_of, without_panic};
use crate::error::{Error, Result};

/// The pause after a failure. Raw keys must be reloaded if the stores' logs pass them meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the log for the scheduler at `address`. `leader_state` returns nothing unless it leads.
pub(crate) async fn keep(
    leader_state: impl Fn() -> Option<Arc<LeaderState>>,
    address: String,
    logger: Logger,
) -> Infallible {
    let current = || {
        let leader_state = leader_state()?;
        let cluster = leader_state.cluster();
        let log = cluster.backup_schedule().map(|it| it.0).zip(cluster.backup_log());
        (log.is_some() || cluster.etcd_value(LOG_KEY).is_some()).then_some(log)
    };
    let mut last_error = String::new();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(log) = current() else { continue };
        let (schedule, address) = (log.clone().map(|it| it.0), address.clone());
        let mut running = on_own_thread(async move || {
            let cluster = Connected::on_node(address).await?;
            match log {
                Some((schedule, status)) => Err(run(&cluster, &schedule, status).await),
                None => end(&cluster).await,
            }
        });
        while current().is_some_and(|log| log.map(|it| it.0) == schedule) {
            let Ok(ended) = tokio::time::timeout(LOOK_INTERVAL, &mut running).await else {
                continue;
            };
            if let Ok(Err(Error(error))) = ended {
                if error != last_error {
                    warn!(logger, "continuous backup failed"; "error" => &error);
                }
                last_error = error;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            break;
        }
    }
}

async fn run(cluster: &Connected, schedule: &Schedule, mut status: LogStatus) -> Error {
    // A status that is not saved shows as a lag.
    let save = async |status: &LogStatus| {
        let _ = cluster.scheduler.etcd_put(LOG_KEY, json!(status).to_string().into()).await;
    };
    let has_segments = status.set_ms == Some(schedule.set_ms);
    let report = async |head: &Head, trouble: Option<skerry_backup::Error>| {
        note_segment(&mut status, head);
        status.set_ms = Some(schedule.set_ms);
        status.error = trouble.map(|error| error.to_string());
        save(&status).await;
    };
    let recorded = async {
        let repository = repository_of(schedule)?;
        // A new run would release the versions with which the old one can go on.
        if has_segments && repository.last_segment().await? == 0 {
            return Err(Error(format!(
                "the log is gone from {}; is it mounted? If it is lost, set the schedule again",
                schedule.url
            )));
        }
        Ok(record(cluster, &repository, Pace::default(), report).await?)
    };
    let Err(error) = without_panic(recorded).await;
    save(&LogStatus { error: Some(error.0.clone()), ..status }).await;
    error
}

/// Releases the versions that a stopped log has held.
async fn end(cluster: &Connected) -> Result<()> {
    cluster.set_barrier(BARRIER.into(), 0, Duration::ZERO).await?;
    Ok(cluster.scheduler.etcd_delete(LOG_KEY).await?)
}
