//! Reads and advances the cluster's timestamps.
//!
//! * `/admin/reset-ts` moves the timestamps forward, as a restore does. They can never move back.
//! * `/admin/confirm-clock`, a Skerry extension, adopts the time on which a majority of the machines' clocks agree.
//! * `/min-resolved-ts` returns the timestamp up to which replicas can serve reads without their leader, for the
//!   cluster or by store.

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

const HOUR_MS: u64 = 3_600_000;
/// The largest jump without `force-use-larger`, as in PD. A jump cannot be undone, and ages all locks and versions.
const JUMP_MS_MAX: u64 = 24 * HOUR_MS;
/// The largest jump with `force-use-larger`. The limit keeps later timestamps from overflowing.
const FORCED_JUMP_MS_MAX: u64 = 100 * 365 * JUMP_MS_MAX;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/min-resolved-ts", get(min_resolved_ts))
        .route("/min-resolved-ts/{store}", get(store_min_resolved_ts))
        .route(paths::RESET_TS, post(reset_ts))
        .route(paths::CLOCK_CONFIRM, post(confirm_clocks))
}

/// Adopts the time of the majority of clocks, and returns it in Unix milliseconds.
async fn confirm_clocks(State(api): State<Api>) -> ApiResult<u64> {
    let time_ms = api.leader_state.confirm_clocks().await?;
    time_ms.map(Json).ok_or_else(|| {
        bad_request("no majority of the machines' clocks agrees on a time; set them first")
    })
}

/// Makes all future timestamps higher than the one in the request.
async fn reset_ts(State(api): State<Api>, body: Bytes) -> ApiResult<&'static str> {
    let ResetTsRequest { tso, force_use_larger } = parse_body(&body)?;
    let target: u64 =
        tso.parse().map_err(|_| bad_request(format!("{tso:?} is not a timestamp")))?;
    let target = Ts::from(target);

    let jump_ms = target.physical_ms().saturating_sub(api.leader_state.now().wall_ms);
    let jump_ms_max = if force_use_larger { FORCED_JUMP_MS_MAX } else { JUMP_MS_MAX };
    if jump_ms > jump_ms_max {
        let hours = jump_ms / HOUR_MS;
        return Err(bad_request(format!(
            "{tso} is {hours} hours ahead of the clock; more than 24 need force-use-larger, and more than a century \
             is refused"
        )));
    }

    api.leader_state.raise_timestamps_above(target).await?;
    Ok(Json("all further timestamps are higher"))
}

/// Returns the lowest resolved timestamp. `?scope=` is `cluster` or comma-separated store ids, and adds the value of
/// each such store. A missing store gets `u64::MAX`, which clients read as unknown.
async fn min_resolved_ts(State(api): State<Api>, uri: Uri) -> ApiResult<Value> {
    let scope = QueryParameters::from_uri(&uri).values("scope").next().unwrap_or_default();
    let cluster = api.leader_state.cluster();

    let mut lowest = cluster.placement.resolved_ts()?;
    let mut stores = BTreeMap::new();
    if scope == "cluster" {
        let live_stores = cluster.placement.stores()?.filter(|store| !store.is_tombstone());
        stores.extend(live_stores.map(|store| (store.id().get(), store.resolved_ts)));
    } else if !scope.is_empty() {
        for text in scope.split(',') {
            let id = parse_store_id(text)?;
            let store = cluster.placement.registered_store(id);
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
    let ts = api.leader_state.cluster().placement.store(parse_store_id(&store)?)?.resolved_ts;
    Ok(resolved_ts_response(ts, &BTreeMap::new()))
}

/// Builds the response in PD's format. Clients treat a response without `is_real_time` as an error.
fn resolved_ts_response(lowest: u64, stores: &BTreeMap<u64, u64>) -> Json<Value> {
    Json(json!({
        "is_real_time": true,
        "min_resolved_ts": lowest,
        "stores_min_resolved_ts": (!stores.is_empty()).then_some(stores),
    }))
}
