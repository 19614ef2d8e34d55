//! What a replica knows only while it has a certain role in raft.
//!
//! A change of role drops the old role's state as a whole, so nothing has to be reset field by field, and code for one
//! role cannot read what another has left behind.
//!
//! **Invariants.**
//!
//! 1. The role follows raft's before anything is sent, so a deposed leader serves no lease read after that.
//! 2. A follower that is bound by its promise does not campaign.
//!
//! Asserted in `assert_role_is_current` and `handle_role_change`.

use raft::StateRole;
use raft::eraftpb::Message;
use skerry_base::time::MonotonicTime;
use skerry_proto::types::StoreId;
use slog::info;

use super::Peer;
use super::absent::Absences;
use super::catch_up::CatchUpBatches;
use super::followers::Followers;
use super::full_disk::FullDisks;
use super::lease::LeaderLease;
use super::promise::LeaderCheck;
use super::read::FollowerReads;
use super::report::Reports;
use crate::message::effects::Effects;
use crate::planted::planted_bug;
use crate::shared::store_context::StoreCounters;

/// A replica's role in one term. Only [`Peer::handle_role_change`] replaces it.
pub(super) struct Role {
    term: u64,
    state: State,
}

enum State {
    Follower(Follower),
    PreCandidate(PreCandidate),
    Candidate,
    Leader(Box<Leader>),
}

/// The state of a follower. It lasts from one term to the next, as the follower's promise does.
#[derive(Default)]
pub(super) struct Follower {
    pub(super) leader_check: LeaderCheck,
    /// A leader transfer that waits until this replica is idle. It is dropped when the term changes.
    pub(super) deferred_transfer: Option<Box<DeferredTransfer>>,
    /// The applied index at which this copy of the region was last measured for a leader that has paused it.
    pub(super) measured_index: u64,
}

/// A `MsgTimeoutNow` that raft has not seen yet.
pub(super) struct DeferredTransfer {
    pub(super) message: Message,
    /// The tick at which it arrived.
    pub(super) received_at: u64,
}

/// The state of a replica that asks for pre-votes.
#[derive(Default)]
pub(super) struct PreCandidate {
    /// The store of the member that has said that the leader is alive.
    pub(super) dismissed_by: Option<StoreId>,
}

/// The state of a leader, for one term.
#[derive(Default)]
pub(super) struct Leader {
    /// The tick at which it was elected.
    pub(super) since: u64,
    /// The tick of its last attempt to transfer leadership, or else of its election.
    pub(super) transfer_started_at: u64,
    /// Whether it has tried to transfer its leadership because its store is evicted.
    pub(super) has_tried_to_leave: bool,
    /// The applied index when the store last checked the size of this log.
    pub(super) kept_log_checked_index: u64,
    pub(super) lease: LeaderLease,
    pub(super) follower_reads: FollowerReads,
    pub(super) followers: Followers,
    pub(super) absences: Absences,
    pub(super) catch_up: CatchUpBatches,
    pub(super) full_disks: FullDisks,
    pub(super) reports: Reports,
}

impl Leader {
    /// `first_index` is that of the empty entry with which the term begins.
    fn new(first_index: u64, tick: u64, now: MonotonicTime) -> Leader {
        Leader {
            since: tick,
            transfer_started_at: tick,
            has_tried_to_leave: false,
            full_disks: FullDisks::new(first_index),
            reports: Reports::new(now),
            ..Leader::default()
        }
    }
}

impl Role {
    /// Every replica starts as a follower.
    pub(super) fn new(term: u64) -> Role {
        Role { term, state: State::Follower(Follower::default()) }
    }

    pub(super) fn leader(&self) -> Option<&Leader> {
        if let State::Leader(leader) = &self.state { Some(leader) } else { None }
    }

    pub(super) fn leader_mut(&mut self) -> Option<&mut Leader> {
        if let State::Leader(leader) = &mut self.state { Some(leader) } else { None }
    }

    pub(super) fn follower(&self) -> Option<&Follower> {
        if let State::Follower(follower) = &self.state { Some(follower) } else { None }
    }

    pub(super) fn follower_mut(&mut self) -> Option<&mut Follower> {
        if let State::Follower(follower) = &mut self.state { Some(follower) } else { None }
    }

    pub(super) fn pre_candidate(&self) -> Option<&PreCandidate> {
        if let State::PreCandidate(candidate) = &self.state { Some(candidate) } else { None }
    }

    pub(super) fn pre_candidate_mut(&mut self) -> Option<&mut PreCandidate> {
        if let State::PreCandidate(candidate) = &mut self.state { Some(candidate) } else { None }
    }

    fn raft_state(&self) -> StateRole {
        match self.state {
            State::Follower(_) => StateRole::Follower,
            State::PreCandidate(_) => StateRole::PreCandidate,
            State::Candidate => StateRole::Candidate,
            State::Leader(_) => StateRole::Leader,
        }
    }
}

impl Peer {
    fn is_role_current(&self) -> bool {
        let raft = &self.raft_group.raft;
        self.role.raft_state() == raft.state && self.role.term == raft.term
    }

    pub(super) fn assert_role_is_current(&self) {
        assert!(self.is_role_current(), "a role change of {} went unnoticed", self.region());
    }

    /// Adopts raft's role and term. Must follow every call in which raft may have changed them.
    pub(super) fn handle_role_change(&mut self, effects: &mut Effects) {
        if self.is_role_current() {
            return;
        }

        let has_campaigned =
            self.role.follower().is_some() && self.raft_group.raft.state != StateRole::Follower;
        assert!(!has_campaigned || !self.is_bound(), "a bound follower has campaigned");
        assert!(
            self.following.promised_term() <= Some(self.role.term),
            "a promise is for a future term"
        );

        // Lease reads on other threads must stop before any follower is released.
        self.drop_delegate();
        self.locks.on_role_change();
        self.forget_snapshot_space();

        let role = Role { term: self.raft_group.raft.term, state: self.next_state() };
        let former = std::mem::replace(&mut self.role, role);
        if let State::Leader(leader) = &former.state {
            self.release_followers(former.term, &leader.lease, effects);
            self.store_context.lag_tracker.remove(self.region_id());
            info!(self.store_context.logger, "lost leadership of {}", self.region_id(); "term" => self.role.term);
        }

        self.refuse_unproposed_writes();
        self.reset_reads_on_role_change();
        self.stop_catch_up();
        planted_bug!(AnswersAtStepDown if !self.is_leader(), super::planted::refuse_proposals(self));

        if self.is_leader() {
            self.start_leading(effects);
        }
    }

    /// Returns the state with which the replica begins the role that raft has now.
    fn next_state(&mut self) -> State {
        match self.raft_group.raft.state {
            StateRole::Follower => {
                let former = self.role.follower_mut().map(std::mem::take).unwrap_or_default();
                State::Follower(Follower { deferred_transfer: None, ..former })
            }
            StateRole::PreCandidate => State::PreCandidate(PreCandidate::default()),
            StateRole::Candidate => State::Candidate,
            StateRole::Leader => {
                let first_index = self.raft_group.raft.raft_log.last_index();
                let now = self.store_context.clock.monotonic();
                State::Leader(Box::new(Leader::new(first_index, self.ticks, now)))
            }
        }
    }

    fn start_leading(&mut self, effects: &mut Effects) {
        StoreCounters::add(&self.store_context.counters.elections_won, 1);
        info!(self.store_context.logger, "became leader of {}", self.region_id(); "term" => self.role.term);

        // Followers do not hear from each other, so their silence so far means nothing.
        self.contacts.assume_members_alive(self.raft_group.store().region(), self.ticks);

        // Any entry of an earlier term may be a region change, so allow none until all of them are applied.
        self.proposals.on_change_proposed(self.raft_group.raft.raft_log.last_index());

        // The previous leader may have left a split undone, and its estimate of the size is lost.
        self.check_split_if_large(effects);
        self.measure_if_unknown(effects);

        // The reads so far were follower reads, which do not belong in a leader's report.
        self.flush_follower_reads();
        self.report(effects);
    }
}
