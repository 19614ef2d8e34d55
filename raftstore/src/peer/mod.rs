//! One replica of one region: a raft state machine, plus the store's logic around it.
//!
//! Only the raft worker that owns a replica calls it. A call changes the replica's state and adds to the [`Effects`],
//! which are carried out afterwards. The path of a write:
//!
//! 1. `propose` checks the command's term and epoch, and batches the writes of one round into one entry.
//! 2. `ready` turns raft's output into effects: a leader's appends are sent at once, entries go to the log writer,
//!    which acknowledges them once they are durable, and committed entries go to the apply worker.
//! 3. [`Peer::on_persisted`] runs after the log writer is done. It notifies raft and sends any held messages.
//! 4. [`Peer::applied`] runs after the apply worker has replied to the clients. It adopts any region changes.
//!
//! [`Peer`] consists of parts with private fields, each defined in the file that has its rules. What only a leader, a
//! follower or a candidate knows is in `role`, and is dropped when the role changes.
//!
//! Lagging followers catch up in bounded batches (`catch_up`). An overloaded disk delays neither heartbeats nor votes
//! (`urgent`). A follower on a full disk lags until it has space (`full_disk`, `snapshot_space`).
//!
//! Followers promise not to vote (`promise`), which gives the leader its lease (`lease`) and saves most heartbeats
//! (`followers`). Reads that the lease does not cover take a round of heartbeats (`read`). Idle replicas hibernate
//! (`hibernate`), also without members that are down (`absent`) or take no entries (`stalled`). Both hold back
//! elections (`election_timer`). Between two writes, ticks are rare (`steady`).
//!
//! Regions are divided (`split`), joined (`merge`) and moved (`membership`). Some have special rules (`policy`).
//! Before a planned move, a leader writes out the locks in its memory (`pessimistic_locks`).
//!
//! **Invariants.**
//!
//! 1. Votes and acknowledgements are sent only after the state they promise is durable.
//! 2. A command gets exactly one reply: a refusal here, a result from the apply worker, or *unknown* if the replica is
//!    destroyed or lost leadership long ago.
//! 3. After a replica has applied its own removal, its raft state machine is not touched again.
//!
//! Checked by `raft_seeds_hold` and `a_proposal_has_an_unknown_outcome_if_its_replica_is_removed_or_its_store_stops`.
//!
//! A replica knows nothing of workers, queues, threads or files.

use std::sync::Arc;

use raft::eraftpb::HardState;
use raft::{RawNode, StateRole};
use skerry_base::time::MonotonicTime;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId, Term};
use skerry_proto::{mergepb, metapb};
use slog::debug;

use self::apply_progress::ApplyProgress;
use self::cache::EntryCache;
use self::contacts::Contacts;
use self::destroy::Lifecycle;
use self::hibernate::Hibernation;
use self::lease::UnconfirmedRelease;
use self::log::ReplicaLog;
use self::log_gc::LogRetention;
use self::measure::RegionSize;
use self::merge::MergeState;
use self::peer_storage::PeerStorage;
use self::pessimistic_locks::LockState;
use self::policy::Published;
use self::promise::Following;
use self::propose::Proposals;
use self::read::Reads;
use self::ready::Unpersisted;
use self::role::Role;
use self::snapshot::InstallingSnapshot;
use crate::message::effects::Effects;
use crate::message::reply::Refusal;
use crate::message::{
    Applier, ApplyMessage, ApplyResult, BackgroundTask, Command, CommandKind, NewPeer, PeerOrigin,
    PeerSerial, RegionChange, RequestContext,
};
use crate::region::state::{StoredApplyState, conf_state};
use crate::shared::store_context::StoreContext;
use crate::{Error, Result};

mod absent;
mod apply_progress;
mod cache;
mod catch_up;
mod contacts;
mod destroy;
mod election_timer;
mod followers;
mod full_disk;
mod hibernate;
mod leader_transfer;
mod lease;
mod log;
mod log_gc;
mod log_size;
mod measure;
mod membership;
mod merge;
mod peer_storage;
mod pessimistic_locks;
mod planted;
mod policy;
mod promise;
mod propose;
mod read;
mod ready;
mod replace;
mod report;
mod role;
mod snapshot;
mod snapshot_space;
mod split;
mod stalled;
mod steady;
mod step;
mod urgent;

pub use self::hibernate::WakeReason;
pub use self::lease::release_for;
pub use self::log_gc::KeptLog;
pub use self::step::tombstone_for;

/// The most bytes of uncommitted entries a leader may have. Beyond that, raft refuses proposals.
const UNCOMMITTED_BYTES_MAX: u64 = 256 << 20;

/// One replica of one region.
pub struct Peer {
    store_context: StoreContext,
    /// Distinguishes this instance from earlier replicas of the region on this store.
    serial: PeerSerial,
    peer: metapb::Peer,
    raft_group: RawNode<PeerStorage>,
    /// The ticks since the replica started. They pause while it hibernates.
    ticks: u64,
    /// How many of them the latest call of [`Peer::tick`] has added.
    elapsed_ticks: u64,
    lifecycle: Lifecycle,

    // Leadership.
    role: Role,
    following: Following,
    /// A former leader's release of its followers, until it learns of a new leader.
    unconfirmed_release: Option<UnconfirmedRelease>,
    hibernation: Hibernation,
    contacts: Contacts,

    // Requests, and entries on their way to the disk and to the data engine.
    proposals: Proposals,
    reads: Reads,
    locks: LockState,
    unpersisted: Unpersisted,
    apply: ApplyProgress,
    log_retention: LogRetention,
    /// An accepted snapshot that is not in the data engine yet.
    installing: Option<InstallingSnapshot>,

    // The region.
    size: RegionSize,
    merge: MergeState,
    published: Published,
}

/// A replica's state, for invariant checks, status pages and tests.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerStatus {
    /// The region as of the applied index; only its id if the replica is not initialised.
    pub region: Arc<metapb::Region>,
    pub peer: metapb::Peer,
    pub term: u64,
    /// The peer that the replica voted for in this term, or 0.
    pub vote: u64,
    pub is_leader: bool,
    /// The leader's peer id, or 0 if unknown.
    pub leader: u64,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The index of the last truncated entry.
    pub truncated: u64,
    /// The index of the last entry, durable or not.
    pub last_index: u64,
    /// Whether a snapshot is being installed.
    pub is_installing: bool,
    /// Whether the replica is being destroyed. Its region may then have the epoch of the removal but the earlier peers.
    pub is_destroying: bool,
    /// When the leader lease expires, on the store's monotonic clock.
    pub lease: Option<MonotonicTime>,
    pub is_hibernating: bool,
    /// The members that this leader has not heard from since their store went silent.
    pub absent: Vec<PeerId>,
    /// The members that have acknowledged none of the entries that they lack for an election timeout.
    pub overdue: Vec<PeerId>,
    /// The merge step that is stored with the region.
    pub merge: Option<mergepb::Step>,
}

impl Peer {
    /// Creates a replica. `applied` is its apply state in the data engine. `split_hard_state` is the hard state of a
    /// replica just created by a split, which is still being written.
    pub(crate) fn new(
        store_context: &StoreContext,
        serial: PeerSerial,
        new: &NewPeer,
        applied: StoredApplyState,
        split_hard_state: Option<HardState>,
        effects: &mut Effects,
    ) -> Result<Peer> {
        let engine = store_context.log.clone();
        let cache = EntryCache::new(&store_context.counters);
        let region_id = new.region.region_id();
        let log = ReplicaLog::open(region_id, engine, &applied.state, split_hard_state, cache)?;
        let storage = PeerStorage::new(new.region.clone(), log, store_context.credits.clone());
        let config = raft_config(store_context, new.peer.id, applied.state.applied_index);
        let fields = slog::o!("region" => new.region.id, "peer" => new.peer.id);
        let raft_group = RawNode::new(&config, storage, &store_context.raft_logger.new(fields))
            .map_err(|error| Error::Config(format!("raft: {error}")))?;

        let mut peer = Peer {
            store_context: store_context.clone(),
            serial,
            peer: new.peer,
            ticks: 0,
            elapsed_ticks: 0,
            lifecycle: Lifecycle::default(),
            role: Role::new(raft_group.raft.term),
            following: Following::default(),
            unconfirmed_release: None,
            hibernation: Hibernation::default(),
            contacts: Contacts::default(),
            proposals: Proposals::default(),
            reads: Reads::default(),
            locks: LockState::default(),
            unpersisted: Unpersisted::default(),
            apply: ApplyProgress::new(applied.state, applied.term),
            log_retention: LogRetention::default(),
            installing: None,
            size: RegionSize::new(new.origin.size_estimate()),
            merge: MergeState::default(),
            published: Published::default(),
            raft_group,
        };

        peer.seed_election_timeout();
        peer.set_merge(new.merge.clone());
        peer.register_applier(effects);
        Ok(peer)
    }

    /// The region as of the applied index.
    pub fn region(&self) -> &Arc<metapb::Region> {
        self.raft_group.store().region()
    }

    pub fn region_id(&self) -> RegionId {
        self.region().region_id()
    }

    pub fn serial(&self) -> PeerSerial {
        self.serial
    }

    /// Whether the region's range and peers are known.
    pub fn is_initialised(&self) -> bool {
        self.raft_group.store().is_initialised()
    }

    /// The hard state, for a successor that must not vote again.
    pub fn hard_state(&self) -> HardState {
        self.raft_group.raft.hard_state()
    }

    pub fn status(&self) -> PeerStatus {
        let raft = &self.raft_group.raft;
        let members = self.other_members().map(metapb::Peer::peer_id);
        PeerStatus {
            region: self.region().clone(),
            peer: self.peer,
            term: raft.term,
            vote: raft.vote,
            is_leader: raft.state == StateRole::Leader,
            leader: raft.leader_id,
            commit: raft.raft_log.committed,
            applied: self.apply.applied_index(),
            truncated: self.raft_group.store().log.truncated().index,
            last_index: raft.raft_log.last_index(),
            is_installing: self.installing.is_some(),
            is_destroying: self.is_destroying(),
            lease: self.lease_expiry(),
            is_hibernating: self.is_hibernating(),
            absent: self.absent_members().collect(),
            overdue: members.filter(|id| self.is_overdue(*id)).collect(),
            merge: self.merge.step(),
        }
    }

    /// Advances raft by one tick, and the replica's periodic work by `elapsed_ticks`. That is more than one only for a
    /// [steady](Peer::is_steady) replica.
    pub fn tick(&mut self, elapsed_ticks: u64, effects: &mut Effects) {
        if !self.is_active() {
            return;
        }

        self.ticks += elapsed_ticks;
        self.elapsed_ticks = elapsed_ticks;
        self.tick_raft(effects);
        self.tick_release();
        self.tick_transfer_retry();
        self.tick_proposals();
        self.tick_reads();
        self.tick_log_gc();
        self.tick_paused_followers(effects);
        self.tick_outgoing_snapshot(effects);
        self.tick_stale_peer_check(effects);
        self.tick_report(effects);
    }

    /// Ticks raft's heartbeat and election timers, as far as store liveness does not replace them.
    fn tick_raft(&mut self, effects: &mut Effects) {
        if self.is_leader() {
            self.tick_followers(effects);
        } else {
            // A steady follower was bound during the ticks that it has skipped. They count even if it hibernates now.
            let skipped_ticks = self.elapsed_ticks - 1;
            self.election_timer().advance_short_of_timeout(skipped_ticks);
            self.tick_following(effects);
        }

        // The response to a message sent now would wake the replica again.
        if self.tick_hibernate() {
            return;
        }

        if self.is_leader() {
            self.tick_raft_as_leader();
        } else {
            self.tick_election();
        }
        self.seed_election_timeout();
        self.handle_role_change(effects);
    }

    /// Handles a command from a client or the scheduler.
    pub fn handle_command(&mut self, command: Command) {
        let Command { context, kind } = command;
        match kind {
            CommandKind::Write { batch, reply } => self.write(&context, batch, reply),
            CommandKind::Read { consistency, reply } => self.read(&context, consistency, reply),
            CommandKind::Admin { request, reply } => self.handle_admin(&context, request, reply),
        }
    }

    /// Handles a result from the apply worker.
    pub fn applied(&mut self, applied: ApplyResult, effects: &mut Effects) {
        if applied.removed {
            return self.on_applier_stopped(effects);
        }

        let ApplyResult { state, term, changes, written, has_deletes, .. } = applied;
        self.apply.on_applied(state, term);
        for change in changes {
            self.on_region_change(change, effects);
        }

        // One of the changes may have removed this replica (invariant 3).
        if !self.is_active() {
            return;
        }

        self.raft_group.advance_apply_to(state.applied_index);
        self.update_lock_state();
        self.update_delegate();
        self.retry_deferred_reads();
        self.serve_reads();

        self.record_written(written, has_deletes, effects);
        self.step_deferred_transfer(effects);
    }

    /// Adopts an applied change. Even a replica that is being destroyed handles splits and merges, because they are
    /// already on disk.
    fn on_region_change(&mut self, change: RegionChange, effects: &mut Effects) {
        match change {
            RegionChange::Membership { region, change } if self.is_active() => {
                self.set_merge(None);
                self.on_membership_changed(region, &change, effects);
            }
            RegionChange::Membership { .. } => {}
            RegionChange::Split { region, children, skipped_children } => {
                self.set_merge(None);
                self.on_split_applied(region, &children, &skipped_children, effects);
            }
            RegionChange::Merge { region, step } => self.on_merge_applied(region, step, effects),
            RegionChange::Compacted { first } => {
                let truncated = self.apply.state().truncated_state.unwrap_or_default();
                self.raft_group.mut_store().truncate(truncated);
                effects.background.push(BackgroundTask::CompactLog {
                    region_id: self.region_id(),
                    serial: self.serial,
                    first,
                });
            }
        }
    }

    /// Gives the apply worker this replica's starting state.
    fn register_applier(&self, effects: &mut Effects) {
        if !self.is_initialised() {
            return;
        }

        effects.apply.push(ApplyMessage::Register(Box::new(Applier {
            serial: self.serial,
            peer: self.peer,
            region: self.region().clone(),
            merge: self.merge.step(),
            state: self.apply.state(),
            term: self.apply.applied_term(),
        })));
    }

    pub fn is_leader(&self) -> bool {
        self.raft_group.raft.state == StateRole::Leader
    }

    /// Whether the raft state machine may still be used (invariant 3).
    fn is_active(&self) -> bool {
        !self.is_destroying()
    }

    /// The leader as the replica knows it.
    fn leader(&self) -> Option<metapb::Peer> {
        let leader = self.raft_group.raft.leader_id;
        self.find_peer(PeerId::new(leader))
    }

    /// Looks a peer up among the region's members, and then among the senders of recent messages.
    fn find_peer(&self, id: PeerId) -> Option<metapb::Peer> {
        let member = self.region().peer_by_id(id).copied();
        member.or_else(|| self.contacts.sender(id))
    }

    /// The epoch to put in a message to `to`. The receiver takes its `conf_ver` as proof of membership, so non-members
    /// get 0. Otherwise a message held back until after a replica's removal would convince that replica that it is
    /// still a member, and it would never destroy itself.
    fn epoch_for(&self, to: PeerId) -> metapb::RegionEpoch {
        let region = self.region();
        match region.peer_by_id(to) {
            Some(_) => region.epoch(),
            None => metapb::RegionEpoch { conf_ver: 0, ..region.epoch() },
        }
    }

    /// The region's members apart from this replica.
    fn other_members(&self) -> impl Iterator<Item = &metapb::Peer> + Clone {
        self.region().peers.iter().filter(|member| member.id != self.peer.id)
    }

    fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { region_id: self.region_id(), leader: self.leader() }
    }

    /// Starts a new replica: campaigns if it may, then steps the messages that arrived before it existed.
    pub fn start(
        &mut self,
        origin: PeerOrigin,
        messages: Vec<RaftMessage>,
        effects: &mut Effects,
    ) -> Result<()> {
        debug!(self.store_context.logger, "replica started"; "region" => %self.region(), "peer" => %self.peer,
            "applied" => self.apply.applied_index(), "origin" => ?origin);
        if origin == PeerOrigin::Disk {
            self.resume_installation(effects);
        }

        let is_alone = self.region().peers.len() == 1;
        let is_leaders_child = matches!(origin, PeerOrigin::Split { campaign: true, .. });
        let campaign = is_alone || (is_leaders_child && self.may_vote());
        if campaign && self.is_initialised() {
            let _ = self.raft_group.campaign();
            self.seed_election_timeout();
            self.handle_role_change(effects);
        }

        for message in messages {
            self.step(message, effects)?;
        }
        Ok(())
    }
}

fn raft_config(store_context: &StoreContext, id: u64, applied: u64) -> raft::Config {
    let config = &store_context.config;
    raft::Config {
        id,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        min_election_tick: config.election_ticks,
        max_election_tick: 2 * config.election_ticks,
        applied,
        max_size_per_msg: config.message_size_max.bytes(),
        max_inflight_msgs: config.inflight_messages_max,
        max_committed_size_per_ready: config.apply_size_max.bytes(),
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        check_quorum: true,
        pre_vote: true,
        // Batching would merge everything a follower lacks into one message of unbounded size.
        batch_append: false,
        ..raft::Config::default()
    }
}

/// A refusal that names the region as it is now.
fn epoch_not_match(region: &Arc<metapb::Region>) -> Refusal {
    Refusal::EpochNotMatch(vec![region.clone()])
}

/// Checks a command's peer id and term. The caller checks the epoch.
fn check_context(peer: &Peer, context: &RequestContext) -> Result<(), Refusal> {
    let requested = context.peer_id;
    let actual = peer.peer.peer_id();
    if requested != PeerId::default() && requested != actual {
        return Err(Refusal::PeerMismatch { requested, actual });
    }

    match context.term {
        Some(term) if term != Term::new(peer.raft_group.raft.term) => Err(Refusal::StaleCommand),
        _ => Ok(()),
    }
}

/// Asserts that raft's configuration equals the region's, as it must after every applied change.
fn assert_same_configuration(peer: &Peer) {
    let mut raft_state = peer.raft_group.raft.prs().conf().to_conf_state();
    let mut region_state = conf_state(peer.region());
    for state in [&mut raft_state, &mut region_state] {
        for list in [
            &mut state.voters,
            &mut state.voters_outgoing,
            &mut state.learners,
            &mut state.learners_next,
        ] {
            list.sort_unstable();
        }
        state.auto_leave = false;
    }

    assert_eq!(raft_state, region_state, "raft and {} disagree", peer.region());
}
