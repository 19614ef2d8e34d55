//! `skerry ctl store`: lists, drains and configures stores.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Map, Value, json};
use skerry_proto::metapb::Store;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{StoreLimitRequest, WeightsRequest};
use skerry_scheduler::api::responses::{LabelInfo, StoreInfo, StoreMetadata};
use skerry_scheduler::state::stores::Liveness;

use super::globals::Globals;
use super::output::{CommandOutput, output_from_json, text_row};
use super::probe;
use super::store_name::StoreName;
use crate::error::{Error, Result};
use crate::http::HttpClient;
use crate::output::progress::{ProgressBar, ProgressCount};
use crate::output::text::table;

/// Polling interval while a store drains.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls without progress before a hint is printed.
const POLLS_BEFORE_HINT: u32 = 20;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List all stores, with their data directories and settings
    List,
    /// Drain a store and remove it from the cluster; waits until it is empty
    Offline {
        /// The store: its id, host or address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// Start draining, but do not wait
        #[arg(long)]
        no_wait: bool,
        /// The store's disk is permanently lost
        #[arg(long)]
        destroyed: bool,
    },
    /// Stop draining a store and put it back in service
    CancelOffline {
        /// The store: its id, host or address
        #[arg(value_name = "STORE")]
        name: StoreName,
    },
    /// Set labels; KEY= removes one
    Label {
        /// The store: its id, host or address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// Labels to set, such as zone=a
        #[arg(required = true, value_name = "KEY=VALUE")]
        labels: Vec<String>,
    },
    /// Set a store's share of leaders and replicas, relative to a store of weight 1
    Weight {
        /// The store: its id, host or address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// The weight for leaders
        leader: f64,
        /// The weight for replicas
        region: f64,
    },
    /// Limit how many replicas a store may gain, and lose, per minute
    Limit {
        /// The store: its id, host or address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// Replicas per minute
        rate: u32,
        /// Limit only additions (add-peer) or removals (remove-peer)
        #[arg(long = "type", value_name = "TYPE")]
        limit_type: Option<String>,
    },
    /// Forget all stores that were removed
    RemoveTombstones,
}

pub(super) async fn run(command: Option<Command>, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    match command.unwrap_or(Command::List) {
        Command::List => list(http).await,
        Command::Offline { name, no_wait, destroyed } => {
            let id = name.id(http).await?;
            let query = if destroyed { "?force=true" } else { "" };
            let path = paths::with_parameter(paths::STORE, id) + query;
            let response = http.delete(&path).await?;
            if no_wait {
                return Ok(output_from_json(response));
            }
            wait_for_drain(http, id, globals.is_json).await
        }
        Command::CancelOffline { name } => {
            let path = paths::with_parameter(paths::STORE_STATE, name.id(http).await?);
            Ok(output_from_json(http.post(&format!("{path}?state=Up"), &()).await?))
        }
        Command::Label { name, labels } => {
            let path = paths::with_parameter(paths::STORE_LABEL, name.id(http).await?);
            let mut body = Map::new();
            for label in &labels {
                let Some((key, value)) = label.split_once('=') else {
                    return Err(Error(format!("{label:?} is not KEY=VALUE")));
                };
                body.insert(key.to_string(), value.into());
            }
            Ok(output_from_json(http.post(&path, &body).await?))
        }
        Command::Weight { name, leader, region } => {
            let path = paths::with_parameter(paths::STORE_WEIGHT, name.id(http).await?);
            let body = WeightsRequest { leader: Some(leader), region: Some(region) };
            Ok(output_from_json(http.post(&path, &body).await?))
        }
        Command::Limit { name, rate, limit_type } => {
            let path = paths::with_parameter(paths::STORE_LIMIT, name.id(http).await?);
            let body = StoreLimitRequest { rate, way: limit_type, labels: Default::default() };
            Ok(output_from_json(http.post(&path, &body).await?))
        }
        Command::RemoveTombstones => {
            Ok(output_from_json(http.delete(paths::REMOVE_TOMBSTONES).await?))
        }
    }
}

async fn list(http: &HttpClient) -> Result<CommandOutput> {
    let stores = http.all_stores().await?;

    let heading = [
        "id", "address", "state", "version", "status", "regions", "leaders", "weights", "labels",
        "progress", "data",
    ];
    let mut rows = vec![text_row(&heading)];
    let mut entries = Vec::new();
    let unreachable = find_unreachable(&stores).await;

    for StoreInfo { store, status } in &stores {
        let is_responding = !unreachable.contains(&store.id);
        let state = store.state_name;
        let labels: Vec<String> = store.labels.iter().map(format_label).collect();
        let weights = format!("{}/{}", json!(status.leader_weight), json!(status.region_weight));

        rows.push(vec![
            store.id.to_string(),
            store.address.clone(),
            if is_responding || state != Liveness::Up {
                state.to_string()
            } else {
                "Up, not responding".to_string()
            },
            version(store),
            store.status_address.clone(),
            status.region_count.to_string(),
            status.leader_count.to_string(),
            weights,
            labels.join(","),
            status.leaving.as_ref().map(|drain| drain.summary.clone()).unwrap_or_default(),
            store.deploy_path.clone(),
        ]);
        entries.push(json!({
            "id": store.id,
            "name": store.name,
            "address": store.address,
            "state": store.state_name,
            "answers": is_responding,
            "version": store.version,
            "status_address": store.status_address,
            "regions": status.region_count,
            "leaders": status.leader_count,
            "leader_weight": status.leader_weight,
            "region_weight": status.region_weight,
            "slow_score": status.slow_score,
            "labels": labels,
            "leaving": status.leaving,
            "data_dir": store.deploy_path,
        }));
    }
    Ok(CommandOutput { text: table(&rows), json: Value::from(entries) })
}

/// Probes the stores and returns the unreachable ones, because the scheduler reports a dead store as up for a while.
async fn find_unreachable(stores: &[StoreInfo]) -> BTreeSet<u64> {
    let members = stores.iter().filter(|info| info.store.state_name != Liveness::Tombstone);
    let members: Vec<Store> = members.map(|info| probe::to_store_meta(&info.store)).collect();
    probe::unreachable_stores(&members).await
}

/// Returns the store's Skerry version. The `version` field holds the TiKV version that it reports to clients.
fn version(store: &StoreMetadata) -> String {
    store.git_hash.strip_prefix("skerry-").map_or_else(|| store.version.clone(), String::from)
}

fn format_label(label: &LabelInfo) -> String {
    format!("{}={}", label.key, label.value)
}

/// Shows progress until the store is drained or draining is cancelled.
async fn wait_for_drain(http: &HttpClient, id: u64, is_json: bool) -> Result<CommandOutput> {
    let mut progress = ProgressBar::new(is_json);
    let mut previous_remaining = u64::MAX;
    let mut stalled_polls = 0;

    loop {
        let info: StoreInfo = http.get(&paths::with_parameter(paths::STORE, id)).await?;
        let state = info.store.state_name;
        if state != Liveness::Offline {
            let line_end = progress.line_terminator();
            let text = match state {
                Liveness::Tombstone => {
                    format!("{line_end}store {id} is empty and out of the cluster\n")
                }
                _ => format!("{line_end}store {id} is back in service\n"),
            };
            return Ok(CommandOutput { text, json: json!({ "id": id, "state": state }) });
        }

        let drain = info.status.leaving.unwrap_or_default();
        let remaining = drain.left as u64;
        let total = drain.at_first as u64;
        stalled_polls = if remaining < previous_remaining { 0 } else { stalled_polls + 1 };
        previous_remaining = remaining;
        if stalled_polls == POLLS_BEFORE_HINT {
            eprintln!(
                "{}skerry: draining is making no progress. Ctrl-C stops this command, but not the draining: \
                 `skerry ctl store cancel-offline {id}` puts the store back in service. If its disk is lost: \
                 `skerry ctl store offline {id} --destroyed`",
                progress.line_terminator()
            );
        }

        let count = ProgressCount { done: total.saturating_sub(remaining), total };
        progress.show(count, &drain.summary);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
