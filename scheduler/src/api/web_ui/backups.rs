//! The backup section of `/page/overview`. It omits the progress of restores, because that contains user keys.

use std::cmp::Reverse;

use super::responses::{BackupScheduleInfo, BackupsSection, RestorableWindow, RestoreRow};
use crate::api::responses::{LagInfo, RecoveryPointInfo};
use crate::health::suggest;
use crate::state::backup::{BackupState, STANDBY_RESTORE};

/// The maximum number of unfinished restores that are listed.
const RESTORES_MAX: usize = 5;

/// Builds the section from the scheduler's backup records.
pub(super) fn section(state: &BackupState, now_ms: u64) -> BackupsSection {
    let mut restores = unfinished_restores(state, now_ms);
    let restore_count = restores.len();
    restores.truncate(RESTORES_MAX);

    let command = if state.schedule.is_none() && state.standby.is_none() {
        suggest(
            "Back up continuously to a bucket of yours",
            "backup every 1h s3://BUCKET/skerry --keep 7d --log",
        )
    } else {
        suggest("Show the backups", "backup status")
    };

    BackupsSection {
        schedule: schedule(state, now_ms),
        window: window(state, now_ms),
        standby: LagInfo::for_standby(state, now_ms),
        replaced_by: state.replaced.as_ref().map(|replaced| replaced.successor()),
        restore_count,
        restores,
        command,
    }
}

/// Describes the backup schedule and its last run. Returns `None` if no backups are scheduled.
fn schedule(state: &BackupState, now_ms: u64) -> Option<BackupScheduleInfo> {
    let schedule = state.schedule.as_ref()?;
    let status = state.status.as_ref();

    Some(BackupScheduleInfo {
        url: schedule.url.clone(),
        interval_seconds: schedule.interval_seconds,
        keep_seconds: schedule.keep_seconds,
        last_backup_ms: status.and_then(|status| status.last_backup_ms),
        error: status.and_then(|status| status.error.clone()),
        refusal: state.window.as_ref().and_then(|window| window.refusal.clone()),
        log: state.log.as_ref().map(|log| LagInfo::new(log, now_ms)),
    })
}

/// Describes the period that can be restored. Returns `None` if no backups are scheduled.
fn window(state: &BackupState, now_ms: u64) -> Option<RestorableWindow> {
    let recovery_point = RecoveryPointInfo::from_state(state, now_ms)?;
    let window = state.window.clone().unwrap_or_default();

    Some(RestorableWindow {
        oldest_backup_ms: window.oldest_backup_ms,
        recovery_point,
        damage: window.damage.map(|damage| damage.reason),
        error: window.error,
    })
}

/// Lists the unfinished restores, most recently active first. Omits a standby's own restore, and those whose alarm was
/// disarmed.
fn unfinished_restores(state: &BackupState, now_ms: u64) -> Vec<RestoreRow> {
    let mut rows: Vec<RestoreRow> = state
        .restores
        .iter()
        .filter(|(name, restore)| name.as_str() != STANDBY_RESTORE && !restore.is_disarmed)
        .map(|(_, restore)| RestoreRow {
            description: restore.describe(),
            is_running: restore.is_running(now_ms),
            updated_ms: restore.updated_ms,
        })
        .collect();
    rows.sort_by_key(|row| Reverse(row.updated_ms));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backup::RestoreRecord;

    #[test]
    fn only_the_latest_unfinished_restores_are_listed() {
        let mut state = BackupState::default();
        state.restores.insert(STANDBY_RESTORE.to_string(), RestoreRecord::default());
        for minute in 0..=8_u64 {
            let record = RestoreRecord {
                updated_ms: minute * 60_000,
                is_disarmed: minute == 0,
                ..RestoreRecord::default()
            };
            state.restores.insert(minute.to_string(), record);
        }

        let backups = section(&state, 8 * 60_000);

        let running: Vec<bool> = backups.restores.iter().map(|row| row.is_running).collect();
        assert_eq!(running, [true, false, false, false, false]);
        assert_eq!(backups.restore_count, 8);
    }
}
