//! Runs several stores of one cluster in one process, for playgrounds and the library.
//!
//! 1. [`open`] opens all stores in parallel. A new store does about fifty syncs in sequence, and concurrent stores
//!    share most of that disk work.
//! 2. [`start`] starts the first store alone, so that it can bootstrap the cluster without competition.
//! 3. The others start in parallel, without waiting for each other's replicas.
//! 4. [`stop`] stops them one at a time.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use skerry_base::time::fatal;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb;
use skerry_storage::storage::ApiVersion;
use slog::Logger;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::engines::StoreEngines;
use super::marker::{Marker, may_run_unhealed, unsafe_corruption_recorder};
use super::{Connectivity, Node, leader_check, membership};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::scheduler_client::SchedulerClient;

/// The limit for listing all regions. One process never has this many.
const REGIONS_MAX: i32 = 1 << 20;

/// A store that is to be started.
pub struct StoreSpec {
    /// This store's configuration, with the ports it listens on.
    pub config: Config,
    pub directory: PathBuf,
    pub connectivity: Connectivity,
    /// A logger whose lines identify the store.
    pub logger: Logger,
}

/// Startup options common to all stores.
#[derive(Clone)]
pub struct StartOptions {
    /// The API version that the operator chose, if any.
    pub api_version: Option<ApiVersion>,
    /// Becomes true to cancel startup.
    pub cancelled: watch::Receiver<bool>,
}

/// Opens the data of all stores, or returns the first error. They share a process, so they cannot restart to heal. Each
/// records the corruption with which it must not run again, and is refused while that record exists.
pub async fn open(specs: Vec<StoreSpec>) -> Result<Vec<(StoreSpec, StoreEngines)>> {
    for spec in &specs {
        let marker = Marker::new(&spec.directory);
        if let Some(corruption) = marker.read()
            && !may_run_unhealed(&corruption.kind)
        {
            return Err(Error::Startup(format!(
                "{corruption}. The store cannot run until the corruption recorded in {} is resolved, and it can heal \
                 only in a server process of its own",
                marker.path.display()
            )));
        }
    }

    let open = |spec: StoreSpec| {
        spawn_blocking(move || {
            let StoreSpec { config, directory, connectivity, logger } = &spec;
            let mut engines = StoreEngines::open(config, connectivity, directory, logger)?;
            engines.corruption_recorder = Some(Arc::new(unsafe_corruption_recorder(directory)));
            Ok((spec, engines))
        })
    };
    let tasks = specs.into_iter().map(open).collect();
    join_tasks(tasks).await.into_iter().collect()
}

/// Starts all stores, unless cancelled. Started stores are added to `nodes` even if another one fails.
pub fn start<'a>(
    stores: Vec<(StoreSpec, StoreEngines)>,
    options: &'a StartOptions,
    nodes: &'a mut Vec<Node>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        // Store ids are allocated in order and before any region id, so that `store-2` is the directory of store 2.
        for (spec, engines) in &stores {
            let scheduler = spec.connectivity.scheduler_client(&spec.config)?;
            membership::ensure_identity(
                &engines.directory,
                &scheduler,
                options.api_version,
                &spec.logger,
            )
            .await?;
        }

        let start = |(spec, engines): (StoreSpec, StoreEngines)| {
            let StartOptions { api_version, cancelled } = options.clone();
            let StoreSpec { config, connectivity, logger, .. } = spec;
            tokio::spawn(Node::start(config, api_version, engines, connectivity, cancelled, logger))
        };

        // The first store starts alone, so that it bootstraps the cluster without competition.
        let mut stores = stores.into_iter();
        let first: Vec<_> = stores.by_ref().take(1).map(start).collect();
        collect_started(join_tasks(first).await, nodes)?;

        let others: Vec<_> = stores.map(start).collect();
        collect_started(join_tasks(others).await, nodes)
    })
}

/// Describes why the cluster is not ready. Returns `None` once every region has a leader and `replicas` voters.
pub async fn not_ready_reason(
    scheduler: &SchedulerClient,
    nodes: &[Node],
    version: ApiVersion,
    replicas: usize,
) -> Option<String> {
    let regions = match scheduler.scan_regions(b"", REGIONS_MAX).await {
        Ok(regions) => regions,
        Err(failure) => return Some(failure.to_string()),
    };

    let count = regions.len();
    let initial_count = version.initial_region_count();
    if count < initial_count {
        return Some(format!("{count} of {initial_count} regions exist"));
    }

    // Check with the store too: right after a split, the scheduler only assumes a leader.
    let has_leader = |region: &&pdpb::Region| {
        let (Some(leader), Some(region)) = (region.leader, &region.region) else { return false };
        match nodes.iter().find(|node| node.store_id() == leader.store_id) {
            Some(node) => leader_check(&node.raftstore)(region.region_id()),
            // A store of another process may have joined.
            None => leader.id != 0,
        }
    };
    let with_leader = regions.iter().filter(has_leader).count();
    let fully_replicated = regions.iter().filter(|region| has_replicas(region, replicas)).count();
    if with_leader == count && fully_replicated == count {
        return None;
    }

    Some(format!(
        "of {count} regions, {with_leader} have a leader and {fully_replicated} have all {replicas} replicas"
    ))
}

/// Whether the region has at least `replicas` voters, and no peer that is still catching up.
fn has_replicas(region: &pdpb::Region, replicas: usize) -> bool {
    let peers = region.region.iter().flat_map(|region| &region.peers);
    let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
    voters >= replicas && region.pending_peers.is_empty()
}

/// Stops the stores one at a time, because finishing accepted requests needs a majority.
pub async fn stop(nodes: Vec<Node>) -> Result<()> {
    for node in &nodes {
        node.expect_shutdown();
    }

    // Stop every store even if one fails, and return the first error.
    let mut result = Ok(());
    for node in nodes {
        result = result.and(node.stop().await);
    }
    result
}

/// Adds the started stores to `nodes`. Returns the first failure.
fn collect_started(results: Vec<Result<Option<Node>>>, nodes: &mut Vec<Node>) -> Result<()> {
    let mut outcome = Ok(());
    for result in results {
        match result {
            Ok(node) => nodes.extend(node),
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    outcome
}

/// Waits for all tasks, and returns their results in order.
async fn join_tasks<T>(tasks: Vec<JoinHandle<T>>) -> Vec<T> {
    let mut results = Vec::new();
    for task in tasks {
        match task.await {
            Ok(result) => results.push(result),
            Err(error) => fatal(&format!("a store failed during startup: {error}")),
        }
    }
    results
}
