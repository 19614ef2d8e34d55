//! Lists the metrics ports of the cluster for Prometheus' HTTP service discovery.
//!
//! A member or a store is listed until it is removed, so a dead one shows as `up == 0`.
//!
//! Prometheus asks every scheduler, keeps the last list of one that is down, and merges equal targets. So all labels
//! begin with `__meta_`, which it drops after relabeling: a store's new id would otherwise double its target.

use std::collections::BTreeMap;

use axum::extract::State;
use serde_json::{Value, json};

use super::handler::{Api, Json};
use crate::state::host::host_name;

pub(super) async fn list(State(api): State<Api>) -> Json<Vec<Value>> {
    let mut groups = BTreeMap::new();
    let mut add = |address: &str, component: &str, id: u64, name: &str| {
        let labels = json!({
            "__meta_skerry_component": component, "__meta_skerry_id": id.to_string(), "__meta_skerry_name": name,
        });
        // Ids ascend, so a store replaces its predecessor at the same address.
        groups.insert(address.to_string(), json!({ "targets": [address], "labels": labels }));
    };
    for member in api.leader_state.members(&api.address).into_iter().map(|it| it.member) {
        for (_, address) in member.client_urls.iter().filter_map(|url| url.split_once("://")) {
            add(address, "scheduler", member.member_id, &member.name);
        }
    }
    let cluster = api.leader_state.cluster();
    // Before the first store has joined, the list is an error.
    for record in cluster.stores().into_iter().flatten().filter(|it| !it.is_tombstone()) {
        let status = &record.store.status_address;
        let name = host_name(&record.store.address);
        // At another machine's loopback address, Prometheus would scrape its own machine.
        let is_hidden = name.is_some() && host_name(status).is_none();
        if !status.is_empty() && !is_hidden {
            add(status, "store", record.store.id, name.unwrap_or_default());
        }
    }
    Json(groups.into_values().collect())
}
