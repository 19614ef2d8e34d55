//! Crash recovery at startup.
//!
//! 1. Increment and sync the incarnation (the count of the store's starts) before anything else: it keeps read contexts
//!    and liveness epochs unique across restarts.
//! 2. Read every region state. *Tombstone*: delete any remaining log. *Applying*: restore the raft state from its copy
//!    if the log was not replaced yet, and install the snapshot again. *Normal*: start the replica.
//! 3. Remove data outside all regions. Remove all snapshot files, except those of snapshots that will be installed in
//!    the background while the store runs.
//!
//! **Invariant.** A store whose log lacks acknowledged entries refuses to start, and names the region
//! (`peer/log/recover.rs`). Checked by
//! `a_start_restores_the_commit_index_and_refuses_a_log_that_lacks_committed_entries`.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RaftLocalState, RegionLocalState};
use skerry_proto::types::RegionId;
use skerry_proto::{mergepb, metapb};

use crate::background::{clean_range, install_snapshot};
use crate::engine::log::LogOperation;
use crate::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch, keys};
use crate::message::{NewPeer, PeerOrigin};
use crate::planted::planted_bug;
use crate::region::state::{StoredApplyState, hard_state};
use crate::shared::store_context::StoreContext;
use crate::snapshot::{Side, SnapshotId};
use crate::{Error, Result};

const RAFT: ColumnFamily = ColumnFamily::Raft;

/// What a store records about its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StartRecord {
    pub(super) incarnation: u64,
    /// The longest duration of any [support](crate::lease) that the store has given and that may still last.
    pub(super) support_ms: u64,
}

impl StartRecord {
    /// Durably records a new start, after which the store gives support for `support_ms` at a time.
    pub(super) fn next(engine: &dyn Engine, support_ms: u64) -> Result<StartRecord> {
        // A new store has no record yet.
        let mut stored = engine.get(RAFT, keys::STORE_INCARNATION)?.unwrap_or_default();
        let incarnation = stored.try_get_u64().unwrap_or(0) + 1;
        let support_ms = stored.try_get_u64().unwrap_or(0).max(support_ms);

        let record = StartRecord { incarnation, support_ms };
        record.write(engine)?;
        Ok(record)
    }

    /// How long the support from before this start may still last.
    pub(super) fn earlier_support(&self) -> Duration {
        if self.incarnation == 1 { Duration::ZERO } else { Duration::from_millis(self.support_ms) }
    }

    pub(super) fn write(&self, engine: &dyn Engine) -> Result<()> {
        let value = [self.incarnation, self.support_ms].map(u64::to_be_bytes).concat();
        let mut batch = WriteBatch::new();
        batch.put(RAFT, Bytes::from_static(keys::STORE_INCARNATION), value);
        engine.write(batch, Durability::Synced)
    }
}

/// Completes work that a crash interrupted, and returns the replicas to start.
pub(crate) fn recover(store_context: &StoreContext) -> Result<Vec<NewPeer>> {
    let mut peers = Vec::new();
    for state in region_states(store_context.engine.as_ref())? {
        let region = state.region.clone().unwrap_or_default();
        let policy = store_context.policies.for_region(&region);
        match state.state() {
            PeerState::Tombstone => clean_up_tombstone(store_context, &region)?,
            // Installing such a snapshot may take minutes, and the other regions must not wait for it.
            PeerState::Applying if policy.installs_snapshots_in_background => {
                restore_raft_state(store_context, region.region_id())?;
                let replica = new_peer(store_context, region, state.merge)?;
                store_context.meta.lock().accept_snapshot(replica.region.clone());
                peers.push(replica);
            }
            PeerState::Applying => {
                let id = restore_raft_state(store_context, region.region_id())?;
                install_snapshot(store_context, id, &region)?;
                peers.push(new_peer(store_context, region, state.merge)?);
            }
            PeerState::Normal => peers.push(new_peer(store_context, region, state.merge)?),
        }
    }

    let mut meta = store_context.meta.lock();
    for replica in &peers {
        meta.set_region(replica.region.clone(), replica.peer.peer_id());
        // Replicas start in any order, so the target of a merge may absorb the source before that has started.
        let target = replica.merge.as_ref().and_then(mergepb::Step::target);
        meta.set_frozen(replica.region.region_id(), target.map(metapb::Region::region_id));
    }
    drop(meta);

    // This deletes all data that no region in `meta` covers, so the regions must be registered first.
    clean_range(store_context, &KeyRange::default())?;
    store_context.snapshots.gc(&|id, side| {
        let meta = store_context.meta.lock();
        side == Side::Receiver && meta.has_accepted_snapshot(RegionId::new(id.region_id))
    })?;
    crate::apply::ingest::remove_leftovers(store_context.snapshots.directory())?;
    Ok(peers)
}

/// Reads the stored state of every region, including tombstones.
pub(super) fn region_states(engine: &dyn Engine) -> Result<Vec<RegionLocalState>> {
    let range = keys::region_state_range();
    let view = engine.view();
    let mut cursor = view.cursor(RAFT, &range)?;

    let mut states = Vec::new();
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid {
        let state = RegionLocalState::decode(cursor.value())
            .map_err(|error| Error::corrupted_record("the state of a region", error))?;
        states.push(state);
        is_valid = cursor.next()?;
    }
    Ok(states)
}

/// Describes the replica to start for a stored region. A region without a peer on this store is corrupted.
fn new_peer(
    store_context: &StoreContext,
    region: metapb::Region,
    merge: Option<mergepb::Step>,
) -> Result<NewPeer> {
    let peer = region.peer_on_store(store_context.store_id).copied().ok_or_else(|| {
        Error::corrupted_record(
            format!("the state of {}", region.region_id()),
            format!("{region} has no replica on {}", store_context.store_id),
        )
    })?;

    planted_bug!(FreezeForgotten, let merge = None);
    Ok(NewPeer { merge, ..NewPeer::new(Arc::new(region), peer, PeerOrigin::Disk) })
}

/// Deletes any apply state and log that a crash left behind after the tombstone was written.
fn clean_up_tombstone(store_context: &StoreContext, region: &metapb::Region) -> Result<()> {
    let log = store_context.log.as_ref();
    if store_context.engine.get(RAFT, &keys::apply_state(region.id))?.is_some() {
        let mut batch = WriteBatch::new();
        batch.delete(RAFT, keys::apply_state(region.id));
        batch.delete(RAFT, keys::snapshot_raft_state(region.id));
        store_context.engine.write(batch, Durability::Synced)?;
    }

    if log.state(region.id)?.is_none() && log.bounds(region.id)?.is_none() {
        return Ok(());
    }
    let batch = vec![LogOperation::Clean(region.id)];
    log.write(batch, Durability::Synced)?;
    Ok(())
}

/// Resets the log to the accepted snapshot's raft state, unless that was already done. Returns the snapshot's id.
fn restore_raft_state(store_context: &StoreContext, region_id: RegionId) -> Result<SnapshotId> {
    let applied = stored_apply_state(store_context, region_id)?.state;
    let truncated = applied.truncated_state.unwrap_or_default();
    let id =
        SnapshotId { region_id: region_id.get(), term: truncated.term, index: truncated.index };
    let index = applied.applied_index;

    // The data engine keeps a copy of the raft state, for a crash before the log is replaced.
    let copy = store_context.engine.get(RAFT, &keys::snapshot_raft_state(region_id.get()))?;
    let Some(copy) = copy else { return Ok(id) };
    let copy = RaftLocalState::decode(copy).map_err(|error| {
        Error::corrupted_record(format!("the raft state of {region_id}'s snapshot"), error)
    })?;

    let stored = store_context.log.state(region_id.get())?;
    let is_log_replaced = match &stored {
        Some(stored) => {
            let log_term = hard_state(region_id, stored)?.term;
            let copy_term = hard_state(region_id, &copy)?.term;
            stored.last_index >= index
                && log_term >= copy_term
                && store_context
                    .log
                    .bounds(region_id.get())?
                    .is_none_or(|bounds| bounds.first > index)
        }
        None => false,
    };
    if !is_log_replaced {
        let batch =
            vec![LogOperation::Clean(region_id.get()), LogOperation::State(region_id.get(), copy)];
        store_context.log.write(batch, Durability::Synced)?;
    }
    Ok(id)
}

/// Returns a region's apply state and the term of its last applied entry.
pub(crate) fn stored_apply_state(
    store_context: &StoreContext,
    region_id: RegionId,
) -> Result<StoredApplyState> {
    let stored = store_context.engine.get(RAFT, &keys::apply_state(region_id.get()))?;
    let corrupted =
        |reason: &str| Error::corrupted_record(format!("the apply state of {region_id}"), reason);
    let stored = stored.ok_or_else(|| corrupted("it is missing"))?;
    let state = RaftApplyState::decode(stored).map_err(|error| corrupted(&error.to_string()))?;

    let truncated = state.truncated_state.unwrap_or_default();
    let term = match store_context.log.entry(region_id.get(), state.applied_index)? {
        Some(entry) => entry.term,
        None => truncated.term,
    };
    Ok(StoredApplyState { state, term })
}
