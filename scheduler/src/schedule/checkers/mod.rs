//! Checkers find a region's problems and plan repairs. They run on every heartbeat and from the *patrol*, a periodic
//! sweep over all regions.
//!
//! They run in this order, and the first plan wins:
//!
//! 1. [`check_joint`]: leaves a joint configuration, which blocks all other changes.
//! 2. [`learner`]: promotes a caught-up learner if a voter is missing; removes learners that are dead or get no data.
//! 3. [`rule`]: makes the replicas obey the placement rules. It adds missing replicas, replaces those on down or
//!    offline stores, removes surplus ones, and spreads them.
//! 4. [`etcd`]: splits off the regions of new etcd tenants.
//! 5. [`boundary`]: merges regions across a boundary that transactional clients cannot decode.
//! 6. [`merge`]: merges a small region into a neighbour, if nothing else is wrong with it.
//!
//! **Invariant.** The first two depend only on the region and always run. The others compare stores, so they wait for
//! [`ClusterView::is_prepared`]; otherwise they would mistake the first store that reports for the only one.
//! Checked by `replicas_restart`.

use std::fmt;

use skerry_proto::types::StoreId;
use skerry_raftstore::region::is_joint;

use crate::planted::planted_bug;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{FilterReason, StoreRefusal};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Step};
use crate::schedule::repair_queue::Slot;
use crate::state::region_tree::RegionRecord;

pub(crate) mod boundary;
mod cancel;
pub(crate) mod etcd;
pub(crate) mod learner;
pub(crate) mod merge;
pub(crate) mod rule;

/// A checker's result.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "a result is returned and matched, never stored")]
pub(crate) enum CheckResult {
    /// The checker has found nothing to do.
    Healthy,
    /// This plan should start.
    Schedule(Plan),
    /// Something is wrong, and nothing can be done about it now.
    Blocked(BlockedRepair),
}

/// A blocked repair, and the reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedRepair {
    /// A description of the intended action.
    pub action: String,
    /// The stores that were rejected.
    pub refusals: Vec<StoreRefusal>,
    /// Whether the limit on concurrent repairs blocks the action.
    pub is_at_repair_limit: bool,
}

impl BlockedRepair {
    /// An action for which no store is eligible.
    pub fn new(action: impl Into<String>, refusals: Vec<StoreRefusal>) -> BlockedRepair {
        BlockedRepair { action: action.into(), refusals, is_at_repair_limit: false }
    }

    /// A plan blocked by the limit on concurrent operators.
    pub fn by_operator_limit(plan: &Plan, running: usize) -> BlockedRepair {
        BlockedRepair {
            action: format!("{}, when fewer than {running} operators run", plan.name),
            refusals: Vec::new(),
            is_at_repair_limit: plan.kind == OperatorKind::Replica,
        }
    }

    /// An action blocked by one store.
    pub fn by_store(
        action: impl Into<String>,
        store: StoreId,
        reason: FilterReason,
    ) -> BlockedRepair {
        BlockedRepair::new(action, vec![StoreRefusal { store, reason }])
    }

    /// Returns a summary if every candidate store lacks disk space.
    fn disk_shortage(&self) -> Option<String> {
        let mut is_any_short = false;
        let mut percent = 0;
        for refusal in &self.refusals {
            match refusal.reason {
                // These stores would be refused however much space they had.
                FilterReason::HasReplica
                | FilterReason::LabelMismatch
                | FilterReason::Offline
                | FilterReason::Down
                | FilterReason::Removed
                | FilterReason::WorseLocation => {}
                FilterReason::LowSpace(limit) => {
                    is_any_short = true;
                    percent = limit.max(percent);
                }
                FilterReason::DiskFull => is_any_short = true,
                _ => return None,
            }
        }
        if !is_any_short {
            return None;
        }

        Some(match percent {
            0 => "every store that is left has a disk that is nearly full".to_string(),
            _ => format!(
                "every store that is left would be above {percent} % of its disk; add a store or free disk space"
            ),
        })
    }

    /// The slots that the repair is waiting for. Empty unless it is throttled.
    pub fn awaited_slots(&self, record: &RegionRecord) -> Vec<Slot> {
        let slot = |refusal: &StoreRefusal| {
            if record.voters().any(|voter| voter.store() == refusal.store) {
                Slot::Sender(refusal.store)
            } else {
                Slot::Receiver(refusal.store)
            }
        };

        let throttled = self.refusals.iter().filter(|refusal| refusal.reason.is_throttled());
        let repair = self.is_at_repair_limit.then_some(Slot::Repair);
        throttled.map(slot).chain(repair).collect()
    }

    /// Explains to a user why the repair cannot start.
    pub fn reason(&self) -> String {
        if self.is_at_repair_limit {
            return "other regions go first".to_string();
        }

        let refusals =
            self.refusals.iter().map(StoreRefusal::to_string).collect::<Vec<_>>().join(", ");
        match self.disk_shortage() {
            Some(shortage) => format!("{shortage} ({refusals})"),
            None if refusals.is_empty() => "no store is left for it".to_string(),
            None => refusals,
        }
    }
}

/// Formats as `replace peer 3 on store 1 (its store is down): store 2 has a replica already, store 4 is down`.
impl fmt::Display for BlockedRepair {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.action, self.reason())
    }
}

/// Runs the checkers on a region.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let always = [check_joint, learner::check];
    if !view.is_prepared {
        return first_actionable(always.iter().map(|checker| checker(view, record)));
    }

    let when_prepared = [rule::check, etcd::check];
    let checkers = always.iter().chain(&when_prepared);
    match first_actionable(checkers.map(|checker| checker(view, record))) {
        CheckResult::Healthy => check_merges(view, record),
        // A cluster may permanently have fewer stores than `max-replicas`, and still needs merges.
        blocked @ CheckResult::Blocked(_) if lacks_only_stores(view, record) => {
            first_actionable([blocked, check_merges(view, record)].into_iter())
        }
        result => result,
    }
}

/// Leaves joint configurations left behind by a scheduler restart or a cancelled operator. Members of the new
/// configuration may be waiting for this, and no other change is possible until then.
fn check_joint(_: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    planted_bug!(JointNeverLeft, return CheckResult::Healthy);
    if !is_joint(&record.region) {
        return CheckResult::Healthy;
    }

    let task = OperatorTask::Step(Step::LeaveJoint);
    CheckResult::Schedule(Plan::new(record.id(), "leave-joint", OperatorKind::Replica, task))
}

/// Whether the region has too few replicas although it has one on every store.
fn lacks_only_stores(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let mut stores = view.stores.without_tombstones();
    record.region.peers.len() < view.replicas_max
        && stores.all(|store| record.region.peer_on_store(store.id()).is_some())
}

fn check_merges(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    first_actionable([boundary::check, merge::check].iter().map(|checker| checker(view, record)))
}

/// Returns the first result with a plan, or else the first that is blocked, or else `Healthy`.
fn first_actionable(results: impl Iterator<Item = CheckResult>) -> CheckResult {
    let mut blocked = CheckResult::Healthy;
    for result in results {
        match result {
            CheckResult::Healthy => {}
            CheckResult::Schedule(_) => return result,
            // Keep looking: a blocked repair must not hold up one that is possible.
            CheckResult::Blocked(_) if blocked == CheckResult::Healthy => blocked = result,
            CheckResult::Blocked(_) => {}
        }
    }
    blocked
}
