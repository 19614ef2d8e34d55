//! Hibernation together with replicas of release 0.1.0. Only a rolling upgrade from that release needs this module.
//!
//! Those replicas know no promises, so they exchange raft heartbeats while they are awake. A follower hibernates when
//! its leader requests it, and confirms that. A leader of this release does not wait for the confirmation: a follower
//! that stays awake soon asks it to wake.

use raft::StateRole;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessageType, SleepPoint};

use super::Peer;
use crate::message::effects::Effects;
use crate::shared::liveness::{Protocol, StoreStatus};

impl Peer {
    /// Whether a member runs release 0.1.0, is alive, and knows that the whole log is committed.
    pub(super) fn is_idle_legacy_member(&self, member: &metapb::Peer, store: &StoreStatus) -> bool {
        let raft = &self.raft_group.raft;
        let committed = raft.prs().get(member.id).map(|progress| progress.committed_index);
        store.protocol == Protocol::Legacy
            && !store.is_unreachable
            && !member.is_learner()
            && self.is_recently_active(member.peer_id())
            && committed == Some(raft.raft_log.last_index())
    }

    /// Asks the members that run release 0.1.0 to hibernate.
    pub(super) fn send_hibernate_requests(&self, effects: &mut Effects) {
        let raft = &self.raft_group.raft;
        let index = raft.raft_log.last_index();
        let point = SleepPoint { term: raft.term, index, asked_at_tick: self.ticks };
        for member in self.region().peers.iter().filter(|member| member.id != self.peer.id) {
            if self.store_context.liveness.status(member.store()).protocol == Protocol::Legacy {
                self.send_extra(
                    *member,
                    ExtraMessageType::MsgHibernateRequest,
                    Some(point),
                    effects,
                );
            }
        }
    }

    /// Hibernates and confirms it, if this round has brought a request that matches the replica's leader and log.
    pub(super) fn answer_hibernate_request(&mut self, effects: &mut Effects) {
        let Some((leader, point)) = self.hibernation.legacy_request.take() else { return };
        let raft = &self.raft_group.raft;
        let matches_request = raft.state == StateRole::Follower
            && raft.leader_id == leader.id
            && (raft.term, raft.raft_log.last_index()) == (point.term, point.index);

        if matches_request && self.is_quiescent() && !self.raft_group.has_ready() {
            self.hibernate_relying_on(leader.store());
        }
        if self.is_hibernating() {
            self.send_extra(leader, ExtraMessageType::MsgHibernateResponse, Some(point), effects);
        }
    }

    /// Whether an absent member may be alive on a store of release 0.1.0. Such a store sends no liveness heartbeats
    /// unless it knows of a shared region.
    pub(super) fn may_have_unannounced_member(&self) -> bool {
        self.region().peers.iter().any(|member| {
            self.is_absent(member.peer_id())
                && self.store_context.liveness.status(member.store()).protocol != Protocol::Current
        })
    }
}
