//! `balance-region`: moves replicas from full stores to empty ones.
//!
//! 1. Stores that are up are sorted by their score. If fullest and emptiest differ by no more than the tolerance,
//!    nothing is done.
//! 2. Sources are tried fullest first, sampling a few regions of each: first replicas that need a snapshot anyway, then
//!    followers, then leaders. Small regions come last: their moves change little.
//! 3. Targets are tried emptiest first. A target must be eligible, no closer to the other replicas, and still emptier
//!    than the source after the move. Here a region counts as at least an average one, as in PD. Otherwise the smallest
//!    would go back and forth to even out what each write changes.
//! 4. A small region moves only if that also evens out the number of replicas, and an empty one only if it evens out
//!    the number of empty replicas. Their moves barely reduce a difference in size, so one would follow the other.
//!
//! **Unknown sizes.** After restarts of schedulers and stores, regions have no size until their leaders have measured
//! them, which may take hours. They do not move, and count as average ones. Stores must then differ by more than the
//! error of that guess. Checked by `balance_region_unknown`.
//!
//! **It never undoes the work of [`super::hot`].** In a region that stays hot it does not move the leader's replica,
//! and moves another only if that does not widen the gap in write load.

use std::time::Duration;

use skerry_base::random::Rng;
use skerry_proto::types::{RegionId, StoreId};

use super::{
    BALANCED_SOON_MESSAGE, BalancerReport, Hysteresis, SAMPLES_PER_STORE, describe_distribution,
    has_no_operator, mean, sort_by_score, stores_up,
};
use crate::schedule::budget::SCORES_PER_UNIT;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    check_replica_target, check_snapshot_sender, check_store_limit, is_fully_replicated,
    reduces_isolation, transferee_candidates,
};
use crate::schedule::operator::limits::StoreLimitKind;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, TargetPlacement};
use crate::schedule::spread::nearer_sender;
use crate::state::region_tree::RegionRecord;

/// Balancing starts only at a difference of more than this many average regions.
const REGIONS_MIN: f64 = 3.0;

/// A region below the average size divided by this is tried last, because moving it changes little.
const SMALL_REGION_DIVISOR: u64 = 4;

/// How long the parts of a split wait for their sizes to be measured. Measuring may be turned off.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a search that ran out of [budget](crate::schedule::budget), and continues in the next tick. If it
/// started over, the fullest stores could use up every budget with replicas that have nowhere to go.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// How many of the fullest stores have been tried as the source.
    sources_tried: usize,
    /// Whether a useful move was refused for now.
    may_move_later: bool,
}

/// Plans one replica move that improves the balance.
pub(super) fn plan(
    view: &ClusterView<'_>,
    search: &mut Search,
    hysteresis: &mut Hysteresis,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let stores = stores_up(view);
    let scores = Scores { view, average_mib: average_mib(view, &stores) };
    let scored = sort_by_score(&stores, |id| scores.estimate(id, 0, 0.0));
    let (Some(&(fullest, highest_score)), Some(&(emptiest, lowest_score))) =
        (scored.first(), scored.last())
    else {
        report.summary = "no store is up".to_string();
        return None;
    };

    let tolerance = mean(&scored) * super::TOLERANCE_PERCENT / 100.0;
    let start_threshold = tolerance.max(REGIONS_MIN * average_weight(view, &scored));
    let stop_threshold = tolerance * super::STOP_RATIO;
    let difference_min = scores.lower_bound(fullest, 0) - scores.upper_bound(emptiest, 0);
    if !hysteresis.should_move(difference_min, start_threshold, stop_threshold) {
        *search = Search::default();
        let difference = highest_score - lowest_score;
        report.summary = if difference > start_threshold {
            "waits until leaders have measured more regions".to_string()
        } else {
            balanced_summary(view, &scored, difference, start_threshold)
        };
        return None;
    }

    for (index, (source, score)) in scored.iter().enumerate().skip(search.sources_tried) {
        // The sources are sorted, so none of the remaining ones is worth a move either.
        if score - lowest_score <= stop_threshold {
            break;
        }

        // The stores with a lower score, emptiest first.
        let targets: Vec<StoreId> =
            scored[index + 1..].iter().rev().map(|(target, _)| *target).collect();
        if let Some(plan) = plan_from_source(&scores, *source, &targets, search, rng, report) {
            // A search that has skipped stores may have skipped useful moves.
            search.may_move_later = search.sources_tried > 0;
            return Some(plan);
        }

        if view.budget.is_exhausted() {
            search.sources_tried = index + 1;
            report.summary = "searches for a useful move".to_string();
            return None;
        }
    }

    // If a useful move was only refused, keep the lower threshold, so that balancing resumes when it is allowed.
    if std::mem::take(search).may_move_later {
        report.summary = "no useful move is possible now".to_string();
    } else {
        hysteresis.reset();
        report.summary = "as balanced as moves can make it".to_string();
    }
    None
}

/// Plans the move of one of a few sampled replicas from `source` to one of `targets`.
fn plan_from_source(
    scores: &Scores<'_>,
    source: StoreId,
    targets: &[StoreId],
    search: &mut Search,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    let view = scores.view;
    for id in candidates(view, source, scores.average_mib, rng) {
        let Some(record) = view.regions.get(id) else { continue };
        view.budget.spend(targets.len().div_ceil(SCORES_PER_UNIT));
        if awaits_measurement(view, record) {
            report.add_reason(|| format!("{id} has not been measured yet"));
            search.may_move_later = true;
            continue;
        }

        let useful_targets = improving_targets(scores, record, source, targets);
        search.may_move_later |= !useful_targets.is_empty();
        if let Some((_, goal)) = plan_move(view, record, source, &useful_targets, report) {
            report.summary = format!("moves {id} off {source}");
            let task = OperatorTask::Placement(goal);
            return Some(Plan::new(id, "balance-region", OperatorKind::Region, task));
        }
    }
    None
}

/// Whether the region's size is unknown, or only assumed after a split, which may have left it empty.
fn awaits_measurement(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let is_assumed =
        record.is_size_assumed && view.now.since(record.split_at) < MEASUREMENT_TIMEOUT;
    record.size_mib == 0 || (is_assumed && !record.is_nearly_empty())
}

/// Returns the `targets` to which a move of the replica on `source` would improve the balance.
fn improving_targets(
    scores: &Scores<'_>,
    record: &RegionRecord,
    source: StoreId,
    targets: &[StoreId],
) -> Vec<StoreId> {
    let size_mib = i64::try_from(record.weight().max(scores.average_mib)).unwrap_or(i64::MAX);

    // Compare the scores after the move: if the target overtook the source, the replica would be moved back.
    let source_score_after = scores.lower_bound(source, -size_mib);
    let improves = |target: &StoreId| {
        source_score_after > scores.upper_bound(*target, size_mib)
            && is_worth_moving(scores, record, source, *target)
            && preserves_hot_balance(scores.view, record, source, *target)
    };
    targets.iter().copied().filter(improves).collect()
}

/// Whether the region is large enough to move for its size, or else its move evens out the stores' counts.
fn is_worth_moving(scores: &Scores<'_>, record: &RegionRecord, from: StoreId, to: StoreId) -> bool {
    let is_empty = record.is_nearly_empty();
    if !is_empty && record.weight() >= scores.average_mib / SMALL_REGION_DIVISOR {
        return true;
    }

    let view = scores.view;
    let count_after = |id: StoreId, more: i64| {
        let totals = view.regions.store_totals(id);
        let count = if is_empty { totals.empty_count } else { totals.replicas.len() };
        let change = view.operators.influence_on(id).regions + more;
        let weight = view.stores.get(id).map_or(1.0, |store| store.tuning.region_weight);
        (count as f64 + change as f64) / weight
    };
    count_after(from, -1) > count_after(to, 1)
}

/// Describes a distribution of replicas that needs no further move. A score has no unit, so differences are given as
/// percentages of the highest score.
fn balanced_summary(
    view: &ClusterView<'_>,
    scored: &[(StoreId, f64)],
    difference: f64,
    start_threshold: f64,
) -> String {
    let replicas = describe_distribution(scored, "replica", |id| view.regions.replica_count(id));
    let (_, highest) = scored[0];
    if scored.iter().any(|(id, _)| view.operators.influence_on(*id).size_mib != 0) {
        BALANCED_SOON_MESSAGE.to_string()
    } else if start_threshold >= highest {
        format!("too few regions to balance: {replicas}")
    } else {
        let percent = 100.0 * difference / highest;
        let threshold = 100.0 * start_threshold / highest;
        format!(
            "balanced: {replicas}; weighted sizes differ by {percent:.0} %, and moves start above {threshold:.0} %"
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

/// Whether the move does not widen the gap in write load between the two stores.
pub(super) fn keeps_writes_even(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let rate = i64::try_from(record.write_rate()).unwrap_or(i64::MAX);
    rate == 0 || view.write_score(to).saturating_add(rate) <= view.write_score(from)
}

/// The average contribution of one replica to a store's score.
fn average_weight(view: &ClusterView<'_>, scored: &[(StoreId, f64)]) -> f64 {
    let count: usize = scored.iter().map(|(id, _)| view.regions.replica_count(*id)).sum();
    scored.iter().map(|(_, score)| score).sum::<f64>() / count.max(1) as f64
}

/// The average size of the replicas whose size is known.
fn average_mib(view: &ClusterView<'_>, stores: &[StoreId]) -> u64 {
    let mut measured_count: u64 = 0;
    let mut measured_mib: u64 = 0;
    for store in stores {
        let totals = view.regions.store_totals(*store);
        measured_count += totals.replicas.len() as u64 - totals.unmeasured_count();
        measured_mib += totals.reported_mib;
    }
    (measured_mib / measured_count.max(1)).max(1)
}

/// Region scores in which a replica of unknown size counts as an average one.
struct Scores<'a> {
    view: &'a ClusterView<'a>,
    average_mib: u64,
}

impl Scores<'_> {
    /// The lowest plausible score of a store after adding `more_mib`.
    fn lower_bound(&self, id: StoreId, more_mib: i64) -> f64 {
        self.estimate(id, more_mib, -1.0)
    }

    /// The highest plausible score of a store after adding `more_mib`.
    fn upper_bound(&self, id: StoreId, more_mib: i64) -> f64 {
        self.estimate(id, more_mib, 1.0)
    }

    /// The store's score after adding `more_mib`, shifted by `deviations` times the expected error. Each guessed size
    /// errs by about the average size, and the errors of n guesses add up to √n times that.
    fn estimate(&self, id: StoreId, more_mib: i64, deviations: f64) -> f64 {
        let unmeasured = self.view.regions.store_totals(id).unmeasured_count() as f64;
        let guessed_mib = (unmeasured + deviations * unmeasured.sqrt()) * self.average_mib as f64;
        // The region score already counts 1 MiB for each unmeasured replica.
        self.view.region_score(id, more_mib.saturating_add((guessed_mib - unmeasured) as i64))
    }
}

/// Samples regions with a replica on `source`, cheapest to move first, and small ones last.
fn candidates(
    view: &ClusterView<'_>,
    source: StoreId,
    average_mib: u64,
    rng: &mut Rng,
) -> Vec<RegionId> {
    let totals = view.regions.store_totals(source);
    let pending = totals.pending.iter().copied().take(SAMPLES_PER_STORE);
    let samples: Vec<RegionId> =
        (0..SAMPLES_PER_STORE).filter_map(|_| totals.replicas.pick(rng.next_u64())).collect();

    let is_led_here =
        |id: &RegionId| view.regions.get(*id).is_some_and(|record| record.has_leader_on(source));
    let (leaders, followers): (Vec<RegionId>, Vec<RegionId>) =
        samples.into_iter().partition(is_led_here);
    let by_cost = pending.chain(followers).chain(leaders);
    let mut regions: Vec<RegionId> = by_cost.filter(|id| has_no_operator(view, *id)).collect();

    // The sort is stable, so it only moves the small regions to the end.
    let small_mib = average_mib / SMALL_REGION_DIVISOR;
    regions
        .sort_by_key(|id| view.regions.get(*id).is_some_and(|record| record.weight() < small_mib));
    regions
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
        report.add_reason(|| format!("{id} is not fully replicated"));
        return None;
    }

    let leader = record.leader?.store();
    // The leader sends the snapshot, unless a follower is nearer to the target.
    let checks = [
        (source, check_store_limit(view, source, StoreLimitKind::Remove, record)),
        (leader, check_snapshot_sender(view, record, leader)),
    ];
    for (store, check) in checks {
        if let Err(reason) = check {
            report.add_reason(|| format!("{id} cannot move: {store} {reason}"));
            return None;
        }
    }

    let source_store = view.stores.get(source)?;
    let transferees = transferee_candidates(view, record);
    // Under a rule for the leader, the new replica may be the only one to take over.
    let must_lead =
        !view.has_only_default_rule(record) && transferees == [source] && leader == source;

    for &target in targets {
        let Some(target_store) = view.stores.get(target) else { continue };
        if let Err(reason) = check_replica_target(view, record, target_store, Some(source)) {
            report.add_reason(|| format!("{id} cannot move to {target}: it {reason}"));
            continue;
        }
        if must_lead && view.evicted_stores.contains(&target) {
            continue;
        }
        if reduces_isolation(view, record, source_store, target_store) {
            report.add_reason(|| format!("{id} would be less isolated on {target}"));
            continue;
        }

        // Wait for a sender in the target's zone, rather than send the snapshot from another.
        if let Some(sender) = nearer_sender(view, record, target)
            && let Err(reason) = check_snapshot_sender(view, record, sender)
        {
            report.add_reason(|| format!("{id} cannot move: {sender} {reason}"));
            continue;
        }

        let goal = TargetPlacement::from_region(record).with_move(source, target);
        return Some((target, goal.with_transferees(transferees)));
    }
    None
}
