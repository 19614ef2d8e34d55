//! `/min-resolved-ts`: the timestamp up to which replicas serve reads without their leader, for the cluster or by
//! store.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::routing::get;
use serde_json::{Value, json};

use super::input::{Parameters, store_id};
use super::{Answer, Api, Json};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/min-resolved-ts", get(of_scope))
        .route("/min-resolved-ts/{store}", get(of_store))
}

/// `scope` is `cluster` or comma-separated store ids. A missing store gets `u64::MAX`, which clients read as unknown.
async fn of_scope(State(api): State<Api>, uri: Uri) -> Answer<Value> {
    let scope = Parameters::of(&uri).texts("scope").next().unwrap_or_default();
    let cluster = api.leader_state.cluster();
    let (mut lowest, mut stores) = (cluster.resolved_ts()?, BTreeMap::new());
    if scope == "cluster" {
        let present = cluster.stores()?.filter(|store| !store.is_tombstone());
        stores.extend(present.map(|store| (store.id().get(), store.resolved_ts)));
    } else if !scope.is_empty() {
        for text in scope.split(',') {
            let id = store_id(text)?;
            let store = cluster.store(id).ok().filter(|store| !store.is_tombstone());
            stores.insert(id.get(), store.map_or(u64::MAX, |store| store.resolved_ts));
        }
        lowest = stores.values().copied().fold(u64::MAX, u64::min);
    }
    Ok(shape(lowest, &stores))
}

async fn of_store(State(api): State<Api>, Path(store): Path<String>) -> Answer<Value> {
    let ts = api.leader_state.cluster().store(store_id(&store)?)?.resolved_ts;
    Ok(shape(ts, &BTreeMap::new()))
}

/// Without `is_real_time` clients take the answer for an error.
fn shape(lowest: u64, stores: &BTreeMap<u64, u64>) -> Json<Value> {
    Json(json!({
        "is_real_time": true,
        "min_resolved_ts": lowest,
        "stores_min_resolved_ts": (!stores.is_empty()).then_some(stores),
    }))
}
