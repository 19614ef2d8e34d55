//! `skerry ctl operator`: lists, adds, cancels and explains operators.

use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::http::Http;
use super::named::{StoreName, with_ids};
use super::{Answer, passed_through, shown, table, titled, unescape};
use crate::error::Result;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the running operators
    List,
    /// Start an operator; a store is named by its id or its address
    #[command(subcommand)]
    Add(NewOperator),
    /// Cancel a region's operator
    Cancel {
        /// The region
        region: u64,
    },
    /// Explain why a region has an operator, or has none
    Explain {
        /// The region
        region: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum NewOperator {
    /// Add a voter on STORE
    AddPeer {
        /// The region
        region: u64,
        /// The store
        store: StoreName,
    },
    /// Add a learner on STORE; it stays a learner until it is promoted (add-peer) or removed
    AddLearner {
        /// The region
        region: u64,
        /// The store
        store: StoreName,
    },
    /// Remove the replica on STORE
    RemovePeer {
        /// The region
        region: u64,
        /// The store
        store: StoreName,
    },
    /// Transfer leadership to STORE
    TransferLeader {
        /// The region
        region: u64,
        /// The new leader's store
        store: StoreName,
    },
    /// Move the replica on FROM to TO
    TransferPeer {
        /// The region
        region: u64,
        /// The source store
        from: StoreName,
        /// The destination store
        to: StoreName,
    },
    /// Place the voters on exactly these stores
    TransferRegion {
        /// The region
        region: u64,
        /// The stores
        #[arg(required = true)]
        stores: Vec<StoreName>,
    },
    /// Split a region
    SplitRegion {
        /// The region
        region: u64,
        /// How to find the split key
        #[arg(long, value_enum, default_value = "approximate")]
        policy: Policy,
        /// A split key, for `--policy usekey`
        #[arg(long, value_name = "KEY")]
        key: Vec<String>,
    },
    /// Merge a region into a neighbour, whatever their sizes
    MergeRegion {
        /// The region that goes
        source: u64,
        /// The neighbour that takes its keys
        target: u64,
    },
    /// Scatter a region over the stores, regardless of what else they hold
    ScatterRegion {
        /// The region
        region: u64,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Policy {
    /// Read all keys
    Scan,
    /// Estimate
    Approximate,
    /// At the given keys
    Usekey,
}

impl NewOperator {
    fn body(&self) -> Result<Value> {
        Ok(match self {
            NewOperator::AddPeer { region, store } => {
                json!({ "name": "add-peer", "region_id": region, "store_id": store })
            }
            NewOperator::AddLearner { region, store } => {
                json!({ "name": "add-learner", "region_id": region, "store_id": store })
            }
            NewOperator::RemovePeer { region, store } => {
                json!({ "name": "remove-peer", "region_id": region, "store_id": store })
            }
            NewOperator::TransferLeader { region, store } => {
                json!({ "name": "transfer-leader", "region_id": region, "to_store_id": store })
            }
            NewOperator::TransferPeer { region, from, to } => json!({
                "name": "transfer-peer", "region_id": region, "from_store_id": from, "to_store_id": to,
            }),
            NewOperator::TransferRegion { region, stores } => {
                json!({ "name": "transfer-region", "region_id": region, "to_store_ids": stores })
            }
            NewOperator::SplitRegion { region, policy, key } => {
                let policy = match policy {
                    Policy::Scan => "scan",
                    Policy::Approximate => "approximate",
                    Policy::Usekey => "usekey",
                };
                let mut keys = Vec::new();
                for key in key {
                    let digits = unescape(key).into_iter().map(|byte| format!("{byte:02X}"));
                    keys.push(digits.collect::<String>());
                }
                json!({ "name": "split-region", "region_id": region, "policy": policy, "keys": keys })
            }
            NewOperator::MergeRegion { source, target } => {
                json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target })
            }
            NewOperator::ScatterRegion { region } => {
                json!({ "name": "scatter-region", "region_id": region })
            }
        })
    }
}

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    match command {
        Command::List => list(http).await,
        Command::Add(operator) => {
            let body = with_ids(operator.body()?, http).await?;
            Ok(passed_through(http.post("/operators", &body).await?))
        }
        Command::Cancel { region } => {
            Ok(passed_through(http.delete(&format!("/operators/{region}")).await?))
        }
        Command::Explain { region } => {
            let found = http.get(&format!("/operators/{region}/explain")).await?;
            let lines = found["lines"].as_array().into_iter().flatten().map(|it| shown(it) + "\n");
            Ok(Answer { text: lines.collect(), json: found })
        }
    }
}

async fn list(http: &Http) -> Result<Answer> {
    let found = http.get("/operators?object=true").await?;
    let mut rows = vec![titled(&["region", "what", "kind", "seconds", "done", "steps"])];
    for found in found.as_array().into_iter().flatten() {
        let steps: Vec<String> =
            found["steps"].as_array().into_iter().flatten().map(shown).collect();
        rows.push(vec![
            shown(&found["region_id"]),
            shown(&found["desc"]),
            shown(&found["kind"]),
            shown(&found["running_seconds"]),
            format!("{} of {}", shown(&found["done"]), steps.len()),
            steps.join(", "),
        ]);
    }
    Ok(Answer { text: table(&rows), json: found })
}
