//! One store of the simulated cluster: its disk, its clock, and the store itself while it runs.
//!
//! A clock runs up to a twentieth too fast or too slow, ticks come at a pace of their own, and after a restart
//! the clock may show anything, as after a reboot. Nothing in a store may rely on more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_base::time::Clock;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::message::reply::ReplyTracker;
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_storage::storage::etcd::REGION_POLICIES;

use super::Settings;
use super::disk::Disk;
use super::trace::Moment;
use super::transactions::server::Server;

/// How much a clock may be off, in parts of a thousand.
pub(crate) const DRIFT_MAX: u64 = 50;

/// In nanoseconds.
const HOUR_NS: u64 = 3_600 * 1_000_000_000;

/// A clock that follows the simulated world at a pace of its own.
#[derive(Debug, Default)]
pub struct DriftingClock {
    /// Nanoseconds it shows.
    reading_ns: AtomicU64,
    /// How far the wall clock is ahead.
    skew_ms: AtomicU64,
}

impl Clock for DriftingClock {
    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.reading_ns.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        let shows_ms = self.reading_ns.load(Ordering::Relaxed) / 1_000_000;
        1_700_000_000_000 + shows_ms + self.skew_ms.load(Ordering::Relaxed)
    }
}

/// A clock rate: local nanoseconds per simulated microsecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClockRate(u64);

impl ClockRate {
    const EXACT: ClockRate = ClockRate(1_000);

    fn random(rng: &mut Rng) -> ClockRate {
        ClockRate(rng.between(1_000 - DRIFT_MAX, 1_000 + DRIFT_MAX))
    }
}

pub struct Node {
    /// Its number among the nodes, from 0.
    pub number: usize,
    pub id: StoreId,
    /// `Some` while the store runs.
    pub store: Option<Store>,
    /// Counts replies that were dropped unanswered.
    pub replies: Arc<ReplyTracker>,
    /// How often the store has started. Events for an earlier life are dropped.
    pub incarnation: u64,
    /// Until when it does nothing, if it is paused.
    pub paused_until: Moment,
    /// Which actors have a turn scheduled.
    pub scheduled: Vec<bool>,
    /// Until when each of its actors does nothing, if it is stalled.
    pub stalled_until: Vec<Moment>,
    /// How many times slower than usual its disk is.
    pub disk_slowdown: u64,
    /// What a disk monitor would report. Outlives the store.
    pub(crate) disk_usage: DiskUsage,
    /// Outlives the store. `None` only inside `lose_power`.
    disk: Option<Disk>,
    pub(crate) clock: Arc<DriftingClock>,
    clock_rate: ClockRate,
    tick_rate: ClockRate,
    /// When the clock was last moved, and what it showed then.
    last_clock_update: (Moment, u64),
    /// The number of disk writes already hashed into the trace.
    pub traced_writes: u64,
    /// Until when its disk refuses writes, once it has begun to.
    pub disk_fails_until: Moment,
    /// `Some` while the store runs, in runs with transactions.
    pub server: Option<Server>,
    /// The same, in runs with etcd's tenants.
    pub(crate) etcd: Option<crate::etcd::server::Server>,
    /// The settings of the run, if it has transactions.
    txn_settings: Option<Settings>,
    /// Whether it is gone for good.
    pub is_lost: bool,
}

impl Node {
    /// A node with an empty disk, not running.
    pub fn new(number: usize, id: StoreId) -> Node {
        Node {
            number,
            id,
            store: None,
            replies: ReplyTracker::new(),
            incarnation: 0,
            paused_until: 0,
            scheduled: Vec::new(),
            stalled_until: Vec::new(),
            disk_slowdown: 1,
            disk_usage: DiskUsage::Enough,
            disk: Some(Disk::new()),
            clock: Arc::new(DriftingClock::default()),
            clock_rate: ClockRate::EXACT,
            tick_rate: ClockRate::EXACT,
            last_clock_update: (0, 0),
            traced_writes: 0,
            disk_fails_until: 0,
            server: None,
            etcd: None,
            txn_settings: None,
            is_lost: false,
        }
    }

    /// Makes the store serve transactions from its next start.
    pub fn serve_transactions(&mut self, settings: &Settings) {
        self.txn_settings = Some(settings.clone());
        self.disk().start_recording();
    }

    pub fn disk(&self) -> &Disk {
        self.disk.as_ref().expect("a disk is taken only while power is lost")
    }

    pub(crate) fn set_disk_usage(&mut self, usage: DiskUsage) {
        self.disk_usage = usage;
        if let Some(store) = &self.store {
            store.handle().disk_space().set_local_usage(usage);
        }
    }

    /// Whether the store is running and not paused.
    pub fn is_active(&self, now: Moment) -> bool {
        self.store.is_some() && self.paused_until <= now
    }

    /// Starts the store with a random clock reading. Returns false if it lost power while starting.
    pub fn start(&mut self, config: &RaftConfig, seed: u64, now: Moment, rng: &mut Rng) -> bool {
        assert!(self.store.is_none(), "{} runs already", self.id);
        self.incarnation += 1;
        self.paused_until = 0;
        self.replies = ReplyTracker::new();
        self.last_clock_update = (now, rng.below(HOUR_NS));
        self.advance_clock(now);
        let store = Store::open(StoreOptions {
            store_id: self.id,
            engine: self.disk().engine(),
            log: self.disk().log(),
            snapshots: self.disk().snapshot_directory().to_path_buf(),
            clock: self.clock.clone(),
            config: config.clone(),
            policies: REGION_POLICIES,
            seed,
            logger: slog::Logger::root(slog::Discard, slog::o!()),
        });
        if self.disk().is_failing() {
            return false;
        }
        let store = store.unwrap_or_else(|error| panic!("{} does not start: {error}", self.id));
        store.handle().disk_space().set_local_usage(self.disk_usage);
        self.scheduled = vec![false; store.actor_count()];
        self.stalled_until = vec![0; store.actor_count()];
        let serves = |settings| {
            Server::new(self.id, &store, self.disk().engine(), self.clock.clone(), settings)
        };
        self.server = self.txn_settings.as_ref().map(serves);
        self.store = Some(store);
        true
    }

    /// Stops the store abruptly. Its writes survive.
    pub fn kill(&mut self) {
        self.replies.disarm();
        self.server = None;
        self.etcd = None;
        self.store = None;
    }

    /// Stops the store and loses some of its unsynced writes.
    pub fn lose_power(&mut self, rng: &mut Rng) {
        self.kill();
        let disk = self.disk.take().expect("a disk is taken only here");
        self.disk = Some(disk.lose_power(rng));
        if self.txn_settings.is_some() {
            self.disk().start_recording();
        }
        self.traced_writes = 0;
    }

    /// Picks new rates for the clock and the ticks.
    pub fn drift(&mut self, now: Moment, rng: &mut Rng) {
        self.advance_clock(now);
        self.clock_rate = ClockRate::random(rng);
        self.tick_rate = ClockRate::random(rng);
    }

    /// Makes the wall clock jump either way and the monotonic clock forward. No machine should do the latter, but raft
    /// leases must survive it. Runs with transactions skip it: they use the monotonic clock to bound the timestamps
    /// that the scheduler may have issued. So do runs with etcd's tenants, whose leases end by that clock.
    pub fn jump_clock(&mut self, now: Moment, rng: &mut Rng) {
        self.advance_clock(now);
        if self.txn_settings.is_none() && self.etcd.is_none() {
            self.last_clock_update.1 += rng.below(HOUR_NS);
        }
        self.clock.skew_ms.store(rng.below(HOUR_NS / 1_000_000), Ordering::Relaxed);
        self.advance_clock(now);
    }

    /// Ends clock drift, disk slowness, lack of space and stalls.
    pub fn clear_faults(&mut self, now: Moment) {
        self.advance_clock(now);
        (self.clock_rate, self.tick_rate) = (ClockRate::EXACT, ClockRate::EXACT);
        self.disk_slowdown = 1;
        self.set_disk_usage(DiskUsage::Enough);
        self.stalled_until.fill(0);
    }

    /// Lets the time up to `now` pass without the clock, as in a frozen virtual machine.
    pub fn skip_clock(&mut self, now: Moment) {
        self.last_clock_update.0 = now;
    }

    /// Advances the clock to the simulated time `now`.
    pub fn advance_clock(&mut self, now: Moment) {
        let shows = u64::try_from(self.clock_at(now).as_nanos()).expect("less than centuries");
        self.last_clock_update = (now, shows);
        self.clock.reading_ns.store(shows, Ordering::Relaxed);
    }

    /// Returns the clock's reading at `now`, which must not precede the last move.
    pub fn clock_at(&self, now: Moment) -> Duration {
        let (before, showed) = self.last_clock_update;
        Duration::from_nanos(showed + (now - before) * self.clock_rate.0)
    }

    /// Returns the length of a tick in simulated time.
    pub fn tick_length(&self, tick_ms: u64) -> Moment {
        tick_ms * 1_000_000 / self.tick_rate.0
    }
}
