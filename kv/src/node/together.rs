//! Runs several stores of one cluster in one process, for playgrounds and the library.
//!
//! 1. [`open`] opens all stores in parallel. A new store does about fifty syncs in sequence, and concurrent stores
//!    share most of that disk work.
//! 2. [`start`] starts the first store alone, so that it can bootstrap the cluster without competition.
//! 3. The others start in parallel, without waiting for each other's replicas.
//! 4. [`stop`] stops them one at a time.

use std::path::PathBuf;

use skerry_raftstore::time::fatal;
use slog::Logger;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::opened::Opened;
use super::{Listeners, Mode, Node, membership};
use crate::config::Config;
use crate::error::Result;
use crate::net::SchedulerClient;
use crate::storage::ApiVersion;

/// A store that is to be started.
pub struct Member {
    /// This store's configuration, with the ports it listens on.
    pub config: Config,
    pub directory: PathBuf,
    pub listeners: Listeners,
    /// Tagged with the store.
    pub logger: Logger,
}

/// Startup options common to all stores.
#[derive(Clone)]
pub struct StartOptions {
    /// The API version that was asked for.
    pub wanted: Option<ApiVersion>,
    /// Set to true to halt startup.
    pub halted: watch::Receiver<bool>,
}

/// Opens the data of all stores, or returns the first error.
pub async fn open(members: Vec<Member>, mode: Mode) -> Result<Vec<(Member, Opened)>> {
    let open = |member: Member| {
        spawn_blocking(move || {
            let Member { config, directory, logger, .. } = &member;
            let opened = Opened::open(config, mode, directory, logger)?;
            Ok((member, opened))
        })
    };
    all(members.into_iter().map(open).collect()).await.into_iter().collect()
}

/// Starts all stores, unless halted. Started stores are added to `nodes` even if another one fails.
pub async fn start(
    members: Vec<(Member, Opened)>,
    options: &StartOptions,
    nodes: &mut Vec<Node>,
) -> Result<()> {
    // Ids are drawn in order and before any region's, so that `store-2` is the directory of store 2.
    for (Member { config, logger, .. }, Opened { directory, log, .. }) in &members {
        if log.is_some() {
            let scheduler = SchedulerClient::new(&config.server.schedulers())?;
            membership::establish(directory, &scheduler, options.wanted, logger).await?;
        }
    }
    let start = |(member, opened): (Member, Opened)| {
        let StartOptions { wanted, halted } = options.clone();
        let Member { config, listeners, logger, .. } = member;
        tokio::spawn(Node::start(config, wanted, opened, listeners, halted, logger))
    };
    let mut members = members.into_iter();
    let first: Vec<_> = members.by_ref().take(1).map(start).collect();
    let mut failure = keep(all(first).await, nodes);
    if failure.is_ok() {
        failure = keep(all(members.map(start).collect()).await, nodes);
    }
    failure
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
fn keep(started: Vec<Result<Option<Node>>>, nodes: &mut Vec<Node>) -> Result<()> {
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
async fn all<T>(tasks: Vec<JoinHandle<T>>) -> Vec<T> {
    let mut results = Vec::new();
    for task in tasks {
        match task.await {
            Ok(result) => results.push(result),
            Err(error) => fatal(&format!("a store failed while it was started: {error}")),
        }
    }
    results
}
