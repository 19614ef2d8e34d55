//! What a replica has learned from the envelopes of messages: where other replicas are, when they were last heard from,
//! and whether they count this one as a member.

use std::collections::BTreeMap;

use skerry_proto::metapb::{self, Region};
use skerry_proto::types::PeerId;

/// The most sender addresses to remember. A region has far fewer members.
const SENDERS_MAX: usize = 32;

/// A replica's contacts with others. All times are the replica's own ticks.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// The senders of recent messages, which the region may not list.
    senders: BTreeMap<PeerId, metapb::Peer>,
    last_heard: BTreeMap<PeerId, u64>,
    member_conf_ver: u64,
    leaderless_ticks: u64,
}

impl Contacts {
    /// Records a message from `sender`. Any sender can claim to be a member, so only a few are kept that `region` does
    /// not list. An uninitialised replica's region lists none.
    pub(super) fn record_sender(&mut self, sender: metapb::Peer, region: &Region, tick: u64) {
        self.senders.insert(sender.peer_id(), sender);
        self.record_alive(sender.peer_id(), tick);
        if self.senders.len() <= SENDERS_MAX {
            return;
        }

        let stranger = self.senders.keys().copied().find(|id| region.peer_by_id(*id).is_none());
        if let Some(stranger) = stranger {
            self.senders.remove(&stranger);
            self.last_heard.remove(&stranger);
        }
    }

    pub(super) fn sender(&self, id: PeerId) -> Option<metapb::Peer> {
        self.senders.get(&id).copied()
    }

    pub(super) fn senders(&self) -> impl Iterator<Item = metapb::Peer> {
        self.senders.values().copied()
    }

    /// Counts a replica as heard from, also where store liveness stands in for its messages.
    pub(super) fn record_alive(&mut self, id: PeerId, tick: u64) {
        self.last_heard.insert(id, tick);
    }

    /// Counts all members as just heard from, and forgets when others were.
    pub(super) fn assume_members_alive(&mut self, region: &Region, tick: u64) {
        self.last_heard = region.peers.iter().map(|member| (member.peer_id(), tick)).collect();
    }

    /// Forgets when former members were heard from, and counts new ones as just heard from.
    pub(super) fn on_members_changed(&mut self, region: &Region, tick: u64) {
        self.last_heard.retain(|id, _| region.peer_by_id(*id).is_some());
        for member in &region.peers {
            self.last_heard.entry(member.peer_id()).or_insert(tick);
        }
    }

    /// Returns the tick at which a replica was last heard from.
    pub(super) fn last_heard(&self, id: PeerId) -> Option<u64> {
        self.last_heard.get(&id).copied()
    }

    /// Returns all replicas that were heard from, each with the tick.
    pub(super) fn all_last_heard(&self) -> impl Iterator<Item = (PeerId, u64)> {
        self.last_heard.iter().map(|(id, tick)| (*id, *tick))
    }

    /// Records that another replica, whose region is at `conf_ver`, has addressed this one as a member.
    pub(super) fn record_membership(&mut self, conf_ver: u64) {
        self.member_conf_ver = self.member_conf_ver.max(conf_ver);
    }

    /// The highest `conf_ver` at which this replica was addressed as a member, or 0 if there is none.
    pub(super) fn member_conf_ver(&self) -> u64 {
        self.member_conf_ver
    }

    /// Counts a tick, and returns for how many ticks in a row the replica has had no leader.
    pub(super) fn tick_leaderless(&mut self, has_leader: bool) -> u64 {
        self.leaderless_ticks = if has_leader { 0 } else { self.leaderless_ticks + 1 };
        self.leaderless_ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_but_only_a_few_strangers_are_remembered() {
        let peer = |id| metapb::Peer { id, store_id: id, ..metapb::Peer::default() };
        let region = Region { peers: vec![peer(3), peer(2_000)], ..Region::default() };

        let mut contacts = Contacts::default();
        for id in [3, 2_000].into_iter().chain(1_000..1_500) {
            contacts.record_sender(peer(id), &region, 0);
        }

        assert_eq!(contacts.senders().count(), SENDERS_MAX);
        assert_eq!(contacts.all_last_heard().count(), SENDERS_MAX);
        assert!(region.peers.iter().all(|member| contacts.sender(member.peer_id()).is_some()));
        assert!(contacts.sender(PeerId::new(1_499)).is_some(), "the newest may be a new leader");
    }
}
