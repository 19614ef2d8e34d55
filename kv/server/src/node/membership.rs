//! Bootstraps or joins a cluster.
//!
//! The first startup runs these steps, each durable before the next. After a crash it repeats them:
//!
//! 1. [`ensure_identity`] obtains the cluster id, store id and API version and writes them to the manifest (a leaked id is
//!    harmless);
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
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange, keys};
use skerry_raftstore::store::bootstrap;
use skerry_scheduler::state::keyspace::VERSION_LABEL;
use skerry_storage::storage::ApiVersion;
use slog::{Logger, info};

use super::identity::{StoreIdentity, load_identity};
use crate::error::{Error, Result};
use crate::scheduler_client::{SchedulerClient, retry_while_unreachable};

/// Loads the store's identity, or obtains it on the first startup (step 1). `wanted` is the API version the operator
/// asked for, if any.
pub(super) async fn ensure_identity(
    directory: &DataDirectory,
    scheduler: &SchedulerClient,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<StoreIdentity> {
    if let Some(identity) = load_identity(directory, scheduler, wanted).await? {
        return Ok(identity);
    }
    let cluster_id = retry_while_unreachable(logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let begun = retry_while_unreachable(logger, || scheduler.is_bootstrapped()).await?;
    let api_version = if begun {
        cluster_api_version(scheduler, None, wanted, logger).await?
    } else {
        wanted.unwrap_or_default()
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

/// Returns the API version of a bootstrapped cluster, from the labels of its other stores.
async fn cluster_api_version(
    scheduler: &SchedulerClient,
    own: Option<StoreId>,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<ApiVersion> {
    let stores = retry_while_unreachable(logger, || scheduler.stores()).await?;
    let mut version = None;
    for store in stores.iter().filter(|store| Some(store.id) != own.map(StoreId::get)) {
        let label = store.labels.iter().find(|label| label.key == VERSION_LABEL);
        let labelled =
            label.and_then(|label| label.value.parse().ok().and_then(ApiVersion::from_number));
        let Some(labelled) = labelled else {
            return Err(Error::Startup(format!(
                "store {} at {} is not a Skerry store, so this one cannot replicate with it; use another scheduler",
                store.id, store.address
            )));
        };
        version = Some(labelled);
    }
    match (version, wanted) {
        (Some(cluster), Some(wanted)) if cluster != wanted => Err(Error::Startup(format!(
            "the cluster at {} was bootstrapped with {cluster}, not {wanted}: omit --api-version",
            scheduler.addresses()
        ))),
        (Some(cluster), _) => Ok(cluster),
        (None, wanted) => Ok(wanted.unwrap_or_default()),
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
    let begun = retry_while_unreachable(logger, || scheduler.is_bootstrapped()).await?;
    let region = match (prepared, begun) {
        (None, true) => {
            // Join. Check the version again: another store may have bootstrapped since this one chose its version.
            let wanted = Some(identity.api_version);
            let own = Some(identity.store_id);
            return cluster_api_version(scheduler, own, wanted, logger).await.map(|_| ());
        }
        (Some(region), _) => region,
        (None, false) => {
            let ids = retry_while_unreachable(logger, || scheduler.allocate_ids(2)).await?;
            let region = first_region(ids[0], ids[1], identity.store_id);
            bootstrap::prepare(engine, log, &region)?;
            region
        }
    };
    let offer = || scheduler.bootstrap(store.clone(), region.clone());
    let taken = !begun && retry_while_unreachable(logger, offer).await?;
    if taken || is_bootstrapped_with(&region, scheduler, logger).await? {
        info!(logger, "this store has founded the cluster"; "region" => region.id);
        return Ok(bootstrap::confirm(engine)?);
    }
    info!(logger, "another store has founded the cluster; joining it");
    bootstrap::clear_prepared(engine, log, region.id)?;
    let own = Some(identity.store_id);
    cluster_api_version(scheduler, own, Some(identity.api_version), logger).await.map(|_| ())
}

/// Whether the cluster was bootstrapped with this store's region, which means that the response was lost.
async fn is_bootstrapped_with(
    region: &metapb::Region,
    scheduler: &SchedulerClient,
    logger: &Logger,
) -> Result<bool> {
    let known = retry_while_unreachable(logger, || scheduler.region_by_id(region.id)).await?;
    Ok(known.region.is_some_and(|known| known.peers == region.peers))
}

pub(super) fn has_regions(engine: &dyn Engine) -> Result<bool> {
    let (start, end) = keys::region_state_range();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &KeyRange { start, end })?;
    Ok(cursor.seek_to_first()?)
}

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
    async fn of_all_first_regions_the_one_stays_that_the_cluster_has_begun_with() {
        enum Before {
            Nothing,
            Offered,
            AnotherWas,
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
            (Before::AnotherWas, false, false),
        ];
        for (number, (before, loses_answer, has_founded)) in cases.into_iter().enumerate() {
            let engine = MemoryEngine::new();
            let log = MemoryLog::new();
            let scheduler = FakeScheduler::default();
            scheduler.state().last_id = 100;
            scheduler.state().drops_bootstrap_response = loses_answer;
            let begun = match before {
                Before::Nothing => None,
                Before::Offered => Some((&own, store(1))),
                Before::AnotherWas => Some((&other, store(7))),
            };
            if let Some((region, store)) = begun {
                bootstrap::prepare(&engine, &log, &own).expect("memory does not fail");
                let mut knows = scheduler.state();
                knows.is_bootstrapped = true;
                knows.regions.push((region.clone(), region.peers[0]));
                knows.stores.insert(store.id, store);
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
