//! Finds a short failing run for each bug in `docs/learn/classic_bugs.md`, with the failure that the page quotes.
//!
//! Any change to the code changes what a seed does, so seeds are searched for instead of recorded.

use skerry_raftstore::planted::Planted as StoreBug;
use skerry_scheduler::planted::Planted as SchedulerBug;
use skerry_sim::Settings;
use skerry_sim::trace::SECOND;
use skerry_storage::planted::Planted as ExecutorBug;
use skerry_tests::text_from_environment;

use crate::kind::{SeedKind, run, show_planted_bug};
use crate::planted::{Bug, SEEDS_MAX};
use crate::{GOVERNED, LEASE, RAFT, TRANSACTIONAL};

const PAGE: &str = include_str!("../../../../docs/learn/classic_bugs.md");

/// The bugs in the order of the page, each with the kind of run that exposes it.
const BUGS: [(Bug, SeedKind); 10] = [
    (Bug::Store(StoreBug::VoteNotPersisted), LEASE),
    (Bug::Store(StoreBug::AcknowledgeBeforePersist), RAFT),
    (Bug::Store(StoreBug::SkipFsync), RAFT),
    (Bug::Store(StoreBug::StaleLease), LEASE),
    (Bug::Store(StoreBug::AnswersAtStepDown), RAFT),
    (Bug::Store(StoreBug::ApplyTwice), RAFT),
    (Bug::Store(StoreBug::TruncatePastDurable), RAFT),
    (Bug::Scheduler(SchedulerBug::StaleHeartbeat), GOVERNED),
    (Bug::Scheduler(SchedulerBug::WindowForgotten), GOVERNED),
    (Bug::Executor(ExecutorBug::MaxTsNotRaised), TRANSACTIONAL),
];

/// Returns the text from the first `start` to the next `end`.
fn between<'a>(text: &'a str, start: &str, end: char) -> &'a str {
    let (_, rest) = text.split_once(start).expect("each section has a command and a failure");
    rest.split(end).next().unwrap_or_default()
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn classic_bugs_fail_as_their_page_says() {
        let sections: Vec<&str> = PAGE.split("\n## ").skip(1).collect();
        assert_eq!(sections.len(), BUGS.len());

        for ((bug, kind), section) in BUGS.into_iter().zip(sections) {
            let name = between(section, "PLANTED=", '\n');
            let rule = between(section, "The failure says `", '`');
            assert!(format!("{bug:?}").ends_with(&format!("({name})")), "{bug:?} is not {name}");
            if text_from_environment("PLANTED").is_some_and(|selected| selected != name) {
                continue;
            }

            let settings = |seed| Settings { fault_duration: 25 * SECOND, ..(kind.settings)(seed) };
            let found = (1..=SEEDS_MAX).find_map(|seed| {
                let failure = run(bug.planted_in(settings(seed))).err()?;
                failure.contains(rule).then_some((seed, failure))
            });
            let (seed, failure) =
                found.unwrap_or_else(|| panic!("{name} never fails with: {rule}"));
            if let Err(failure) = run(settings(seed)) {
                panic!("seed {seed} also fails without {name}: {failure}");
            }

            println!("\n{name} is found by {} {failure}", kind.name);
            show_planted_bug(bug.planted_in(settings(seed)));
        }
    }
}
