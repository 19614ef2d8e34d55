//! `/pd/api/v2/keyspaces`: the keyspaces of a cluster of API version 2.
//! `/quotas`, a Skerry extension: the stored size and the quota of each keyspace, client and etcd tenant.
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

use super::handler::{Api, ApiResult, Json, Refusal};
use super::input::{QueryParameters, bad_request, parse_body, standby_writer};
use super::paths;
use super::requests::{
    KeyspaceConfigRequest, KeyspaceStateRequest, NewKeyspace, QuotaRequest, RenameKeyspaceRequest,
};
use super::responses::{KeyspaceInfo, KeyspaceList};
use super::routing::{get, patch, put};
use super::text::format_size;
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::{Cluster, KeyspaceSource};
use crate::leader_state::region_admin;

/// How many times to poll for the splits.
const SPLIT_POLLS: u64 = 100;

/// Returns the routes under `/pd/api/v2`.
pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::KEYSPACES, get(list).post(create))
        .route("/keyspaces/id/{id}", get(by_id))
        .route(paths::KEYSPACE, get(by_name))
        .route(paths::KEYSPACE_CONFIG, patch(configure))
        .route(paths::KEYSPACE_NAME, put(rename))
        .route(paths::KEYSPACE_STATE, put(set_state))
}

impl KeyspaceInfo {
    fn new(keyspace: KeyspaceMeta) -> KeyspaceInfo {
        KeyspaceInfo {
            id: Some(keyspace.id.unwrap_or_default()),
            state: keyspace.state().as_str_name().into(),
            name: keyspace.name,
            created_at: keyspace.created_at,
            state_changed_at: keyspace.state_changed_at,
            config: keyspace.config,
        }
    }
}

/// Lists one page of keyspaces. The page token is the id of the page's first keyspace.
async fn list(State(api): State<Api>, uri: Uri) -> ApiResult<KeyspaceList> {
    let parameters = QueryParameters::from_uri(&uri);
    let token = parameters.values("page_token").next().unwrap_or_default();
    let start_id = if token.is_empty() {
        0
    } else {
        token.parse().map_err(|_| bad_request(format!("{token:?} is not a page token")))?
    };
    let limit = parameters.limit(usize::MAX)?;

    // Fetch without a limit (0): the keyspace after this page provides the next token.
    let keyspaces = api.leader_state.cluster().keyspaces(start_id, 0)?;
    let next_token = keyspaces.get(limit).map(|next| next.id.unwrap_or_default().to_string());
    Ok(Json(KeyspaceList {
        keyspaces: keyspaces.into_iter().take(limit).map(KeyspaceInfo::new).collect(),
        next_page_token: next_token.unwrap_or_default(),
    }))
}

async fn by_name(State(api): State<Api>, Path(name): Path<String>) -> ApiResult<KeyspaceInfo> {
    Ok(Json(KeyspaceInfo::new(api.leader_state.cluster().keyspace_by_name(&name)?)))
}

async fn by_id(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<KeyspaceInfo> {
    let id = id.parse().map_err(|_| bad_request(format!("{id:?} is not a keyspace id")))?;
    Ok(Json(KeyspaceInfo::new(api.leader_state.cluster().keyspace_by_id(id)?)))
}

/// Returns whether a request comes from a user or copies a keyspace from a backup.
fn source_of(uri: &Uri) -> KeyspaceSource {
    if QueryParameters::from_uri(uri).is_enabled(paths::FROM_BACKUP) {
        KeyspaceSource::Backup
    } else {
        KeyspaceSource::User
    }
}

/// Creates a keyspace. The regions are split first, at the bounds of the id that it is expected to get.
async fn create(State(api): State<Api>, uri: Uri, body: Bytes) -> ApiResult<KeyspaceInfo> {
    let NewKeyspace { name, config } = parse_body(&body)?;
    let config = config.unwrap_or_default();
    let source = source_of(&uri);

    api.leader_state.wait_for_stores().await;
    let planned_id = api.leader_state.cluster().plan_keyspace(&name, &config, source)?;
    split_at_bounds(&api, planned_id).await?;

    let create =
        move |cluster: &mut Cluster, now| cluster.create_keyspace(&name, config, source, now);
    let keyspace = api.leader_state.decide(create).await?;
    let id = keyspace.id.unwrap_or_default();
    if id != planned_id {
        // A concurrent request took the planned id.
        split_at_bounds(&api, id).await?;
    }
    Ok(Json(KeyspaceInfo::new(keyspace)))
}

/// Splits regions at the bounds of keyspace `id`.
async fn split_at_bounds(api: &Api, id: u32) -> Result<(), Refusal> {
    let id = KeyspaceId::try_from(id).expect("the cluster assigns only valid keyspace ids");
    let bounds = [KeyMode::Raw, KeyMode::Transactional].map(|mode| keyspace_bounds(mode, id));
    let keys: Vec<Bytes> =
        bounds.into_iter().flat_map(|(start, end)| [start.into(), end.into()]).collect();

    let outcome =
        region_admin::split(&api.leader_state, &keys, SPLIT_POLLS, region_admin::Caller::Admin)
            .await?;
    match outcome.failed.iter().next() {
        None => Ok(()),
        Some((region, reason)) => {
            let message = format!("try again: cannot split {region} for the keyspace: {reason}");
            Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, message))
        }
    }
}

/// Sets or deletes entries of a keyspace's configuration.
async fn configure(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult<KeyspaceInfo> {
    let KeyspaceConfigRequest { config } = parse_body(&body)?;
    let source = source_of(&uri);

    let decision = api
        .leader_state
        .decide(move |cluster, _| cluster.configure_keyspace(&name, config, source));
    Ok(Json(KeyspaceInfo::new(decision.await?)))
}

async fn rename(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult<KeyspaceInfo> {
    let RenameKeyspaceRequest { name: new_name } = parse_body(&body)?;
    let writer = standby_writer(&uri)?;

    let decision = api.leader_state.decide(move |cluster, _| {
        cluster.backups().check_standby_writer(writer)?;
        cluster.rename_keyspace(&name, &new_name)
    });
    Ok(Json(KeyspaceInfo::new(decision.await?)))
}

async fn set_state(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult<KeyspaceInfo> {
    let KeyspaceStateRequest { state } = parse_body(&body)?;
    let writer = standby_writer(&uri)?;
    let state = KeyspaceState::from_str_name(&state.to_uppercase())
        .ok_or_else(|| bad_request(format!("unknown keyspace state {state:?}")))?;

    let decision = api.leader_state.decide(move |cluster, now| {
        cluster.backups().check_standby_writer(writer)?;
        cluster.set_keyspace_state(&name, state, now)
    });
    Ok(Json(KeyspaceInfo::new(decision.await?)))
}

/// Returns the quota routes, which are under `/pd/api/v1`.
pub(super) fn quota_router() -> Router<Api> {
    Router::new().route(paths::QUOTAS, get(quotas).post(set_quota))
}

async fn quotas(State(api): State<Api>) -> Json<Vec<QuotaUsage>> {
    Json(api.leader_state.cluster().quota_usages(api.leader_state.now()))
}

async fn set_quota(State(api): State<Api>, body: Bytes) -> ApiResult<String> {
    let QuotaRequest { scope, quota_bytes } = parse_body(&body)?;
    api.leader_state.decide(|cluster, now| cluster.set_quota(&scope, quota_bytes, now)).await?;

    Ok(Json(match quota_bytes {
        Some(bytes) => format!("{scope} may store {}", format_size(bytes)),
        None => format!("{scope} has no quota"),
    }))
}
