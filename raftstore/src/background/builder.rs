//! Builds snapshots, one at a time. A build takes seconds at its rate limit, so it has an actor of its own.
//!
//! A large snapshot takes minutes. Its order returns to the end of the queue after each table.

use std::time::Duration;

use prost::Message as _;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::snapshot_gc::discard_snapshot;
use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, KeyRange};
use crate::message::effects::Effects;
use crate::message::{BackgroundTask, SnapshotBuildTask, WorkerMessage};
use crate::region::state::conf_state;
use crate::shared::store_context::StoreContext;
use crate::snapshot::{self, Activity, BuildError, Side, SnapshotBuild, SnapshotId};

pub struct SnapshotBuilder {
    environment: StoreContext,
}

impl SnapshotBuilder {
    pub fn new(environment: &StoreContext) -> SnapshotBuilder {
        SnapshotBuilder { environment: environment.clone() }
    }

    /// Builds a snapshot and sends the result to the replica. A failure is not fatal: raft asks again.
    /// `pause` sleeps the calling thread, if there is one.
    pub fn build(
        &self,
        mut order: SnapshotBuildTask,
        pause: &mut dyn FnMut(Duration),
        effects: &mut Effects,
    ) {
        let Some(built) = self.try_build(&mut order, pause).transpose() else {
            return effects.snapshot_builds.push(order);
        };
        let SnapshotBuildTask { serial, id, region, merge, newest_commit, .. } = &order;
        effects.background.push(BackgroundTask::KeepSnapshot(*id));
        let built = built.map(|data| {
            let merge = merge.clone();
            let newest_commit = *newest_commit;
            let data = RaftSnapshotData { merge, newest_commit, ..data }.encode_to_vec().into();
            let mut built = raft::eraftpb::Snapshot { data, ..Default::default() };
            let metadata = built.mut_metadata();
            (metadata.index, metadata.term) = (id.index, id.term);
            metadata.set_conf_state(conf_state(region));
            Box::new(built)
        });
        let region_id = region.region_id();
        let serial = *serial;
        effects.workers.push(WorkerMessage::SnapshotBuilt { region_id, serial, built });
    }

    /// Returns `None` if more steps are needed.
    fn try_build(
        &self,
        order: &mut SnapshotBuildTask,
        pause: &mut dyn FnMut(Duration),
    ) -> Result<Option<RaftSnapshotData>, BuildError> {
        let StoreContext { engine, snapshots, snapshot_rates, config, .. } = &self.environment;
        let (mut build, generating) = match order.progress.take() {
            Some(progress) => progress,
            None => {
                let generating = snapshots.register(order.id, Activity::Generating);
                (SnapshotBuild::new(config.snapshot_table_size.bytes()), generating?)
            }
        };
        let mut limit = |bytes| {
            let wait = snapshot_rates.take(&snapshot_rates.building, bytes);
            if wait > Duration::ZERO {
                pause(wait);
            }
        };
        let SnapshotBuildTask { id, region, view, .. } = &*order;
        let data = self.check_large_snapshot(order, build.bytes()).and_then(|()| {
            build
                .step(snapshots.directory(), *id, &**view, region, &**engine, &mut limit)
                .map_err(BuildError::Store)
        });
        match data {
            Ok(Some(_)) => {}
            Ok(None) => {
                generating.exempt_from_limit();
                order.progress = Some((build, generating));
            }
            Err(_) => {
                // The disk may be full, so remove the partial files.
                drop(generating);
                discard_snapshot(&self.environment, *id, Side::Sender);
            }
        }
        data
    }

    /// Checks before each step that a large snapshot is still of use, and that it fits on the disk.
    fn check_large_snapshot(
        &self,
        order: &SnapshotBuildTask,
        written: u64,
    ) -> Result<(), BuildError> {
        let SnapshotBuildTask { id, region, .. } = order;
        let StoreContext { engine, snapshots, policies, published, store_id, .. } =
            &self.environment;
        if !policies.for_region(region).has_large_snapshots {
            return Ok(());
        }

        if written == 0 {
            // Raft has given up the earlier ones, which would take space for minutes.
            let needed = |it: &SnapshotId, side| {
                side == Side::Receiver || it.region_id != id.region_id || it == id
            };
            snapshots.gc(&needed)?;
        } else if let Some(range) = policies.published_range(region)
            && published.get(range).and_then(|(replica, _)| replica.leader) != Some(*store_id)
        {
            return Err(BuildError::NotLeader);
        }
        let (start, end) = DataSpace::Reserved.range(&region.start_key, &region.end_key);
        let bytes = engine.table_size(ColumnFamily::Raw, &KeyRange { start, end });
        Ok(snapshot::check_space(snapshots.directory(), bytes?, written)?)
    }
}
