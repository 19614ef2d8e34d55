//! The patrol sweeps all regions, independently of heartbeats. It finds problems that a timeout or a store change
//! causes in idle regions, whose leaders have nothing to report.
//!
//! 1. At full speed it checks about 2,500 regions per second: [`REGIONS_PER_TICK_MAX`] in each of ten ticks.
//! 2. After a pass that finds nothing it becomes *idle*, and a pass takes [`IDLE_PASS_TICKS`], or ten seconds. In a
//!    large cluster it takes longer, so that the cost of idle regions does not grow with their number.
//! 3. It returns to full speed when a store joins, a store's state or labels change, or the settings change
//!    ([`CheckInputs`], [`Patrol::speed_up`]). It continues from its position and stays at full speed until it has seen
//!    every region since. Restarting the pass would starve the last regions while a store flaps.
//! 4. A pass over a large cluster takes minutes, so a second sweep covers only the regions of the stores that are down
//!    or being emptied.
//! 5. Every batch ends early when it has spent its [budget](crate::schedule::budget).
//!
//! Repairs start in order of urgency as far as the limits allow. The rest wait in [`crate::schedule::repair_queue`].
//! Repairs that no store qualifies for are remembered, for display ([`Placement::stuck_repairs`]).
//!
//! Changes to a region itself are checked when its leader reports them, not here.

use std::collections::BTreeSet;

use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use super::Placement;
use super::steps::OPERATORS_PER_TICK_MAX;
use crate::Result;
use crate::config::settings::ScheduleSettings;
use crate::persist::Change;
use crate::schedule::checkers::{BlockedRepair, CheckResult};
use crate::schedule::location::count_locations;
use crate::schedule::repair_queue::RepairRank;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

/// Regions checked per tick at full speed. A check takes several microseconds, and lookups wait for the whole batch.
const REGIONS_PER_TICK_MAX: usize = 256;

/// The most regions checked per tick while the patrol is idle and finds nothing.
const IDLE_REGIONS_PER_TICK_MAX: usize = 128;

/// The number of ticks that a pass takes while the patrol is idle.
const IDLE_PASS_TICKS: usize = 100;

/// The most stuck repairs that are checked again for one query.
const STUCK_EXAMPLES_MAX: usize = 16;

/// Repairs that cannot start because no store qualifies.
#[derive(Debug)]
pub struct StuckRepairs {
    /// The number of stuck repairs. It may include some that have become possible since their last check.
    pub count: usize,
    /// The first few stuck repairs, with the reasons that currently block them.
    pub examples: Vec<(RegionId, BlockedRepair)>,
}

/// The patrol's position and speed.
#[derive(Debug, Default)]
pub(super) struct Patrol {
    /// The last region checked, or 0 at the start of a pass.
    cursor: RegionId,
    /// The store and the last region checked by the sweep over stores that are down or being emptied.
    store_cursor: (StoreId, RegionId),
    /// The result of [`count_locations`], which is updated while the patrol runs at full speed.
    location_counts: Vec<usize>,
    /// Whether this pass has seen an operator, an unhealthy region or a change of inputs.
    has_found_work: bool,
    /// Whether the previous pass found nothing, so that this one runs slowly.
    is_idle: bool,
    /// The inputs at the last tick, for detecting changes.
    inputs: Option<CheckInputs>,
    /// The regions whose repair was stuck at their last check.
    stuck: BTreeSet<RegionId>,
}

/// The inputs that affect every region's check, apart from durable store metadata.
#[derive(Debug, PartialEq)]
struct CheckInputs {
    stores: Vec<(StoreId, Liveness)>,
    settings: ScheduleSettings,
    is_prepared: bool,
}

impl Patrol {
    /// Returns to full speed after a change that may affect any region, even those already checked in this pass.
    pub(super) fn speed_up(&mut self) {
        self.has_found_work = true;
        self.is_idle = false;
    }

    pub(super) fn location_counts(&self) -> &[usize] {
        &self.location_counts
    }

    fn update_inputs(&mut self, inputs: CheckInputs) {
        if self.inputs.as_ref() != Some(&inputs) {
            self.inputs = Some(inputs);
            self.speed_up();
        }
    }

    /// Returns the number of regions to check in one tick.
    fn batch_size(&self, region_count: usize) -> usize {
        if self.is_idle {
            let limit =
                if self.has_found_work { REGIONS_PER_TICK_MAX } else { IDLE_REGIONS_PER_TICK_MAX };
            region_count.div_ceil(IDLE_PASS_TICKS).min(limit)
        } else {
            REGIONS_PER_TICK_MAX
        }
    }

    fn end_pass(&mut self) {
        self.is_idle = !self.has_found_work;
        self.cursor = RegionId::new(0);
        self.has_found_work = false;
    }
}

impl Placement {
    /// Retries queued repairs, then checks the next batch of regions.
    pub(in crate::cluster) fn patrol(&mut self, now: Moment) -> Result<Vec<Change>> {
        let inputs = self.patrol_inputs(now);
        self.patrol.update_inputs(inputs);
        if !self.patrol.is_idle {
            let labels = &self.schedule_settings.current().location_labels;
            self.patrol.location_counts = count_locations(&self.stores, labels);
        }

        // Queued repairs go first, so that they take or reserve the free slots before newly found ones can.
        let queued = self.repair_queue.begin_round();
        let mut changes = self.start_or_queue_repairs(queued, now)?;

        let mut repairs = self.check_next_batch(now);
        if self.regions.len() > REGIONS_PER_TICK_MAX {
            repairs.extend(self.check_leaving_stores(now));
        }
        repairs.sort_unstable();
        repairs.dedup();

        let repairs = repairs.into_iter().map(|(_, id)| id).collect();
        changes.extend(self.start_or_queue_repairs(repairs, now)?);
        Ok(changes)
    }

    #[cfg(test)]
    pub(in crate::cluster) fn speed_up_patrol(&mut self) {
        self.patrol.speed_up();
    }

    /// Returns the repairs that no store qualifies for. The examples are checked again, so they are current.
    pub fn stuck_repairs(&self, now: Moment) -> StuckRepairs {
        let recheck = |id: &RegionId| {
            let record =
                self.regions.get(*id).filter(|record| self.can_take_operator(record, now))?;
            match self.run_checkers(record, now) {
                CheckResult::Blocked(blocked) if blocked.awaited_slots(record).is_empty() => {
                    Some((*id, blocked))
                }
                _ => None,
            }
        };

        let stuck = &self.patrol.stuck;
        let examples: Vec<_> = stuck.iter().take(STUCK_EXAMPLES_MAX).filter_map(recheck).collect();
        let unchecked = stuck.len().saturating_sub(STUCK_EXAMPLES_MAX);
        StuckRepairs { count: examples.len() + unchecked, examples }
    }

    /// Starts the repairs that the limits allow. Queues the throttled ones and reserves slots for them.
    fn start_or_queue_repairs(
        &mut self,
        regions: Vec<RegionId>,
        now: Moment,
    ) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        let mut started_count = 0;
        self.budget.begin_stage();
        for id in regions {
            // The region is queued again below, with its present urgency, if it still has to wait.
            self.repair_queue.remove(id);
            let Some(record) =
                self.regions.get(id).filter(|record| self.can_take_operator(record, now)).cloned()
            else {
                continue;
            };

            let rank = self.view(now).repair_rank(&record);
            if self.budget.is_exhausted() {
                self.repair_queue.put(id, rank);
                continue;
            }

            match self.run_checkers(&record, now) {
                CheckResult::Schedule(plan) if started_count < OPERATORS_PER_TICK_MAX => {
                    changes.extend(self.start_operator(plan, &record, now)?);
                    started_count += 1;
                }
                CheckResult::Schedule(_) => self.repair_queue.put(id, rank),
                CheckResult::Blocked(blocked) => {
                    let slots = blocked.awaited_slots(&record);
                    // Without a slot to wait for, an entry in the queue would only hold up other regions.
                    if !slots.is_empty() {
                        self.repair_queue.put(id, rank);
                    }
                    for slot in slots {
                        self.repair_queue.reserve(slot, rank);
                    }
                }
                CheckResult::Healthy => {}
            }
        }
        Ok(changes)
    }

    /// Whether a region has no operator and a reachable leader. If the leader is unreachable, its successor will
    /// report.
    fn can_take_operator(&self, record: &RegionRecord, now: Moment) -> bool {
        let is_reachable = |leader: Peer| self.view(now).is_reachable(leader.store());
        self.operators.get(record.id()).is_none() && record.leader.is_some_and(is_reachable)
    }

    /// Checks the next batch of regions. Returns those whose repair can start or is only throttled.
    fn check_next_batch(&mut self, now: Moment) -> Vec<(RepairRank, RegionId)> {
        self.budget.begin_stage();
        let mut repairs = Vec::new();
        let mut has_found_work = false;
        let mut last_checked = None;

        // Move the set out, so that it can be changed while the view borrows `self`.
        let mut stuck = std::mem::take(&mut self.patrol.stuck);
        let view = self.view(now);
        let batch_size = self.patrol.batch_size(self.regions.len());
        for record in self.regions.iter_after(self.patrol.cursor, batch_size) {
            if self.budget.is_exhausted() {
                break;
            }

            last_checked = Some(record.id());
            stuck.remove(&record.id());
            has_found_work |= self.operators.get(record.id()).is_some();
            if !self.can_take_operator(record, now) {
                continue;
            }

            let verdict = self.run_checkers(record, now);
            has_found_work |= verdict != CheckResult::Healthy;
            match verdict {
                CheckResult::Healthy => {}
                CheckResult::Blocked(blocked) if blocked.awaited_slots(record).is_empty() => {
                    stuck.insert(record.id());
                }
                CheckResult::Schedule(_) | CheckResult::Blocked(_) => {
                    repairs.push((view.repair_rank(record), record.id()))
                }
            }
        }

        let is_at_end = last_checked
            .is_none_or(|last_checked| self.regions.iter_after(last_checked, 1).next().is_none());
        // The walk never visits a region that is gone, so its entry must be dropped here.
        if is_at_end {
            stuck.retain(|id| self.regions.get(*id).is_some());
        }
        self.patrol.stuck = stuck;
        self.patrol.has_found_work |= has_found_work;
        match last_checked {
            Some(id) if !is_at_end => self.patrol.cursor = id,
            _ => self.patrol.end_pass(),
        }

        repairs
    }

    /// Like [`Placement::check_next_batch`], for the regions of the stores that are down or being emptied.
    fn check_leaving_stores(&mut self, now: Moment) -> Vec<(RepairRank, RegionId)> {
        self.budget.begin_stage();
        let view = self.view(now);
        let (last_store, last_region) = self.patrol.store_cursor;

        let stores = view.stores.iter().map(|store| store.id()).filter(|store| {
            *store >= last_store
                && matches!(view.liveness(*store), Liveness::Down | Liveness::Offline)
        });
        let replicas = stores.flat_map(|store| {
            let after = if store == last_store { last_region } else { RegionId::new(0) };
            view.regions.store_totals(store).replicas.iter_after(after).map(move |id| (store, id))
        });

        // If no replica is left, the next tick starts over.
        let mut cursor = (StoreId::new(0), RegionId::new(0));
        let mut repairs = Vec::new();
        for (store, id) in replicas.take(REGIONS_PER_TICK_MAX) {
            if self.budget.is_exhausted() {
                break;
            }

            cursor = (store, id);
            let record = self.regions.get(id).filter(|record| self.can_take_operator(record, now));
            let Some(record) = record else { continue };
            let is_possible = match self.run_checkers(record, now) {
                CheckResult::Healthy => false,
                CheckResult::Blocked(blocked) => !blocked.awaited_slots(record).is_empty(),
                CheckResult::Schedule(_) => true,
            };
            if is_possible {
                repairs.push((view.repair_rank(record), id));
            }
        }

        self.patrol.store_cursor = cursor;
        repairs
    }

    fn patrol_inputs(&self, now: Moment) -> CheckInputs {
        let timeouts = self.store_timeouts();
        CheckInputs {
            stores: self
                .stores
                .iter()
                .map(|store| (store.id(), store.liveness(now, timeouts)))
                .collect(),
            settings: self.schedule_settings.current().clone(),
            is_prepared: self.is_prepared,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(state: Liveness) -> CheckInputs {
        let stores = vec![(StoreId::new(1), state)];
        CheckInputs { stores, settings: ScheduleSettings::default(), is_prepared: true }
    }

    #[test]
    fn the_patrol_slows_down_after_a_pass_without_work_until_something_changes() {
        let mut patrol = Patrol::default();
        patrol.update_inputs(inputs(Liveness::Up));
        assert_eq!(patrol.batch_size(10_000), REGIONS_PER_TICK_MAX);

        patrol.has_found_work = true;
        patrol.end_pass();
        assert_eq!(patrol.batch_size(10_000), REGIONS_PER_TICK_MAX, "it has found something");

        patrol.end_pass();
        patrol.update_inputs(inputs(Liveness::Up));
        assert_eq!(
            [5, 10_000, 1_000_000].map(|regions| patrol.batch_size(regions)),
            [1, 100, IDLE_REGIONS_PER_TICK_MAX]
        );

        patrol.cursor = RegionId::new(7);
        patrol.update_inputs(inputs(Liveness::Down));
        assert_eq!(
            (patrol.batch_size(10_000), patrol.cursor),
            (REGIONS_PER_TICK_MAX, RegionId::new(7))
        );

        patrol.end_pass();
        assert_eq!(patrol.batch_size(10_000), REGIONS_PER_TICK_MAX, "it has not seen all since");
        patrol.end_pass();
        assert_eq!(patrol.batch_size(10_000), 100);
    }
}
