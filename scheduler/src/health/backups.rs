//! The findings about backups, restores and standbys. `ctl backup status` shows them too.

use std::time::Duration;

use super::{Finding, FindingLevel, suggest};
use crate::cluster::placement::explain::format_short_duration;
use crate::state::backup::{
    BackupSchedule, BackupState, BackupStatus, LogStatus, RETRY_INTERVAL, STANDBY_RESTORE,
};

/// The longest time for which a cluster stays healthy after losing its recovery point, the newest time to which it can
/// be restored.
pub const DETECTION_TIME: Duration = Duration::from_secs(120);
/// A backup that has not ended this long after it was due may hang, or be unable to record its failure.
const LATE_AFTER: Duration = Duration::from_secs(3_600);

/// However short the period, backups are not stale until they are overdue by this long.
const STALE_AFTER_MIN: Duration = Duration::from_secs(RETRY_INTERVAL.as_secs() / 2);

/// How far the log of a continuous backup may be behind. This is longer than an election, and than the lock of a client
/// that has died.
const LAG_MAX: Duration = Duration::from_secs(60);
/// How long the warning stays after a backup has repaired corrupted files.
const REPAIR_WARNING_MS: u64 = 86_400_000;

/// Returns all findings about `state`. `leading_since_ms` is when this scheduler became the leader.
pub fn findings(state: &BackupState, leading_since_ms: u64, now_ms: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(schedule) = &state.schedule {
        findings.extend(check_schedule(state, schedule, leading_since_ms, now_ms));
    }
    if let Some(standby) = &state.standby {
        let finding = check_lag("This standby of the backups in", &standby.log, now_ms);
        findings.extend(finding.map(|finding| finding.with_subject("standby")));
        findings.extend(check_failed_tenants(&standby.log));
    }
    for finding in &mut findings {
        finding.command = Some(suggest("Show the backups", "backup status"));
    }

    if let Some(replaced) = &state.replaced {
        let advice = format!(
            "{} was promoted. Point all clients at it. This cluster still serves reads, so \
             that writes which the standby lacks can be exported. If the promotion was a mistake, stop the other \
             cluster, and run `skerry ctl backup allow-writes` here.",
            replaced.successor()
        );
        findings.push(Finding::fault("This cluster was replaced, and refuses writes", advice));
    }

    for (name, restore) in &state.restores {
        if name != STANDBY_RESTORE && restore.is_running(now_ms) {
            let title = format!("The {} has not ended", restore.describe());
            let advice = "Keep applications away from its keys until it has.";
            findings.push(Finding::warning(title, advice));
        }
    }
    findings
}

/// Checks the last backup, the log and the location of a schedule.
fn check_schedule(
    state: &BackupState,
    schedule: &BackupSchedule,
    leading_since_ms: u64,
    now_ms: u64,
) -> Vec<Finding> {
    let url = &schedule.url;

    // If this cluster may not write to the location, the other findings would only repeat that.
    if state.replaced.as_ref().is_some_and(|replaced| replaced.url == *url) {
        return Vec::new();
    }
    if let Some(refusal) = state.window.as_ref().and_then(|window| window.refusal.as_ref()) {
        let advice = format!("New writes are in no backup, because {refusal}.");
        return vec![Finding::fault(format!("Backups to {url} have stopped"), advice)];
    }

    let log_finding =
        state.log.as_ref().and_then(|log| check_lag("The continuous backup to", log, now_ms));
    let by_subject = [
        ("schedule", check_last_attempt(schedule, state.status.as_ref(), now_ms)),
        ("log", log_finding),
        ("location", check_location(state, schedule, leading_since_ms, now_ms)),
    ];
    by_subject
        .into_iter()
        .filter_map(|(subject, finding)| Some(finding?.with_subject(subject)))
        .collect()
}

/// Reports a scheduled backup that has failed, is overdue, or recently had to repair earlier ones.
fn check_last_attempt(
    schedule: &BackupSchedule,
    status: Option<&BackupStatus>,
    now_ms: u64,
) -> Option<Finding> {
    let url = &schedule.url;
    let last = status.cloned().unwrap_or_default();
    let age = match last.age(now_ms) {
        Some(age) => format!("The last good one is {} old.", format_short_duration(age)),
        None => "None has succeeded yet.".to_string(),
    };

    // One failure is already a fault: its cause may be that the earlier backups are gone, too.
    if let Some(error) = &last.error {
        let advice = format!("{age} The error: {error}");
        return Some(Finding::fault(format!("The backup to {url} failed"), advice));
    }

    // A backup may take longer than the interval. The first one has no usual duration, so it only gets a warning.
    let overdue = elapsed(schedule.due_ms(status, now_ms).max(schedule.set_ms), now_ms);
    // Backups are stale once they are overdue by two periods.
    let usual_period = schedule.interval().max(elapsed(last.began_ms, last.ended_ms));
    let is_stale =
        status.is_some() && overdue > usual_period.saturating_mul(2).max(STALE_AFTER_MIN);
    if is_stale || overdue > LATE_AFTER {
        let level = if is_stale { FindingLevel::Fault } else { FindingLevel::Warning };
        let advice = format!("{age} Check the location and the rate.");
        return Some(Finding::new(level, format!("The backup to {url} has not ended"), advice));
    }

    if last.repaired_ms?.abs_diff(now_ms) >= REPAIR_WARNING_MS {
        return None;
    }
    let advice = "The newest is whole again. `skerry ctl backup list` shows what can be restored. Find out what \
                  deletes or changes files there.";
    Some(Finding::warning(format!("Earlier backups in {url} are corrupted"), advice))
}

/// Reports a location in which an inspection has found damage, or which was not inspected recently.
fn check_location(
    state: &BackupState,
    schedule: &BackupSchedule,
    leading_since_ms: u64,
    now_ms: u64,
) -> Option<Finding> {
    let url = &schedule.url;
    let window = state.window.clone().unwrap_or_default();

    if let Some(damage) = &window.damage {
        let restorable = match window.recovery_point {
            Some(point) => {
                format!(
                    "The recovery point is {} old",
                    format_short_duration(elapsed(point.time_ms, now_ms))
                )
            }
            None => "Nothing can be restored".to_string(),
        };
        let advice =
            format!("{restorable}, because {}. A new backup closes the gap.", damage.reason);
        return Some(Finding::fault(format!("The backups in {url} have a gap"), advice));
    }

    // Until the first inspection, count from when this leader could have begun it.
    let checked_ms = match window.checked_ms {
        0 => schedule.set_ms.max(leading_since_ms),
        checked_ms => checked_ms,
    };
    let unchecked = Duration::from_millis(now_ms.abs_diff(checked_ms));
    if unchecked <= DETECTION_TIME {
        return None;
    }

    let advice = format!(
        "The location could not be inspected for {}.{}",
        format_short_duration(unchecked),
        error_suffix(window.error.as_deref())
    );
    Some(Finding::fault(format!("The recovery point in {url} is unknown"), advice))
}

/// Reports a continuous backup or a standby that is too far behind. In the title, the URL follows `title_prefix`.
fn check_lag(title_prefix: &str, log: &LogStatus, now_ms: u64) -> Option<Finding> {
    let lag = log.lag(now_ms);
    let error = error_suffix(log.error.as_deref());
    if lag <= LAG_MAX {
        if elapsed(log.lagging_tenants.first()?.reached_ms, now_ms) <= LAG_MAX {
            return None;
        }
        let advice = format!(
            "These are behind all other data: {}. A tenant falls behind if it has no leader, writes faster than it is \
             copied, or keeps less than a minute of history.{error}",
            log.describe_lagging_tenants()?
        );
        return Some(Finding::fault(
            format!("{title_prefix} {} is behind for some etcd tenants", log.url),
            advice,
        ));
    }

    let advice = format!("It lacks the changes of the last {}.{error}", format_short_duration(lag));
    Some(Finding::fault(format!("{title_prefix} {} is behind", log.url), advice))
}

fn check_failed_tenants(log: &LogStatus) -> Option<Finding> {
    let advice = format!(
        "A promotion would leave them closed: {}. The standby keeps trying to load them from the newest backup.",
        log.failed_tenants.as_ref()?
    );
    Some(Finding::fault("This standby cannot load some etcd tenants", advice))
}

fn error_suffix(error: Option<&str>) -> String {
    error.map(|error| format!(" The error: {error}")).unwrap_or_default()
}

fn elapsed(earlier_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.saturating_sub(earlier_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backup::{RecoveryWindow, TenantLag};

    #[test]
    fn a_tenant_that_is_behind_is_a_fault_although_the_log_is_current() {
        let lagging_tenants = vec![TenantLag { name: "shop".into(), reached_ms: 50_000 }];
        let log = LogStatus { reached_ms: 100_000, lagging_tenants, ..LogStatus::default() };
        assert!(check_lag("The log", &log, 110_000).is_none());

        let finding = check_lag("The log", &log, 111_000).unwrap();
        assert!(finding.level == FindingLevel::Fault && finding.advice.contains("shop by 50 s"));
    }

    #[test]
    fn a_backup_that_fails_or_is_overdue_is_a_fault() {
        let schedule = BackupSchedule { interval_seconds: 300, ..BackupSchedule::default() };
        let level = |status, now_ms| {
            check_last_attempt(&schedule, status, now_ms).map(|finding| finding.level)
        };
        let completed =
            BackupStatus { began_ms: 1_000, ended_ms: 9_000, ..BackupStatus::default() };
        let failed = BackupStatus { error: Some("no".to_string()), ..completed.clone() };

        assert_eq!(level(Some(&failed), 0), Some(FindingLevel::Fault));
        assert_eq!(level(None, 4_000_000), Some(FindingLevel::Warning));
        assert_eq!(level(Some(&completed), 400_000), None);
        assert_eq!(level(Some(&completed), 1_000_000), Some(FindingLevel::Fault));
    }

    #[test]
    fn a_log_backup_is_late_if_it_is_over_a_minute_off_in_either_direction() {
        let log = LogStatus { reached_ms: 100_000, ..LogStatus::default() };
        let is_late =
            [30_000, 160_000, 161_000].map(|now_ms| check_lag("", &log, now_ms).is_some());
        assert_eq!(is_late, [true, false, true]);
    }

    #[test]
    fn a_new_leader_does_not_hide_that_the_location_was_not_inspected() {
        let window = Some(RecoveryWindow { checked_ms: 1_000, ..RecoveryWindow::default() });
        let state = BackupState { window, ..BackupState::default() };
        let is_fault =
            |now_ms| check_location(&state, &BackupSchedule::default(), now_ms, now_ms).is_some();
        assert!(!is_fault(121_000) && is_fault(121_001));
    }
}
