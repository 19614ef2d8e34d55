//! `skerry ctl store`: lists, drains and configures stores.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Map, Value, json};
use skerry_proto::metapb::Store;

use super::http::Http;
use super::named::StoreName;
use super::{Answer, answering, passed_through, shown, table, titled};
use crate::error::{Error, Result};
use crate::progress::{Part, Progress};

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
        /// The store: its id or its address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// Start draining, but do not wait
        #[arg(long)]
        no_wait: bool,
        /// The store's disk is lost for good
        #[arg(long)]
        destroyed: bool,
    },
    /// Stop draining a store and put it back in service
    CancelOffline {
        /// The store: its id or its address
        #[arg(value_name = "STORE")]
        name: StoreName,
    },
    /// Set labels; KEY= removes one
    Label {
        /// The store: its id or its address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// The labels
        #[arg(required = true, value_name = "KEY=VALUE")]
        labels: Vec<String>,
    },
    /// Set a store's share of leaders and replicas, relative to a store of weight 1
    Weight {
        /// The store: its id or its address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// The weight for leaders
        leader: f64,
        /// The weight for replicas
        region: f64,
    },
    /// Limit how many replicas a store may gain, and lose, per minute
    Limit {
        /// The store: its id or its address
        #[arg(value_name = "STORE")]
        name: StoreName,
        /// Replicas per minute
        rate: u32,
        /// Limit only additions (add-peer) or removals (remove-peer)
        #[arg(long = "type", value_name = "WAY")]
        way: Option<String>,
    },
    /// Forget all stores that were removed
    RemoveTombstones,
}

pub(super) async fn run(command: Command, http: &Http, is_json: bool) -> Result<Answer> {
    match command {
        Command::List => list(http).await,
        Command::Offline { name, no_wait, destroyed } => {
            let id = name.id(http).await?;
            let force = if destroyed { "?force=true" } else { "" };
            let begun = http.delete(&format!("/store/{id}{force}")).await?;
            if no_wait {
                return Ok(passed_through(begun));
            }
            follow(http, id, is_json).await
        }
        Command::CancelOffline { name } => {
            let id = name.id(http).await?;
            Ok(passed_through(
                http.post(&format!("/store/{id}/state?state=Up"), &Value::Null).await?,
            ))
        }
        Command::Label { name, labels } => {
            let id = name.id(http).await?;
            let mut body = Map::new();
            for label in &labels {
                let wrong = || Error(format!("{label:?} is not KEY=VALUE"));
                let (key, value) = label.split_once('=').ok_or_else(wrong)?;
                body.insert(key.to_string(), value.into());
            }
            Ok(passed_through(http.post(&format!("/store/{id}/label"), &body.into()).await?))
        }
        Command::Weight { name, leader, region } => {
            let id = name.id(http).await?;
            let body = json!({ "leader": leader, "region": region });
            Ok(passed_through(http.post(&format!("/store/{id}/weight"), &body).await?))
        }
        Command::Limit { name, rate, way } => {
            let id = name.id(http).await?;
            let body = json!({ "rate": rate, "type": way });
            Ok(passed_through(http.post(&format!("/store/{id}/limit"), &body).await?))
        }
        Command::RemoveTombstones => {
            Ok(passed_through(http.delete("/stores/remove-tombstone").await?))
        }
    }
}

async fn list(http: &Http) -> Result<Answer> {
    let found = http.get("/stores?state=0&state=1&state=2").await?;
    let heading = [
        "id", "address", "state", "version", "status", "regions", "leaders", "weights", "labels",
        "progress", "data",
    ];
    let mut rows = vec![titled(&heading)];
    let mut list = Vec::new();
    let stores = found["stores"].as_array().map_or(&[][..], Vec::as_slice);
    let silent = silent_of(stores).await;
    for found in stores {
        let (store, status) = (&found["store"], &found["status"]);
        let answers = !store["id"].as_u64().is_some_and(|id| silent.contains(&id));
        let state = shown(&store["state_name"]);
        let labels: Vec<String> =
            store["labels"].as_array().into_iter().flatten().map(one_label).collect();
        let weights =
            format!("{}/{}", shown(&status["leader_weight"]), shown(&status["region_weight"]));
        rows.push(vec![
            shown(&store["id"]),
            shown(&store["address"]),
            if answers || state != "Up" { state } else { "Up, not responding".to_string() },
            version(store),
            shown(&store["status_address"]),
            shown(&status["region_count"]),
            shown(&status["leader_count"]),
            weights,
            labels.join(","),
            shown(&status["leaving"]["summary"]),
            shown(&store["deploy_path"]),
        ]);
        list.push(json!({
            "id": store["id"], "address": store["address"], "state": store["state_name"],
            "answers": answers,
            "version": store["version"], "status_address": store["status_address"],
            "regions": status["region_count"], "leaders": status["leader_count"],
            "leader_weight": status["leader_weight"], "region_weight": status["region_weight"],
            "labels": labels, "leaving": status["leaving"], "data_dir": store["deploy_path"],
        }));
    }
    Ok(Answer { text: table(&rows), json: Value::from(list) })
}

/// Returns the unreachable stores. The scheduler reports a dead store as up for a while.
async fn silent_of(stores: &[Value]) -> BTreeSet<u64> {
    let members = stores.iter().filter(|found| found["store"]["state_name"] != "Tombstone");
    let members: Vec<Store> = members
        .map(|found| Store {
            id: found["store"]["id"].as_u64().unwrap_or(0),
            address: shown(&found["store"]["address"]),
            ..Store::default()
        })
        .collect();
    answering::silent(&members).await
}

/// Returns the store's Skerry version. The `version` field holds the TiKV version that it reports to clients.
fn version(store: &Value) -> String {
    let git_hash = shown(&store["git_hash"]);
    git_hash.strip_prefix("skerry-").map_or_else(|| shown(&store["version"]), String::from)
}

fn one_label(label: &Value) -> String {
    format!("{}={}", shown(&label["key"]), shown(&label["value"]))
}

/// Shows progress until the store is drained or draining is cancelled.
async fn follow(http: &Http, id: u64, is_json: bool) -> Result<Answer> {
    let mut progress = Progress::new(is_json);
    let (mut left_before, mut stalled_polls) = (u64::MAX, 0);
    loop {
        let found = http.get(&format!("/store/{id}")).await?;
        let state = shown(&found["store"]["state_name"]);
        if state != "Offline" {
            let end = progress.ending();
            let sentence = match &state[..] {
                "Tombstone" => format!("{end}store {id} is empty and out of the cluster\n"),
                _ => format!("{end}store {id} was taken back\n"),
            };
            return Ok(Answer { text: sentence, json: json!({ "id": id, "state": state }) });
        }
        let leaving = &found["status"]["leaving"];
        let count = |name: &str| leaving[name].as_u64().unwrap_or(0);
        let all = count("at_first");
        stalled_polls = if count("left") < left_before { 0 } else { stalled_polls + 1 };
        left_before = count("left");
        if stalled_polls == POLLS_BEFORE_HINT {
            eprintln!(
                "{}skerry: nothing moves. Ctrl-C ends this command, not the emptying: `skerry ctl store cancel-offline {id}` \
                 takes the store back. If its disk is gone: `skerry ctl store offline {id} --destroyed`",
                progress.ending()
            );
        }
        let part = Part { done: all.saturating_sub(count("left")), all };
        progress.show(part, &shown(&leaving["summary"]));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
