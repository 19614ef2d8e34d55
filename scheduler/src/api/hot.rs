//! `/hotspot`: where the load is. A region is hot when it is among the busiest that its store leads; rates are bytes
//! and keys per second, as leaders report them. No history is kept.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use serde::Serialize;
use serde_json::{Value, json};
use skerry_proto::types::StoreId;

use super::handler::{Api, ApiResult, Json, Refusal};
use super::input::{QueryParameters, parse_store_id};
use super::routing::get;
use crate::state::region_tree::RegionRecord;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/hotspot/regions/{kind}", get(regions))
        .route("/hotspot/stores", get(stores))
        .route("/hotspot/buckets", get(async || Json(json!({}))))
}

/// The most regions listed per store.
const REGIONS_PER_STORE_MAX: usize = 20;

/// A store's load from its hot regions.
#[derive(Default, Serialize)]
struct HotStore {
    total_flow_bytes: f64,
    total_flow_keys: f64,
    regions_count: usize,
    statistics: Vec<HotRegionInfo>,
}

#[derive(Serialize)]
struct HotRegionInfo {
    store_id: u64,
    region_id: u64,
    is_leader: bool,
    flow_bytes: f64,
    flow_keys: f64,
}

async fn regions(State(api): State<Api>, Path(kind): Path<String>, uri: Uri) -> ApiResult<Value> {
    let is_write = match &kind[..] {
        "read" => false,
        "write" => true,
        _ => {
            let sentence = format!("hot regions are listed by read or write, not by {kind:?}");
            return Err(Refusal(StatusCode::NOT_FOUND, sentence));
        }
    };
    let wanted: Result<Vec<StoreId>, Refusal> = QueryParameters::from_uri(&uri)
        .values("store_id")
        .map(|text| parse_store_id(&text))
        .collect();
    let wanted = wanted?;
    let mut as_leader = BTreeMap::<u64, HotStore>::new();
    let mut as_peer = BTreeMap::new();
    for (leader, hot) in hottest_regions(&api, REGIONS_PER_STORE_MAX)? {
        if rates(&hot, is_write) == (0.0, 0.0) {
            continue;
        }
        add(&mut as_leader, leader, true, &hot, is_write);
        // Writes load every replica; reads only the leader.
        let others = hot.region.peers.iter().map(|peer| peer.store());
        for store in others.filter(|store| is_write || *store == leader) {
            add(&mut as_peer, store, store == leader, &hot, is_write);
        }
    }
    for stores in [&mut as_leader, &mut as_peer] {
        stores.retain(|id, _| wanted.is_empty() || wanted.contains(&StoreId::new(*id)));
    }
    Ok(Json(json!({ "as_peer": as_peer, "as_leader": as_leader })))
}

/// Up to `limit` of the busiest regions that each store leads.
fn hottest_regions(api: &Api, limit: usize) -> crate::Result<Vec<(StoreId, Arc<RegionRecord>)>> {
    let cluster = api.leader_state.cluster();
    let leaders = cluster.stores()?.map(|store| store.id());
    let of_each =
        |leader| cluster.hot_regions(leader, limit).into_iter().map(move |it| (leader, it));
    Ok(leaders.flat_map(of_each).collect())
}

/// Bytes and keys a second.
fn rates(hot: &RegionRecord, is_write: bool) -> (f64, f64) {
    let rates = hot.rates();
    if is_write {
        (rates.bytes_written as f64, rates.keys_written as f64)
    } else {
        (rates.bytes_read as f64, rates.keys_read as f64)
    }
}

fn add(
    stores: &mut BTreeMap<u64, HotStore>,
    store: StoreId,
    is_leader: bool,
    hot: &RegionRecord,
    is_write: bool,
) {
    let (flow_bytes, flow_keys) = rates(hot, is_write);
    let of_store = stores.entry(store.get()).or_default();
    of_store.total_flow_bytes += flow_bytes;
    of_store.total_flow_keys += flow_keys;
    of_store.regions_count += 1;
    of_store.statistics.push(HotRegionInfo {
        store_id: store.get(),
        region_id: hot.id().get(),
        is_leader,
        flow_bytes,
        flow_keys,
    });
}

/// Per-store rates, summed over hot regions only.
async fn stores(State(api): State<Api>) -> ApiResult<Value> {
    let hot = hottest_regions(&api, usize::MAX)?;
    let mut answer = json!({});
    for (way, is_write) in [("read", false), ("write", true)] {
        let mut bytes = BTreeMap::<u64, f64>::new();
        let mut keys = BTreeMap::<u64, f64>::new();
        for (leader, record) in &hot {
            let (byte_rate, key_rate) = rates(record, is_write);
            for peer in record.region.peers.iter().filter(|it| is_write || it.store() == *leader) {
                *bytes.entry(peer.store_id).or_default() += byte_rate;
                *keys.entry(peer.store_id).or_default() += key_rate;
            }
        }
        answer[format!("bytes-{way}-rate")] = json!(bytes);
        answer[format!("keys-{way}-rate")] = json!(keys);
    }
    Ok(Json(answer))
}
