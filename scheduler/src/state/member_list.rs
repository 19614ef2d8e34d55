//! The members of a group. Joining and removing change only this list, which is one row. The leader then brings raft's
//! configuration in line with it, one step at a time ([`MemberList::next_step`]), so any later leader can finish the
//! work.
//!
//! **Invariant.** A member gets a vote only once it has the rows.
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

use crate::planted::planted;
use crate::state::host::host_name;
use crate::{Error, Result};

/// Further members stay learners, and get a vote when a voter is removed.
const VOTERS_MAX: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberList {
    pub members: BTreeMap<u64, Member>,
    /// When the scheduler was last recovered, in Unix milliseconds; or 0. Members from before that are shut out.
    pub generation: u64,
    last_id: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub address: String,
    /// Leadership moves to a healthy voter with a higher priority.
    pub priority: i32,
    /// The process that joined. Identifies a repeated request.
    process: u64,
}

impl MemberList {
    /// The member list of a scheduler that was rebuilt from its stores.
    pub fn recovered_at(now_ms: u64) -> MemberList {
        MemberList { generation: now_ms, ..MemberList::default() }
    }

    /// Adds a member and returns its id. It replaces the member at its address, and takes over its name and priority.
    /// The caller must have checked that the newcomer is the process that answers at that address.
    pub fn admit(&mut self, newcomer: &HelloMessage) -> u64 {
        let HelloMessage { address, process, name, .. } = newcomer.clone();
        let id = self.last_id + 1;
        let before = self.members.iter().find(|(_, member)| member.address == address);
        let member = match before.map(|(id, member)| (*id, member.clone())) {
            // A repeated request, whose response was lost.
            Some((old_id, old)) if old.process == process => return old_id,
            // Another process at this address has lost the disk, and with it the votes of the old id.
            Some((old_id, old)) => {
                planted!(MemberIdReused, return old_id);
                self.members.remove(&old_id);
                Member { process, ..old }
            }
            None => {
                let mut names =
                    [name].into_iter().chain((id..).map(|number| format!("scheduler-{number}")));
                let name =
                    names.find(|name| self.find_id(name).is_err()).expect("names do not run out");
                Member { name, address, priority: 0, process }
            }
        };
        self.members.insert(id, member);
        self.last_id = id;
        id
    }

    /// Records where a member is. One that was named after its old host takes the new host's name, if that is free.
    pub fn set_address(&mut self, id: u64, address: String) {
        let free = host_name(&address).filter(|name| self.find_id(name).is_err());
        let Some(member) = self.members.get_mut(&id) else { return };
        if let Some(name) = free.filter(|_| host_name(&member.address) == Some(&member.name)) {
            member.name = name.to_string();
        }
        member.address = address;
    }

    /// Returns the id of the member with this name or address.
    pub fn find_id(&self, name: &str) -> Result<u64> {
        let found =
            self.members.iter().find(|(_, member)| member.name == name || member.address == name);
        found.map(|(id, _)| *id).ok_or_else(|| unknown_member(name))
    }

    /// A follower's member list may be too old to know a member, so absence alone does not mean removal.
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
            let all = remaining.len();
            return Err(Error::InvalidValue(format!(
                "{name} is needed for a majority: {healthy} of the other {all} voters are healthy"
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
        if let Some(gone) = peers.iter().find(|peer| !self.members.contains_key(&peer.id)) {
            return Some(conf_change(ConfChangeType::RemoveNode, &[gone.id]));
        }
        if let Some(new) = self.members.keys().find(|id| peers.iter().all(|peer| peer.id != **id)) {
            return Some(conf_change(ConfChangeType::AddLearnerNode, &[*new]));
        }
        let learners = || peers.iter().filter(|peer| peer.is_learner()).map(|peer| peer.id);
        let ready: Vec<u64> = learners().filter(|id| is_healthy(report, *id)).collect();
        planted!(VoteBeforeData, let ready = learners().collect());
        let voters = self.voters(report).count();
        // From an odd number, two learners are promoted in one joint change, to skip the even number.
        let to_next_odd = 1 + voters % 2;
        let promoted = ready.get(..to_next_odd).filter(|_| voters < VOTERS_MAX)?;
        Some(conf_change(ConfChangeType::AddNode, promoted))
    }

    /// Returns a transfer to the healthy voters of the highest priority among those that are `wanted`.
    pub fn plan_leader_transfer(
        &self,
        report: &RegionReport,
        wanted: impl Fn(u64) -> bool,
    ) -> Option<Command> {
        let is_fit = |peer: &Peer| {
            peer.id != report.leader.id && is_healthy(report, peer.id) && wanted(peer.id)
        };
        let mut peers: Vec<Peer> = self.voters(report).filter(is_fit).collect();
        let highest = peers.iter().map(|peer| self.priority(peer.id)).max()?;
        peers.retain(|peer| self.priority(peer.id) == highest);
        Some(Command::TransferLeader(TransferLeaderRequest { peer: None, peers }))
    }

    pub fn priority(&self, id: u64) -> i32 {
        self.members.get(&id).map_or(0, |member| member.priority)
    }

    fn voters(&self, report: &RegionReport) -> impl Iterator<Item = Peer> {
        let peers = report.region.peers.iter().copied();
        peers.filter(|peer| !peer.is_learner() && self.members.contains_key(&peer.id))
    }
}

/// Whether a member has the rows and responds to the leader.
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
    let one = |&id: &u64| ChangePeerRequest {
        change_type: kind.into(),
        peer: Some(Peer { id, store_id: id, role: role.into() }),
    };
    Command::ChangePeerV2(ChangePeerV2Request { changes: ids.iter().map(one).collect() })
}

fn unknown_member(name: &str) -> Error {
    Error::InvalidValue(format!(
        "there is no member {name}; `skerry ctl scheduler members` lists all"
    ))
}
