//! A store's identity: its cluster id, its store id and, if standalone, its regions. Obtained from the scheduler once
//! and kept forever. For replicated stores, see [`super::membership`].
//!
//! A standalone store's first startup runs these steps, each durable before the next. After a crash it repeats them:
//!
//! 1. allocate ids for the store, its regions and their peers (leaked ids are harmless);
//! 2. write the regions to the data engine, replacing any left by an interrupted startup;
//! 3. write the cluster id, store id and API version to the manifest, which fixes the identity;
//! 4. bootstrap the cluster with the first region, or join it if it is already bootstrapped
//!    ([`crate::net::heartbeats::register`]).
//!
//! Every later start repeats step 4, which changes nothing the second time. **Invariant.** An identity in the
//! manifest never changes, and a store with one serves its data whether or not the scheduler answers.

use prost::Message;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RegionLocalState;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::directory::{DataDirectory, Identity};
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};
use skerry_raftstore::keys;
use slog::{Logger, info};

use crate::error::{Error, Result};
use crate::net::patiently;
use crate::net::scheduler_client::{Failure, SchedulerClient};
use crate::storage::ApiVersion;
use crate::storage::regions::fixed_regions;

#[derive(Clone, Copy, Debug)]
pub(super) struct StoreIdentity {
    pub cluster_id: u64,
    pub store_id: StoreId,
    /// Fixed at bootstrap.
    pub api_version: ApiVersion,
}

/// Returns the identity saved by an earlier startup, if any. `wanted` is the API version the operator asked for; a
/// mismatch fails before the scheduler is contacted.
pub(super) async fn known(
    directory: &DataDirectory,
    scheduler: &SchedulerClient,
    wanted: Option<ApiVersion>,
) -> Result<Option<StoreIdentity>> {
    let Identity {
        cluster_id: Some(cluster_id),
        store_id: Some(store_id),
        api_version: Some(number),
    } = directory.manifest().identity
    else {
        return Ok(None);
    };
    let api_version = wanted.map(ApiVersion::number);
    // The manifest already has an identity, so this only checks that the versions match.
    directory.ensure_identity(Identity { api_version, ..Identity::default() })?;
    let api_version = ApiVersion::from_number(number).ok_or_else(|| {
        let reason = format!("API version {number} is not known to this skerry");
        let path = directory.path().to_path_buf();
        Error::Store(skerry_raftstore::Error::DirectoryMismatch { path, reason })
    })?;
    check_cluster(directory, scheduler).await?;
    scheduler.expect_cluster(cluster_id);
    Ok(Some(StoreIdentity { cluster_id, store_id: StoreId::new(store_id), api_version }))
}

/// The identity and regions of a standalone store, acquired on the first start (steps 1 to 3).
pub(super) async fn establish(
    directory: &DataDirectory,
    engine: &dyn Engine,
    scheduler: &SchedulerClient,
    wanted: Option<ApiVersion>,
    logger: &Logger,
) -> Result<(StoreIdentity, Vec<metapb::Region>)> {
    if let Some(identity) = known(directory, scheduler, wanted).await? {
        let regions = read_regions(engine, identity.store_id)?;
        return Ok((identity, regions));
    }
    let api_version = wanted.unwrap_or_default();
    let cluster_id = patiently(logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let count = 1 + 2 * u32::try_from(api_version.region_count()).expect("a handful of regions");
    let ids = patiently(logger, || scheduler.allocate_ids(count)).await?;
    let (store_id, region_ids) = ids.split_first().expect("at least one id was asked for");
    let store_id = StoreId::new(*store_id);
    let regions = fixed_regions(api_version, store_id, region_ids);
    write_regions(engine, &regions)?;
    directory.ensure_identity(Identity {
        cluster_id: Some(cluster_id),
        store_id: Some(store_id.get()),
        api_version: Some(api_version.number()),
    })?;
    info!(logger, "this is a new store"; "cluster_id" => cluster_id, "store_id" => store_id.get());
    Ok((StoreIdentity { cluster_id, store_id, api_version }, regions))
}

/// Fails if the scheduler belongs to another cluster. If it is unreachable, the heartbeats check later.
async fn check_cluster(directory: &DataDirectory, scheduler: &SchedulerClient) -> Result<()> {
    match scheduler.cluster_id().await {
        Ok(cluster_id) => {
            let found = Identity { cluster_id: Some(cluster_id), ..Identity::default() };
            Ok(directory.ensure_identity(found)?)
        }
        Err(Failure::Unreachable(_)) => Ok(()),
        Err(failure) => Err(Error::from(failure)),
    }
}

/// Writes the regions of a new standalone store.
pub(crate) fn write_regions(engine: &dyn Engine, regions: &[metapb::Region]) -> Result<()> {
    let (start, end) = keys::region_states();
    let mut batch = WriteBatch::new();
    batch.delete_range(ColumnFamily::Raft, KeyRange { start, end });
    for region in regions {
        let state = RegionLocalState { region: Some(region.clone()), ..Default::default() };
        batch.put(ColumnFamily::Raft, keys::region_state(region.id), state.encode_to_vec());
    }
    Ok(engine.write(batch, Durability::Synced)?)
}

/// Reads the regions saved by an earlier startup. Regions of another store mean that directories were swapped.
pub(crate) fn read_regions(engine: &dyn Engine, store_id: StoreId) -> Result<Vec<metapb::Region>> {
    let damaged = |reason: String| {
        let what = "the store's list of regions".to_string();
        Error::Store(skerry_raftstore::Error::Damaged { what, reason })
    };
    let (start, end) = keys::region_states();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &KeyRange { start, end })?;
    let mut regions = Vec::new();
    let mut standing = cursor.seek_to_first()?;
    while standing {
        let state =
            RegionLocalState::decode(cursor.value()).map_err(|error| damaged(error.to_string()))?;
        let region = state.region.ok_or_else(|| damaged("an entry has no region".to_string()))?;
        if keys::region_of_state(cursor.key()) != Some(region.id) {
            return Err(damaged(format!("region {} stands under another key", region.id)));
        }
        if region.peer_on_store(store_id).is_none() {
            return Err(damaged(format!("region {} is not one of store {store_id}", region.id)));
        }
        regions.push(region);
        standing = cursor.next()?;
    }
    if regions.is_empty() {
        return Err(damaged("it is empty although the store has an identity".to_string()));
    }
    regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
    Ok(regions)
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;

    /// The regions must be durable before the manifest claims that they exist.
    #[test]
    fn the_regions_of_a_new_store_survive_a_power_cut_and_those_of_a_start_before_it_go() {
        let engine = MemoryEngine::new();
        for (store, ids) in [(1, [2, 3, 4, 5]), (6, [7, 8, 9, 10])] {
            let regions = fixed_regions(ApiVersion::V1, StoreId::new(store), &ids);
            write_regions(&engine, &regions).expect("memory does not fail");
        }
        let engine = engine.crash(0);
        let regions = read_regions(&engine, StoreId::new(6)).expect("they are its own");
        assert_eq!(regions.iter().map(|region| region.id).collect::<Vec<_>>(), [7, 9]);
        let refused = read_regions(&engine, StoreId::new(1)).expect_err("they are another's");
        assert!(refused.to_string().contains("region 7 is not one of"), "{refused}");
        read_regions(&MemoryEngine::new(), StoreId::new(6)).expect_err("it had some");
    }
}
