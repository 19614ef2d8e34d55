//! `balance-leader`: evens out the number of leaders per store, by weight.
//!
//! 1. Sort the stores that are up by score, leaving out those whose leaders are evicted or granted.
//! 2. Sample regions led by the top store, and transfer one to its voter on the store with the fewest leaders.
//! 3. Failing that, sample regions with a voter on the bottom store.
//! 4. Placement rules may pin both of these stores. In that case, try one region of each other store.
//!
//! **It never undoes the work of [`super::hot`].** That balancer evens out load, so the store of one very busy region
//! may lead little else. This one therefore never transfers a busy region if that would widen the gap in load.

use std::collections::BTreeSet;

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};

use super::{
    BALANCED_SOON, BUSY_RATE, Hysteresis, Report, TRIES, by_score, is_at_rest, mean, spread,
    stores_up,
};
use crate::schedule::checkers::replica::is_steady;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::leader_target;
use crate::schedule::operator::{Kind, Plan, Priority, Step, Task};
use crate::state::region_tree::RegionRecord;

/// Balancing starts only at a difference of more than this many leaders.
const LEADERS_MIN: f64 = 2.0;

/// Balancing stops at this fraction of the tolerance.
const REST: f64 = 0.2;

pub(super) fn plan(
    view: &ClusterView<'_>,
    granted: &BTreeSet<StoreId>,
    hysteresis: &mut Hysteresis,
    rng: &mut Rng,
    report: &mut Report,
) -> Option<Plan> {
    let mut stores = stores_up(view);
    stores.retain(|id| !granted.contains(id) && !view.no_leaders.contains(id));
    let scored = by_score(&stores, |id| view.leader_score(id, 0));
    let (Some(most), Some(fewest)) = (scored.first(), scored.last()) else {
        report.summary = "no store may lead".to_string();
        return None;
    };
    let tolerance = mean(&scored) * f64::from(view.settings.balance_tolerance_percent) / 100.0;
    let begins_above = tolerance.max(LEADERS_MIN);
    // At a difference of one leader, a transfer would only swap the two stores.
    if !hysteresis.is_worth(most.1 - fewest.1, begins_above, (tolerance * REST).max(1.0)) {
        report.summary = balanced(view, &scored, begins_above);
        return None;
    }
    let (led, follows) = (view.regions.on(most.0), view.regions.on(fewest.0));
    for _ in 0..TRIES {
        let Some(record) = pick(view, led.leaders.pick(rng.draw()), report) else { continue };
        if let Some(plan) = best_heir(view, record, &stores, report) {
            return Some(plan);
        }
    }
    // The top store's regions may have no voter on a store with fewer leaders, so search from the other end.
    for _ in 0..TRIES {
        let picked = follows.replicas.pick(rng.draw());
        let Some(record) = pick(view, picked, report) else { continue };
        if let Some(plan) = best_heir(view, record, &[fewest.0], report) {
            return Some(plan);
        }
    }
    // Rules may pin the leaders of both of these stores while others are still uneven.
    let has_rules = !view.rules.is_plain(KeyBounds::ALL);
    for (store, _) in scored.iter().skip(1).filter(|_| has_rules) {
        let picked = view.regions.on(*store).leaders.pick(rng.draw());
        let Some(record) = pick(view, picked, report) else { continue };
        if let Some(plan) = best_heir(view, record, &stores, report) {
            return Some(plan);
        }
    }
    report.summary = "no useful leader transfer is possible now".to_string();
    None
}

fn balanced(view: &ClusterView<'_>, scored: &[(StoreId, f64)], begins_above: f64) -> String {
    let count = |id| view.regions.on(id).leaders.len();
    let leaders = spread(scored, "leader", count);
    if scored.iter().any(|(id, _)| view.operators.effect_on(*id).leaders != 0) {
        BALANCED_SOON.to_string()
    } else if scored.iter().any(|(id, score)| *score != count(*id) as f64) {
        format!("balanced by weight: {leaders}")
    } else {
        format!("balanced: {leaders}; moves start above a difference of {}", begins_above.floor())
    }
}

/// Returns the region if its leadership may be transferred.
fn pick<'a>(
    view: &ClusterView<'a>,
    id: Option<RegionId>,
    report: &mut Report,
) -> Option<&'a RegionRecord> {
    let record = view.regions.get(id?).filter(|record| is_at_rest(view, record))?;
    if !is_steady(view, record) {
        report.note(|| format!("{} has a replica that is not keeping up", record.id()));
        return None;
    }
    Some(record)
}

/// Plans a transfer to the voter with the lowest leader score among `stores`, if that improves the balance.
fn best_heir(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    stores: &[StoreId],
    report: &mut Report,
) -> Option<Plan> {
    let source = record.leader?.store();
    if !view.is_up(source) {
        return None;
    }
    // Compare the scores after the transfer: if the target overtook the source, the leader would be moved back.
    let after = view.leader_score(source, -1);
    let improves = |peer: &&Peer| {
        peer.store() != source
            && stores.contains(&peer.store())
            && after >= view.leader_score(peer.store(), 1)
            && keeps_load_even(view, record, source, peer.store())
    };
    let mut heirs: Vec<&Peer> = record.voters().filter(improves).collect();
    let score = |peer: &Peer| view.leader_score(peer.store(), 0);
    heirs.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.id.cmp(&b.id)));
    heirs.into_iter().find_map(|heir| offer(view, record, heir, "balance-leader", report))
}

/// Whether the transfer does not widen the gap in load between the two stores. Always true unless the region is busy.
fn keeps_load_even(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let rate = i64::try_from(record.rate()).unwrap_or(i64::MAX);
    record.rate() < BUSY_RATE || view.rate_score(to).saturating_add(rate) <= view.rate_score(from)
}

/// Plans a transfer to `heir` if it may lead; otherwise notes the reason in `report`.
pub(super) fn offer(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    heir: &Peer,
    name: &'static str,
    report: &mut Report,
) -> Option<Plan> {
    let (id, to) = (record.id(), heir.store());
    if let Err(reason) = leader_target(view, record, heir) {
        report.note(|| format!("{id} cannot be led from {to}: it {reason}"));
        return None;
    }
    report.summary = format!("hands {id} from {} to {to}", record.leader?.store());
    Some(hand_over(record, heir, name, Kind::Leader))
}

/// A leadership transfer at balancing priority.
pub(super) fn hand_over(
    record: &RegionRecord,
    heir: &Peer,
    name: &'static str,
    kind: Kind,
) -> Plan {
    let task = Task::Do(Step::Transfer(*heir));
    Plan { region: record.id(), name, kind, priority: Priority::Balance, task }
}
