//! Tracks the liveness of other stores through store-level liveness heartbeats. Sleeping replicas rely on these
//! instead of raft heartbeats ([`crate::peer`], module `sleep`).
//!
//! 1. Every few ticks, a raft worker sends a liveness heartbeat to each store it shares a region with.
//! 2. A store that sends no liveness heartbeat for an election timeout is *silent*, even if other messages arrive from
//!    it. A liveness heartbeat with a higher incarnation means that the store has restarted.
//! 3. A liveness heartbeat also carries the sender's election timeout, which should be the same on all stores, and its
//!    disk latency ([`crate::shared::disk_health`]).
//! 4. A waking replica is given the time since *any* message came from a store. A leader on that store has been quiet
//!    for at least that long.
//!
//! **Invariant.** A store sends liveness heartbeats only while all its raft workers are ticking. Otherwise a hung
//! worker would keep sleeping followers from electing new leaders. Checked by
//! `a_store_is_silent_while_one_of_its_workers_hangs`.
//!
//! Each worker measures time in its own ticks, as its replicas do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use skerry_proto::types::StoreId;
use slog::warn;

use crate::planted::planted;
use crate::shared::store_context::{StoreContext, StoreCounters};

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
    /// Its sync latency; `u64::MAX` if its disk hangs.
    sync_us: u64,
}

pub(super) struct LivenessTracker {
    environment: StoreContext,
    worker: usize,
    ticks: u64,
    /// Stores that share a region with this worker, or recently did.
    stores: BTreeMap<StoreId, RemoteStore>,
}

impl LivenessTracker {
    pub(super) fn new(environment: &StoreContext, worker: usize) -> LivenessTracker {
        LivenessTracker {
            environment: environment.clone(),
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
            if store != self.environment.store_id {
                let unknown = RemoteStore {
                    last_message_tick: self.ticks,
                    last_heartbeat_tick: self.ticks,
                    ..RemoteStore::default()
                };
                self.stores.entry(store).or_insert(unknown);
            }
        }
    }

    /// Called when a replica falls asleep. It has just heard from the stores it depends on, so their liveness heartbeat
    /// timeouts restart now.
    pub(super) fn reset_timeouts(
        &mut self,
        region: &metapb::Region,
        depends_on: impl Fn(StoreId) -> bool,
    ) {
        for store in region.peers.iter().map(metapb::Peer::store).filter(|store| depends_on(*store))
        {
            let ticks = self.ticks;
            self.stores.entry(store).and_modify(|neighbour| neighbour.last_heartbeat_tick = ticks);
        }
    }

    /// Stops tracking stores that hold none of these regions.
    pub(super) fn track_only<'a>(&mut self, regions: impl Iterator<Item = &'a metapb::Region>) {
        let stores = regions.flat_map(|region| region.peers.iter().map(metapb::Peer::store));
        let sharing: BTreeSet<StoreId> = stores.collect();
        self.stores.retain(|store, _| sharing.contains(store));
    }

    /// Records a message of any kind from `store`.
    pub(super) fn record_message(&mut self, store: StoreId) {
        let ticks = self.ticks;
        self.stores.entry(store).and_modify(|neighbour| neighbour.last_message_tick = ticks);
    }

    /// Records a liveness heartbeat. Returns whether the store has restarted.
    pub(super) fn record_heartbeat(&mut self, store: StoreId, liveness: &ExtraMessage) -> bool {
        self.record_message(store);
        self.check_election_timeout(store, liveness.election_ms);
        let Some(neighbour) = self.stores.get_mut(&store) else { return false };
        neighbour.sync_us = liveness.sync_us;
        let incarnation = liveness.incarnation;
        neighbour.last_heartbeat_tick = self.ticks;
        // Liveness heartbeats from an earlier incarnation may arrive late.
        let before = neighbour.incarnation;
        neighbour.incarnation = before.max(incarnation);
        before != 0 && incarnation > before
    }

    /// Warns of a mismatch: leases are only safe if all stores use the same election timeout.
    fn check_election_timeout(&mut self, store: StoreId, election_ms: u64) {
        let Some(neighbour) = self.stores.get_mut(&store) else { return };
        let own = self.environment.config.election_ms();
        let is_news = std::mem::replace(&mut neighbour.election_ms, election_ms) != election_ms;
        if is_news && election_ms != 0 && election_ms != own {
            warn!(self.environment.logger, "another store has a different election timeout: a leader may \
                answer reads after it was replaced; give all stores the same tick-interval and election-ticks";
                "store" => store.get(), "its_ms" => election_ms, "own_ms" => own);
            StoreCounters::add(&self.environment.counters.election_timeout_mismatches, 1);
        }
    }

    /// Returns another store's sync latency, or `Duration::MAX` if it is silent or its disk hangs.
    pub(super) fn sync_latency(&self, store: StoreId) -> Duration {
        let timeout = self.environment.config.election_ticks as u64;
        let neighbour = self
            .stores
            .get(&store)
            .filter(|neighbour| neighbour.last_heartbeat_tick + timeout > self.ticks);
        neighbour.map_or(Duration::MAX, |neighbour| match neighbour.sync_us {
            u64::MAX => Duration::MAX,
            sync_us => Duration::from_micros(sync_us),
        })
    }

    /// Returns the ticks since the last message from `store`.
    pub(super) fn ticks_since_message(&self, store: StoreId) -> u64 {
        self.stores.get(&store).map_or(0, |neighbour| self.ticks - neighbour.last_message_tick)
    }

    /// Advances time. Returns the stores that became silent at this tick.
    pub(super) fn tick(&mut self) -> Vec<StoreId> {
        self.ticks += 1;
        let now = self.environment.clock.monotonic();
        self.environment.worker_ticks.record_tick(self.worker, now);
        planted!(SilenceOverheard, return Vec::new());
        // Wait one tick beyond the election timeout, so that a replica that campaigns at once is rarely rejected by
        // voters that heard from the store slightly later.
        let timeout = self.environment.config.election_ticks as u64 + 1;
        let is_silent = |(store, neighbour): (&StoreId, &RemoteStore)| {
            (self.ticks == neighbour.last_heartbeat_tick + timeout).then_some(*store)
        };
        self.stores.iter().filter_map(is_silent).collect()
    }

    /// Returns the liveness heartbeats to send at this tick, if any.
    pub(super) fn liveness_heartbeats(&self) -> Vec<RaftMessage> {
        let StoreContext {
            config, clock, worker_ticks, disk_health, store_id, incarnation, ..
        } = &self.environment;
        let half = Duration::from_millis(config.tick_ms) * config.election_ticks as u32 / 2;
        let is_time = self.ticks.is_multiple_of(config.heartbeat_ticks as u64);
        if !is_time || !worker_ticks.have_all_ticked_since(clock.monotonic().saturating_sub(half)) {
            return Vec::new();
        }
        let of_store =
            |store: StoreId| metapb::Peer { store_id: store.get(), ..Default::default() };
        let liveness = |to: &StoreId| RaftMessage {
            from_peer: Some(of_store(*store_id)),
            to_peer: Some(of_store(*to)),
            extra_msg: Some(ExtraMessage {
                r#type: ExtraMessageType::MsgStoreAlive.into(),
                incarnation: *incarnation,
                election_ms: config.election_ms(),
                sync_us: if disk_health.stalled_ticks() >= config.hang_ticks {
                    u64::MAX
                } else {
                    u64::try_from(disk_health.sync_latency().as_micros()).unwrap_or(u64::MAX)
                },
                ..ExtraMessage::default()
            }),
            ..RaftMessage::default()
        };
        self.stores.keys().map(liveness).collect()
    }
}

/// If `message` is a liveness heartbeat, returns its sender and payload.
pub(super) fn parse_liveness_heartbeat(message: &RaftMessage) -> Option<(StoreId, ExtraMessage)> {
    let extra = message.extra_msg.as_ref()?;
    let is_liveness = message.region_id == 0 && extra.r#type() == ExtraMessageType::MsgStoreAlive;
    is_liveness.then_some((message.from_peer?.store(), extra.clone()))
}
