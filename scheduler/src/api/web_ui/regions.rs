//! `/page/regions` and `/page/region/ID`: the whole key space in columns, and one region in detail.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use serde::Serialize;
use serde_json::json;
use skerry_proto::metapb::Peer;

use super::commands;
use crate::Error;
use crate::api::handler::{Api, Refusal, compact_response};
use crate::api::input::{QueryParameters, parse_region_id};
use crate::health::{RegionClassifier, RegionCondition};
use crate::state::region_tree::HOT_RATE;

/// All regions in columnar form, which takes about 20 bytes per region. The fields from `id` to `placement` have one
/// entry per region, in key order.
#[derive(Default, Serialize)]
struct RegionColumns {
    id: Vec<u64>,
    size_mib: Vec<u64>,
    /// Load per second, as the balancers weigh it.
    rate: Vec<u64>,
    /// The id of the leader's store, or 0 if there is no leader.
    leader: Vec<u64>,
    /// An index into `conditions`.
    condition: Vec<u8>,
    /// An index into `placements`.
    placement: Vec<usize>,
    conditions: Vec<RegionCondition>,
    /// Each distinct set of stores that holds a region.
    placements: Vec<Vec<u64>>,
    /// The rate from which a region counts as hot.
    hot_rate: u64,
}

/// Serves `/page/regions`.
pub(super) async fn list(State(api): State<Api>) -> Result<Response, Refusal> {
    compact_response(move || {
        let mut columns = RegionColumns {
            conditions: RegionCondition::ALL.into(),
            hot_rate: HOT_RATE,
            ..RegionColumns::default()
        };
        let mut placement_indexes = BTreeMap::new();

        for (record, condition) in api.region_conditions()? {
            let leader =
                record.likely_leader().filter(|_| condition != RegionCondition::Leaderless);
            let mut stores: Vec<u64> =
                record.region.peers.iter().map(|peer| peer.store_id).collect();
            stores.sort_unstable();
            let placement = placement_indexes.entry(stores).or_insert_with_key(|stores| {
                columns.placements.push(stores.clone());
                columns.placements.len() - 1
            });

            columns.placement.push(*placement);
            columns.id.push(record.region.id);
            columns.size_mib.push(record.size_mib);
            columns.rate.push(record.rate());
            columns.leader.push(leader.map_or(0, |leader| leader.store_id));
            columns.condition.push(condition as u8);
        }
        Ok(columns)
    })
    .await
}

/// Serves `/page/region/ID`.
pub(super) async fn show(
    State(api): State<Api>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, Refusal> {
    let id = parse_region_id(&id)?;
    let shows_keys = QueryParameters::from_uri(&uri).bytes("keys") == b"show";

    compact_response(move || {
        let cluster = api.leader_state.cluster();
        let now = api.leader_state.now();
        let record = cluster.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;
        let classifier = RegionClassifier::new(&cluster, now)?;
        let explanation = cluster.explain(id, now)?;
        let etcd_tenant = cluster.etcd_tenant_in(&record.region).map(|tenant| tenant.name.clone());
        let formatter = super::key_formatter(&cluster);
        drop(cluster);

        let replica_json = |peer: &Peer| {
            let role = if record.has_leader_on(peer.store()) {
                "leader"
            } else if peer.is_learner() {
                "learner"
            } else {
                "follower"
            };
            let trouble = if classifier.is_silent(&record, peer) {
                Some("not responding")
            } else {
                record.pending_since(peer).map(|_| "behind")
            };
            json!({ "id": peer.id, "store": peer.store_id, "role": role, "trouble": trouble })
        };
        let format_key = |key: &[u8]| shows_keys.then(|| formatter.boundary(key));

        let region = &record.region;
        let rates = record.rates();
        Ok(json!({
            "id": region.id,
            "condition": classifier.condition(&record),
            "start_key": format_key(&region.start_key),
            "end_key": format_key(&region.end_key),
            "etcd_tenant": etcd_tenant,
            "size_mib": record.size_mib,
            "keys": record.keys,
            "read_bytes": rates.bytes_read,
            "written_bytes": rates.bytes_written,
            "replicas": region.peers.iter().map(replica_json).collect::<Vec<_>>(),
            "explanation": explanation,
            "commands": commands::for_region(&record),
        }))
    })
    .await
}
