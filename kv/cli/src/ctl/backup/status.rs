//! `skerry ctl backup status`: shows the backup schedule, the recovery point or a standby's lag, and any problems.
//!
//! The *recovery point* is the newest point in time that can be restored. A *standby* is a cluster that keeps applying
//! the log of another cluster's continuous backup.

use serde_json::json;
use skerry_backup::cluster::Admin;
use skerry_backup::text::format_ts;
use skerry_scheduler::api::format_rfc3339;
use skerry_scheduler::health::FindingLevel;
use skerry_scheduler::health::backups::findings;
use skerry_scheduler::state::backup::{
    BackupSchedule, BackupState, LogStatus, RecoveryWindow, STANDBY_RESTORE,
};

use crate::ctl::output::CommandOutput;
use crate::error::Result;
use crate::output::text::{format_seconds, table};

pub(super) async fn status(cluster: &dyn Admin) -> Result<CommandOutput> {
    let mut state = cluster.backup_state().await?;
    state.restores.remove(STANDBY_RESTORE);
    let now_ms = cluster.clock().wall_ms();

    if let Some(standby) = &state.standby {
        let text =
            format!("standby of {}: {}\n", standby.log.url, format_progress(&standby.log, now_ms));
        return Ok(CommandOutput { text, json: json!({ "standby": standby.log }) });
    }

    let mut text = match &state.schedule {
        Some(schedule) => format_schedule(&state, schedule, now_ms),
        None => {
            "the cluster makes no backups; `skerry ctl backup every` sets a schedule\n".to_string()
        }
    };
    for finding in findings(&state, now_ms, now_ms) {
        let label = if finding.level == FindingLevel::Fault { "FAILED" } else { "warning" };
        text += &format!("{label}: {}. {}\n", finding.title, finding.advice);
    }
    for restore in state.restores.values().filter(|restore| !restore.is_running(now_ms)) {
        text += &format!("The {} was interrupted; --resume continues it.\n", restore.describe());
    }

    let mut json = json!({
        "schedule": state.schedule,
        "replaced": state.replaced,
        "unfinished_restores": state.restores.values().map(|restore| restore.describe()).collect::<Vec<_>>(),
    });
    if state.schedule.is_some() {
        json["status"] = json!(state.status);
        json["log"] = json!(state.log);
        json["recovery_point"] = json!(state.recovery_point());
    }
    Ok(CommandOutput { text, json })
}

/// Formats the schedule and its progress as a table. Fields without a value are omitted.
fn format_schedule(state: &BackupState, schedule: &BackupSchedule, now_ms: u64) -> String {
    let last_backup = state.status.as_ref().and_then(|status| status.last_backup);
    let due_ms = schedule.due_ms(state.status.as_ref(), now_ms);

    let fields = [
        ("to", Some(schedule.url.clone())),
        ("key file", schedule.key_file.as_ref().map(|file| file.display().to_string())),
        ("every", Some(format_seconds(schedule.interval_seconds))),
        ("kept for", Some(schedule.keep_seconds.map_or("ever".to_string(), format_seconds))),
        (
            "last",
            last_backup.map(|last| format!("backup {}, taken {}", last.number, format_ts(last.ts))),
        ),
        ("log", state.log.as_ref().map(|log| format_progress(log, now_ms))),
        (
            "recovery point",
            state.window.as_ref().and_then(|window| format_recovery_point(window, now_ms)),
        ),
        ("next", Some(if due_ms <= now_ms { "now".into() } else { format_rfc3339(due_ms) })),
    ];

    let rows: Vec<_> = fields
        .into_iter()
        .filter_map(|(name, value)| Some(vec![name.to_string(), value?]))
        .collect();
    table(&rows)
}

/// Formats the newest point in time that can be restored. Returns `None` if there is none.
fn format_recovery_point(window: &RecoveryWindow, now_ms: u64) -> Option<String> {
    let seconds = now_ms.saturating_sub(window.checked_ms) / 1_000;
    let point = window.recovery_point?;
    let exception = match point.lagging_tenant_count {
        0 => String::new(),
        count => format!(", but earlier for {count} of the etcd tenants"),
    };
    Some(format!("{}{exception}, checked {seconds} s ago", format_rfc3339(point.time_ms)))
}

/// Formats the position and the lag of a backup log, or of the standby that applies it.
fn format_progress(log: &LogStatus, now_ms: u64) -> String {
    let error = log.error.as_ref().map_or(String::new(), |error| format!("; FAILED: {error}"));
    if log.ts == 0 {
        return format!("has no segment yet{error}");
    }

    let lag_seconds = log.lag(now_ms).as_secs();
    let mut tenants = String::new();
    if let Some(lagging) = log.describe_lagging_tenants() {
        tenants += &format!("; etcd tenants that are further behind: {lagging}");
    }
    if let Some(failed) = &log.failed_tenants {
        tenants += &format!("; etcd tenants that FAILED to load: {failed}");
    }
    format!(
        "up to {}, {lag_seconds} s behind, segment {}{tenants}{error}",
        format_rfc3339(log.reached_ms),
        log.segment
    )
}
