//! A replica's stored region, raft and apply states: their initial values, and conversions to the raft crate's types.
//!
//! **Invariant.** An uninitialised replica is at index 0 and term 0, while a bootstrapped or split-off region starts at
//! ([`INITIAL_INDEX`], [`INITIAL_TERM`]). So a leader can never catch up an empty replica from the log, and sends a
//! snapshot instead. Checked by `a_new_member_catches_up_by_snapshot_and_an_old_one_leaves_nothing_behind`.

use std::fmt::Display;

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, HardState,
};
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_cmdpb::{self, ChangePeerV2Request};
use skerry_proto::raft_serverpb::{
    PeerState, RaftApplyState, RaftLocalState, RaftTruncatedState, RegionLocalState,
};
use skerry_proto::types::RegionId;
use skerry_proto::{eraftpb, mergepb};

use crate::engine::{ColumnFamily, Engine, WriteBatch, keys};
use crate::{CorruptionKind, Error, Result};

/// A new region's log starts after this index.
pub(crate) const INITIAL_INDEX: u64 = 5;
/// The term at [`INITIAL_INDEX`].
pub(crate) const INITIAL_TERM: u64 = 5;

/// A replica's apply state in the data engine, and the term of its last applied entry.
#[derive(Default)]
pub(crate) struct StoredApplyState {
    pub(crate) state: RaftApplyState,
    pub(crate) term: u64,
}

/// The apply state of a region that was bootstrapped or split off just now.
pub(crate) fn initial_apply_state() -> RaftApplyState {
    let truncated = RaftTruncatedState { index: INITIAL_INDEX, term: INITIAL_TERM };
    RaftApplyState {
        applied_index: INITIAL_INDEX,
        truncated_state: Some(truncated),
        commit_index: INITIAL_INDEX,
        commit_term: INITIAL_TERM,
        newest_commit: None,
        gc: None,
    }
}

/// The state of a replica that has its region's data.
pub(crate) fn normal_state(
    region: &metapb::Region,
    merge: Option<mergepb::Step>,
) -> RegionLocalState {
    RegionLocalState { region: Some(region.clone()), merge, ..RegionLocalState::default() }
}

/// The state of the destroyed replica `peer`. It lists that replica even if the region no longer does, so that late
/// messages for it can be recognised.
pub(crate) fn tombstone_state(region: &metapb::Region, peer: metapb::Peer) -> RegionLocalState {
    let mut region = region.clone();
    if region.peer_by_id(peer.peer_id()).is_none() {
        region.peers.push(peer);
    }
    RegionLocalState { state: PeerState::Tombstone.into(), ..normal_state(&region, None) }
}

/// The state of a replica whose whole region no longer exists.
pub(crate) fn region_gone_state(region: &metapb::Region) -> RegionLocalState {
    let state = PeerState::Tombstone.into();
    RegionLocalState { state, is_region_gone: true, ..normal_state(region, None) }
}

/// Adds the write of a region's state to `batch`.
pub(crate) fn put_region_state(batch: &mut WriteBatch, state: &RegionLocalState) {
    let region = state.region.as_ref().expect("every state has a region");
    batch.put(ColumnFamily::Raft, keys::region_state(region.id), state.encode_to_vec());
}

/// Adds the initial region state and apply state of a new region to `batch`. What is known about its data comes from
/// the apply state of its `parent`.
pub(crate) fn put_new_region(
    batch: &mut WriteBatch,
    region: &metapb::Region,
    parent: &RaftApplyState,
) {
    put_region_state(batch, &normal_state(region, None));
    let state = child_apply_state(parent);
    batch.put(ColumnFamily::Raft, keys::apply_state(region.id), state.encode_to_vec());
}

/// Returns the [`initial_apply_state`], with what `parent` knows about its data.
pub(crate) fn child_apply_state(parent: &RaftApplyState) -> RaftApplyState {
    RaftApplyState { newest_commit: parent.newest_commit, gc: parent.gc, ..initial_apply_state() }
}

/// Reads a region's apply state. Returns the default, which knows nothing about the data, if there is no valid one.
pub(crate) fn apply_state(engine: &dyn Engine, region_id: RegionId) -> Result<RaftApplyState> {
    let stored = engine.get(ColumnFamily::Raft, &keys::apply_state(region_id.get()))?;
    Ok(stored.and_then(|state| RaftApplyState::decode(state).ok()).unwrap_or_default())
}

/// Reads a region's stored state. Returns `None` if this store has never had the region's data or tombstone.
pub(crate) fn region_state(
    engine: &dyn Engine,
    region_id: RegionId,
) -> Result<Option<RegionLocalState>> {
    let stored = engine.get(ColumnFamily::Raft, &keys::region_state(region_id.get()))?;
    stored
        .map(RegionLocalState::decode)
        .transpose()
        .map_err(|error| Error::corrupted_record(format!("the state of {region_id}"), error))
}

/// The hard state of a new region. Keeps any vote cast by an uninitialised predecessor on this store.
pub(crate) fn initial_hard_state(former: &HardState) -> HardState {
    let term = former.term.max(INITIAL_TERM);
    let vote = if former.term == term { former.vote } else { raft::INVALID_ID };
    HardState { term, vote, commit: INITIAL_INDEX, ..HardState::default() }
}

/// Returns the raft state to store with a log that ends at `last_index`. Caps the commit index: later entries may be
/// committed but not yet written, and raft refuses to start with a commit index past the end of the log.
pub(crate) fn local_state(hard_state: &HardState, last_index: u64) -> RaftLocalState {
    let commit = hard_state.commit.min(last_index);
    let bytes = HardState { commit, ..hard_state.clone() }.write_to_bytes();
    let bytes = bytes.expect("a hard state has no required fields");
    RaftLocalState { hard_state: bytes.into(), last_index }
}

/// The hard state in a stored raft state.
pub(crate) fn hard_state(region_id: RegionId, state: &RaftLocalState) -> Result<HardState> {
    HardState::parse_from_bytes(&state.hard_state)
        .map_err(|error| corrupted(region_id, format!("its raft state: {error}")))
}

/// Converts a region's peers to a raft configuration.
pub(crate) fn conf_state(region: &metapb::Region) -> ConfState {
    let mut state = ConfState::default();
    for peer in &region.peers {
        match peer.role() {
            PeerRole::Voter => {
                state.voters.push(peer.id);
                state.voters_outgoing.push(peer.id);
            }
            PeerRole::Learner => state.learners.push(peer.id),
            PeerRole::IncomingVoter => state.voters.push(peer.id),
            PeerRole::DemotingVoter => {
                state.voters_outgoing.push(peer.id);
                state.learners_next.push(peer.id);
            }
        }
    }

    // Raft treats any configuration with outgoing voters as joint.
    if !super::is_joint(region) {
        state.voters_outgoing.clear();
    }
    state
}

/// The error for a corrupt raft log.
pub(crate) fn corrupted(region_id: RegionId, reason: impl Display) -> Error {
    corrupted_log(CorruptionKind::RaftLog { region_id: region_id.get() }, region_id, reason)
}

/// The error for a corrupt raft log, with a kind that the caller chooses.
pub(crate) fn corrupted_log(
    kind: CorruptionKind,
    region_id: RegionId,
    reason: impl Display,
) -> Error {
    let reason = format!(
        "{reason}; put its current files back, or move the data directory aside and let it join again"
    );
    Error::corrupted(kind, format!("the raft log of {region_id}"), reason)
}

/// Converts a request to raft's configuration change.
pub(crate) fn to_conf_change(request: &ChangePeerV2Request) -> ConfChangeV2 {
    let to_single_change = |change: &raft_cmdpb::ChangePeerRequest| {
        let kind = match change.change_type() {
            eraftpb::ConfChangeType::AddNode => ConfChangeType::AddNode,
            eraftpb::ConfChangeType::RemoveNode => ConfChangeType::RemoveNode,
            eraftpb::ConfChangeType::AddLearnerNode => ConfChangeType::AddLearnerNode,
        };
        let node_id = change.peer.unwrap_or_default().id;
        ConfChangeSingle { change_type: kind, node_id, ..ConfChangeSingle::default() }
    };

    let mut change = ConfChangeV2::default();
    change.set_changes(request.changes.iter().map(to_single_change).collect::<Vec<_>>().into());
    // Raft must never leave a joint configuration automatically: the region's epoch would not advance.
    change.transition = match request.changes.len() {
        0 | 1 => ConfChangeTransition::Auto,
        _ => ConfChangeTransition::Explicit,
    };
    change
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a replica could vote twice in one term: once before a split initialises it, and once after.
    #[test]
    fn a_new_region_keeps_the_vote_that_its_replica_has_given_in_its_term_or_a_later_one() {
        let former = |term, vote| HardState { term, vote, commit: 0, ..HardState::default() };
        for (term, vote) in [(INITIAL_TERM, 7), (INITIAL_TERM + 3, 7), (INITIAL_TERM + 3, 0)] {
            let state = initial_hard_state(&former(term, vote));
            assert_eq!((state.term, state.vote, state.commit), (term, vote, INITIAL_INDEX));
        }
        let state = initial_hard_state(&former(INITIAL_TERM - 1, 7));
        assert_eq!((state.term, state.vote), (INITIAL_TERM, 0), "that was in another term");
    }
}
