//! Hibernation: a replica with nothing to do stops ticking. Each replica decides that alone.
//!
//! * A leader hibernates when every member has [promised](super::promise) and has the whole log. Members on unreachable
//!   stores ([`super::absent`]) and those that take no entries ([`super::stalled`]) are left out, provided that the
//!   others form a quorum. It keeps its lease.
//! * A follower hibernates when it is bound by its promise and has applied all that it can. It then *relies* on its
//!   leader's store.
//! * A candidate hibernates when a member reports that the region has a live leader. It relies on that member's
//!   store, and tries again at the next *sweep*: the raft worker's visit to all its replicas, once per report interval.
//!
//! A command, a message, or a result from another actor wakes a replica. So does a change of
//! [store liveness](crate::shared::liveness) that concerns it, when its turn comes (`store/wake_queue.rs`).
//!
//! **Invariants.**
//!
//! 1. A leader hibernates only after all members that are neither absent nor stalled have its whole log.
//! 2. No replica hibernates through the silence or the restart of a store that it relies on.
//!
//! Asserted in `hibernate_as_leader`.
//! Checked by `raft_seeds_hold`, `a_dead_leader_is_replaced_as_soon_as_if_no_replica_had_slept` and
//! `a_replica_that_was_removed_in_its_sleep_does_not_stay`.

use raft::StateRole;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::types::{PeerId, StoreId};

use super::Peer;
use crate::message::effects::Effects;
use crate::planted::planted_bug;
use crate::region::has_quorum;

/// Once in this many sweeps, a hibernating follower checks its membership, and a leader asks its paused followers.
const SWEEPS_PER_CHECK: u32 = 10;
/// For how many election timeouts a leader with a learner stays awake after a membership change. The scheduler's next
/// step may be waiting for one of its reports.
const TIMEOUTS_AFTER_CHANGE: u64 = 3;

/// Whether a replica hibernates. The methods of this type are all of its transitions:
///
/// ```text
///          begin                   on_liveness_change
/// Awake ----------> Hibernating <--------------------> AwaitingTurn
///   ^                    |                                  |
///   +------- end --------+----------------------------------+
/// ```
#[derive(Debug)]
pub(super) enum Hibernation {
    Awake(Idleness),
    Hibernating(Period),
    /// A follower or candidate has lost the store that it relied on, and waits for its turn to campaign.
    AwaitingTurn {
        period: Period,
        /// The store's tick at which the loss was noticed.
        lost_at: u64,
    },
}

/// How close an awake replica is to hibernating.
#[derive(Debug, Default)]
pub(super) struct Idleness {
    /// Consecutive ticks at which the replica was idle, with its log ending at `last_index`.
    ticks: u64,
    last_index: u64,
    /// Whether to hibernate at the end of this round.
    is_due: bool,
    /// The tick of the last membership change since the replica woke.
    members_changed_at: Option<u64>,
}

/// One period of hibernation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    /// The store's tick at which it began.
    since: u64,
    /// `None` for a leader, and for a replica whose election was postponed.
    relies_on: Option<Reliance>,
    /// How many sweeps have visited the replica.
    sweeps: u32,
}

/// A store whose silence or restart ends a replica's hibernation.
#[derive(Clone, Copy, Debug)]
struct Reliance {
    store: StoreId,
    incarnation: u64,
}

impl Default for Hibernation {
    fn default() -> Hibernation {
        Hibernation::Awake(Idleness::default())
    }
}

impl Hibernation {
    fn begin(&mut self, relies_on: Option<Reliance>, store_ticks: u64) {
        *self = Hibernation::Hibernating(Period { since: store_ticks, relies_on, sweeps: 0 });
    }

    /// The store that was lost may also be back before the replica's turn has come.
    fn on_liveness_change(&mut self, has_lost_store: bool, store_ticks: u64) {
        match *self {
            Hibernation::Hibernating(period) if has_lost_store => {
                *self = Hibernation::AwaitingTurn { period, lost_at: store_ticks };
            }
            Hibernation::AwaitingTurn { period, .. } if !has_lost_store => {
                *self = Hibernation::Hibernating(period);
            }
            _ => {}
        }
    }

    fn end(&mut self) {
        *self = Hibernation::default();
    }

    fn period(&self) -> Option<&Period> {
        match self {
            Hibernation::Awake(_) => None,
            Hibernation::Hibernating(period) | Hibernation::AwaitingTurn { period, .. } => {
                Some(period)
            }
        }
    }

    /// Counts a sweep, and returns whether the replica should repeat its rare checks at this one.
    fn count_sweep(&mut self) -> bool {
        match self {
            Hibernation::Awake(_) => false,
            Hibernation::Hibernating(period) | Hibernation::AwaitingTurn { period, .. } => {
                period.sweeps += 1;
                period.sweeps.is_multiple_of(SWEEPS_PER_CHECK)
            }
        }
    }

    /// Whether the replica is going to hibernate at the end of this round.
    pub(super) fn is_due(&self) -> bool {
        matches!(self, Hibernation::Awake(Idleness { is_due: true, .. }))
    }

    pub(super) fn on_members_changed(&mut self, tick: u64) {
        if let Hibernation::Awake(idleness) = self {
            idleness.members_changed_at = Some(tick);
        }
    }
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
        self.hibernation.period().is_some()
    }

    /// Whether the replica has been awake within the last election timeout, or has served reads since its last report.
    pub fn was_recently_awake(&self) -> bool {
        let timeout = self.store_context.config.election_ticks as u64;
        let now = self.store_context.liveness.ticks();
        self.hibernation.period().is_none_or(|period| now < period.since + timeout)
            || self.reads.flow().keys() > 0
    }

    /// Wakes the replica if it hibernates, and brings its election timer up to date.
    pub fn wake(&mut self) {
        // A candidate may be what wakes a replica that awaits its turn. One more tick makes it ready to vote.
        self.wake_with_overdue_ticks(1);
    }

    /// Wakes the replica because its turn has come. The time for which it has waited counts towards its election.
    pub fn wake_in_turn(&mut self) {
        let waited = match self.hibernation {
            Hibernation::AwaitingTurn { lost_at, .. } => {
                self.store_context.liveness.ticks() - lost_at
            }
            Hibernation::Awake(_) | Hibernation::Hibernating(_) => 0,
        };
        self.wake_with_overdue_ticks(waited);
    }

    /// `overdue_ticks` is how far past its stop the election timer runs, if the replica has been awaiting its turn.
    fn wake_with_overdue_ticks(&mut self, overdue_ticks: u64) {
        let Some(&Period { since, .. }) = self.hibernation.period() else { return };
        if self.is_leader() {
            // Followers get a whole election timeout to respond before raft checks for a quorum.
            self.election_timer().restart();
        } else if self.is_bound() || self.has_lost_its_store() {
            // The leader has sent nothing all that time. The latest tick may still be on its way to this replica.
            let ticks = self.store_context.liveness.ticks() - since;
            self.election_timer().advance_short_of_timeout(ticks.saturating_sub(1));
            if self.awaits_election() && ticks > self.store_context.config.election_ticks as u64 {
                self.election_timer().advance(overdue_ticks);
            }
        } else if self.following.promised_term().is_some() && self.role.follower().is_some() {
            // The epoch has ended, but the leader's store is back. Give the leader time to ask for a new promise.
            self.election_timer().restart();
        }
        self.hibernation.end();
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
        self.role.pre_candidate().is_some() && !self.has_reachable_quorum()
    }

    /// Whether an awake voter still lacks a leader, or a leader still lacks the promise of a reachable member.
    pub fn is_restoring_contact(&self) -> bool {
        if self.is_hibernating() || self.peer.is_learner() {
            return false;
        }
        if !self.is_leader() {
            return !self.is_bound();
        }

        self.other_members().any(|member| {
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

    /// Notifies a hibernating replica that the status of some store has changed. Returns whether it must wake.
    pub fn on_liveness_change(&mut self) -> Option<WakeReason> {
        if !self.is_leader() {
            let has_lost_store = self.has_lost_its_store();
            self.hibernation
                .on_liveness_change(has_lost_store, self.store_context.liveness.ticks());
            return has_lost_store.then_some(WakeReason::Election);
        }

        self.update_absences();
        self.recheck_snapshot_space();
        if !self.has_present_quorum() {
            return Some(WakeReason::Election);
        }
        (!self.are_members_idle()).then_some(WakeReason::CatchUp)
    }

    /// Whether the replica hibernates only because its turn to campaign has not come.
    pub fn awaits_election(&self) -> bool {
        matches!(self.hibernation, Hibernation::AwaitingTurn { .. })
    }

    /// Whether a hibernating follower or candidate has no store to rely on, or that store is silent or has restarted.
    fn has_lost_its_store(&self) -> bool {
        let relies_on = self.hibernation.period().and_then(|period| period.relies_on);
        relies_on.is_none_or(|Reliance { store, incarnation }| {
            let status = self.store_context.liveness.status(store);
            status.supported.is_none() || status.incarnation != incarnation
        })
    }

    /// Called when the periodic sweep finds this replica hibernating. Returns whether it should wake.
    pub fn on_sweep(&mut self, effects: &mut Effects) -> bool {
        let is_check_due = self.hibernation.count_sweep();
        if self.is_leader() {
            self.report_in_hibernation(effects);
            self.measure_if_due(effects);
            self.request_catch_up_limits(is_check_due, effects);
            return self.retry_stalled_members();
        }

        // Store liveness cannot reveal that this replica has been removed.
        planted_bug!(RemovalUnnoticed, return false);
        if self.is_bound() {
            if is_check_due {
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

        // A replica whose election was just postponed may still get one tick.
        let Hibernation::Awake(idleness) = &mut self.hibernation else { return false };
        if std::mem::replace(&mut idleness.last_index, last_index) != last_index {
            idleness.ticks = 0;
        }
        idleness.ticks = if is_idle { idleness.ticks + self.elapsed_ticks } else { 0 };
        idleness.is_due = is_idle && idleness.ticks >= idle_ticks_min;
        idleness.is_due
    }

    /// Hibernates if that is due. Runs last in a round, because a request may have arrived after the tick.
    pub(super) fn try_hibernate(&mut self) {
        let Hibernation::Awake(idleness) = &mut self.hibernation else { return };
        let is_due = std::mem::take(&mut idleness.is_due);
        if !is_due || !self.may_hibernate() || self.raft_group.has_ready() {
            return;
        }

        if self.is_leader() {
            self.hibernate_as_leader();
        } else if let Some(store) = self.dismissed_by().or(self.following.leader_store()) {
            self.hibernate_relying_on(store);
        }
    }

    fn hibernate_as_leader(&mut self) {
        for member in self.other_members().filter(|member| !self.has_whole_log(member)) {
            let id = member.peer_id();
            let is_pending = self.is_stalled(member) && self.is_reported_unhealthy(id);
            assert!(self.is_absent(id) || is_pending, "a member lags unnoticed (invariant 1)");
        }

        if let Some(leader) = self.role.leader_mut() {
            leader.followers.on_hibernate();
        }

        // No tick will notice that a follower has caught up.
        if self.other_members().any(|member| self.may_hibernate_without(member)) {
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
            self.hibernate(Some(Reliance { store, incarnation: status.incarnation }));
        } else {
            self.forget_dismissal();
        }
    }

    fn hibernate(&mut self, relies_on: Option<Reliance>) {
        // No tick will free the cache.
        self.evict_applied_entries();

        // A candidate tries again when it wakes, and needs a new dismissal then.
        self.forget_dismissal();
        self.hibernation.begin(relies_on, self.store_context.liveness.ticks());
    }

    /// The store of the member that has notified this candidate that the region has a live leader.
    fn dismissed_by(&self) -> Option<StoreId> {
        self.role.pre_candidate()?.dismissed_by
    }

    pub(super) fn forget_dismissal(&mut self) {
        if let Some(candidate) = self.role.pre_candidate_mut() {
            candidate.dismissed_by = None;
        }
    }

    fn may_hibernate(&self) -> bool {
        match self.raft_group.raft.state {
            StateRole::Leader => self.is_quiescent() && self.is_group_quiescent(),
            StateRole::Follower => {
                // A follower with uncommitted entries needs a leader check, unless its leader knows that it lags.
                self.apply.applied_index() == self.raft_group.raft.raft_log.committed
                    && self.needs_no_ticks()
                    && !self.needs_leader_check()
                    && self.is_bound()
            }
            StateRole::PreCandidate => self.dismissed_by().is_some() && self.needs_no_ticks(),
            StateRole::Candidate => false,
        }
    }

    /// Whether the whole log is committed and applied, and nothing is in flight.
    fn is_quiescent(&self) -> bool {
        self.apply.applied_index() == self.raft_group.raft.raft_log.last_index()
            && self.needs_no_ticks()
    }

    /// Whether nothing is in flight, or waits for a timeout.
    fn needs_no_ticks(&self) -> bool {
        self.is_active()
            && self.is_initialised()
            && self.is_idle()
            && !self.is_frozen()
            && !self.has_deferred_transfer()
            && self.proposals.is_empty()
            && !self.has_pending_reads()
    }

    /// Whether a quiescent leader has nothing to do for its region.
    fn is_group_quiescent(&self) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        !self.needs_responses_from_all()
            && !self.is_changing_members()
            // A snapshot that a stalled member keeps refusing waits for the next sweep.
            && (!self.raft_group.store().outgoing.is_pending()
                || self.other_members().any(|member| self.is_stalled(member)))
            // Only ticks release the credit of entries that an absent member never acknowledges.
            && leader.catch_up.is_empty()
            && !self.awaits_catch_up_credit()
            // Stay awake to notify the scheduler that a follower has recovered or stalled, and to compact the log.
            && self.other_members().all(|member| self.is_report_current_for(member))
            && self.due_compaction().is_none()
            && self.are_members_idle()
    }

    fn is_reported_unhealthy(&self, member: PeerId) -> bool {
        self.role.leader().is_some_and(|leader| leader.reports.unhealthy().contains(&member))
    }

    /// Whether the last report about a member stays true during hibernation.
    fn is_report_current_for(&self, member: &metapb::Peer) -> bool {
        if self.is_reported_unhealthy(member.peer_id()) {
            self.may_hibernate_without(member)
        } else {
            !self.is_stalled(member)
        }
    }

    fn is_changing_members(&self) -> bool {
        let wait = TIMEOUTS_AFTER_CHANGE * self.store_context.config.election_ticks as u64;
        let is_recent = matches!(
            self.hibernation,
            Hibernation::Awake(Idleness { members_changed_at: Some(tick), .. }) if self.ticks < tick + wait
        );
        self.region().peers.iter().any(|member| match member.role() {
            PeerRole::Voter => false,
            PeerRole::Learner => is_recent,
            PeerRole::IncomingVoter | PeerRole::DemotingVoter => true,
        })
    }

    fn are_members_idle(&self) -> bool {
        let mut members = self.other_members();
        members.all(|member| self.may_hibernate_without(member) || self.is_member_idle(member))
    }

    /// Whether a member has the whole log, and expects no heartbeats.
    pub(super) fn is_member_idle(&self, member: &metapb::Peer) -> bool {
        let status = || self.store_context.liveness.status(member.store());
        self.has_whole_log(member)
            && !self.is_follower_paused(member.id)
            && self.has_promised(member.peer_id(), &status())
    }

    fn has_whole_log(&self, member: &metapb::Peer) -> bool {
        let raft = &self.raft_group.raft;
        raft.prs()
            .get(member.id)
            .is_some_and(|progress| progress.matched == raft.raft_log.last_index())
    }
}
