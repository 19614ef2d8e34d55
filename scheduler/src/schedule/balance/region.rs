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
use super::{BALANCED_SOON, Hysteresis, Report, TRIES, by_score, is_free, mean, spread, stores_up};
use crate::schedule::checkers::replica::{heirs, is_whole};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{crowds, replica_source, replica_target, snapshot_sender};
use crate::schedule::operator::{Goal, Kind, Plan, Priority, Task};
use crate::state::region_tree::RegionRecord;

/// Balancing starts only at a difference of more than this many average regions.
const REGIONS_MIN: f64 = 3.0;

/// Balancing stops at this fraction of the tolerance.
const REST: f64 = 0.2;

pub(super) fn plan(
    view: &ClusterView<'_>,
    hysteresis: &mut Hysteresis,
    rng: &mut Rng,
    report: &mut Report,
) -> Option<Plan> {
    let stores = stores_up(view);
    let scores = Scores { view, average_mib: average_mib(view, &stores) };
    let scored = by_score(&stores, |id| scores.with(id, 0, 0.0));
    let (Some(fullest), Some(emptiest)) = (scored.first(), scored.last()) else {
        report.summary = "no store is up".to_string();
        return None;
    };
    let tolerance = mean(&scored) * f64::from(view.settings.balance_tolerance_percent) / 100.0;
    let usual = usual_weight(view, &scored);
    let begins_above = tolerance.max(REGIONS_MIN * usual);
    let difference = scores.least(fullest.0, 0) - scores.most(emptiest.0, 0);
    if !hysteresis.is_worth(difference, begins_above, tolerance * REST) {
        report.summary = match fullest.1 - emptiest.1 > begins_above {
            true => "waits until leaders have measured more regions".to_string(),
            false => balanced(view, &scored, fullest.1 - emptiest.1, begins_above),
        };
        return None;
    }
    let (mut is_possible, average_mib) = (false, scores.average_mib);
    for (place, (source, score)) in scored.iter().enumerate() {
        // The stores with a lower score, emptiest first.
        let targets: Vec<StoreId> =
            scored[place + 1..].iter().rev().map(|(target, _)| *target).collect();
        // The sources are sorted, so none of the remaining ones is worth a move either.
        if score - emptiest.1 <= tolerance * REST {
            break;
        }
        for id in candidates(view, *source, average_mib, rng) {
            let Some(record) = view.regions.get(id) else { continue };
            if record.size_mib == 0 {
                report.note(|| format!("{id} has not been measured yet"));
                is_possible = true;
                continue;
            }
            let size = i64::try_from(record.weight().max(average_mib)).unwrap_or(i64::MAX);
            // Compare the scores after the move: if the target overtook the source, the replica would be moved back.
            let after = scores.least(*source, -size);
            let improves = |target: &&StoreId| {
                after > scores.most(**target, size) && keeps_load(view, record, *source, **target)
            };
            let better: Vec<StoreId> = targets.iter().filter(improves).copied().collect();
            is_possible |= !better.is_empty();
            if let Some((_, goal)) = move_one(view, record, *source, &better, report) {
                report.summary = format!("moves {id} off {source}");
                let (name, kind, priority) = ("balance-region", Kind::Region, Priority::Balance);
                return Some(Plan { region: id, name, kind, priority, task: Task::Reach(goal) });
            }
        }
    }
    // If a useful move was only refused, keep the lower threshold, so that balancing resumes when it is allowed.
    if is_possible {
        report.summary = "no useful move is possible now".to_string();
    } else {
        hysteresis.rest();
        report.summary = "as balanced as moves can make it".to_string();
    }
    None
}

/// A score has no unit, so differences are given as shares of the highest.
fn balanced(
    view: &ClusterView<'_>,
    scored: &[(StoreId, f64)],
    difference: f64,
    begins_above: f64,
) -> String {
    let (replicas, highest) =
        (spread(scored, "replica", |id| view.regions.replicas_on(id)), scored[0].1);
    if scored.iter().any(|(id, _)| view.operators.effect_on(*id).size_mib != 0) {
        BALANCED_SOON.to_string()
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
fn keeps_load(view: &ClusterView<'_>, record: &RegionRecord, from: StoreId, to: StoreId) -> bool {
    !view.stays_hot(record)
        || (!record.is_led_from(from) && keeps_writes_even(view, record, from, to))
}

/// The average weight of a replica, in terms of scores.
fn usual_weight(view: &ClusterView<'_>, scored: &[(StoreId, f64)]) -> f64 {
    let count: usize = scored.iter().map(|(id, _)| view.regions.replicas_on(*id)).sum();
    scored.iter().map(|(_, score)| score).sum::<f64>() / count.max(1) as f64
}

/// The average size of the replicas whose size is known.
fn average_mib(view: &ClusterView<'_>, stores: &[StoreId]) -> u64 {
    let tallies = || stores.iter().map(|id| view.regions.on(*id));
    let count: u64 = tallies().map(|it| it.replicas.len() as u64 - it.unknown_sizes()).sum();
    (tallies().map(|it| it.reported_mib).sum::<u64>() / count.max(1)).max(1)
}

/// Region scores in which a replica of unknown size counts as an average one.
struct Scores<'a> {
    view: &'a ClusterView<'a>,
    average_mib: u64,
}

impl Scores<'_> {
    fn least(&self, id: StoreId, more_mib: i64) -> f64 {
        self.with(id, more_mib, -1.0)
    }

    fn most(&self, id: StoreId, more_mib: i64) -> f64 {
        self.with(id, more_mib, 1.0)
    }

    /// Each guess errs by about its own size, and the errors of n guesses add up to √n times that.
    fn with(&self, id: StoreId, more_mib: i64, errors: f64) -> f64 {
        let unknown = self.view.regions.on(id).unknown_sizes() as f64;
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
    let tally = view.regions.on(source);
    let pending = tally.pending.iter().copied().take(TRIES);
    let picks: Vec<RegionId> = (0..TRIES).filter_map(|_| tally.replicas.pick(rng.draw())).collect();
    let is_led_here =
        |id: &RegionId| view.regions.get(*id).is_some_and(|record| record.is_led_from(source));
    let (led, following): (Vec<RegionId>, Vec<RegionId>) = picks.into_iter().partition(is_led_here);
    let all = pending.chain(following).chain(led);
    let mut free: Vec<RegionId> = all.filter(|id| is_free(view, *id)).collect();
    free.sort_by_key(|id| view.regions.get(*id).is_some_and(|it| it.weight() < average_mib / 4));
    free
}

/// Plans a move of the replica on `source` to the first eligible store of `targets`. Returns that store and the goal.
pub(super) fn move_one(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    source: StoreId,
    targets: &[StoreId],
    report: &mut Report,
) -> Option<(StoreId, Goal)> {
    let id = record.id();
    if !is_whole(view, record, Some(source)) {
        report.note(|| format!("{id} is not whole"));
        return None;
    }
    let leader = record.leader?.store();
    // The leader sends the snapshot, whichever replica moves.
    let checks = [replica_source(view, record, source), snapshot_sender(view, record, leader)];
    for (store, check) in [source, leader].into_iter().zip(checks) {
        if let Err(reason) = check {
            report.note(|| format!("{id} cannot move: {store} {reason}"));
            return None;
        }
    }
    let own = view.stores.get(source)?;
    let heirs = heirs(view, record);
    // Under a rule for the leader, the new replica may be the only one to take over.
    let must_lead = !view.is_plain(record) && heirs == [source] && leader == source;
    let target = targets.iter().copied().find(|target| {
        let Some(store) = view.stores.get(*target) else { return false };
        if let Err(reason) = replica_target(view, record, store, Some(source)) {
            report.note(|| format!("{id} cannot move to {target}: it {reason}"));
            return false;
        }
        if must_lead && view.no_leaders.contains(target) {
            return false;
        }
        let is_worse = crowds(view, record, own, store);
        if is_worse {
            report.note(|| format!("{id} would be less isolated on {target}"));
        }
        !is_worse
    })?;
    Some((target, Goal::unchanged(record).moved(source, target).with_heirs(heirs)))
}
