//! Faults aimed at leases that rest on store liveness.
//!
//! * *Lost* or *late traffic*: only liveness messages, or only those of regions, are dropped or delayed.
//! * *Returning leader*: a leader is isolated until it has a successor. Then liveness returns, but the messages that
//!   would depose it do not. The new support must not revive its lease.
//! * *Late support*: the responses to a leader's store take long, and then it is isolated. Its clock is as slow as is
//!   allowed, and all others are as fast. Its lease must count from the request, and allow for the drift.
//! * *Hung worker*: one raft worker stops, while the rest of its store goes on.
//! * *Disrupted change*: during a transfer, membership change, split or merge, a member loses the regions' messages
//!   but keeps its support. Its lease then never expires by itself, and no heartbeat tells it what it has missed.

use raft::eraftpb::MessageType;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::message::counts::peek_message_type;

use crate::faults::ActorKind;
use crate::message_filters::{Direction, MessageFilter, Traffic};
use crate::node::ClockRate;
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The percentage of the operator's steps that are disrupted.
const STEP_DISRUPTION_PERCENT: u64 = 10;

/// The percentage of leader transfers that are disrupted at their last message.
const TRANSFER_DISRUPTION_PERCENT: u64 = 20;

const DISRUPTION_DURATION_MAX: Moment = 4 * SECOND;

impl World {
    pub(super) fn add_filter(&mut self, filter: MessageFilter) {
        self.trace.log(self.now, "!", || {
            let MessageFilter { traffic, direction, starts_at, ends_at, .. } = filter;
            let store = self.nodes[filter.node].id;
            let other = filter.other.map_or("all".to_string(), |node| self.store_names(&[node]));
            let fate = filter.delay.map_or("lost".to_string(), |delay| format!("{delay} us late"));
            let period = format!("from {} to {ends_at} us", starts_at.max(self.now));
            format!("{store}: {traffic:?} traffic with {other} ({direction:?}) is {fate} {period}")
        });
        self.filters.add(filter);
    }

    pub(super) fn random_direction(&mut self) -> Direction {
        self.rng.choose(&Direction::ALL).expect("the list is not empty")
    }

    /// Returns a filter that drops traffic between `node` and one or all other stores, in a random direction.
    fn random_filter(&mut self, node: usize, traffic: Traffic, end: Moment) -> MessageFilter {
        let other = self.rng.index(self.nodes.len());
        MessageFilter {
            other: (other != node && self.rng.percent(50)).then_some(other),
            direction: self.random_direction(),
            ..MessageFilter::isolate(node, traffic, end)
        }
    }

    pub(crate) fn drop_traffic(&mut self, node: usize, traffic: Traffic, end: Moment) {
        let filter = self.random_filter(node, traffic, end);
        self.add_filter(filter);
    }

    pub(crate) fn delay_traffic(&mut self, node: usize, traffic: Traffic, end: Moment) {
        let delay = Some(self.rng.between(100 * MILLISECOND, 3 * SECOND));
        let filter = self.random_filter(node, traffic, end);
        self.add_filter(MessageFilter { delay, ..filter });
    }

    /// Isolates a leader until `end`, but restores its liveness a second earlier. Returns false if there is none.
    pub(crate) fn isolate_leader_and_restore_liveness(&mut self, end: Moment) -> bool {
        let Some(group) = self.pick_raft_group() else { return false };
        self.add_filter(MessageFilter::isolate(group.leader, Traffic::Regions, end));
        self.add_filter(MessageFilter::isolate(group.leader, Traffic::Liveness, end - SECOND));
        true
    }

    /// Delays the support for a leader with a slow clock, and then isolates it. Returns false if there is no leader.
    pub(crate) fn delay_support(&mut self, end: Moment) -> bool {
        let Some(group) = self.pick_raft_group() else { return false };
        for node in &mut self.nodes {
            let rate =
                if node.number == group.leader { ClockRate::SLOWEST } else { ClockRate::FASTEST };
            node.set_rates(self.now, rate, rate);
        }

        let isolated_at = self.now + SECOND / 2;
        let delay = Some(self.rng.between(0, 3 * SECOND / 2));
        let liveness = MessageFilter::isolate(group.leader, Traffic::Liveness, isolated_at);
        self.add_filter(MessageFilter { direction: Direction::Incoming, delay, ..liveness });

        for traffic in [Traffic::Liveness, Traffic::Regions] {
            let isolation = MessageFilter::isolate(group.leader, traffic, end);
            self.add_filter(MessageFilter { starts_at: isolated_at, ..isolation });
        }
        true
    }

    /// Stalls one of a store's raft workers until `end`. Returns false if the store is down.
    pub(crate) fn hang_worker(&mut self, node: usize, end: Moment) -> bool {
        if self.nodes[node].store.is_none() {
            return false;
        }

        // The raft workers are a store's first actors.
        let worker = self.rng.index(self.config.workers);
        self.nodes[node].stalled_until[worker] = end;
        true
    }

    /// Decides whether to inject the fault with the counter `name`, and records it if so.
    fn should_disrupt(&mut self, name: &'static str, percent: u64) -> bool {
        let is_possible =
            self.is_fault_phase && (self.settings.leases || self.settings.disrupted_changes);
        if !is_possible || !self.rng.percent(percent) || !self.count_if_enabled(name) {
            return false;
        }
        self.last_fault_at = self.last_fault_at.max(self.now + DISRUPTION_DURATION_MAX);
        true
    }

    /// Sometimes makes the leader or another member miss the end of the change that `step` begins.
    pub(crate) fn maybe_disrupt_step(&mut self, leader: usize, step: &Step) {
        if !self.should_disrupt("fault: disrupted change", STEP_DISRUPTION_PERCENT) {
            return;
        }

        let end = self.now + self.rng.between(SECOND / 2, 3 * SECOND);
        if self.rng.percent(25) {
            // The followers apply the change long before the leader.
            self.stall(leader, ActorKind::Appliers, end);
            return;
        }

        let member =
            self.rng.choose(&step.region.peers).and_then(|peer| self.node_of(peer.store_id));
        self.drop_rest_of_change(member.unwrap_or(leader), end);
    }

    /// Drops some of a store's region messages, from a random point in a change that begins now.
    pub(super) fn drop_rest_of_change(&mut self, node: usize, end: Moment) {
        let filter = self.random_filter(node, Traffic::Regions, end);
        // A change is proposed, committed and applied within about this time.
        let starts_at = self.now + self.rng.below(8 * MILLISECOND);
        self.add_filter(MessageFilter { starts_at, ..filter });
    }

    /// If `message` tells a follower to take over, sometimes hides the election from the leader, and may delay the
    /// message until the leader has given up the transfer.
    pub(crate) fn maybe_disrupt_transfer(&mut self, leader: usize, message: &RaftMessage) {
        if peek_message_type(&message.message) != Some(MessageType::MsgTimeoutNow)
            || !self.should_disrupt("fault: disrupted transfer", TRANSFER_DISRUPTION_PERCENT)
        {
            return;
        }

        let delay = if self.rng.percent(50) { self.rng.between(SECOND, 3 * SECOND) } else { 0 };
        let this_message = MessageFilter::isolate(leader, Traffic::Regions, self.now + 1);
        self.add_filter(MessageFilter { delay: Some(delay), ..this_message });

        let starts_at = self.now + delay;
        let election = MessageFilter::isolate(leader, Traffic::Regions, starts_at + SECOND);
        self.add_filter(MessageFilter { direction: Direction::Incoming, starts_at, ..election });
    }
}
