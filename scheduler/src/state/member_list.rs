//! The members of a raft group of schedulers.
//!
//! Adding or removing a member changes only this list, which is stored as one row. The leader then brings raft's
//! configuration in line with it, one step at a time ([`MemberList::next_step`]), so any later leader can finish the
//! work.
//!
//! **Invariant.** A member gets a vote only once it has a copy of the scheduler's data.
//! Checked by `a_group_grows_to_an_odd_number_of_at_most_five_voters`.
//!
//! **Invariant.** Growing leads to 1, 3 or 5 voters. Two voters fail twice as often as one, so the second member stays
//! a learner until there is a third. Checked by `a_group_grows_to_an_odd_number_of_at_most_five_voters`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::memberpb::HelloMessage;
use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::raft_cmdpb::{ChangePeerRequest, ChangePeerV2Request, TransferLeaderRequest};
use skerry_proto::types::PeerId;
use skerry_raftstore::message::effects::RegionReport;
use skerry_raftstore::region::is_joint;

use crate::planted::planted_bug;
use crate::state::host::host_name;
use crate::{Error, Result};

/// The maximum number of voters. Further members stay learners, and get a vote when a voter is removed.
const VOTERS_MAX: usize = 5;

/// The schedulers that should be in the group. Raft's configuration may lag behind this list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberList {
    /// The members by id, which is also their peer id in raft.
    pub members: BTreeMap<u64, Member>,
    /// When the scheduler was last recovered, in Unix milliseconds, or 0 if never. Older members are rejected.
    pub generation: u64,
    /// The highest member id that was ever assigned. Ids are not reused.
    last_id: u64,
}

/// One scheduler of the group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub address: String,
    /// Leadership moves to a healthy voter with a higher priority.
    pub priority: i32,
    /// The id of the process that joined, by which a repeated join request is recognized.
    process: u64,
}

impl MemberList {
    /// The member list of a scheduler that was rebuilt from its stores.
    pub fn recovered_at(now_ms: u64) -> MemberList {
        MemberList { generation: now_ms, ..MemberList::default() }
    }

    /// Adds a member and returns its id. It replaces the member at its address, and takes over its name and priority.
    /// The caller must have checked that the newcomer is the process that listens at that address.
    pub fn admit(&mut self, newcomer: &HelloMessage) -> u64 {
        let HelloMessage { address, process, name, .. } = newcomer.clone();
        let id = self.last_id + 1;

        let predecessor = self.members.iter().find(|(_, member)| member.address == address);
        let member = match predecessor.map(|(id, member)| (*id, member.clone())) {
            // A repeated request, whose response was lost.
            Some((old_id, old)) if old.process == process => return old_id,
            // Another process at this address has lost the disk, and with it the votes of the old id.
            Some((old_id, old)) => {
                planted_bug!(MemberIdReused, return old_id);
                self.members.remove(&old_id);
                Member { process, ..old }
            }
            None => {
                let fallback_names = (id..).map(|number| format!("scheduler-{number}"));
                let name = std::iter::once(name)
                    .chain(fallback_names)
                    .find(|name| self.find_id(name).is_err())
                    .expect("there are more fallback names than members");
                Member { name, address, priority: 0, process }
            }
        };

        self.members.insert(id, member);
        self.last_id = id;
        id
    }

    /// Updates a member's address. A member that was named after its old host takes the new host's name, if it is free.
    pub fn set_address(&mut self, id: u64, address: String) {
        let new_name = host_name(&address).filter(|name| self.find_id(name).is_err());
        let Some(member) = self.members.get_mut(&id) else { return };

        let is_named_after_host = host_name(&member.address) == Some(&member.name);
        if is_named_after_host && let Some(name) = new_name {
            member.name = name.to_string();
        }
        member.address = address;
    }

    /// Returns the id of the member with this name or address.
    pub fn find_id(&self, name: &str) -> Result<u64> {
        let entry =
            self.members.iter().find(|(_, member)| member.name == name || member.address == name);
        entry.map(|(id, _)| *id).ok_or_else(|| unknown_member(name))
    }

    /// Whether the member with this id was removed. Absence alone does not prove that, because a follower's list may be
    /// too old to include a new member.
    pub fn has_removed(&self, id: u64) -> bool {
        id <= self.last_id && !self.members.contains_key(&id)
    }

    pub fn member_mut(&mut self, id: u64) -> Result<&mut Member> {
        self.members.get_mut(&id).ok_or_else(|| unknown_member(&id.to_string()))
    }

    /// Removes a member, unless the remaining voters would have no healthy majority.
    pub fn remove(&mut self, id: u64, report: &RegionReport) -> Result<()> {
        let name = self.member_mut(id)?.name.clone();
        let remaining: Vec<_> = self.voters(report).filter(|peer| peer.id != id).collect();
        let healthy = remaining.iter().filter(|peer| is_healthy(report, peer.id)).count();
        if 2 * healthy <= remaining.len() {
            let total = remaining.len();
            return Err(Error::InvalidValue(format!(
                "{name} is needed for a majority: {healthy} of the other {total} voters are healthy"
            )));
        }

        self.members.remove(&id);
        Ok(())
    }

    /// Returns the next change that raft's configuration needs, if any.
    pub fn next_step(&self, report: &RegionReport) -> Option<Command> {
        let peers = &report.region.peers;
        // A joint configuration blocks every other change.
        if is_joint(&report.region) {
            return Some(conf_change(ConfChangeType::AddNode, &[]));
        }

        // A removed leader hands over first, and its successor removes it from raft.
        if !self.members.contains_key(&report.leader.id) {
            return self.plan_leader_transfer(report, |_| true);
        }

        // Make raft's peers match the list. A new member starts as a learner, because it has no data yet.
        if let Some(removed) = peers.iter().find(|peer| !self.members.contains_key(&peer.id)) {
            return Some(conf_change(ConfChangeType::RemoveNode, &[removed.id]));
        }
        if let Some(added) = self.members.keys().find(|id| peers.iter().all(|peer| peer.id != **id))
        {
            return Some(conf_change(ConfChangeType::AddLearnerNode, &[*added]));
        }

        let learners = || peers.iter().filter(|peer| peer.is_learner()).map(|peer| peer.id);
        let ready: Vec<u64> = learners().filter(|id| is_healthy(report, *id)).collect();
        planted_bug!(VoteBeforeData, let ready = learners().collect());

        let voters = self.voters(report).count();
        if voters >= VOTERS_MAX {
            return None;
        }

        // From an odd number, two learners are promoted in one joint change, to skip the even number.
        let to_next_odd = 1 + voters % 2;
        let promoted = ready.get(..to_next_odd)?;
        Some(conf_change(ConfChangeType::AddNode, promoted))
    }

    /// Returns a leader transfer to the healthy voters of the highest priority among those that `is_eligible` accepts.
    pub fn plan_leader_transfer(
        &self,
        report: &RegionReport,
        is_eligible: impl Fn(u64) -> bool,
    ) -> Option<Command> {
        let is_candidate = |peer: &Peer| {
            peer.id != report.leader.id && is_healthy(report, peer.id) && is_eligible(peer.id)
        };
        let mut peers: Vec<Peer> = self.voters(report).filter(is_candidate).collect();

        let highest = peers.iter().map(|peer| self.priority(peer.id)).max()?;
        peers.retain(|peer| self.priority(peer.id) == highest);
        Some(Command::TransferLeader(TransferLeaderRequest { peer: None, peers }))
    }

    pub fn priority(&self, id: u64) -> i32 {
        self.members.get(&id).map_or(0, |member| member.priority)
    }

    /// Returns raft's voters, without those that were already removed from this list.
    fn voters(&self, report: &RegionReport) -> impl Iterator<Item = Peer> {
        let peers = report.region.peers.iter().copied();
        peers.filter(|peer| !peer.is_learner() && self.members.contains_key(&peer.id))
    }
}

/// Whether a member has a copy of the scheduler's data and responds to the leader.
pub fn is_healthy(report: &RegionReport, id: u64) -> bool {
    let id = PeerId::new(id);
    report.region.peer_by_id(id).is_some()
        && !report.pending.contains(&id)
        && report.down.iter().all(|(down, _)| *down != id)
}

/// Builds a configuration change. An empty one leaves the joint configuration.
fn conf_change(kind: ConfChangeType, ids: &[u64]) -> Command {
    let role =
        if kind == ConfChangeType::AddLearnerNode { PeerRole::Learner } else { PeerRole::Voter };
    let change_for = |&id: &u64| ChangePeerRequest {
        change_type: kind.into(),
        peer: Some(Peer { id, store_id: id, role: role.into() }),
    };
    Command::ChangePeerV2(ChangePeerV2Request { changes: ids.iter().map(change_for).collect() })
}

fn unknown_member(name: &str) -> Error {
    Error::InvalidValue(format!(
        "there is no member {name}; `skerry ctl scheduler members` lists all"
    ))
}
