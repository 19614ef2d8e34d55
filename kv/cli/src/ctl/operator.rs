//! `skerry ctl operator`: lists, adds, cancels and explains operators. An operator is a sequence of steps by which the
//! scheduler changes a region.
//!
//! PD is TiKV's placement driver, whose HTTP API the scheduler implements.

use clap::{Subcommand, ValueEnum};
use skerry_base::hex::to_hex;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::OperatorRequest;
use skerry_scheduler::api::responses::{Explanation, OperatorInfo};

use super::globals::Globals;
use super::notation::Notation;
use super::output::{CommandOutput, output_from_json, text_row};
use super::region_keys;
use super::store_name::StoreName;
use crate::error::Result;
use crate::http::{HttpClient, WithJson, connect_scheduler};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the running operators
    List,
    /// Start an operator; a store is named by its id, host or address
    #[command(subcommand)]
    Add(NewOperator),
    /// Cancel a region's operator
    Cancel {
        /// Region id
        region: u64,
    },
    /// Explain why a region has an operator, or has none
    Explain {
        /// Region id
        region: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum NewOperator {
    /// Add a voter on STORE
    AddPeer {
        /// Region id
        region: u64,
        /// Store id, host or address
        store: StoreName,
    },
    /// Add a learner on STORE; it stays a learner until it is promoted (add-peer) or removed
    AddLearner {
        /// Region id
        region: u64,
        /// Store id, host or address
        store: StoreName,
    },
    /// Remove the replica on STORE
    RemovePeer {
        /// Region id
        region: u64,
        /// Store id, host or address
        store: StoreName,
    },
    /// Transfer leadership to STORE
    TransferLeader {
        /// Region id
        region: u64,
        /// Id, host or address of the new leader's store
        store: StoreName,
    },
    /// Move the replica on FROM to TO
    TransferPeer {
        /// Region id
        region: u64,
        /// Id, host or address of the source store
        from: StoreName,
        /// Id, host or address of the destination store
        to: StoreName,
    },
    /// Place the voters on exactly these stores
    TransferRegion {
        /// Region id
        region: u64,
        /// Store ids, hosts or addresses
        #[arg(required = true)]
        stores: Vec<StoreName>,
    },
    /// Split a region
    SplitRegion {
        /// Region id
        region: u64,
        /// How to find the split key; default: usekey with --key, otherwise approximate
        #[arg(long, value_enum)]
        policy: Option<SplitPolicy>,
        /// A key to split at, as an application writes it; may be repeated
        #[arg(long, value_name = "KEY")]
        key: Vec<String>,
        /// Treat the keys as RawKV keys. With API version 1, keys over eight bytes need raftstore.raw-boundaries =
        /// allow, because they sort apart from their encoded form
        #[arg(long, requires = "key")]
        raw: bool,
        #[command(flatten)]
        notation: Notation,
    },
    /// Merge a region into a neighbour, whatever their sizes
    MergeRegion {
        /// Id of the region that is merged away
        source: u64,
        /// Id of the neighbour that takes its keys
        target: u64,
    },
    /// Scatter a region over the stores, regardless of what else they hold
    ScatterRegion {
        /// Region id
        region: u64,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum SplitPolicy {
    /// Find the split key by reading all keys
    Scan,
    /// Estimate the split key
    Approximate,
    /// Split at the given keys
    Usekey,
}

impl NewOperator {
    /// Builds the request for PD's API, resolving store names and encoding split keys.
    async fn request(self, http: &HttpClient, schedulers: &[String]) -> Result<OperatorRequest> {
        let resolve = async |store: StoreName| store.id(http).await.map(Some);
        let new_request = |name: &str| OperatorRequest { name: name.into(), ..Default::default() };
        let for_region =
            |name, region| OperatorRequest { region_id: Some(region), ..new_request(name) };

        let for_peer = async |name, region, store| -> Result<OperatorRequest> {
            Ok(OperatorRequest { store_id: resolve(store).await?, ..for_region(name, region) })
        };

        Ok(match self {
            NewOperator::AddPeer { region, store } => for_peer("add-peer", region, store).await?,
            NewOperator::AddLearner { region, store } => {
                for_peer("add-learner", region, store).await?
            }
            NewOperator::RemovePeer { region, store } => {
                for_peer("remove-peer", region, store).await?
            }
            NewOperator::TransferLeader { region, store } => OperatorRequest {
                to_store_id: resolve(store).await?,
                ..for_region("transfer-leader", region)
            },
            NewOperator::TransferPeer { region, from, to } => OperatorRequest {
                from_store_id: resolve(from).await?,
                to_store_id: resolve(to).await?,
                ..for_region("transfer-peer", region)
            },
            NewOperator::TransferRegion { region, stores } => {
                let mut request = for_region("transfer-region", region);
                for store in stores {
                    request.to_store_ids.push(store.id(http).await?);
                }
                request
            }
            NewOperator::SplitRegion { region, policy, key, raw, notation } => {
                let default_policy =
                    if key.is_empty() { SplitPolicy::Approximate } else { SplitPolicy::Usekey };
                let policy = match policy.unwrap_or(default_policy) {
                    SplitPolicy::Scan => "scan",
                    SplitPolicy::Approximate => "approximate",
                    SplitPolicy::Usekey => "usekey",
                };
                let keys = split_keys(schedulers, region, &notation.parse_all(&key), raw).await?;
                OperatorRequest {
                    policy: Some(policy.into()),
                    keys,
                    ..for_region("split-region", region)
                }
            }
            NewOperator::MergeRegion { source, target } => OperatorRequest {
                source_region_id: Some(source),
                target_region_id: Some(target),
                ..new_request("merge-region")
            },
            NewOperator::ScatterRegion { region } => for_region("scatter-region", region),
        })
    }
}

/// Converts keys from the command line to boundaries in hexadecimal, as PD's API takes them.
async fn split_keys(
    schedulers: &[String],
    region: u64,
    keys: &[Vec<u8>],
    is_raw: bool,
) -> Result<Vec<String>> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }

    let scheduler = connect_scheduler(schedulers).await?;
    let codec = region_keys::codec_for_region(&scheduler, region, is_raw).await?;
    Ok(keys.iter().map(|key| to_hex(&region_keys::boundary(codec, key))).collect())
}

pub(super) async fn run(command: Command, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    match command {
        Command::List => list(http).await,
        Command::Add(operator) => {
            let body = operator.request(http, &globals.schedulers).await?;
            Ok(output_from_json(http.post(paths::OPERATORS, &body).await?))
        }
        Command::Cancel { region } => {
            let path = paths::with_parameter(paths::OPERATOR, region);
            Ok(output_from_json(http.delete(&path).await?))
        }
        Command::Explain { region } => {
            let WithJson::<Explanation> { decoded: explanation, json } =
                http.get(&paths::with_parameter(paths::OPERATOR_EXPLAIN, region)).await?;
            let lines = explanation.lines.into_iter().map(|line| line + "\n");
            Ok(CommandOutput { text: lines.collect(), json })
        }
    }
}

async fn list(http: &HttpClient) -> Result<CommandOutput> {
    // `object=true` requests each operator as a JSON object instead of a line of text.
    let WithJson::<Vec<OperatorInfo>> { decoded: operators, json } =
        http.get(&format!("{}?object=true", paths::OPERATORS)).await?;

    let mut rows = vec![text_row(&["region", "what", "kind", "seconds", "done", "steps"])];
    for operator in &operators {
        rows.push(vec![
            operator.region_id.to_string(),
            operator.desc.clone(),
            operator.kind.clone(),
            operator.running_seconds.to_string(),
            format!("{} of {}", operator.done, operator.steps.len()),
            operator.steps.join(", "),
        ]);
    }
    Ok(CommandOutput { text: table(&rows), json })
}
