//! The bodies of the replica checker's [planted bugs](crate::planted). Production runs none of them.

use super::{CheckResult, Peer, REPLACE_DOWN, RegionRecord, TargetPlacement, repair_plan};

/// Removes a dead replica without replacing it.
pub(super) fn drop_replica(record: &RegionRecord, peer: &Peer) -> CheckResult {
    repair_plan(record, REPLACE_DOWN, TargetPlacement::from_region(record).without(peer.store()))
}

/// Extends the removal of the voter `removed_id` to a second follower.
pub(super) fn remove_another(
    goal: TargetPlacement,
    record: &RegionRecord,
    removed_id: u64,
    leader_id: Option<u64>,
) -> TargetPlacement {
    let second = record.voters().find(|peer| peer.id != removed_id && Some(peer.id) != leader_id);
    match second {
        Some(peer) => goal.without(peer.store()),
        None => goal,
    }
}
