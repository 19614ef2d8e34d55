//! Splits, merges and membership changes as pure functions on a region. The leader uses them to check a proposal, and
//! every replica to apply it.
//!
//! **Invariant.** The same region and the same request give the same result on every replica and in every version of
//! this program: this is a part of the replicated state machine. Checked by
//! `the_parts_tile_the_region_and_either_end_keeps_the_id`,
//! `one_change_is_made_at_once_and_several_go_through_the_joint_configuration` and
//! `only_neighbours_on_the_same_stores_merge_and_either_may_keep_its_id`.

use bytes::Bytes;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_cmdpb::{BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request};
use skerry_proto::region::is_before_end;
use skerry_proto::types::StoreId;

pub use self::error::InvalidChange;
use crate::planted::planted_bug;

mod error;
pub mod garbage;
pub mod pessimistic_locks;
pub mod policy;
pub mod size;
pub(crate) mod state;

/// Whether a region is in a joint configuration.
pub fn is_joint(region: &metapb::Region) -> bool {
    let has_joint_role = |peer: &metapb::Peer| {
        matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter)
    };
    region.peers.iter().any(has_joint_role)
}

/// Whether `region` has valid ids, a non-empty range, and exactly one replica, which is a voter on `store_id`.
pub fn has_sole_voter_on(region: &metapb::Region, store_id: StoreId) -> bool {
    let is_local_voter = |peer: &metapb::Peer| {
        peer.id > 0 && peer.store() == store_id && peer.role() == PeerRole::Voter
    };
    region.id > 0
        && !region.bounds().is_empty()
        && matches!(&region.peers[..], [peer] if is_local_voter(peer))
}

/// Validates a split request.
pub fn check_split(
    region: &metapb::Region,
    request: &BatchSplitRequest,
) -> Result<(), InvalidChange> {
    if request.requests.is_empty() {
        return Err(InvalidChange::NoSplitKey);
    }
    if is_joint(region) {
        return Err(InvalidChange::Joint);
    }

    let mut previous = &region.start_key;
    for split in &request.requests {
        if split.split_key <= previous || !is_before_end(&split.split_key, &region.end_key) {
            return Err(InvalidChange::SplitKeysOutOfOrder);
        }
        if split.new_peer_ids.len() != region.peers.len() || split.new_region_id == 0 {
            return Err(InvalidChange::MissingSplitIds);
        }
        previous = &split.split_key;
    }
    Ok(())
}

/// Returns the parts of a split in key order. The last keeps the region's id if `right_derive` is set, else the first.
pub fn split(region: &metapb::Region, request: &BatchSplitRequest) -> Vec<metapb::Region> {
    let mut epoch = region.epoch();
    epoch.version += request.requests.len() as u64;

    let mut bounds: Vec<Bytes> = vec![region.start_key.clone()];
    bounds.extend(request.requests.iter().map(|split| split.split_key.clone()));
    bounds.push(region.end_key.clone());

    let derived_position = if request.right_derive { request.requests.len() } else { 0 };
    let mut splits = request.requests.iter();
    let mut parts = Vec::with_capacity(bounds.len() - 1);
    for (position, range) in bounds.windows(2).enumerate() {
        let mut part = metapb::Region {
            start_key: range[0].clone(),
            end_key: range[1].clone(),
            region_epoch: Some(epoch),
            ..region.clone()
        };
        if position != derived_position {
            let split = splits.next().expect("each split key creates one region");
            part.id = split.new_region_id;
            for (peer, id) in part.peers.iter_mut().zip(&split.new_peer_ids) {
                peer.id = *id;
            }
        }
        parts.push(part);
    }
    parts
}

/// Whether `left` ends where `right` starts.
pub fn precedes(left: &metapb::Region, right: &metapb::Region) -> bool {
    !left.end_key.is_empty() && left.end_key == right.start_key
}

/// Checks that two regions are neighbours, with replicas in the same roles on the same stores.
pub fn check_merge(source: &metapb::Region, target: &metapb::Region) -> Result<(), InvalidChange> {
    let are_adjacent = precedes(source, target) || precedes(target, source);
    if source.id == target.id || !are_adjacent {
        return Err(InvalidChange::NotNeighbours);
    }
    if is_joint(source) || is_joint(target) {
        return Err(InvalidChange::MergeWhileJoint);
    }

    let has_counterpart = |peer: &metapb::Peer| {
        target.peer_on_store(peer.store()).is_some_and(|other| other.role == peer.role)
    };
    if source.peers.len() == target.peers.len() && source.peers.iter().all(has_counterpart) {
        Ok(())
    } else {
        Err(InvalidChange::DifferentStores)
    }
}

/// Returns `target` with the range of its neighbour `source` added, at a version above both.
pub fn merge(source: &metapb::Region, target: &metapb::Region) -> metapb::Region {
    let mut merged = target.clone();
    if precedes(source, target) {
        merged.start_key = source.start_key.clone();
    } else {
        merged.end_key = source.end_key.clone();
    }

    let version = source.epoch().version.max(target.epoch().version);
    planted_bug!(MergedVersionTooLow, let version = target.epoch().version);
    merged.region_epoch = Some(metapb::RegionEpoch { version, ..target.epoch() });
    next_version(&merged)
}

/// Returns the region one version later, so that all requests made for the present one are refused.
pub fn next_version(region: &metapb::Region) -> metapb::Region {
    let mut epoch = region.epoch();
    epoch.version += 1;
    metapb::Region { region_epoch: Some(epoch), ..region.clone() }
}

/// Whether this version supports every change type in the request.
pub fn are_changes_supported(request: &ChangePeerV2Request) -> bool {
    request.changes.iter().all(|change| ConfChangeType::try_from(change.change_type).is_ok())
}

/// Returns the region after a membership change, or the reason why the change is invalid.
///
/// A single change takes effect directly, several enter a joint configuration, and an empty request leaves it.
pub fn change_peers(
    region: &metapb::Region,
    request: &ChangePeerV2Request,
) -> Result<metapb::Region, InvalidChange> {
    let mut new_region = region.clone();
    let change_count = match &request.changes[..] {
        [] => leave_joint(&mut new_region)?,
        _ if is_joint(region) => return Err(InvalidChange::Joint),
        [change] => {
            let enters_joint = false;
            apply_peer_change(&mut new_region, change, enters_joint)?;
            1
        }
        changes => {
            let enters_joint = true;
            for (position, change) in changes.iter().enumerate() {
                let store_of = |change: &ChangePeerRequest| change.peer.map(|peer| peer.store_id);
                if changes[..position].iter().any(|earlier| store_of(earlier) == store_of(change)) {
                    return Err(InvalidChange::DuplicateStore);
                }
                apply_peer_change(&mut new_region, change, enters_joint)?;
            }
            if !is_joint(&new_region) {
                // Raft would enter a joint configuration, but the region would not show it.
                return Err(InvalidChange::NoVoterChanged);
            }
            changes.len() as u64
        }
    };

    let is_voter =
        |peer: &metapb::Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
    if !new_region.peers.iter().any(is_voter) {
        return Err(InvalidChange::NoVoterLeft);
    }

    let mut epoch = region.epoch();
    epoch.conf_ver += change_count;
    new_region.region_epoch = Some(epoch);
    Ok(new_region)
}

/// Leaves the joint configuration. Returns how many peers changed role.
fn leave_joint(region: &mut metapb::Region) -> Result<u64, InvalidChange> {
    let mut change_count = 0;
    for peer in &mut region.peers {
        let role = match peer.role() {
            PeerRole::IncomingVoter => PeerRole::Voter,
            PeerRole::DemotingVoter => PeerRole::Learner,
            role => role,
        };
        change_count += u64::from(role != peer.role());
        peer.set_role(role);
    }
    if change_count == 0 { Err(InvalidChange::NotJoint) } else { Ok(change_count) }
}

/// Adds, removes, promotes or demotes one peer. If `enters_joint`, new and demoted voters get their transitional roles.
fn apply_peer_change(
    region: &mut metapb::Region,
    change: &ChangePeerRequest,
    enters_joint: bool,
) -> Result<(), InvalidChange> {
    let peer = change.peer.ok_or(InvalidChange::NoPeer)?;
    let position = region.peers.iter().position(|other| other.store_id == peer.store_id);
    if position.is_some_and(|position| region.peers[position].id != peer.id) {
        return Err(InvalidChange::StoreHasReplica(peer.store()));
    }

    let member = position.map(|position| (position, region.peers[position].role()));
    let voter = if enters_joint { PeerRole::IncomingVoter } else { PeerRole::Voter };
    let learner = if enters_joint { PeerRole::DemotingVoter } else { PeerRole::Learner };
    match (change.change_type(), member) {
        (ConfChangeType::AddNode, None) => add_peer(region, peer, voter),
        (ConfChangeType::AddNode, Some((position, PeerRole::Learner))) => {
            region.peers[position].set_role(voter);
        }
        (ConfChangeType::AddLearnerNode, None) => add_peer(region, peer, PeerRole::Learner),
        (ConfChangeType::AddLearnerNode, Some((position, PeerRole::Voter))) => {
            region.peers[position].set_role(learner);
        }
        (ConfChangeType::RemoveNode, Some((_, PeerRole::Voter))) if enters_joint => {
            return Err(InvalidChange::VoterNotDemoted);
        }
        (ConfChangeType::RemoveNode, Some((position, _))) => {
            region.peers.remove(position);
        }
        (_, None) => return Err(InvalidChange::PeerNotFound(peer)),
        (_, Some(_)) => return Err(InvalidChange::RoleUnchanged(peer)),
    }
    Ok(())
}

fn add_peer(region: &mut metapb::Region, mut peer: metapb::Peer, role: PeerRole) {
    peer.set_role(role);
    region.peers.push(peer);
}

/// Whether the peers that `is_counted` are a majority of the voters, in both halves of a joint configuration.
pub fn has_quorum(region: &metapb::Region, is_counted: impl Fn(&metapb::Peer) -> bool) -> bool {
    // By how many the counted voters outnumber the other voters, in each configuration.
    let mut old_margin = 0;
    let mut new_margin = 0;
    for peer in &region.peers {
        let role = peer.role();
        if role == PeerRole::Learner {
            continue;
        }

        let vote = if is_counted(peer) { 1 } else { -1 };
        if role != PeerRole::IncomingVoter {
            old_margin += vote;
        }
        if role != PeerRole::DemotingVoter {
            new_margin += vote;
        }
    }
    old_margin > 0 && new_margin > 0
}

#[cfg(test)]
mod tests;
