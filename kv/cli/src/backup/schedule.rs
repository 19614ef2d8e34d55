//! Backups that the cluster makes by itself (`ctl backup every`).
//!
//! 1. The [`Schedule`] is one of the scheduler's etcd keys. So it is replicated, and only an admin can change it.
//! 2. Every scheduler looks at its own copy, and acts only while it leads. When a backup is due, it makes one as `ctl`
//!    would, on a thread of its own, and then deletes the expired ones.
//! 3. It records the outcome as the [`Status`], in a second key. A new leader goes on from there.
//!
//! A backup is abandoned when the schedule changes or the leadership is lost, and the next one resumes it. If an old
//! and a new leader overlap, the repository lets only one of them finish.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skerry_backup::Meter;
use skerry_backup::create::{Options, create};
use skerry_backup::expire::expire;
use skerry_base::time::Clock;
use skerry_client::grpc::SchedulerClient;
use skerry_proto::types::Ts;
use skerry_scheduler::health::backups::{SCHEDULE_KEY, STATUS_KEY, Schedule, Status};
use skerry_scheduler::leader_state::LeaderState;
use slog::{Logger, info, warn};

use super::{Connected, on_own_thread, repository_of, ts_before, without_panic};
use crate::error::Result;

/// How often a scheduler looks at the two keys.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long `ctl` waits for the first attempt. Wrong credentials, keys or folders fail at its beginning.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(10);
/// Old versions are kept for this many intervals, so that a late backup is still incremental.
const INTERVALS_KEPT: u32 = 3;
/// Each old file is verified once in this time.
const VERIFIED_WITHIN_SECONDS: u64 = 7 * 86_400;

/// Returns the cluster's schedule, with its status once there has been an attempt.
pub(crate) async fn get(scheduler: &SchedulerClient) -> Result<Option<(Schedule, Option<Status>)>> {
    Ok(Schedule::parse(
        scheduler.etcd_get(SCHEDULE_KEY).await?,
        scheduler.etcd_get(STATUS_KEY).await?,
    ))
}

/// Replaces the cluster's schedule. `None` ends it.
pub(crate) async fn set(scheduler: &SchedulerClient, schedule: Option<&Schedule>) -> Result<()> {
    Ok(scheduler.etcd_put(SCHEDULE_KEY, serde_json::to_vec(&schedule)?.into()).await?)
}

/// Returns the error of the first attempt under `schedule`, if that fails soon.
pub(crate) async fn early_failure(
    scheduler: &SchedulerClient,
    schedule: &Schedule,
) -> Option<String> {
    let outcome = async {
        loop {
            tokio::time::sleep(LOOK_INTERVAL / 5).await;
            if let Ok(Some((_, Some(status)))) = get(scheduler).await
                && status.set_ms == Some(schedule.set_ms)
            {
                return status.error;
            }
        }
    };
    tokio::time::timeout(FIRST_ATTEMPT_WAIT, outcome).await.ok()?
}

/// Makes a backup, deletes old ones, and records the outcome.
async fn attempt(
    schedule: &Schedule,
    address: String,
    mut status: Status,
    logger: &Logger,
) -> Result<()> {
    let cluster = Connected::on_node(address).await?;
    let result = without_panic(back_up(schedule, &cluster, &mut status, logger)).await;
    status.ended_ms = cluster.clock.wall_ms();
    match &result {
        Ok(()) => info!(logger, "backup made"; "url" => &schedule.url),
        Err(error) => warn!(logger, "backup failed"; "url" => &schedule.url, "error" => %error),
    }
    status.error = result.err().map(|error| error.0);
    Ok(cluster.scheduler.etcd_put(STATUS_KEY, serde_json::to_vec(&status)?.into()).await?)
}

async fn back_up(
    schedule: &Schedule,
    cluster: &Connected,
    status: &mut Status,
    logger: &Logger,
) -> Result<()> {
    let repository = repository_of(schedule)?;
    let meter = Meter::silent().limited(cluster.client.transport(), schedule.bytes_per_second);
    let next_within = schedule.interval().saturating_mul(INTERVALS_KEPT);
    let verified_within = VERIFIED_WITHIN_SECONDS / schedule.interval_seconds;
    let options = Options { is_full: false, next_within, is_scheduled: true, verified_within };
    let workers = cluster.workers(&repository).await?;
    let manifest = create(cluster, &repository, &workers, options, &meter).await?.manifest;
    if let Some(reason) = workers.trouble() {
        info!(logger, "the files of a backup went through the scheduler"; "because" => reason);
    }
    if !manifest.corrupted.is_empty()
        || status.last_backup.is_some_and(|(last, _)| last >= manifest.number)
    {
        status.repaired_ms = Some(status.began_ms);
    }
    status.last_backup_ms = Some(status.began_ms);
    status.last_backup = Some((manifest.number, manifest.ts));
    if let Some(keep) = schedule.keep_seconds.map(Duration::from_secs) {
        // By count as well as by time, so that no clock can make it delete more.
        let count = keep.as_secs().div_ceil(schedule.interval_seconds);
        expire(&repository, ts_before(Ts::from(manifest.ts).physical_ms(), keep), count).await?;
    }
    Ok(())
}

/// Keeps the schedule for the scheduler at `address`. `leader_state` returns nothing unless it leads.
pub(crate) async fn keep(
    leader_state: impl Fn() -> Option<Arc<LeaderState>>,
    address: String,
    logger: Logger,
) -> Infallible {
    let current = || {
        let leader_state = leader_state().filter(|leader_state| leader_state.knows_time())?;
        let (schedule, status) = leader_state.cluster().backup_schedule()?;
        Some((schedule, status, leader_state.now().wall_ms))
    };
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some((schedule, status, began_ms)) = current() else { continue };
        let log = leader_state().and_then(|leader_state| leader_state.cluster().backup_log());
        if !schedule.is_due(status.as_ref(), log.as_ref(), began_ms) {
            continue;
        }
        let (url, set_ms) = (schedule.url.clone(), Some(schedule.set_ms));
        let status = Status { url, set_ms, began_ms, ..status.unwrap_or_default() };
        let mut attempt = {
            let (schedule, address, logger) = (schedule.clone(), address.clone(), logger.clone());
            on_own_thread(async move || attempt(&schedule, address, status, &logger).await)
        };
        while current().is_some_and(|(current, ..)| current == schedule) {
            let Ok(ended) = tokio::time::timeout(LOOK_INTERVAL, &mut attempt).await else {
                continue;
            };
            if let Ok(Err(error)) = ended {
                // No status was recorded, so nothing else would delay the next attempt.
                warn!(logger, "backup failed"; "url" => &schedule.url, "error" => %error);
                tokio::time::sleep(schedule.retry_interval()).await;
            }
            break;
        }
    }
}
