//! Checks that every operator name and every rejection reason appears in some golden script.

use crate::schedule::balance::Name;
use crate::schedule::filter::Reason;
use crate::schedule::operator::limits::Way;

/// The operator names of checkers.
const CHECKS: [&str; 21] = [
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
    "split-by-size",
];

/// The operator names of balancers, besides the balancers' own names.
const FOR_LOAD: [&str; 3] = ["move-hot-replica", "move-hot-leader", "split-hot-region"];

/// All placement scripts, concatenated.
fn scripts() -> String {
    let files = std::fs::read_dir("src/cluster/scripts/placement").expect("the folder is there");
    let text = |file: std::io::Result<std::fs::DirEntry>| {
        std::fs::read_to_string(file.expect("an entry").path()).expect("text")
    };
    files.map(text).collect()
}

/// The fixed part of a reason's text. The exhaustive match forces new reasons to be added here.
fn words(reason: &Reason) -> &'static str {
    match reason {
        Reason::Gone => "is not part of the cluster",
        Reason::Offline => "is being emptied",
        Reason::Down => "is down",
        Reason::Disconnected => "is not responding",
        Reason::Busy => "is busy",
        Reason::Slow(_) => "is slow (score",
        Reason::Stopping => "is stopping",
        Reason::Full => "has a disk that is nearly full",
        Reason::LowSpace(_) => "would have its disk above",
        Reason::HasReplica => "has a replica already",
        Reason::Labels => "lacks the labels that",
        Reason::Role => "is not where the rules want",
        Reason::Isolation(_) => "is in zone",
        Reason::WorseLocation => "is too close to another replica",
        Reason::Pending(_) => "waits for the data of",
        Reason::Kept => "reserves its next slot for",
        Reason::Fails(_) => "did not take the data of its last",
        Reason::Snapshots(_) => "snapshots",
        Reason::Limit(Way::Add, _) => "takes no more than",
        Reason::Limit(Way::Remove, _) => "gives no more than",
        Reason::EvictsLeaders => "must not lead",
        Reason::NoVote => "has a replica without a vote",
        Reason::Unwell => "has a replica that lags or is not responding",
    }
}

#[test]
fn every_reason_why_a_store_is_not_chosen_is_in_a_script() {
    let scripts = scripts();
    let all = [
        Reason::Gone,
        Reason::Offline,
        Reason::Down,
        Reason::Disconnected,
        Reason::Busy,
        Reason::Slow(90),
        Reason::Stopping,
        Reason::Full,
        Reason::LowSpace(85),
        Reason::HasReplica,
        Reason::Labels,
        Reason::Role,
        Reason::Isolation("zone a".to_string()),
        Reason::WorseLocation,
        Reason::Pending(3),
        Reason::Kept,
        Reason::Fails(3),
        Reason::Snapshots(3),
        Reason::Limit(Way::Add, 3),
        Reason::Limit(Way::Remove, 3),
        Reason::EvictsLeaders,
        Reason::NoVote,
        Reason::Unwell,
    ];
    for reason in all {
        assert!(reason.to_string().contains(words(&reason)), "{reason}");
        assert!(scripts.contains(words(&reason)), "no script shows that a store {reason}");
    }
}

#[test]
fn every_checker_and_every_balancer_is_in_a_script() {
    let scripts = scripts();
    let balancers = Name::ALL.map(Name::text);
    for name in CHECKS.iter().chain(&balancers).chain(&FOR_LOAD) {
        let does =
            scripts.contains(&format!("{name} of r")) || scripts.contains(&format!("x {name}: "));
        assert!(does, "no script shows what {name} does");
    }
}
