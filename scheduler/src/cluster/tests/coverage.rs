//! Checks that every operator name and every rejection reason appears in some golden script.

use crate::schedule::balance::BalancerName;
use crate::schedule::filter::FilterReason;
use crate::schedule::operator::limits::StoreLimitKind;

/// The operator names of checkers.
const CHECKS: [&str; 20] = [
    "remove-boundary",
    "merge-region",
    "remove-corrupted-replica",
    "split-by-rule",
    "add-by-rule",
    "move-by-rule",
    "change-role-by-rule",
    "lead-by-rule",
    "remove-by-rule",
    "leave-joint",
    "promote-learner",
    "remove-lost-learner",
    "remove-starved-learner",
    "remove-extra-replica",
    "make-up-replica",
    "replace-down-replica",
    "replace-full-replica",
    "replace-offline-replica",
    "remove-extra-learner",
    "move-to-better-place",
];

/// The operator names of balancers, besides the balancers' own names.
const FOR_LOAD: [&str; 3] = ["move-hot-replica", "move-hot-leader", "split-hot-region"];

/// All placement scripts, concatenated.
fn scripts() -> String {
    let files = std::fs::read_dir("src/cluster/scripts/placement").expect("the directory is there");
    let text = |file: std::io::Result<std::fs::DirEntry>| {
        std::fs::read_to_string(file.expect("an entry").path()).expect("text")
    };
    files.map(text).collect()
}

/// The fixed part of a reason's text. The exhaustive match forces new reasons to be added here.
fn words(reason: &FilterReason) -> &'static str {
    match reason {
        FilterReason::Removed => "is not part of the cluster",
        FilterReason::Offline => "is being emptied",
        FilterReason::Down => "is down",
        FilterReason::Disconnected => "is not responding",
        FilterReason::Busy => "is busy",
        FilterReason::Slow(_) => "is slow (score",
        FilterReason::Stopping => "is stopping",
        FilterReason::DiskFull => "has a disk that is nearly full",
        FilterReason::LowSpace(_) => "would have its disk above",
        FilterReason::HasReplica => "has a replica already",
        FilterReason::LabelMismatch => "lacks the labels that",
        FilterReason::RoleMismatch => "is not where the rules want",
        FilterReason::Isolation(_) => "is in zone",
        FilterReason::WorseLocation => "is too close to another replica",
        FilterReason::PendingPeers(_) => "waits for the data of",
        FilterReason::SlotReserved => "reserves its next slot for",
        FilterReason::SnapshotFailures(_) => "failed to receive the data of its last",
        FilterReason::SnapshotLimit(_) => "snapshots",
        FilterReason::StoreLimit(StoreLimitKind::Add, _) => "is limited to adding",
        FilterReason::StoreLimit(StoreLimitKind::Remove, _) => "is limited to removing",
        FilterReason::EvictsLeaders => "must not lead",
        FilterReason::NotVoter => "has a replica without a vote",
        FilterReason::Unhealthy => "has a replica that lags or is not responding",
    }
}

#[test]
fn every_reason_why_a_store_is_not_chosen_is_in_a_script() {
    let scripts = scripts();
    let all = [
        FilterReason::Removed,
        FilterReason::Offline,
        FilterReason::Down,
        FilterReason::Disconnected,
        FilterReason::Busy,
        FilterReason::Slow(90),
        FilterReason::Stopping,
        FilterReason::DiskFull,
        FilterReason::LowSpace(85),
        FilterReason::HasReplica,
        FilterReason::LabelMismatch,
        FilterReason::RoleMismatch,
        FilterReason::Isolation("zone a".to_string()),
        FilterReason::WorseLocation,
        FilterReason::PendingPeers(3),
        FilterReason::SlotReserved,
        FilterReason::SnapshotFailures(3),
        FilterReason::SnapshotLimit(3),
        FilterReason::StoreLimit(StoreLimitKind::Add, 3),
        FilterReason::StoreLimit(StoreLimitKind::Remove, 3),
        FilterReason::EvictsLeaders,
        FilterReason::NotVoter,
        FilterReason::Unhealthy,
    ];

    for reason in all {
        assert!(reason.to_string().contains(words(&reason)), "{reason}");
        assert!(scripts.contains(words(&reason)), "no script shows that a store {reason}");
    }
}

#[test]
fn every_checker_and_every_balancer_is_in_a_script() {
    let scripts = scripts();
    let balancers = BalancerName::ALL.map(BalancerName::as_str);
    for name in CHECKS.iter().chain(&balancers).chain(&FOR_LOAD) {
        let does =
            scripts.contains(&format!("{name} of r")) || scripts.contains(&format!("x {name}: "));
        assert!(does, "no script shows what {name} does");
    }
}
