//! The heartbeats of stores, and the two faults of the scheduler that they reveal. The counterpart of
//! `scheduler/src/leader_state/startup.rs`.
//!
//! * Its machine's clock leaps by hours or years, and may still be wrong at the next start.
//! * It starts from an old copy of its disk, once in a governed run whose stores and format stay the same.
//!
//! After a start it counts as away until heartbeats have settled its time.
//!
//! What it does not do: it puts a copy back only while every store has a recent watermark, and never that of a store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use skerry_proto::nodepb::{NodeReport, StoreReport, Watermark};
use skerry_scheduler::Error;
use skerry_scheduler::health::{Facts, Survey};
use skerry_scheduler::members::clock::MajorityClock;

use super::*;
use crate::clocks::{WallClock, true_ms};
use crate::invariants::{Broken, OLD_COPY_NOTICED, hold};
use crate::node::Node;
use crate::queue::Event;
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

const ADDRESS: &str = "scheduler";

const INTERVAL: Moment = 100 * MILLISECOND;
/// The percentage of intervals in which a store sends a heartbeat. Without faults, it also sends one each second.
const BEATS: u64 = 15;

/// When the disk is copied. The faults begin after that.
const COPIED_AT: Moment = 5 * SECOND;
/// Leaps of the clock, and attempts to put the copy back, per thousand intervals.
const LEAPS: u64 = 4;
const ROLLBACKS: u64 = 15;
/// A recent watermark is no further behind the limit of timestamps.
const RECENT_MS: u64 = 6_000;

pub(super) struct Startup {
    wall: Arc<WallClock>,
    clock: Arc<MajorityClock>,
    pub(super) knows_time: bool,
    /// The last watermark that each store has heard.
    watermarks: BTreeMap<StoreId, Watermark>,
    /// A copy of the disk, with its limit of timestamps.
    copy: Option<(MemoryEngine, u64)>,
    /// Whether it has started from that copy, and heard no store yet.
    is_old_copy: bool,
    rng: Rng,
}

impl Startup {
    pub(super) fn new(seed: u64) -> Startup {
        let wall = Arc::new(WallClock::default());
        Startup {
            clock: MajorityClock::new(wall.clone(), ADDRESS, 0),
            wall,
            knows_time: true,
            watermarks: BTreeMap::new(),
            copy: None,
            is_old_copy: false,
            rng: Rng::for_purpose(seed, "startup"),
        }
    }

    pub(super) fn restart(&mut self) {
        (self.clock, self.knows_time) = (MajorityClock::new(self.wall.clone(), ADDRESS, 0), false);
    }

    /// Moves the clock to `now`, and returns the cluster's time.
    pub(super) fn time(&self, now: Moment) -> Reading {
        self.wall.now.store(now, Ordering::Relaxed);
        Reading::now(&*self.clock)
    }
}

impl Scheduler {
    /// Returns the facts for a verdict, but for those on backups.
    pub(crate) fn facts(&self, now: Moment) -> Facts {
        let now = self.startup.time(now);
        let survey = Survey::new(&self.cluster, now).expect("the cluster is bootstrapped");
        let mut facts = Facts::of(&self.cluster, survey.judge(self.regions()), now);
        facts.nodes.push((ADDRESS.to_string(), self.startup.clock.own_report(&Default::default())));
        facts
    }

    /// Handles the heartbeat of a store, which learns the cluster's format. Those of tombstoned stores are ignored.
    fn hear_store(&mut self, node: &mut Node, now: Moment) {
        let report = report_of(node, self.startup.watermarks.get(&node.id).copied());
        if self.cluster.is_old_copy(&report) {
            let floor = Ts::compose(self.cluster.timestamp_floor_ms(&report), 0);
            self.oracle.raise_above(floor, reading(now));
            self.decide(|cluster| cluster.catch_up_with(node.id, &report));
        }
        let replicas = node.store.as_ref().map_or(0, |store| store.handle().regions().len());
        let stats = StoreStats {
            store_id: node.id.get(),
            region_count: u32::try_from(replicas).expect("a few"),
            format: node.formats.1,
            disk_usage: node.disk_usage.into(),
            report: Some(report),
            ..StoreStats::default()
        };
        match self.cluster.store_heartbeat(stats, reading(now)) {
            Ok(reply) => node.formats.1 = reply.format,
            Err(Error::StoreTombstone(_)) => return,
            Err(error) => panic!("all stores have registered: {error}"),
        }
        self.count_clock(node.id, now);
        // The response waits for the time.
        if self.startup.knows_time {
            self.startup.watermarks.insert(node.id, self.cluster.watermark());
        }
    }

    fn count_clock(&mut self, store: StoreId, now: Moment) {
        self.startup.time(now);
        let address = |store: &StoreId| store_record(store.get()).address;
        let (clock, wall_ms) = (&self.startup.clock, true_ms(now));
        let report = NodeReport { wall_ms, steady_ms: wall_ms, ..NodeReport::default() };
        clock.on_report(&address(&store), report);
        if self.startup.knows_time {
            return;
        }
        let expected = Vec::from_iter(self.stores.iter().map(address));
        let expected = Vec::from_iter(expected.iter().map(String::as_str));
        clock.settle(&expected, self.cluster.saved_time_ms());
        self.startup.knows_time = clock.is_settled();
        if self.startup.knows_time {
            self.save_limit(now);
        }
    }

    /// Restarts from the copy, if every store can tell that it is old. Returns whether it did.
    fn roll_back(&mut self, now: Moment) -> bool {
        let Startup { copy, watermarks, rng, .. } = &mut self.startup;
        let heard = |store| watermarks.get(store).map_or(0, |it| it.timestamp_limit_ms);
        let heard_ms = self.stores.iter().map(heard).min().unwrap_or(0);
        let is_recent = heard_ms + RECENT_MS >= self.cluster.watermark().timestamp_limit_ms;
        let Some((engine, _)) = copy.take_if(|(_, limit_ms)| is_recent && *limit_ms < heard_ms)
        else {
            return false;
        };
        let lasts = rng.between(INTERVAL, 3 * SECOND);
        (self.engine, self.startup.is_old_copy) = (Arc::new(engine), true);
        self.crash(now, lasts);
        true
    }
}

/// As in `kv/server/src/node/report.rs`.
fn report_of(node: &Node, watermark: Option<Watermark>) -> StoreReport {
    let store = node.store.as_ref().expect("it is awake").handle();
    let regions = store.regions();
    let ids = regions.iter().flat_map(|it| it.peers.iter().map(|peer| peer.id).chain([it.id]));
    let led = regions.iter().filter(|region| store.led(region.region_id()).is_some());
    StoreReport {
        watermark,
        id_max: ids.max().unwrap_or(0),
        led_regions: led.map(|region| region.id).collect(),
        ..StoreReport::default()
    }
}

impl World {
    /// Runs every [`INTERVAL`]: injects the faults, and sends heartbeats.
    pub(crate) fn beat(&mut self) -> Result<(), Broken> {
        self.queue.plan(self.now + INTERVAL, Event::Beat);
        if !self.is_dangerous {
            self.scheduler.startup.wall.set_right();
        } else if self.now >= COPIED_AT && (self.settings.governed || self.settings.transactions) {
            self.mislead_scheduler();
        }
        if self.now < self.scheduler.away_until {
            return Ok(());
        }
        let is_due = !self.is_dangerous && self.now.is_multiple_of(SECOND);
        for number in 0..self.nodes.len() {
            let is_heard =
                self.nodes[number].is_awake(self.now) && self.network.reaches_scheduler(number);
            let Startup { rng, knows_time, wall, .. } = &mut self.scheduler.startup;
            if is_heard && (is_due || rng.percent(BEATS)) {
                if !*knows_time && wall.is_wrong() {
                    self.trace.count("clock: wrong from the start");
                }
                self.scheduler.hear_store(&mut self.nodes[number], self.now);
                self.check_alarms()?;
            }
        }
        Ok(())
    }

    fn mislead_scheduler(&mut self) {
        let Scheduler { startup, engine, cluster, turnover, .. } = &mut self.scheduler;
        let is_steady = self.settings.governed && !self.settings.merges && turnover.is_none();
        if is_steady && self.now == COPIED_AT {
            startup.copy = Some((engine.reopen(), cluster.watermark().timestamp_limit_ms));
        }
        let event = match startup.rng.below(1_000) {
            0..LEAPS => startup.wall.leap(&mut startup.rng),
            draw if draw < LEAPS + ROLLBACKS && self.scheduler.roll_back(self.now) => {
                "fault: old copy of the scheduler"
            }
            _ => return,
        };
        self.trace.count(event);
        self.trace.tell(self.now, "scheduler", || event.to_string());
    }

    /// Checks the alarms after a heartbeat, and disarms them.
    fn check_alarms(&mut self) -> Result<(), Broken> {
        let is_old_copy = std::mem::take(&mut self.scheduler.startup.is_old_copy);
        let now = self.scheduler.by_the_clock(self.now);
        let Decision { answer: alarms, changes } = self.scheduler.cluster.disarm(now);
        if is_old_copy {
            self.scheduler.install(changes);
        }
        hold(alarms.is_empty() != is_old_copy, OLD_COPY_NOTICED, || format!("{alarms:?}"))
    }
}
