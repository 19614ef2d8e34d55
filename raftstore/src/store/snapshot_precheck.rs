//! Decides whether to receive the files of a snapshot that another store offers.
//!
//! The decision uses the replica's persisted state, which may lag. So it never declines a snapshot that is needed, but
//! may accept one that is not: the replica checks again when the raft message arrives.

use protobuf::Message as _;
use raft::eraftpb::Message;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::RegionId;

use super::recover::stored_apply_state;
use crate::Result;
use crate::engine::{ColumnFamily, keys};
use crate::region::state::hard_state;
use crate::shared::store_context::StoreContext;

/// The verdict on an offered snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotPrecheck {
    /// The files appear to be needed.
    Needed,
    /// The replica has applied everything in the snapshot. Raft still needs the message, so that it replies with its
    /// position and the leader continues from there.
    AlreadyApplied,
    /// The replica has seen a newer term and ignores this leader.
    StaleTerm,
}

/// Compares the snapshot in the `offered` message with the persisted state of the replica that it is for.
pub(super) fn precheck(
    store_context: &StoreContext,
    offered: &RaftMessage,
) -> Result<SnapshotPrecheck> {
    let region_id = RegionId::new(offered.region_id);
    let local_peer = store_context.meta.lock().peer(region_id);
    let Ok(message) = Message::parse_from_bytes(&offered.message) else {
        return Ok(SnapshotPrecheck::Needed);
    };

    // The persisted state says nothing about a replica that does not exist here yet.
    if local_peer.is_none() || local_peer != offered.to_peer.map(|peer| peer.peer_id()) {
        return Ok(SnapshotPrecheck::Needed);
    }

    let stored = store_context.log.state(region_id.get())?;
    let stored = stored.map(|state| hard_state(region_id, &state)).transpose()?;
    if stored.is_some_and(|stored| stored.term > message.term) {
        return Ok(SnapshotPrecheck::StaleTerm);
    }

    let apply_state_key = keys::apply_state(region_id.get());
    let is_initialised = store_context.engine.get(ColumnFamily::Raft, &apply_state_key)?.is_some();
    if !is_initialised {
        return Ok(SnapshotPrecheck::Needed);
    }

    let applied = stored_apply_state(store_context, region_id)?.state;
    if message.get_snapshot().get_metadata().index <= applied.applied_index {
        Ok(SnapshotPrecheck::AlreadyApplied)
    } else {
        Ok(SnapshotPrecheck::Needed)
    }
}
