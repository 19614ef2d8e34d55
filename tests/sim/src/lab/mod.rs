//! A laboratory: a cluster in the simulator that a test drives, as the TinyKV course drives its cluster, but in
//! virtual time and from one seed.
//!
//! # How it works
//!
//! 1. [`run`] starts stores, each with a replica of the first region, and calls the test's script with a [`Lab`].
//! 2. A script is an `async` function. Simulated time advances only while it awaits a response, timer or condition.
//!    [`Lab::spawn`] runs another script concurrently ([`tasks`]).
//! 3. [`requests`] acts as a client: it looks up the region, asks its leader and retries. [`members`] acts as a
//!    scheduler: peers, leaders, splits. [`inspect`] reads a store's state directly.
//! 4. After the script everything heals, replicas must converge, and the history of the shared clients must be
//!    linearizable. The simulator's invariants are checked after every step.
//!
//! # Where it differs from the course's harness
//!
//! * [`Lab::power_off`] loses unsynced writes; the course stops a store cleanly.
//! * [`Lab::partition`] and [`Lab::make_unreliable`] replace the previous setting; the course's filters add up.
//! * Messages are also delayed, duplicated and reordered; snapshots are also slow, corrupted and lost.
//! * Clients that share keys run alongside those that own their keys.
//! * Deadlines are in virtual time, so a slow machine fails no test.
//!
//! Stores are numbered from 1 as in the course; the simulator's nodes from 0.

use std::cell::{Ref, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use skerry_proto::types::StoreId;
use skerry_raftstore::config::{RaftConfig, RawBoundaries};
use skerry_raftstore::planted::Planted;

use crate::number_from_environment;
use crate::timeline::{self, Filter};
use crate::trace::Moment;
use crate::world::World;
use crate::{Failure, Settings, Summary};

pub mod gc;
pub mod inspect;
pub mod members;
pub mod requests;
pub mod tasks;

/// The length of a raft tick in milliseconds, as in the course.
const TICK_MS: u64 = 50;

/// The parameters of a lab.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of stores. Each starts with a replica of the first region.
    pub stores: usize,
    /// The number of background clients that share keys. [`Lab::set_clients_active`] starts them.
    pub shared_clients: usize,
    /// Whether stores run their transaction layer, to serve [`Lab::client`] instead of the shared clients.
    pub has_client: bool,
    /// The raft settings of every store.
    pub config: RaftConfig,
    /// A deliberate bug to enable in every store.
    pub planted: Option<Planted>,
}

impl Setup {
    /// A setup with no shared clients and the course's tick length.
    pub fn new(stores: usize) -> Setup {
        let config = RaftConfig {
            tick_ms: TICK_MS,
            log_gc_ticks: 4,
            // Short enough that stale peers notice, and the scheduler gets reports, within a test.
            stale_peer_ticks: 40,
            report_ticks: 20,
            // Snapshot files must be deleted by the end of a test.
            snapshot_collect_ticks: 10,
            snapshot_keep_ticks: 40,
            // Regions are split at plain letters here.
            raw_boundaries: RawBoundaries::Allow,
            ..RaftConfig::default()
        };
        Setup { stores, shared_clients: 0, has_client: false, config, planted: None }
    }

    /// The minimum election timeout.
    pub fn election_timeout(&self) -> Moment {
        self.config.election_ticks as u64 * self.config.tick_ms * crate::trace::MILLISECOND
    }
}

/// A handle on the cluster. Clones share it.
#[derive(Clone)]
pub struct Lab {
    world: Rc<RefCell<World>>,
    tasks: tasks::Tasks,
}

/// Runs a script with seed 1, or `LAB_SEED`, or all seeds up to `LAB_SEEDS`, and returns each run's summary.
/// `LAB_TRACE=1` prints their trace.
pub fn run(setup: &Setup, script: impl AsyncFn(Lab)) -> Vec<Summary> {
    let seeds = match number_from_environment("LAB_SEEDS") {
        Some(last) => 1..=last,
        None => {
            let seed = number_from_environment("LAB_SEED").unwrap_or(1);
            seed..=seed
        }
    };
    seeds.map(|seed| run_with_timeline(setup, seed, &script)).collect()
}

/// Runs a script with one seed. Saves its timeline if it fails, or if `LAB_TRACE` is set.
fn run_with_timeline(setup: &Setup, seed: u64, script: impl AsyncFn(Lab)) -> Summary {
    let record = |filter: Option<Filter>| {
        let timeline = timeline::record(filter, || Ok(run_seed(setup, seed, &script)));
        // The test harness names each thread after its test.
        let thread = std::thread::current();
        let test = thread.name().and_then(|path| path.rsplit("::").next()).unwrap_or("lab");
        timeline.save(&format!("{test}-{seed}"));
        timeline
    };

    if number_from_environment("LAB_TRACE").is_some() {
        let timeline = record(Some(Filter::from_environment().unwrap_or_default()));
        return match timeline.summary {
            Some(summary) => summary,
            None => resume_unwind(Box::new(timeline.failure.unwrap_or_default())),
        };
    }

    // A run is deterministic, so only one that fails needs to be repeated with a recorder.
    catch_unwind(AssertUnwindSafe(|| run_seed(setup, seed, &script))).unwrap_or_else(|panic| {
        record(None);
        resume_unwind(panic)
    })
}

/// Runs a script with one seed, and then the final checks.
fn run_seed(setup: &Setup, seed: u64, script: impl AsyncFn(Lab)) -> Summary {
    let settings = Settings {
        stores: setup.stores,
        clients: setup.shared_clients,
        fault_duration: 0,
        transactions: setup.has_client,
        planted: setup.planted,
        ..Settings::from_seed(seed)
    };
    let _planted = settings.plant();

    let world = unwrap_or_report(World::scripted(settings, setup.config.clone()));
    let lab = Lab { world: Rc::new(RefCell::new(world)), tasks: tasks::Tasks::default() };
    lab.block_on(script(lab.clone()));

    let mut world = lab.world.borrow_mut();
    unwrap_or_report(world.finish())
}

/// Unwraps an outcome, or panics with the failure and the command that replays it.
fn unwrap_or_report<T>(outcome: Result<T, Failure>) -> T {
    outcome.unwrap_or_else(|failure| {
        let seed = failure.seed;
        let thread = std::thread::current();
        let test = thread.name().and_then(|name| name.rsplit("::").next()).unwrap_or_default();
        // Only the tests of the course have this prefix.
        let target = if test.starts_with("test_") { "lab P" } else { "test FILTER" };
        let replay = format!("LAB_TRACE=1 LAB_SEED={seed} make {target}={test}");
        panic!("{failure}\nto replay it with its trace: {replay}")
    })
}

impl Lab {
    /// Returns the simulated time.
    pub fn now(&self) -> Moment {
        self.world.borrow().now()
    }

    /// Returns the numbers of all stores.
    pub fn stores(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.world.borrow().stores()
    }

    /// Returns a random number in `low..=high`, determined by the seed.
    pub fn random_between(&self, low: u64, high: u64) -> u64 {
        self.world.borrow_mut().rng().between(low, high)
    }

    /// Returns `true` half of the time.
    pub fn random_bool(&self) -> bool {
        self.world.borrow_mut().rng().percent(50)
    }

    /// Picks a random element.
    pub fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        self.world.borrow_mut().rng().choose(items)
    }

    /// Adds a line to the trace.
    pub fn log(&self, line: impl FnOnce() -> String) {
        self.world.borrow().log_event(line);
    }

    /// Starts the shipped client. A script may call this once.
    pub fn client(&self) -> skerry_client::Client {
        self.world.borrow_mut().script_client()
    }

    /// Starts a round of garbage collection up to `lifetime` ago. The script must have started the client.
    pub fn schedule_gc(&self, lifetime: Moment) {
        let safe_point = self.world.borrow_mut().raise_safe_point(lifetime);
        assert!(matches!(safe_point, Ok(Some(_))), "the safe point was not raised: {safe_point:?}");
    }

    /// Starts or stops the clients that share keys.
    pub fn set_clients_active(&self, is_active: bool) {
        self.world.borrow_mut().set_clients_active(is_active);
    }

    /// Partitions these stores from all others. Replaces the previous partition.
    pub fn partition(&self, side: &[usize]) {
        let mut world = self.world.borrow_mut();
        let is_left: Vec<bool> = (1..=world.stores()).map(|store| side.contains(&store)).collect();
        world.count("fault: partition");
        world.network().partition_in_two(&is_left);
    }

    /// Heals the partition.
    pub fn heal_partition(&self) {
        self.world.borrow_mut().network().heal_partition();
    }

    /// From now on messages are dropped, duplicated, delayed and reordered.
    pub fn make_unreliable(&self) {
        let mut world = self.world.borrow_mut();
        world.count("fault: bad network");
        world.network().make_unreliable();
    }

    /// From now on every message arrives.
    pub fn make_reliable(&self) {
        self.world.borrow_mut().network().restore_quality();
    }

    /// From now on every message arrives, and none overtakes another.
    pub fn make_ordered(&self) {
        self.world.borrow_mut().network().make_ordered();
    }

    /// Limits the bandwidth of every link between stores, until [`Lab::make_reliable`].
    pub fn limit_bandwidth(&self, bytes_per_second: u64) {
        self.world.borrow_mut().network().limit_bandwidth(bytes_per_second);
    }

    /// Delays every message to and from a store, until [`Lab::make_reliable`].
    pub fn delay_links_of(&self, store: usize, delay: Moment) {
        self.world.borrow_mut().network().delay_links_of(store - 1, delay);
    }

    /// Drops every message from one store to another, until [`Lab::heal_partition`].
    pub fn close_link(&self, from: usize, to: usize) {
        self.world.borrow_mut().network().close(from - 1, to - 1);
    }

    /// From now on stores send heartbeats, and the scheduler places replicas and leaders. A script may call this once.
    pub fn start_scheduling(&self) {
        self.world.borrow_mut().start_scheduling_for_script();
    }

    /// Cuts a store's power. It may lose unsynced writes.
    pub fn power_off(&self, store: usize) {
        let mut world = self.world.borrow_mut();
        world.count("fault: power loss");
        world.power_off(store - 1);
    }

    /// Restarts a store from its disk.
    pub fn power_on(&self, store: usize) {
        unwrap_or_report(self.world.borrow_mut().power_on(store - 1));
    }

    /// Makes a store lose power in the middle of its work, after `writes` more writes. It restarts by itself.
    pub fn power_off_at_write(&self, store: usize, writes: u64) {
        let mut world = self.world.borrow_mut();
        world.count("fault: power loss at a write");
        world.power_off_at_write(store - 1, writes);
    }

    /// Returns the id of the store with the given number.
    pub fn store_id(&self, store: usize) -> StoreId {
        self.world.borrow().store_id(store - 1)
    }

    /// Returns the number of the store with the given id.
    pub fn store_number(&self, store_id: u64) -> usize {
        self.world.borrow().store_number(StoreId::new(store_id)) + 1
    }

    /// Whether a store is running.
    pub fn is_running(&self, store: usize) -> bool {
        self.world.borrow().is_running(store - 1)
    }

    /// Counts an event in the run's summary.
    pub fn count(&self, event: &'static str) {
        self.world.borrow_mut().count(event);
    }

    /// Returns how often an event has been counted so far.
    pub fn event_count(&self, event: &str) -> u64 {
        self.world.borrow().event_count(event)
    }

    fn world(&self) -> Ref<'_, World> {
        self.world.borrow()
    }
}
