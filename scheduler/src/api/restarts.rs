//! The two calls of a [rolling restart](crate::cluster::restarts). For a node they also check the scheduler's members.
//! These paths are Skerry's own.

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

async fn prepare_stop(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<WaitReason> {
    let id = parse_store_id(&id)?;
    let (own, others) = partition_members(&api, &parse_body(&body)?);
    let is_member = !own.is_empty();
    if is_member && let Some(other) = others.iter().find(|it| !it.is_healthy) {
        return Ok(Json(Some(format!("the scheduler {} is not healthy", other.member.name))));
    }
    let decided =
        api.leader_state.decide(move |cluster, now| cluster.prepare_stop(id, is_member, now));
    Ok(Json(decided.await?))
}

async fn finish_start(
    State(api): State<Api>,
    Path(id): Path<String>,
    body: Bytes,
) -> ApiResult<WaitReason> {
    let id = parse_store_id(&id)?;
    let request = parse_body::<RestartRequest>(&body)?;
    if request.member.is_some()
        && !partition_members(&api, &request).0.iter().any(|it| it.is_healthy)
    {
        return Ok(Json(Some("this node's scheduler is behind, or not a member".to_string())));
    }
    Ok(Json(api.leader_state.decide(move |cluster, now| cluster.finish_start(id, now)).await?))
}

/// Returns the members at the caller's address, and all others.
fn partition_members(
    api: &Api,
    request: &RestartRequest,
) -> (Vec<MemberStatus>, Vec<MemberStatus>) {
    api.leader_state.members(&api.address).into_iter().partition(|listed| {
        let address = listed.member.client_urls[0].split_once("://").unwrap_or_default().1;
        Some(address) == request.member.as_deref()
    })
}
