//! A raft worker. It owns the replicas of the regions assigned to it, for their whole lifetime.
//!
//! A round has two phases:
//!
//! 1. Deliver a batch of messages. Each goes to its replica, which steps raft, proposes, replies or refuses, and is
//!    marked dirty. Results of other actors may instead wait for the replica's next visit
//!    ([`super::deferred_results`]).
//! 2. Turn each dirty replica's `Ready` into effects, as long as the worker has credit ([`crate::message::credits`]).
//!    Replicas that got no credit stay dirty, and the next round starts with the first of them.
//!
//! Hibernating replicas are not ticked. One wakes when a message arrives for it, or when the liveness of a store
//! changes ([`super::wake_queue`]). So that hibernating leaders still report, a sweep visits a few replicas per tick
//! and covers all of them once per report interval.
//!
//! **Invariant.** A replica is only accessed during a round of its worker. Regions therefore wait for each other only
//! within one batch, and replica code is written as if single-threaded. Checked by
//! `two_threads_of_one_actor_take_turns_and_an_inline_turn_leaves_no_message_behind`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::HardState;
use skerry_base::time::splitmix64;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::repairpb::Replacement;
use skerry_proto::types::RegionId;
use slog::{info, warn};

use super::log_budget::regions_over_budget;
use super::peer_table::{DeferredResult, Flag, PeerEntry, PeerTable};
use super::recover::StartRecord;
use super::report_queue::ReportQueue;
use super::wake_queue::{ELECTIONS_MAX, WakeQueue, postpone_elections_without_quorum};
use crate::Result;
use crate::config::RaftConfig;
use crate::engine::log::LogOperation;
use crate::message::credits::Credits;
use crate::message::effects::Effects;
use crate::message::reply::Refusal;
use crate::message::{
    Command, CommandKind, LogTask, NewPeer, PeerOrigin, PeerSerial, StoreMessage, WorkerMessage,
};
use crate::peer::{Peer, PeerStatus, release_for};
use crate::planted::planted_bug;
use crate::region::state::{
    INITIAL_INDEX, INITIAL_TERM, StoredApplyState, apply_state, child_apply_state, hard_state,
    initial_hard_state, local_state,
};
use crate::shared::disk_health::{ProgressMonitor, is_slow};
use crate::shared::store_context::{StoreContext, StoreCounters};

/// How many of a worker's leaders leave an evicted store at a time. More would make the transfers time out.
const EVICTIONS_MAX: usize = 1_024;

/// The actor that runs raft for a share of the store's regions.
pub(super) struct RaftWorker {
    store_context: StoreContext,
    index: usize,
    peers: PeerTable,
    /// Ticks since the worker started.
    ticks: u64,
    /// The version of store liveness at the last tick.
    liveness_version: u64,
    wake_queue: WakeQueue,
    reports: ReportQueue,
    /// The record of this start, as it is stored. Only the first worker updates it.
    start: StartRecord,
    /// The position in `peers` at which the sweep resumes.
    sweep_cursor: usize,
    /// Visits that the sweep owes, in units of `1 / report_ticks` of a visit.
    visits_due: usize,
    /// The first region whose `Ready` is handled. It rotates, so that small ids cannot starve the others of credit.
    round_start: RegionId,
    /// Tracks the disk's progress on this worker's tasks.
    disk_monitor: ProgressMonitor,
    /// Whether the disk was hung at the last tick.
    is_disk_hung: bool,
    /// The state of the disk at the last tick.
    disk_usage: DiskUsage,
    /// Serials are unique across workers: each of n workers takes every n-th number.
    next_serial: u64,
}

impl RaftWorker {
    /// Creates worker `index`, with no replicas and its own credits.
    pub(super) fn new(
        store_context: &StoreContext,
        index: usize,
        start: StartRecord,
    ) -> RaftWorker {
        let credits = Arc::new(Credits::new(&store_context.config));
        RaftWorker {
            store_context: StoreContext { credits, ..store_context.clone() },
            index,
            peers: PeerTable::default(),
            ticks: 0,
            liveness_version: 0,
            wake_queue: WakeQueue::default(),
            reports: ReportQueue::default(),
            start,
            sweep_cursor: 0,
            visits_due: 0,
            round_start: RegionId::default(),
            disk_monitor: ProgressMonitor::default(),
            is_disk_hung: false,
            disk_usage: DiskUsage::Enough,
            next_serial: index as u64 + 1,
        }
    }

    /// Handles a batch of messages and collects the resulting effects.
    pub(super) fn handle_batch(
        &mut self,
        messages: Vec<WorkerMessage>,
        effects: &mut Effects,
    ) -> Result<()> {
        self.store_context.liveness.record_round(self.index);

        // Deliver the whole batch first, so that a replica's messages and proposals share one Ready and log task.
        for message in messages {
            self.handle(message, effects)?;
        }

        self.handle_ready(effects);
        Ok(())
    }

    /// Turns the `Ready` of each dirty replica into effects, as far as the worker's credit allows.
    fn handle_ready(&mut self, effects: &mut Effects) {
        // Visit dirty replicas in id order, wrapping around from the first one that was last denied credit.
        let mut dirty = self.peers.regions_with(Flag::Dirty);
        let before_start = dirty.partition_point(|region_id| *region_id < self.round_start);
        dirty.rotate_left(before_start);

        let mut first_denied = None;
        for region_id in dirty {
            let PeerEntry { peer, mut flags, deferred_results } =
                self.peers.entry(region_id).expect("a dirty replica is on this worker");
            flags.set(Flag::Dirty, false);

            // Sample before `ready` spends credit: a replica that uses up the last of it has had its turn.
            let had_credit = self.store_context.credits.has_capacity();
            // Call `ready` even without credit: heartbeats and votes must not wait behind entries.
            peer.ready(effects);
            peer.publish_role();
            peer.publish_replica();
            let awaits_results = peer.awaits_results();
            flags.set(Flag::AwaitsResults, awaits_results);
            flags.set(Flag::Steady, !awaits_results && !peer.is_hibernating() && peer.is_steady());

            let awaits_catch_up_credit = peer.awaits_catch_up_credit();
            if awaits_catch_up_credit || !self.store_context.credits.has_capacity() {
                // The replica may have entries left to persist, apply or send to a lagging follower. Retry in the next
                // round, even if no message arrives for it.
                flags.set(Flag::Dirty, true);
                let was_denied = awaits_catch_up_credit || !had_credit;
                if was_denied && first_denied.is_none() {
                    first_denied = Some(region_id);
                }
            }

            if peer.is_hibernating() && flags.set(Flag::Awake, false) {
                deferred_results.shrink_to_fit();
                self.store_context.counters.replicas_hibernating.fetch_add(1, Ordering::Relaxed);
            }

            // Once a replica is destroyed, messages parked for the region may create its successor.
            if peer.is_destroyed() {
                self.peers.remove(&region_id);
                effects.store.push(StoreMessage::Unpark(region_id));
            }
        }

        // For fairness, the first replica that was denied credit goes first next time.
        self.round_start = first_denied.unwrap_or(self.round_start);
    }

    /// Whether a result of the log writer or an apply worker must wake this worker.
    pub(super) fn awaits_results(&self) -> bool {
        // Replicas stay dirty for lack of credit, which comes back with results.
        self.peers.has_any(Flag::AwaitsResults) || self.peers.has_any(Flag::Dirty)
    }

    /// Delivers one message to the replicas that it concerns.
    fn handle(&mut self, message: WorkerMessage, effects: &mut Effects) -> Result<()> {
        match message {
            WorkerMessage::Tick => {
                self.tick(effects);
                self.forget_earlier_support()?;
            }
            WorkerMessage::Raft(message) => self.receive(*message, effects)?,
            WorkerMessage::Command(command) => self.handle_command(*command, effects),
            WorkerMessage::Persisted(results) => {
                for result in results {
                    self.defer(result.region_id, DeferredResult::Persisted(result), effects);
                }
            }
            WorkerMessage::Applied(results) => {
                for result in results {
                    self.defer(result.region_id, DeferredResult::Applied(result), effects);
                }
            }
            WorkerMessage::Create(new_peer) => self.create_peer(*new_peer, effects)?,
            WorkerMessage::Replace(replacement) => {
                if let Some(peer) = self.visit_peer(replaced_region(&replacement), effects) {
                    peer.replace(*replacement, effects)?;
                }
            }
            WorkerMessage::Reconfigure(config) => self.reconfigure(config, effects),
            WorkerMessage::Report { include_hibernating } => {
                self.reports.add_leaders(self.peers.values(), include_hibernating);
                self.send_due_reports(effects);
            }
            other => self.handle_event(other, effects),
        }
        Ok(())
    }

    fn reconfigure(&mut self, config: Arc<RaftConfig>, effects: &mut Effects) {
        for peer in self.peers.values_mut() {
            peer.reconfigure(config.clone(), effects);
        }

        // This counter's unit depends on the report interval, which may have changed.
        self.visits_due = 0;

        let is_hibernation_disabled = config.hibernate_after_ticks == 0;
        if is_hibernation_disabled {
            for region_id in self.regions_where(|_| true) {
                self.wake(region_id, effects);
            }
        }

        self.store_context.config = config;
    }

    /// Delivers a notification from another actor, another replica or the transport. None of them can fail.
    fn handle_event(&mut self, message: WorkerMessage, effects: &mut Effects) {
        match message {
            WorkerMessage::SnapshotBuilt { region_id, serial, built } => {
                if let Some(peer) = self.visit_peer(region_id, effects)
                    && peer.serial() == serial
                {
                    peer.on_snapshot_built(built);
                }
            }
            WorkerMessage::SnapshotInstalled { region_id, serial } => {
                if let Some(peer) = self.visit_peer(region_id, effects)
                    && peer.serial() == serial
                {
                    peer.on_snapshot_installed(effects);
                    let region = peer.region().clone();
                    self.store_context.liveness.track(self.index, &region);
                }
            }
            WorkerMessage::SnapshotSent { region_id, to_peer, delivered } => {
                if let Some(peer) = self.visit_peer(region_id, effects) {
                    peer.on_snapshot_sent(to_peer, delivered);
                }
            }
            WorkerMessage::Unreachable { region_id, to_peer } => {
                // This only changes how the next entries are sent, so the replica need not wake.
                if let Some(peer) = self.peers.get_mut(&region_id) {
                    peer.report_unreachable(to_peer.get());
                }
            }
            WorkerMessage::ForceCompactLog { region_id } => {
                // The log engine asks again at every purge, so wake only a leader that has something to truncate.
                if let Some(index) = self.peers.get(&region_id).and_then(Peer::forced_compaction)
                    && let Some(peer) = self.visit_peer(region_id, effects)
                {
                    peer.force_compact_log(index);
                }
            }
            WorkerMessage::Wake { region_id } => {
                if let Some(peer) = self.visit_peer(region_id, effects) {
                    peer.check_leader_soon();
                }
            }
            WorkerMessage::SplitKeys { region_id, kind, epoch, keys, size } => {
                if let Some(peer) = self.visit_peer(region_id, effects) {
                    peer.on_split_check_result(kind, epoch, keys, size, effects);
                }
            }
            WorkerMessage::Measured { region, size } => {
                // A hibernating leader can report without waking. It wakes if a snapshot fits by the new size.
                if let Some(peer) = self.peers.get_mut(&region.region_id()) {
                    peer.on_measured(&region, size, effects);
                    if peer.is_hibernating() && peer.retry_stalled_members() {
                        self.wake(region.region_id(), effects);
                    }
                }
            }
            WorkerMessage::Merge { target, step } => {
                if let Some(peer) = self.visit_peer(target.region_id(), effects) {
                    peer.on_merge_request(target.epoch(), step, effects);
                }
            }
            _ => unreachable!("handled by the caller"),
        }
    }

    /// Visits a region's replica and returns it: marks it dirty, wakes it if it hibernates, and delivers its deferred
    /// results.
    fn visit_peer(&mut self, region_id: RegionId, effects: &mut Effects) -> Option<&mut Peer> {
        let PeerEntry { peer, mut flags, deferred_results } = self.peers.entry(region_id)?;
        flags.set(Flag::Dirty, true);

        peer.wake();
        if flags.set(Flag::Awake, true) {
            self.store_context.counters.replicas_hibernating.fetch_sub(1, Ordering::Relaxed);
        }

        for result in deferred_results.drain(..) {
            match result {
                DeferredResult::Persisted(persisted) if persisted.serial == peer.serial() => {
                    peer.on_persisted(persisted.number, effects);
                }
                DeferredResult::Applied(applied) if applied.serial == peer.serial() => {
                    let has_changes = !applied.changes.is_empty();
                    peer.applied(applied, effects);
                    // A membership change may have added stores to exchange liveness heartbeats with.
                    if has_changes {
                        self.store_context.liveness.track(self.index, peer.region());
                    }
                }
                // A late result for an earlier replica of the same region.
                DeferredResult::Persisted(_) | DeferredResult::Applied(_) => {}
            }
        }
        Some(peer)
    }

    /// Visits a replica only for the side effects of [`Self::visit_peer`].
    fn wake(&mut self, region_id: RegionId, effects: &mut Effects) {
        let _ = self.visit_peer(region_id, effects);
    }

    fn tick(&mut self, effects: &mut Effects) {
        self.ticks += 1;

        // Hibernating replicas run no election timer, so they must be notified when a store goes silent.
        for region_id in self.wake_queue.tick(&mut self.peers, &self.store_context) {
            self.wake(region_id, effects);
        }

        self.check_disk_health(effects);
        self.check_disk_space(effects);
        self.check_log_budget(effects);
        self.check_eviction(effects);

        self.tick_replicas(effects);
        if self.ticks.is_multiple_of(self.store_context.config.election_ticks as u64) {
            postpone_elections_without_quorum(&mut self.peers);
        }
        self.sweep(effects);
        self.send_due_reports(effects);
    }

    /// Ticks the replicas that are awake. Steady ones take turns, unless they may have lost a store.
    fn tick_replicas(&mut self, effects: &mut Effects) {
        let period = self.store_context.config.election_ticks as u64;
        let version = self.store_context.liveness.version();
        let has_liveness_changed =
            std::mem::replace(&mut self.liveness_version, version) != version;

        for region_id in self.peers.regions_with(Flag::Awake) {
            let PeerEntry { peer, flags, .. } =
                self.peers.entry(region_id).expect("an awake replica is on this worker");
            // The flag is out of date for a replica that has had a message in this round.
            let is_steady =
                flags.contains(Flag::Steady) && (!flags.contains(Flag::Dirty) || peer.is_steady());
            let has_turn = splitmix64(region_id.get()) % period == self.ticks % period;
            if is_steady && !has_turn && !has_liveness_changed {
                continue;
            }

            let peer = self.visit_peer(region_id, effects).expect("the replica was just found");
            peer.tick(if is_steady { period } else { 1 }, effects);
        }
    }

    /// Sends one tick's share of the queued reports. This wakes no replica.
    fn send_due_reports(&mut self, effects: &mut Effects) {
        for region_id in self.reports.take_due(&self.store_context.config) {
            if let Some(peer) = self.peers.get_mut(&region_id) {
                peer.report(effects);
            }
        }
    }

    /// After the election timeout was lowered, saves later starts from waiting for the old one.
    fn forget_earlier_support(&mut self) -> Result<()> {
        let StoreContext { config, engine, liveness, .. } = &self.store_context;
        let is_outdated =
            self.start.support_ms > config.election_ms() && liveness.is_restart_wait_over();
        if self.index == 0 && is_outdated {
            self.start.support_ms = config.election_ms();
            self.start.write(engine.as_ref())?;
        }
        Ok(())
    }

    /// Transfers leaders to healthier stores when the disk starts to hang, and once per election timeout while it hangs
    /// or is slow. Hibernating leaders move only if it hangs, since their next write would block.
    fn check_disk_health(&mut self, effects: &mut Effects) {
        let StoreContext { credits, disk_health, config, logger, .. } = &self.store_context;
        self.disk_monitor.tick(self.index, credits, disk_health);

        let is_hung = disk_health.stalled_ticks() >= config.hang_ticks;
        let was_hung = std::mem::replace(&mut self.is_disk_hung, is_hung);
        let is_new_hang = is_hung && !was_hung;
        if is_new_hang {
            warn!(logger, "the disk is making no progress"; "ticks" => disk_health.stalled_ticks());
        } else if was_hung && !is_hung {
            info!(logger, "the disk is making progress again");
        }

        // Act at once on a new hang. Otherwise act periodically, and only if some other disk could count as faster.
        let is_due = self.ticks.is_multiple_of(config.election_ticks as u64);
        let latency = if is_hung { Duration::MAX } else { disk_health.sync_latency() };
        let should_transfer = is_new_hang || (is_due && is_slow(latency, Duration::ZERO));
        if !should_transfer {
            return;
        }

        let leaders = if is_hung {
            self.regions_where(Peer::is_leader)
        } else {
            self.peers.awake_regions_where(Peer::is_leader)
        };
        for region_id in leaders {
            self.wake(region_id, effects);
            let peer = self.peers.get_mut(&region_id).expect("waking a replica does not remove it");
            peer.transfer_leader_off_slow_disk(|store| {
                is_slow(latency, self.store_context.liveness.sync_latency(store))
            });
        }
    }

    /// Transfers leaders to stores with more space when the disk becomes full, and then once per election timeout.
    fn check_disk_space(&mut self, effects: &mut Effects) {
        let usage = self.store_context.disk_space.local_usage();
        let has_changed = std::mem::replace(&mut self.disk_usage, usage) != usage;
        let interval = self.store_context.config.election_ticks as u64;
        let is_due = usage >= DiskUsage::Full && self.ticks.is_multiple_of(interval);
        if !has_changed && !is_due {
            return;
        }

        let is_affected = |peer: &Peer| {
            // A visit also updates whether the replica is published.
            let must_publish = has_changed && peer.policy().publishes_replicas;
            must_publish || !peer.voters_with_more_space().is_empty()
        };
        // A disk may stay full for days. Skip hibernating replicas once all leaders have left, or have nowhere to go.
        let StoreContext { read_delegates, disk_space, .. } = &self.store_context;
        let may_move_leaders = read_delegates.count() > 0 && !disk_space.are_all_others_as_full();
        let affected_regions = if has_changed || may_move_leaders {
            self.regions_where(is_affected)
        } else {
            self.peers.awake_regions_where(is_affected)
        };
        for region_id in affected_regions {
            if let Some(peer) = self.visit_peer(region_id, effects) {
                peer.transfer_leader_off_full_disk();
            }
        }
    }

    /// Periodically truncates the logs that are kept for lagging followers, as far as they exceed their budget.
    fn check_log_budget(&mut self, effects: &mut Effects) {
        if !self.ticks.is_multiple_of(self.store_context.config.log_purge_ticks) {
            return;
        }
        for region_id in regions_over_budget(&mut self.peers, &self.store_context) {
            if let Some(peer) = self.visit_peer(region_id, effects) {
                peer.force_compact_log(u64::MAX);
            }
        }
    }

    /// Gives up leaders once per election timeout while the store is [evicted](crate::shared::store_check).
    fn check_eviction(&mut self, effects: &mut Effects) {
        let StoreContext { checks, config, .. } = &self.store_context;
        if !checks.is_evicted() || !self.ticks.is_multiple_of(config.election_ticks as u64) {
            return;
        }

        let leaders = self.regions_where(|peer| peer.is_leader() && peer.is_evicted());
        for region_id in leaders.into_iter().take(EVICTIONS_MAX) {
            if let Some(peer) = self.visit_peer(region_id, effects) {
                peer.give_up_leadership(effects);
            }
        }
    }

    /// Returns the ids of the regions whose replicas satisfy `predicate`.
    fn regions_where(&self, predicate: impl Fn(&Peer) -> bool) -> Vec<RegionId> {
        self.peers.values().filter(|peer| predicate(peer)).map(Peer::region_id).collect()
    }

    /// Advances the sweep by one tick's share, so that it visits every replica once per report interval.
    fn sweep(&mut self, effects: &mut Effects) {
        let ticks = usize::try_from(self.store_context.config.report_ticks)
            .expect("the report interval fits in a usize");
        self.visits_due += self.peers.len().max(1);
        for _ in 0..self.visits_due / ticks {
            self.sweep_next(effects);
        }
        self.visits_due %= ticks;
    }

    /// Moves the sweep on by one replica.
    fn sweep_next(&mut self, effects: &mut Effects) {
        if self.peers.next_from(self.sweep_cursor).is_none() {
            // The pass is complete. Start over, and forget stores that no longer share a region with this worker.
            self.sweep_cursor = 0;
            let members = self.peers.values().flat_map(|peer| &peer.region().peers);
            let stores = members.map(|member| member.store()).collect();
            self.store_context.liveness.track_only(self.index, &stores);
        }

        let Some((position, peer)) = self.peers.next_from(self.sweep_cursor) else { return };
        let region_id = peer.region_id();
        self.sweep_cursor = position + 1;

        if peer.is_hibernating() && peer.on_sweep(effects) {
            self.wake(region_id, effects);
        }
    }

    /// Passes a message from another store to its replica, or to the store worker if the region has none here.
    fn receive(&mut self, message: RaftMessage, effects: &mut Effects) -> Result<()> {
        let region_id = RegionId::new(message.region_id);
        let store = message.to_peer.map(|peer| peer.store());
        if store != Some(self.store_context.store_id) {
            warn!(self.store_context.logger, "dropped a message for another store"; "to" => ?message.to_peer);
            StoreCounters::add(&self.store_context.counters.messages_refused, 1);
            return Ok(());
        }

        let peer = self.peers.get_mut(&region_id);
        effects.send.extend(release_for(&message, peer.as_deref()));
        if peer.is_some_and(|peer| peer.handle_without_waking(&message, effects)) {
            return Ok(());
        }

        match self.visit_peer(region_id, effects) {
            Some(peer) => peer.step(message, effects)?,
            None => effects.store.push(StoreMessage::UnknownRegion(Box::new(message))),
        }
        Ok(())
    }

    fn handle_command(&mut self, command: Command, effects: &mut Effects) {
        let region_id = command.context.region_id;

        // A read that is served under the lease, or refused, lets the replica go on hibernating.
        if matches!(command.kind, CommandKind::Read { .. })
            && let Some(peer) = self.peers.get_mut(&region_id)
            && peer.is_hibernating()
        {
            peer.handle_command(command);
            if peer.has_pending_reads() || peer.awaits_election() {
                self.wake(region_id, effects);
            }
            return;
        }

        match self.visit_peer(region_id, effects) {
            Some(peer) if peer.is_initialised() && !peer.is_destroying() => {
                peer.handle_command(command)
            }
            _ => refuse(command.kind, Refusal::RegionNotFound(region_id)),
        }
    }

    /// Keeps a result for the replica's next visit. Delivers it now if it is due, or if the replica is dirty anyway.
    fn defer(&mut self, region_id: RegionId, result: DeferredResult, effects: &mut Effects) {
        let Some(mut entry) = self.peers.entry(region_id) else { return };
        let is_due = entry.defer(result);
        if is_due || entry.flags.contains(Flag::Dirty) {
            self.wake(region_id, effects);
        }
    }

    /// Creates a replica unless the region already has one here. A split replaces an uninitialised replica.
    fn create_peer(&mut self, new_peer: NewPeer, effects: &mut Effects) -> Result<()> {
        let region_id = new_peer.region.region_id();
        let mut former_state = HardState::default();
        if let Some(existing) = self.visit_peer(region_id, effects) {
            let is_split = matches!(new_peer.origin, PeerOrigin::Split { .. });
            if is_split && existing.is_destroying() {
                // The region has already removed this store, so the child would only be destroyed in turn.
                existing.on_split_during_destroy(effects);
                return Ok(());
            }

            if !is_split || existing.is_initialised() {
                // An earlier request created the replica. Just deliver the messages.
                assert!(
                    !is_split,
                    "the child of a split is already initialised: {}",
                    existing.region()
                );
                for message in new_peer.messages {
                    existing.step(message, effects)?;
                }
                return Ok(());
            }

            // A message created an empty replica before the split was applied here. Keep its term and vote.
            former_state = existing.hard_state();
            existing.on_replaced();
        }

        let applied = self.stored_apply_state(&new_peer)?;
        let serial = PeerSerial(self.next_serial);
        self.next_serial += self.store_context.config.workers as u64;
        let child_hard_state = match new_peer.origin {
            PeerOrigin::Split { .. } => {
                Some(self.init_child_log(&new_peer, serial, &former_state, effects)?)
            }
            PeerOrigin::Disk | PeerOrigin::Message => None,
        };

        let mut peer =
            Peer::new(&self.store_context, serial, &new_peer, applied, child_hard_state, effects)?;
        let NewPeer { origin, messages, .. } = new_peer;
        peer.start(origin, messages, effects)?;
        if origin == PeerOrigin::Disk && self.peers.len() >= ELECTIONS_MAX {
            peer.postpone_election();
            self.wake_queue.request_scan();
        }

        self.store_context.liveness.track(self.index, peer.region());
        self.peers.insert(region_id, peer);
        effects.store.push(StoreMessage::Unpark(region_id));
        Ok(())
    }

    /// Queues and returns the initial hard state of a split's child. It preserves any vote that the child's predecessor
    /// on this store cast, whether already stored or still being persisted (`former_state`).
    fn init_child_log(
        &self,
        new_peer: &NewPeer,
        serial: PeerSerial,
        former_state: &HardState,
        effects: &mut Effects,
    ) -> Result<HardState> {
        let region_id = new_peer.region.region_id();
        let stored = self.store_context.log.state(region_id.get())?;
        let stored = stored.map(|state| hard_state(region_id, &state)).transpose()?;
        let newest = match stored {
            Some(stored) if stored.term > former_state.term => stored,
            _ => former_state.clone(),
        };
        planted_bug!(ChildForgetsVote, let newest = HardState::default());

        let state = initial_hard_state(&newest);
        let operation = LogOperation::State(region_id.get(), local_state(&state, INITIAL_INDEX));
        effects.log.push(LogTask::untracked(region_id, serial, vec![operation]));
        Ok(state)
    }

    /// Returns the apply state that a new replica starts from, and the term of its last applied entry.
    fn stored_apply_state(&self, new_peer: &NewPeer) -> Result<StoredApplyState> {
        // An uninitialised replica has applied nothing.
        if new_peer.region.peers.is_empty() {
            return Ok(StoredApplyState::default());
        }

        if matches!(new_peer.origin, PeerOrigin::Split { .. }) {
            let stored = apply_state(&*self.store_context.engine, new_peer.region.region_id())?;
            return Ok(StoredApplyState { state: child_apply_state(&stored), term: INITIAL_TERM });
        }

        super::recover::stored_apply_state(&self.store_context, new_peer.region.region_id())
    }

    /// Returns each replica's status, for invariant checks, status pages and tests.
    pub(super) fn peer_statuses(&self) -> impl Iterator<Item = PeerStatus> {
        self.peers.values().map(Peer::status)
    }

    pub(super) fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Appends the statuses that may have changed since the last call. New support changes the leases of all leaders.
    pub(super) fn take_changed_statuses(
        &mut self,
        has_new_support: bool,
        statuses: &mut Vec<PeerStatus>,
    ) {
        if has_new_support {
            self.peers.mark_changed(Peer::is_leader);
        }
        self.peers.take_changed_statuses(statuses);
    }

    /// Replies to all pending requests when the store stops.
    pub(super) fn stop(&mut self) {
        for peer in self.peers.values_mut() {
            peer.stop();
        }
    }
}

/// Refuses a command of any kind.
pub(super) fn refuse(kind: CommandKind, refusal: Refusal) {
    match kind {
        CommandKind::Write { reply, .. } => reply.refuse(refusal),
        CommandKind::Read { reply, .. } => reply.refuse(refusal),
        CommandKind::Admin { reply, .. } => reply.refuse(refusal),
    }
}

/// Returns the region of the replica to replace, or id 0 if the request names none.
fn replaced_region(replacement: &Replacement) -> RegionId {
    let region = replacement.replica.as_ref().and_then(|replica| replica.region.as_ref());
    region.map(|region| region.region_id()).unwrap_or_default()
}

/// Returns the region a message is for, or `None` if it is not for a single region.
pub(super) fn region_of(message: &WorkerMessage) -> Option<RegionId> {
    match message {
        WorkerMessage::Tick
        | WorkerMessage::Reconfigure(_)
        | WorkerMessage::Report { .. }
        | WorkerMessage::Persisted(_)
        | WorkerMessage::Applied(_) => None,
        WorkerMessage::Raft(message) => Some(RegionId::new(message.region_id)),
        WorkerMessage::Command(command) => Some(command.context.region_id),
        WorkerMessage::Create(new_peer) => Some(new_peer.region.region_id()),
        WorkerMessage::Measured { region, .. } => Some(region.region_id()),
        WorkerMessage::Merge { target, .. } => Some(target.region_id()),
        WorkerMessage::Replace(replacement) => Some(replaced_region(replacement)),
        WorkerMessage::SnapshotBuilt { region_id, .. }
        | WorkerMessage::SnapshotInstalled { region_id, .. }
        | WorkerMessage::SnapshotSent { region_id, .. }
        | WorkerMessage::ForceCompactLog { region_id }
        | WorkerMessage::Wake { region_id }
        | WorkerMessage::Unreachable { region_id, .. }
        | WorkerMessage::SplitKeys { region_id, .. } => Some(*region_id),
    }
}
