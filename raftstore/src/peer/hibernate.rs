//! Hibernation: a replica with nothing to do stops ticking. Each replica decides that alone.
//!
//! * A leader hibernates when every member has [promised](super::promise) and has the whole log. Members on unreachable
//!   stores are left out ([`super::absent`]), provided that the others form a quorum. It keeps its lease.
//! * A follower hibernates when it is bound by its promise and has applied its whole log. It then *relies* on its
//!   leader's store.
//! * A candidate hibernates when a member tells it that the region has a live leader. It relies on that member's
//!   store, and tries again at the next *sweep*: the raft worker's visit to all its replicas, once per report interval.
//!
//! A command, a message, or a result from another actor wakes a replica. So does a change of
//! [store liveness](crate::shared::liveness) that concerns it, when its turn comes (`store/wake_queue.rs`).
//!
//! **Invariants.**
//!
//! 1. A leader hibernates only after all members that are not absent have its whole log.
//! 2. No replica hibernates through the silence or the restart of a store that it relies on.
//!
//! Checked by `raft_seeds_hold`, `a_dead_leader_is_replaced_as_soon_as_if_no_replica_had_slept` and
//! `a_replica_that_was_removed_in_its_sleep_does_not_stay`.

use std::time::Duration;

use raft::StateRole;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::types::StoreId;

use super::Peer;
use crate::message::effects::Effects;
use crate::planted::planted_bug;
use crate::region::has_quorum;
use crate::region::size::DataAmount;

/// A hibernating follower checks its membership once in this many sweeps.
const SWEEPS_PER_CHECK: u32 = 10;
/// For how many election timeouts a leader with a learner stays awake after a membership change. The scheduler's next
/// step may be waiting for one of its reports.
const TIMEOUTS_AFTER_CHANGE: u64 = 3;

/// A replica's hibernation state.
#[derive(Debug, Default)]
pub(super) struct HibernateState {
    /// The store's tick at which the replica started to hibernate, or `None` if it is awake.
    since: Option<u64>,
    /// The store that a hibernating replica relies on, and its incarnation. A leader needs none.
    relies_on: Option<(StoreId, u64)>,
    /// The store's tick at which the replica was found to have lost that store.
    lost_at: Option<u64>,
    /// Whether it is being woken for an election of its own, and not by a message or a request.
    has_turn: bool,
    /// Consecutive ticks at which the replica was idle, with its log ending at `last_index`.
    idle_ticks: u64,
    last_index: u64,
    /// Whether to hibernate at the end of this round.
    is_due: bool,
    /// Candidate: the store of the member that has said that the leader is alive.
    pub(super) dismissed_by: Option<StoreId>,
    /// Leader: the tick of the last membership change since it woke.
    pub(super) members_changed_at: Option<u64>,
    /// How many sweeps have found the replica hibernating.
    sweeps: u32,
}

/// Why a hibernating replica must wake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// The region may need a new leader.
    Election,
    /// A member must promise again or catch up, which can wait behind client requests.
    CatchUp,
}

impl Peer {
    /// Whether the replica is hibernating, and so needs no ticks.
    pub fn is_hibernating(&self) -> bool {
        self.hibernation.since.is_some()
    }

    /// Whether the replica has been awake within the last election timeout, or has served reads since its last report.
    pub fn was_recently_awake(&self) -> bool {
        let timeout = self.store_context.config.election_ticks as u64;
        let now = self.store_context.liveness.ticks();
        self.hibernation.since.is_none_or(|since| now < since + timeout)
            || self.read_flow.keys() > 0
    }

    /// Wakes the replica, and brings its election timer up to date.
    pub fn wake(&mut self) {
        let Some(since) = self.hibernation.since else { return };
        if self.is_leader() {
            // Followers get a whole election timeout to respond before raft checks for a quorum.
            self.raft_group.raft.election_elapsed = 0;
        } else if self.is_bound() || self.has_lost_its_store() {
            // The leader has sent nothing all that time. The latest tick may still be on its way to this replica.
            let ticks = self.store_context.liveness.ticks() - since;
            self.advance_election_timer(ticks.saturating_sub(1));
            if ticks > self.store_context.config.election_ticks as u64 {
                self.make_up_for_waiting();
            }
        } else if self.following.promise.term().is_some() && self.role == StateRole::Follower {
            // The epoch has ended, but the leader's store is back. Give the leader time to ask for a new promise.
            self.raft_group.raft.election_elapsed = 0;
        }
        self.hibernation = HibernateState::default();
    }

    /// Runs the election timer past the timeout if the replica has had to wait for its turn. If its turn has not come,
    /// it only becomes ready to vote, because another candidate may have woken it.
    fn make_up_for_waiting(&mut self) {
        let Some(lost_at) = self.hibernation.lost_at else { return };
        let timeout = self.store_context.config.election_ticks;
        let waited = self.store_context.liveness.ticks() - lost_at;
        let waited = usize::try_from(waited).unwrap_or(timeout).min(timeout);
        self.raft_group.raft.election_elapsed += if self.hibernation.has_turn { waited } else { 1 };
    }

    pub fn on_turn_to_wake(&mut self) {
        self.hibernation.has_turn = true;
    }

    /// Orders the replicas that wait to campaign. The members of a region have different election timeouts, so their
    /// stores begin with different regions. Regions that cannot elect a leader come last.
    pub fn election_rank(&self) -> usize {
        if self.has_reachable_quorum() {
            self.raft_group.raft.randomized_election_timeout()
        } else {
            usize::MAX
        }
    }

    fn has_reachable_quorum(&self) -> bool {
        let liveness = &self.store_context.liveness;
        has_quorum(self.region(), |member| !liveness.status(member.store()).is_unreachable)
    }

    /// Whether the replica campaigns although most of its region's voters are on unreachable stores.
    pub fn is_campaigning_without_quorum(&self) -> bool {
        self.role == StateRole::PreCandidate && !self.has_reachable_quorum()
    }

    /// Whether an awake voter still lacks a leader, or a leader still lacks the promise of a reachable member.
    pub fn is_restoring_contact(&self) -> bool {
        if self.is_hibernating() || self.peer.is_learner() {
            return false;
        }
        if !self.is_leader() {
            return !self.is_bound();
        }

        let mut others = self.region().peers.iter().filter(|member| member.id != self.peer.id);
        others.any(|member| {
            let store = self.store_context.liveness.status(member.store());
            !store.is_unreachable && !self.has_promised(member.peer_id(), &store)
        })
    }

    /// Lets a replica without a leader hibernate until a member contacts it, or its turn to campaign.
    pub fn postpone_election(&mut self) {
        if self.store_context.config.hibernate_after_ticks > 0
            && matches!(self.raft_group.raft.state, StateRole::Follower | StateRole::PreCandidate)
            && self.needs_no_ticks()
            && !self.raft_group.has_ready()
        {
            self.hibernate(None);
        }
    }

    /// Tells a hibernating replica that the status of some store has changed. Returns whether it must wake.
    pub fn on_liveness_change(&mut self) -> Option<WakeReason> {
        if !self.is_leader() {
            let lost_at = self.hibernation.lost_at.unwrap_or(self.store_context.liveness.ticks());
            self.hibernation.lost_at = self.has_lost_its_store().then_some(lost_at);
            return self.hibernation.lost_at.map(|_| WakeReason::Election);
        }

        self.update_absences();
        if !self.has_present_quorum() {
            return Some(WakeReason::Election);
        }
        (!self.are_members_idle()).then_some(WakeReason::CatchUp)
    }

    /// Whether the replica hibernates only because its turn to campaign has not come.
    pub fn awaits_election(&self) -> bool {
        self.hibernation.lost_at.is_some()
    }

    /// Whether a hibernating follower or candidate has no store to rely on, or that store is silent or has restarted.
    fn has_lost_its_store(&self) -> bool {
        self.hibernation.relies_on.is_none_or(|(store, incarnation)| {
            let status = self.store_context.liveness.status(store);
            status.supported.is_none() || status.incarnation != incarnation
        })
    }

    /// Called when the periodic sweep finds this replica hibernating. Returns whether it should wake.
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
        self.check_contact(effects)
    }

    /// Looks for what store liveness cannot reveal, such as a missed removal. Returns whether the replica must wake.
    fn check_contact(&mut self, effects: &mut Effects) -> bool {
        if self.is_leader() {
            return false;
        }

        planted_bug!(RemovalUnnoticed, return false);
        if self.is_bound() {
            if self.hibernation.sweeps.is_multiple_of(SWEEPS_PER_CHECK) {
                self.send_leader_check(effects);
            }
            return false;
        }

        // Waking it before its turn would defeat the limit on elections.
        !self.awaits_election()
    }

    /// Counts idle ticks. Returns whether the replica is going to hibernate at the end of this round.
    pub(super) fn tick_hibernate(&mut self) -> bool {
        let idle_ticks_min = self.store_context.config.hibernate_after_ticks;
        let is_idle = idle_ticks_min > 0 && self.may_hibernate();
        let last_index = self.raft_group.raft.raft_log.last_index();

        let state = &mut self.hibernation;
        if std::mem::replace(&mut state.last_index, last_index) != last_index {
            state.idle_ticks = 0;
        }
        state.idle_ticks = if is_idle { state.idle_ticks + 1 } else { 0 };
        state.is_due = is_idle && state.idle_ticks >= idle_ticks_min;
        state.is_due
    }

    /// Hibernates if that is due. Runs last in a round, because a request may have arrived after the tick.
    pub(super) fn try_hibernate(&mut self) {
        let is_due = std::mem::take(&mut self.hibernation.is_due);
        if !is_due || !self.may_hibernate() || self.raft_group.has_ready() {
            return;
        }
        if self.is_leader() {
            self.hibernate_as_leader();
        } else {
            let store = self.hibernation.dismissed_by.unwrap_or(self.following.leader.store());
            self.hibernate_relying_on(store);
        }
    }

    fn hibernate_as_leader(&mut self) {
        self.followers.on_hibernate();

        // No tick will notice that a follower has caught up.
        if self.has_absent_members() {
            self.record_lag();
        } else {
            self.store_context.lag_tracker.remove(self.region_id());
        }
        self.hibernate(None);
    }

    /// Hibernates, unless `store` is silent already (invariant 2).
    fn hibernate_relying_on(&mut self, store: StoreId) {
        let status = self.store_context.liveness.status(store);
        if status.supported.is_some() {
            self.flush_follower_reads();
            self.hibernate(Some((store, status.incarnation)));
        } else {
            self.hibernation.dismissed_by = None;
        }
    }

    fn hibernate(&mut self, relies_on: Option<(StoreId, u64)>) {
        // No tick will free the cache.
        self.evict_applied_entries();

        let since = Some(self.store_context.liveness.ticks());
        self.hibernation = HibernateState { since, relies_on, ..HibernateState::default() };
    }

    fn may_hibernate(&self) -> bool {
        match self.raft_group.raft.state {
            StateRole::Leader => self.is_quiescent() && self.is_group_quiescent(),
            StateRole::Follower => {
                self.is_quiescent() && !self.needs_leader_check() && self.is_bound()
            }
            StateRole::PreCandidate => {
                self.hibernation.dismissed_by.is_some() && self.needs_no_ticks()
            }
            StateRole::Candidate => false,
        }
    }

    /// Whether the whole log is committed and applied, and nothing is in flight.
    fn is_quiescent(&self) -> bool {
        self.applied.applied_index == self.raft_group.raft.raft_log.last_index()
            && self.needs_no_ticks()
    }

    /// Whether nothing is in flight, or waits for a timeout.
    fn needs_no_ticks(&self) -> bool {
        self.is_active()
            && self.is_initialised()
            && self.is_idle()
            && !self.is_frozen()
            && self.deferred_transfer.is_none()
            && self.proposals.is_empty()
            && self.pending_writes.is_empty()
            && self.reads.is_empty()
    }

    /// Whether a quiescent leader has nothing to do for its region.
    fn is_group_quiescent(&self) -> bool {
        !self.needs_responses_from_all()
            && !self.is_changing_members()
            && !self.raft_group.store().outgoing.is_pending()
            // Only ticks release the credit of entries that an absent member never acknowledges.
            && self.catch_up.is_empty()
            && !self.awaits_catch_up_credit()
            // Stay awake to notify the scheduler that a follower has recovered, and to compact the log.
            && self.reported_unhealthy.iter().all(|id| self.may_hibernate_without(*id))
            && self.due_compaction().is_none()
            && self.are_members_idle()
    }

    fn is_changing_members(&self) -> bool {
        let wait = TIMEOUTS_AFTER_CHANGE * self.store_context.config.election_ticks as u64;
        let is_recent =
            self.hibernation.members_changed_at.is_some_and(|tick| self.ticks < tick + wait);
        self.region().peers.iter().any(|member| match member.role() {
            PeerRole::Voter => false,
            PeerRole::Learner => is_recent,
            PeerRole::IncomingVoter | PeerRole::DemotingVoter => true,
        })
    }

    /// Whether each other member is on an unreachable store, or has the whole log and expects no heartbeats.
    fn are_members_idle(&self) -> bool {
        let raft = &self.raft_group.raft;
        let is_idle = |member: &metapb::Peer| {
            let store = self.store_context.liveness.status(member.store());
            let matched = raft.prs().get(member.id).map(|progress| progress.matched);
            matched == Some(raft.raft_log.last_index())
                && self.has_promised(member.peer_id(), &store)
        };
        let mut others = self.region().peers.iter().filter(|member| member.id != self.peer.id);
        others.all(|member| self.may_hibernate_without(member.peer_id()) || is_idle(member))
    }
}
