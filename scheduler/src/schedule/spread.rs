//! Keeps the voters of a region as far apart as the labels allow, while they move.
//!
//! 1. A repair chooses the location first, and then a store there ([`choose_store`]). If all stores of the best
//!    location are throttled, busy or briefly silent, it waits.
//! 2. A balancer, a scatter or a merge makes no move that ends with the voters closer together ([`crowding`]).
//! 3. An operator that moves several voters swaps them in an order that keeps them apart ([`order_swaps`]).
//! 4. A move or a repair takes its snapshot from the nearest voter that may lead ([`nearer_sender`]).
//!
//! **Invariant.** No operator puts a voter into the zone of another while a zone without one has a usable store.
//! Checked by `swarm_seeds_hold`.
//!
//! Manual moves may bring voters closer together, as far as the isolation level allows.

use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use crate::planted::planted_bug;
use crate::schedule::budget::SCORES_PER_UNIT;
use crate::schedule::cluster_view::{ClusterView, crowding};
use crate::schedule::filter::{
    FilterReason, StoreRefusal, check_leader_target, check_snapshot_sender, may_lead_while_draining,
};
use crate::schedule::operator::{TargetPlacement, VoterSwap};
use crate::state::region_tree::RegionRecord;

/// A store that a repair considers. `L` ranks locations; less is better.
pub(crate) struct Candidate<L> {
    pub(crate) store: StoreId,
    /// The rank of the store's location. `None` if the labels or the region's other replicas rule the store out.
    pub(crate) location: Option<L>,
    /// Why the store cannot take the replica now.
    pub(crate) blocked_by: Option<FilterReason>,
}

/// Returns the store for a new replica, or why each store was refused.
///
/// `current` is the location of the replica to replace, if that replica still works. Such a move is not urgent, so it
/// also waits for a store that is full or down rather than go to a worse location. A missing replica does not wait for
/// those stores, because a badly placed copy is better than none.
pub(crate) fn choose_store<L: Ord>(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    candidates: &[Candidate<L>],
    current: Option<&L>,
) -> Result<StoreId, Vec<StoreRefusal>> {
    view.budget.spend(candidates.len() / SCORES_PER_UNIT);
    let worst_accepted = worst_acceptable_location(candidates, current);
    planted_bug!(ThrottledZoneSkipped, let worst_accepted = best_location(candidates, |_| false));

    let mut refusals = Vec::new();
    let mut eligible = Vec::new();
    for &Candidate { store, ref location, ref blocked_by } in candidates {
        let is_worse = worst_accepted.is_some() && location.as_ref() > worst_accepted;
        // A throttled store in a worse location is refused for its location, or the repair would reserve its slots.
        if is_worse && blocked_by.as_ref().is_none_or(FilterReason::is_temporary) {
            refusals.push(StoreRefusal { store, reason: FilterReason::WorseLocation });
        } else if let Some(reason) = blocked_by.clone() {
            refusals.push(StoreRefusal { store, reason });
        } else {
            eligible.push(store);
        }
    }

    // A store that has a learner already saves a snapshot. A learner that has caught up also saves the wait for it.
    let needs_data = |store: &StoreId| {
        let learner = record.region.peer_on_store(*store);
        (learner.is_none(), learner.is_none_or(|peer| !record.is_peer_healthy(peer)))
    };
    let score = |store: &StoreId| view.region_score(*store, 0);
    let best = eligible
        .into_iter()
        .min_by(|a, b| needs_data(a).cmp(&needs_data(b)).then(score(a).total_cmp(&score(b))));
    best.ok_or(refusals)
}

/// Returns the worst location that [`choose_store`] accepts, or `None` if no store is worth waiting for.
fn worst_acceptable_location<'a, L: Ord>(
    candidates: &'a [Candidate<L>],
    current: Option<&'a L>,
) -> Option<&'a L> {
    let available_soon = best_location(candidates, FilterReason::is_temporary)?;
    let Some(current) = current else { return Some(available_soon) };

    // A working replica can wait for any store that stays in the cluster. It accepts a worse location than its current
    // one only if all of those stores are in a worse one.
    let stays_in_cluster =
        |reason: &FilterReason| !matches!(reason, FilterReason::Offline | FilterReason::Removed);
    let allowed_by_labels = best_location(candidates, stays_in_cluster)?;
    Some(available_soon.min(allowed_by_labels.max(current)))
}

/// Returns the best location among the stores that are not blocked, or only for a reason that `is_ignored`.
fn best_location<L: Ord>(
    candidates: &[Candidate<L>],
    is_ignored: impl Fn(&FilterReason) -> bool,
) -> Option<&L> {
    candidates
        .iter()
        .filter(|candidate| candidate.blocked_by.as_ref().is_none_or(&is_ignored))
        .filter_map(|candidate| candidate.location.as_ref())
        .min()
}

/// Returns the store of a follower that is nearer to `target` than the leader is, and may lead while it sends a
/// snapshot there. The two leader transfers do not pay off for a region that is empty or hot.
pub(crate) fn nearer_sender(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    target: StoreId,
) -> Option<StoreId> {
    if record.is_nearly_empty() || view.is_persistently_hot(record) {
        return None;
    }

    let may_lead = |peer: &Peer| check_leader_target(view, record, peer).is_ok();
    let proximity = |peer: &Peer| crowding(view, record, [peer.store(), target]);

    // With one replica in each zone, the one that is being drained is the only one near its replacement. It may lead
    // only if it can hand leadership back.
    let leader = record.leader?;
    let may_send = |peer: &Peer| {
        may_lead(peer) || (may_lead(&leader) && may_lead_while_draining(view, record, peer))
    };
    let nearest = record
        .voters()
        .copied()
        .filter(may_send)
        .max_by_key(|peer| (proximity(peer), may_lead(peer)))?;
    (proximity(&nearest) > proximity(&leader)).then_some(nearest.store())
}

/// Returns the [`nearer_sender`] for `goal`, if that adds exactly one replica.
fn sender_for_goal(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    goal: &TargetPlacement,
) -> Option<StoreId> {
    let stores = goal.voters.iter().chain(&goal.learners).copied();
    let targets: Vec<StoreId> =
        stores.filter(|store| record.region.peer_on_store(*store).is_none()).collect();
    let [target] = targets[..] else { return None };
    nearer_sender(view, record, target)
}

/// Fails if a drain should wait for its [`nearer_sender`]. A region that lacks a working voter never waits.
pub(crate) fn check_nearer_sender(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    goal: &TargetPlacement,
) -> Result<(), StoreRefusal> {
    let is_working = |peer: &&Peer| record.is_peer_healthy(peer) && view.is_working(record, peer);
    if record.voters().filter(is_working).count() < view.rules.voters_at(&record.region.start_key) {
        return Ok(());
    }

    let Some(store) = sender_for_goal(view, record, goal) else { return Ok(()) };
    check_snapshot_sender(view, record, store).map_err(|reason| StoreRefusal { store, reason })
}

/// Lets the [`nearer_sender`] send the snapshot of `goal`, unless it is at its limit.
pub(crate) fn use_nearer_sender(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    goal: &mut TargetPlacement,
) {
    let Some(sender) = sender_for_goal(view, record, goal) else { return };
    if check_snapshot_sender(view, record, sender).is_err() {
        return;
    }

    // Leadership returns to the present leader afterwards. If it cannot, the sender must be able to keep it.
    let stays = |store: StoreId| goal.voters.contains(&store);
    let returns_to = record.leader.filter(|leader| {
        stays(leader.store()) && check_leader_target(view, record, leader).is_ok()
    });
    if returns_to.is_some() || (stays(sender) && view.is_up(sender)) {
        goal.snapshot_sender = Some(sender);
        goal.leader = goal.leader.or(returns_to.map(|leader| leader.store()));
    }
}

/// Pairs the goal's new voters with those that leave. Each swap takes a snapshot, so a new voter that replaced one of
/// another zone would share its zone with an old voter for that long.
pub(crate) fn order_swaps(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    goal: &TargetPlacement,
) -> Vec<VoterSwap> {
    let mut voters: Vec<StoreId> = record.voters().map(Peer::store).collect();
    let mut swaps = Vec::new();
    loop {
        let old_crowding = crowding(view, record, voters.iter().copied());
        let arriving = goal.voters.iter().filter(|store| !voters.contains(store));
        let leaving = || voters.iter().filter(|store| !goal.voters.contains(store));
        let candidates =
            arriving.flat_map(|&to| leaving().map(move |&from| VoterSwap { from, to }));

        // Prefer swaps that do not add crowding. Swap the leader as late as possible, so that a new voter is there to
        // take over.
        let best = candidates.min_by_key(|swap| {
            let staying = voters.iter().copied().filter(|store| *store != swap.from);
            let new_crowding = crowding(view, record, staying.chain([swap.to]));
            (new_crowding > old_crowding, record.has_leader_on(swap.from), new_crowding)
        });
        let Some(swap) = best else { return swaps };

        voters.retain(|store| *store != swap.from);
        voters.push(swap.to);
        swaps.push(swap);
    }
}
