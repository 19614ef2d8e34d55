//! Store heartbeats, and the two scheduler faults that they reveal. This is the simulator's counterpart of
//! `scheduler/src/leader_state/startup.rs`.
//!
//! * The clock of the scheduler's machine jumps by hours or years, and may still be wrong at the next start.
//! * The scheduler starts from an old copy of its disk. This happens at most once, and only in scheduler-driven runs
//!   without transactions, merges or a store replacement.
//!
//! After a start, the scheduler is unavailable until the clock readings in heartbeats have established the time.
//!
//! The simulation restores the copy only while every store has a recent watermark, and it never rolls back a
//! store's disk.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use skerry_proto::nodepb::{NodeReport, StoreReport, Watermark};
use skerry_scheduler::Error;
use skerry_scheduler::health::{HealthInputs, RegionClassifier};
use skerry_scheduler::members::clock::MajorityClock;
use skerry_scheduler::state::links::summarise_link;

use super::*;
use crate::clocks::{WallClock, true_ms};
use crate::invariants::{InvariantViolation, OLD_COPY_NOTICED, ensure};
use crate::node::Node;
use crate::queue::Event;
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

const ADDRESS: &str = "scheduler";

/// The time between rounds of heartbeats and fault injection.
const INTERVAL: Moment = 100 * MILLISECOND;
/// The percentage of intervals in which a store sends a heartbeat. Without faults, it also sends one each second.
const HEARTBEAT_PERCENT: u64 = 15;

/// When the disk is copied. The faults begin after that.
const COPIED_AT: Moment = 5 * SECOND;
/// Clock jumps, and attempts to restore the disk copy, per thousand intervals.
const CLOCK_JUMP_PER_MILLE: u64 = 4;
const ROLLBACK_PER_MILLE: u64 = 15;
/// A watermark counts as recent if it is at most this far behind the scheduler's timestamp limit.
const RECENT_MS: u64 = 6_000;

/// The scheduler's clocks, and the state needed to roll back its disk.
pub(super) struct Startup {
    /// The machine's own clock, which may be wrong.
    wall_clock: Arc<WallClock>,
    /// The cluster's time, in which the stores' clocks can outvote the machine's.
    clock: Arc<MajorityClock>,
    /// Whether the cluster's time has been established since the last start.
    pub(super) is_time_settled: bool,
    /// The last watermark that each store has received.
    watermarks: BTreeMap<StoreId, Watermark>,
    /// A copy of the scheduler's disk, and the timestamp limit saved in it, in milliseconds.
    disk_copy: Option<(MemoryEngine, u64)>,
    /// Whether the scheduler has started from the disk copy, and has received no heartbeat since.
    is_old_copy: bool,
    /// Whether heartbeats include the stores' links. Only scripts turn this on: evicted leaders return so late that a
    /// random run would not become idle in time.
    pub(super) reports_links: bool,
    rng: Rng,
}

impl Startup {
    pub(super) fn new(seed: u64) -> Startup {
        let wall_clock = Arc::new(WallClock::default());
        Startup {
            clock: MajorityClock::new(wall_clock.clone(), ADDRESS, 0),
            wall_clock,
            is_time_settled: true,
            watermarks: BTreeMap::new(),
            disk_copy: None,
            is_old_copy: false,
            reports_links: false,
            rng: Rng::for_purpose(seed, "startup"),
        }
    }

    /// Forgets the stores' clock readings, as a new scheduler process would.
    pub(super) fn restart(&mut self) {
        self.clock = MajorityClock::new(self.wall_clock.clone(), ADDRESS, 0);
        self.is_time_settled = false;
    }

    /// Moves the clock to `now`, and returns the cluster's time.
    pub(super) fn time(&self, now: Moment) -> Reading {
        self.wall_clock.now.store(now, Ordering::Relaxed);
        Reading::now(&*self.clock)
    }
}

impl Scheduler {
    /// Returns the inputs of the cluster's health check, except those about backups.
    pub(crate) fn health_inputs(&self, now: Moment) -> HealthInputs {
        let now = self.startup.time(now);
        let classifier =
            RegionClassifier::new(&self.cluster, now).expect("the cluster is bootstrapped");
        let mut inputs =
            HealthInputs::new(&self.cluster, classifier.classify_all(self.regions()), now);
        inputs
            .nodes
            .push((ADDRESS.to_string(), self.startup.clock.own_report(&Default::default())));
        inputs
    }

    /// Handles a store's heartbeat. Heartbeats of tombstone stores are ignored.
    fn on_store_heartbeat(&mut self, node: &Node, now: Moment) {
        let mut report = store_report(node, self.startup.watermarks.get(&node.id).copied());
        if self.startup.reports_links
            && let Some(store) = &node.store
        {
            report.links = store.handle().link_stats().iter().map(summarise_link).collect();
        }

        if self.cluster.is_stale_copy(&report) {
            let floor = Ts::compose(self.cluster.timestamp_floor_ms(&report), 0);
            self.oracle.raise_above(floor, clock_reading(now));
            self.decide(|cluster| cluster.recover_from_stale_copy(node.id, &report));
        }

        let replicas = node.store.as_ref().map_or(0, |store| store.handle().regions().len());
        let stats = StoreStats {
            store_id: node.id.get(),
            region_count: u32::try_from(replicas).expect("the count is small"),
            disk_usage: node.disk_usage.into(),
            report: Some(report),
            ..StoreStats::default()
        };
        match self.cluster.store_heartbeat(stats, clock_reading(now)) {
            Ok(_) => {}
            Err(Error::StoreTombstone(_)) => return,
            Err(error) => panic!("all stores have registered: {error}"),
        }

        self.record_store_clock(node.id, now);
        // The response, which carries the watermark, is sent only once the cluster's time is established.
        if self.startup.is_time_settled {
            self.startup.watermarks.insert(node.id, self.cluster.watermark());
        }
    }

    /// Records a store's clock reading, which is always correct, and tries to establish the time after a restart.
    fn record_store_clock(&mut self, store: StoreId, now: Moment) {
        self.startup.time(now);
        let address = |store: &StoreId| store_record(store.get()).address;
        let clock = &self.startup.clock;
        let wall_ms = true_ms(now);
        let report = NodeReport { wall_ms, steady_ms: wall_ms, ..NodeReport::default() };
        clock.on_report(&address(&store), report);
        if self.startup.is_time_settled {
            return;
        }

        let expected: Vec<_> = self.stores.iter().map(address).collect();
        let expected: Vec<_> = expected.iter().map(String::as_str).collect();
        clock.settle(&expected, self.cluster.saved_time_ms());
        self.startup.is_time_settled = clock.is_settled();
        if self.startup.is_time_settled {
            self.save_limit(now);
        }
    }

    /// Restarts from the disk copy if every store's watermark would reveal it as old. Returns whether it restarted.
    fn roll_back(&mut self, now: Moment) -> bool {
        let Startup { disk_copy, watermarks, rng, .. } = &mut self.startup;
        let store_limit_ms =
            |store| watermarks.get(store).map_or(0, |watermark| watermark.timestamp_limit_ms);
        let oldest_ms = self.stores.iter().map(store_limit_ms).min().unwrap_or(0);
        let is_recent = oldest_ms + RECENT_MS >= self.cluster.watermark().timestamp_limit_ms;
        let Some((engine, _)) =
            disk_copy.take_if(|(_, limit_ms)| is_recent && *limit_ms < oldest_ms)
        else {
            return false;
        };

        let downtime = rng.between(INTERVAL, 3 * SECOND);
        self.engine = Arc::new(engine);
        self.startup.is_old_copy = true;
        self.crash(now, downtime);
        true
    }
}

/// Builds the report in a store's heartbeat, as `kv/server/src/node/report.rs` does in production.
fn store_report(node: &Node, watermark: Option<Watermark>) -> StoreReport {
    let store = node.store.as_ref().expect("the store is running").handle();
    let regions = store.regions();
    let ids = regions
        .iter()
        .flat_map(|region| region.peers.iter().map(|peer| peer.id).chain([region.id]));
    let led_regions =
        regions.iter().filter(|region| store.local_leader(region.region_id()).is_some());
    StoreReport {
        watermark,
        id_max: ids.max().unwrap_or(0),
        led_regions: led_regions.map(|region| region.id).collect(),
        ..StoreReport::default()
    }
}

impl World {
    /// Runs every [`INTERVAL`]: injects the faults, and sends heartbeats.
    pub(crate) fn send_store_heartbeats(&mut self) -> Result<(), InvariantViolation> {
        self.queue.schedule(self.now + INTERVAL, Event::StoreHeartbeats);
        if !self.is_fault_phase {
            self.scheduler.startup.wall_clock.reset();
        } else if self.now >= COPIED_AT
            && (self.settings.scheduler_driven || self.settings.transactions)
        {
            self.inject_startup_faults();
        }
        if self.now < self.scheduler.down_until {
            return Ok(());
        }

        let is_due = !self.is_fault_phase && self.now.is_multiple_of(SECOND);
        for number in 0..self.nodes.len() {
            let can_send =
                self.nodes[number].is_active(self.now) && self.network.reaches_scheduler(number);
            let Startup { rng, is_time_settled, wall_clock, .. } = &mut self.scheduler.startup;
            if can_send && (is_due || rng.percent(HEARTBEAT_PERCENT)) {
                if !*is_time_settled && wall_clock.is_wrong() {
                    self.trace.count("clock: wrong from the start");
                }
                self.scheduler.on_store_heartbeat(&self.nodes[number], self.now);
                self.check_alarms()?;
            }
        }
        Ok(())
    }

    /// Copies the scheduler's disk when that is due. Sometimes makes its clock jump, or restarts it from the copy.
    fn inject_startup_faults(&mut self) {
        let Scheduler { startup, engine, cluster, replacement, .. } = &mut self.scheduler;
        let may_roll_back = self.settings.scheduler_driven
            && self.settings.is_enabled("fault: old copy of the scheduler")
            && !self.settings.transactions
            && !self.settings.merges
            && replacement.is_none();
        if may_roll_back && self.now == COPIED_AT {
            startup.disk_copy = Some((engine.reopen(), cluster.watermark().timestamp_limit_ms));
        }

        let draw = startup.rng.below(1_000);
        let event = if draw < CLOCK_JUMP_PER_MILLE
            && self.settings.is_enabled("fault: wrong scheduler clock")
        {
            self.trace.count("fault: wrong scheduler clock");
            startup.wall_clock.jump(&mut startup.rng)
        } else if draw < CLOCK_JUMP_PER_MILLE + ROLLBACK_PER_MILLE
            && self.scheduler.roll_back(self.now)
        {
            "fault: old copy of the scheduler"
        } else {
            return;
        };
        self.trace.count(event);
        self.trace.log(self.now, "scheduler", || event.to_string());
    }

    /// Checks that a heartbeat has raised an alarm if and only if the scheduler started from the old copy. Disarms it.
    fn check_alarms(&mut self) -> Result<(), InvariantViolation> {
        let is_old_copy = std::mem::take(&mut self.scheduler.startup.is_old_copy);
        let now = self.scheduler.skewed_time(self.now);
        let Decision { response: alarms, changes } = self.scheduler.cluster.disarm_alarms(now);
        if is_old_copy {
            self.scheduler.install(changes);
        }
        ensure(alarms.is_empty() != is_old_copy, OLD_COPY_NOTICED, || format!("{alarms:?}"))
    }
}
