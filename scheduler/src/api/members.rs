//! `/members`, `/leader` and `/health`: lists and removes the members of the scheduler's Raft group, and transfers its
//! leadership.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use serde_json::{Value, json};

use super::handler::{Api, ApiResult, Json, to_sorted_json};
use super::input::{bad_request, parse_body};
use super::paths;
use super::requests::PriorityRequest;
use super::responses::{MemberHealth, MemberInfo};
use super::routing::{delete, get, post};
use crate::leader_state::members::MemberStatus;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::HEALTH, get(health))
        .route("/members", get(members))
        .route(paths::MEMBER, post(set_priority).delete(remove_by_name))
        .route("/members/id/{id}", delete(remove_by_id))
        .route(paths::LEADER, get(leader))
        .route(paths::LEADER_RESIGN, post(resign))
        .route(paths::LEADER_TRANSFER, post(transfer))
}

/// Lists the members with their health and role.
pub(super) async fn health(State(api): State<Api>) -> Json<Value> {
    let to_json = |status: MemberStatus| {
        let role = status.role();
        let MemberStatus { member, is_healthy, .. } = status;
        to_sorted_json(MemberHealth {
            name: member.name,
            member_id: member.member_id,
            client_urls: member.client_urls,
            health: is_healthy,
            role: role.into(),
            leader_priority: member.leader_priority,
        })
    };

    Json(api.leader_state.members(&api.address).into_iter().map(to_json).collect())
}

/// Lists the members and the leader in PD's format.
async fn members(State(api): State<Api>) -> Json<Value> {
    let statuses = api.leader_state.members(&api.address);
    let leader = MemberInfo::new(&api.leader_state.leader(&api.address));
    let members: Vec<_> = statuses.iter().map(|status| MemberInfo::new(&status.member)).collect();

    Json(json!({
        "header": { "cluster_id": api.leader_state.cluster_id.get() },
        "members": members,
        "leader": leader,
        "etcd_leader": leader,
    }))
}

async fn leader(State(api): State<Api>) -> Json<MemberInfo> {
    Json(MemberInfo::new(&api.leader_state.leader(&api.address)))
}

/// Transfers the leadership to any other member.
async fn resign(State(api): State<Api>) -> ApiResult<&'static str> {
    api.leader_state.transfer_leader(None).await?;
    Ok(Json("another member is taking over"))
}

/// Transfers the leadership to the member `name`.
async fn transfer(State(api): State<Api>, Path(name): Path<String>) -> ApiResult<String> {
    api.leader_state.transfer_leader(Some(&name)).await?;
    Ok(Json(format!("{name} is taking over")))
}

/// Sets a member's priority for becoming the leader.
async fn set_priority(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> ApiResult<String> {
    let PriorityRequest { leader_priority } = parse_body(&body)?;

    let edit = api.leader_state.edit_member_list(|member_list, _| {
        let id = member_list.find_id(&name)?;
        member_list.member_mut(id)?.priority = leader_priority;
        Ok(())
    });
    edit.await?;
    Ok(Json(format!("{name} has priority {leader_priority}")))
}

async fn remove_by_name(State(api): State<Api>, Path(name): Path<String>) -> ApiResult<String> {
    api.leader_state
        .edit_member_list(|member_list, report| {
            member_list.remove(member_list.find_id(&name)?, report)
        })
        .await?;
    Ok(Json(format!("{name} is removed")))
}

async fn remove_by_id(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<String> {
    let id = id.parse().map_err(|_| bad_request(format!("{id:?} is not a member id")))?;
    api.leader_state.edit_member_list(|member_list, report| member_list.remove(id, report)).await?;
    Ok(Json(format!("member {id} is removed")))
}
