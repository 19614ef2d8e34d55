//! The first region of a cluster, written before the store is opened.
//!
//! Several stores may try to bootstrap the cluster, and the scheduler picks one. Bootstrap therefore has two phases,
//! and recovers from a crash between any two steps by repeating them:
//!
//! 1. [`prepare`] writes an ordinary region plus a marker, then the region's log. After a crash between the two writes,
//!    [`prepared`] finds the marker and writes the log.
//! 2. The store asks the scheduler to bootstrap the cluster with this region.
//! 3. If the scheduler chose it, [`confirm`] removes the marker. Otherwise [`clear_prepared`] removes the region.
//!
//! **Invariant.** A store is not opened while the marker exists, so a region that may be withdrawn has never served a
//! request. Checked by `of_all_first_regions_the_one_stays_that_the_cluster_has_begun_with`.

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::metapb;

use crate::engine::log::{LogEngine, LogOperation};
use crate::engine::{ColumnFamily, Durability, Engine, WriteBatch, keys};
use crate::region::state::{INITIAL_INDEX, initial_hard_state, local_state, put_new_region};
use crate::{Error, Result};

const RAFT: ColumnFamily = ColumnFamily::Raft;
const PREPARED_MARKER: Bytes = Bytes::from_static(keys::PREPARED_FIRST_REGION);

/// Writes `region` as initialised and empty, without the marker. Each of its stores must do the same.
pub fn bootstrap(engine: &dyn Engine, log: &dyn LogEngine, region: &metapb::Region) -> Result<()> {
    write(engine, log, region, WriteBatch::new())
}

/// Writes this store's candidate for the first region, with the marker.
pub fn prepare(engine: &dyn Engine, log: &dyn LogEngine, region: &metapb::Region) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(RAFT, PREPARED_MARKER, region.encode_to_vec());
    write(engine, log, region, batch)
}

/// Writes a new region together with `batch`.
pub(super) fn write(
    engine: &dyn Engine,
    log: &dyn LogEngine,
    region: &metapb::Region,
    mut batch: WriteBatch,
) -> Result<()> {
    put_new_region(&mut batch, region, Some(0));
    // Write the data engine first, since a restart looks there. A log on its own would never be found or removed.
    engine.write(batch, Durability::Synced)?;
    init_log(log, region.id)
}

fn init_log(log: &dyn LogEngine, region_id: u64) -> Result<()> {
    let state = initial_hard_state(&raft::eraftpb::HardState::default());
    // Clear anything left by an attempt that crashed.
    let logged = vec![
        LogOperation::Clean(region_id),
        LogOperation::State(region_id, local_state(&state, INITIAL_INDEX)),
    ];
    log.write(logged, Durability::Synced).map(|_| ())
}

/// Returns the region that was prepared but not yet confirmed or withdrawn, writing its log if that is missing.
pub fn prepared(engine: &dyn Engine, log: &dyn LogEngine) -> Result<Option<metapb::Region>> {
    let Some(stored) = engine.get(RAFT, &PREPARED_MARKER)? else { return Ok(None) };
    let region = metapb::Region::decode(stored).map_err(|error| Error::Corrupted {
        what: "the prepared first region".to_string(),
        reason: error.to_string(),
    })?;
    if log.state(region.id)?.is_none() {
        init_log(log, region.id)?;
    }
    Ok(Some(region))
}

/// Removes the marker once the cluster has been bootstrapped with the prepared region.
pub fn confirm(engine: &dyn Engine) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.delete(RAFT, PREPARED_MARKER);
    engine.write(batch, Durability::Synced)
}

/// Removes the prepared region because the cluster was bootstrapped with another. The marker is removed last.
pub fn clear_prepared(engine: &dyn Engine, log: &dyn LogEngine, region_id: u64) -> Result<()> {
    let logged = vec![LogOperation::Clean(region_id)];
    log.write(logged, Durability::Synced)?;
    let mut batch = WriteBatch::new();
    batch.delete(RAFT, keys::region_state(region_id));
    batch.delete(RAFT, keys::apply_state(region_id));
    batch.delete(RAFT, PREPARED_MARKER);
    engine.write(batch, Durability::Synced)
}

#[cfg(test)]
mod tests;
