//! The cluster's timestamps.
//!
//! * `/admin/reset-ts` moves them forward, as a restore does. They can never move back.
//! * `/admin/confirm-clock` makes the time of most machines' clocks the cluster's time. It is Skerry's own.
//! * `/min-resolved-ts` is the one up to which replicas serve reads without their leader, for the cluster or by store.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde_json::{Value, json};
use skerry_proto::types::Ts;

use super::handler::{Api, ApiResult, Json};
use super::input::{QueryParameters, bad_request, parse_body, parse_store_id};
use super::paths;
use super::requests::ResetTsRequest;
use super::routing::{get, post};

/// The largest jump without `force-use-larger`, as in PD. A jump cannot be undone, and ages all locks and versions.
const JUMP_MS_MAX: u64 = 24 * 3_600_000;
/// The largest jump at all, which leaves room for the timestamps that follow.
const FORCED_JUMP_MS_MAX: u64 = 100 * 365 * JUMP_MS_MAX;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/min-resolved-ts", get(min_resolved_ts))
        .route("/min-resolved-ts/{store}", get(store_min_resolved_ts))
        .route(paths::RESET_TS, post(reset_ts))
        .route(paths::CLOCK_CONFIRM, post(confirm_clocks))
}

/// Returns the new time in Unix milliseconds.
async fn confirm_clocks(State(api): State<Api>) -> ApiResult<u64> {
    let confirmed = api.leader_state.confirm_clocks().await?;
    confirmed.map(Json).ok_or_else(|| {
        bad_request(
            "no majority of the machines' clocks agrees on a time; set them first".to_string(),
        )
    })
}

async fn reset_ts(State(api): State<Api>, body: Bytes) -> ApiResult<&'static str> {
    let ResetTsRequest { tso, force_use_larger } = parse_body(&body)?;
    let wanted: u64 =
        tso.parse().map_err(|_| bad_request(format!("{tso:?} is not a timestamp")))?;
    let wanted = Ts::from(wanted);
    let jump_ms = wanted.physical_ms().saturating_sub(api.leader_state.now().wall_ms);
    if jump_ms > if force_use_larger { FORCED_JUMP_MS_MAX } else { JUMP_MS_MAX } {
        let hours = jump_ms / 3_600_000;
        return Err(bad_request(format!(
            "{tso} is {hours} hours ahead of the clock; more than 24 need force-use-larger, and more than a century \
             is refused"
        )));
    }
    api.leader_state.raise_timestamps_above(wanted).await?;
    Ok(Json("all further timestamps are higher"))
}

/// `scope` is `cluster` or comma-separated store ids. A missing store gets `u64::MAX`, which clients read as unknown.
async fn min_resolved_ts(State(api): State<Api>, uri: Uri) -> ApiResult<Value> {
    let scope = QueryParameters::from_uri(&uri).values("scope").next().unwrap_or_default();
    let cluster = api.leader_state.cluster();
    let mut lowest = cluster.resolved_ts()?;
    let mut stores = BTreeMap::new();
    if scope == "cluster" {
        let present = cluster.stores()?.filter(|store| !store.is_tombstone());
        stores.extend(present.map(|store| (store.id().get(), store.resolved_ts)));
    } else if !scope.is_empty() {
        for text in scope.split(',') {
            let id = parse_store_id(text)?;
            let store = cluster.store(id).ok().filter(|store| !store.is_tombstone());
            stores.insert(id.get(), store.map_or(u64::MAX, |store| store.resolved_ts));
        }
        lowest = stores.values().copied().fold(u64::MAX, u64::min);
    }
    Ok(resolved_ts_response(lowest, &stores))
}

async fn store_min_resolved_ts(
    State(api): State<Api>,
    Path(store): Path<String>,
) -> ApiResult<Value> {
    let ts = api.leader_state.cluster().store(parse_store_id(&store)?)?.resolved_ts;
    Ok(resolved_ts_response(ts, &BTreeMap::new()))
}

/// Without `is_real_time` clients take the answer for an error.
fn resolved_ts_response(lowest: u64, stores: &BTreeMap<u64, u64>) -> Json<Value> {
    Json(json!({
        "is_real_time": true,
        "min_resolved_ts": lowest,
        "stores_min_resolved_ts": (!stores.is_empty()).then_some(stores),
    }))
}
