//! `/version`, `/status` and `/cluster`: the version and status of the scheduler and the cluster. `/upgrade`, a Skerry
//! extension, shows and upgrades the data format.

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
use crate::state::keyspace::DEFAULT_ID;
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

/// Returns the data formats of the cluster and of each store.
async fn upgrade(State(api): State<Api>) -> ApiResult<Value> {
    let store_format = |record: &StoreRecord| StoreFormat {
        id: record.store.id,
        address: record.store.address.clone(),
        newest_format: Some(newest_format(&record.store)),
        format: record.stats().map(|stats| stats.format),
    };

    let cluster = api.leader_state.cluster();
    cluster.check_bootstrapped()?;
    let stores = cluster.placement.registered_stores().map(store_format).collect();
    Ok(Json(to_sorted_json(UpgradeStatus {
        format: cluster.format(),
        newest_format: format::NEWEST,
        stores,
    })))
}

/// Switches the cluster to the newest data format. The caller must have checked that all schedulers can read it.
async fn finish(State(api): State<Api>) -> ApiResult<u32> {
    Ok(Json(api.leader_state.decide(|cluster, _| cluster.finish_upgrade()).await?))
}

/// Returns the PD version that Skerry is compatible with, and Skerry's own version.
async fn version() -> Json<Value> {
    let compatible = format!("v{COMPATIBLE_VERSION}");
    Json(json!({ "version": compatible, "skerry_version": env!("CARGO_PKG_VERSION") }))
}

async fn status(State(api): State<Api>) -> Json<Value> {
    let now_ms = api.leader_state.wait_for_time().await;
    let timestamp_lead = api.leader_state.cluster().timestamp_lead();
    let format = api.leader_state.cluster().format();
    let started_ms = api.leader_state.cluster().placement.started_at().wall_ms;

    Json(to_sorted_json(SchedulerStatus {
        version: format!("v{COMPATIBLE_VERSION}"),
        skerry_version: env!("CARGO_PKG_VERSION").into(),
        build_ts: String::new(),
        git_hash: String::new(),
        start_timestamp: started_ms / 1_000,
        format,
        now_ms,
        timestamp_lead,
    }))
}

async fn cluster(State(api): State<Api>) -> ApiResult<Value> {
    let meta = api.leader_state.cluster().placement.meta()?;
    Ok(Json(json!({ "id": meta.id, "max_peer_count": meta.max_peer_count })))
}

/// Returns when the cluster was bootstrapped, and whether it is initialised: its first region is fully replicated, or
/// it has more than one region.
async fn cluster_status(State(api): State<Api>) -> ApiResult<Value> {
    let cluster = api.leader_state.cluster();
    let required_voters = cluster.placement.rules()?.voters_at(b"");
    let first_region = cluster.placement.region_by_key(b"")?;
    let is_replicated = first_region.is_some_and(|record| {
        record.voters().count() >= required_voters && record.pending_peers.is_empty()
    });
    let is_initialized = is_replicated || cluster.placement.region_count()? > 1;

    // The default keyspace is created at bootstrap.
    let bootstrap_seconds = cluster.keyspace_by_id(DEFAULT_ID)?.created_at;
    let bootstrap_ms = u64::try_from(bootstrap_seconds).unwrap_or(0).saturating_mul(1_000);
    Ok(Json(json!({
        "raft_bootstrap_time": format_rfc3339(bootstrap_ms),
        "is_initialized": is_initialized,
        "replication_status": "",
    })))
}
