//! `/backup`: the records of backups, restores and standbys, and the ownership of backup locations. These paths are
//! Skerry extensions.

use axum::body::Bytes;
use axum::extract::State;
use axum::{Extension, Router};
use skerry_net::{Routine, Security};

use super::handler::{Api, ApiResult, Json, Refusal};
use super::input::{bad_request, parse_body};
use super::paths;
use super::routing::{get, post};
use crate::cluster::backups::BackupChange;
use crate::cluster::ownership::{OwnerCheck, OwnerVerdict};
use crate::state::backup::{BackupState, Grants, OnlineSettings};

/// A handler's result that may be marked as [`Routine`] for the audit log.
type MarkedResult<T> = Result<(Option<Extension<Routine>>, Json<T>), Refusal>;

pub(super) fn router(security: Security) -> Router<Api> {
    Router::new()
        .route(paths::BACKUP, get(state).post(change))
        .route(paths::BACKUP_OWNER, post(check_owner))
        .route(paths::BACKUP_SETTINGS, get(settings).layer(Extension(security)))
}

/// Returns all records of backups, restores and standbys.
async fn state(State(api): State<Api>) -> ApiResult<BackupState> {
    let state = api.leader_state.cluster().backup_state();

    // The stale state of a deposed leader could make the command that replays backups into a standby believe that
    // another command has taken over.
    api.leader_state.confirm_leadership().await?;
    Ok(Json(state))
}

/// Changes the backup records, and returns whether the change was applied.
async fn change(State(api): State<Api>, body: Bytes) -> MarkedResult<bool> {
    // `parse_body` accepts only objects, but a change without fields is serialised as a string.
    let change: BackupChange = serde_json::from_slice(&body)
        .map_err(|error| bad_request(format!("invalid request body: {error}")))?;
    let is_progress = matches!(change, BackupChange::SaveLog(_) | BackupChange::SaveWindow(_));

    let is_applied =
        api.leader_state.decide(|cluster, now| cluster.change_backups(change, now)).await?;
    api.leader_state.confirm_leadership().await?;

    let is_routine = is_progress && is_applied;
    Ok((is_routine.then_some(Extension(Routine)), Json(is_applied)))
}

/// Checks whether this cluster owns a backup location.
async fn check_owner(State(api): State<Api>, body: Bytes) -> MarkedResult<OwnerVerdict> {
    let check: OwnerCheck = parse_body(&body)?;
    let mut is_routine = false;
    let verdict = api
        .leader_state
        .decide(|cluster, _| {
            let decision = cluster.check_owner(&check)?;
            is_routine = check.is_routine(&decision);
            Ok(decision)
        })
        .await?;

    // A deposed leader would mistake the stamps that its successor has put on backup objects for another cluster's.
    api.leader_state.confirm_leadership().await?;
    Ok((is_routine.then_some(Extension(Routine)), Json(verdict)))
}

/// Returns the quotas, the settings that were changed at runtime, and the rights of clients.
async fn settings(
    State(api): State<Api>,
    Extension(security): Extension<Security>,
) -> (Extension<Routine>, Json<OnlineSettings>) {
    let config = security.current_config();
    let grants = config.tls_mode().map(|_| Grants {
        unlimited: [&config.node_names[..], &config.admin_names, &config.client_names].concat(),
        limited: config.limited_clients.clone(),
    });

    let settings = api.leader_state.cluster().online_settings();
    (Extension(Routine), Json(OnlineSettings { grants, ..settings }))
}
