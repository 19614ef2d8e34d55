//! Hibernation invariants: a sleeping replica misses nothing.

use skerry_proto::metapb::Peer;
use skerry_proto::raft_serverpb::RaftMessage;

use super::super::node::Node;
use super::super::trace::SECOND;
use super::replicas::describe_replica;
use super::*;

/// How long a replica may keep sleeping while a store that it depends on is silent. Stores notice after a second.
const WAKE_DELAY_MAX: Moment = 2 * SECOND;

impl Invariants {
    /// Checks that all replicas have caught up with a leader that has fallen asleep.
    pub(super) fn check_hibernating_leader(
        &self,
        nodes: &[Node],
        number: usize,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let members = status.region.peers.iter();
        let others = members.filter(|peer| peer.id != status.peer.id).filter_map(|peer| {
            let node = nodes.iter().find(|node| node.id == peer.store())?;
            Some((node, self.statuses[node.number].get(&status.region.id)?))
        });
        for (node, other) in others {
            let last = status.last_index;
            let is_equal = !other.is_hibernating || (other.commit, other.applied) == (last, last);
            let has_all = other.term != status.term || other.last_index == last && is_equal;
            ensure(has_all, HIBERNATES_WHEN_CAUGHT_UP, || {
                let leader = describe_replica(&nodes[number], status);
                format!("{leader}, but {}", describe_replica(node, other))
            })?;
        }
        Ok(())
    }

    /// Records that a store has heard from another.
    pub fn on_message_delivered(&mut self, number: usize, message: &RaftMessage, now: Moment) {
        let from = message.from_peer.unwrap_or_default().store_id;
        self.last_heard.insert((number, from), now);
    }

    /// Checks that no replica on a healthy store keeps sleeping while a store that it depends on is silent. A follower
    /// depends on its leader's store, a leader on the stores of all members.
    pub fn check_hibernating_replicas(
        &mut self,
        nodes: &[Node],
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let mut asleep = BTreeMap::new();
        for node in nodes {
            let stands_since =
                node.stalled_until.iter().copied().fold(node.paused_until, Moment::max);
            let is_well = node.store.is_some() && stands_since <= now;
            for status in self.statuses[node.number].values().filter(|status| status.is_hibernating)
            {
                let minded = status.region.peers.iter().filter(|peer| {
                    if status.is_leader {
                        peer.id != status.peer.id
                    } else {
                        peer.id == status.leader
                    }
                });
                let heard = |peer: &Peer| self.last_heard.get(&(node.number, peer.store_id));
                let heard = minded.map(|peer| heard(peer).copied().unwrap_or(0)).min();
                let Some(heard) = heard.filter(|_| is_well) else { continue };
                let place = (node.number, node.incarnation, status.region.id);
                let since = self.hibernating_since.get(&place).copied().unwrap_or(now);
                let silent = now - since.max(stands_since).max(heard);
                ensure(silent <= WAKE_DELAY_MAX, WAKES_ON_SILENCE, || {
                    describe_replica(node, status)
                })?;
                asleep.insert(place, since);
            }
        }
        self.hibernating_since = asleep;
        Ok(())
    }
}
