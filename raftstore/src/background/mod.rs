//! The background worker does the slow work: it installs snapshots, clears abandoned ranges, runs split
//! checks, truncates logs and removes old snapshot files. Results come back as messages. The snapshot builder
//! ([`build_snapshot`]) is a separate actor.
//!
//! **Invariants.**
//!
//! 1. Log entries are deleted only after their effects are durable in the data engine.
//! 2. Range clears and snapshot installations run in request order, so that cleaning up after a removed region never
//!    deletes a new region's data. A clear checks the store's meta when it runs. If an installation has to wait, all
//!    later clears and installations wait too.
//! 3. Only the first step of an installation keeps that order. Each later step returns to the end of the queue, while
//!    the region's range stays reserved in the meta.
//!
//! Checked by `raft_seeds_hold` and `other_work_goes_on_while_a_large_snapshot_is_installed`.

use std::collections::VecDeque;
use std::sync::Arc;

use skerry_proto::metapb;
use skerry_proto::types::RegionId;
use slog::{debug, info};

pub use self::builder::build_snapshot;
use self::measurements::MeasurementQueue;
use self::snapshot_gc::{SnapshotSweeper, discard_snapshot};
use self::split_check::SplitCheck;
pub use self::split_check::live_bytes;
use crate::Result;
use crate::engine::log::LogOperation;
use crate::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch, keys};
use crate::message::effects::Effects;
use crate::message::{BackgroundTask, LogTask, SplitCheckKind, WorkerMessage};
use crate::planted::planted_bug;
use crate::region::size::SizeEstimate;
use crate::region::state::{normal_state, put_region_state, region_state};
use crate::shared::store_context::StoreContext;
use crate::snapshot::{self, Activity, Side, SnapshotId};

mod builder;
mod measurements;
mod snapshot_gc;
mod split_check;

/// Store ticks per background tick. Nothing here is urgent.
pub const TICK_INTERVAL: u64 = 10;

/// A store's background worker.
pub struct BackgroundWorker {
    context: StoreContext,
    /// Snapshot installations and range clears, in request order. The first may be blocked.
    ordered_tasks: VecDeque<BackgroundTask>,
    /// Later steps of installations that could not run yet. They are retried at the next tick.
    postponed: Vec<BackgroundTask>,
    snapshot_sweeper: SnapshotSweeper,
    measurements: MeasurementQueue,
    /// Ticks since log files were last purged.
    ticks_since_purge: u64,
}

impl BackgroundWorker {
    pub fn new(context: &StoreContext) -> BackgroundWorker {
        BackgroundWorker {
            context: context.clone(),
            ordered_tasks: VecDeque::new(),
            postponed: Vec::new(),
            snapshot_sweeper: SnapshotSweeper::default(),
            measurements: MeasurementQueue::default(),
            ticks_since_purge: 0,
        }
    }

    /// Runs one round of tasks.
    pub fn handle_batch(
        &mut self,
        tasks: Vec<BackgroundTask>,
        effects: &mut Effects,
    ) -> Result<()> {
        let mut truncations = Vec::new();
        for task in tasks {
            match task {
                BackgroundTask::Tick => {
                    effects.background.append(&mut self.postponed);
                    self.run_ordered_tasks(effects)?;
                    self.snapshot_sweeper.tick(&self.context);
                    self.purge_log(effects)?;
                    self.measurements.tick(&self.context, effects)?;
                }
                BackgroundTask::Reconfigure(config) => self.context.config = config,
                BackgroundTask::KeepSnapshot(id) => self.snapshot_sweeper.record_request(id),
                BackgroundTask::RemoveSnapshots { region_id, index } => {
                    snapshot_gc::remove_built(&self.context, region_id, index);
                }
                BackgroundTask::InstallSnapshot { step: 1.., .. } => {
                    // Each later step ingests another table, so let compactions catch up first.
                    if self.context.engine.is_behind_with_compaction(ColumnFamily::Raw)? {
                        self.postponed.push(task);
                    } else if let Some(blocked_task) = self.try_run_ordered(task, effects)? {
                        self.postponed.push(blocked_task);
                    }
                }
                BackgroundTask::InstallSnapshot { .. } | BackgroundTask::CleanRange { .. } => {
                    self.ordered_tasks.push_back(task);
                    self.run_ordered_tasks(effects)?;
                }
                BackgroundTask::CheckSplit { region, kind, size } => {
                    self.check_split(&region, kind, size, effects)?;
                }
                BackgroundTask::Measure(region) => {
                    self.measurements.add(region, &self.context, effects)?;
                }
                BackgroundTask::CompactLog { region_id, serial, first } => {
                    let operations = vec![LogOperation::CompactTo(region_id.get(), first)];
                    truncations.push(LogTask::untracked(region_id, serial, operations));
                }
            }
        }

        // One sync of the data engine serves all truncations (invariant 1).
        if !truncations.is_empty() {
            self.sync_data()?;
            effects.log.extend(truncations);
        }
        Ok(())
    }

    /// Periodically frees log files, and asks the regions whose old entries pin files to compact their logs.
    fn purge_log(&mut self, effects: &mut Effects) -> Result<()> {
        self.ticks_since_purge += TICK_INTERVAL;
        if self.ticks_since_purge < self.context.config.log_purge_ticks {
            return Ok(());
        }
        self.ticks_since_purge = 0;

        for id in self.context.log.purge()? {
            effects.workers.push(WorkerMessage::ForceCompactLog { region_id: RegionId::new(id) });
        }
        Ok(())
    }

    /// Runs queued installations and clears in order, until one has to wait.
    fn run_ordered_tasks(&mut self, effects: &mut Effects) -> Result<()> {
        while let Some(task) = self.ordered_tasks.pop_front() {
            if let Some(task) = self.try_run_ordered(task, effects)? {
                self.ordered_tasks.push_front(task);
                break;
            }
        }
        Ok(())
    }

    /// Runs a range clear or one step of an installation. Returns the task if it cannot run yet.
    fn try_run_ordered(
        &self,
        task: BackgroundTask,
        effects: &mut Effects,
    ) -> Result<Option<BackgroundTask>> {
        match &task {
            BackgroundTask::InstallSnapshot { id, region, serial, step } => {
                let guard = match self.context.snapshots.register(*id, Activity::Applying) {
                    Ok(registration) => registration,
                    Err(busy) => {
                        debug!(self.context.logger, "postponed a snapshot installation";
                            "region" => %region, "reason" => %busy);
                        return Ok(Some(task));
                    }
                };

                let StoreContext { snapshots, engine, .. } = &self.context;
                let is_finished =
                    snapshot::install_step(snapshots.directory(), *id, region, &**engine, *step)?;
                if !is_finished {
                    effects.background.push(BackgroundTask::InstallSnapshot {
                        id: *id,
                        region: region.clone(),
                        serial: *serial,
                        step: step + 1,
                    });
                    return Ok(None);
                }

                // Until the region is marked as installed, a restart needs the files. They can be removed only after
                // that, and only once the guard is dropped.
                mark_installed(&**engine, region)?;
                drop(guard);
                discard_snapshot(&self.context, *id, Side::Receiver);
                effects.workers.push(WorkerMessage::SnapshotInstalled {
                    region_id: region.region_id(),
                    serial: *serial,
                });
            }
            BackgroundTask::CleanRange { range } => clean_range(&self.context, range)?,
            _ => unreachable!("only snapshot installations and range clears are ordered"),
        }
        Ok(None)
    }

    /// Sends a region's split keys and new size estimate to its raft worker.
    fn check_split(
        &self,
        region: &Arc<metapb::Region>,
        kind: SplitCheckKind,
        size: SizeEstimate,
        effects: &mut Effects,
    ) -> Result<()> {
        let StoreContext { engine, config, counters, .. } = &self.context;
        let policies = self.context.policies;
        let check = SplitCheck { engine: engine.as_ref(), config, counters, policies, region };
        let (keys, size) = match kind {
            SplitCheckKind::BySize => check.run(size)?,
            SplitCheckKind::Halve => check.find_middle_key()?,
            SplitCheckKind::AfterFirstKey => {
                (check.boundary_after_first_key()?.into_iter().collect(), size)
            }
        };

        effects.workers.push(WorkerMessage::SplitKeys {
            region_id: region.region_id(),
            kind,
            epoch: region.epoch(),
            keys,
            size,
        });
        Ok(())
    }

    /// Makes all earlier writes to the data engine durable.
    fn sync_data(&self) -> Result<()> {
        planted_bug!(TruncatePastDurable, return Ok(()));
        self.context.engine.write(WriteBatch::new(), Durability::Synced)
    }
}

/// Loads an accepted snapshot and marks the region as normal. Idempotent.
pub fn install_snapshot(
    context: &StoreContext,
    id: SnapshotId,
    region: &metapb::Region,
) -> Result<()> {
    let engine = context.engine.as_ref();
    snapshot::install(context.snapshots.directory(), id, region, engine)?;
    mark_installed(engine, region)
}

/// Durably sets the region's state to normal, keeping the merge step that came with its snapshot.
fn mark_installed(engine: &dyn Engine, region: &metapb::Region) -> Result<()> {
    let merge = region_state(engine, region.region_id())?.and_then(|accepted| accepted.merge);

    let mut batch = WriteBatch::new();
    put_region_state(&mut batch, &normal_state(region, merge));
    batch.delete(ColumnFamily::Raft, keys::snapshot_raft_state(region.id));
    engine.write(batch, Durability::Synced)
}

/// Deletes the data in `range` (without data prefix) that no region here owns. Existing views are unaffected.
pub fn clean_range(context: &StoreContext, range: &KeyRange) -> Result<()> {
    let gaps = context.meta.lock().gaps(range);

    let view = context.engine.view();
    let mut batch = WriteBatch::new();
    for gap in gaps {
        for (family, range) in keys::all_data_ranges(&gap.start, &gap.end) {
            // Skip empty ranges: every range tombstone slows later reads.
            if view.cursor(family, &range)?.seek_to_first()? {
                batch.delete_range(family, range);
            }
        }
    }

    if !batch.is_empty() {
        info!(context.logger, "removing data that belongs to no region"; "ranges" => batch.operations().len());
        context.engine.write(batch, Durability::Buffered)?;
    }
    Ok(())
}
