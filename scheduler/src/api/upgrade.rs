//! `/upgrade`: the data format of the cluster and of its stores. Skerry's own.

use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use serde_json::{Value, json};
use skerry_raftstore::engine::format;

use super::{Answer, Api, Json};
use crate::cluster::upgrade::newest_format;
use crate::state::stores::StoreRecord;

pub(super) fn router() -> Router<Api> {
    Router::new().route("/upgrade", get(status)).route("/upgrade/finish", post(finish))
}

async fn status(State(api): State<Api>) -> Answer<Value> {
    let store = |record: &StoreRecord| {
        let marked = record.heartbeat.as_ref().map(|it| it.stats.format.max(format::FIRST));
        json!({
            "id": record.store.id,
            "address": record.store.address,
            "newest_format": newest_format(&record.store),
            "format": marked,
        })
    };
    let cluster = api.leader_state.cluster();
    let stores: Vec<Value> = cluster.stores()?.filter(|it| !it.is_tombstone()).map(store).collect();
    Ok(Json(
        json!({ "format": cluster.format(), "newest_format": format::NEWEST, "stores": stores }),
    ))
}

/// The caller must have checked that all schedulers of a group read the new format.
async fn finish(State(api): State<Api>) -> Answer<u32> {
    Ok(Json(api.leader_state.decide(|cluster, _| cluster.finish_upgrade()).await?))
}
