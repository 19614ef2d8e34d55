//! Scheduler-driven runs: the scheduler's checkers and balancers decide where replicas are, while stores and the
//! scheduler itself fail and restart. The operator only splits regions.
//!
//! 1. Ten times a second the scheduler ticks ([`Cluster::tick`]) and sends its decisions to leaders; in between it
//!    responds to reports. Stores send a heartbeat about once a second, unless they are paused.
//! 2. A store counts as down after a few seconds of silence. Occasionally one is down for longer, and restarts with
//!    replicas that have been replaced.
//! 3. Occasionally the scheduler loses power. Synced state survives; region records may be lost. It issues timestamps
//!    from a clock that jumps.
//! 4. In a third of the seeds replicas and leaders are shuffled as well.
//! 5. In half of the seeds a store leaves and another joins ([`super::store_replacement`]).
//! 6. Once everything has healed, the scheduler finishes its operators and goes idle.
//!
//! [`SchedulerInvariants`] checks the scheduler throughout.

use std::sync::Arc;

use skerry_base::planted::plant;
use skerry_raftstore::engine::Durability;
use skerry_scheduler::persist::Change;
use skerry_scheduler::schedule::balance::BalancerName;

use super::*;
use crate::clocks::check_time;
use crate::invariants::InvariantViolation;
use crate::queue::Event;
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

/// The scheduler's tick interval.
const INTERVAL: Moment = 100 * MILLISECOND;

/// Scheduler crashes, failovers and long store outages, per thousand ticks.
const CRASH_PER_MILLE: u64 = 8;
const FAILOVER_PER_MILLE: u64 = 4;
const STORE_OUTAGE_PER_MILLE: u64 = 8;

/// The percentage of reports that are delayed.
const SLOW_REPORT_PERCENT: u64 = 5;

/// The percentage of ticks in which the timestamp limit is saved although no request waits for it.
const SAVE_LIMIT_PERCENT: u64 = 20;

/// The percentage of ticks in which the scheduler's clock jumps, and its maximum skew in milliseconds. It may also jump
/// during a power loss.
const CLOCK_JUMP_PERCENT: u64 = 5;
const CLOCK_JUMP_MAX_MS: u64 = 20_000;

/// How long a store must be silent to count as down.
pub(super) const STORE_DOWN_AFTER: Duration = Duration::from_secs(6);

/// How far the saved timestamp limit is ahead of the clock.
const WINDOW_MS: u64 = 3_000;

/// Returns the scheduler's configuration. Scheduler-driven runs use timeouts short enough to expire within a run.
pub(super) fn config(controls_placement: bool, merges: bool) -> SchedulerConfig {
    let defaults = SchedulerConfig::default();
    if !controls_placement {
        return defaults;
    }

    SchedulerConfig {
        store_disconnected_ms: 3_000,
        store_down_ms: u64::try_from(STORE_DOWN_AFTER.as_millis()).expect("the timeout is short"),
        id_batch: 50,
        split_merge_interval_ms: 2_000,
        merge_schedule_limit: if merges { defaults.merge_schedule_limit } else { 0 },
        ..defaults
    }
}

impl Scheduler {
    /// Plans a store replacement and adds the shuffling balancers, in the seeds that have them.
    fn start_scheduling(&mut self, settings: &Settings) {
        self.replacement =
            settings.store_replacement.then(|| StoreReplacement::from_seed(settings.seed));
        if settings.shuffling {
            for name in [BalancerName::ShuffleLeader, BalancerName::ShuffleRegion] {
                self.decide(|cluster| cluster.placement.add_balancer(name, None));
            }
        }
    }

    /// Lets the scheduler go idle. The shuffling balancers never stop by themselves, and neither do merges, because
    /// stores split a region again as soon as it has a few keys.
    fn stop_shuffling_and_merging(&mut self) {
        let no_merges = [("merge-schedule-limit".to_string(), 0.into())].into_iter().collect();
        if self.merges
            && let Ok(Decision { changes, .. }) = self.cluster.placement.change_settings(&no_merges)
            && !changes.is_empty()
        {
            self.install(changes);
        }

        for name in [BalancerName::ShuffleLeader, BalancerName::ShuffleRegion] {
            if let Ok(Decision { changes, .. }) = self.cluster.placement.remove_balancer(name, None)
            {
                self.install(changes);
            }
        }
    }

    /// Whether the scheduler is down, or waits for the first heartbeats.
    pub(crate) fn is_unavailable(&self, now: Moment) -> bool {
        now < self.down_until || !self.startup.is_time_settled
    }

    /// Makes the scheduler unavailable until `end`, without losing state.
    pub(crate) fn pause_until(&mut self, end: Moment) {
        self.down_until = end;
    }

    /// Returns the number of operators in progress.
    pub(crate) fn running_operators(&self) -> usize {
        self.cluster.placement.operators().expect("the cluster is bootstrapped").count()
    }

    /// Simulates a power loss: restores the scheduler from the data that survives, and makes it unavailable for
    /// `downtime`. Returns the in-memory state from before the crash.
    pub(crate) fn crash(&mut self, now: Moment, downtime: Moment) -> Cluster {
        let surviving_batches = self.rng.below(self.engine.unsynced_batches() as u64 + 1) as usize;
        self.engine = Arc::new(self.engine.crash(surviving_batches));
        self.down_until = now + downtime;
        self.startup.restart();
        if self.rng.percent(50) {
            self.jump_clock();
        }

        let rows = self.storage().load().expect("in-memory reads succeed");
        let limit = rows.iter().find_map(|row| match row {
            Change::TimestampLimit(limit) => Some(*limit),
            _ => None,
        });
        let restart_time = clock_reading(self.down_until);
        self.oracle = Oracle::restore(limit.unwrap_or(0), WINDOW_MS, restart_time);

        let config = config(self.controls_placement, self.merges);
        // Disable planted bugs: `StaleHeartbeat` is meant for heartbeats, but stored regions pass the same check.
        let no_planted_bug = plant(&skerry_scheduler::planted::SWITCH, None);
        let restored = Cluster::restore(ClusterId::new(1), &config, rows, restart_time);
        drop(no_planted_bug);

        self.invariants.on_restart();
        std::mem::replace(&mut self.cluster, restored)
    }

    /// Ticks, and returns the steps to send to leaders without waiting for their reports.
    fn tick(&mut self, now: Moment) -> Vec<Step> {
        let region_changes = self.cluster.placement.take_region_changes();
        if !region_changes.is_empty() {
            self.storage()
                .write(&region_changes, Durability::Buffered)
                .expect("in-memory writes succeed");
        }

        self.exercise_tso(now);
        self.decide(|cluster| cluster.tick(clock_reading(now)));
        self.invariants.check_operators(&self.cluster);

        let mut steps = Vec::new();
        for store in self.stores.clone() {
            for region in self.cluster.placement.take_queued_steps(store, usize::MAX) {
                steps.extend(self.next_instruction(region, now));
            }
        }
        steps
    }

    /// Allocates some timestamps. Sometimes saves the limit or makes the clock jump first.
    fn exercise_tso(&mut self, now: Moment) {
        if self.rng.percent(SAVE_LIMIT_PERCENT) {
            self.save_limit(now);
        }
        if self.rng.percent(CLOCK_JUMP_PERCENT) {
            self.jump_clock();
        }
        let count = self.rng.between(1, 1_000) as u32;
        self.try_allocate_timestamps(count, now);
    }

    /// Allocates `count` timestamps and returns the last. Saves the limit, so that a failed attempt can succeed soon.
    pub(super) fn allocate_timestamps(&mut self, count: u32, now: Moment) -> Option<Ts> {
        let last = self.try_allocate_timestamps(count, now);
        self.save_limit(now);
        last
    }

    fn try_allocate_timestamps(&mut self, count: u32, now: Moment) -> Option<Ts> {
        match self.oracle.allocate(count, self.skewed_time(now)) {
            Allocation::Granted(last) => {
                self.invariants.check_timestamps(last, count);
                // Only a script that skips hours causes a larger skew.
                if self.skew_ms < CLOCK_JUMP_MAX_MS {
                    let wall_ms = self.startup.time(now).wall_ms;
                    self.invariants.record_result(check_time(last, wall_ms, now));
                }
                Some(last)
            }
            Allocation::NeedsWindow | Allocation::NeedsTime => None,
        }
    }

    /// Saves a new timestamp limit if the oracle needs one.
    pub(super) fn save_limit(&mut self, now: Moment) {
        let now = self.skewed_time(now);
        if let Some(limit) = self.oracle.next_limit(now) {
            let row = vec![Change::TimestampLimit(limit)];
            self.storage().write(&row, Durability::Synced).expect("in-memory writes succeed");
            self.cluster.install(row, now);
            self.oracle.on_limit_saved(limit);
        }
    }

    /// Returns the time that the timestamp oracle sees: the cluster's time plus the current skew.
    pub(super) fn skewed_time(&self, now: Moment) -> Reading {
        Reading { wall_ms: self.startup.time(now).wall_ms + self.skew_ms, ..clock_reading(now) }
    }

    /// Gives the wall clock a new random skew.
    pub(crate) fn jump_clock(&mut self) {
        self.skew_ms = self.rng.below(CLOCK_JUMP_MAX_MS);
    }

    /// Sometimes splits a region. This is all that the operator does in scheduler-driven runs.
    pub(super) fn maybe_split(&mut self) -> Option<Step> {
        let regions = self.regions();
        let record = self.rng.choose(&regions)?;
        if regions.len() >= REGIONS_MAX || !self.rng.percent(30) {
            return None;
        }

        let region = record.region.clone();
        let leader = record.leader?;
        let command = self.split(&region)?;
        Some(Step { region, leader, command })
    }
}

impl World {
    /// Sets up a scheduler-driven run, and schedules the first tick.
    pub(crate) fn start_scheduling(&mut self) {
        self.scheduler.start_scheduling(&self.settings);
        if self.settings.zones {
            self.assign_zones();
        }
        self.queue.schedule(SECOND / 2, Event::SchedulerTick);
    }

    /// Makes store heartbeats carry the state of links and checks from now on.
    pub(crate) fn report_links(&mut self) {
        self.scheduler.startup.reports_links = true;
    }

    /// Hands the placement of a scripted world over to the scheduler.
    pub(crate) fn start_scheduling_for_script(&mut self) {
        self.scheduler.controls_placement = true;
        self.report_links();
        self.expected_voters = Some(REPLICAS);

        let next_second = self.now.next_multiple_of(SECOND);
        self.queue.schedule(next_second, Event::StoreHeartbeats);
        self.queue.schedule(next_second + INTERVAL, Event::SchedulerTick);
    }

    /// Runs every [`INTERVAL`]: injects faults and ticks the scheduler.
    pub(crate) fn tick_scheduler(&mut self) -> Result<(), InvariantViolation> {
        self.queue.schedule(self.now + INTERVAL, Event::SchedulerTick);
        if self.is_fault_phase {
            self.inject_scheduling_faults();
        } else {
            self.scheduler.stop_shuffling_and_merging();
        }
        if self.scheduler.is_unavailable(self.now) {
            return Ok(());
        }

        if self.is_fault_phase {
            self.tick_store_replacement();
            if self.settings.zones {
                self.inject_zone_faults();
            }
            if self.settings.merges {
                self.tick_corruption();
            }
        }

        for step in self.scheduler.tick(self.now) {
            self.trace.count("step by the scheduler, unasked");
            self.schedule_step(step);
        }
        for step in self.scheduler.tick_deposed(self.now).unwrap_or_default() {
            self.trace.count("step by a deposed scheduler");
            self.schedule_step(step);
        }

        self.check_tombstoned_store()?;
        self.scheduler.invariants.take_violation()
    }

    /// Sometimes crashes or deposes the scheduler, or stops a store for long enough that it counts as down.
    fn inject_scheduling_faults(&mut self) {
        if self.rng.below(1_000) < CRASH_PER_MILLE
            && !self.scheduler.is_unavailable(self.now)
            && self.count_if_enabled("fault: scheduler crash")
        {
            let downtime = self.rng.between(100 * MILLISECOND, 3 * SECOND);
            self.scheduler.crash(self.now, downtime);
            self.trace.log(self.now, "scheduler", || "fault: power loss".to_string());
        }

        if self.rng.below(1_000) < FAILOVER_PER_MILLE
            && !self.scheduler.is_unavailable(self.now)
            && self.count_if_enabled("fault: scheduler deposed")
        {
            self.scheduler.depose(self.now, self.now + self.rng.between(SECOND, 2 * SECOND));
        }

        let all_active = self.nodes.iter().all(|node| node.is_active(self.now));
        if self.rng.below(1_000) < STORE_OUTAGE_PER_MILLE
            && all_active
            && self.count_if_enabled("fault: store loss")
        {
            let node = self.rng.index(self.nodes.len());
            let downtime = self.rng.between(8 * SECOND, 15 * SECOND);
            self.lose_power_until(node, self.now + downtime);
        }
    }

    /// Returns the extra delay of a report.
    pub(crate) fn report_delay(&mut self) -> Moment {
        let is_slow = self.settings.scheduler_driven && self.rng.percent(SLOW_REPORT_PERCENT);
        if is_slow { self.rng.below(3 * SECOND) } else { 0 }
    }
}
