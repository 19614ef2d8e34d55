//! `evict-slow-store`: moves leaders off a store that reports being slow, for instance from a failing disk, until it
//! has been healthy for a while. A write always waits for the leader's disk, but only for the faster half of the
//! followers.
//!
//! 1. Stores report a score in their heartbeats: 1 is healthy, [`SLOW_SCORE_MIN`] and above is slow, 100 is the worst.
//! 2. The slowest store is chosen, unless most stores are slow. Then the cause is load rather than a disk, and eviction
//!    would only crowd leaders onto the remaining stores.
//! 3. Its leaders are evicted, as with `evict-leader`, until its score has stayed at or below [`HEALTHY_SCORE_MAX`] for
//!    [`RECOVERY_PERIOD`]. Then `balance-leader` brings leaders back.
//!
//! It also evicts the stores that the [link monitor](crate::state::links) has chosen: for their bad network, or
//! because they fail their check.
//!
//! **Invariant.** At most one store is evicted for its score. Other slow stores keep their leaders, but get no new ones
//! ([`crate::schedule::filter`]). Checked by `balance_slow_store`.

use std::time::Duration;

use skerry_base::random::Rng;
use skerry_proto::types::StoreId;

use super::{BalancerReport, evict_grant, stores_up};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::Plan;
use crate::state::moment::Moment;
use crate::state::stores::{Liveness, SLOW_SCORE_MIN};

/// The highest score that counts as healthy.
const HEALTHY_SCORE_MAX: u64 = 10;

/// How long a store must stay healthy before it leads again: even a failing disk has good minutes.
const RECOVERY_PERIOD: Duration = Duration::from_secs(600);

/// The slow store that is being evicted, if any.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowStore {
    store: Option<StoreId>,
    /// Since when the store has been healthy without interruption.
    healthy_since: Option<Moment>,
}

impl SlowStore {
    pub(super) fn store(&self) -> Option<StoreId> {
        self.store
    }

    /// Picks a slow store, or releases the current one if it has recovered or is gone.
    fn update(&mut self, view: &ClusterView<'_>) {
        let Some(store) = self.store else {
            self.store = slowest(view);
            self.healthy_since = None;
            return;
        };

        let score = view.slow_score(store);
        let is_in_service = matches!(view.liveness(store), Liveness::Up | Liveness::Disconnected);
        // One bad score restarts the wait. A store that is not up has only a stale score.
        self.healthy_since = if score <= HEALTHY_SCORE_MAX && view.is_up(store) {
            self.healthy_since.or(Some(view.now))
        } else {
            None
        };

        let has_recovered =
            self.healthy_since.is_some_and(|since| view.now.since(since) >= RECOVERY_PERIOD);
        // A store that is down or leaving must not keep another slow one from being evicted.
        if has_recovered || !is_in_service {
            *self = SlowStore::default();
        }
    }
}

/// Returns the store to evict: the slowest of the slow stores, unless most stores are slow.
fn slowest(view: &ClusterView<'_>) -> Option<StoreId> {
    let stores = stores_up(view);
    let slow_stores: Vec<StoreId> =
        stores.iter().copied().filter(|id| view.slow_score(*id) >= SLOW_SCORE_MIN).collect();
    if stores.len() <= 1 || slow_stores.len() * 2 > stores.len() {
        return None;
    }

    slow_stores.into_iter().max_by_key(|id| (view.slow_score(*id), *id))
}

/// Plans one leader transfer away from a store that is slow or has a bad network.
pub(super) fn plan(
    view: &ClusterView<'_>,
    slow_store: &mut SlowStore,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    plan_for_score(view, slow_store, rng, report).or_else(|| plan_for_network(view, rng, report))
}

/// Plans one leader transfer away from a store with a bad network. If there is none to make, adds to the summary.
fn plan_for_network(
    view: &ClusterView<'_>,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let stores: Vec<StoreId> =
        view.stores.links().evicted().iter().copied().map(StoreId::new).collect();
    if stores.is_empty() {
        return None;
    }

    let score_summary = std::mem::take(&mut report.summary);
    let plan = evict_grant::evict(view, &stores, "evict-slow-store", rng, report);
    if plan.is_none() {
        let names: Vec<String> = stores.iter().map(StoreId::to_string).collect();
        report.summary = format!(
            "{score_summary}; a bad network or a failed check keeps leaders off {}, and {}",
            names.join(", "),
            report.summary
        );
    }
    plan
}

/// Updates which store is being evicted for its score, and plans one leader transfer away from it.
fn plan_for_score(
    view: &ClusterView<'_>,
    slow_store: &mut SlowStore,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    slow_store.update(view);
    let Some(store) = slow_store.store else {
        let stores = stores_up(view);
        let slow_count = stores.iter().filter(|id| view.slow_score(**id) >= SLOW_SCORE_MIN).count();
        report.summary = if slow_count == 0 {
            "no store is slow".to_string()
        } else {
            format!("{slow_count} of {} stores are slow; none is being evicted", stores.len())
        };
        return None;
    };

    let plan = evict_grant::evict(view, &[store], "evict-slow-store", rng, report);
    if plan.is_none() {
        let score = view.slow_score(store);
        let leaders = view.regions.store_totals(store).leaders.len();
        report.summary = match slow_store.healthy_since {
            Some(since) => {
                let seconds = view.now.since(since).as_secs();
                let period = RECOVERY_PERIOD.as_secs();
                format!(
                    "{store} has been healthy for {seconds} s of {period} and leads {leaders} regions"
                )
            }
            None => format!("{store} is slow (score {score}) and leads {leaders} regions"),
        };
    }
    plan
}
