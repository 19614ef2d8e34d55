//! The members of the scheduler's group, and its leader.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use serde_json::{Value, json};

use super::handler::{Answer, Api, Json, sorted};
use super::input::{parsed, refused};
use super::paths;
use super::requests::Priority;
use super::routing::{delete, get, post};
use super::shapes::{MemberHealth, MemberShape};
use crate::leader_state::members::Listed;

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

pub(super) async fn health(State(api): State<Api>) -> Json<Value> {
    let shape = |listed: Listed| {
        let (role, Listed { member, is_healthy, .. }) = (listed.role(), listed);
        sorted(MemberHealth {
            name: member.name,
            member_id: member.member_id,
            client_urls: member.client_urls,
            health: is_healthy,
            role: role.into(),
            leader_priority: member.leader_priority,
        })
    };
    Json(api.leader_state.members(&api.address).into_iter().map(shape).collect())
}

async fn members(State(api): State<Api>) -> Json<Value> {
    let (listed, leader) = (
        api.leader_state.members(&api.address),
        MemberShape::new(&api.leader_state.leader(&api.address)),
    );
    Json(json!({
        "header": { "cluster_id": api.leader_state.id.get() },
        "members": listed.iter().map(|listed| MemberShape::new(&listed.member)).collect::<Vec<_>>(),
        "leader": leader,
        "etcd_leader": leader,
    }))
}

async fn leader(State(api): State<Api>) -> Json<MemberShape> {
    Json(MemberShape::new(&api.leader_state.leader(&api.address)))
}

async fn resign(State(api): State<Api>) -> Answer<&'static str> {
    api.leader_state.hand_over(None).await?;
    Ok(Json("another member is taking over"))
}

async fn transfer(State(api): State<Api>, Path(name): Path<String>) -> Answer<String> {
    api.leader_state.hand_over(Some(&name)).await?;
    Ok(Json(format!("{name} is taking over")))
}

async fn set_priority(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> Answer<String> {
    let Priority { leader_priority } = parsed(&body)?;
    let edited = api.leader_state.edit_member_list(|member_list, _| {
        member_list.member(member_list.named(&name)?)?.priority = leader_priority;
        Ok(())
    });
    edited.await?;
    Ok(Json(format!("{name} has priority {leader_priority}")))
}

async fn remove_by_name(State(api): State<Api>, Path(name): Path<String>) -> Answer<String> {
    api.leader_state
        .edit_member_list(|member_list, report| {
            member_list.remove(member_list.named(&name)?, report)
        })
        .await?;
    Ok(Json(format!("{name} is removed")))
}

async fn remove_by_id(State(api): State<Api>, Path(id): Path<String>) -> Answer<String> {
    let id = id.parse().map_err(|_| refused(format!("{id:?} is not a member id")))?;
    api.leader_state.edit_member_list(|member_list, report| member_list.remove(id, report)).await?;
    Ok(Json(format!("member {id} is removed")))
}
