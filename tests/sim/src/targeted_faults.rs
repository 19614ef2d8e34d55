//! Coordinated faults, aimed at a leader and its quorum. Independent random faults would combine in these ways only
//! once in a few hundred seeds.
//!
//! * *Doze*: both followers pause, and resume with the leader's last messages still unread. If they counted the pause
//!   as time after these messages, they would elect a new leader while the old one holds a lease.
//! * *Rival*: one follower is cut off from the leader; when it campaigns, the other restarts and loses the leader too.
//!   If the restarted follower voted, it would break the promise that the lease rests on.
//! * *Deaf leader*: it can send but not receive, so its proposals may commit after it has stepped down. If it reported
//!   them as refused, clients would apply them twice.
//! * *Echo*: the followers' responses take seconds, and soon the leader is cut off from them. If old responses
//!   confirmed new reads, it would keep serving while another replica leads.
//! * *Newcomer*: a region is split while its snapshot is on the way to a new replica. The split-off region may arrive
//!   first, and must keep its range.
//! * *Schism*: one voter is about to be swapped for another, and messages from the leader and the new voter do not
//!   reach the rest. If the change were made in one step, there would be two disjoint majorities.
//!
//! What it does not do: it knows no bug and checks nothing; the invariants do.

use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::raft_serverpb::RaftMessage;

use super::faults::{ActorKind, Fault};
use super::queue::Event;
use super::scheduler::Step;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// The percentage of voter swaps that get a schism.
const SWAP_PARTITION_PERCENT: u64 = 20;

/// The percentage of new replicas whose region is split soon after.
const SPLIT_AFTER_ADD_PERCENT: u64 = 15;

/// How long before the rival is cut off clients stop writing. Its log must be up to date, or it would get no votes.
const READ_ONLY_LEAD_TIME: Moment = 300 * MILLISECOND;

/// The percentage of replicas that the plot is after.
const MERGE_FAULT_PERCENT: u64 = 14;

/// A leader and its two followers, by the numbers of their stores.
struct RaftGroup {
    leader: usize,
    followers: [usize; 2],
}

/// A link on which everything is held back for a while.
pub(super) struct DelayedLink {
    from: usize,
    to: usize,
    until: Moment,
}

impl World {
    /// Picks a region with three voters on running, unpaused stores. Prefers one whose leader holds a lease.
    fn pick_raft_group(&mut self) -> Option<RaftGroup> {
        let mut troikas = Vec::new();
        for leader in 0..self.nodes.len() {
            let shows = self.nodes[leader].clock_at(self.now);
            for status in self.invariants.statuses(leader).filter(|status| status.is_leader) {
                let has_lease = status.lease.is_some_and(|until| until > shows);
                let peers = &status.region.peers;
                let others = peers.iter().filter(|peer| peer.id != status.peer.id);
                let followers: Vec<usize> = others
                    .filter(|peer| !peer.is_learner())
                    .filter_map(|peer| self.node_of(peer.store_id))
                    .collect();
                if let [one, other] = followers[..]
                    && [leader, one, other].iter().all(|node| self.nodes[*node].is_active(self.now))
                {
                    troikas.push((has_lease, leader, [one, other]));
                }
            }
        }
        if troikas.iter().any(|(has_lease, ..)| *has_lease) {
            troikas.retain(|(has_lease, ..)| *has_lease);
        }
        let (_, leader, mut followers) = self.rng.choose(&troikas)?;
        self.rng.shuffle(&mut followers);
        Some(RaftGroup { leader, followers })
    }

    /// Both followers of a leader pause.
    pub(super) fn pause_followers(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { followers, .. }) = self.pick_raft_group() else { return false };
        for node in followers {
            self.nodes[node].paused_until = end;
        }
        true
    }

    /// Separates a follower from its leader, and schedules [`World::isolate_leader_and_restart_voter`] for `end`. Clients keep reading, which
    /// keeps the lease alive. The rival's messages to the other follower are held until just after that one restarts.
    pub(super) fn create_rival_candidate(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers: [rival, voter] }) = self.pick_raft_group() else {
            return false;
        };
        self.read_only_until = end + SECOND;
        for (speaker, listener) in [(leader, rival), (rival, leader)] {
            let silence = Event::CloseLinks { senders: vec![speaker], receivers: vec![listener] };
            self.queue.schedule(self.now + READ_ONLY_LEAD_TIME, silence);
        }
        let restart_at = end + self.rng.between(MILLISECOND, 100 * MILLISECOND);
        self.delayed_link =
            Some(DelayedLink { from: rival, to: voter, until: restart_at + MILLISECOND });
        self.queue.schedule(end, Event::IsolateLeader { leader, voter, restart_at });
        true
    }

    /// Returns the extra delay that a plot adds to a message.
    pub(super) fn extra_link_delay(&self, from: usize, to: usize) -> Moment {
        let held = self.delayed_link.as_ref().filter(|held| (held.from, held.to) == (from, to));
        held.map_or(0, |held| held.until.saturating_sub(self.now))
    }

    /// A leader does not hear its followers until `end`.
    pub(super) fn drop_messages_to_leader(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers }) = self.pick_raft_group() else { return false };
        self.close_links(&followers, &[leader]);
        self.queue.schedule(end, Event::HealPartition);
        true
    }

    /// Delays the followers' messages to their leader, and cuts the leader off from them a second later.
    pub(super) fn delay_follower_responses(&mut self, end: Moment) -> bool {
        let Some(RaftGroup { leader, followers }) = self.pick_raft_group() else { return false };
        for follower in followers {
            self.network.lag(follower, leader);
        }
        let cut = self.now + SECOND;
        let leader = vec![leader];
        let followers = followers.to_vec();
        let silence = Event::CloseLinks { senders: leader.clone(), receivers: followers.clone() };
        self.queue.schedule(cut, silence);
        self.queue.schedule(cut, Event::CloseLinks { senders: followers, receivers: leader });
        self.queue.schedule(end, Event::HealPartition);
        self.queue.schedule(end, Event::FaultEnd(Fault::DegradedNetwork));
        true
    }

    /// Isolates the leader and restarts a voter that was following it.
    pub(super) fn isolate_leader_and_restart_voter(
        &mut self,
        leader: usize,
        voter: usize,
        back: Moment,
    ) {
        if !self.is_fault_phase || !self.nodes[voter].is_active(self.now) {
            return self.network.heal_partition();
        }
        let all_nodes: Vec<usize> = (0..self.nodes.len()).collect();
        self.close_links(&[leader], &all_nodes);
        self.close_links(&all_nodes, &[leader]);
        self.nodes[voter].kill();
        self.invariants.on_store_stopped(voter);
        self.queue.schedule(back, Event::Start { node: voter });
        self.schedule_partition_heal();
    }

    /// Sometimes starts a schism if `step` swaps one voter for another.
    pub(super) fn maybe_disrupt_voter_swap(&mut self, leader: usize, step: &Step) {
        let Command::ChangePeerV2(request) = &step.command else { return };
        let new = request.changes.iter().find(|change| {
            change.change_type() == ConfChangeType::AddNode && request.changes.len() > 1
        });
        let new = new.and_then(|change| self.node_of(change.peer.unwrap_or_default().store_id));
        let Some(new) =
            new.filter(|_| self.is_operator_active() && self.rng.percent(SWAP_PARTITION_PERCENT))
        else {
            return;
        };
        let senders = vec![leader, new];
        let receivers = (0..self.nodes.len()).filter(|node| !senders.contains(node)).collect();
        // By then the others usually have the change, but do not know yet that it is committed.
        let begins = self.now + self.rng.between(MILLISECOND, 5 * MILLISECOND);
        self.queue.schedule(begins, Event::CloseLinks { senders, receivers });
        self.trace.count("fault: schism");
        self.schedule_partition_heal();
    }

    /// Sometimes schedules a split if `step` adds a replica.
    pub(super) fn maybe_split_after_add_peer(&mut self, step: &Step) {
        let Command::ChangePeerV2(request) = &step.command else { return };
        let is_new = request.changes.iter().any(|change| {
            let store = change.peer.unwrap_or_default().store();
            change.change_type() == ConfChangeType::AddLearnerNode
                && step.region.peer_on_store(store).is_none()
        });
        if is_new && self.is_operator_active() && self.rng.percent(SPLIT_AFTER_ADD_PERCENT) {
            let cut = self.now + self.rng.between(5 * MILLISECOND, 200 * MILLISECOND);
            self.queue.schedule(cut, Event::Split { region: step.region.id });
        }
    }

    /// Looks at a message that store `node` is about to send.
    pub(super) fn maybe_disrupt_merge(&mut self, node: usize, message: &RaftMessage) {
        if message.merge_version == 0 || !self.is_fault_phase {
            return;
        }
        let is_new = self.seen_merges.insert((node, message.region_id, message.merge_version));
        if !is_new || !self.rng.percent(MERGE_FAULT_PERCENT) {
            return;
        }
        self.trace.count("fault: ambush of a merge");
        self.last_fault_at = self.now + 6 * SECOND;
        let end = self.now + self.rng.between(SECOND, 6 * SECOND);
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        let silence = match self.rng.below(4) {
            0 => {
                self.stall(node, ActorKind::Appliers, end);
                return;
            }
            // The store gets nothing of the absorb...
            1 | 2 => Event::CloseLinks { senders: others, receivers: vec![node] },
            // ...or what it says is lost.
            _ => Event::CloseLinks { senders: vec![node], receivers: others },
        };
        self.queue.schedule(self.now + self.rng.below(MILLISECOND), silence);
        self.queue.schedule(end, Event::HealPartition);
    }

    /// Splits a region if it has a leader.
    pub(super) fn force_split(&mut self, region: u64) {
        let found = (0..self.nodes.len()).find_map(|node| {
            let mut shown = self.invariants.statuses(node);
            let leader = shown.find(|status| status.region.id == region && status.is_leader)?;
            Some((leader.region.clone(), leader.peer))
        });
        let Some((region, leader)) = found else { return };
        if let Some(step) = self.scheduler.force_split(&region, leader) {
            self.trace.count("newcomer's region cut");
            self.schedule_step(step);
        }
    }

    /// Closes the links from all `senders` to all `receivers`.
    pub(super) fn close_links(&mut self, speakers: &[usize], listeners: &[usize]) {
        if !self.is_fault_phase {
            return;
        }
        self.trace.log(self.now, "!", || format!("{listeners:?} do not hear {speakers:?}"));
        for from in speakers {
            for to in listeners {
                self.network.close(*from, *to);
            }
        }
    }

    fn schedule_partition_heal(&mut self) {
        let end = self.now + self.rng.between(3 * SECOND / 2, 3 * SECOND);
        self.queue.schedule(end, Event::HealPartition);
    }
}
