//! Coordinated faults, aimed at a leader and its quorum. Independent random faults would combine in these ways only
//! once in a few hundred seeds.
//!
//! * *Paused followers*: both followers pause, and resume with the leader's last messages still unread. If they counted
//!   the pause as time after these messages, they would elect a new leader while the old one holds a lease.
//! * *Rival candidate*: one follower is cut off from the leader. When it campaigns, the other restarts and loses the
//!   leader too. If the restarted follower voted, it would break the promise that the lease rests on.
//! * *Send-only leader*: the leader receives nothing, so its proposals may commit after it has stepped down. If it
//!   reported them as refused, clients would apply them twice.
//! * *Delayed responses*: the followers' responses take seconds, and soon the leader is cut off from them. If old
//!   responses confirmed new reads, it would keep serving while another replica leads.
//! * *Split after adding a peer*: a region is split while its snapshot is on the way to a new replica. The split-off
//!   region may arrive first, and must keep its range.
//! * *Partitioned voter swap*: one voter is about to be swapped for another, and messages from the leader and the new
//!   voter do not reach the rest. If the change were made in one step, there would be two disjoint majorities.
//! * *Disrupted merge*: a store stalls or is cut off just when its replica is ready for a merge.
//!
//! This module only injects faults. Detecting any resulting bug is left to the invariants.

use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::raft_serverpb::RaftMessage;

use super::faults::{ActorKind, Fault};
use super::queue::Event;
use super::scheduler::Step;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// The percentage of voter swaps during which the network is partitioned.
const SWAP_PARTITION_PERCENT: u64 = 20;

/// The percentage of new replicas whose region is split soon after.
const SPLIT_AFTER_ADD_PERCENT: u64 = 15;

/// Clients stop writing this long before a rival candidate is cut off. Its log must be up to date to win votes.
const READ_ONLY_LEAD_TIME: Moment = 300 * MILLISECOND;

/// The percentage of replicas that get a fault when they report that they are ready for a merge.
const MERGE_FAULT_PERCENT: u64 = 14;

/// A leader and its two followers, by the numbers of their stores.
#[derive(Clone)]
pub(super) struct RaftGroup {
    pub(super) leader: usize,
    followers: [usize; 2],
    has_lease: bool,
}

/// A link on which all messages are held back until a given time.
pub(super) struct DelayedLink {
    from: usize,
    to: usize,
    until: Moment,
}

impl World {
    /// Picks a region with three voters on running, unpaused stores. Prefers one whose leader holds a lease.
    pub(super) fn pick_raft_group(&mut self) -> Option<RaftGroup> {
        let mut groups = Vec::new();
        for leader in 0..self.nodes.len() {
            let clock_reading = self.nodes[leader].clock_at(self.now);
            for status in self.invariants.statuses(leader).filter(|status| status.is_leader) {
                let has_lease = status.lease.is_some_and(|until| until > clock_reading);
                let peers = &status.region.peers;
                let others = peers.iter().filter(|peer| peer.id != status.peer.id);
                let followers: Vec<usize> = others
                    .filter(|peer| !peer.is_learner())
                    .filter_map(|peer| self.node_of(peer.store_id))
                    .collect();
                if let [one, other] = followers[..]
                    && [leader, one, other].iter().all(|node| self.nodes[*node].is_active(self.now))
                {
                    groups.push(RaftGroup { leader, followers: [one, other], has_lease });
                }
            }
        }

        if groups.iter().any(|group| group.has_lease) {
            groups.retain(|group| group.has_lease);
        }
        let mut group = self.rng.choose(&groups)?;
        self.rng.shuffle(&mut group.followers);
        Some(group)
    }

    /// Pauses both followers of a leader until `end`. Returns false if no region is suitable.
    pub(super) fn pause_followers(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { followers, .. }) = self.pick_raft_group() else { return false };
        for node in followers {
            self.nodes[node].paused_until = end;
        }
        true
    }

    /// Separates a follower from its leader, and schedules [`World::isolate_leader_and_restart_voter`] for `end`.
    /// Returns false if no region is suitable.
    ///
    /// Clients keep reading, which keeps the lease alive. The rival's messages to the other follower are held until
    /// just after that follower restarts.
    pub(super) fn create_rival_candidate(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers: [rival, voter], .. }) = self.pick_raft_group()
        else {
            return false;
        };

        self.read_only_until = end + SECOND;
        for (sender, receiver) in [(leader, rival), (rival, leader)] {
            let disconnect = Event::CloseLinks { senders: vec![sender], receivers: vec![receiver] };
            self.queue.schedule(self.now + READ_ONLY_LEAD_TIME, disconnect);
        }

        let restart_at = end + self.rng.between(MILLISECOND, 100 * MILLISECOND);
        self.delayed_link =
            Some(DelayedLink { from: rival, to: voter, until: restart_at + MILLISECOND });
        self.queue.schedule(end, Event::IsolateLeader { leader, voter, restart_at });
        true
    }

    /// Returns how long a message that is sent now is held back by the [`DelayedLink`], if it uses that link.
    pub(super) fn extra_link_delay(&self, from: usize, to: usize) -> Moment {
        match &self.delayed_link {
            Some(link) if link.from == from && link.to == to => link.until.saturating_sub(self.now),
            _ => 0,
        }
    }

    /// Drops the messages from both followers to their leader until `end`. Returns false if no region is suitable.
    pub(super) fn drop_messages_to_leader(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers, .. }) = self.pick_raft_group() else {
            return false;
        };
        self.close_links(&followers, &[leader]);
        self.queue.schedule(end, Event::HealPartition);
        true
    }

    /// Delays the followers' messages to their leader, and cuts the leader off from them a second later.
    /// Returns false if no region is suitable.
    pub(super) fn delay_follower_responses(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers, .. }) = self.pick_raft_group() else {
            return false;
        };
        for follower in followers {
            self.network.lag(follower, leader);
        }

        let disconnect_at = self.now + SECOND;
        let leader = vec![leader];
        let followers = followers.to_vec();
        let disconnect =
            Event::CloseLinks { senders: leader.clone(), receivers: followers.clone() };
        self.queue.schedule(disconnect_at, disconnect);
        self.queue
            .schedule(disconnect_at, Event::CloseLinks { senders: followers, receivers: leader });

        self.queue.schedule(end, Event::HealPartition);
        self.queue.schedule(end, Event::FaultEnd(Fault::DegradedNetwork));
        true
    }

    /// Isolates the leader and restarts a voter that was following it.
    pub(super) fn isolate_leader_and_restart_voter(
        &mut self,
        leader: usize,
        voter: usize,
        restart_at: Moment,
    ) {
        if !self.is_fault_phase || !self.nodes[voter].is_active(self.now) {
            return self.network.heal_partition();
        }

        let all_nodes: Vec<usize> = (0..self.nodes.len()).collect();
        self.close_links(&[leader], &all_nodes);
        self.close_links(&all_nodes, &[leader]);
        self.kill_until(voter, restart_at);
        self.schedule_partition_heal();
    }

    /// If `step` swaps one voter for another, sometimes drops the messages from the leader and the new voter to
    /// all other stores.
    pub(super) fn maybe_disrupt_voter_swap(&mut self, leader: usize, step: &Step) {
        let Command::ChangePeerV2(request) = &step.command else { return };
        let promotion = request.changes.iter().find(|change| {
            change.change_type() == ConfChangeType::AddNode && request.changes.len() > 1
        });
        let Some(promotion) = promotion else { return };
        let Some(new_voter) = self.node_of(promotion.peer.unwrap_or_default().store_id) else {
            return;
        };
        if !self.is_operator_active()
            || !self.rng.percent(SWAP_PARTITION_PERCENT)
            || !self.count_if_enabled("fault: partitioned voter swap")
        {
            return;
        }

        let senders = vec![leader, new_voter];
        let receivers = (0..self.nodes.len()).filter(|node| !senders.contains(node)).collect();
        // By then the others usually have the change, but do not know yet that it is committed.
        let starts_at = self.now + self.rng.between(MILLISECOND, 5 * MILLISECOND);
        self.queue.schedule(starts_at, Event::CloseLinks { senders, receivers });
        self.schedule_partition_heal();
    }

    /// Sometimes schedules a split if `step` adds a replica.
    pub(super) fn maybe_split_after_add_peer(&mut self, step: &Step) {
        let Command::ChangePeerV2(request) = &step.command else { return };
        let adds_replica = request.changes.iter().any(|change| {
            let store = change.peer.unwrap_or_default().store();
            change.change_type() == ConfChangeType::AddLearnerNode
                && step.region.peer_on_store(store).is_none()
        });

        if adds_replica
            && self.is_operator_active()
            && self.rng.percent(SPLIT_AFTER_ADD_PERCENT)
            && self.count_if_enabled("workload: split")
        {
            let split_at = self.now + self.rng.between(5 * MILLISECOND, 200 * MILLISECOND);
            self.queue.schedule(split_at, Event::Split { region: step.region.id });
        }
    }

    /// Sometimes stalls or disconnects `node` if `message`, which it is about to send, reports readiness for a merge.
    ///
    /// A merge takes a few milliseconds, so random faults would seldom hit one. The other stores go on with the merge,
    /// and this one must catch up later.
    pub(super) fn maybe_disrupt_merge(&mut self, node: usize, message: &RaftMessage) {
        if message.merge_version == 0 || !self.is_fault_phase {
            return;
        }

        let is_new = self.seen_merges.insert((node, message.region_id, message.merge_version));
        if !is_new
            || !self.rng.percent(MERGE_FAULT_PERCENT)
            || !self.count_if_enabled("fault: disrupted merge")
        {
            return;
        }

        self.last_fault_at = self.now + 6 * SECOND;
        let end = self.now + self.rng.between(SECOND, 6 * SECOND);
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        let disconnect = match self.rng.below(4) {
            0 => {
                self.stall(node, ActorKind::Appliers, end);
                return;
            }
            // The store does not receive the entry that commits the merge.
            1 | 2 => Event::CloseLinks { senders: others, receivers: vec![node] },
            // The store's own messages are lost.
            _ => Event::CloseLinks { senders: vec![node], receivers: others },
        };
        self.queue.schedule(self.now + self.rng.below(MILLISECOND), disconnect);
        self.queue.schedule(end, Event::HealPartition);
    }

    /// Splits a region if it has a leader.
    pub(super) fn force_split(&mut self, region: u64) {
        let status = (0..self.nodes.len())
            .flat_map(|node| self.invariants.statuses(node))
            .find(|status| status.region.id == region && status.is_leader);
        let Some(status) = status else { return };

        if let Some(step) = self.scheduler.force_split(&status.region, status.peer) {
            self.trace.count("split after adding a peer");
            self.schedule_step(step);
        }
    }

    /// Closes the links from all `senders` to all `receivers`.
    pub(super) fn close_links(&mut self, senders: &[usize], receivers: &[usize]) {
        if !self.is_fault_phase {
            return;
        }

        self.trace.log(self.now, "!", || {
            format!(
                "links from {} to {} close",
                self.store_names(senders),
                self.store_names(receivers)
            )
        });
        for from in senders {
            for to in receivers {
                self.network.close(*from, *to);
            }
        }
    }

    fn schedule_partition_heal(&mut self) {
        let end = self.now + self.rng.between(3 * SECOND / 2, 3 * SECOND);
        self.queue.schedule(end, Event::HealPartition);
    }
}
