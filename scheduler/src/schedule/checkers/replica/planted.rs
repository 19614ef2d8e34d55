//! The bodies of the replica checker's [planted bugs](crate::planted). Production runs none of them.

use super::{CheckResult, Peer, REPLACE_DOWN, RegionRecord, TargetPlacement, repair_plan};

pub(super) fn drop_replica(record: &RegionRecord, peer: &Peer) -> CheckResult {
    repair_plan(record, REPLACE_DOWN, TargetPlacement::from_region(record).without(peer.store()))
}

pub(super) fn remove_another(
    goal: TargetPlacement,
    record: &RegionRecord,
    first: u64,
    leader: Option<u64>,
) -> TargetPlacement {
    let second = record.voters().find(|it| it.id != first && Some(it.id) != leader);
    second.map_or(goal.clone(), |second| goal.without(second.store()))
}
