//! `/regions` and `/region`: looks up, splits and scatters regions. `/stats`: the amount of data in a key range.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::metapb::Peer;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{KeyspaceId, RegionId};

use super::handler::{Api, ApiResult, Json, Refusal, build_blocking, to_sorted_json};
use super::input::{
    QueryParameters, bad_request, parse_body, parse_hex_key, parse_hex_keys, parse_region_id,
    parse_store_id,
};
use super::paths;
use super::requests::SplitRegionsBody;
use super::responses::{RegionInfo, RegionList, SplitOutcome};
use super::routing::{get, post};
use super::text::{percent_decode, to_hex};
use crate::Error;
use crate::cluster::placement::summaries::RegionFault;
use crate::leader_state::region_admin::{self, Caller};
use crate::state::region_tree::RegionRecord;

/// The default `limit` of region lists.
const DEFAULT_LIMIT: usize = 16;

/// The default widths of histogram buckets.
const SIZE_BOUND_MIB: u64 = 10;
const KEYS_BOUND: u64 = 10_000;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/stats/region", get(statistics))
        .route(paths::REGIONS, get(regions))
        .route("/regions/count", get(count))
        .route("/regions/key", get(by_range))
        .route("/regions/store/{id}", get(by_store))
        .route("/regions/keyspace/id/{id}", get(by_keyspace))
        .route("/regions/sibling/{id}", get(siblings))
        .route(paths::REGIONS_CHECK, get(check))
        .route("/regions/check/hist-size", get(size_histogram))
        .route("/regions/check/hist-keys", get(key_count_histogram))
        .route("/regions/range-holes", get(holes))
        .route(paths::REGIONS_SPLIT, post(split))
        .route("/regions/scatter", post(scatter))
        .route("/regions/{order}", get(top))
        .route("/region/id/{id}", get(by_id))
        .route("/region/key/{*key}", get(by_key))
}

fn to_region_list(records: Vec<Arc<RegionRecord>>) -> RegionList {
    let regions: Vec<_> = records.iter().map(|record| RegionInfo::new(record)).collect();
    RegionList { count: regions.len(), regions }
}

// ---- Looking up -------------------------------------------------------------------------------------

async fn regions(State(api): State<Api>) -> ApiResult<RegionList> {
    build_blocking(move || {
        let records = api.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;
        Ok(to_region_list(records))
    })
    .await
}

async fn count(State(api): State<Api>) -> ApiResult<Value> {
    let count = api.leader_state.cluster().placement.region_count()?;
    Ok(Json(json!({ "count": count })))
}

/// Lists the regions that overlap the range from `?key=` to `?end_key=`.
async fn by_range(State(api): State<Api>, uri: Uri) -> ApiResult<RegionList> {
    let parameters = QueryParameters::from_uri(&uri);
    let limit = parameters.limit(DEFAULT_LIMIT)?;

    build_blocking(move || {
        let range = KeyBounds::new(parameters.bytes("key"), parameters.bytes("end_key"));
        let records = api.leader_state.regions_in(range, limit)?;
        Ok(to_region_list(records))
    })
    .await
}

/// Lists the regions on a store. `?type=` filters by the kind of their replica there.
async fn by_store(
    State(api): State<Api>,
    Path(id): Path<String>,
    uri: Uri,
) -> ApiResult<RegionList> {
    let id = parse_store_id(&id)?;
    let kind = QueryParameters::from_uri(&uri).values("type").next().unwrap_or_default();
    let matches_kind: fn(&RegionRecord, &Peer) -> bool = match &kind[..] {
        "" | "all" => |_, _| true,
        "leader" => |record, peer| record.has_leader_on(peer.store()),
        "follower" => |record, peer| !peer.is_learner() && !record.has_leader_on(peer.store()),
        "learner" => |_, peer| peer.is_learner(),
        "pending" => |record, peer| record.pending_since(peer).is_some(),
        _ => return Err(bad_request("type must be all, leader, follower, learner or pending")),
    };

    build_blocking(move || {
        let mut records = api.leader_state.regions_on(id)?;
        records.retain(|record| {
            let peer = record.region.peer_on_store(id);
            peer.is_some_and(|peer| matches_kind(record, peer))
        });
        Ok(to_region_list(records))
    })
    .await
}

/// Lists a keyspace's raw regions, then its transactional regions.
async fn by_keyspace(
    State(api): State<Api>,
    Path(id): Path<String>,
    uri: Uri,
) -> ApiResult<RegionList> {
    let parsed_id = id.parse::<u32>().ok().and_then(|id| KeyspaceId::try_from(id).ok());
    let id = parsed_id.ok_or_else(|| bad_request(format!("{id:?} is not a keyspace id")))?;
    let limit = QueryParameters::from_uri(&uri).limit(DEFAULT_LIMIT)?;

    build_blocking(move || {
        // Fail if the keyspace does not exist.
        api.leader_state.cluster().keyspace_by_id(id.get())?;

        let mut records = Vec::new();
        for mode in [KeyMode::Raw, KeyMode::Transactional] {
            let (start, end) = keyspace_bounds(mode, id);
            records.extend(api.leader_state.regions_in(KeyBounds::new(&start, &end), limit)?);
        }

        // One region may overlap both ranges.
        records.dedup_by_key(|record| record.id());
        records.truncate(limit);
        Ok(to_region_list(records))
    })
    .await
}

/// Lists the regions before and after a region, as far as they are known.
async fn siblings(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<RegionList> {
    let id = parse_region_id(&id)?;
    let cluster = api.leader_state.cluster();
    let record = cluster.placement.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;

    let previous = cluster.placement.region_before_key(&record.region.start_key)?;
    let next = match &record.region.end_key[..] {
        [] => None,
        end => cluster.placement.region_by_key(end)?,
    };
    drop(cluster);

    Ok(Json(to_region_list(previous.into_iter().chain(next).collect())))
}

/// Lists the regions that have the fault named in the path, ordered by id.
async fn check(State(api): State<Api>, Path(fault): Path<String>) -> ApiResult<RegionList> {
    let Ok(fault) = serde_json::from_value::<RegionFault>(json!(fault)) else {
        return Err(Refusal(StatusCode::NOT_FOUND, format!("unknown region check {fault:?}")));
    };

    build_blocking(move || {
        let fault_check =
            api.leader_state.cluster().placement.fault_check(api.leader_state.now())?;
        let mut records = api.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;
        records.retain(|record| fault_check.has_fault(fault, record));
        records.sort_unstable_by_key(|record| record.id());
        Ok(to_region_list(records))
    })
    .await
}

/// Returns a histogram of region sizes in MiB.
async fn size_histogram(State(api): State<Api>, uri: Uri) -> ApiResult<Vec<HistogramBucket>> {
    histogram(api, uri, SIZE_BOUND_MIB, |record| record.size_mib).await
}

/// Returns a histogram of the number of keys per region.
async fn key_count_histogram(State(api): State<Api>, uri: Uri) -> ApiResult<Vec<HistogramBucket>> {
    histogram(api, uri, KEYS_BOUND, |record| record.keys).await
}

/// A histogram bucket from `start` to `end`, inclusive.
#[derive(Serialize)]
struct HistogramBucket {
    start: u64,
    end: u64,
    count: u64,
}

/// Builds a histogram of `measure` over all regions, without the empty buckets. `?bound=` sets the bucket width.
async fn histogram(
    api: Api,
    uri: Uri,
    default_width: u64,
    measure: fn(&RegionRecord) -> u64,
) -> ApiResult<Vec<HistogramBucket>> {
    let width = QueryParameters::from_uri(&uri).number("bound", default_width)?;

    build_blocking(move || {
        let records = api.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;
        let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
        for record in &records {
            *counts.entry(measure(record) / width).or_default() += 1;
        }

        let buckets = counts.into_iter().map(|(index, count)| {
            let start = index * width;
            HistogramBucket { start, end: start.saturating_add(width - 1), count }
        });
        Ok(buckets.collect())
    })
    .await
}

/// Lists the key ranges that no known region covers.
async fn holes(State(api): State<Api>) -> ApiResult<Vec<[String; 2]>> {
    build_blocking(move || {
        let records = api.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;

        let mut holes = Vec::new();
        // The end of the previous region, or `None` if it reaches the end of the key space.
        let mut previous_end = Some(&b""[..]);
        for record in &records {
            let region = &record.region;
            if let Some(end) = previous_end
                && end < &region.start_key[..]
            {
                holes.push([to_hex(end), to_hex(&region.start_key)]);
            }
            previous_end = Some(&region.end_key[..]).filter(|end| !end.is_empty());
        }

        if let Some(end) = previous_end {
            holes.push([to_hex(end), String::new()]);
        }
        Ok(holes)
    })
    .await
}

/// Lists the regions with the highest value of the measure named in the path.
async fn top(State(api): State<Api>, Path(order): Path<String>, uri: Uri) -> ApiResult<RegionList> {
    let measure: fn(&RegionRecord) -> u64 = match &order[..] {
        "writeflow" => |record| record.flow.bytes_written,
        "readflow" => |record| record.flow.bytes_read,
        "confver" => |record| record.region.epoch().conf_ver,
        "version" => |record| record.region.epoch().version,
        "size" => |record| record.size_mib,
        "keys" => |record| record.keys,
        _ => {
            let message = format!("regions cannot be ordered by {order:?}");
            return Err(Refusal(StatusCode::NOT_FOUND, message));
        }
    };
    let limit = QueryParameters::from_uri(&uri).limit(DEFAULT_LIMIT)?;

    build_blocking(move || {
        let mut records = api.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?;
        records.sort_by_key(|record| (Reverse(measure(record)), record.id()));
        records.truncate(limit);
        Ok(to_region_list(records))
    })
    .await
}

async fn by_id(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<RegionInfo> {
    let id = parse_region_id(&id)?;
    let record = api.leader_state.cluster().placement.region_by_id(id)?;
    let record = record.ok_or(Error::UnknownRegion(id.get()))?;
    Ok(Json(RegionInfo::new(&record)))
}

/// Returns the region that contains a key. The key is decoded from the raw path, because it may be any bytes and the
/// router's `Path` extractor requires UTF-8.
async fn by_key(State(api): State<Api>, uri: Uri) -> ApiResult<RegionInfo> {
    let escaped = uri.path().rsplit_once("/region/key/").map_or("", |(_, key)| key);
    // Clients use query escaping, where a plus is a space.
    let key = percent_decode(&escaped.replace('+', " "));

    let Some(record) = api.leader_state.cluster().placement.region_by_key(&key)? else {
        let message = format!("no known region contains key {}", to_hex(&key));
        return Err(Refusal(StatusCode::NOT_FOUND, message));
    };
    Ok(Json(RegionInfo::new(&record)))
}

// ---- Split and scatter ------------------------------------------------------------------------------

/// Splits regions at the given keys.
async fn split(State(api): State<Api>, body: Bytes) -> ApiResult<Value> {
    let request: SplitRegionsBody = parse_body(&body)?;
    let keys = parse_hex_keys(&request.split_keys)?;
    if keys.is_empty() {
        return Err(bad_request("no keys to split at"));
    }

    let outcome =
        region_admin::split(&api.leader_state, &keys, request.retry_limit, Caller::Admin).await?;
    Ok(Json(to_sorted_json(SplitOutcome {
        processed_percentage: outcome.percentage(),
        regions_id: outcome.succeeded.iter().map(|id| id.get()).collect(),
    })))
}

/// The body of `/regions/scatter`. It selects regions by id or, if there are no ids, by key range.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ScatterRequest {
    regions_id: Vec<u64>,
    start_key: Option<String>,
    end_key: Option<String>,
    /// Regions of the same group are spread evenly.
    group: String,
    /// Accepted for compatibility with PD, and ignored.
    #[serde(rename = "retry_limit")]
    _retry_limit: u64,
}

/// Spreads the selected regions over the stores.
async fn scatter(State(api): State<Api>, body: Bytes) -> ApiResult<Value> {
    let request: ScatterRequest = parse_body(&body)?;
    let mut regions: Vec<RegionId> = request.regions_id.into_iter().map(RegionId::new).collect();
    if regions.is_empty() {
        let (Some(start), Some(end)) = (&request.start_key, &request.end_key) else {
            return Err(bad_request(
                "no regions to scatter: give regions_id, or start_key and end_key",
            ));
        };
        let start = parse_hex_key(start)?;
        let end = parse_hex_key(end)?;
        let records = api.leader_state.regions_in(KeyBounds::new(&start, &end), usize::MAX)?;
        regions = records.iter().map(|record| record.id()).collect();
    }

    let outcome = region_admin::scatter(&api.leader_state, &request.group, &regions).await?;
    let failed: serde_json::Map<String, Value> = outcome
        .failed
        .iter()
        .map(|(id, reason)| (id.get().to_string(), Value::from(reason.clone())))
        .collect();
    Ok(Json(json!({ "processed-percentage": outcome.percentage(), "failed": failed })))
}

/// Totals over the regions of a key range. Sizes are in MiB, and maps are keyed by store id.
#[derive(Default, Serialize)]
struct RegionStatistics {
    count: usize,
    empty_count: usize,
    storage_size: u64,
    storage_keys: u64,
    store_leader_count: BTreeMap<u64, usize>,
    store_peer_count: BTreeMap<u64, usize>,
    store_leader_size: BTreeMap<u64, u64>,
    store_leader_keys: BTreeMap<u64, u64>,
    store_peer_size: BTreeMap<u64, u64>,
    store_peer_keys: BTreeMap<u64, u64>,
}

impl RegionStatistics {
    fn add(&mut self, record: &RegionRecord) {
        self.count += 1;
        self.empty_count += usize::from(record.is_nearly_empty());
        self.storage_size += record.size_mib;
        self.storage_keys += record.keys;

        for peer in &record.region.peers {
            *self.store_peer_count.entry(peer.store_id).or_default() += 1;
            *self.store_peer_size.entry(peer.store_id).or_default() += record.size_mib;
            *self.store_peer_keys.entry(peer.store_id).or_default() += record.keys;
        }

        if let Some(leader) = record.leader {
            *self.store_leader_count.entry(leader.store_id).or_default() += 1;
            *self.store_leader_size.entry(leader.store_id).or_default() += record.size_mib;
            *self.store_leader_keys.entry(leader.store_id).or_default() += record.keys;
        }
    }
}

/// Sums the regions that overlap `start_key..end_key`. With `?count`, only counts them.
async fn statistics(State(api): State<Api>, uri: Uri) -> ApiResult<RegionStatistics> {
    let parameters = QueryParameters::from_uri(&uri);
    build_blocking(move || {
        let range = KeyBounds::new(parameters.bytes("start_key"), parameters.bytes("end_key"));
        let records = api.leader_state.regions_in(range, usize::MAX)?;

        let mut statistics = RegionStatistics::default();
        if parameters.is_enabled("count") {
            statistics.count = records.len();
        } else {
            for record in &records {
                statistics.add(record);
            }
        }
        Ok(statistics)
    })
    .await
}
