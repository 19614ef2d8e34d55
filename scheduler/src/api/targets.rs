//! Lists the metrics ports of the cluster for Prometheus' HTTP service discovery.
//!
//! A member or a store is listed until it is removed, so a dead one shows as `up == 0`.
//!
//! Prometheus queries every scheduler, keeps the last list of one that is down, and merges equal targets. All labels
//! therefore begin with `__meta_`, which Prometheus drops after relabeling. Otherwise a store that got a new id would
//! be scraped twice.

use std::collections::BTreeMap;

use axum::extract::State;
use serde_json::{Value, json};

use super::handler::{Api, Json};
use crate::state::host::host_name;

/// Returns one target group for each scheduler and store, ordered by address.
pub(super) async fn list(State(api): State<Api>) -> Json<Vec<Value>> {
    let mut groups = BTreeMap::new();
    let mut add_target = |address: &str, component: &str, id: u64, name: &str| {
        let labels = json!({
            "__meta_skerry_component": component,
            "__meta_skerry_id": id.to_string(),
            "__meta_skerry_name": name,
        });
        // Ids ascend, so a store replaces its predecessor at the same address.
        groups.insert(address.to_string(), json!({ "targets": [address], "labels": labels }));
    };

    for member in api.leader_state.members(&api.address).into_iter().map(|status| status.member) {
        for (_, address) in member.client_urls.iter().filter_map(|url| url.split_once("://")) {
            add_target(address, "scheduler", member.member_id, &member.name);
        }
    }

    let cluster = api.leader_state.cluster();
    for record in cluster.placement.registered_stores() {
        let status_address = &record.store.status_address;
        let name = host_name(&record.store.address);
        // Skip a status port on another machine's loopback address: Prometheus would scrape its own machine instead.
        let is_unreachable = name.is_some() && host_name(status_address).is_none();
        if !status_address.is_empty() && !is_unreachable {
            add_target(status_address, "store", record.store.id, name.unwrap_or_default());
        }
    }

    Json(groups.into_values().collect())
}
