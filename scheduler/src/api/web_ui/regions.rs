//! `/page/regions` and `/page/region/ID`: a part of the key space in columns, and one region in detail.

use std::cmp::Reverse;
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
use crate::health::survey::RegionSurvey;
use crate::health::{RegionClassifier, RegionCondition};
use crate::state::region_tree::HOT_RATE;

/// The maximum number of entries in a response. A cluster with no more regions than this is always listed whole.
const ENTRIES_MAX: usize = 10_000;

/// The region that the reader has selected, which may have no entry of its own.
#[derive(Serialize)]
struct Selection {
    id: u64,
    /// The number of regions before it.
    position: usize,
}

/// Consecutive regions in columnar form. The fields from `id` to `placement` have one value per entry, in key order.
#[derive(Default, Serialize)]
struct RegionColumns {
    /// The number of regions in the cluster.
    total: usize,
    /// The number of regions before the first entry.
    first: usize,
    /// The number of neighbouring regions that share an entry. The entry has their greatest size and rate, and
    /// otherwise describes the one in the worst condition.
    step: usize,
    selected: Option<Selection>,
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
    /// The number of regions of the whole cluster in each of the `conditions`.
    condition_counts: Vec<usize>,
    /// Each distinct set of stores that holds a region.
    placements: Vec<Vec<u64>>,
    /// The rate from which a region counts as hot.
    hot_rate: u64,
}

impl RegionColumns {
    /// Lists `count` regions, after skipping `first`.
    fn new(survey: &RegionSurvey, first: usize, count: usize) -> RegionColumns {
        let total = survey.regions.len();
        let range = if total <= ENTRIES_MAX {
            0..total
        } else {
            first.min(total)..first.saturating_add(count).min(total)
        };
        let mut columns = RegionColumns {
            total,
            first: range.start,
            step: range.len().div_ceil(ENTRIES_MAX).max(1),
            conditions: RegionCondition::ALL.into(),
            condition_counts: survey.condition_counts.into(),
            hot_rate: HOT_RATE,
            ..RegionColumns::default()
        };

        let mut placement_indexes = BTreeMap::new();
        for group in survey.regions[range].chunks(columns.step) {
            let worst = group.iter().min_by_key(|region| Reverse(region.condition as u8));
            let worst = worst.expect("a chunk is not empty");
            let mut stores = worst.stores.to_vec();
            stores.sort_unstable();
            let placement = placement_indexes.entry(stores).or_insert_with_key(|stores| {
                columns.placements.push(stores.clone());
                columns.placements.len() - 1
            });

            columns.placement.push(*placement);
            columns.id.push(worst.id);
            columns.size_mib.push(group.iter().map(|region| region.size_mib).fold(0, u64::max));
            columns.rate.push(group.iter().map(|region| region.rate).fold(0, u64::max));
            columns.leader.push(worst.leader);
            columns.condition.push(worst.condition as u8);
        }
        columns
    }
}

/// Serves `/page/regions`. `from` and `count` choose the regions, which are numbered from 1 in key order. `at` selects
/// one by that number, and `region` by its id.
pub(super) async fn list(State(api): State<Api>, uri: Uri) -> Result<Response, Refusal> {
    let parameters = QueryParameters::from_uri(&uri);
    let first = parameters.number("from", 1)? as usize - 1;
    let count = parameters.number("count", u64::MAX)? as usize;
    let selected_position = (parameters.number("at", 0)? as usize).checked_sub(1);
    let selected_id = parameters.number("region", 0)?;

    compact_response(move || {
        let survey = api.survey()?;
        let position = match selected_id {
            0 => selected_position,
            id => survey.regions.iter().position(|region| region.id == id),
        };
        let selected = position.and_then(|position| {
            survey.regions.get(position).map(|region| Selection { id: region.id, position })
        });
        Ok(RegionColumns { selected, ..RegionColumns::new(&survey, first, count) })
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
        let record = cluster.placement.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;
        let classifier = RegionClassifier::new(&cluster, now)?;
        let explanation = cluster.placement.explain(id, now)?;
        let etcd_tenant =
            cluster.etcd_tenants().in_region(&record.region).map(|tenant| tenant.name.clone());
        let formatter = cluster.placement.key_formatter();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_bounded_and_hides_no_extreme_region() {
        let mut survey = RegionSurvey::of_healthy_regions(100_000);
        survey.regions[55_555].condition = RegionCondition::Leaderless;
        survey.regions[55_556].size_mib = 900;

        let all = RegionColumns::new(&survey, 0, usize::MAX);
        assert_eq!((all.id.len(), all.step), (ENTRIES_MAX, 10));
        assert_eq!((all.id[5_555], all.condition[5_555], all.size_mib[5_555]), (55_556, 4, 900));

        assert_eq!(RegionColumns::new(&survey, 99_998, 5).id, [99_999, 100_000]);
        assert!(RegionColumns::new(&survey, usize::MAX, usize::MAX).id.is_empty());
    }
}
