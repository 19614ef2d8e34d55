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

use crate::engine::{ColumnFamily, View, keys};
use crate::message::RegionView;
use crate::region::state::hard_state;
use crate::shared::environment::Environment;
use crate::{Error, Result};

/// One replica at one moment.
pub struct StoredReplica {
    /// Its data, and the term stored in its log. The replica had acknowledged nothing in a later term.
    pub view: RegionView,
    /// The last entry that the view shows.
    pub applied_index: u64,
    /// Whether it considers itself leader in this term, and has applied all entries of earlier terms.
    pub leads: bool,
}

/// The replicas of a store.
pub trait StoredReplicas: Send + Sync {
    /// The regions that have a replica here.
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>>;

    /// Whether the replica of a region believes that it leads. Reads no engine.
    fn leads(&self, region_id: RegionId) -> bool;

    /// Returns `None` if the region has no replica here, is frozen, or a snapshot is replacing its data.
    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>>;
}

impl StoredReplicas for Environment {
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>> {
        self.meta.lock().expect("no holder panics").regions().cloned().collect()
    }

    fn leads(&self, region_id: RegionId) -> bool {
        self.registry.get(region_id).is_some()
    }

    fn replica(&self, region_id: RegionId) -> Result<Option<StoredReplica>> {
        let id = region_id.get();
        // Get this before the view, so that the view includes everything the leader had applied.
        let delegate = self.registry.get(region_id);
        let Some(raft_state) = self.log.state(id)? else { return Ok(None) };
        let term = hard_state(region_id, &raft_state)?.term;
        let view = self.engine.view();
        let state: Option<RegionLocalState> = read(&*view, region_id, &keys::region_state(id))?;
        let is_frozen =
            |state: &RegionLocalState| state.merge.as_ref().and_then(Step::target).is_some();
        let whole = state.filter(|state| state.state() == PeerState::Normal && !is_frozen(state));
        let Some(region) = whole.and_then(|state| state.region) else { return Ok(None) };
        let applied: Option<RaftApplyState> = read(&*view, region_id, &keys::apply_state(id))?;
        let (region, reads) = (Arc::new(region), self.follower_reads.clone());
        Ok(applied.map(|applied| StoredReplica {
            view: RegionView { view, region, term: Term::new(term), reads },
            applied_index: applied.applied_index,
            leads: delegate.is_some_and(|delegate| delegate.term == term),
        }))
    }
}

fn read<T: Message + Default>(
    view: &dyn View,
    region_id: RegionId,
    key: &[u8],
) -> Result<Option<T>> {
    let decoded = view.get(ColumnFamily::Raft, key)?.map(T::decode).transpose();
    decoded.map_err(|error| Error::Corrupted {
        what: format!("the state of {region_id}"),
        reason: error.to_string(),
    })
}
