//! Store liveness: one heartbeat between each pair of stores, in place of the heartbeats of all their regions.
//!
//! Each heartbeat asks its receiver for [support](crate::lease), and acknowledges the newest heartbeat in the other
//! direction. Heartbeats are sent by the tick thread and handled on the thread that receives them, so they never wait
//! for a raft worker, and wake none. Workers check [`StoreLiveness::version`] at their ticks.
//!
//! Heartbeats keep followers bound, so they also carry the releases that may not have arrived by themselves.
//!
//! Silence is counted in ticks, so that a process that was paused does not take all other stores for dead.
//!
//! **Invariant.** A store sends no heartbeats while one of its raft workers or its disk hangs. Otherwise the followers
//! of its leaders would stay bound to them. Checked by `a_store_is_silent_while_one_of_its_workers_hangs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{
    CheckState, ExtraMessage, ExtraMessageType, Liveness, RaftMessage, Release,
};
use skerry_proto::types::{PeerId, StoreId};

use crate::config::RaftConfig;
use crate::lease::{Acknowledgement, Epoch, Grant, Heartbeat, Lease, RestartWait, Support};
use crate::planted::planted_bug;
use crate::shared::disk_health::DiskHealth;
use crate::shared::disk_space::SnapshotSpace;
use crate::shared::store_check::StoreChecks;

/// The sync latency that a store reports while its disk hangs.
const HUNG_DISK_SYNC_US: u64 = u64::MAX;
/// How many round trips are kept. By default they cover 15 seconds, which is enough to estimate packet loss.
const RECENT_ROUND_TRIPS: usize = 75;
/// The most releases in one heartbeat, which must stay small.
const RELEASES_MAX: usize = 64;
/// With this many stores known, heartbeats from unknown ones are ignored. No cluster has that many.
pub(super) const STORES_MAX: usize = 65_536;

/// The measurements of the link to another store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStats {
    pub store_id: StoreId,
    /// The smoothed round trip. `None` before the first acknowledgement.
    pub round_trip: Option<Duration>,
    /// The time since the store last acknowledged a new heartbeat. It grows if either direction fails.
    pub silence: Duration,
    /// Whether that time exceeds the election timeout.
    pub is_unreachable: bool,
    /// The latest round trips, oldest first.
    pub recent_round_trips: Vec<Duration>,
    /// The time since the store's last heartbeat arrived, or `None` if none has.
    pub since_heartbeat: Option<Duration>,
    /// The state that the store announces of its [checks](super::store_check).
    pub check_state: CheckState,
    /// Why it fails the checks that this store makes.
    pub check_failure: Option<String>,
}

/// What replicas need to know about another store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreStatus {
    pub(crate) incarnation: u64,
    /// The epoch in which this store supports the other, or `None` if the other is silent.
    pub(crate) supported: Option<Epoch>,
    /// The newest known epoch in which the other store supports this one.
    pub(crate) granted: Option<Epoch>,
    /// Whether the store has acknowledged nothing new for an election timeout.
    pub(crate) is_unreachable: bool,
}

/// The state of the exchange with one other store.
#[derive(Debug)]
struct Link {
    support: Support,
    grant: Grant,
    /// Whether any heartbeat has arrived.
    is_known: bool,
    incarnation: u64,
    /// The raft workers that share a region with the store.
    workers: BTreeSet<usize>,
    /// Whether the store asks for heartbeats. It may know of a shared region that this store has not heard of.
    is_requested: bool,
    /// When its newest heartbeat arrived.
    received_at: MonotonicTime,
    ticks_since_heartbeat: u64,
    ticks_since_acknowledgement: u64,
    round_trip: Option<Duration>,
    recent_round_trips: VecDeque<Duration>,
    /// The election timeout that it last reported, or 0.
    election_ms: u64,
    /// Its sync latency in microseconds, or [`HUNG_DISK_SYNC_US`].
    sync_us: u64,
    /// Its space for snapshots. Unlimited until it has said otherwise.
    snapshot_space: SnapshotSpace,
    /// The releases for the next heartbeats, by region id.
    releases: BTreeMap<u64, Release>,
    /// The keys of `releases`, oldest first.
    release_order: VecDeque<u64>,
}

impl Link {
    fn is_in_use(&self) -> bool {
        !self.workers.is_empty() || (self.is_requested && self.support.epoch().is_some())
    }

    /// Takes the releases for one heartbeat.
    fn take_releases(&mut self) -> Vec<Release> {
        let count = self.release_order.len().min(RELEASES_MAX);
        let region_ids = self.release_order.drain(..count);
        region_ids.filter_map(|region_id| self.releases.remove(&region_id)).collect()
    }

    /// Keeps a sample, and adds it to the moving average with a weight of an eighth.
    fn record_round_trip(&mut self, sample: Duration) {
        if self.recent_round_trips.len() == RECENT_ROUND_TRIPS {
            self.recent_round_trips.pop_front();
        }
        self.recent_round_trips.push_back(sample);

        let mean = self.round_trip.unwrap_or(sample);
        self.round_trip = Some((mean * 7 + sample) / 8);
    }
}

/// A store's knowledge of which other stores are alive, and of the support between them.
#[derive(Debug)]
pub struct StoreLiveness {
    store_id: StoreId,
    incarnation: u64,
    config: RaftConfig,
    /// A link is never removed, because its epochs must not be used again.
    links: RwLock<BTreeMap<StoreId, Link>>,
    version: AtomicU64,
    heartbeats_received: AtomicU64,
    started_at: MonotonicTime,
    /// Ticks since the store started.
    ticks: AtomicU64,
    restart_wait: RestartWait,
    is_restart_wait_over: AtomicBool,
    /// For each raft worker, the ticks since it last began a round.
    stalled_ticks: Vec<AtomicU64>,
}

impl StoreLiveness {
    /// `earlier_support` is how long the support that the store gave before it started may still last.
    pub fn new(
        store_id: StoreId,
        incarnation: u64,
        config: &RaftConfig,
        started_at: MonotonicTime,
        earlier_support: Duration,
    ) -> StoreLiveness {
        let restart_wait = RestartWait::new(started_at, earlier_support);
        StoreLiveness {
            store_id,
            incarnation,
            config: config.clone(),
            links: RwLock::default(),
            version: AtomicU64::new(0),
            heartbeats_received: AtomicU64::new(0),
            started_at,
            ticks: AtomicU64::new(0),
            restart_wait,
            is_restart_wait_over: AtomicBool::new(restart_wait.is_over(started_at)),
            stalled_ticks: (0..config.workers).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Returns the measurements for the stores that share a region with this one, ordered by id.
    pub(crate) fn link_stats(&self, checks: &StoreChecks, now: MonotonicTime) -> Vec<LinkStats> {
        let links = self.links.read();
        let shared = links.iter().filter(|(_, link)| !link.workers.is_empty());
        shared
            .map(|(store_id, link)| LinkStats {
                store_id: *store_id,
                round_trip: link.round_trip,
                silence: self.duration_of(link.ticks_since_acknowledgement),
                is_unreachable: self.status_of(link).is_unreachable,
                recent_round_trips: link.recent_round_trips.iter().copied().collect(),
                since_heartbeat: link
                    .is_known
                    .then(|| self.duration_of(link.ticks_since_heartbeat)),
                check_state: checks.state_of(*store_id),
                check_failure: checks.failure_of(*store_id, now),
            })
            .collect()
    }

    /// Returns the stores with which heartbeats pass in both directions, ordered by id.
    pub(crate) fn reachable_stores(&self) -> Vec<StoreId> {
        let links = self.links.read();
        let reachable = links.iter().filter(|(_, link)| {
            link.is_in_use() && link.is_known && !self.status_of(link).is_unreachable
        });
        reachable.map(|(store_id, _)| *store_id).collect()
    }

    /// A number that changes whenever the status of any store does.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// How many liveness heartbeats have arrived. Nothing else changes the support that leases rest on.
    pub(crate) fn heartbeats_received(&self) -> u64 {
        self.heartbeats_received.load(Ordering::Relaxed)
    }

    /// Ticks since the store started.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks.load(Ordering::SeqCst)
    }

    /// Whether all promises from before the store started have ended.
    pub(crate) fn is_restart_wait_over(&self) -> bool {
        self.is_restart_wait_over.load(Ordering::SeqCst)
    }

    pub(crate) fn status(&self, store: StoreId) -> StoreStatus {
        self.links.read().get(&store).map(|link| self.status_of(link)).unwrap_or_default()
    }

    /// Returns when a lease expires, given the support that is known now.
    pub fn lease_expiry(
        &self,
        lease: &Lease,
        region: &metapb::Region,
        leader: PeerId,
    ) -> Option<MonotonicTime> {
        let links = self.links.read();
        let grant_of = |store| links.get(&store).map(|link| link.grant).unwrap_or_default();
        lease.expires_at(region, leader, grant_of)
    }

    /// Returns the round trip to a store in whole ticks, but at most an election timeout.
    pub(crate) fn round_trip_ticks(&self, store: StoreId) -> u64 {
        let round_trip = self.links.read().get(&store).and_then(|link| link.round_trip);
        let round_trip = round_trip.unwrap_or_default().min(self.support_duration());
        microseconds(round_trip) / 1_000 / self.config.tick_ms
    }

    /// Returns the round trip to the farthest store in whole ticks, without any time that messages spend in queues.
    pub(crate) fn distance_ticks(&self) -> usize {
        let links = self.links.read();
        let live = links.values().filter(|link| link.support.epoch().is_some());
        let farthest = live.filter_map(|link| link.recent_round_trips.iter().min().copied()).max();
        let ticks = microseconds(farthest.unwrap_or_default()) / 1_000 / self.config.tick_ms;
        usize::try_from(ticks).unwrap_or(usize::MAX).min(self.config.election_ticks)
    }

    /// Returns another store's sync latency, or `Duration::MAX` if it is silent or its disk hangs.
    pub(crate) fn sync_latency(&self, store: StoreId) -> Duration {
        match self.links.read().get(&store) {
            Some(link) if link.support.epoch().is_some() && link.sync_us != HUNG_DISK_SYNC_US => {
                Duration::from_micros(link.sync_us)
            }
            _ => Duration::MAX,
        }
    }

    /// Returns another store's space for snapshots, which is unlimited if it is not known.
    pub(crate) fn snapshot_space(&self, store: StoreId) -> SnapshotSpace {
        self.links.read().get(&store).map_or(SnapshotSpace::UNLIMITED, |link| link.snapshot_space)
    }

    /// Starts exchanging heartbeats with the other stores of a region that `worker` owns.
    pub(crate) fn track(&self, worker: usize, region: &metapb::Region) {
        let mut links = self.links.write();
        let stores = region.peers.iter().map(metapb::Peer::store);
        for store in stores.filter(|store| *store != self.store_id) {
            let link = links.entry(store).or_insert_with(|| self.new_link());
            if !link.is_in_use() {
                // The store had nothing to acknowledge so far.
                link.ticks_since_acknowledgement = 0;
            }
            link.workers.insert(worker);
        }
    }

    /// Records that `worker` shares regions with no other stores than these.
    pub(crate) fn track_only(&self, worker: usize, stores: &BTreeSet<StoreId>) {
        for (store, link) in self.links.write().iter_mut() {
            if !stores.contains(store) {
                link.workers.remove(&worker);
            }
        }
    }

    /// Sends `release` with one of the next heartbeats to `store`.
    pub(crate) fn queue_release(&self, store: StoreId, release: Release) {
        if let Some(link) = self.links.write().get_mut(&store)
            && link.releases.insert(release.region_id, release).is_none()
        {
            link.release_order.push_back(release.region_id);
        }
    }

    /// Lets the current support for a store run out, and with it all promises to its leaders.
    pub(crate) fn withdraw_support(&self, store: StoreId) {
        if let Some(link) = self.links.write().get_mut(&store) {
            link.support.withdraw();
        }
    }

    /// Records that a raft worker is making progress, however long its queue is.
    pub(crate) fn record_round(&self, worker: usize) {
        // Most rounds only read, so that workers do not contend for the cache line.
        let stalled_ticks = &self.stalled_ticks[worker];
        if stalled_ticks.load(Ordering::Relaxed) > 0 {
            stalled_ticks.store(0, Ordering::Relaxed);
        }
    }

    /// Whether a raft worker has been hung for so long that other stores have replaced its leaders.
    pub(crate) fn has_worker_lost_leaders(&self, worker: usize) -> bool {
        // The store goes silent after one election timeout, and an election takes up to two more.
        self.stalled_ticks[worker].load(Ordering::Relaxed) > 3 * self.timeout_ticks()
    }

    /// Handles a liveness heartbeat. Returns the sender's election timeout in milliseconds, if that is news.
    pub(crate) fn receive(&self, message: &RaftMessage, now: MonotonicTime) -> Option<u64> {
        let sender = message.from_peer?.store();
        let extra = message.extra_msg.as_ref()?;
        // A store may have taken over the address of another.
        if message.to_peer?.store() != self.store_id || sender == self.store_id {
            return None;
        }

        let mut links = self.links.write();
        if links.len() >= STORES_MAX && !links.contains_key(&sender) {
            return None;
        }
        let link = links.entry(sender).or_insert_with(|| self.new_link());
        let former_election_ms = link.election_ms;
        self.update(link, |link| self.on_heartbeat(link, extra, now));
        self.heartbeats_received.fetch_add(1, Ordering::Relaxed);
        (link.election_ms != former_election_ms).then_some(link.election_ms)
    }

    fn on_heartbeat(&self, link: &mut Link, extra: &ExtraMessage, now: MonotonicTime) {
        let liveness = extra.liveness.as_deref().cloned().unwrap_or_default();
        let sent_at = Duration::from_micros(liveness.sent_at_us);
        if !link.support.on_heartbeat(Heartbeat { incarnation: extra.incarnation, sent_at }, now) {
            return;
        }

        link.is_known = true;
        link.incarnation = extra.incarnation;
        link.received_at = now;
        link.ticks_since_heartbeat = 0;
        link.is_requested = !liveness.is_response_only;
        link.election_ms = extra.election_ms;
        link.sync_us = extra.sync_us;
        link.snapshot_space = SnapshotSpace {
            free_bytes: liveness.snapshot_bytes_max.unwrap_or(u64::MAX),
            compaction_bytes: liveness.compaction_bytes.unwrap_or(u64::MAX),
        };

        let heartbeat = Heartbeat {
            incarnation: liveness.acknowledged_incarnation,
            sent_at: Duration::from_micros(liveness.acknowledged_sent_at_us),
        };
        let acknowledgement = Acknowledgement {
            heartbeat,
            epoch: Epoch(liveness.support_epoch),
            duration: Duration::from_millis(extra.election_ms),
        };
        // No epoch is 0, so that means no support. Only a new acknowledgement proves that both directions work.
        if liveness.support_epoch != 0
            && link.grant.on_acknowledgement(acknowledgement, self.incarnation, now)
        {
            link.ticks_since_acknowledgement = 0;
            // The acknowledgement has waited for the other store's next heartbeat, which is not the link's delay.
            let delay = Duration::from_micros(liveness.acknowledgement_delay_us);
            link.record_round_trip(now.saturating_sub(heartbeat.sent_at + delay));
        }
    }

    /// Ends the support for silent stores, and returns the heartbeats to send at this tick.
    pub(crate) fn tick(
        &self,
        now: MonotonicTime,
        disk: &DiskHealth,
        snapshot_space: SnapshotSpace,
    ) -> Vec<RaftMessage> {
        let ticks = 1 + self.ticks.fetch_add(1, Ordering::SeqCst);

        // Like support, the wait ends only when both the clock and the ticks say so. The clock may jump ahead.
        if self.restart_wait.is_over(now.min(self.started_at + self.duration_of(ticks))) {
            self.is_restart_wait_over.store(true, Ordering::SeqCst);
        }

        let is_silent = self.tick_hang_check(disk);
        let is_due = ticks.is_multiple_of(self.config.heartbeat_ticks as u64);
        let sync_us = if disk.stalled_ticks() >= self.config.hang_ticks {
            HUNG_DISK_SYNC_US
        } else {
            microseconds(disk.sync_latency())
        };

        let mut heartbeats = Vec::new();
        for (store, link) in self.links.write().iter_mut() {
            self.update(link, |link| self.count_silence(link, now));

            // A lease must outlast a round trip and a heartbeat interval at each end, so send at every tick if the
            // round trip exceeds an eighth of the election timeout.
            let is_slow = link.round_trip > Some(self.support_duration() / 8);
            if link.is_in_use() && !is_silent && (is_due || is_slow) {
                heartbeats.push(self.heartbeat_to(*store, link, now, sync_us, snapshot_space));
            }
        }
        heartbeats
    }

    fn count_silence(&self, link: &mut Link, now: MonotonicTime) {
        planted_bug!(SilenceOverheard, return);
        link.ticks_since_heartbeat += 1;
        link.ticks_since_acknowledgement += 1;
        // The ticks and the clock must both have run out. After a pause of this process, only the clock has.
        if link.ticks_since_heartbeat > self.timeout_ticks() {
            link.support.expire(now);
        }
    }

    /// Counts a tick against each raft worker, and returns whether one of them or the disk hangs.
    fn tick_hang_check(&self, disk: &DiskHealth) -> bool {
        planted_bug!(HungStoreSupported, return false);

        // Leaders on a hung disk first get an election timeout to transfer, which is faster than an election.
        let mut is_hung = disk.stalled_ticks() >= self.config.hang_ticks + self.timeout_ticks();
        for stalled_ticks in &self.stalled_ticks {
            is_hung |= stalled_ticks.fetch_add(1, Ordering::Relaxed) >= self.timeout_ticks();
        }
        is_hung
    }

    /// Builds a liveness heartbeat. It belongs to no region, so its peers have only a store id.
    fn heartbeat_to(
        &self,
        store: StoreId,
        link: &mut Link,
        now: MonotonicTime,
        sync_us: u64,
        snapshot_space: SnapshotSpace,
    ) -> RaftMessage {
        let mut liveness = Liveness {
            sent_at_us: microseconds(now),
            is_response_only: link.workers.is_empty(),
            snapshot_bytes_max: Some(snapshot_space.free_bytes),
            compaction_bytes: Some(snapshot_space.compaction_bytes),
            releases: link.take_releases(),
            ..Liveness::default()
        };
        if let Some(Acknowledgement { heartbeat, epoch, .. }) = link.support.acknowledgement() {
            liveness.support_epoch = epoch.0;
            liveness.acknowledged_incarnation = heartbeat.incarnation;
            liveness.acknowledged_sent_at_us = microseconds(heartbeat.sent_at);
            liveness.acknowledgement_delay_us = microseconds(now.saturating_sub(link.received_at));
        }

        RaftMessage {
            from_peer: Some(metapb::Peer { store_id: self.store_id.get(), ..Default::default() }),
            to_peer: Some(metapb::Peer { store_id: store.get(), ..Default::default() }),
            extra_msg: Some(ExtraMessage {
                r#type: ExtraMessageType::MsgStoreAlive.into(),
                incarnation: self.incarnation,
                election_ms: self.config.election_ms(),
                sync_us,
                liveness: Some(Box::new(liveness)),
                ..ExtraMessage::default()
            }),
            ..RaftMessage::default()
        }
    }

    /// Changes a link, and raises the version if that changes the store's status.
    fn update(&self, link: &mut Link, change: impl FnOnce(&mut Link)) {
        let before = self.status_of(link);
        change(link);
        if self.status_of(link) != before {
            self.version.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn status_of(&self, link: &Link) -> StoreStatus {
        StoreStatus {
            incarnation: link.incarnation,
            supported: link.support.epoch(),
            granted: link.grant.epoch(),
            is_unreachable: link.ticks_since_acknowledgement > self.timeout_ticks(),
        }
    }

    fn new_link(&self) -> Link {
        Link {
            support: Support::new(self.incarnation, self.support_duration()),
            grant: Grant::default(),
            is_known: false,
            incarnation: 0,
            workers: BTreeSet::new(),
            is_requested: false,
            received_at: Duration::ZERO,
            ticks_since_heartbeat: 0,
            ticks_since_acknowledgement: 0,
            round_trip: None,
            recent_round_trips: VecDeque::new(),
            election_ms: 0,
            sync_us: 0,
            snapshot_space: SnapshotSpace::UNLIMITED,
            releases: BTreeMap::new(),
            release_order: VecDeque::new(),
        }
    }

    fn support_duration(&self) -> Duration {
        Duration::from_millis(self.config.election_ms())
    }

    fn duration_of(&self, ticks: u64) -> Duration {
        Duration::from_millis(ticks * self.config.tick_ms)
    }

    fn timeout_ticks(&self) -> u64 {
        self.config.election_ticks as u64
    }
}

/// Whether `message` is a store's liveness heartbeat.
pub fn is_liveness_heartbeat(message: &RaftMessage) -> bool {
    let kind = message.extra_msg.as_ref().map(ExtraMessage::r#type);
    message.region_id == 0 && kind == Some(ExtraMessageType::MsgStoreAlive)
}

/// Returns the body of a liveness heartbeat.
pub(crate) fn liveness_in(heartbeat: &RaftMessage) -> Option<&Liveness> {
    heartbeat.extra_msg.as_ref()?.liveness.as_deref()
}

/// Returns the releases in a liveness heartbeat as the messages that they stand for.
pub(crate) fn releases_in(heartbeat: &RaftMessage) -> Vec<RaftMessage> {
    let Some(liveness) = liveness_in(heartbeat) else { return Vec::new() };

    let to_message = |release: &Release| RaftMessage {
        region_id: release.region_id,
        from_peer: heartbeat
            .from_peer
            .map(|peer| metapb::Peer { id: release.from_peer_id, ..peer }),
        to_peer: heartbeat.to_peer.map(|peer| metapb::Peer { id: release.to_peer_id, ..peer }),
        extra_msg: Some(ExtraMessage {
            r#type: ExtraMessageType::MsgRelease.into(),
            term: release.term,
            ..ExtraMessage::default()
        }),
        ..RaftMessage::default()
    };
    liveness.releases.iter().take(RELEASES_MAX).map(to_message).collect()
}

fn microseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
