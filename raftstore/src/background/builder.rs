//! Builds snapshots, one at a time. A build takes seconds at its rate limit, so it has an actor of its own.
//!
//! A large snapshot takes minutes, so its task returns to the end of the queue after each table.

use std::time::Duration;

use prost::Message as _;
use raft::eraftpb::Snapshot;
use skerry_proto::raft_serverpb::{RaftApplyState, RaftSnapshotData};

use super::snapshot_gc::discard_snapshot;
use crate::engine::ColumnFamily;
use crate::engine::keys::DataSpace;
use crate::message::effects::Effects;
use crate::message::{BackgroundTask, SnapshotBuildTask, WorkerMessage};
use crate::region::state::conf_state;
use crate::shared::store_context::StoreContext;
use crate::snapshot::{self, Activity, BuildError, Side, SnapshotBuild, SnapshotId};

/// Runs one step of a build. After the last step, sends the result to the replica. A failure is not fatal, because
/// raft requests the snapshot again. `pause` enforces the rate limit by blocking the actor's thread, if it has one.
pub fn build_snapshot(
    context: &StoreContext,
    mut task: SnapshotBuildTask,
    pause: &mut dyn FnMut(Duration),
    effects: &mut Effects,
) {
    let result = match try_build(context, &mut task, pause) {
        Ok(None) => {
            effects.snapshot_builds.push(task);
            return;
        }
        Ok(Some(data)) => Ok(Box::new(to_raft_snapshot(&task, data))),
        Err(error) => Err(error),
    };

    effects.background.push(BackgroundTask::KeepSnapshot(task.id));
    effects.workers.push(WorkerMessage::SnapshotBuilt {
        region_id: task.region.region_id(),
        serial: task.serial,
        built: result,
    });
}

/// Writes the next tables. Returns the file list, or `None` if more steps are needed.
fn try_build(
    context: &StoreContext,
    task: &mut SnapshotBuildTask,
    pause: &mut dyn FnMut(Duration),
) -> Result<Option<RaftSnapshotData>, BuildError> {
    let StoreContext { engine, snapshots, snapshot_rates, config, .. } = context;
    let (mut build, guard) = match task.progress.take() {
        Some(progress) => progress,
        None => {
            let guard = snapshots.register(task.id, Activity::Generating)?;
            (SnapshotBuild::new(config.snapshot_table_size.bytes()), guard)
        }
    };

    let mut limit = |bytes| {
        let wait = snapshot_rates.take(&snapshot_rates.building, bytes);
        if wait > Duration::ZERO {
            pause(wait);
        }
    };
    let SnapshotBuildTask { id, region, view, .. } = &*task;
    let result = check_large_snapshot(context, task, build.bytes()).and_then(|()| {
        Ok(build.step(snapshots.directory(), *id, &**view, region, &**engine, &mut limit)?)
    });

    match result {
        Ok(Some(_)) => {}
        Ok(None) => {
            // The build stays registered to protect its files, but must not block other regions for minutes.
            guard.exempt_from_limit();
            task.progress = Some((build, guard));
        }
        Err(_) => {
            // The disk may be full, so remove the partial files. They are protected until the guard is dropped.
            drop(guard);
            discard_snapshot(context, *id, Side::Sender);
        }
    }
    result
}

/// Checks before each step that a large snapshot is still needed, and that it fits on the disk.
fn check_large_snapshot(
    context: &StoreContext,
    task: &SnapshotBuildTask,
    written_bytes: u64,
) -> Result<(), BuildError> {
    let SnapshotBuildTask { id, region, .. } = task;
    let StoreContext { engine, snapshots, policies, published, store_id, .. } = context;
    if !policies.for_region(region).has_large_snapshots {
        return Ok(());
    }

    if written_bytes == 0 {
        // Raft has abandoned the region's earlier snapshots, which would otherwise take space for minutes.
        let is_needed = |other: &SnapshotId, side| {
            side == Side::Receiver || other.region_id != id.region_id || other == id
        };
        snapshots.gc(&is_needed)?;
    } else if let Some(range) = policies.published_range(region)
        && published.get(range).and_then(|(replica, _)| replica.leader) != Some(*store_id)
    {
        return Err(BuildError::NotLeader);
    }

    let range = DataSpace::Reserved.range(&region.start_key, &region.end_key);
    let total_bytes = engine.table_size(ColumnFamily::Raw, &range)?;
    snapshot::check_space(snapshots.directory(), total_bytes, written_bytes)?;
    Ok(())
}

/// Combines a finished build's file list with the replica's state into the snapshot that raft sends.
fn to_raft_snapshot(task: &SnapshotBuildTask, data: RaftSnapshotData) -> Snapshot {
    let RaftApplyState { newest_commit, gc, .. } = task.state;
    let data = RaftSnapshotData { merge: task.merge.clone(), newest_commit, gc, ..data };
    let mut snapshot = Snapshot { data: data.encode_to_vec().into(), ..Snapshot::default() };

    let metadata = snapshot.mut_metadata();
    metadata.index = task.id.index;
    metadata.term = task.id.term;
    metadata.set_conf_state(conf_state(&task.region));
    snapshot
}
