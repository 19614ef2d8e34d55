//! `balance-region`: moves replicas from full stores to empty ones.
//!
//! 1. Stores that are up are sorted by their score. If fullest and emptiest differ by no more than the tolerance,
//!    nothing is done.
//! 2. Sources are tried fullest first, sampling a few regions of each: first replicas that need a snapshot anyway, then
//!    followers, then leaders. Small regions come last: their moves change little.
//! 3. Targets are tried emptiest first. A target must be eligible, no closer to the other replicas, and still emptier
//!    than the source after the move. Here a region counts as at least an average one, as in PD. Otherwise the smallest
//!    would go back and forth to even out what each write changes.
//!
//! **Unknown sizes.** After restarts of schedulers and stores, regions have no size until their leaders have measured
//! them, which may take hours. They do not move, and count as average ones. Stores must then differ by more than the
//! error of that guess. Checked by `balance_region_unknown`.
//!
//! **It never undoes the work of [`super::hot`].** In a region that stays hot it does not move the leader's replica,
//! and moves another only if that does not widen the gap in write load.

use skerry_base::random::Rng;
use skerry_proto::types::{RegionId, StoreId};

use super::hot::keeps_writes_even;
use super::{
    BALANCED_SOON_MESSAGE, BalancerReport, Hysteresis, SAMPLES_PER_STORE, describe_distribution,
    has_no_operator, mean, sort_by_score, stores_up,
};
use crate::schedule::checkers::replica::{is_fully_replicated, transferee_candidates};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    check_replica_source, check_replica_target, check_snapshot_sender, reduces_isolation,
};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::state::region_tree::RegionRecord;

/// Balancing starts only at a difference of more than this many average regions.
const REGIONS_MIN: f64 = 3.0;

/// Balancing stops at this fraction of the tolerance.
const STOP_RATIO: f64 = 0.2;

pub(super) fn plan(
    view: &ClusterView<'_>,
    hysteresis: &mut Hysteresis,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let stores = stores_up(view);
    let scores = Scores { view, average_mib: average_mib(view, &stores) };
    let scored = sort_by_score(&stores, |id| scores.estimate(id, 0, 0.0));
    let (Some(fullest), Some(emptiest)) = (scored.first(), scored.last()) else {
        report.summary = "no store is up".to_string();
        return None;
    };
    let tolerance = mean(&scored) * f64::from(view.settings.balance_tolerance_percent) / 100.0;
    let usual = average_weight(view, &scored);
    let begins_above = tolerance.max(REGIONS_MIN * usual);
    let difference = scores.lower_bound(fullest.0, 0) - scores.upper_bound(emptiest.0, 0);
    if !hysteresis.should_move(difference, begins_above, tolerance * STOP_RATIO) {
        report.summary = if fullest.1 - emptiest.1 > begins_above {
            "waits until leaders have measured more regions".to_string()
        } else {
            balanced_summary(view, &scored, fullest.1 - emptiest.1, begins_above)
        };
        return None;
    }
    let mut is_possible = false;
    let average_mib = scores.average_mib;
    for (place, (source, score)) in scored.iter().enumerate() {
        // The stores with a lower score, emptiest first.
        let targets: Vec<StoreId> =
            scored[place + 1..].iter().rev().map(|(target, _)| *target).collect();
        // The sources are sorted, so none of the remaining ones is worth a move either.
        if score - emptiest.1 <= tolerance * STOP_RATIO {
            break;
        }
        for id in candidates(view, *source, average_mib, rng) {
            let Some(record) = view.regions.get(id) else { continue };
            if record.size_mib == 0 {
                report.add_reason(|| format!("{id} has not been measured yet"));
                is_possible = true;
                continue;
            }
            let size = i64::try_from(record.weight().max(average_mib)).unwrap_or(i64::MAX);
            // Compare the scores after the move: if the target overtook the source, the replica would be moved back.
            let after = scores.lower_bound(*source, -size);
            let improves = |target: &&StoreId| {
                after > scores.upper_bound(**target, size)
                    && preserves_hot_balance(view, record, *source, **target)
            };
            let better: Vec<StoreId> = targets.iter().filter(improves).copied().collect();
            is_possible |= !better.is_empty();
            if let Some((_, goal)) = plan_move(view, record, *source, &better, report) {
                report.summary = format!("moves {id} off {source}");
                let name = "balance-region";
                let kind = OperatorKind::Region;
                let priority = Priority::Balance;
                return Some(Plan {
                    region: id,
                    name,
                    kind,
                    priority,
                    task: OperatorTask::Placement(goal),
                });
            }
        }
    }
    // If a useful move was only refused, keep the lower threshold, so that balancing resumes when it is allowed.
    if is_possible {
        report.summary = "no useful move is possible now".to_string();
    } else {
        hysteresis.reset();
        report.summary = "as balanced as moves can make it".to_string();
    }
    None
}

/// A score has no unit, so differences are given as shares of the highest.
fn balanced_summary(
    view: &ClusterView<'_>,
    scored: &[(StoreId, f64)],
    difference: f64,
    begins_above: f64,
) -> String {
    let replicas = describe_distribution(scored, "replica", |id| view.regions.replica_count(id));
    let highest = scored[0].1;
    if scored.iter().any(|(id, _)| view.operators.influence_on(*id).size_mib != 0) {
        BALANCED_SOON_MESSAGE.to_string()
    } else if begins_above >= highest {
        format!("too few regions to balance: {replicas}")
    } else {
        let [found, allowed] = [difference, begins_above].map(|it| 100.0 * it / highest);
        format!(
            "balanced: {replicas}; weighted sizes differ by {found:.0} %, and moves start above {allowed:.0} %"
        )
    }
}

/// Whether the move preserves the work of the hot region balancer. See the module docs.
fn preserves_hot_balance(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    !view.is_persistently_hot(record)
        || (!record.has_leader_on(from) && keeps_writes_even(view, record, from, to))
}

/// The average weight of a replica, in terms of scores.
fn average_weight(view: &ClusterView<'_>, scored: &[(StoreId, f64)]) -> f64 {
    let count: usize = scored.iter().map(|(id, _)| view.regions.replica_count(*id)).sum();
    scored.iter().map(|(_, score)| score).sum::<f64>() / count.max(1) as f64
}

/// The average size of the replicas whose size is known.
fn average_mib(view: &ClusterView<'_>, stores: &[StoreId]) -> u64 {
    let tallies = || stores.iter().map(|id| view.regions.store_totals(*id));
    let count: u64 = tallies().map(|it| it.replicas.len() as u64 - it.unmeasured_count()).sum();
    (tallies().map(|it| it.reported_mib).sum::<u64>() / count.max(1)).max(1)
}

/// Region scores in which a replica of unknown size counts as an average one.
struct Scores<'a> {
    view: &'a ClusterView<'a>,
    average_mib: u64,
}

impl Scores<'_> {
    fn lower_bound(&self, id: StoreId, more_mib: i64) -> f64 {
        self.estimate(id, more_mib, -1.0)
    }

    fn upper_bound(&self, id: StoreId, more_mib: i64) -> f64 {
        self.estimate(id, more_mib, 1.0)
    }

    /// Each guess errs by about its own size, and the errors of n guesses add up to √n times that.
    fn estimate(&self, id: StoreId, more_mib: i64, errors: f64) -> f64 {
        let unknown = self.view.regions.store_totals(id).unmeasured_count() as f64;
        let guess = (unknown + errors * unknown.sqrt()) * self.average_mib as f64;
        // The region score already has 1 MiB for each.
        self.view.region_score(id, more_mib.saturating_add((guess - unknown) as i64))
    }
}

/// Samples regions with a replica on `source`, cheapest to move first, and small ones last.
fn candidates(
    view: &ClusterView<'_>,
    source: StoreId,
    average_mib: u64,
    rng: &mut Rng,
) -> Vec<RegionId> {
    let tally = view.regions.store_totals(source);
    let pending = tally.pending.iter().copied().take(SAMPLES_PER_STORE);
    let picks: Vec<RegionId> =
        (0..SAMPLES_PER_STORE).filter_map(|_| tally.replicas.pick(rng.next_u64())).collect();
    let is_led_here =
        |id: &RegionId| view.regions.get(*id).is_some_and(|record| record.has_leader_on(source));
    let (led, following): (Vec<RegionId>, Vec<RegionId>) = picks.into_iter().partition(is_led_here);
    let all = pending.chain(following).chain(led);
    let mut free: Vec<RegionId> = all.filter(|id| has_no_operator(view, *id)).collect();
    free.sort_by_key(|id| view.regions.get(*id).is_some_and(|it| it.weight() < average_mib / 4));
    free
}

/// Plans a move of the replica on `source` to the first eligible store of `targets`. Returns that store and the goal.
pub(super) fn plan_move(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    source: StoreId,
    targets: &[StoreId],
    report: &mut BalancerReport,
) -> Option<(StoreId, TargetPlacement)> {
    let id = record.id();
    if !is_fully_replicated(view, record, Some(source)) {
        report.add_reason(|| format!("{id} is not whole"));
        return None;
    }
    let leader = record.leader?.store();
    // The leader sends the snapshot, whichever replica moves.
    let checks =
        [check_replica_source(view, record, source), check_snapshot_sender(view, record, leader)];
    for (store, check) in [source, leader].into_iter().zip(checks) {
        if let Err(reason) = check {
            report.add_reason(|| format!("{id} cannot move: {store} {reason}"));
            return None;
        }
    }
    let own = view.stores.get(source)?;
    let heirs = transferee_candidates(view, record);
    // Under a rule for the leader, the new replica may be the only one to take over.
    let must_lead = !view.has_only_default_rule(record) && heirs == [source] && leader == source;
    let target = targets.iter().copied().find(|target| {
        let Some(store) = view.stores.get(*target) else { return false };
        if let Err(reason) = check_replica_target(view, record, store, Some(source)) {
            report.add_reason(|| format!("{id} cannot move to {target}: it {reason}"));
            return false;
        }
        if must_lead && view.evicted_stores.contains(target) {
            return false;
        }
        let is_worse = reduces_isolation(view, record, own, store);
        if is_worse {
            report.add_reason(|| format!("{id} would be less isolated on {target}"));
        }
        !is_worse
    })?;
    Some((
        target,
        TargetPlacement::from_region(record).with_move(source, target).with_transferees(heirs),
    ))
}
