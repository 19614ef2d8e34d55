//! Runs a cluster's backup schedule (`ctl backup every`). The scheduler that leads hosts it, with three tasks:
//!
//! * One makes a backup whenever one is due, and then deletes the expired ones.
//! * One records the log, if the schedule has one.
//! * One [inspects](crate::inspect) the location, for the recovery point that `health` reports. Damage makes a backup
//!   due. A promotion that is recorded there makes this cluster read-only.
//!
//! Each saves its outcome in the scheduler, and the location has all else that a new leader needs. The tasks are
//! abandoned when the schedule changes or the leadership is lost. If an old and a new leader overlap, the location
//! takes each manifest and segment from only one of them.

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
    BackupDamage, BackupSchedule, BackupState, BackupStatus, LogStatus, RecoveryWindow,
    ReplacedRecord,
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
use crate::repository::Repository;
use crate::text::ts_before;

/// How often the tasks look at the scheduler's records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after the log has failed. Raw keys must be reloaded if the stores' logs pass them meanwhile.
const LOG_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two inspections, and the same while something is wrong.
pub const INSPECTION_INTERVAL: Duration = Duration::from_secs(30);
const INSPECTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long [`set_schedule`] waits for the first attempt. Wrong credentials, keys or folders fail at its beginning.
const FIRST_ATTEMPT_WAIT: Duration = Duration::from_secs(10);
/// Old versions are kept for this many intervals, so that a late backup is still incremental.
const INTERVALS_KEPT: u32 = 3;
/// Each old file is verified once in this time.
const VERIFY_CYCLE_SECONDS: u64 = 7 * 86_400;

/// Opens a location, with the key in a file.
pub type OpenRepository<'a> = &'a dyn Fn(&str, Option<&Path>) -> Result<Repository>;

/// Replaces the cluster's schedule. Only a scheduler has the credentials that count, so its first attempt tests them.
pub fn set_schedule(cluster: &dyn Admin, schedule: BackupSchedule) -> CallFuture<'_, ()> {
    Box::pin(async move {
        let set_ms = cluster.clock().wall_ms();
        cluster
            .change_backups(BackupChange::SetSchedule(BackupSchedule { set_ms, ..schedule }))
            .await?;

        let first_attempt = async {
            loop {
                sleep(cluster, POLL_INTERVAL / 5).await;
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
                 credentials and files; `skerry ctl backup stop` ends that"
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
        let mut previous = None;
        loop {
            let schedule = read_state(cluster).await.schedule;
            let changed = wait_for_schedule_change(cluster, schedule.as_ref());
            let Some(schedule) = &schedule else {
                changed.await;
                continue;
            };

            let service =
                Service { cluster, open, logger, schedule, is_inspection_due: Cell::new(false) };
            let tasks = join4(
                service.abandon_previous_log(previous.replace(schedule.clone())),
                service.make_backups(),
                service.record_log(),
                service.inspect_location(),
            );
            run_until(changed, Box::pin(tasks)).await;
        }
    })
}

/// Saves a failure of the whole service as that of a backup, so that `health` shows it.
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
    // Otherwise the backup shows as overdue.
    let _ = cluster.change_backups(BackupChange::SaveStatus(status)).await;
}

async fn read_state(cluster: &dyn Admin) -> BackupState {
    loop {
        if let Ok(state) = cluster.backup_state().await {
            return state;
        }
        sleep(cluster, POLL_INTERVAL).await;
    }
}

/// Meanwhile releases the versions that a stopped log has held.
async fn wait_for_schedule_change(cluster: &dyn Admin, schedule: Option<&BackupSchedule>) {
    loop {
        let state = read_state(cluster).await;
        if state.schedule.as_ref() != schedule {
            return;
        }
        if state.has_stopped_log
            && cluster.set_barrier(LOG_BARRIER.into(), 0, Duration::ZERO).await.is_ok()
        {
            // After a failure, the next round repeats both.
            let _ = cluster.change_backups(BackupChange::ForgetLog).await;
        }
        sleep(cluster, POLL_INTERVAL).await;
    }
}

struct Service<'a> {
    cluster: &'a dyn Admin,
    open: OpenRepository<'a>,
    logger: &'a Logger,
    schedule: &'a BackupSchedule,
    /// Set by the other tasks when they know that the last inspection is out of date.
    is_inspection_due: Cell<bool>,
}

impl Service<'_> {
    /// Tells the standbys of the previous schedule that their log has not ended by a disaster.
    async fn abandon_previous_log(&self, previous: Option<BackupSchedule>) {
        let Some(previous) = previous.filter(|previous| previous.has_log) else { return };
        if self.schedule.has_log && self.schedule.url == previous.url {
            return;
        }

        let left = async {
            let repository = (self.open)(&previous.url, previous.key_file.as_deref())?;
            Ownership::check(self.cluster, &repository).await?;
            repository.abandon_log().await
        };
        if let Err(error) = left.await {
            info!(self.logger, "the end of the old log was not recorded"; "url" => previous.url, "because" => %error);
        }
    }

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
            let saved = self.cluster.change_backups(BackupChange::SaveStatus(status)).await;
            self.is_inspection_due.set(true);

            // Without a saved status, nothing else would delay the next attempt.
            let pause = if saved.is_ok() { POLL_INTERVAL } else { self.schedule.retry_interval() };
            sleep(self.cluster, pause).await;
        }
    }

    async fn back_up(
        &self,
        damage: Option<&BackupDamage>,
        status: &mut BackupStatus,
    ) -> Result<()> {
        let Service { cluster, schedule, .. } = *self;
        let repository = self.repository()?;
        self.check_unstamped_log(&repository).await?;
        let interval_seconds = schedule.interval_seconds.max(1);

        // A backup that repairs another must not take over any corrupted file.
        let verifies_all = damage.is_some_and(|damage| damage.is_in_backup);
        let options = BackupOptions {
            is_full: false,
            next_within: schedule.interval().saturating_mul(INTERVALS_KEPT),
            is_scheduled: true,
            verify_cycle_backups: if verifies_all {
                1
            } else {
                VERIFY_CYCLE_SECONDS / interval_seconds
            },
        };
        let meter = ProgressMeter::silent()
            .with_rate_limit(cluster.client().runtime(), schedule.bytes_per_second);
        let workers = cluster.workers(&repository).await?;
        let manifest = create(cluster, &repository, &workers, options, &meter).await?.manifest;
        if let Some(reason) = workers.fallback_reason() {
            info!(self.logger, "the files of a backup went through the scheduler"; "because" => reason);
        }

        let reuses_number = status.last_backup.is_some_and(|(last, _)| last >= manifest.number);
        if damage.is_some() || reuses_number || !manifest.corrupted.is_empty() {
            status.repaired_ms = Some(status.began_ms);
        }
        status.last_backup_ms = Some(status.began_ms);
        status.last_backup = Some((manifest.number, manifest.ts));

        if let Some(keep) = schedule.keep_seconds.map(Duration::from_secs) {
            // By count as well as by time, so that no clock can make it delete more.
            let mut count = keep.as_secs().div_ceil(interval_seconds);

            // While inspections are behind, `health` goes on reporting an old recovery point.
            if let Some(point) = read_state(cluster).await.recovery_point()
                && point.backup + 1 < manifest.number
            {
                count = count.max(manifest.number - point.backup + 1);
            }
            expire(&repository, ts_before(Ts::from(manifest.ts).physical_ms(), keep), count)
                .await?;
        }
        manifest.check_has_all_tenants()
    }

    async fn record_log(&self) {
        while let Some(mut status) = read_state(self.cluster).await.log {
            let Err(error) = self.record_until_failure(&mut status).await;
            let message = error.to_string();
            if status.error.as_ref() != Some(&message) {
                warn!(self.logger, "continuous backup failed"; "error" => &message);
                self.is_inspection_due.set(true);
            }

            // The inspection that the first refusal has caused may have missed the promotion.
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
        self.check_unstamped_log(&repository).await?;

        // A new run would release the versions with which the old one can go on.
        let has_written_segments = status.set_ms == Some(*set_ms);
        if has_written_segments && repository.last_segment().await? == 0 {
            return Err(Error::Storage(format!(
                "the log is gone from {url}; is it mounted? If it is lost, set the schedule again"
            )));
        }

        let report = async |head: &SegmentHeader, trouble: Option<Error>| {
            head.update_status(status);
            status.set_ms = Some(*set_ms);
            status.error = trouble.map(|error| error.to_string());
            self.save_log_status(status).await;
        };
        record(self.cluster, &repository, FlushPolicy::default(), report).await
    }

    async fn save_log_status(&self, status: &LogStatus) {
        // A status that is not saved shows as a lag.
        let _ = self.cluster.change_backups(BackupChange::SaveLog(status.clone())).await;
    }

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
            let is_well = window.error.is_none() && window.refusal.is_none();
            let saved = self.cluster.change_backups(BackupChange::SaveWindow(window)).await;

            let pause = if is_well && saved.is_ok() {
                INSPECTION_INTERVAL
            } else {
                INSPECTION_RETRY_INTERVAL
            };
            let requested = async {
                while !self.is_inspection_due.get() {
                    sleep(self.cluster, POLL_INTERVAL / 4).await;
                }
            };
            timeout(self.cluster.client().runtime(), pause, requested).await;
        }
    }

    /// `state` was read before the location, so all that it names must be there.
    async fn update_window(
        &self,
        state: &BackupState,
        window: &mut RecoveryWindow,
        cache: &mut InspectionCache,
    ) -> Result<()> {
        let began_ms = self.now_ms();
        // Opened each time, because a key file or a mount may have changed.
        let repository = self.repository()?.with_manifest_cache(cache.newest.clone());

        let owned = async {
            Ownership::check(self.cluster, &repository).await?;
            self.check_unstamped_log(&repository).await
        };
        if let Err(error) = owned.await {
            return self.record_refusal(error, window).await;
        }
        window.refusal = None;

        let found = inspect(&repository, &window.verified).await?;
        let last_backup_ts = state.last_backup_ts();
        let damage = |reason: String, is_in_backup| {
            Some(BackupDamage { reason, is_in_backup, last_backup_ts })
        };
        window.damage = match (&found.backup_damage, &found.log_damage) {
            (Some(error), _) => damage(error.to_string(), true),
            (None, Some(error)) => damage(error.to_string(), false),
            (None, None) if found.backup_ts < last_backup_ts => {
                damage("the last backup is missing".into(), false)
            }
            (None, None) => None,
        };
        window.recovery_point = found.recovery_point;
        window.verified = found.verified;
        window.checked_ms = began_ms;
        window.oldest_backup_ms = cache.oldest_backup_ms(&repository).await?;
        Ok(())
    }

    /// Returns `error` unless it says that the location is not this cluster's.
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

    /// Version 0.1.0 writes no stamps, but saves the number of each segment just after writing it. So a segment beyond
    /// that number is of another history, unless its scheduler was stopped in between.
    async fn check_unstamped_log(&self, repository: &Repository) -> Result<()> {
        let Some(last) = repository.last_intact_header().await?.filter(|head| head.stamp.is_none())
        else {
            return Ok(());
        };
        let saved = self.cluster.backup_state().await?.log.map_or(0, |log| log.segment);
        if saved > 0 && last.number > saved + 1 {
            return Err(Error::NotOwner {
                location: repository.location().to_string(),
                reason: OwnershipError::Diverged,
            });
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

/// Spares each inspection the download of two manifests, which grow with the cluster.
#[derive(Default)]
struct InspectionCache {
    newest: crate::repository::ManifestCache,
    /// The number and the time of the oldest backup.
    oldest: Option<(u64, u64)>,
}

impl InspectionCache {
    async fn oldest_backup_ms(&mut self, repository: &Repository) -> Result<Option<u64>> {
        for number in repository.backup_numbers().await? {
            if self.oldest.is_none_or(|(known, _)| known != number) {
                let Some(manifest) = repository.intact_manifest(number).await? else { continue };
                self.oldest = Some((number, Ts::from(manifest.ts).physical_ms()));
            }
            return Ok(self.oldest.map(|(_, time_ms)| time_ms));
        }
        Ok(None)
    }
}
