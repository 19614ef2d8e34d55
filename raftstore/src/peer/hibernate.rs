//! Hibernation: the replicas of an idle region stop ticking and sending heartbeats.
//!
//! 1. The leader counts idle ticks: those with no reads, no writes, and every member caught up. Here and below,
//!    members on silent stores are left out ([`super::absent`]), provided that the others form a quorum.
//! 2. After enough of them, it sends a hibernate request right after a heartbeat. A follower hibernates, and confirms
//!    it, if it has applied the leader's whole log and has nothing in flight.
//! 3. If all followers confirm before the next heartbeat, the leader hibernates too. Otherwise that heartbeat wakes
//!    them, and the leader tries again later.
//! 4. A command, a message, or a result from another actor wakes a replica. A woken leader's first message
//!    wakes its followers; a follower that was woken alone asks its leader to wake.
//! 5. Stores exchange liveness heartbeats on behalf of all their regions ([`crate::store`]). When a store goes silent
//!    or restarts, a follower wakes if its leader is on that store. A leader wakes if silence costs it its quorum,
//!    and when the store of a follower restarts or returns.
//!
//! A hibernating replica's tick counters are paused. Only leases expire by the clock.
//!
//! **Invariants.**
//!
//! 1. A leader hibernates only after all members that are not absent have the same log, committed and applied.
//! 2. A woken follower's election timer counts from the last liveness heartbeat of its leader's *store*. The leader's
//!    own last message is no later than that, so its lease expires before the follower can vote.
//! 3. No replica hibernates through the silence of a store that it depends on, and none hibernates forever.
//!
//! Checked by `raft_seeds_hold`, `a_dead_leader_is_replaced_as_soon_as_if_no_replica_had_slept` and
//! `a_replica_that_was_removed_in_its_sleep_does_not_stay`.
//!
//! A region stays awake if it has a learner, a membership change in progress, or a replica on a live store that takes
//! longer than a heartbeat interval to respond. Each round of garbage collection wakes all regions, by default every
//! ten minutes.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::StateRole;
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_serverpb::{ExtraMessageType, SleepPoint};
use skerry_proto::types::{PeerId, StoreId};

use super::Peer;
use crate::message::effects::Effects;
use crate::planted::planted_bug;
use crate::region::size::DataAmount;

/// A *sweep* is the raft worker's visit to all its replicas, once per report interval. After this many sweeps, a
/// hibernating replica is woken to re-check its membership.
const SWEEPS_MAX: u32 = 10;

/// A replica's hibernation state.
#[derive(Debug, Default)]
pub(super) struct HibernateState {
    /// When the replica started to hibernate, or `None` if it is awake.
    since: Option<MonotonicTime>,
    /// Leader: consecutive idle ticks.
    idle_ticks: u64,
    /// Leader: the last index and the count of keys read at the previous tick. A change means activity.
    last_activity: (u64, u64),
    /// Leader: send hibernate requests after this tick's heartbeats.
    is_due: bool,
    /// Leader: the hibernate request sent since the last heartbeat.
    sent_request: Option<HibernateRequest>,
    /// Follower: a hibernate request and its sender, for [`Peer::try_hibernate`] to handle.
    received_request: Option<(metapb::Peer, SleepPoint)>,
    /// How many sweeps have found the replica hibernating.
    sweeps: u32,
}

/// A leader's hibernate request, and the followers that have not confirmed it.
#[derive(Debug)]
struct HibernateRequest {
    /// The term and the end of the log at which the region is to hibernate.
    point: SleepPoint,
    unconfirmed: BTreeSet<PeerId>,
}

impl Peer {
    /// Whether the replica is hibernating, and so needs no ticks.
    pub fn is_hibernating(&self) -> bool {
        self.hibernation.since.is_some()
    }

    /// Whether the replica has been awake within the last election timeout.
    pub fn was_recently_awake(&self) -> bool {
        let timeout = Duration::from_millis(self.store_context.config.election_ms());
        let now = self.store_context.clock.monotonic();
        self.hibernation.since.is_none_or(|since| now < since + timeout)
    }

    /// Wakes the replica. `ticks_since_heard` returns the ticks since a store was last heard from.
    pub fn wake(&mut self, ticks_since_heard: impl Fn(StoreId) -> u64) {
        if !self.is_hibernating() {
            return;
        }
        self.hibernation = HibernateState::default();

        // Resume the election timer from the last sign of the leader's store (invariant 2). Starting at zero would
        // delay a failover; starting expired could break a live leader's lease.
        let timeout = self.store_context.config.election_ticks;
        let leader = self.leader().filter(|_| !self.is_leader());
        let silent_ticks = leader.map_or(0, |leader| ticks_since_heard(leader.store()));
        let silent_ticks = usize::try_from(silent_ticks).unwrap_or(timeout).min(timeout);
        planted_bug!(WokenImpatient, let silent_ticks = timeout);
        self.raft_group.raft.election_elapsed = silent_ticks;
    }

    /// Whether the replica relies on `store` being alive, and so must learn of its silence.
    pub fn depends_on(&self, store: StoreId) -> bool {
        if self.is_leader() {
            // A leader has to report the follower as down, and may have lost its quorum.
            self.member_on(store).is_some_and(|member| !self.is_absent(member))
        } else {
            // A follower may have to elect a new leader.
            self.leader().is_none_or(|leader| leader.store() == store)
        }
    }

    /// Called when the periodic sweep finds this replica hibernating. Returns whether it should wake to re-check its
    /// membership.
    pub fn on_sweep(&mut self, effects: &mut Effects) -> bool {
        self.hibernation.sweeps += 1;
        let config = &self.store_context.config;
        let interval = Duration::from_millis(config.report_ticks * config.tick_ms);
        let age = self.store_context.clock.monotonic().saturating_sub(self.reported_at);

        // A hibernating leader still reports: promptly if it has new traffic or absent members, otherwise rarely.
        let has_traffic =
            self.written_since_report != DataAmount::default() || self.read_flow.keys() > 0;
        let intervals =
            if has_traffic || self.has_absent_members() { 1 } else { self.idle_report_intervals() };

        // A sweep may come a tick early. Half an interval of slack keeps it from skipping a report.
        let slack = interval / 2;
        if age + slack >= interval * intervals {
            self.report(effects);
            self.check_split_if_large(effects);
        }

        self.measure_if_due(effects);
        self.hibernation.sweeps >= SWEEPS_MAX
    }

    /// On a leader, counts idle ticks. On a follower, makes sure that the leader is awake too.
    pub(super) fn tick_hibernate(&mut self, effects: &mut Effects) {
        if !self.is_leader() {
            return self.wake_leader(effects);
        }

        let idle_ticks_min = self.store_context.config.hibernate_after_ticks;

        // Lease reads bypass this worker, so only the read counter reveals them.
        let activity = (self.raft_group.raft.raft_log.last_index(), self.read_flow.keys());
        let was_used = activity != self.hibernation.last_activity;
        self.hibernation.last_activity = activity;
        if idle_ticks_min > 0 && !was_used && self.is_group_quiescent() {
            self.hibernation.idle_ticks += 1;
        } else {
            self.hibernation.idle_ticks = 0;
        }

        // Send requests only on a tick that sends heartbeats: followers then have a whole interval to confirm before
        // the next.
        let sends_heartbeats = !self.raft_group.raft.msgs.is_empty() || self.is_only_replica();
        self.hibernation.is_due =
            idle_ticks_min > 0 && self.hibernation.idle_ticks >= idle_ticks_min && sends_heartbeats;
    }

    /// Asks the leader to wake after every two missed heartbeats. This follower may have been woken alone, and would
    /// otherwise time out and campaign against a hibernating leader.
    fn wake_leader(&mut self, effects: &mut Effects) {
        let two_heartbeats = 2 * self.store_context.config.heartbeat_ticks as u64;
        let Some(leader) = self.leader() else { return };
        let silent_ticks =
            self.last_heard.get(&leader.peer_id()).map_or(0, |tick| self.ticks - tick);
        if silent_ticks > 0 && silent_ticks.is_multiple_of(two_heartbeats) {
            self.send_extra(leader, ExtraMessageType::MsgRegionWakeUp, None, effects);
        }
    }

    /// Advances the hibernation handshake. Runs last in a round, because a raft message sent afterwards would wake its
    /// receiver again.
    pub(super) fn try_hibernate(&mut self, effects: &mut Effects) {
        // Leader: check again, since a read or write may have arrived after the tick.
        if std::mem::take(&mut self.hibernation.is_due) && self.is_group_quiescent() {
            self.send_hibernate_requests(effects);
        }

        // Follower: decide only now that the preceding heartbeat has been handled.
        if let Some((leader, point)) = self.hibernation.received_request.take() {
            self.try_hibernate_follower(leader, point, effects);
        }

        // Leader: the confirmations count only if the log has not grown since the request (invariant 1).
        let last_index = self.raft_group.raft.raft_log.last_index();
        let request = self.hibernation.sent_request.as_ref();
        let all_confirmed = request.is_some_and(|request| {
            request.unconfirmed.is_empty() && request.point.index == last_index
        });
        if all_confirmed && self.is_group_quiescent() && !self.raft_group.has_ready() {
            self.hibernate();
        }
    }

    fn send_hibernate_requests(&mut self, effects: &mut Effects) {
        let raft = &self.raft_group.raft;

        // `asked_at_tick` distinguishes requests, so that a late response to an earlier one is ignored.
        let point = SleepPoint {
            term: raft.term,
            index: raft.raft_log.last_index(),
            asked_at_tick: self.ticks,
        };
        let members = self.region().peers.iter().copied();
        let others: Vec<metapb::Peer> = members.filter(|peer| peer.id != self.peer.id).collect();

        // If this attempt fails, wait a full idle period before the next.
        self.hibernation.idle_ticks = 0;

        // Absent members need not confirm. They still get the request: one that can only receive would campaign.
        let other_ids = others.iter().map(metapb::Peer::peer_id);
        let unconfirmed = other_ids.filter(|id| !self.may_hibernate_without(*id)).collect();
        self.hibernation.sent_request = Some(HibernateRequest { point, unconfirmed });

        for other in others {
            self.send_extra(other, ExtraMessageType::MsgHibernateRequest, Some(point), effects);
        }
    }

    /// Records a hibernate request for [`Peer::try_hibernate`].
    pub(super) fn on_hibernate_request(&mut self, from: metapb::Peer, point: SleepPoint) {
        self.hibernation.received_request = Some((from, point));
    }

    fn try_hibernate_follower(
        &mut self,
        leader: metapb::Peer,
        point: SleepPoint,
        effects: &mut Effects,
    ) {
        let raft = &self.raft_group.raft;

        // The request may be stale: it must come from the current leader and match this log.
        let matches_request = raft.state == StateRole::Follower
            && raft.leader_id == leader.id
            && (raft.term, raft.raft_log.last_index()) == (point.term, point.index);

        // No refusal is needed: without a confirmation the leader stays awake.
        if matches_request && self.is_quiescent() && !self.raft_group.has_ready() {
            self.flush_follower_reads();
            self.hibernate();
            self.send_extra(leader, ExtraMessageType::MsgHibernateResponse, Some(point), effects);
        }
    }

    /// Records a follower's confirmation, if it is for the current request.
    pub(super) fn on_hibernate_response(&mut self, from: metapb::Peer, point: &SleepPoint) {
        if let Some(request) = &mut self.hibernation.sent_request
            && request.point == *point
        {
            request.unconfirmed.remove(&from.peer_id());
        }
    }

    fn hibernate(&mut self) {
        // While the replica hibernates, no tick will free the cache, or notice that a follower has caught up.
        self.evict_applied_entries();
        if self.has_absent_members() {
            self.record_lag();
        } else {
            self.store_context.lag_tracker.remove(self.region_id());
        }

        let since = Some(self.store_context.clock.monotonic());
        self.hibernation = HibernateState { since, ..HibernateState::default() };
    }

    /// Discards the confirmations so far, for example because a heartbeat wakes the followers.
    pub(super) fn cancel_hibernate_request(&mut self) {
        self.hibernation.sent_request = None;
    }

    /// Whether the whole log is committed and applied, and nothing is in flight.
    fn is_quiescent(&self) -> bool {
        let log = &self.raft_group.raft.raft_log;
        let last_index = log.last_index();
        self.is_active()
            && self.is_initialised()
            && self.is_idle()
            && (log.committed, self.applied.applied_index) == (last_index, last_index)
            // Everything below times out by ticks, which stop during hibernation.
            && self.no_vote_ticks == 0
            && !self.is_frozen()
            && self.deferred_transfer.is_none()
            && self.proposals.is_empty()
            && self.pending_writes.is_empty()
            && self.reads.is_empty()
    }

    /// Whether this replica is a quiescent leader, and all members are voters that either are on silent stores, or
    /// have caught up and responded recently.
    fn is_group_quiescent(&self) -> bool {
        let raft = &self.raft_group.raft;
        let last_index = raft.raft_log.last_index();
        let may_hibernate = |peer: &metapb::Peer| {
            let is_caught_up =
                raft.prs().get(peer.id).is_some_and(|progress| progress.matched == last_index);
            let is_alive = self.is_recently_active(peer.peer_id());
            let is_ready = is_caught_up && (peer.id == self.peer.id || is_alive);
            peer.role() == PeerRole::Voter
                && (is_ready || self.may_hibernate_without(peer.peer_id()))
        };
        self.is_leader()
            && self.is_quiescent()
            && self.applied_term == raft.term
            && raft.lead_transferee.is_none()
            && !raft.has_pending_conf()
            && !self.raft_group.store().outgoing.is_pending()
            // Only ticks release the credit of entries that an absent member never acknowledges.
            && self.catch_up.is_empty()
            && !self.awaits_catch_up_credit()
            && self.has_present_quorum()
            // Stay awake to notify the scheduler that a follower has recovered, and to compact the log.
            && self.reported_unhealthy.iter().all(|id| self.may_hibernate_without(*id))
            && self.due_compaction().is_none()
            && self.region().peers.iter().all(may_hibernate)
    }

    fn is_only_replica(&self) -> bool {
        self.region().peers.len() == 1
    }
}
