//! Replicas as the engines have them, read on any thread. No worker is asked, so a replica that hibernates sleeps on.
//!
//! **Invariant.** Region, applied index and data come from one view, so they belong together whatever splits, snapshots
//! and removals do meanwhile.
//!
//! What it does not do: it promises nothing about how new the data is. That is for the caller to know.

use std::sync::Arc;

use prost::Message;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use skerry_proto::types::{RegionId, Term};

use crate::engine::{ColumnFamily, View};
use crate::environment::Environment;
use crate::message::RegionView;
use crate::state::hard_state;
use crate::{Error, Result, keys};

/// One replica at one moment.
pub struct StoredReplica {
    /// Its data, with the term that its log has recorded: it had acknowledged nothing in a later one.
    pub view: RegionView,
    /// The last entry that the view shows.
    pub applied_index: u64,
    /// It believes that it leads in this term, and has applied the entries of all earlier ones.
    pub leads: bool,
}

/// The replicas of a store.
pub trait StoredReplicas: Send + Sync {
    /// The regions that have a replica here.
    fn stored_regions(&self) -> Vec<Arc<metapb::Region>>;

    /// Whether the replica of a region believes that it leads. Reads no engine.
    fn leads(&self, region_id: RegionId) -> bool;

    /// The replica of a region; nothing if there is none, or a snapshot is replacing its data.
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
        // Before the view, which then shows at least what the leader had applied.
        let delegate = self.registry.get(region_id);
        let Some(raft_state) = self.log.state(id)? else { return Ok(None) };
        let term = hard_state(region_id, &raft_state)?.term;
        let view = self.engine.view();
        let state: Option<RegionLocalState> = read(&*view, region_id, &keys::region_state(id))?;
        let whole = state.filter(|state| state.state() == PeerState::Normal);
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
    decoded.map_err(|error| Error::Damaged {
        what: format!("the state of {region_id}"),
        reason: error.to_string(),
    })
}
