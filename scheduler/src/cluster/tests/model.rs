//! A model of a region that executes orders, for the placement scripts.

use std::collections::BTreeSet;

use skerry_proto::pdpb::RegionHeartbeatRequest;

use crate::schedule::operator::{Step, StepCommand, sorted_peers};

/// A region's state at its leader.
#[derive(Clone)]
pub(super) struct Truth {
    pub(super) report: RegionHeartbeatRequest,
    /// Learners that have no data yet.
    pub(super) empty: BTreeSet<u64>,
}

/// Executes an order. Returns false if that is not possible.
pub(super) fn apply(truth: &mut Truth, order: &StepCommand) -> bool {
    let region = truth.report.region.as_mut().expect("it has one");
    let (kind, changes) = match order {
        StepCommand::ChangePeer(change) => (false, std::slice::from_ref(change)),
        StepCommand::ChangePeerV2(changes) => (true, &changes[..]),
        StepCommand::TransferLeader(transferee) => {
            truth.report.leader =
                region.peers.iter().find(|peer| peer.id == transferee.id).copied();
            truth.report.term += 1;
            return true;
        }
        StepCommand::Split { .. } | StepCommand::Merge(_) => return false,
    };
    let step = match (kind, changes) {
        (true, []) => Step::LeaveJoint,
        (true, [promoted, demoted]) => Step::EnterJoint {
            promote: promoted.peer.expect("named"),
            demote: demoted.peer.expect("named"),
        },
        (_, [change]) => {
            let peer = change.peer.expect("named");
            match change.change_type().as_str_name() {
                "AddLearnerNode" => {
                    truth.empty.insert(peer.id);
                    Step::AddLearner(peer)
                }
                "AddNode" => Step::PromoteLearner(peer),
                _ => Step::RemovePeer(peer),
            }
        }
        _ => unreachable!("no step is like that"),
    };
    region.peers = step.apply_to(&sorted_peers(&region.peers));
    region.region_epoch.as_mut().expect("it has one").conf_ver += 1;
    note_pending(truth);
    true
}

/// Learners without data are reported as pending, and replicas that are gone not at all.
pub(super) fn note_pending(truth: &mut Truth) {
    let peers = truth.report.region.iter().flat_map(|region| &region.peers);
    let is_there = |id: u64| peers.clone().any(|peer| peer.id == id);
    let down = &mut truth.report.down_peers;
    down.retain(|down| down.peer.is_some_and(|peer| is_there(peer.id)));
    truth.report.pending_peers =
        peers.filter(|peer| truth.empty.contains(&peer.id)).copied().collect();
}
