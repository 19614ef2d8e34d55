//! Checkers find a region's problems and plan repairs. They run on every heartbeat and from the patrol.
//!
//! They run in this order, and the first plan wins:
//!
//! 1. [`joint`]: leaves a joint configuration, which blocks all other changes.
//! 2. [`learner`]: promotes a caught-up learner if a voter is missing; removes learners that are dead or get no data.
//! 3. [`replica`]: fixes the number of voters, replaces those on down or offline stores, improves placement, and
//!    removes surplus learners. Where placement rules apply, [`rule`] runs instead.
//! 4. [`etcd`]: splits off the regions of new etcd tenants.
//! 5. [`split`]: splits a region that exceeds the configured size.
//! 6. [`boundary`]: merges regions across a boundary that transactional clients cannot decode.
//! 7. [`merge`]: merges a small region into a neighbour, if nothing else is wrong with it.
//!
//! **Invariant.** The first two depend only on the region and always run. The others compare stores, so they wait for
//! [`ClusterView::is_prepared`]; otherwise they would take the first store that reports for the only one.
//! Checked by `replicas_restart`.

use std::fmt;

use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{FilterReason, StoreRefusal};
use crate::schedule::operator::{OperatorKind, Plan};
use crate::schedule::repair_queue::Slot;
use crate::state::region_tree::RegionRecord;

pub(crate) mod boundary;
pub(crate) mod etcd;
pub(crate) mod joint;
pub(crate) mod learner;
pub(crate) mod merge;
pub(crate) mod replica;
pub(crate) mod rule;
pub(crate) mod split;

/// A checker's result.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "a verdict is returned and matched, never stored")]
pub(crate) enum CheckResult {
    /// Nothing is wrong.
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
    /// Whether the limit on concurrent repairs blocks it.
    pub is_at_repair_limit: bool,
}

impl BlockedRepair {
    /// An action for which no store is eligible.
    pub fn new(wish: impl Into<String>, refusals: Vec<StoreRefusal>) -> BlockedRepair {
        BlockedRepair { action: wish.into(), refusals, is_at_repair_limit: false }
    }

    /// A plan blocked by the limit on concurrent operators.
    pub fn by_operator_limit(plan: &Plan, running: usize) -> BlockedRepair {
        let action = format!("{}, when fewer than {running} operators run", plan.name);
        let is_at_repair_limit = plan.kind == OperatorKind::Replica;
        BlockedRepair { action, refusals: Vec::new(), is_at_repair_limit }
    }

    /// An action blocked by one store.
    pub fn by_store(
        wish: impl Into<String>,
        store: skerry_proto::types::StoreId,
        reason: FilterReason,
    ) -> BlockedRepair {
        BlockedRepair::new(wish, vec![StoreRefusal { store, reason }])
    }
}

impl BlockedRepair {
    /// Returns a summary if every candidate store lacks disk space.
    fn disk_shortage(&self) -> Option<String> {
        let could_serve = |refusal: &&StoreRefusal| {
            let never = [
                FilterReason::HasReplica,
                FilterReason::LabelMismatch,
                FilterReason::Offline,
                FilterReason::Down,
                FilterReason::Removed,
                FilterReason::WorseLocation,
            ];
            !never.contains(&refusal.reason)
        };
        let mut others = self.refusals.iter().filter(could_serve).peekable();
        others.peek()?;
        let percent = others.try_fold(0, |most, refusal| match refusal.reason {
            FilterReason::LowSpace(percent) => Some(most.max(percent)),
            FilterReason::DiskFull => Some(most),
            _ => None,
        })?;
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
            if record.has_leader_on(refusal.store) {
                Slot::Sender(refusal.store)
            } else {
                Slot::Receiver(refusal.store)
            }
        };
        let turns = self.refusals.iter().filter(|refusal| refusal.reason.is_throttled());
        let repair = self.is_at_repair_limit.then_some(Slot::Repair);
        turns.map(slot).chain(repair).collect()
    }

    /// Why it cannot be done.
    pub fn reason(&self) -> String {
        if self.is_at_repair_limit {
            return "other regions go first".to_string();
        }
        let refusals =
            self.refusals.iter().map(StoreRefusal::to_string).collect::<Vec<_>>().join(", ");
        match self.disk_shortage() {
            Some(lack) => format!("{lack} ({refusals})"),
            None if refusals.is_empty() => "no store is left for it".to_string(),
            None => refusals,
        }
    }
}

/// `replace peer 3 on store 1 (its store is down): store 2 has a replica already, store 4 is down`.
impl fmt::Display for BlockedRepair {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.action, self.reason())
    }
}

/// Runs the checkers on a region.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let at_any_time = [joint::check, learner::check];
    let placement = if view.has_only_default_rule(record) { replica::check } else { rule::check };
    let when_prepared = [placement, etcd::check, split::check];
    let later = when_prepared.iter().filter(|_| view.is_prepared);
    match first_actionable(at_any_time.iter().chain(later).map(|checker| checker(view, record))) {
        CheckResult::Healthy if view.is_prepared => check_merges(view, record),
        // A cluster with fewer stores than `max-replicas` may stay so for good, and still needs merges.
        stuck @ CheckResult::Blocked(_) if view.is_prepared && lacks_only_stores(view, record) => {
            first_actionable([stuck, check_merges(view, record)].into_iter())
        }
        verdict => verdict,
    }
}

/// Whether the region has too few replicas although it has one on every store.
fn lacks_only_stores(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let mut stores = view.stores.iter().filter(|store| !store.is_tombstone());
    record.region.peers.len() < view.replicas_max
        && stores.all(|store| record.region.peer_on_store(store.id()).is_some())
}

fn check_merges(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    first_actionable([boundary::check, merge::check].iter().map(|checker| checker(view, record)))
}

/// The first verdict with a plan, or else the first that is stuck.
fn first_actionable(verdicts: impl Iterator<Item = CheckResult>) -> CheckResult {
    let mut stuck = CheckResult::Healthy;
    for verdict in verdicts {
        match verdict {
            CheckResult::Healthy => {}
            verdict @ CheckResult::Schedule(_) => return verdict,
            // Keep looking: a repair that is stuck must not hold up one that is possible.
            verdict @ CheckResult::Blocked(_) if stuck == CheckResult::Healthy => stuck = verdict,
            CheckResult::Blocked(_) => {}
        }
    }
    stuck
}
