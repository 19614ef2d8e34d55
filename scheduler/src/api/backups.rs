//! `/backup`, which is Skerry's own: the records of backups, restores and standbys, and the ownership of locations.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;

use super::handler::{Api, ApiResult, Json};
use super::input::{bad_request, parse_body};
use super::paths;
use super::routing::{get, post};
use crate::cluster::backups::BackupChange;
use crate::cluster::ownership::{OwnerCheck, OwnerVerdict};
use crate::state::backup::{BackupState, OnlineSettings};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::BACKUP, get(state).post(change))
        .route(paths::BACKUP_OWNER, post(check_owner))
        .route(paths::BACKUP_SETTINGS, get(settings))
}

async fn state(State(api): State<Api>) -> ApiResult<BackupState> {
    let state = api.leader_state.cluster().backup_state();
    // A deposed leader would tell a standby's writer that another command has taken over.
    api.leader_state.confirm_leadership().await?;
    Ok(Json(state))
}

async fn change(State(api): State<Api>, body: Bytes) -> ApiResult<bool> {
    // Not `parse_body`, which takes only objects: a change without fields is a string.
    let change: BackupChange = serde_json::from_slice(&body)
        .map_err(|error| bad_request(format!("invalid request body: {error}")))?;
    let is_applied =
        api.leader_state.decide(|cluster, now| cluster.change_backups(change, now)).await?;
    api.leader_state.confirm_leadership().await?;
    Ok(Json(is_applied))
}

async fn check_owner(State(api): State<Api>, body: Bytes) -> ApiResult<OwnerVerdict> {
    let check: OwnerCheck = parse_body(&body)?;
    let verdict = api.leader_state.decide(|cluster, _| cluster.check_owner(&check)).await?;
    // A deposed leader would take the stamps of its successor for foreign ones.
    api.leader_state.confirm_leadership().await?;
    Ok(Json(verdict))
}

async fn settings(State(api): State<Api>) -> Json<OnlineSettings> {
    Json(api.leader_state.cluster().online_settings())
}
