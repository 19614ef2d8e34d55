//! A rolling upgrade under faults.
//!
//! All stores begin with a release that reads only the oldest format. They are restarted with the new one in turn, and
//! now and then one is rolled back. The operator keeps trying to finish the upgrade.
//!
//! All stores run the current code. An old release registers with the oldest format, and lacks some messages
//! (`crate::versions`).

use super::*;
use crate::invariants::{FORMAT_KNOWN, InvariantViolation, ensure};
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

/// The upgrade begins together with the faults.
const BEGINS_AT: Moment = 5 * SECOND;

/// The percentage of heartbeat rounds in which the operator takes a step.
const STEP_PERCENT: u64 = 8;

/// The percentage of steps that roll a store back.
const ROLLBACK_PERCENT: u64 = 20;

/// Returns the cluster's format at the start of a run.
pub(super) fn initial_format(settings: &Settings) -> u32 {
    if settings.upgrade { format::OLDEST } else { format::NEWEST }
}

impl Scheduler {
    /// Returns the stores that have registered with this `newest_format`.
    fn stores_with_release(&self, newest_format: u32) -> Vec<metapb::Store> {
        let records = self.cluster.stores().expect("the cluster is bootstrapped");
        records
            .filter(|record| !record.is_tombstone() && record.store.newest_format == newest_format)
            .map(|record| record.store.clone())
            .collect()
    }
}

impl World {
    pub(crate) fn is_upgraded(&self) -> bool {
        self.scheduler.cluster.format() == format::NEWEST
    }

    /// Sometimes takes the next step of the upgrade. What remains after the fault phase is done at once.
    pub(super) fn advance_upgrade(&mut self) -> Result<(), InvariantViolation> {
        if self.now < BEGINS_AT || self.is_upgraded() {
            return Ok(());
        }
        if self.is_fault_phase && !self.rng.percent(STEP_PERCENT) {
            return Ok(());
        }

        if let Ok(Decision { changes, .. }) = self.scheduler.cluster.finish_upgrade() {
            if self.is_fault_phase {
                self.trace.count("upgrade: finished under faults");
            }
            self.trace.log(self.now, "operator", || "the format is raised".to_string());
            self.scheduler.install(changes);

            let outdated = self.scheduler.stores_with_release(format::OLDEST);
            return ensure(outdated.is_empty(), FORMAT_KNOWN, || format!("{outdated:?}"));
        }

        let (from, to, event) = if self.is_fault_phase && self.rng.percent(ROLLBACK_PERCENT) {
            (format::NEWEST, format::OLDEST, "upgrade: store rolled back")
        } else {
            (format::OLDEST, format::NEWEST, "upgrade: store upgraded")
        };
        let Some(store) = self.rng.choose(&self.scheduler.stores_with_release(from)) else {
            return Ok(());
        };
        let node = self.node_of(store.id).expect("all stores are known");

        self.trace.count(event);
        let store = metapb::Store { newest_format: to, ..store };
        let now = clock_reading(self.now);
        self.scheduler.decide(|cluster| cluster.put_store(Some(store), now));

        self.nodes[node].has_old_release = to == format::OLDEST;
        if self.nodes[node].store.is_some() {
            self.last_fault_at = self.now + 100 * MILLISECOND;
            self.kill_until(node, self.last_fault_at);
        }
        Ok(())
    }
}
