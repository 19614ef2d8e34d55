//! One store of the simulated cluster: its disk, its clock, and the store itself while it runs.
//!
//! A node's clock runs up to 5% too fast or too slow, and its ticks drift independently of the clock. After a restart
//! the clock has an arbitrary reading, as after a reboot. A store must not rely on any stronger guarantee.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_base::time::Clock;
use skerry_proto::metapb::{DiskUsage, Region};
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::message::reply::ReplyTracker;
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_storage::storage::etcd::REGION_POLICIES;

use super::Settings;
use super::disk::Disk;
use super::trace::Moment;
use super::transactions::server::Server;

/// The maximum error of a clock's rate, in parts per thousand.
pub(crate) const DRIFT_MAX: u64 = 50;

const HOUR_NS: u64 = 3_600 * 1_000_000_000;

/// A clock that follows the simulated time at its own rate.
#[derive(Debug, Default)]
pub struct DriftingClock {
    /// The reading of the monotonic clock.
    reading_ns: AtomicU64,
    /// How far the wall clock is ahead.
    skew_ms: AtomicU64,
}

impl Clock for DriftingClock {
    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.reading_ns.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        let reading_ms = self.reading_ns.load(Ordering::Relaxed) / 1_000_000;
        1_700_000_000_000 + reading_ms + self.skew_ms.load(Ordering::Relaxed)
    }
}

/// A clock rate: local nanoseconds per simulated microsecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockRate(u64);

impl ClockRate {
    const EXACT: ClockRate = ClockRate(1_000);
    pub(crate) const SLOWEST: ClockRate = ClockRate(1_000 - DRIFT_MAX);
    pub(crate) const FASTEST: ClockRate = ClockRate(1_000 + DRIFT_MAX);

    fn random(rng: &mut Rng) -> ClockRate {
        ClockRate(rng.between(1_000 - DRIFT_MAX, 1_000 + DRIFT_MAX))
    }
}

/// A simulated machine, which outlives the crashes of the store that runs on it.
pub struct Node {
    /// The node's index among all nodes.
    pub number: usize,
    pub id: StoreId,
    /// `Some` while the store runs.
    pub store: Option<Store>,
    /// Counts reply callbacks that were dropped without being called.
    pub replies: Arc<ReplyTracker>,
    /// How often the store has started. Events for an earlier incarnation are dropped.
    pub incarnation: u64,
    /// When the current pause ends. The node is not paused if this is in the past.
    pub paused_until: Moment,
    /// Which actors have a turn scheduled.
    pub scheduled: Vec<bool>,
    /// When the current stall of each actor ends.
    pub stalled_until: Vec<Moment>,
    /// The time of the last turn or tick that a stall or a pause has postponed. It stays even if the fault ends early.
    pub postponed_until: Moment,
    /// How many times slower than usual the disk is.
    pub disk_slowdown: u64,
    /// What a disk monitor would report. Outlives the store.
    pub(crate) disk_usage: DiskUsage,
    /// Outlives the store. `None` only inside `lose_power`.
    disk: Option<Disk>,
    pub(crate) clock: Arc<DriftingClock>,
    clock_rate: ClockRate,
    tick_rate: ClockRate,
    /// The simulated time at which the clock was last advanced.
    clock_updated_at: Moment,
    /// The reading of the clock at `clock_updated_at`.
    clock_base_ns: u64,
    /// The number of disk writes already hashed into the trace.
    pub traced_writes: u64,
    /// When a failing disk recovers. A write that fails before then is a disk error and not a power loss.
    pub disk_fails_until: Moment,
    /// `Some` while the store runs, in runs with transactions.
    pub server: Option<Server>,
    /// `Some` while the store runs, in runs with etcd tenants.
    pub(crate) etcd: Option<crate::etcd::server::Server>,
    /// The settings of the run, if it has transactions.
    txn_settings: Option<Settings>,
    /// Whether the node is permanently lost, and never restarts.
    pub is_lost: bool,
}

impl Node {
    /// Creates a stopped node with an empty disk.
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
            postponed_until: 0,
            disk_slowdown: 1,
            disk_usage: DiskUsage::Enough,
            disk: Some(Disk::new()),
            clock: Arc::new(DriftingClock::default()),
            clock_rate: ClockRate::EXACT,
            tick_rate: ClockRate::EXACT,
            clock_updated_at: 0,
            clock_base_ns: 0,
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

    /// Records that a turn or a tick has been postponed to `until`.
    pub(crate) fn record_postponement(&mut self, until: Moment) {
        self.postponed_until = self.postponed_until.max(until);
    }

    /// Whether the store is running and not paused.
    pub fn is_active(&self, now: Moment) -> bool {
        self.store.is_some() && self.paused_until <= now
    }

    /// Whether the store would serve a read of `region` at `now` as its leader in `term`, without asking another.
    pub(crate) fn would_serve_lease_read(
        &mut self,
        region: &Region,
        term: u64,
        now: Moment,
    ) -> bool {
        self.advance_clock(now);
        let Some(store) = &self.store else { return false };
        store.handle().reader().has_lease(region.region_id(), Term::new(term))
    }

    /// Starts the store with a random clock reading. Returns false if it lost power while starting.
    pub fn start(&mut self, config: &RaftConfig, seed: u64, now: Moment, rng: &mut Rng) -> bool {
        assert!(self.store.is_none(), "{} is already running", self.id);
        self.incarnation += 1;
        self.paused_until = 0;
        self.replies = ReplyTracker::new();
        self.clock_updated_at = now;
        self.clock_base_ns = rng.below(HOUR_NS);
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

        let store = store.unwrap_or_else(|error| panic!("{} failed to start: {error}", self.id));
        store.handle().disk_space().set_local_usage(self.disk_usage);
        self.scheduled = vec![false; store.actor_count()];
        self.stalled_until = vec![0; store.actor_count()];
        self.postponed_until = 0;
        self.server = self.txn_settings.as_ref().map(|settings| {
            Server::new(self.id, &store, self.disk().engine(), self.clock.clone(), settings)
        });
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
        self.set_rates(now, ClockRate::random(rng), ClockRate::random(rng));
    }

    pub(crate) fn set_rates(&mut self, now: Moment, clock_rate: ClockRate, tick_rate: ClockRate) {
        self.advance_clock(now);
        self.clock_rate = clock_rate;
        self.tick_rate = tick_rate;
    }

    /// Makes the wall clock jump in either direction, and the monotonic clock forward.
    ///
    /// A monotonic clock should never jump, but raft leases must survive it. Runs with transactions or etcd tenants
    /// skip that jump: transactions use the monotonic clock to bound the timestamps that the scheduler may have issued,
    /// and etcd leases expire by it.
    pub fn jump_clock(&mut self, now: Moment, rng: &mut Rng) {
        self.advance_clock(now);
        if self.txn_settings.is_none() && self.etcd.is_none() {
            self.clock_base_ns += rng.below(HOUR_NS);
        }
        self.clock.skew_ms.store(rng.below(HOUR_NS / 1_000_000), Ordering::Relaxed);
        self.advance_clock(now);
    }

    /// Ends clock drift, disk slowness, lack of space and stalls.
    pub fn clear_faults(&mut self, now: Moment) {
        self.set_rates(now, ClockRate::EXACT, ClockRate::EXACT);
        self.disk_slowdown = 1;
        self.set_disk_usage(DiskUsage::Enough);

        // The invariants need to know when each stall has ended.
        for until in &mut self.stalled_until {
            *until = now.min(*until);
        }
    }

    /// Lets the time up to `now` pass without advancing the clock, as in a frozen virtual machine.
    pub fn skip_clock(&mut self, now: Moment) {
        self.clock_updated_at = now;
    }

    /// Advances the clock to the simulated time `now`.
    pub fn advance_clock(&mut self, now: Moment) {
        let reading_ns =
            u64::try_from(self.clock_at(now).as_nanos()).expect("the reading fits in 64 bits");
        self.clock_updated_at = now;
        self.clock_base_ns = reading_ns;
        self.clock.reading_ns.store(reading_ns, Ordering::Relaxed);
    }

    /// Returns the clock's reading at `now`, which must not precede the clock's last update.
    pub fn clock_at(&self, now: Moment) -> Duration {
        let elapsed = now - self.clock_updated_at;
        Duration::from_nanos(self.clock_base_ns + elapsed * self.clock_rate.0)
    }

    /// Returns the length of a tick in simulated time.
    pub fn tick_length(&self, tick_ms: u64) -> Moment {
        tick_ms * 1_000_000 / self.tick_rate.0
    }
}
