//! Bootstraps or joins a cluster.
//!
//! The first startup runs these steps, each durable before the next. After a crash it repeats them:
//!
//! 1. [`ensure_identity`] obtains the cluster id, store id and API version and writes them to the manifest (a leaked id
//!    is harmless);
//! 2. if the cluster has no region yet, [`bootstrap_cluster`] writes one and offers it to the scheduler (see
//!    `raftstore/src/store/bootstrap.rs`). If another store's offer wins, this store withdraws its own and joins. The
//!    scheduler assigns it replicas later.
//!
//! The first store determines the cluster's API version. Stores publish the version in a label. A joining store adopts
//! it, or fails if the operator asked for a different one.
//!
//! **Invariant.** An identity in the manifest never changes. A store with regions and no pending offer starts and
//! serves even if the scheduler is unreachable. Checked by `an_identity_is_learned_in_parts_and_never_changes` and
//! `stores_find_each_other_again_while_the_scheduler_is_away`.

use skerry_proto::metapb;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity};
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine, keys};
use skerry_raftstore::store::bootstrap;
use skerry_scheduler::state::keyspace::VERSION_LABEL;
use skerry_storage::storage::ApiVersion;
use slog::{Logger, info};

use super::identity::{StoreIdentity, load_identity};
use crate::error::{Error, Result};
use crate::scheduler_client::{SchedulerClient, retry_while_unreachable};

/// Loads the store's identity, or obtains it on the first startup (step 1). `requested_version` is the API version that
/// the operator chose, if any.
pub(super) async fn ensure_identity(
    directory: &DataDirectory,
    scheduler: &SchedulerClient,
    requested_version: Option<ApiVersion>,
    logger: &Logger,
) -> Result<StoreIdentity> {
    if let Some(identity) = load_identity(directory, scheduler, requested_version).await? {
        return Ok(identity);
    }

    let cluster_id = retry_while_unreachable(logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let is_bootstrapped = retry_while_unreachable(logger, || scheduler.is_bootstrapped()).await?;
    let api_version = if is_bootstrapped {
        cluster_api_version(scheduler, None, requested_version, logger).await?
    } else {
        requested_version.unwrap_or_default()
    };

    let ids = retry_while_unreachable(logger, || scheduler.allocate_ids(1)).await?;
    let store_id = StoreId::new(ids[0]);
    directory.ensure_identity(DirectoryIdentity {
        cluster_id: Some(cluster_id),
        store_id: Some(store_id.get()),
        api_version: Some(api_version.number()),
    })?;
    info!(logger, "this is a new store"; "cluster_id" => cluster_id, "store_id" => store_id.get());
    Ok(StoreIdentity { cluster_id, store_id, api_version })
}

/// Returns the API version of a bootstrapped cluster, from the labels of all stores but `own_id`. Fails if it differs
/// from `requested_version`.
async fn cluster_api_version(
    scheduler: &SchedulerClient,
    own_id: Option<StoreId>,
    requested_version: Option<ApiVersion>,
    logger: &Logger,
) -> Result<ApiVersion> {
    let stores = retry_while_unreachable(logger, || scheduler.stores()).await?;
    let mut cluster_version = None;
    for store in stores.iter().filter(|store| Some(store.id) != own_id.map(StoreId::get)) {
        let label = store.labels.iter().find(|label| label.key == VERSION_LABEL);
        let store_version =
            label.and_then(|label| label.value.parse().ok().and_then(ApiVersion::from_number));
        let Some(store_version) = store_version else {
            return Err(Error::Startup(format!(
                "store {} at {} is not a Skerry store, so this one cannot replicate with it; use another scheduler",
                store.id, store.address
            )));
        };
        cluster_version = Some(store_version);
    }

    match (cluster_version, requested_version) {
        (Some(cluster), Some(requested)) if cluster != requested => Err(Error::Startup(format!(
            "the cluster at {} was bootstrapped with {cluster}, not {requested}: omit --api-version",
            scheduler.addresses()
        ))),
        (Some(cluster), _) => Ok(cluster),
        (None, requested) => Ok(requested.unwrap_or_default()),
    }
}

/// Ensures that the cluster has a first region (step 2). `store` is this store's registration record.
pub(super) async fn bootstrap_cluster(
    identity: &StoreIdentity,
    engine: &dyn Engine,
    log: &dyn LogEngine,
    scheduler: &SchedulerClient,
    store: metapb::Store,
    logger: &Logger,
) -> Result<()> {
    let prepared = bootstrap::prepared(engine, log)?;
    if prepared.is_none() && has_regions(engine)? {
        return Ok(());
    }

    let is_bootstrapped = retry_while_unreachable(logger, || scheduler.is_bootstrapped()).await?;
    let region = match prepared {
        // An earlier startup did not learn whether its offer was accepted.
        Some(region) => region,
        None if is_bootstrapped => return check_api_version(identity, scheduler, logger).await,
        None => {
            // The region is durable before it is offered, so that a crash cannot leave the cluster with a region that
            // no store has.
            let ids = retry_while_unreachable(logger, || scheduler.allocate_ids(2)).await?;
            let region = first_region(ids[0], ids[1], identity.store_id);
            bootstrap::prepare(engine, log, &region)?;
            region
        }
    };

    let offer = || scheduler.bootstrap(store.clone(), region.clone());
    let is_accepted = !is_bootstrapped && retry_while_unreachable(logger, offer).await?;
    if is_accepted || is_bootstrapped_with(&region, scheduler, logger).await? {
        info!(logger, "this store has bootstrapped the cluster"; "region" => region.id);
        return Ok(bootstrap::confirm(engine)?);
    }

    info!(logger, "another store has bootstrapped the cluster; joining it");
    bootstrap::clear_prepared(engine, log, region.id)?;
    check_api_version(identity, scheduler, logger).await
}

/// Checks that a joining store has the cluster's API version. Another store may have bootstrapped the cluster since
/// this one chose its version.
async fn check_api_version(
    identity: &StoreIdentity,
    scheduler: &SchedulerClient,
    logger: &Logger,
) -> Result<()> {
    cluster_api_version(scheduler, Some(identity.store_id), Some(identity.api_version), logger)
        .await?;
    Ok(())
}

/// Whether the cluster was bootstrapped with this store's region, which means that the response was lost.
async fn is_bootstrapped_with(
    region: &metapb::Region,
    scheduler: &SchedulerClient,
    logger: &Logger,
) -> Result<bool> {
    let response = retry_while_unreachable(logger, || scheduler.region_by_id(region.id)).await?;
    Ok(response.region.is_some_and(|registered| registered.peers == region.peers))
}

/// Whether the engine holds the state of any region.
pub(super) fn has_regions(engine: &dyn Engine) -> Result<bool> {
    let range = keys::region_state_range();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &range)?;
    Ok(cursor.seek_to_first()?)
}

/// Builds a cluster's first region, which covers all keys and has a single replica.
fn first_region(id: u64, peer_id: u64, store_id: StoreId) -> metapb::Region {
    metapb::Region {
        id,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: peer_id, store_id: store_id.get(), ..Default::default() }],
        ..metapb::Region::default()
    }
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::engine::log::memory::MemoryLog;
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::fixtures::{CLUSTER_ID, FakeScheduler, discard_logger};

    /// The registration record of a replicated store.
    fn store(id: u64) -> metapb::Store {
        let label = metapb::StoreLabel { key: VERSION_LABEL.to_string(), value: "1".to_string() };
        metapb::Store { id, labels: vec![label], ..Default::default() }
    }

    /// Two first regions would both hold every key, each with its own leader.
    #[tokio::test]
    async fn only_the_first_region_that_bootstrapped_the_cluster_is_kept() {
        enum Before {
            Nothing,
            Offered,
            AnotherWon,
        }

        let own = first_region(2, 3, StoreId::new(1));
        let other = first_region(8, 9, StoreId::new(7));
        let identity = StoreIdentity {
            cluster_id: CLUSTER_ID,
            store_id: StoreId::new(1),
            api_version: ApiVersion::V1,
        };

        // The prior state, whether the next response is lost, and whether this store bootstraps the cluster.
        let cases = [
            (Before::Nothing, false, true),
            (Before::Nothing, true, true),
            (Before::Offered, false, true),
            (Before::AnotherWon, false, false),
        ];

        for (number, (before, loses_response, has_founded)) in cases.into_iter().enumerate() {
            let engine = MemoryEngine::new();
            let log = MemoryLog::new();
            let scheduler = FakeScheduler::default();
            scheduler.state().last_id = 100;
            scheduler.state().drops_bootstrap_response = loses_response;

            let winner = match before {
                Before::Nothing => None,
                Before::Offered => Some((&own, store(1))),
                Before::AnotherWon => Some((&other, store(7))),
            };
            if let Some((region, store)) = winner {
                bootstrap::prepare(&engine, &log, &own).expect("memory does not fail");
                let mut state = scheduler.state();
                state.is_bootstrapped = true;
                state.regions.push((region.clone(), region.peers[0]));
                state.stores.insert(store.id, store);
            }

            let client = scheduler.client().await;
            let logger = discard_logger();
            let founding = bootstrap_cluster(&identity, &engine, &log, &client, store(1), &logger);
            founding.await.expect("the scheduler answers");

            let is_here = has_regions(&engine).expect("memory does not fail");
            assert_eq!(is_here, has_founded, "case {number}");
            let offer = bootstrap::prepared(&engine, &log).expect("memory does not fail");
            assert!(offer.is_none(), "case {number}: it is decided");
            assert_eq!(scheduler.state().regions.len(), 1);
        }
    }
}
