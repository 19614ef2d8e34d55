//! The bodies of the replica checker's [planted bugs](crate::planted). Production runs none of them.

use super::{Goal, Peer, REPLACE_DOWN, RegionRecord, Verdict, plan};

pub(super) fn drop_replica(record: &RegionRecord, peer: &Peer) -> Verdict {
    plan(record, REPLACE_DOWN, Goal::unchanged(record).without(peer.store()))
}

pub(super) fn remove_another(
    goal: Goal,
    record: &RegionRecord,
    first: u64,
    leader: Option<u64>,
) -> Goal {
    let second = record.voters().find(|it| it.id != first && Some(it.id) != leader);
    second.map_or(goal.clone(), |second| goal.without(second.store()))
}
