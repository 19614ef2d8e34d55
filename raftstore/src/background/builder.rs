//! Builds snapshots, one at a time. A build takes seconds at its rate limit, so it has an actor of its own.

use std::time::Duration;

use prost::Message as _;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::collection::discard;
use crate::message::effects::Effects;
use crate::message::{BackgroundTask, SnapshotOrder, WorkerMessage};
use crate::region::state::conf_state;
use crate::shared::environment::Environment;
use crate::snapshot::{self, Activity, Side};

pub struct SnapshotBuilder {
    environment: Environment,
}

impl SnapshotBuilder {
    pub fn new(environment: &Environment) -> SnapshotBuilder {
        SnapshotBuilder { environment: environment.clone() }
    }

    /// Builds a snapshot and sends the result to the replica. A failure is not fatal: raft asks again.
    /// `pause` sleeps the calling thread, if there is one.
    pub fn build(
        &self,
        order: SnapshotOrder,
        pause: &mut dyn FnMut(Duration),
        effects: &mut Effects,
    ) {
        let SnapshotOrder { serial, id, region, merge, .. } = &order;
        effects.background.push(BackgroundTask::KeepSnapshot(*id));
        let built = self.try_build(&order, pause).map(|data| {
            let data = RaftSnapshotData { merge: merge.clone(), ..data }.encode_to_vec().into();
            let mut built = raft::eraftpb::Snapshot { data, ..Default::default() };
            let metadata = built.mut_metadata();
            (metadata.index, metadata.term) = (id.index, id.term);
            metadata.set_conf_state(conf_state(region));
            Box::new(built)
        });
        let (region_id, serial) = (region.region_id(), *serial);
        effects.workers.push(WorkerMessage::SnapshotBuilt { region_id, serial, built });
    }

    fn try_build(
        &self,
        order: &SnapshotOrder,
        pause: &mut dyn FnMut(Duration),
    ) -> std::result::Result<RaftSnapshotData, String> {
        let SnapshotOrder { id, region, view, .. } = order;
        let Environment { engine, snapshots, snapshot_rates, .. } = &self.environment;
        let generating = snapshots.begin(*id, Activity::Generating);
        let generating = generating.map_err(|busy| busy.to_string())?;
        let mut limit = |bytes| {
            let wait = snapshot_rates.take(&snapshot_rates.building, bytes);
            if wait > Duration::ZERO {
                pause(wait);
            }
        };
        let (directory, engine) = (snapshots.directory(), engine.as_ref());
        let data = snapshot::build(directory, *id, view.as_ref(), region, engine, &mut limit);
        data.map_err(|error| {
            // The disk may be full, so remove the partial files.
            drop(generating);
            discard(&self.environment, *id, Side::Sender);
            error.to_string()
        })
    }
}
