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
use crate::region::state::hard_state;
use crate::shared::store_context::StoreContext;

/// The verdict on an offered snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotPrecheck {
    /// The files appear to be needed.
    Needed,
    /// The replica has applied everything in it. Raft still needs the message, so that it replies with its position and
    /// the leader continues from there.
    AlreadyApplied,
    /// The replica has seen a newer term and ignores this leader.
    StaleTerm,
}

pub(super) fn precheck(
    environment: &StoreContext,
    offered: &RaftMessage,
) -> Result<SnapshotPrecheck> {
    let region_id = RegionId::new(offered.region_id);
    let meta = environment.meta.lock();
    let present = meta.peer(region_id);
    drop(meta);
    let Ok(message) = Message::parse_from_bytes(&offered.message) else {
        return Ok(SnapshotPrecheck::Needed);
    };
    if present.is_none() || present != offered.to_peer.map(|peer| peer.peer_id()) {
        return Ok(SnapshotPrecheck::Needed);
    }
    let stored = environment.log.state(region_id.get())?;
    let stored = stored.map(|state| hard_state(region_id, &state)).transpose()?;
    if stored.is_some_and(|stored| stored.term > message.term) {
        return Ok(SnapshotPrecheck::StaleTerm);
    }
    let is_initialised = environment
        .engine
        .get(crate::engine::ColumnFamily::Raft, &crate::engine::keys::apply_state(region_id.get()))?
        .is_some();
    if !is_initialised {
        return Ok(SnapshotPrecheck::Needed);
    }
    let (applied, _) = stored_apply_state(environment, region_id)?;
    if message.get_snapshot().get_metadata().index <= applied.applied_index {
        Ok(SnapshotPrecheck::AlreadyApplied)
    } else {
        Ok(SnapshotPrecheck::Needed)
    }
}
