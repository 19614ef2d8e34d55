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
use crate::schedule::filter::{Reason, Refusal};
use crate::schedule::operator::{Kind, Plan};
use crate::schedule::waiting::Slot;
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
pub(crate) enum Verdict {
    /// Nothing is wrong.
    Well,
    /// This plan should start.
    Do(Plan),
    /// Something is wrong, and nothing can be done about it now.
    Stuck(Blocked),
}

/// A blocked repair, and the reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// A description of the intended action.
    pub wish: String,
    /// The stores that were rejected.
    pub refusals: Vec<Refusal>,
    /// Whether the limit on concurrent repairs blocks it.
    pub is_crowded_out: bool,
}

impl Blocked {
    /// An action for which no store is eligible.
    pub fn new(wish: impl Into<String>, refusals: Vec<Refusal>) -> Blocked {
        Blocked { wish: wish.into(), refusals, is_crowded_out: false }
    }

    /// A plan blocked by the limit on concurrent operators.
    pub fn crowded_out(plan: &Plan, running: usize) -> Blocked {
        let wish = format!("{}, when fewer than {running} operators run", plan.name);
        let is_crowded_out = plan.kind == Kind::Replica;
        Blocked { wish, refusals: Vec::new(), is_crowded_out }
    }

    /// An action blocked by one store.
    pub fn because(
        wish: impl Into<String>,
        store: skerry_proto::types::StoreId,
        reason: Reason,
    ) -> Blocked {
        Blocked::new(wish, vec![Refusal { store, reason }])
    }
}

impl Blocked {
    /// Returns a summary if every candidate store lacks disk space.
    fn lack(&self) -> Option<String> {
        let could_serve = |refusal: &&Refusal| {
            let never = [
                Reason::HasReplica,
                Reason::Labels,
                Reason::Offline,
                Reason::Down,
                Reason::Gone,
                Reason::WorseLocation,
            ];
            !never.contains(&refusal.reason)
        };
        let mut others = self.refusals.iter().filter(could_serve).peekable();
        others.peek()?;
        let percent = others.try_fold(0, |most, refusal| match refusal.reason {
            Reason::LowSpace(percent) => Some(most.max(percent)),
            Reason::Full => Some(most),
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
    pub fn slots(&self, record: &RegionRecord) -> Vec<Slot> {
        let slot = |refusal: &Refusal| match record.is_led_from(refusal.store) {
            true => Slot::Sender(refusal.store),
            false => Slot::Receiver(refusal.store),
        };
        let turns = self.refusals.iter().filter(|refusal| refusal.reason.is_turn());
        let repair = self.is_crowded_out.then_some(Slot::Repair);
        turns.map(slot).chain(repair).collect()
    }

    /// Why it cannot be done.
    pub fn reason(&self) -> String {
        if self.is_crowded_out {
            return "other regions go first".to_string();
        }
        let refusals = self.refusals.iter().map(Refusal::to_string).collect::<Vec<_>>().join(", ");
        match self.lack() {
            Some(lack) => format!("{lack} ({refusals})"),
            None if refusals.is_empty() => "no store is left for it".to_string(),
            None => refusals,
        }
    }
}

/// `replace peer 3 on store 1 (its store is down): store 2 has a replica already, store 4 is down`.
impl fmt::Display for Blocked {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.wish, self.reason())
    }
}

/// Runs the checkers on a region.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> Verdict {
    let at_any_time = [joint::check, learner::check];
    let placement = if view.is_plain(record) { replica::check } else { rule::check };
    let when_prepared = [placement, etcd::check, split::check];
    let later = when_prepared.iter().filter(|_| view.is_prepared);
    match first_to_do(at_any_time.iter().chain(later).map(|checker| checker(view, record))) {
        Verdict::Well if view.is_prepared => check_merges(view, record),
        // A cluster with fewer stores than `max-replicas` may stay so for good, and still needs merges.
        stuck @ Verdict::Stuck(_) if view.is_prepared && lacks_only_stores(view, record) => {
            first_to_do([stuck, check_merges(view, record)].into_iter())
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

fn check_merges(view: &ClusterView<'_>, record: &RegionRecord) -> Verdict {
    first_to_do([boundary::check, merge::check].iter().map(|checker| checker(view, record)))
}

/// The first verdict with a plan, or else the first that is stuck.
fn first_to_do(verdicts: impl Iterator<Item = Verdict>) -> Verdict {
    let mut stuck = Verdict::Well;
    for verdict in verdicts {
        match verdict {
            Verdict::Well => {}
            verdict @ Verdict::Do(_) => return verdict,
            // Keep looking: a repair that is stuck must not hold up one that is possible.
            verdict @ Verdict::Stuck(_) if stuck == Verdict::Well => stuck = verdict,
            Verdict::Stuck(_) => {}
        }
    }
    stuck
}
