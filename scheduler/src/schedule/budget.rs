//! Bounds the work of a tick, which holds the cluster's mutex.
//!
//! The expensive part of scheduling is to compare all stores for a region. Each stage of a tick gets a budget of such
//! work, stops when it is spent, and continues in the next tick. The budget counts work and not time, so that the
//! simulator stays deterministic. One unit is the check of one store for one region.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The budget of one stage: a batch of checks, a batch of repairs, or a balancer.
const UNITS_PER_STAGE: usize = 4_096;

/// The units that it costs to match a region's replicas to placement rules.
pub(crate) const RULE_FIT_UNITS: usize = 4;

/// This many scores of stores cost one unit.
pub(crate) const SCORES_PER_UNIT: usize = 4;

/// The work that the current stage of a tick has done. It is counted through the read-only view of the cluster.
#[derive(Debug, Default)]
pub struct WorkBudget {
    spent: AtomicUsize,
}

impl WorkBudget {
    /// Restores the full budget.
    pub(crate) fn begin_stage(&self) {
        self.spent.store(0, Ordering::Relaxed);
    }

    pub(crate) fn spend(&self, units: usize) {
        self.spent.fetch_add(units, Ordering::Relaxed);
    }

    /// Whether the stage must stop. Stages check this between regions or stores, so each makes progress in every tick.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.spent.load(Ordering::Relaxed) >= UNITS_PER_STAGE
    }
}
