//! `/pd/api/v2/keyspaces`: the tenants of a cluster of API version 2.
//! `/quotas`, which is Skerry's own: what each tenant stores, and may store.
//!
//! Regions are split at a keyspace's bounds before it is created, because a client scanning the whole keyspace stops
//! only at a region boundary.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::types::KeyspaceId;

use super::handler::{Answer, Api, Json, Refusal};
use super::input::{Parameters, parsed, refused, standby_writer};
use super::paths;
use super::requests::{KeyspaceConfig, NewKeyspace, NewName, NewState, Quota};
use super::routing::{get, patch, put};
use super::shapes::{KeyspaceShape, KeyspacesShape};
use super::text::size;
use crate::cluster::quotas::TenantUsage;
use crate::cluster::{Cluster, KeyspaceSource};
use crate::leader_state::moves;

/// How many times to poll for the splits.
const LOOKS: u64 = 100;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::KEYSPACES, get(list).post(create))
        .route("/keyspaces/id/{id}", get(by_id))
        .route(paths::KEYSPACE, get(by_name))
        .route(paths::KEYSPACE_CONFIG, patch(configure))
        .route(paths::KEYSPACE_NAME, put(rename))
        .route(paths::KEYSPACE_STATE, put(set_state))
}

impl KeyspaceShape {
    fn new(keyspace: KeyspaceMeta) -> Json<KeyspaceShape> {
        Json(KeyspaceShape {
            id: Some(keyspace.id.unwrap_or_default()),
            state: keyspace.state().as_str_name().into(),
            name: keyspace.name,
            created_at: keyspace.created_at,
            state_changed_at: keyspace.state_changed_at,
            config: keyspace.config,
        })
    }
}

async fn list(State(api): State<Api>, uri: Uri) -> Answer<KeyspacesShape> {
    let parameters = Parameters::of(&uri);
    let token = parameters.texts("page_token").next().unwrap_or_default();
    let wrong = |_| refused(format!("{token:?} is not a page token"));
    let start = if token.is_empty() { 0 } else { token.parse().map_err(wrong)? };
    let limit = parameters.limit(usize::MAX)?;
    let mut found = api.leader_state.cluster().keyspaces(start, 0)?;
    let next = found.get(limit).map(|next| next.id.unwrap_or_default().to_string());
    found.truncate(limit);
    let keyspaces = found.into_iter().map(|keyspace| KeyspaceShape::new(keyspace).0).collect();
    Ok(Json(KeyspacesShape { keyspaces, next_page_token: next.unwrap_or_default() }))
}

async fn by_name(State(api): State<Api>, Path(name): Path<String>) -> Answer<KeyspaceShape> {
    Ok(KeyspaceShape::new(api.leader_state.cluster().keyspace_by_name(&name)?))
}

async fn by_id(State(api): State<Api>, Path(id): Path<String>) -> Answer<KeyspaceShape> {
    let id = id.parse().map_err(|_| refused(format!("{id:?} is not a keyspace id")))?;
    Ok(KeyspaceShape::new(api.leader_state.cluster().keyspace_by_id(id)?))
}

fn source_of(uri: &Uri) -> KeyspaceSource {
    if Parameters::of(uri).is_on(paths::FROM_BACKUP) {
        KeyspaceSource::Backup
    } else {
        KeyspaceSource::User
    }
}

async fn create(State(api): State<Api>, uri: Uri, body: Bytes) -> Answer<KeyspaceShape> {
    let NewKeyspace { name, config } = parsed(&body)?;
    let config = config.unwrap_or_default();
    let source = source_of(&uri);
    api.leader_state.wait_for_stores().await;
    let planned = api.leader_state.cluster().plan_keyspace(&name, &config, source)?;
    cut(&api, planned).await?;
    let event =
        move |cluster: &mut Cluster, now| cluster.create_keyspace(&name, config, source, now);
    let keyspace = api.leader_state.decide(event).await?;
    let id = keyspace.id.unwrap_or_default();
    if id != planned {
        // A concurrent request took the planned id.
        cut(&api, id).await?;
    }
    Ok(KeyspaceShape::new(keyspace))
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

async fn configure(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> Answer<KeyspaceShape> {
    let KeyspaceConfig { config } = parsed(&body)?;
    let source = source_of(&uri);
    let decided = api
        .leader_state
        .decide(move |cluster, _| cluster.configure_keyspace(&name, config, source));
    Ok(KeyspaceShape::new(decided.await?))
}

async fn rename(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> Answer<KeyspaceShape> {
    let NewName { name: new_name } = parsed(&body)?;
    let writer = standby_writer(&uri)?;
    let decided = api.leader_state.decide(move |cluster, _| {
        cluster.check_standby_writer(writer)?;
        cluster.rename_keyspace(&name, &new_name)
    });
    Ok(KeyspaceShape::new(decided.await?))
}

async fn set_state(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> Answer<KeyspaceShape> {
    let (NewState { state }, writer) = (parsed(&body)?, standby_writer(&uri)?);
    let known = KeyspaceState::from_str_name(&state.to_uppercase());
    let state = known.ok_or_else(|| refused(format!("no state is called {state:?}")))?;
    let decided = api.leader_state.decide(move |cluster, now| {
        cluster.check_standby_writer(writer)?;
        cluster.set_keyspace_state(&name, state, now)
    });
    Ok(KeyspaceShape::new(decided.await?))
}

/// Routes under `/pd/api/v1`.
pub(super) fn quota_router() -> Router<Api> {
    Router::new().route(paths::QUOTAS, get(quotas).post(set_quota))
}

async fn quotas(State(api): State<Api>) -> Json<Vec<TenantUsage>> {
    Json(api.leader_state.cluster().tenants(api.leader_state.now()))
}

async fn set_quota(State(api): State<Api>, body: Bytes) -> Answer<String> {
    let Quota { tenant, quota_bytes } = parsed(&body)?;
    api.leader_state.decide(|cluster, now| cluster.set_quota(&tenant, quota_bytes, now)).await?;
    Ok(Json(match quota_bytes {
        Some(bytes) => format!("{tenant} may store {}", size(bytes)),
        None => format!("{tenant} has no quota"),
    }))
}
