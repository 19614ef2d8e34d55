//! Entries that change the region itself. Region states are written in the batch of the entry.
//!
//! **Invariants.** A split writes all parts or none. A child that was already destroyed on this store is not recreated,
//! and its state is not touched. A child is reserved in the store's meta before it becomes visible, so that no message
//! creates another replica of it. Checked by `raft_seeds_hold`.

use std::sync::Arc;

use raft::eraftpb::ConfChangeV2;
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerV2Request, CompactLogRequest, RaftRequestHeader,
};
use skerry_proto::raft_serverpb::RaftTruncatedState;

use super::Region;
use super::applier::{Applier, EntryResult};
use crate::engine::WriteBatch;
use crate::message::RegionChange;
use crate::message::reply::Refusal;
use crate::planted::planted;
use crate::region;
use crate::region::state::{
    normal_state, put_new_region, put_region_state, region_state, tombstone_state,
};
use crate::shared::store_context::StoreContext;

pub(super) fn change_peers(
    applier: &mut Applier,
    header: &RaftRequestHeader,
    request: &ChangePeerV2Request,
    change: ConfChangeV2,
    batch: &mut WriteBatch,
) -> EntryResult {
    let epoch = header.region_epoch.unwrap_or_default();
    if epoch.conf_ver != applier.region.epoch().conf_ver {
        return Err(Refusal::EpochNotMatch(vec![applier.region.clone()]));
    }
    match region::change_peers(&applier.region, request) {
        Err(error) => Err(error.into()),
        Ok(region) => {
            planted!(ConfChangeTwice if !batch.is_empty(), let region = super::planted::count_again(region));
            planted!(JointLeftEarly if region::is_joint(&region), let region = super::planted::leave_joint(&region));
            let region = applier.set_region(region);
            match region.peer_by_id(applier.peer.peer_id()) {
                Some(_) => put_region_state(batch, &normal_state(&region, None)),
                // If the store restarts before the replica is destroyed, it must find the removal.
                None => put_region_state(batch, &tombstone_state(&region, applier.peer)),
            }
            Ok(Some(RegionChange::Membership { region, change }))
        }
    }
}

/// Applies a split.
pub(super) fn split(
    applier: &mut Applier,
    header: &RaftRequestHeader,
    request: &BatchSplitRequest,
    environment: &StoreContext,
    batch: &mut WriteBatch,
) -> EntryResult {
    if header.region_epoch.unwrap_or_default() != applier.region.epoch() {
        return Err(Refusal::EpochNotMatch(vec![applier.region.clone()]));
    }
    region::check_split(&applier.region, request)?;
    // Stop lease reads first: once the split is visible, no read may be served under the old range.
    environment.read_delegates.invalidate(applier.region.region_id());
    let parent = applier.region.region_id();
    let mut derived = None;
    let mut children = Vec::new();
    let mut skipped_children = Vec::new();
    for part in region::split(&applier.region, request) {
        if part.region_id() == parent {
            derived = Some(part);
            continue;
        }
        let child = Arc::new(part);
        if try_reserve_child(&child, environment) {
            put_new_region(batch, &child, applier.state.newest_commit)
        } else {
            skipped_children.push(child.region_id())
        }
        children.push(child);
    }
    let region = applier.set_region(derived.expect("one part keeps the id"));
    put_region_state(batch, &normal_state(&region, None));
    Ok(Some(RegionChange::Split { region, children, skipped_children }))
}

/// Returns whether the child has never existed on this store, and reserves it if so.
fn try_reserve_child(child: &Region, environment: &StoreContext) -> bool {
    let own = child.peer_on_store(environment.store_id).map(metapb::Peer::peer_id);
    let own = own.expect("children have the parent's stores");
    let mut meta = environment.meta.lock();
    let region_id = child.region_id();
    if meta.region(region_id).is_some() || meta.peer(region_id).is_some_and(|peer| peer > own) {
        return false;
    }
    meta.reserve_child(region_id, own);
    drop(meta);
    let stored = region_state(&*environment.engine, region_id);
    let stored = stored.unwrap_or_else(|error| crate::corruption::exit_on_error(&error));
    // A tombstone with a smaller peer id is of a replica that a message created too early, and does not count.
    let is_gone = stored.is_some_and(|state| {
        let region = state.region.unwrap_or_default();
        let former = region.peer_on_store(environment.store_id).map(metapb::Peer::peer_id);
        state.is_region_gone || former.is_none_or(|former| former >= own)
    });
    if is_gone {
        let mut meta = environment.meta.lock();
        meta.release_child(region_id);
    }
    !is_gone
}

/// Advances the truncated index. The entries are deleted later.
pub(super) fn compact_log(applier: &mut Applier, request: &CompactLogRequest) -> EntryResult {
    let truncated = applier.state.truncated_state.unwrap_or_default();
    if request.compact_index <= truncated.index {
        return Err(Refusal::Admin("these entries are gone already".to_string()));
    }
    let index = request.compact_index;
    let term = request.compact_term;
    if index >= applier.state.applied_index {
        return Err(Refusal::Admin("these entries are not applied yet".to_string()));
    }
    applier.state.truncated_state = Some(RaftTruncatedState { index, term });
    Ok(Some(RegionChange::Compacted { first: index + 1 }))
}
