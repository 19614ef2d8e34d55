//! Runs several stores of one cluster in one process, for playgrounds and the library.
//!
//! 1. [`open`] opens all stores in parallel. A new store does about fifty syncs in sequence, and concurrent stores
//!    share most of that disk work.
//! 2. [`start`] starts the first store alone, so that it can bootstrap the cluster without competition.
//! 3. The others start in parallel, without waiting for each other's replicas.
//! 4. [`stop`] stops them one at a time.

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use skerry_base::time::fatal;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb;
use skerry_storage::storage::ApiVersion;
use slog::Logger;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::engines::StoreEngines;
use super::{Connectivity, Node, leader_check, membership};
use crate::config::Config;
use crate::error::Result;
use crate::scheduler_client::SchedulerClient;

/// More regions than one process will have.
const REGIONS_MAX: i32 = 1 << 20;

/// A store that is to be started.
pub struct StoreSpec {
    /// This store's configuration, with the ports it listens on.
    pub config: Config,
    pub directory: PathBuf,
    pub connectivity: Connectivity,
    /// Tagged with the store.
    pub logger: Logger,
}

/// Startup options common to all stores.
#[derive(Clone)]
pub struct StartOptions {
    /// The API version that was asked for.
    pub api_version: Option<ApiVersion>,
    /// Set to true to halt startup.
    pub cancelled: watch::Receiver<bool>,
}

/// Opens the data of all stores, or returns the first error.
pub async fn open(members: Vec<StoreSpec>) -> Result<Vec<(StoreSpec, StoreEngines)>> {
    let open = |member: StoreSpec| {
        spawn_blocking(move || {
            let StoreSpec { config, directory, connectivity, logger } = &member;
            let opened = StoreEngines::open(config, connectivity, directory, logger)?;
            Ok((member, opened))
        })
    };
    join_tasks(members.into_iter().map(open).collect()).await.into_iter().collect()
}

/// Starts all stores, unless halted. Started stores are added to `nodes` even if another one fails.
pub fn start<'a>(
    members: Vec<(StoreSpec, StoreEngines)>,
    options: &'a StartOptions,
    nodes: &'a mut Vec<Node>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        // Ids are drawn in order and before any region's, so that `store-2` is the directory of store 2.
        for (StoreSpec { config, connectivity, logger, .. }, StoreEngines { directory, .. }) in
            &members
        {
            membership::ensure_identity(
                directory,
                &connectivity.scheduler_client(config)?,
                options.api_version,
                logger,
            )
            .await?;
        }
        let start = |(member, opened): (StoreSpec, StoreEngines)| {
            let StartOptions { api_version, cancelled } = options.clone();
            let StoreSpec { config, connectivity, logger, .. } = member;
            tokio::spawn(Node::start(config, api_version, opened, connectivity, cancelled, logger))
        };
        let mut members = members.into_iter();
        let first: Vec<_> = members.by_ref().take(1).map(start).collect();
        let mut failure = collect_started(join_tasks(first).await, nodes);
        if failure.is_ok() {
            failure = collect_started(join_tasks(members.map(start).collect()).await, nodes);
        }
        failure
    })
}

/// Describes what the cluster still lacks for every region to have a leader and `raftstore` replicas, if anything.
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
    let wanted = version.initial_region_count();
    if count < wanted {
        return Some(format!("{count} of {wanted} regions exist"));
    }
    // Ask the store too: right after a split, the scheduler only assumes a leader.
    let is_led = |region: &&pdpb::Region| {
        let (Some(leader), Some(region)) = (region.leader, &region.region) else { return false };
        let node = nodes.iter().find(|node| node.store_id() == leader.store_id);
        // A store of another process may have joined.
        node.map_or(leader.id != 0, |node| leader_check(&node.raftstore)(region.region_id()))
    };
    let led = regions.iter().filter(is_led).count();
    let whole = regions.iter().filter(|region| has_replicas(region, replicas)).count();
    (led < count || whole < count).then(|| {
        format!("of {count} regions, {led} have a leader and {whole} have all {replicas} replicas")
    })
}

fn has_replicas(region: &pdpb::Region, replicas: usize) -> bool {
    let peers = region.region.iter().flat_map(|region| &region.peers);
    let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
    voters >= replicas && region.pending_peers.is_empty()
}

/// Stops the stores one at a time, because finishing accepted requests needs a majority.
pub async fn stop(nodes: Vec<Node>) -> Result<()> {
    nodes.iter().for_each(Node::expect_shutdown);
    let mut stopped = Ok(());
    for node in nodes {
        stopped = stopped.and(node.stop().await);
    }
    stopped
}

/// Adds the started stores to `nodes`. Returns the first failure.
fn collect_started(started: Vec<Result<Option<Node>>>, nodes: &mut Vec<Node>) -> Result<()> {
    let mut failure = Ok(());
    for one in started {
        match one {
            Ok(node) => nodes.extend(node),
            Err(error) => failure = failure.and(Err(error)),
        }
    }
    failure
}

/// Waits for all tasks, and returns their results in order.
async fn join_tasks<T>(tasks: Vec<JoinHandle<T>>) -> Vec<T> {
    let mut results = Vec::new();
    for task in tasks {
        match task.await {
            Ok(result) => results.push(result),
            Err(error) => fatal(&format!("a store failed while it was started: {error}")),
        }
    }
    results
}
