//! Tracks the liveness of other stores through store-level liveness heartbeats. Hibernating replicas rely on these
//! instead of raft heartbeats (`peer/hibernate.rs`).
//!
//! 1. Every few ticks, a raft worker sends a liveness heartbeat to each store it shares a region with.
//! 2. A store that sends no liveness heartbeat for an election timeout is *silent*, even if other messages arrive from
//!    it. A liveness heartbeat with a higher incarnation (count of starts) means that the store has restarted.
//!    Any other from a silent store means that it has *returned*.
//! 3. A liveness heartbeat also carries the sender's election timeout, which should be the same on all stores, and its
//!    disk latency ([`crate::shared::disk_health`]).
//! 4. A waking replica is given the time since *any* message came from a store. A leader on that store has been quiet
//!    for at least that long.
//!
//! **Invariant.** A store sends liveness heartbeats only while all its raft workers are ticking. Otherwise a hung
//! worker would keep hibernating followers from electing new leaders. Checked by
//! `a_store_is_silent_while_one_of_its_workers_hangs`.
//!
//! Each worker measures time in its own ticks, as its replicas do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::StoreId;
use slog::warn;

use crate::planted::planted_bug;
use crate::shared::store_context::{StoreContext, StoreCounters};

/// The sync latency that a store reports while its disk hangs.
const HUNG_DISK_SYNC_US: u64 = u64::MAX;

/// The last known state of another store.
#[derive(Debug, Default)]
struct RemoteStore {
    /// The tick of its last message of any kind.
    last_message_tick: u64,
    /// The tick of its last liveness heartbeat.
    last_heartbeat_tick: u64,
    /// The highest incarnation it has reported, or 0.
    incarnation: u64,
    /// The election timeout it last reported, or 0.
    election_ms: u64,
    /// Its sync latency in microseconds, or [`HUNG_DISK_SYNC_US`].
    sync_us: u64,
    /// Whether it has gone silent since its last liveness heartbeat.
    is_silent: bool,
    /// The tick of its first message after its latest restart, or after an election timeout without messages.
    reconnected_tick: Option<u64>,
}

/// What a liveness heartbeat reveals about its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LivenessChange {
    /// The store was silent, but has not restarted.
    Returned,
    Restarted,
}

/// One raft worker's knowledge of which other stores are alive.
pub(super) struct LivenessTracker {
    store_context: StoreContext,
    /// The index of the raft worker that owns this tracker.
    worker: usize,
    ticks: u64,
    /// Stores that share a region with this worker, or recently did.
    stores: BTreeMap<StoreId, RemoteStore>,
}

impl LivenessTracker {
    pub(super) fn new(store_context: &StoreContext, worker: usize) -> LivenessTracker {
        LivenessTracker {
            store_context: store_context.clone(),
            worker,
            ticks: 0,
            stores: BTreeMap::new(),
        }
    }

    /// Ticks since the worker started.
    pub(super) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// Starts tracking the other stores that hold a replica of `region`.
    pub(super) fn track(&mut self, region: &metapb::Region) {
        for store in region.peers.iter().map(metapb::Peer::store) {
            if store != self.store_context.store_id {
                let remote = RemoteStore {
                    last_message_tick: self.ticks,
                    last_heartbeat_tick: self.ticks,
                    ..RemoteStore::default()
                };
                self.stores.entry(store).or_insert(remote);
            }
        }
    }

    /// Restarts the expired heartbeat timeouts of the stores that a replica depends on, so that they expire again.
    /// Called when the replica starts to hibernate. Running timeouts are not extended: regions that hibernate one after
    /// another would hide a store's silence forever.
    pub(super) fn reset_timeouts(
        &mut self,
        region: &metapb::Region,
        depends_on: impl Fn(StoreId) -> bool,
    ) {
        let timeout = self.store_context.config.election_ticks as u64;
        for store in region.peers.iter().map(metapb::Peer::store) {
            if depends_on(store)
                && let Some(remote) = self.stores.get_mut(&store)
                && self.ticks > remote.last_heartbeat_tick + timeout
            {
                remote.last_heartbeat_tick = self.ticks;
            }
        }
    }

    /// Stops tracking stores that hold none of these regions.
    pub(super) fn track_only<'a>(&mut self, regions: impl Iterator<Item = &'a metapb::Region>) {
        let stores = regions.flat_map(|region| region.peers.iter().map(metapb::Peer::store));
        let stores: BTreeSet<StoreId> = stores.collect();
        self.stores.retain(|store, _| stores.contains(store));
    }

    /// Records a message of any kind from `store`.
    pub(super) fn record_message(&mut self, store: StoreId) {
        if let Some(remote) = self.stores.get_mut(&store) {
            let timeout = self.store_context.config.election_ticks as u64;
            if self.ticks > remote.last_message_tick + timeout {
                remote.reconnected_tick = Some(self.ticks);
            }
            remote.last_message_tick = self.ticks;
        }
    }

    /// Records a liveness heartbeat. Returns the change that it reveals, if any.
    pub(super) fn record_heartbeat(
        &mut self,
        store: StoreId,
        liveness: &ExtraMessage,
    ) -> Option<LivenessChange> {
        self.record_message(store);
        self.check_election_timeout(store, liveness.election_ms);

        let remote = self.stores.get_mut(&store)?;
        remote.sync_us = liveness.sync_us;
        remote.last_heartbeat_tick = self.ticks;

        let has_restarted = remote.incarnation != 0 && liveness.incarnation > remote.incarnation;
        // Liveness heartbeats from an earlier incarnation may arrive late.
        remote.incarnation = remote.incarnation.max(liveness.incarnation);

        let was_silent = std::mem::take(&mut remote.is_silent);
        if has_restarted {
            remote.reconnected_tick = Some(self.ticks);
            return Some(LivenessChange::Restarted);
        }
        was_silent.then_some(LivenessChange::Returned)
    }

    /// Returns the silent stores that regions may hibernate without. A store that never sent a liveness heartbeat is
    /// not among them: it may not know that it shares a region with this one, and so would not announce its return.
    pub(super) fn silent_stores(&self) -> Vec<StoreId> {
        self.stores
            .iter()
            .filter(|(_, remote)| remote.is_silent && remote.incarnation != 0)
            .map(|(store, _)| *store)
            .collect()
    }

    /// Whether `store` restarted or resumed sending less than `ticks` ago.
    pub(super) fn has_reconnected_within(&self, store: StoreId, ticks: u64) -> bool {
        let reconnected_tick = self.stores.get(&store).and_then(|remote| remote.reconnected_tick);
        reconnected_tick.is_some_and(|tick| self.ticks - tick < ticks)
    }

    /// Warns once if `store` reports a different election timeout. Leases are only safe if all stores use the same.
    fn check_election_timeout(&mut self, store: StoreId, election_ms: u64) {
        let Some(remote) = self.stores.get_mut(&store) else { return };
        let has_changed = remote.election_ms != election_ms;
        remote.election_ms = election_ms;

        let local_ms = self.store_context.config.election_ms();
        if has_changed && election_ms != 0 && election_ms != local_ms {
            warn!(self.store_context.logger, "another store has a different election timeout: a leader may \
                serve reads after it was replaced; give all stores the same tick-interval and election-ticks";
                "store" => store.get(), "its_ms" => election_ms, "own_ms" => local_ms);
            StoreCounters::add(&self.store_context.counters.election_timeout_mismatches, 1);
        }
    }

    /// Returns another store's sync latency, or `Duration::MAX` if it is silent or its disk hangs.
    pub(super) fn sync_latency(&self, store: StoreId) -> Duration {
        let Some(remote) = self.stores.get(&store) else { return Duration::MAX };

        let timeout = self.store_context.config.election_ticks as u64;
        let is_silent = self.ticks >= remote.last_heartbeat_tick + timeout;
        if is_silent || remote.sync_us == HUNG_DISK_SYNC_US {
            return Duration::MAX;
        }
        Duration::from_micros(remote.sync_us)
    }

    /// Returns the ticks since the last message from `store`, or 0 if the store is not tracked.
    pub(super) fn ticks_since_message(&self, store: StoreId) -> u64 {
        self.stores.get(&store).map_or(0, |remote| self.ticks - remote.last_message_tick)
    }

    /// Advances time. Returns the stores that became silent at this tick.
    pub(super) fn tick(&mut self) -> Vec<StoreId> {
        self.ticks += 1;
        let now = self.store_context.clock.monotonic();
        self.store_context.worker_ticks.record_tick(self.worker, now);
        planted_bug!(SilenceOverheard, return Vec::new());

        // Wait one tick beyond the election timeout, so that a replica that campaigns at once is rarely rejected by
        // voters that heard from the store slightly later.
        let timeout = self.store_context.config.election_ticks as u64 + 1;
        let mut newly_silent = Vec::new();
        for (store, remote) in &mut self.stores {
            if self.ticks == remote.last_heartbeat_tick + timeout {
                remote.is_silent = true;
                newly_silent.push(*store);
            }
        }
        newly_silent
    }

    /// Returns the liveness heartbeats to send at this tick, if any.
    pub(super) fn liveness_heartbeats(&self) -> Vec<RaftMessage> {
        let StoreContext { config, clock, worker_ticks, .. } = &self.store_context;
        if !self.ticks.is_multiple_of(config.heartbeat_ticks as u64) {
            return Vec::new();
        }

        // A store with a hung worker must look silent, so that hibernating followers elect new leaders.
        let election_timeout = Duration::from_millis(config.tick_ms) * config.election_ticks as u32;
        let tick_age_max = election_timeout / 2;
        let cutoff = clock.monotonic().saturating_sub(tick_age_max);
        if !worker_ticks.have_all_ticked_since(cutoff) {
            return Vec::new();
        }

        self.stores.keys().map(|store| self.heartbeat_to(*store)).collect()
    }

    /// Builds a liveness heartbeat. It belongs to no region, so its peers have only a store id.
    fn heartbeat_to(&self, recipient: StoreId) -> RaftMessage {
        let StoreContext { config, disk_health, store_id, incarnation, .. } = &self.store_context;
        let sync_us = if disk_health.stalled_ticks() >= config.hang_ticks {
            HUNG_DISK_SYNC_US
        } else {
            u64::try_from(disk_health.sync_latency().as_micros()).unwrap_or(HUNG_DISK_SYNC_US)
        };

        RaftMessage {
            from_peer: Some(metapb::Peer { store_id: store_id.get(), ..Default::default() }),
            to_peer: Some(metapb::Peer { store_id: recipient.get(), ..Default::default() }),
            extra_msg: Some(ExtraMessage {
                r#type: ExtraMessageType::MsgStoreAlive.into(),
                incarnation: *incarnation,
                election_ms: config.election_ms(),
                sync_us,
                ..ExtraMessage::default()
            }),
            ..RaftMessage::default()
        }
    }
}

/// If `message` is a liveness heartbeat, returns its sender and payload.
pub(super) fn parse_liveness_heartbeat(message: &RaftMessage) -> Option<(StoreId, ExtraMessage)> {
    let extra = message.extra_msg.as_ref()?;
    if message.region_id != 0 || extra.r#type() != ExtraMessageType::MsgStoreAlive {
        return None;
    }
    Some((message.from_peer?.store(), extra.clone()))
}
