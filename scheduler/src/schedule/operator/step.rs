//! One step of an operator: the command sent to the leader, and how a heartbeat shows that it is done.
//!
//! A step computes the region's resulting peers ([`Step::apply_to`]). The whole list is compared, so that a change from
//! elsewhere is never mistaken for this step.

use std::fmt;

use bytes::Bytes;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::pdpb::{ChangePeer, CheckPolicy};

use crate::state::region_tree::RegionRecord;

/// A change that a region's leader makes in response to one command.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Add a learner, and wait until it has the data.
    AddLearner(Peer),
    /// Promote a learner to voter.
    PromoteLearner(Peer),
    /// Remove a voter or a learner.
    RemovePeer(Peer),
    /// Transfer leadership to this peer.
    TransferLeader(Peer),
    /// Exchange one voter for another atomically, through a joint configuration.
    EnterJoint {
        /// The learner that gets a vote.
        promote: Peer,
        /// The voter that becomes a learner.
        demote: Peer,
    },
    /// Leave the joint configuration.
    LeaveJoint,
    /// Merge the region into this neighbour. The step is done when the neighbour reports the merged range.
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
pub enum StepCommand {
    /// Add, promote or remove one peer.
    ChangePeer(ChangePeer),
    /// Enter a joint configuration with these changes, or leave it if there are none.
    ChangePeerV2(Vec<ChangePeer>),
    /// Transfer leadership to this peer.
    TransferLeader(Peer),
    /// Merge the region into this neighbour.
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
    /// Applies the step to `peers`. The result is sorted by id, like [`sorted_peers`].
    pub fn apply_to(&self, peers: &[Peer]) -> Vec<Peer> {
        let mut peers = peers.to_vec();
        let set_role = |peers: &mut Vec<Peer>, changed: &Peer, role: PeerRole| {
            for peer in peers.iter_mut().filter(|peer| peer.id == changed.id) {
                peer.set_role(role);
            }
        };

        match self {
            Step::AddLearner(learner) => peers.push(*learner),
            Step::PromoteLearner(learner) => set_role(&mut peers, learner, PeerRole::Voter),
            Step::RemovePeer(leaving) => peers.retain(|peer| peer.id != leaving.id),
            Step::EnterJoint { promote, demote } => {
                set_role(&mut peers, promote, PeerRole::IncomingVoter);
                set_role(&mut peers, demote, PeerRole::DemotingVoter);
            }
            Step::LeaveJoint => {
                for peer in &mut peers {
                    match peer.role() {
                        PeerRole::IncomingVoter => peer.set_role(PeerRole::Voter),
                        PeerRole::DemotingVoter => peer.set_role(PeerRole::Learner),
                        PeerRole::Voter | PeerRole::Learner => {}
                    }
                }
            }
            Step::TransferLeader(_) | Step::Split { .. } | Step::Merge(_) => {}
        }
        sorted_peers(&peers)
    }

    /// Whether `record` shows the step as done, given the `peers` and epoch `version` before it.
    pub fn is_done(&self, record: &RegionRecord, peers: &[Peer], version: u64) -> bool {
        if sorted_peers(&record.region.peers) != self.apply_to(peers) {
            return false;
        }

        match self {
            // Promoting a replica without data could block writes for a long time.
            Step::AddLearner(learner) => record.is_peer_healthy(learner),
            Step::TransferLeader(transferee) => {
                record.leader.is_some_and(|leader| leader.id == transferee.id)
            }
            Step::Split { .. } => record.region.epoch().version > version,
            // A merged region sends no more heartbeats. `OperatorController::on_region_replaced` ends this step.
            Step::Merge(_) => false,
            _ => true,
        }
    }

    /// Whether the step is waiting for a learner to catch up: either the leader has already added it, or it is to be
    /// promoted but is lagging or silent.
    pub fn is_waiting(&self, record: &RegionRecord) -> bool {
        match self {
            Step::AddLearner(learner) => record.region.peer_by_id(learner.peer_id()).is_some(),
            Step::PromoteLearner(learner) | Step::EnterJoint { promote: learner, .. } => {
                !record.is_peer_healthy(learner)
            }
            _ => false,
        }
    }

    /// The voter that loses its vote by this step; it must not be the leader then.
    pub fn outgoing_voter(&self) -> Option<&Peer> {
        match self {
            Step::RemovePeer(peer) | Step::EnterJoint { demote: peer, .. } => Some(peer),
            _ => None,
        }
    }

    /// The command to send to the leader.
    pub fn command(&self) -> StepCommand {
        match self {
            Step::AddLearner(peer) => {
                StepCommand::ChangePeer(change_peer(ConfChangeType::AddLearnerNode, *peer))
            }
            Step::PromoteLearner(peer) => {
                StepCommand::ChangePeer(change_peer(ConfChangeType::AddNode, *peer))
            }
            Step::RemovePeer(peer) => {
                StepCommand::ChangePeer(change_peer(ConfChangeType::RemoveNode, *peer))
            }
            Step::EnterJoint { promote, demote } => StepCommand::ChangePeerV2(vec![
                change_peer(ConfChangeType::AddNode, *promote),
                change_peer(ConfChangeType::AddLearnerNode, *demote),
            ]),
            Step::LeaveJoint => StepCommand::ChangePeerV2(Vec::new()),
            Step::TransferLeader(transferee) => StepCommand::TransferLeader(*transferee),
            Step::Merge(target) => StepCommand::Merge(target.clone()),
            Step::Split { policy, keys } => {
                StepCommand::Split { policy: *policy, keys: keys.clone() }
            }
        }
    }
}

/// Builds a change whose peer carries its new role.
fn change_peer(kind: ConfChangeType, peer: Peer) -> ChangePeer {
    let role = match kind {
        ConfChangeType::AddNode => PeerRole::Voter,
        ConfChangeType::AddLearnerNode => PeerRole::Learner,
        ConfChangeType::RemoveNode => peer.role(),
    };
    let peer = Peer { role: role.into(), ..peer };
    ChangePeer { peer: Some(peer), change_type: kind.into() }
}

/// Returns the peers sorted by id, for comparison: heartbeats may list the same peers in any order.
pub fn sorted_peers(peers: &[Peer]) -> Vec<Peer> {
    let mut peers = peers.to_vec();
    peers.sort_by_key(|peer| peer.id);
    peers
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AddLearner(peer) => write!(formatter, "add learner {}", describe_peer(peer)),
            Step::PromoteLearner(peer) => write!(formatter, "promote {}", describe_peer(peer)),
            Step::RemovePeer(peer) => write!(formatter, "remove {}", describe_peer(peer)),
            Step::TransferLeader(peer) => write!(formatter, "transfer leader to {}", peer.store()),
            Step::EnterJoint { promote, demote } => {
                write!(
                    formatter,
                    "exchange {} for {}",
                    describe_peer(demote),
                    describe_peer(promote)
                )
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

impl fmt::Display for StepCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe_change = |change: &ChangePeer| {
            let peer = change.peer.unwrap_or_default();
            format!("{} {peer}", change.change_type().as_str_name())
        };

        match self {
            StepCommand::ChangePeer(change) => formatter.write_str(&describe_change(change)),
            StepCommand::ChangePeerV2(changes) if changes.is_empty() => {
                formatter.write_str("leave joint")
            }
            StepCommand::ChangePeerV2(changes) => {
                let changes: Vec<String> = changes.iter().map(describe_change).collect();
                write!(formatter, "enter joint {}", changes.join(", "))
            }
            StepCommand::TransferLeader(transferee) => {
                write!(formatter, "transfer leader to {}", transferee.store())
            }
            StepCommand::Split { policy: CheckPolicy::Usekey, keys } => {
                let has_keyspaces = false;
                let keys: Vec<String> = keys
                    .iter()
                    .map(|key| KeyFormatter::redacted(has_keyspaces).boundary(key))
                    .collect();
                write!(formatter, "split at {}", keys.join(" "))
            }
            StepCommand::Merge(target) => write!(formatter, "merge into {}", target.region_id()),
            StepCommand::Split { .. } => formatter.write_str("split"),
        }
    }
}

/// Describes a peer without its role, since the step changes that role.
fn describe_peer(peer: &Peer) -> String {
    format!("{} on {}", peer.peer_id(), peer.store())
}
