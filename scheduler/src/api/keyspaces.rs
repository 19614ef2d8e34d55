//! `/pd/api/v2/keyspaces`: the tenants of a cluster of API version 2.
//!
//! Regions are split at a keyspace's bounds before it is created, because a client scanning the whole keyspace stops
//! only at a region boundary.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::routing::{get, patch, put};
use serde::{Deserialize, Serialize};
use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::types::KeyspaceId;

use super::input::{Parameters, parsed, refused};
use super::{Answer, Api, Json, Refusal};
use crate::cluster::Cluster;
use crate::server::moves;

/// How many times to poll for the splits.
const LOOKS: u64 = 100;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/keyspaces", get(list).post(create))
        .route("/keyspaces/id/{id}", get(by_id))
        .route("/keyspaces/{name}", get(by_name))
        .route("/keyspaces/{name}/config", patch(configure))
        .route("/keyspaces/{name}/state", put(set_state))
}

/// A keyspace as PD writes it.
#[derive(Serialize)]
struct Shape {
    id: u32,
    name: String,
    state: &'static str,
    created_at: i64,
    state_changed_at: i64,
    config: BTreeMap<String, String>,
}

impl Shape {
    fn new(keyspace: KeyspaceMeta) -> Json<Shape> {
        Json(Shape {
            id: keyspace.id.unwrap_or_default(),
            state: keyspace.state().as_str_name(),
            name: keyspace.name,
            created_at: keyspace.created_at,
            state_changed_at: keyspace.state_changed_at,
            config: keyspace.config,
        })
    }
}

#[derive(Serialize)]
struct Page {
    keyspaces: Vec<Shape>,
    /// The first id of the next page; empty on the last page.
    next_page_token: String,
}

async fn list(State(api): State<Api>, uri: Uri) -> Answer<Page> {
    let parameters = Parameters::of(&uri);
    let token = parameters.texts("page_token").next().unwrap_or_default();
    let wrong = |_| refused(format!("{token:?} is not a page token"));
    let start = if token.is_empty() { 0 } else { token.parse().map_err(wrong)? };
    let limit = parameters.limit(usize::MAX)?;
    let mut found = api.leader_state.cluster().keyspaces(start, 0)?;
    let next = found.get(limit).map(|next| next.id.unwrap_or_default().to_string());
    found.truncate(limit);
    let keyspaces = found.into_iter().map(|keyspace| Shape::new(keyspace).0).collect();
    Ok(Json(Page { keyspaces, next_page_token: next.unwrap_or_default() }))
}

async fn by_name(State(api): State<Api>, Path(name): Path<String>) -> Answer<Shape> {
    Ok(Shape::new(api.leader_state.cluster().keyspace_by_name(&name)?))
}

async fn by_id(State(api): State<Api>, Path(id): Path<String>) -> Answer<Shape> {
    let id = id.parse().map_err(|_| refused(format!("{id:?} is not a keyspace id")))?;
    Ok(Shape::new(api.leader_state.cluster().keyspace_by_id(id)?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct New {
    name: String,
    /// PD's tools write null for none.
    config: Option<BTreeMap<String, String>>,
}

async fn create(State(api): State<Api>, body: Bytes) -> Answer<Shape> {
    let New { name, config } = parsed(&body)?;
    let config = config.unwrap_or_default();
    api.leader_state.wait_for_stores().await;
    let planned = api.leader_state.cluster().plan_keyspace(&name)?;
    cut(&api, planned).await?;
    let event = move |cluster: &mut Cluster, now| cluster.create_keyspace(&name, config, now);
    let keyspace = api.leader_state.decide(event).await?;
    let id = keyspace.id.unwrap_or_default();
    if id != planned {
        // A concurrent request took the planned id.
        cut(&api, id).await?;
    }
    Ok(Shape::new(keyspace))
}

/// Splits regions at the bounds of keyspace `id`.
async fn cut(api: &Api, id: u32) -> Result<(), Refusal> {
    let id = KeyspaceId::try_from(id).expect("none is given above");
    let bounds = [KeyMode::Raw, KeyMode::Transactional].map(|mode| keyspace_bounds(mode, id));
    let keys: Vec<Bytes> =
        bounds.into_iter().flat_map(|(start, end)| [start.into(), end.into()]).collect();
    let several = moves::split(&api.leader_state, &keys, LOOKS, moves::Caller::Admin).await?;
    match several.failed.iter().next() {
        None => Ok(()),
        Some((region, reason)) => {
            let reason = format!("try again: its regions cannot be split now, {region}: {reason}");
            Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, reason))
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Configuration {
    /// Null deletes an entry.
    config: BTreeMap<String, Option<String>>,
}

async fn configure(State(api): State<Api>, Path(name): Path<String>, body: Bytes) -> Answer<Shape> {
    let Configuration { config } = parsed(&body)?;
    let decided =
        api.leader_state.decide(move |cluster, _| cluster.configure_keyspace(&name, config));
    Ok(Shape::new(decided.await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewState {
    state: String,
}

async fn set_state(State(api): State<Api>, Path(name): Path<String>, body: Bytes) -> Answer<Shape> {
    let NewState { state } = parsed(&body)?;
    let known = KeyspaceState::from_str_name(&state.to_uppercase());
    let state = known.ok_or_else(|| refused(format!("no state is called {state:?}")))?;
    let decided =
        api.leader_state.decide(move |cluster, now| cluster.set_keyspace_state(&name, state, now));
    Ok(Shape::new(decided.await?))
}
