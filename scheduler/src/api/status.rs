//! The versions and the status of the scheduler and the cluster. `/upgrade`, about data formats, is Skerry's own.

use axum::Router;
use axum::extract::State;
use serde_json::{Value, json};
use skerry_raftstore::engine::format;

use super::handler::{Api, ApiResult, Json, to_sorted_json};
use super::paths;
use super::responses::{SchedulerStatus, StoreFormat, UpgradeStatus};
use super::routing::{get, post};
use super::text::format_rfc3339;
use crate::cluster::upgrade::newest_format;
use crate::leader_state::members::COMPATIBLE_VERSION;
use crate::state::stores::StoreRecord;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/version", get(version))
        .route(paths::STATUS, get(status))
        .route("/cluster", get(cluster))
        .route("/cluster/status", get(cluster_status))
        .route(paths::UPGRADE, get(upgrade))
        .route(paths::UPGRADE_FINISH, post(finish))
}

async fn upgrade(State(api): State<Api>) -> ApiResult<Value> {
    let store = |record: &StoreRecord| {
        let marked = record.heartbeat.as_ref().map(|heartbeat| heartbeat.stats.format);
        StoreFormat {
            id: record.store.id,
            address: record.store.address.clone(),
            newest_format: Some(newest_format(&record.store)),
            format: marked,
        }
    };
    let cluster = api.leader_state.cluster();
    let stores = cluster.stores()?.filter(|it| !it.is_tombstone()).map(store).collect();
    Ok(Json(to_sorted_json(UpgradeStatus {
        format: cluster.format(),
        newest_format: format::NEWEST,
        stores,
    })))
}

/// The caller must have checked that all schedulers of a group read the new format.
async fn finish(State(api): State<Api>) -> ApiResult<u32> {
    Ok(Json(api.leader_state.decide(|cluster, _| cluster.finish_upgrade()).await?))
}

async fn version() -> Json<Value> {
    let compatible = format!("v{COMPATIBLE_VERSION}");
    Json(json!({ "version": compatible, "skerry_version": env!("CARGO_PKG_VERSION") }))
}

async fn status(State(api): State<Api>) -> Json<Value> {
    let now_ms = api.leader_state.wait_for_time().await;
    let timestamp_lead = api.leader_state.cluster().timestamp_lead();
    let format = api.leader_state.cluster().format();
    let began_ms = api.leader_state.cluster().started_at().wall_ms;
    Json(to_sorted_json(SchedulerStatus {
        version: format!("v{COMPATIBLE_VERSION}"),
        skerry_version: env!("CARGO_PKG_VERSION").into(),
        build_ts: String::new(),
        git_hash: String::new(),
        start_timestamp: began_ms / 1_000,
        format,
        now_ms,
        timestamp_lead,
    }))
}

async fn cluster(State(api): State<Api>) -> ApiResult<Value> {
    let settings = api.leader_state.cluster().meta()?;
    Ok(Json(json!({ "id": settings.id, "max_peer_count": settings.max_peer_count })))
}

/// `is_initialized` is true once the first region is fully replicated, or there is more than one region.
async fn cluster_status(State(api): State<Api>) -> ApiResult<Value> {
    let cluster = api.leader_state.cluster();
    let wanted = cluster.rules()?.voters_at(b"");
    let first = cluster.region_by_key(b"")?;
    let is_whole = first
        .is_some_and(|record| record.voters().count() >= wanted && record.pending_peers.is_empty());
    let is_initialized = is_whole || cluster.region_count()? > 1;
    let born = cluster.keyspace_by_id(0)?.created_at;
    let born_ms = u64::try_from(born).unwrap_or(0).saturating_mul(1_000);
    Ok(Json(json!({
        "raft_bootstrap_time": format_rfc3339(born_ms),
        "is_initialized": is_initialized,
        "replication_status": "",
    })))
}
