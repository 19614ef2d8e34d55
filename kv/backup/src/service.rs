//! Runs a cluster's backup schedule (`ctl backup every`). The scheduler that leads hosts it, with three tasks:
//!
//! * One makes a backup whenever one is due, and then deletes the expired ones.
//! * One records the log, if the schedule has one.
//! * One [inspects](crate::inspect) the location, for the recovery point that `health` reports. Damage makes a backup
//!   due. A promotion that is recorded there makes this cluster read-only.
//!
//! Each task saves its outcome in the scheduler, and everything else that a new leader needs is in the location. The
//! tasks are cancelled when the schedule changes or the leadership is lost. If an old and a new leader overlap, the
//! location accepts each manifest and segment from only one of them.
//!
//! A *location* is the directory or bucket that holds the backups. The [log](crate::log) holds the changes between
//! backups, in numbered files called *segments*.

use std::cell::Cell;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join4};
use skerry_base::runtime::{run_until, timeout};
use skerry_client_core::ClientExt as _;
use skerry_proto::types::Ts;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::{
    BackupDamage, BackupPoint, BackupSchedule, BackupState, BackupStatus, LogStatus,
    RecoveryWindow, ReplacedRecord,
};
use slog::{Logger, info, warn};

use crate::cluster::{Admin, CallFuture, sleep};
use crate::create::{BackupOptions, create};
use crate::error::{Error, OwnershipError, Result};
use crate::expire::expire;
use crate::inspect::inspect;
use crate::log::{FlushPolicy, LOG_BARRIER, SegmentHeader, record};
use crate::meter::ProgressMeter;
use crate::owner::Ownership;
use crate::probe::check_is_probed;
use crate::repository::{ManifestCache, Repository};
use crate::text::ts_before;

/// How often the tasks poll the scheduler's records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after recording the log has failed. If the stores truncate their raft logs meanwhile, raw keys must be
/// reloaded.
const LOG_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two inspections.
pub const INSPECTION_INTERVAL: Duration = Duration::from_secs(30);
/// The time until the next inspection after one has failed or was refused.
const INSPECTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long [`set_schedule`] waits for the first backup. A wrong credential, key or directory makes it fail early.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(10);
/// How often [`set_schedule`] polls for the outcome of the first backup, while the user waits.
const FIRST_ATTEMPT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the inspection task checks whether another task has requested an early inspection.
const INSPECTION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Each old file is verified once in this time.
const VERIFY_CYCLE_SECONDS: u64 = 7 * 86_400;

/// Opens a repository, given its location and the path of its key file, if it is encrypted.
pub type OpenRepository<'a> = &'a dyn Fn(&str, Option<&Path>) -> Result<Repository>;

/// Replaces the cluster's schedule, and waits briefly to report a failure of the first backup. The caller must have
/// [probed](crate::probe) the location.
pub fn set_schedule(cluster: &dyn Admin, schedule: BackupSchedule) -> CallFuture<'_, ()> {
    Box::pin(async move {
        let set_ms = cluster.clock().wall_ms();
        let schedule = BackupSchedule { set_ms, ..schedule };
        cluster.change_backups(BackupChange::SetSchedule(schedule)).await?;

        let first_attempt = async {
            loop {
                sleep(cluster, FIRST_ATTEMPT_POLL_INTERVAL).await;
                if let Ok(BackupState { status: Some(status), .. }) = cluster.backup_state().await
                    && status.set_ms == Some(set_ms)
                {
                    return status.error;
                }
            }
        };
        match timeout(cluster.client().runtime(), FIRST_ATTEMPT_WAIT, first_attempt).await.flatten()
        {
            None => Ok(()),
            Some(error) => Err(Error::Refused(format!(
                "the first backup failed: {error}. The schedule is saved, and the scheduler keeps trying with its own \
                  credentials and files until you run `skerry ctl backup stop`"
            ))),
        }
    })
}

/// Runs the cluster's schedule, and each later one, until the future is dropped.
pub fn run<'a>(
    cluster: &'a dyn Admin,
    open: OpenRepository<'a>,
    logger: &'a Logger,
) -> LocalBoxFuture<'a, Infallible> {
    Box::pin(async move {
        let mut previous_schedule = None;
        loop {
            let schedule = read_state(cluster).await.schedule;
            let schedule_change = wait_for_schedule_change(cluster, schedule.as_ref());
            let Some(schedule) = &schedule else {
                schedule_change.await;
                continue;
            };

            let service =
                Service { cluster, open, logger, schedule, is_inspection_due: Cell::new(false) };
            let tasks = join4(
                service.abandon_previous_log(previous_schedule.replace(schedule.clone())),
                service.make_backups(),
                service.record_log(),
                service.inspect_location(),
            );
            run_until(schedule_change, Box::pin(tasks)).await;
        }
    })
}

/// Records a failure of the whole service as a failed backup, so that `health` shows it.
pub async fn report_failure(cluster: &dyn Admin, error: &str) {
    let state = read_state(cluster).await;
    let Some(BackupSchedule { url, set_ms, .. }) = state.schedule else { return };
    let status = BackupStatus {
        url,
        set_ms: Some(set_ms),
        ended_ms: cluster.clock().wall_ms(),
        error: Some(error.to_string()),
        ..state.status.unwrap_or_default()
    };

    // If this fails too, `health` reports the backup as overdue.
    let _ = cluster.change_backups(BackupChange::SaveStatus(status)).await;
}

/// Reads the scheduler's records of backups, and retries until it succeeds.
async fn read_state(cluster: &dyn Admin) -> BackupState {
    loop {
        if let Ok(state) = cluster.backup_state().await {
            return state;
        }
        sleep(cluster, POLL_INTERVAL).await;
    }
}

/// Waits until the cluster's schedule differs from `schedule`. Meanwhile, removes the GC barrier of a stopped log.
async fn wait_for_schedule_change(cluster: &dyn Admin, schedule: Option<&BackupSchedule>) {
    loop {
        let state = read_state(cluster).await;
        if state.schedule.as_ref() != schedule {
            return;
        }

        // A TTL of zero removes the barrier.
        if state.has_stopped_log
            && cluster.set_barrier(LOG_BARRIER.into(), 0, Duration::ZERO).await.is_ok()
        {
            // After a failure, the next round repeats both.
            let _ = cluster.change_backups(BackupChange::ForgetLog).await;
        }
        sleep(cluster, POLL_INTERVAL).await;
    }
}

/// The state that the tasks of one schedule share.
struct Service<'a> {
    cluster: &'a dyn Admin,
    open: OpenRepository<'a>,
    logger: &'a Logger,
    schedule: &'a BackupSchedule,
    /// Set by the other tasks when they know that the last inspection is out of date.
    is_inspection_due: Cell<bool>,
}

impl Service<'_> {
    /// Marks the log of the previous schedule as abandoned, so that its standbys do not mistake its end for a disaster.
    async fn abandon_previous_log(&self, previous: Option<BackupSchedule>) {
        let Some(previous) = previous.filter(|previous| previous.has_log) else { return };
        if self.schedule.has_log && self.schedule.url == previous.url {
            return;
        }

        let abandon = async {
            let repository = (self.open)(&previous.url, previous.key_file.as_deref())?;
            Ownership::check(self.cluster, &repository).await?;
            repository.abandon_log().await
        };
        if let Err(error) = abandon.await {
            info!(self.logger, "the end of the old backup log was not recorded"; "url" => previous.url, "because" => %error);
        }
    }

    /// Makes a backup whenever one is due, and saves its outcome. Never returns.
    async fn make_backups(&self) {
        let url = &self.schedule.url;
        loop {
            let state = read_state(self.cluster).await;
            let began_ms = self.now_ms();
            if !self.cluster.knows_time() || !state.is_backup_due(began_ms) {
                sleep(self.cluster, POLL_INTERVAL).await;
                continue;
            }

            let previous = state.status.clone().unwrap_or_default();
            let mut status = BackupStatus {
                url: url.clone(),
                set_ms: Some(self.schedule.set_ms),
                began_ms,
                ..previous
            };
            let result = self.back_up(state.unrepaired_damage(), &mut status).await;
            match &result {
                Ok(()) => info!(self.logger, "backup made"; "url" => url),
                Err(error) => warn!(self.logger, "backup failed"; "url" => url, "error" => %error),
            }

            status.ended_ms = self.now_ms();
            status.error = result.err().map(|error| error.to_string());
            let save_result = self.cluster.change_backups(BackupChange::SaveStatus(status)).await;
            self.is_inspection_due.set(true);

            // Without a saved status, nothing else would delay the next attempt.
            let delay =
                if save_result.is_ok() { POLL_INTERVAL } else { self.schedule.retry_interval() };
            sleep(self.cluster, delay).await;
        }
    }

    /// Makes one backup, records it in `status`, and deletes expired backups. `damage` is the finding of an inspection
    /// that this backup is to repair.
    async fn back_up(
        &self,
        damage: Option<&BackupDamage>,
        status: &mut BackupStatus,
    ) -> Result<()> {
        let Service { cluster, schedule, .. } = *self;
        let repository = self.repository()?;
        check_is_probed(&repository, self.schedule).await?;
        let interval_seconds = schedule.interval_seconds.max(1);

        // A backup that repairs another must not reuse any corrupted file.
        let verifies_all = damage.is_some_and(|damage| damage.is_in_backup);
        let verify_cycle_backups =
            if verifies_all { 1 } else { VERIFY_CYCLE_SECONDS / interval_seconds };
        let options = BackupOptions {
            is_full: false,
            // Old versions are kept for three intervals, so that a late backup is still incremental.
            next_within: schedule.interval().saturating_mul(3),
            is_scheduled: true,
            verify_cycle_backups,
        };

        let meter = ProgressMeter::silent()
            .with_rate_limit(cluster.client().runtime(), schedule.bytes_per_second);
        let workers = cluster.workers(&repository).await?;
        let manifest = create(cluster, &repository, &workers, options, &meter).await?.manifest;
        if let Some(reason) = workers.fallback_reason() {
            info!(self.logger, "the files of a backup went through the scheduler"; "because" => reason);
        }

        // A number is used again only if the location has lost backups.
        let reuses_number = status.last_backup.is_some_and(|last| last.number >= manifest.number);
        if damage.is_some() || reuses_number || !manifest.corrupted.is_empty() {
            status.repaired_ms = Some(status.began_ms);
        }
        status.last_backup_ms = Some(status.began_ms);
        status.last_backup = Some(BackupPoint { number: manifest.number, ts: manifest.ts });

        let state = read_state(cluster).await;
        if let Some(keep) = schedule.keep_seconds.map(Duration::from_secs)
            && !state.may_be_outdated
        {
            // Keep backups by count as well as by age, so that a wrong clock cannot cause more to be deleted.
            let mut count = keep.as_secs().div_ceil(interval_seconds);

            // While inspections lag behind, `health` reports an old recovery point, so its backup must be kept.
            if let Some(point) = state.recovery_point()
                && point.backup + 1 < manifest.number
            {
                count = count.max(manifest.number - point.backup + 1);
            }

            let keep_from = ts_before(Ts::from(manifest.ts).physical_ms(), keep);
            expire(&repository, keep_from, count).await?;
        }
        manifest.check_has_all_tenants()
    }

    /// Records the log for as long as the schedule has one, and restarts the recorder after each failure.
    async fn record_log(&self) {
        while let Some(mut status) = read_state(self.cluster).await.log {
            let Err(error) = self.record_until_failure(&mut status).await;
            let message = error.to_string();
            if status.error.as_ref() != Some(&message) {
                warn!(self.logger, "continuous backup failed"; "error" => &message);
                self.is_inspection_due.set(true);
            }

            // The inspection after the first refusal may have missed the promotion, so repeat it until it is recorded.
            if matches!(error, Error::NotOwner { reason: OwnershipError::Replaced { .. }, .. })
                && read_state(self.cluster).await.replaced.is_none()
            {
                self.is_inspection_due.set(true);
            }

            status.error = Some(message);
            self.save_log_status(&status).await;
            sleep(self.cluster, LOG_RETRY_INTERVAL).await;
        }
    }

    async fn record_until_failure(&self, status: &mut LogStatus) -> Result<Infallible> {
        let BackupSchedule { url, set_ms, .. } = self.schedule;
        let repository = self.repository()?;
        check_is_probed(&repository, self.schedule).await?;

        // If the log has vanished, do not start a new one. That would release the versions that the old log needs in
        // order to continue once it is back.
        let has_written_segments = status.set_ms == Some(*set_ms);
        if has_written_segments && repository.last_segment().await? == 0 {
            return Err(Error::Storage(format!(
                "the log is missing from {url}; check that it is mounted. If it is lost, set the schedule again"
            )));
        }

        let report = async |header: &SegmentHeader, error: Option<Error>| {
            header.update_status(status);
            status.set_ms = Some(*set_ms);
            status.error = error.map(|error| error.to_string());
            self.save_log_status(status).await;
        };
        record(self.cluster, &repository, FlushPolicy::default(), report).await
    }

    async fn save_log_status(&self, status: &LogStatus) {
        // If this fails, the log merely appears to lag.
        let _ = self.cluster.change_backups(BackupChange::SaveLog(status.clone())).await;
    }

    /// Inspects the location periodically and whenever another task requests it, and saves the result. Never returns.
    async fn inspect_location(&self) {
        let mut cache = InspectionCache::default();
        loop {
            self.is_inspection_due.set(false);
            let state = read_state(self.cluster).await;
            let previous = state.window.clone().unwrap_or_default();
            let mut window =
                RecoveryWindow { url: self.schedule.url.clone(), error: None, ..previous };

            if let Err(error) = self.update_window(&state, &mut window, &mut cache).await {
                window.error = Some(error.to_string());
            }
            let is_healthy = window.error.is_none() && window.refusal.is_none();
            let save_result = self.cluster.change_backups(BackupChange::SaveWindow(window)).await;

            let delay = if is_healthy && save_result.is_ok() {
                INSPECTION_INTERVAL
            } else {
                INSPECTION_RETRY_INTERVAL
            };
            let inspection_due = async {
                while !self.is_inspection_due.get() {
                    sleep(self.cluster, INSPECTION_POLL_INTERVAL).await;
                }
            };
            timeout(self.cluster.client().runtime(), delay, inspection_due).await;
        }
    }

    /// Inspects the location once, and updates `window`. `state` must have been read before, so that a backup which it
    /// records and the location lacks is really lost.
    async fn update_window(
        &self,
        state: &BackupState,
        window: &mut RecoveryWindow,
        cache: &mut InspectionCache,
    ) -> Result<()> {
        let began_ms = self.now_ms();
        // Open the repository each time, because a key file or a mount may have changed.
        let repository = self.repository()?.with_manifest_cache(cache.newest.clone());

        if let Err(error) = Ownership::check(self.cluster, &repository).await {
            return self.record_refusal(error, window).await;
        }
        window.refusal = None;

        let inspection = inspect(&repository, &window.verified).await?;
        let last_backup_ts = state.last_backup_ts();
        let is_in_backup = inspection.backup_damage.is_some();
        let damage = |reason: String| Some(BackupDamage { reason, is_in_backup, last_backup_ts });
        window.damage = match (&inspection.backup_damage, &inspection.log_damage) {
            (Some(error), _) | (None, Some(error)) => damage(error.to_string()),
            (None, None) if inspection.backup_ts < last_backup_ts => {
                damage("the last backup is missing".into())
            }
            (None, None) => None,
        };

        window.recovery_point = inspection.recovery_point;
        window.verified = inspection.verified;
        window.checked_ms = began_ms;
        window.oldest_backup_ms = cache.oldest_backup_ms(&repository).await?;
        Ok(())
    }

    /// Records in `window` that the cluster does not own the location, and marks the cluster as replaced if a standby
    /// was promoted. Any other kind of `error` is returned.
    async fn record_refusal(&self, error: Error, window: &mut RecoveryWindow) -> Result<()> {
        let Error::NotOwner { reason, .. } = &error else { return Err(error) };
        let url = self.schedule.url.clone();
        *window = RecoveryWindow {
            url: url.clone(),
            refusal: Some(error.to_string()),
            ..RecoveryWindow::default()
        };

        if let OwnershipError::Replaced { by_cluster_id } = *reason {
            self.cluster
                .change_backups(BackupChange::MarkReplaced(ReplacedRecord { url, by_cluster_id }))
                .await?;
        }
        Ok(())
    }

    fn repository(&self) -> Result<Repository> {
        (self.open)(&self.schedule.url, self.schedule.key_file.as_deref())
    }

    fn now_ms(&self) -> u64 {
        self.cluster.clock().wall_ms()
    }
}

/// Saves each inspection from downloading the newest and the oldest manifest, which grow with the cluster.
#[derive(Default)]
struct InspectionCache {
    newest: ManifestCache,
    oldest: Option<OldestBackup>,
}

struct OldestBackup {
    number: u64,
    time_ms: u64,
}

impl InspectionCache {
    /// Returns the time of the oldest backup with an intact manifest, in Unix milliseconds.
    async fn oldest_backup_ms(&mut self, repository: &Repository) -> Result<Option<u64>> {
        for number in repository.backup_numbers().await? {
            if let Some(oldest) = &self.oldest
                && oldest.number == number
            {
                return Ok(Some(oldest.time_ms));
            }

            if let Some(manifest) = repository.intact_manifest(number).await? {
                let time_ms = Ts::from(manifest.ts).physical_ms();
                self.oldest = Some(OldestBackup { number, time_ms });
                return Ok(Some(time_ms));
            }
        }
        Ok(None)
    }
}
