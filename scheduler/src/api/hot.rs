//! `/hotspot`: the regions and stores with the highest load. A region is hot when it is among the busiest that its
//! store leads. Rates are in bytes and keys per second, as leaders report them. No history is kept.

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

/// The maximum number of hot regions that are listed for each leader store.
const REGIONS_PER_STORE_MAX: usize = 20;

/// A store's load from its hot regions.
#[derive(Default, Serialize)]
struct HotStore {
    total_flow_bytes: f64,
    total_flow_keys: f64,
    regions_count: usize,
    statistics: Vec<HotRegionInfo>,
}

/// The load that one hot region puts on one store.
#[derive(Serialize)]
struct HotRegionInfo {
    store_id: u64,
    region_id: u64,
    is_leader: bool,
    flow_bytes: f64,
    flow_keys: f64,
}

/// Lists the hot regions by store, for `read` or `write` load. `?store_id=` restricts the list to some stores.
async fn regions(State(api): State<Api>, Path(kind): Path<String>, uri: Uri) -> ApiResult<Value> {
    let is_write = match &kind[..] {
        "read" => false,
        "write" => true,
        _ => {
            let message = format!("hot regions are listed by read or write, not by {kind:?}");
            return Err(Refusal(StatusCode::NOT_FOUND, message));
        }
    };

    let store_filter = QueryParameters::from_uri(&uri)
        .values("store_id")
        .map(|text| parse_store_id(&text))
        .collect::<Result<Vec<StoreId>, Refusal>>()?;

    let mut as_leader = BTreeMap::<u64, HotStore>::new();
    let mut as_peer = BTreeMap::new();
    for (leader, record) in hottest_regions(&api, REGIONS_PER_STORE_MAX)? {
        let Rates { bytes, keys } = rates(&record, is_write);
        if bytes == 0.0 && keys == 0.0 {
            continue;
        }

        let add_to = |stores: &mut BTreeMap<u64, HotStore>, store: StoreId| {
            let hot_store = stores.entry(store.get()).or_default();
            hot_store.total_flow_bytes += bytes;
            hot_store.total_flow_keys += keys;
            hot_store.regions_count += 1;
            hot_store.statistics.push(HotRegionInfo {
                store_id: store.get(),
                region_id: record.id().get(),
                is_leader: store == leader,
                flow_bytes: bytes,
                flow_keys: keys,
            });
        };
        add_to(&mut as_leader, leader);

        // Writes load every replica; reads only the leader.
        let peer_stores = record.region.peers.iter().map(|peer| peer.store());
        for store in peer_stores.filter(|store| is_write || *store == leader) {
            add_to(&mut as_peer, store);
        }
    }

    for stores in [&mut as_leader, &mut as_peer] {
        stores.retain(|id, _| store_filter.is_empty() || store_filter.contains(&StoreId::new(*id)));
    }
    Ok(Json(json!({ "as_peer": as_peer, "as_leader": as_leader })))
}

/// Returns up to `limit` of the busiest regions that each store leads, each with the id of that store.
fn hottest_regions(api: &Api, limit: usize) -> crate::Result<Vec<(StoreId, Arc<RegionRecord>)>> {
    let cluster = api.leader_state.cluster();
    let mut regions = Vec::new();
    for store in cluster.placement.stores()? {
        for record in cluster.placement.hot_regions(store.id(), limit) {
            regions.push((store.id(), record));
        }
    }
    Ok(regions)
}

/// A read or write load, per second.
struct Rates {
    bytes: f64,
    keys: f64,
}

/// Returns the bytes and the keys per second that are written to, or read from, a region.
fn rates(record: &RegionRecord, is_write: bool) -> Rates {
    let rates = record.rates();
    if is_write {
        Rates { bytes: rates.bytes_written as f64, keys: rates.keys_written as f64 }
    } else {
        Rates { bytes: rates.bytes_read as f64, keys: rates.keys_read as f64 }
    }
}

/// Returns the read and write rates of each store, summed over hot regions only.
async fn stores(State(api): State<Api>) -> ApiResult<Value> {
    let hot_regions = hottest_regions(&api, usize::MAX)?;

    let mut response = json!({});
    for (kind, is_write) in [("read", false), ("write", true)] {
        let mut bytes = BTreeMap::<u64, f64>::new();
        let mut keys = BTreeMap::<u64, f64>::new();
        for (leader, record) in &hot_regions {
            let Rates { bytes: byte_rate, keys: key_rate } = rates(record, is_write);
            // Writes load every replica; reads only the leader.
            let peers = record.region.peers.iter();
            for peer in peers.filter(|peer| is_write || peer.store() == *leader) {
                *bytes.entry(peer.store_id).or_default() += byte_rate;
                *keys.entry(peer.store_id).or_default() += key_rate;
            }
        }

        response[format!("bytes-{kind}-rate")] = json!(bytes);
        response[format!("keys-{kind}-rate")] = json!(keys);
    }
    Ok(Json(response))
}
