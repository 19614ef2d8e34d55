//! Reads replicas directly from the engines, on any thread. No worker is involved, so no hibernating replica wakes.
//!
//! **Invariant.** The region, applied index and data come from one view, so they are consistent despite concurrent
//! splits, snapshots and removals. Checked by `a_stored_replica_agrees_with_its_view`.
//!
//! This module does not guarantee that the data is recent. The caller must establish that.

use std::sync::Arc;

use prost::Message;
use skerry_proto::mergepb::Step;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, Term};
use skerry_proto::watchpb::Position;

use crate::apply::extract_writes;
use crate::engine::{ColumnFamily, View, keys};
use crate::message::RegionView;
use crate::region::state::hard_state;
use crate::shared::replica_table::{Operations, ReplicaTable};
use crate::shared::store_context::StoreContext;
use crate::{Error, Result};

/// A consistent view of one replica's stored state.
pub struct StoredReplica {
    /// The replica's data, and the term stored in its log. The replica had acknowledged nothing in a later term.
    pub view: RegionView,
    /// The last entry that the view shows.
    pub applied_index: u64,
}

/// Read access to the replicas of a store that bypasses its workers.
pub trait StoredReplicas: Send + Sync {
    /// The regions that have a replica here and overlap `range`.
    fn stored_regions(&self, range: KeyBounds<'_>) -> Vec<Arc<metapb::Region>>;

    /// Returns the in-memory state of all replicas.
    fn table(&self) -> &ReplicaTable;

    /// Whether this store leads `region` in this epoch and `term`, and no other leader can have been elected.
    fn has_lease(&self, region: &metapb::Region, term: u64) -> bool;

    /// Records that a watch is active, so that the store retains logs and caches applied entries for a while.
    fn mark_watched(&self);

    /// Returns the writes of the applied entry at a position's index, or `None` if the log no longer has it.
    fn operations(&self, position: &Position) -> Result<Option<Operations>>;

    /// Reads a replica. Returns `None` if the region has none here, is frozen for a merge, or a snapshot is replacing
    /// its data.
    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>>;
}

impl StoredReplicas for StoreContext {
    fn stored_regions(&self, range: KeyBounds<'_>) -> Vec<Arc<metapb::Region>> {
        self.meta.lock().in_range(&range).cloned().collect()
    }

    fn table(&self) -> &ReplicaTable {
        &self.replicas
    }

    fn has_lease(&self, region: &metapb::Region, term: u64) -> bool {
        let Some(delegate) = self.read_delegates.get(region.region_id()) else { return false };
        delegate.term == term
            && delegate.region.epoch() == region.epoch()
            && delegate.can_serve(self.clock.monotonic(), delegate.applied())
    }

    fn mark_watched(&self) {
        self.replicas.mark_watched(self.clock.monotonic());
    }

    fn operations(&self, position: &Position) -> Result<Option<Operations>> {
        let Position { region_id: id, version, index, .. } = *position;
        if let Some(cached) = self.replicas.cached(id, index) {
            return Ok(Some(cached));
        }

        // Retry once: a read can fail because truncation has just removed the file, which is not corruption.
        let entry = self.log.entry(id, index).or_else(|_| self.log.entry(id, index))?;
        let Some(entry) = entry else { return Ok(None) };

        let region_epoch = Some(metapb::RegionEpoch { version, conf_ver: 0 });
        let region = Arc::new(metapb::Region { id, region_epoch, ..Default::default() });
        let writes = extract_writes(&region, &[entry])?;
        Ok(Some(writes.into_operations().into()))
    }

    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>> {
        let id = region_id.get();
        let Some(raft_state) = self.log.state(id)? else { return Ok(None) };
        let term = hard_state(region_id, &raft_state)?.term;

        let view = self.engine.view();
        let state: Option<RegionLocalState> = read(&*view, region_id, &keys::region_state(id))?;
        let Some(state) = state else { return Ok(None) };
        let is_frozen = state.merge.as_ref().and_then(Step::target).is_some();
        if state.state() != PeerState::Normal || is_frozen {
            return Ok(None);
        }
        let Some(region) = state.region else { return Ok(None) };

        let applied: Option<RaftApplyState> = read(&*view, region_id, &keys::apply_state(id))?;
        let Some(applied) = applied else { return Ok(None) };
        Ok(Some(StoredReplica {
            view: RegionView {
                data: view,
                region: Arc::new(region),
                term: Term::new(term),
                reads: self.follower_reads.clone(),
                pessimistic_locks: None,
            },
            applied_index: applied.applied_index,
        }))
    }
}

/// Reads and decodes one of a region's state records. `region_id` only serves the error message.
fn read<T: Message + Default>(
    view: &dyn View,
    region_id: RegionId,
    key: &[u8],
) -> Result<Option<T>> {
    let decoded = view.get(ColumnFamily::Raft, key)?.map(T::decode).transpose();
    decoded.map_err(|error| Error::corrupted_record(format!("the state of {region_id}"), error))
}
