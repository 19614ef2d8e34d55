//! The bodies of the rule checker's [planted bugs](crate::planted). Production runs none of them.

use super::{CheckResult, Peer, REPLACE_DOWN, RuleChecker, TargetPlacement};

pub(super) fn dead_voter<'a>(checker: &RuleChecker<'a>) -> Option<&'a Peer> {
    checker.record.voters().find(|peer| checker.view.is_dead(checker.record, peer))
}

/// Removes a dead voter without replacing it.
pub(super) fn drop_dead_voter(checker: &RuleChecker<'_>) -> CheckResult {
    let peer = dead_voter(checker).expect("the caller has found one");
    let goal = TargetPlacement::from_region(checker.record).without(peer.store());
    CheckResult::Schedule(checker.plan(REPLACE_DOWN, goal))
}

/// Extends the removal of the voter `removed` to a second follower.
pub(super) fn remove_another(
    checker: &RuleChecker<'_>,
    goal: TargetPlacement,
    removed: &Peer,
) -> TargetPlacement {
    let mut stores = checker.record.voters().map(Peer::store);
    match stores.find(|store| *store != removed.store() && *store != checker.leader) {
        Some(store) => goal.without(store),
        None => goal,
    }
}
