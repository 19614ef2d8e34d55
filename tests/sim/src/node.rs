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
use skerry_raftstore::engine::format;
use skerry_raftstore::message::reply::Replies;
use skerry_raftstore::store::{Store, StoreParts};

use super::Settings;
use super::disk::Disk;
use super::trace::Moment;
use super::transactions::server::Server;

/// How much a clock may be off, in parts of a thousand.
pub(crate) const DRIFT_MAX: u64 = 50;

/// In nanoseconds.
const AN_HOUR: u64 = 3_600 * 1_000_000_000;

/// A clock that follows the simulated world at a pace of its own.
#[derive(Debug, Default)]
pub struct DriftingClock {
    /// Nanoseconds it shows.
    shows: AtomicU64,
    /// How far the wall clock is ahead.
    skew_ms: AtomicU64,
}

impl Clock for DriftingClock {
    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.shows.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        let shows_ms = self.shows.load(Ordering::Relaxed) / 1_000_000;
        1_700_000_000_000 + shows_ms + self.skew_ms.load(Ordering::Relaxed)
    }
}

/// A clock rate: local nanoseconds per simulated microsecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pace(u64);

impl Pace {
    const TRUE: Pace = Pace(1_000);

    fn any(rng: &mut Rng) -> Pace {
        Pace(rng.between(1_000 - DRIFT_MAX, 1_000 + DRIFT_MAX))
    }
}

pub struct Node {
    /// Its number among the nodes, from 0.
    pub number: usize,
    pub id: StoreId,
    /// `Some` while the store runs.
    pub store: Option<Store>,
    /// Counts replies that were dropped unanswered.
    pub replies: Arc<Replies>,
    /// How often the store has started. Events for an earlier life are dropped.
    pub life: u64,
    /// Until when it does nothing, if it is paused.
    pub paused_until: Moment,
    /// Which actors have a turn scheduled.
    pub scheduled: Vec<bool>,
    /// Until when each of its actors does nothing, if it is stalled.
    pub stalled: Vec<Moment>,
    /// How many times slower than usual its disk is.
    pub disk_slowness: u64,
    /// What a disk monitor would report. Outlives the store.
    pub(crate) disk_usage: DiskUsage,
    /// Outlives the store. `None` only inside `lose_power`.
    disk: Option<Disk>,
    pub(crate) clock: Arc<DriftingClock>,
    clock_pace: Pace,
    tick_pace: Pace,
    /// When the clock was last moved, and what it showed then.
    moved: (Moment, u64),
    /// The number of disk writes already hashed into the trace.
    pub traced_writes: u64,
    /// Until when its disk refuses writes, once it has begun to.
    pub fails_until: Moment,
    /// `Some` while the store runs, in runs with transactions.
    pub server: Option<Server>,
    /// The same, in runs with etcd's tenants.
    pub(crate) etcd: Option<crate::etcd::server::Server>,
    /// The settings of the run, if it has transactions.
    transactional: Option<Settings>,
    /// The newest data format that its program reads, and the one that its directory is marked with.
    pub formats: (u32, u32),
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
            replies: Replies::new(),
            life: 0,
            paused_until: 0,
            scheduled: Vec::new(),
            stalled: Vec::new(),
            disk_slowness: 1,
            disk_usage: DiskUsage::Enough,
            disk: Some(Disk::new()),
            clock: Arc::new(DriftingClock::default()),
            clock_pace: Pace::TRUE,
            tick_pace: Pace::TRUE,
            moved: (0, 0),
            traced_writes: 0,
            fails_until: 0,
            server: None,
            etcd: None,
            transactional: None,
            formats: (format::NEWEST, format::FIRST),
            is_lost: false,
        }
    }

    /// Makes the store serve transactions from its next start.
    pub fn serve_transactions(&mut self, settings: &Settings) {
        self.transactional = Some(settings.clone());
        self.disk().note();
    }

    pub fn disk(&self) -> &Disk {
        self.disk.as_ref().expect("a disk is taken only while power is lost")
    }

    pub(crate) fn set_disk_usage(&mut self, usage: DiskUsage) {
        self.disk_usage = usage;
        if let Some(store) = &self.store {
            store.handle().disk_space().set_own(usage);
        }
    }

    /// Whether the store is running and not paused.
    pub fn is_awake(&self, now: Moment) -> bool {
        self.store.is_some() && self.paused_until <= now
    }

    /// Starts the store with a random clock reading. Returns false if it lost power while starting.
    pub fn start(&mut self, config: &RaftConfig, seed: u64, now: Moment, rng: &mut Rng) -> bool {
        assert!(self.store.is_none(), "{} runs already", self.id);
        self.life += 1;
        self.paused_until = 0;
        self.replies = Replies::new();
        self.moved = (now, rng.below(AN_HOUR));
        self.move_clock(now);
        let store = Store::open(StoreParts {
            store_id: self.id,
            engine: self.disk().engine(),
            log: self.disk().log(),
            snapshots: self.disk().snapshots().to_path_buf(),
            clock: self.clock.clone(),
            config: config.clone(),
            seed,
            logger: slog::Logger::root(slog::Discard, slog::o!()),
        });
        if self.disk().is_unplugged() {
            return false;
        }
        let store = store.unwrap_or_else(|error| panic!("{} does not start: {error}", self.id));
        store.handle().disk_space().set_own(self.disk_usage);
        self.scheduled = vec![false; store.actors()];
        self.stalled = vec![0; store.actors()];
        let serves = |settings| {
            Server::new(self.id, &store, self.disk().engine(), self.clock.clone(), settings)
        };
        self.server = self.transactional.as_ref().map(serves);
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
        if self.transactional.is_some() {
            self.disk().note();
        }
        self.traced_writes = 0;
    }

    /// Picks new rates for the clock and the ticks.
    pub fn drift(&mut self, now: Moment, rng: &mut Rng) {
        self.move_clock(now);
        self.clock_pace = Pace::any(rng);
        self.tick_pace = Pace::any(rng);
    }

    /// Makes the wall clock jump either way and the monotonic clock forward. No machine should do the latter, but raft
    /// leases must survive it. Runs with transactions skip it: they use the monotonic clock to bound the timestamps
    /// that the scheduler may have issued. So do runs with etcd's tenants, whose leases end by that clock.
    pub fn leap(&mut self, now: Moment, rng: &mut Rng) {
        self.move_clock(now);
        if self.transactional.is_none() && self.etcd.is_none() {
            self.moved.1 += rng.below(AN_HOUR);
        }
        self.clock.skew_ms.store(rng.below(AN_HOUR / 1_000_000), Ordering::Relaxed);
        self.move_clock(now);
    }

    /// Ends clock drift, disk slowness, lack of space and stalls.
    pub fn set_right(&mut self, now: Moment) {
        self.move_clock(now);
        (self.clock_pace, self.tick_pace) = (Pace::TRUE, Pace::TRUE);
        self.disk_slowness = 1;
        self.set_disk_usage(DiskUsage::Enough);
        self.stalled.fill(0);
    }

    /// Lets the time up to `now` pass without the clock, as in a frozen virtual machine.
    pub fn skip_clock(&mut self, now: Moment) {
        self.moved.0 = now;
    }

    /// Advances the clock to the simulated time `now`.
    pub fn move_clock(&mut self, now: Moment) {
        let shows = u64::try_from(self.shows_at(now).as_nanos()).expect("less than centuries");
        self.moved = (now, shows);
        self.clock.shows.store(shows, Ordering::Relaxed);
    }

    /// Returns the clock's reading at `now`, which must not precede the last move.
    pub fn shows_at(&self, now: Moment) -> Duration {
        let (before, showed) = self.moved;
        Duration::from_nanos(showed + (now - before) * self.clock_pace.0)
    }

    /// Returns the length of a tick in simulated time.
    pub fn tick_length(&self, tick_ms: u64) -> Moment {
        tick_ms * 1_000_000 / self.tick_pace.0
    }
}
