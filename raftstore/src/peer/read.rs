//! Reads that confirm leadership with a quorum (ReadIndex).
//!
//! 1. Reads wait in `queued` until the end of the worker's round. They wait longer while raft would drop them: on a
//!    leader that has committed nothing in its term, and on a follower that knows no leader.
//! 2. The waiting reads then form one read round, which is given to raft with a unique context.
//! 3. Raft returns an index once a majority has acknowledged heartbeats sent after that, or at once if the leader
//!    has a lease.
//! 4. When that index is applied, all reads of the round are served from one view.
//!
//! A follower forwards its round to the leader, which handles it the same way.
//!
//! A round with transactional reads appends their highest timestamp to its context. The leader passes the timestamp to
//! [`crate::message::external::ReadGuard`], and holds the round back while a write that may commit below it is in
//! flight. Once that write is applied, raft's read index covers it.
//!
//! **Invariants.**
//!
//! 1. A read never joins a round that has started, and a timed-out round is retried with a new context. Raft counts
//!    acknowledgements by context, so a reused context could be confirmed by a response to its first use.
//! 2. Raft may silently drop a round, so every read has a timeout.
//! 3. The leader raises its read floor (the index that it must apply before it serves a lease read) before it responds
//!    to a follower's read. For as long as the follower may serve that read, it also raises the floor before sending
//!    any message that lets followers apply more. The follower never serves a read from a view taken more than
//!    [`ROUND_AGE_MAX`] after it asked.
//!
//! Checked by `read_index_contexts_are_unique_even_across_restarts`,
//! `a_lost_read_index_request_is_retried_and_an_unanswered_one_times_out`,
//! `a_lease_read_is_never_older_than_an_earlier_follower_read` and
//! `a_follower_that_can_serve_a_read_only_much_later_asks_again`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;
use raft::{INVALID_ID, RawNode, ReadOnlyOption, ReadState, StateRole};
use skerry_base::time::MonotonicTime;
use skerry_proto::raft_serverpb::ExtraMessageType;
use skerry_proto::types::Term;

use super::peer_storage::PeerStorage;
use super::{Peer, check_context, epoch_not_match};
use crate::engine::View;
use crate::message::effects::Effects;
use crate::message::reply::{Refusal, Reply};
use crate::message::{Consistency, RegionView, RequestContext};
use crate::planted::planted_bug;
use crate::region::size::FlowCounter;

/// Bytes of a round's context without a timestamp.
const CONTEXT_BYTES: usize = 32;

/// How long after its start a round may be served. Not configurable, because all replicas must agree on it.
const ROUND_AGE_MAX: Duration = Duration::from_secs(5);
/// How much longer than [`ROUND_AGE_MAX`] a leader maintains its read floor, in case a follower's clock is slow.
const CLOCK_DRIFT_MARGIN: Duration = Duration::from_secs(1);

/// The most follower rounds that a leader holds back. Any more are dropped, and the followers retry them.
const DEFERRED_MAX: usize = 1_024;

/// How many entries a follower may lack before `refuses_reads_when_lagging` applies. Catching up can take minutes.
const FOLLOWER_LAG_MAX: u64 = 16;

/// A read that waits for a read index, or for that index to be applied.
#[derive(Debug)]
struct PendingRead {
    context: RequestContext,
    consistency: Consistency,
    reply: Reply<RegionView>,
    /// How many ticks the read has waited, over all its rounds.
    ticks: u64,
}

/// Reads that share one ReadIndex request.
#[derive(Debug)]
struct ReadIndexRound {
    /// The unique id that raft returns with the read index.
    context: Vec<u8>,
    sent_at: MonotonicTime,
    /// Ticks since the round started.
    ticks: usize,
    /// The read index, once a quorum has confirmed it.
    index: Option<u64>,
    reads: Vec<PendingRead>,
}

/// A replica's pending reads.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The reads that will form the next round.
    queued: Vec<PendingRead>,
    rounds: VecDeque<ReadIndexRound>,
    /// Rounds started so far. Makes each context unique.
    rounds_started: u64,
    /// The tick at which a read last made this replica look for its leader.
    searched_at: Option<u64>,
    /// The data read since the last report. Shared with reader threads.
    flow: Arc<FlowCounter>,
}

/// What a leader must remember about the reads of its followers.
#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    /// The highest index that a follower may be serving reads from, or that of a committed split.
    floor: u64,
    /// When a follower read was last granted in this term.
    granted_at: Option<MonotonicTime>,
    /// Follower rounds that wait for the read guard, or for the first commit of this term.
    deferred: Vec<Message>,
}

impl FollowerReads {
    /// The index that the leader must have applied before it serves a lease read.
    pub(super) fn floor(&self) -> u64 {
        self.floor
    }
}

impl Reads {
    pub(super) fn flow(&self) -> &Arc<FlowCounter> {
        &self.flow
    }

    fn take_all(&mut self) -> Vec<PendingRead> {
        let rounds = self.rounds.drain(..).flat_map(|round| round.reads);
        let mut reads: Vec<PendingRead> = rounds.collect();
        reads.append(&mut self.queued);
        reads
    }
}

impl Peer {
    /// Serves a read at once if the lease allows it; otherwise it joins the next round.
    pub(super) fn read(
        &mut self,
        context: &RequestContext,
        consistency: Consistency,
        reply: Reply<RegionView>,
    ) {
        if let Err(refusal) = self.check_read(context, consistency) {
            return reply.refuse(refusal);
        }

        // Read the applied index before taking the view. An apply worker may raise it, and the view must include it.
        let applied = self.delegate().map_or(0, |delegate| delegate.applied());
        let view = self.store_context.engine.view();
        let now = self.store_context.clock.monotonic();
        if timestamp_of(consistency).is_none() && self.has_lease(now, applied) {
            return reply.done(self.region_view(view));
        }

        let read = PendingRead { context: *context, consistency, reply, ticks: 0 };
        self.reads.queued.push(read);
    }

    fn region_view(&self, data: Arc<dyn View>) -> RegionView {
        RegionView {
            data,
            region: self.region().clone(),
            term: Term::new(self.raft_group.raft.term),
            reads: self.reads.flow.clone(),
            pessimistic_locks: self.locks.table().cloned(),
        }
    }

    /// Whether any read waits for a read index, or for that index to be applied.
    pub fn has_pending_reads(&self) -> bool {
        !self.reads.queued.is_empty()
            || !self.reads.rounds.is_empty()
            || self.role.leader().is_some_and(|leader| !leader.follower_reads.deferred.is_empty())
    }

    /// Asks an unknown leader for a heartbeat while reads wait. After a restart, it may not come by itself for seconds.
    pub(super) fn search_leader_for_reads(&mut self, effects: &mut Effects) {
        if self.raft_group.raft.leader_id != INVALID_ID || !self.has_pending_reads() {
            return;
        }
        let interval = self.store_context.config.heartbeat_ticks as u64;
        if self.reads.searched_at.is_some_and(|tick| self.ticks < tick + interval) {
            return;
        }

        self.reads.searched_at = Some(self.ticks);
        for member in self.other_members() {
            self.send_extra(*member, ExtraMessageType::MsgRegionWakeUp, effects);
        }
    }

    /// Checks that this replica may serve a read. Runs when the read arrives, and again when its round completes.
    fn check_read(
        &self,
        context: &RequestContext,
        consistency: Consistency,
    ) -> Result<(), Refusal> {
        check_context(self, context)?;
        if consistency == Consistency::Leader && !self.is_leader() {
            return Err(self.not_leader());
        }
        if self.may_be_paused() {
            // The read could wait for entries that do not come.
            return Err(self.not_leader());
        }
        if !self.is_initialised() || self.installing.is_some() {
            return Err(Refusal::RegionNotFound(self.region_id()));
        }
        if !self.may_serve_reads() {
            return Err(self.frozen_refusal());
        }
        if context.epoch.version == self.region().epoch().version {
            Ok(())
        } else {
            Err(epoch_not_match(self.region()))
        }
    }

    /// Starts a round with all reads in `queued`.
    pub(super) fn begin_read_round(&mut self) {
        if self.reads.queued.is_empty() || self.is_splitting() || !self.can_request_read_index() {
            return;
        }

        // The context must be unique across replicas, restarts and rounds (invariant 1).
        self.reads.rounds_started += 1;
        planted_bug!(ReusedReadContext, self.reads.rounds_started -= 1);
        let parts = [
            self.peer.id,
            self.store_context.incarnation,
            self.serial.0,
            self.reads.rounds_started,
        ];
        let reads = self.reads.queued.iter();
        let timestamp = reads.filter_map(|read| timestamp_of(read.consistency)).max();
        let parts = parts.into_iter().chain(timestamp);
        let context: Vec<u8> = parts.flat_map(u64::to_be_bytes).collect();

        let round = ReadIndexRound {
            context: context.clone(),
            sent_at: self.store_context.clock.monotonic(),
            ticks: 0,
            index: None,
            reads: std::mem::take(&mut self.reads.queued),
        };
        self.reads.rounds.push_back(round);
        self.request_read_index(|raft_group| raft_group.read_index(context));
    }

    /// Runs `request`, and lets raft answer it without a round of heartbeats if the lease is valid now.
    fn request_read_index(&mut self, request: impl FnOnce(&mut RawNode<PeerStorage>)) {
        if self.lease_expiry() > Some(self.store_context.clock.monotonic()) {
            self.raft_group.raft.read_only.option = ReadOnlyOption::LeaseBased;
        }
        request(&mut self.raft_group);
        self.raft_group.raft.read_only.option = ReadOnlyOption::Safe;
    }

    /// Whether raft would process a ReadIndex request rather than drop it.
    fn can_request_read_index(&self) -> bool {
        let raft = &self.raft_group.raft;
        match raft.state {
            StateRole::Leader => raft.commit_to_current_term(),
            _ => raft.leader_id != INVALID_ID,
        }
    }

    /// Handles a follower's ReadIndex request. Holds it back while it could miss a commit below its timestamp.
    pub(super) fn step_read_index(&mut self, message: Message) {
        let timestamp = message.entries.first().and_then(|entry| context_timestamp(&entry.data));
        let is_prepared = if !self.is_leader() {
            // Raft forwards the request to the leader.
            true
        } else if !self.can_request_read_index() {
            false
        } else if let Some(timestamp) = timestamp {
            let guard = self.store_context.read_guard.get();
            guard.is_some_and(|guard| guard.prepare(self.region(), timestamp))
        } else {
            // A round without transactional reads needs no guard.
            true
        };

        if is_prepared {
            // If raft rejects the request, the follower retries.
            self.request_read_index(|raft_group| drop(raft_group.step(message)));
        } else if let Some(leader) = self.role.leader_mut()
            && leader.follower_reads.deferred.len() < DEFERRED_MAX
        {
            leader.follower_reads.deferred.push(message);
        }
    }

    /// Retries the held-back requests. Called after an apply and on every tick.
    pub(super) fn retry_deferred_reads(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        for message in std::mem::take(&mut leader.follower_reads.deferred) {
            self.step_read_index(message);
        }
    }

    /// Records the read indexes that raft has confirmed.
    pub(super) fn on_read_states(&mut self, states: Vec<ReadState>) {
        let refuses_when_lagging = !self.is_leader() && self.policy().refuses_reads_when_lagging;
        for state in states {
            let rounds = &mut self.reads.rounds;
            let round = rounds.iter_mut().find(|round| round.context == state.request_ctx);
            let Some(round) = round else { continue };

            if refuses_when_lagging && state.index > self.apply.applied_index() + FOLLOWER_LAG_MAX {
                for read in std::mem::take(&mut round.reads) {
                    read.reply.refuse(Refusal::Busy("this replica is catching up"));
                }
                rounds.retain(|round| !round.reads.is_empty());
                continue;
            }

            round.index = Some(state.index);
        }
        self.serve_reads();
    }

    /// Serves the rounds whose read index is applied.
    pub(super) fn serve_reads(&mut self) {
        let applied = self.apply.applied_index();
        let is_ready = |round: &ReadIndexRound| round.index.is_some_and(|index| index <= applied);
        if self.installing.is_some() || !self.reads.rounds.iter().any(is_ready) {
            return;
        }

        let rounds = std::mem::take(&mut self.reads.rounds);
        let view = self.store_context.engine.view();

        // Read the clock after taking the view: the leader's read floor no longer covers late rounds (invariant 3).
        let now = self.store_context.clock.monotonic();
        let is_late = |round: &ReadIndexRound| now.saturating_sub(round.sent_at) > ROUND_AGE_MAX;
        let (late, rounds): (VecDeque<_>, VecDeque<_>) = rounds.into_iter().partition(is_late);
        let (ready, waiting): (VecDeque<_>, VecDeque<_>) = rounds.into_iter().partition(is_ready);
        self.reads.rounds = waiting;
        self.reads.queued.extend(late.into_iter().flat_map(|round| round.reads));

        for read in ready.into_iter().flat_map(|round| round.reads) {
            match self.check_read(&read.context, read.consistency) {
                Ok(()) => read.reply.done(self.region_view(view.clone())),
                Err(refusal) => read.reply.refuse(refusal),
            }
        }
    }

    /// Keeps the read floor at the commit index while a follower may still serve a granted read. The follower serves
    /// whatever it has applied by then, including entries committed after the grant. A new leader needs no floor: it
    /// applies all of these before it has a lease.
    pub(super) fn update_read_floor(&mut self) {
        let Some(leader) = self.role.leader() else { return };
        let granted_at = leader.follower_reads.granted_at;

        // Followers that learn of a split's commit may elect leaders for parts of the range.
        let is_splitting = self.is_splitting();
        planted_bug!(LeaseSurvivesSplit, let is_splitting = false);
        if is_splitting {
            self.raise_read_floor(self.proposals.split_index());
        }

        if self.policy().publishes_replicas {
            // Followers expose applied entries to watches without requesting a read index.
            return self.raise_read_floor(self.raft_group.raft.raft_log.committed);
        }
        let Some(granted_at) = granted_at else { return };

        let since_grant = self.store_context.clock.monotonic().saturating_sub(granted_at);
        if since_grant <= ROUND_AGE_MAX + CLOCK_DRIFT_MARGIN {
            self.raise_read_floor(self.raft_group.raft.raft_log.committed);
        }
    }

    /// Called just before a read index is sent to a follower.
    pub(super) fn grant_follower_read(&mut self) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.follower_reads.granted_at = Some(self.store_context.clock.monotonic());
        self.raise_read_floor(self.raft_group.raft.raft_log.committed);
    }

    /// Blocks lease reads until `index` is applied, because a follower may already have served it.
    fn raise_read_floor(&mut self, index: u64) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.follower_reads.floor = leader.follower_reads.floor.max(index);
        if let Some(delegate) = self.delegate() {
            delegate.raise_read_floor(index);
        }
    }

    /// Retries unconfirmed rounds, and refuses reads that have waited too long.
    pub(super) fn tick_reads(&mut self) {
        self.retry_deferred_reads();
        let config = &self.store_context.config;
        let round_timeout = config.election_ticks;
        let read_timeout = config.read_wait_ticks;

        // Raft may have dropped an unconfirmed round. Its reads join the next one, which has a new context.
        for mut round in std::mem::take(&mut self.reads.rounds) {
            round.ticks += 1;
            if round.index.is_none() && round.ticks >= round_timeout {
                self.reads.queued.extend(round.reads);
            } else {
                self.reads.rounds.push_back(round);
            }
        }

        let in_rounds = self.reads.rounds.iter_mut().flat_map(|round| round.reads.iter_mut());
        for read in in_rounds.chain(self.reads.queued.iter_mut()) {
            read.ticks += 1;
        }

        let is_late = |read: &mut PendingRead| read.ticks > read_timeout;
        let mut late: Vec<PendingRead> = self.reads.queued.extract_if(.., is_late).collect();
        for round in &mut self.reads.rounds {
            late.extend(round.reads.extract_if(.., is_late));
        }
        for read in late {
            read.reply.refuse(Refusal::Busy("the other replicas are not responding"));
        }
    }

    /// After a change of role or term, refuses leader reads and retries replica reads.
    pub(super) fn reset_reads_on_role_change(&mut self) {
        for read in self.reads.take_all() {
            match read.consistency {
                Consistency::Replica | Consistency::ReplicaAt(_) => self.reads.queued.push(read),
                Consistency::Leader => read.reply.refuse(self.not_leader()),
            }
        }
    }

    /// Refuses all pending reads because the replica is stopping.
    pub(super) fn refuse_pending_reads(&mut self) {
        let refusal = Refusal::RegionNotFound(self.region_id());
        for read in self.reads.take_all() {
            read.reply.refuse(refusal.clone());
        }
    }
}

fn timestamp_of(consistency: Consistency) -> Option<u64> {
    match consistency {
        Consistency::ReplicaAt(timestamp) => Some(timestamp),
        Consistency::Leader | Consistency::Replica => None,
    }
}

/// Returns the timestamp appended to a round's context, if any.
fn context_timestamp(context: &[u8]) -> Option<u64> {
    let timestamp = context.get(CONTEXT_BYTES..)?;
    Some(u64::from_be_bytes(timestamp.try_into().ok()?))
}
