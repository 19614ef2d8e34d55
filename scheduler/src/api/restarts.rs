//! The two requests that a store makes during a [rolling restart](crate::cluster::restarts). If a scheduler runs in the
//! same process, they also check the health of the scheduler's group. These paths are Skerry extensions.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};

use super::handler::{Api, ApiResult, Json};
use super::input::{parse_body, parse_store_id};
use super::paths;
use super::requests::RestartRequest;
use super::routing::post;
use crate::cluster::restarts::WaitReason;
use crate::leader_state::members::MemberStatus;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::STORE_PREPARE_STOP, post(prepare_stop))
        .route(paths::STORE_FINISH_START, post(finish_start))
}

/// Allows a store to stop, or returns the reason why it must wait.
async fn prepare_stop(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<WaitReason> {
    let id = parse_store_id(&id)?;
    let request: RestartRequest = parse_body(&body)?;

    // Stopping a member while another one is unhealthy could cost the group its quorum.
    let (callers, others) = partition_members(&api, &request);
    let is_member = !callers.is_empty();
    if is_member && let Some(other) = others.iter().find(|status| !status.is_healthy) {
        return Ok(Json(Some(format!("the scheduler {} is not healthy", other.member.name))));
    }

    let decision =
        api.leader_state.decide(move |cluster, now| cluster.prepare_stop(id, is_member, now));
    Ok(Json(decision.await?))
}

/// Completes a store's restart, or returns the reason why it must wait.
async fn finish_start(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<WaitReason> {
    let id = parse_store_id(&id)?;
    let request = parse_body::<RestartRequest>(&body)?;

    if request.member.is_some() {
        let (callers, _) = partition_members(&api, &request);
        if !callers.iter().any(|status| status.is_healthy) {
            return Ok(Json(Some("this node's scheduler is behind, or not a member".to_string())));
        }
    }

    Ok(Json(api.leader_state.decide(move |cluster, now| cluster.finish_start(id, now)).await?))
}

/// Returns the members at the caller's address, and all others.
fn partition_members(
    api: &Api,
    request: &RestartRequest,
) -> (Vec<MemberStatus>, Vec<MemberStatus>) {
    let members = api.leader_state.members(&api.address);
    members.into_iter().partition(|status| Some(status.address()) == request.member.as_deref())
}
