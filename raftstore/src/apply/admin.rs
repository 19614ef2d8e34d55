//! Applies membership changes, splits and log compactions. New region states go into the entry's write batch.
//!
//! **Invariants.** A split writes all parts or none. A child that was already destroyed on this store is not recreated,
//! and its state is not touched. A child is reserved in the [store's meta](crate::shared::meta) before it becomes
//! visible, so that no message creates another replica of it. Checked by `raft_seeds_hold`.

use std::sync::Arc;

use raft::eraftpb::ConfChangeV2;
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerV2Request, CompactLogRequest, RaftRequestHeader,
};
use skerry_proto::raft_serverpb::RaftTruncatedState;

use super::Region;
use super::applier::EntryResult;
use crate::engine::WriteBatch;
use crate::message::reply::Refusal;
use crate::message::{Applier, RegionChange};
use crate::planted::planted_bug;
use crate::region;
use crate::region::state::{
    normal_state, put_new_region, put_region_state, region_state, tombstone_state,
};
use crate::shared::store_context::StoreContext;

impl Applier {
    /// Applies a membership change, unless the membership has changed since it was proposed.
    pub(super) fn change_peers(
        &mut self,
        header: &RaftRequestHeader,
        request: &ChangePeerV2Request,
        change: ConfChangeV2,
        batch: &mut WriteBatch,
    ) -> EntryResult {
        let epoch = header.region_epoch.unwrap_or_default();
        if epoch.conf_ver != self.region.epoch().conf_ver {
            return Err(Refusal::EpochNotMatch(vec![self.region.clone()]));
        }

        let region = region::change_peers(&self.region, request)?;
        planted_bug!(ConfChangeTwice if !batch.is_empty(), let region = super::planted::count_again(region));
        planted_bug!(JointLeftEarly if region::is_joint(&region), let region = super::planted::leave_joint(&region));
        let region = self.set_region(region);

        if self.is_removed() {
            // If the store restarts before the replica is destroyed, it must find the removal.
            put_region_state(batch, &tombstone_state(&region, self.peer));
        } else {
            put_region_state(batch, &normal_state(&region, None));
        }
        Ok(Some(RegionChange::Membership { region, change }))
    }

    /// Applies a split, unless the region has changed since it was proposed. One part keeps the region's id, and the
    /// others become its children.
    pub(super) fn split(
        &mut self,
        header: &RaftRequestHeader,
        request: &BatchSplitRequest,
        context: &StoreContext,
        batch: &mut WriteBatch,
    ) -> EntryResult {
        if header.region_epoch.unwrap_or_default() != self.region.epoch() {
            return Err(Refusal::EpochNotMatch(vec![self.region.clone()]));
        }
        region::check_split(&self.region, request)?;

        // Stop lease reads first: once the split is visible, no read may be served under the old range.
        let parent_id = self.region.region_id();
        context.read_delegates.invalidate(parent_id);

        let parts = region::split(&self.region, request);
        self.state.gc = self.state.gc.map(|gc| region::garbage::split(gc, parts.len() as u64));

        let mut derived = None;
        let mut children = Vec::new();
        let mut skipped_children = Vec::new();
        for part in parts {
            if part.region_id() == parent_id {
                derived = Some(part);
                continue;
            }

            let child = Arc::new(part);
            if try_reserve_child(&child, context) {
                put_new_region(batch, &child, &self.state);
            } else {
                skipped_children.push(child.region_id());
            }
            children.push(child);
        }

        let region = self.set_region(derived.expect("one part keeps the parent's id"));
        put_region_state(batch, &normal_state(&region, None));
        Ok(Some(RegionChange::Split { region, children, skipped_children }))
    }

    /// Advances the log's truncated index. The background worker has the entries deleted later.
    pub(super) fn compact_log(&mut self, request: &CompactLogRequest) -> EntryResult {
        let index = request.compact_index;
        let truncated = self.state.truncated_state.unwrap_or_default();
        if index <= truncated.index {
            return Err(Refusal::Admin("these entries are already compacted".to_string()));
        }
        if index >= self.state.applied_index {
            return Err(Refusal::Admin("these entries are not applied yet".to_string()));
        }

        self.state.truncated_state = Some(RaftTruncatedState { index, term: request.compact_term });
        Ok(Some(RegionChange::Compacted { first: index + 1 }))
    }
}

/// Reserves a split's child in the store's meta. Returns `false` if the child exists or has existed on this store.
fn try_reserve_child(child: &Region, context: &StoreContext) -> bool {
    let region_id = child.region_id();
    let peer_id =
        child.peer_on_store(context.store_id).expect("children have the parent's stores").peer_id();

    // Reserve before reading the stored state, so that no message can create the replica in between.
    let mut meta = context.meta.lock();
    let has_newer_peer = meta.peer(region_id).is_some_and(|existing_id| existing_id > peer_id);
    if meta.region(region_id).is_some() || has_newer_peer {
        return false;
    }
    meta.reserve_child(region_id, peer_id);
    drop(meta);

    let stored_state = region_state(&*context.engine, region_id)
        .unwrap_or_else(|error| crate::corruption::exit_on_error(&error));
    let Some(state) = stored_state else { return true };

    // A tombstone with a smaller peer id belongs to a replica that a message created too early, and does not count.
    let stored_region = state.region.unwrap_or_default();
    let stored_peer_id = stored_region.peer_on_store(context.store_id).map(metapb::Peer::peer_id);
    let is_destroyed = state.is_region_gone || stored_peer_id.is_none_or(|id| id >= peer_id);
    if is_destroyed {
        context.meta.lock().release_child(region_id);
    }
    !is_destroyed
}
