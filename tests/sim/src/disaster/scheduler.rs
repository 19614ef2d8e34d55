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

/// A scheduler with a single member, which the simulator calls directly.
pub(super) struct Scheduler {
    pub(super) cluster: Cluster,
    /// The scheduler's disk, which survives restarts.
    pub(super) engine: Arc<MemoryEngine>,
    oracle: Oracle,
}

impl Scheduler {
    /// Restores the scheduler from the rows in `engine`, as a new leader does.
    pub(super) fn load(cluster_id: u64, engine: Arc<MemoryEngine>) -> Scheduler {
        let config = SchedulerConfig::default();
        let rows = Storage::new(engine.clone()).load().expect("in-memory reads succeed");
        let oracle =
            Oracle::restore(timestamp_limit(&rows), config.tso_window_ms, current_moment());
        let cluster = Cluster::restore(ClusterId::new(cluster_id), &config, rows, current_moment());
        Scheduler { cluster, engine, oracle }
    }

    /// Makes a decision, saves its changes, and returns its response.
    pub(super) fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Cluster) -> Result<Decision<T>>,
    ) -> Result<T> {
        let Decision { response, changes } = decide(&mut self.cluster)?;
        self.save(changes);
        Ok(response)
    }

    /// Persists `changes` and then installs them in memory, in the same order as the server.
    pub(super) fn save(&mut self, changes: Vec<Change>) {
        Storage::new(self.engine.clone())
            .write(&changes, Durability::Synced)
            .expect("in-memory writes succeed");
        self.cluster.install(changes, current_moment());
    }

    /// Allocates a timestamp. If the oracle has reached its persisted limit, saves a new limit first.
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

    /// Makes all future timestamps greater than `ts`.
    pub(super) fn raise_timestamps(&mut self, ts: Ts) {
        self.oracle.raise_above(ts, current_moment());
        // An allocation persists the new limit, so that the raise survives a restart.
        self.timestamp();
    }
}

/// Returns the virtual time in the scheduler's representation.
pub(super) fn current_moment() -> Moment {
    Moment::now(&VirtualClock)
}
