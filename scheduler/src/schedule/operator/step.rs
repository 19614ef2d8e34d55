//! One step of an operator: the order sent to the leader, and how a heartbeat shows that it is done.
//!
//! A step computes the region's resulting peers ([`Step::applied`]). The whole list is compared, so that a change from
//! elsewhere is never mistaken for this step.

use std::fmt;

use bytes::Bytes;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::pdpb::{ChangePeer, CheckPolicy};

use crate::state::region_tree::RegionRecord;

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Add a learner, and wait until it has the data.
    AddLearner(Peer),
    /// Promote a learner to voter.
    Promote(Peer),
    Remove(Peer),
    /// Transfer leadership to this peer.
    Transfer(Peer),
    /// Exchange one voter for another in one go, through a joint configuration.
    EnterJoint {
        /// The learner that gets a vote.
        promote: Peer,
        /// The voter that becomes a learner.
        demote: Peer,
    },
    /// Leave the joint configuration.
    LeaveJoint,
    /// Give the region's range to this neighbour. Done when the neighbour reports with that range.
    Merge(Region),
    /// Split the region.
    Split {
        /// How to find the split key.
        policy: CheckPolicy,
        /// The split keys, if the policy uses them.
        keys: Vec<Bytes>,
    },
}

/// A step in the terms of the wire protocol.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// One change of the peers.
    Change(ChangePeer),
    /// Enter a joint configuration with these changes, or leave it if there are none.
    ChangeJointly(Vec<ChangePeer>),
    /// Hand leadership to this peer.
    Transfer(Peer),
    /// Give the region's range to this neighbour.
    Merge(Region),
    /// Split the region.
    Split {
        /// How to find the split key.
        policy: CheckPolicy,
        /// The split keys, if the policy uses them.
        keys: Vec<Bytes>,
    },
}

impl Step {
    /// Applies the step to `peers`. The result is sorted by id, like [`ordered`].
    pub fn applied(&self, peers: &[Peer]) -> Vec<Peer> {
        let mut after = peers.to_vec();
        let set = |after: &mut Vec<Peer>, changed: &Peer, role: PeerRole| {
            let found = after.iter_mut().filter(|peer| peer.id == changed.id);
            found.for_each(|peer| peer.set_role(role));
        };
        match self {
            Step::AddLearner(learner) => after.push(*learner),
            Step::Promote(learner) => set(&mut after, learner, PeerRole::Voter),
            Step::Remove(leaving) => after.retain(|peer| peer.id != leaving.id),
            Step::EnterJoint { promote, demote } => {
                set(&mut after, promote, PeerRole::IncomingVoter);
                set(&mut after, demote, PeerRole::DemotingVoter);
            }
            Step::LeaveJoint => after.iter_mut().for_each(|peer| match peer.role() {
                PeerRole::IncomingVoter => peer.set_role(PeerRole::Voter),
                PeerRole::DemotingVoter => peer.set_role(PeerRole::Learner),
                PeerRole::Voter | PeerRole::Learner => {}
            }),
            Step::Transfer(_) | Step::Split { .. } | Step::Merge(_) => {}
        }
        ordered(&after)
    }

    /// Whether `record` shows the step as done, given the `peers` and epoch `version` before it.
    pub fn is_done(&self, record: &RegionRecord, peers: &[Peer], version: u64) -> bool {
        if ordered(&record.region.peers) != self.applied(peers) {
            return false;
        }
        match self {
            // Promoting a replica without data could block writes for a long time.
            Step::AddLearner(learner) => record.is_well(learner),
            Step::Transfer(heir) => record.leader.is_some_and(|leader| leader.id == heir.id),
            Step::Split { .. } => record.region.epoch().version > version,
            Step::Merge(_) => false,
            _ => true,
        }
    }

    /// Whether the step is waiting for a learner to catch up: either the leader has already added it, or it is to be
    /// promoted but is lagging or silent.
    pub fn is_waiting(&self, record: &RegionRecord) -> bool {
        match self {
            Step::AddLearner(learner) => record.region.peer_by_id(learner.peer_id()).is_some(),
            Step::Promote(learner) | Step::EnterJoint { promote: learner, .. } => {
                !record.is_well(learner)
            }
            _ => false,
        }
    }

    /// The voter that loses its vote by this step; it must not be the leader then.
    pub fn loses_vote(&self) -> Option<&Peer> {
        match self {
            Step::Remove(peer) | Step::EnterJoint { demote: peer, .. } => Some(peer),
            _ => None,
        }
    }

    /// The order to send to the leader.
    pub fn order(&self) -> Order {
        let add = ConfChangeType::AddLearnerNode;
        match self {
            Step::AddLearner(peer) => Order::Change(change(add, *peer)),
            Step::Promote(peer) => Order::Change(change(ConfChangeType::AddNode, *peer)),
            Step::Remove(peer) => Order::Change(change(ConfChangeType::RemoveNode, *peer)),
            Step::EnterJoint { promote, demote } => Order::ChangeJointly(vec![
                change(ConfChangeType::AddNode, *promote),
                change(add, *demote),
            ]),
            Step::LeaveJoint => Order::ChangeJointly(Vec::new()),
            Step::Transfer(heir) => Order::Transfer(*heir),
            Step::Merge(target) => Order::Merge(target.clone()),
            Step::Split { policy, keys } => Order::Split { policy: *policy, keys: keys.clone() },
        }
    }
}

/// Builds a change whose peer carries its new role.
fn change(kind: ConfChangeType, peer: Peer) -> ChangePeer {
    let role = match kind {
        ConfChangeType::AddNode => PeerRole::Voter,
        ConfChangeType::AddLearnerNode => PeerRole::Learner,
        ConfChangeType::RemoveNode => peer.role(),
    };
    let peer = Peer { role: role.into(), ..peer };
    ChangePeer { peer: Some(peer), change_type: kind.into() }
}

/// Peers by id: reports may list the same peers in any order.
pub fn ordered(peers: &[Peer]) -> Vec<Peer> {
    let mut peers = peers.to_vec();
    peers.sort_by_key(|peer| peer.id);
    peers
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AddLearner(peer) => write!(formatter, "add learner {}", name(peer)),
            Step::Promote(peer) => write!(formatter, "promote {}", name(peer)),
            Step::Remove(peer) => write!(formatter, "remove {}", name(peer)),
            Step::Transfer(peer) => write!(formatter, "transfer leader to {}", peer.store()),
            Step::EnterJoint { promote, demote } => {
                write!(formatter, "exchange {} for {}", name(demote), name(promote))
            }
            Step::LeaveJoint => formatter.write_str("leave joint"),
            Step::Split { policy: CheckPolicy::Usekey, keys } => {
                write!(formatter, "split at {} keys", keys.len())
            }
            Step::Merge(target) => write!(formatter, "merge into {}", target.region_id()),
            Step::Split { .. } => formatter.write_str("split"),
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one = |change: &ChangePeer| {
            let peer = change.peer.unwrap_or_default();
            format!("{} {peer}", change.change_type().as_str_name())
        };
        match self {
            Order::Change(change) => formatter.write_str(&one(change)),
            Order::ChangeJointly(changes) if changes.is_empty() => {
                formatter.write_str("leave joint")
            }
            Order::ChangeJointly(changes) => {
                let changes: Vec<String> = changes.iter().map(one).collect();
                write!(formatter, "enter joint {}", changes.join(", "))
            }
            Order::Transfer(heir) => write!(formatter, "transfer leader to {}", heir.store()),
            Order::Split { policy: CheckPolicy::Usekey, keys } => {
                let keys: Vec<String> =
                    keys.iter().map(|key| KeyFormatter::redacted(false).boundary(key)).collect();
                write!(formatter, "split at {}", keys.join(" "))
            }
            Order::Merge(target) => write!(formatter, "merge into {}", target.region_id()),
            Order::Split { .. } => formatter.write_str("split"),
        }
    }
}

/// A peer without its role, which the step changes.
fn name(peer: &Peer) -> String {
    format!("{} on {}", peer.peer_id(), peer.store())
}
