//! The scheduler of a [site](super::site): the production state and timestamp oracle, over rows in a memory engine.

use std::sync::Arc;

use skerry_proto::types::{ClusterId, Ts};
use skerry_raftstore::engine::Durability;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_scheduler::Result;
use skerry_scheduler::cluster::{Cluster, Decision};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::persist::{Change, Storage, timestamp_limit};
use skerry_scheduler::state::moment::Moment;
use skerry_scheduler::tso::{Allocation, Oracle};

use super::runtime::VirtualClock;

pub(super) struct Scheduler {
    pub(super) cluster: Cluster,
    pub(super) engine: Arc<MemoryEngine>,
    oracle: Oracle,
}

impl Scheduler {
    pub(super) fn load(cluster_id: u64, engine: Arc<MemoryEngine>) -> Scheduler {
        let config = SchedulerConfig::default();
        let rows = Storage::new(engine.clone()).load().expect("memory is read");
        let oracle =
            Oracle::restore(timestamp_limit(&rows), config.tso_window_ms, current_moment());
        let cluster = Cluster::restore(ClusterId::new(cluster_id), &config, rows, current_moment());
        Scheduler { cluster, engine, oracle }
    }

    /// Persists the changes of a decision, and then installs them, as the server does.
    pub(super) fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Cluster) -> Result<Decision<T>>,
    ) -> Result<T> {
        let Decision { response, changes } = decide(&mut self.cluster)?;
        self.save(changes);
        Ok(response)
    }

    pub(super) fn save(&mut self, changes: Vec<Change>) {
        Storage::new(self.engine.clone())
            .write(&changes, Durability::Synced)
            .expect("memory takes everything");
        self.cluster.install(changes, current_moment());
    }

    pub(super) fn timestamp(&mut self) -> Ts {
        loop {
            if let Allocation::Granted(ts) = self.oracle.allocate(1, current_moment()) {
                return ts;
            }
            let limit =
                self.oracle.next_limit(current_moment()).expect("no run uses up a millisecond");
            self.save(self.cluster.end_earlier_timelines().changes);
            self.save(vec![Change::TimestampLimit(limit)]);
            self.oracle.on_limit_saved(limit);
        }
    }

    pub(super) fn raise_timestamps(&mut self, ts: Ts) {
        self.oracle.raise_above(ts, current_moment());
        self.timestamp();
    }
}

pub(super) fn current_moment() -> Moment {
    Moment::now(&VirtualClock)
}
