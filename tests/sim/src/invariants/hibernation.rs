//! Hibernation invariants: a leader hibernates only with a quorum, and only when all followers that are neither
//! absent nor overdue have caught up. A hibernating replica reacts when a store that it depends on goes silent.
//!
//! That the other followers catch up later is checked at the end of a run, when all replicas must converge.

use skerry_proto::metapb::Peer;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::region::has_quorum;

use super::replicas::describe_replica;
use super::*;
use crate::node::Node;
use crate::trace::SECOND;

/// How long a replica may hibernate while a store that it depends on is silent. Stores notice after a second.
const WAKE_DELAY_MAX: Moment = 2 * SECOND;

impl Invariants {
    /// Checks that a hibernating leader's present members are a quorum, and that those in its term have caught up.
    pub(super) fn check_hibernating_leader(
        &self,
        nodes: &[Node],
        number: usize,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let left_out = [&status.absent[..], &status.overdue].concat();
        let is_present = |peer: &Peer| !left_out.contains(&peer.peer_id());
        ensure(has_quorum(&status.region, is_present), WAKES_ON_SILENCE, || {
            let leader = describe_replica(&nodes[number], status);
            format!("{leader} has no quorum without {left_out:?}")
        })?;

        let others = status.region.peers.iter().filter(|peer| peer.id != status.peer.id);
        for peer in others.filter(|peer| is_present(peer)) {
            let Some(node) = nodes.iter().find(|node| node.id == peer.store()) else { continue };
            let Some(follower) = self.statuses[node.number].get(&status.region.id) else {
                continue;
            };

            let last = status.last_index;
            // A dismissed candidate may lack the commit index. Its leader sends that when it renews the promise.
            let expects_nothing = follower.is_hibernating && follower.leader == status.peer.id;
            let has_applied = (follower.commit, follower.applied) == (last, last);
            let is_caught_up = follower.term != status.term
                || follower.last_index == last && (has_applied || !expects_nothing);
            ensure(is_caught_up, HIBERNATES_WHEN_CAUGHT_UP, || {
                let leader = describe_replica(&nodes[number], status);
                format!("{leader}, but {}", describe_replica(node, follower))
            })?;
        }
        Ok(())
    }

    /// Records that store `number` has heard from the sender of `message`.
    pub fn on_message_delivered(&mut self, number: usize, message: &RaftMessage, now: Moment) {
        let from = message.from_peer.unwrap_or_default().store_id;
        self.last_heard.insert((number, from), now);
    }

    /// Checks that no replica on a healthy store keeps hibernating while a store that it depends on is silent.
    pub fn check_hibernating_replicas(
        &mut self,
        nodes: &[Node],
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let mut hibernating_since = BTreeMap::new();
        for node in nodes {
            // A store cannot react while it is paused, or while one of its actors is stalled.
            let stall_end =
                node.stalled_until.iter().copied().fold(node.postponed_until, Moment::max);
            let resumes_at = stall_end.max(node.paused_until);
            if node.store.is_none() || resumes_at > now {
                continue;
            }

            for status in self.statuses(node.number).filter(|status| status.is_hibernating) {
                let Some(heard_at) = self.oldest_contact(node, status) else { continue };
                let replica = (node.number, node.incarnation, status.region.id);
                let since = self.hibernating_since.get(&replica).copied().unwrap_or(now);

                let silence = now - since.max(resumes_at).max(heard_at);
                ensure(silence <= WAKE_DELAY_MAX, WAKES_ON_SILENCE, || {
                    describe_replica(node, status)
                })?;
                hibernating_since.insert(replica, since);
            }
        }

        self.hibernating_since = hibernating_since;
        Ok(())
    }

    /// Returns when `node` last heard from the longest-silent store that a replica depends on, if it depends on any. A
    /// follower depends on its leader's store, and a leader on the stores of all other members that are not absent.
    fn oldest_contact(&self, node: &Node, status: &PeerStatus) -> Option<Moment> {
        let is_dependency = |peer: &&Peer| {
            if status.is_leader {
                peer.id != status.peer.id && !status.absent.contains(&peer.peer_id())
            } else {
                peer.id == status.leader
            }
        };
        let dependencies = status.region.peers.iter().filter(is_dependency);
        dependencies
            .map(|peer| self.last_heard.get(&(node.number, peer.store_id)).copied().unwrap_or(0))
            .min()
    }
}
