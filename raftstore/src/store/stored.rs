//! Reads replicas directly from the engines, on any thread. No worker is involved, so sleeping replicas stay asleep.
//!
//! **Invariant.** The region, applied index and data come from one view, so they are consistent despite concurrent
//! splits, snapshots and removals. Checked by `a_stored_replica_agrees_with_its_view`.
//!
//! What it does not do: it does not guarantee that the data is recent. The caller must establish that.

use std::sync::Arc;

use prost::Message;
use skerry_proto::mergepb::Step;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use skerry_proto::types::{RegionId, Term};
use skerry_proto::watchpb::Position;

use crate::apply::extract_writes;
use crate::engine::{ColumnFamily, View, keys};
use crate::message::RegionView;
use crate::region::state::hard_state;
use crate::shared::replica_table::{Operations, ReplicaTable};
use crate::shared::store_context::StoreContext;
use crate::{CorruptionKind, Error, Result};

/// One replica at one moment.
pub struct StoredReplica {
    /// Its data, and the term stored in its log. The replica had acknowledged nothing in a later term.
    pub view: RegionView,
    /// The last entry that the view shows.
    pub applied_index: u64,
}

/// The replicas of a store.
pub trait StoredReplicas: Send + Sync {
    /// The regions that have a replica here.
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>>;

    fn table(&self) -> &ReplicaTable;

    /// Keeps logs and caches entries for a while.
    fn mark_watched(&self);

    /// Returns the writes of the applied entry at a position's index, or `None` if the log no longer has it.
    fn operations(&self, position: &Position) -> Result<Option<Operations>>;

    /// Returns `None` if the region has no replica here, is frozen, or a snapshot is replacing its data.
    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>>;
}

impl StoredReplicas for StoreContext {
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.meta.lock().regions().cloned().collect()
    }

    fn table(&self) -> &ReplicaTable {
        &self.replicas
    }

    fn mark_watched(&self) {
        self.replicas.mark_watched(self.clock.monotonic());
    }

    fn operations(&self, position: &Position) -> Result<Option<Operations>> {
        let Position { region_id: id, version, index, .. } = *position;
        if let Some(cached) = self.replicas.cached(id, index) {
            return Ok(Some(cached));
        }
        // The first attempt can fail because truncation has just removed the file. That is no corruption.
        let entry = self.log.entry(id, index).or_else(|_| self.log.entry(id, index))?;
        let region_epoch = Some(metapb::RegionEpoch { version, conf_ver: 0 });
        let region = Arc::new(metapb::Region { id, region_epoch, ..Default::default() });
        entry
            .map(|entry| Ok(extract_writes(&region, &[entry])?.into_operations().into()))
            .transpose()
    }

    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>> {
        let id = region_id.get();
        let Some(raft_state) = self.log.state(id)? else { return Ok(None) };
        let term = hard_state(region_id, &raft_state)?.term;
        let view = self.engine.view();
        let state: Option<RegionLocalState> = read(&*view, region_id, &keys::region_state(id))?;
        let is_frozen =
            |state: &RegionLocalState| state.merge.as_ref().and_then(Step::target).is_some();
        let whole = state.filter(|state| state.state() == PeerState::Normal && !is_frozen(state));
        let Some(region) = whole.and_then(|state| state.region) else { return Ok(None) };
        let applied: Option<RaftApplyState> = read(&*view, region_id, &keys::apply_state(id))?;
        let region = Arc::new(region);
        let reads = self.follower_reads.clone();
        Ok(applied.map(|applied| StoredReplica {
            view: RegionView { view, region, term: Term::new(term), reads },
            applied_index: applied.applied_index,
        }))
    }
}

fn read<T: Message + Default>(
    view: &dyn View,
    region_id: RegionId,
    key: &[u8],
) -> Result<Option<T>> {
    let decoded = view.get(ColumnFamily::Raft, key)?.map(T::decode).transpose();
    decoded.map_err(|error| {
        Error::corrupted(CorruptionKind::Record, format!("the state of {region_id}"), error)
    })
}
