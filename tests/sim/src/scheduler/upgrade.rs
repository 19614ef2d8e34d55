//! A rolling upgrade under faults, in governed runs with merges.
//!
//! All stores begin with a program of the first format. They are restarted with the new one in turn, and now and then
//! one goes back. The operator tries to finish the upgrade all the time; only then may regions be merged.

use skerry_raftstore::engine::format;

use super::*;
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

/// The time before which there are too few regions to merge.
const BEGINS_AT: Moment = 8 * SECOND;

/// The percentage of scheduler ticks in which a store changes its program.
const RESTART_PERCENT: u64 = 15;

/// The percentage of upgraded stores that go back when it is their turn again.
const DOWNGRADE_PERCENT: u64 = 15;

impl Scheduler {
    /// Registers a store whose program reads up to `newest_format`.
    pub(super) fn register(&mut self, store: StoreId, newest_format: u32, now: Moment) {
        let record = metapb::Store { newest_format, ..store_record(store.get()) };
        match self.cluster.put_store(Some(record), clock_reading(now)) {
            Ok(Decision { changes, .. }) => self.install(changes),
            Err(error) => {
                assert!(matches!(error, skerry_scheduler::Error::StoreTombstone(_)), "{error}")
            }
        }
    }
}

impl World {
    pub(super) fn upgrade(&mut self) {
        if self.now < BEGINS_AT || self.scheduler.cluster.format() == format::NEWEST {
            return;
        }
        if let Ok(Decision { changes, .. }) = self.scheduler.cluster.finish_upgrade() {
            self.trace.count("upgrade: finished");
            return self.scheduler.install(changes);
        }
        let node = self.rng.index(self.nodes.len());
        if !self.rng.percent(RESTART_PERCENT) || !self.nodes[node].is_active(self.now) {
            return;
        }
        let (newest, event) = match self.nodes[node].formats.0 {
            format::FIRST => (format::NEWEST, "upgrade: store upgraded"),
            _ if self.rng.percent(DOWNGRADE_PERCENT) => (format::FIRST, "upgrade: store goes back"),
            _ => return,
        };
        self.trace.count(event);
        self.nodes[node].formats.0 = newest;
        self.scheduler.register(self.nodes[node].id, newest, self.now);
        self.last_fault_at = self.now + 100 * MILLISECOND;
        self.kill_until(node, self.last_fault_at);
    }
}
