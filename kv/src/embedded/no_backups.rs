//! What an embedded cluster does about scheduled backups if the application has not supplied the code for them.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::state::backup::{BackupStatus, LocationProbe};
use skerry_scheduler::{Error, Result};
use slog::{Logger, error};

const ADVICE: &str = "this embedded database was opened without backups; add the crate skerry-admin to the \
    application, and open the database with `Db::with_backups(&settings, skerry_admin::BACKUPS)`";

/// Refuses the location of a new schedule, which would never run.
pub(super) fn refuse_location(_probe: LocationProbe) -> BoxFuture<'static, Result<()>> {
    Box::pin(async { Err(Error::InvalidValue(ADVICE.to_string())) })
}

/// Records an existing schedule as failed, so that the health checks show why it does not run. The database still
/// opens, because an upgrade must not stop an application.
pub(super) async fn report_schedule(leader_state: &Arc<LeaderState>, logger: &Logger) {
    let state = leader_state.cluster().backup_state();
    let Some(schedule) = state.schedule else { return };
    error!(logger, "scheduled backups do not run: {}", ADVICE);

    let change = BackupChange::SaveStatus(BackupStatus {
        url: schedule.url,
        set_ms: Some(schedule.set_ms),
        error: Some(ADVICE.to_string()),
        ..state.status.unwrap_or_default()
    });
    // If this fails, the health checks report the backup as overdue.
    let _ = leader_state.decide(|cluster, now| cluster.change_backups(change, now)).await;
}
