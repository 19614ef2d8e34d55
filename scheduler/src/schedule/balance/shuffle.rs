//! `shuffle-leader` and `shuffle-region`: random but valid moves, for tests. The scheduler's seed determines them.

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use super::leader::hand_over;
use super::{Report, TRIES, is_free, stores_up};
use crate::schedule::checkers::replica::{heirs, is_whole};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{crowds, leader_target, replica_target, snapshot_sender};
use crate::schedule::operator::{Goal, Kind, Plan, Priority, Task};
use crate::state::region_tree::RegionRecord;

/// More than a few at once only get into each other's way.
const RUNNING_MAX: usize = 4;

pub(super) fn leader(view: &ClusterView<'_>, rng: &mut Rng, report: &mut Report) -> Option<Plan> {
    let record = pick(view, Kind::Leader, rng, report)?;
    let leader = record.leader?.id;
    let may_lead = |peer: &&Peer| peer.id != leader && leader_target(view, record, peer).is_ok();
    let candidates: Vec<&Peer> = record.voters().filter(may_lead).collect();
    let heir = draw(&candidates, rng)?;
    report.summary = format!("hands {} to {}", record.id(), heir.store());
    Some(hand_over(record, heir, "shuffle-leader", Kind::Leader))
}

pub(super) fn region(view: &ClusterView<'_>, rng: &mut Rng, report: &mut Report) -> Option<Plan> {
    let record = pick(view, Kind::Region, rng, report)?;
    snapshot_sender(view, record, record.leader?.store()).ok()?;
    let source = draw(&record.region.peers, rng)?.store();
    let own = view.stores.get(source)?;
    let fits = |id: &StoreId| {
        let store = view.stores.get(*id);
        store.is_some_and(|store| {
            replica_target(view, record, store, Some(source)).is_ok()
                && !crowds(view, record, own, store)
        })
    };
    let targets: Vec<StoreId> = stores_up(view).into_iter().filter(fits).collect();
    let target = draw(&targets, rng)?;
    report.summary = format!("moves {} from {source} to {target}", record.id());
    let goal = Goal::unchanged(record).moved(source, target);
    let task = Task::Reach(goal.with_heirs(heirs(view, record)));
    let (kind, priority) = (Kind::Region, Priority::Balance);
    Some(Plan { region: record.id(), name: "shuffle-region", kind, priority, task })
}

/// Picks a random healthy region without an operator.
fn pick<'a>(
    view: &ClusterView<'a>,
    kind: Kind,
    rng: &mut Rng,
    report: &mut Report,
) -> Option<&'a RegionRecord> {
    report.summary = "nothing was found to shuffle".to_string();
    if view.operators.count(kind) >= RUNNING_MAX {
        return None;
    }
    let stores = stores_up(view);
    for _ in 0..TRIES {
        let store = draw(&stores, rng)?;
        let id = view.regions.on(store).leaders.pick(rng.draw());
        let record = id.filter(|id| is_free(view, *id)).and_then(|id| view.regions.get(id));
        if let Some(record) = record.filter(|record| is_whole(view, record, None)) {
            return Some(record);
        }
    }
    None
}

fn draw<T: Copy>(items: &[T], rng: &mut Rng) -> Option<T> {
    let count = u64::try_from(items.len()).expect("a count fits");
    let place = rng.draw().checked_rem(count)?;
    items.get(usize::try_from(place).expect("below a count")).copied()
}
