//! Replays the example in the module's header, breaks each invariant, and opens logs after crashes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

use skerry_proto::raft_serverpb::RaftApplyState;

use super::*;
use crate::CorruptionKind;
use crate::engine::Durability;
use crate::engine::log::memory::MemoryLog;
use crate::region::state::{hard_state, initial_apply_state};

fn open(engine: Arc<MemoryLog>, applied: &RaftApplyState) -> Result<ReplicaLog> {
    ReplicaLog::open(RegionId::new(1), engine, applied, None, EntryCache::default())
}

/// A replica's log that caches only entries which are not durable.
struct Fixture {
    log: ReplicaLog,
    engine: Arc<MemoryLog>,
}

impl Fixture {
    /// The log of a new region, which begins after 5@5.
    fn new() -> Fixture {
        Fixture::after(&initial_apply_state())
    }

    fn after(applied: &RaftApplyState) -> Fixture {
        let engine = Arc::new(MemoryLog::new());
        Fixture { log: open(engine.clone(), applied).expect("a fresh log is whole"), engine }
    }

    /// Appends entries, and raises the term to theirs. Returns the operations, which are not written yet.
    fn append(&mut self, task: u64, indexes: RangeInclusive<u64>, term: u64) -> Vec<LogOperation> {
        let entries = indexes.map(|index| Entry { index, term, ..Entry::default() }).collect();
        let old = self.log.hard_state().clone();
        self.log.append(task, entries, Some(&HardState { term: term.max(old.term), ..old }))
    }

    fn write(&mut self, task: u64, operations: Vec<LogOperation>) {
        self.engine.write(operations, Durability::Synced).expect("memory is written");
        self.log.persisted(task);
        self.log.evict(u64::MAX, 0);
    }

    fn entries(&self, low: u64) -> Vec<Entry> {
        self.log.entries(low, self.log.last_index() + 1, usize::MAX)
    }

    fn terms(&self, low: u64) -> Vec<u64> {
        self.entries(low).iter().map(|entry| entry.term).collect()
    }
}

fn show(entries: impl IntoIterator<Item = Entry>) -> String {
    let each = entries.into_iter().map(|entry| format!("{}@{}", entry.index, entry.term));
    each.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_log_behaves_as_the_example_in_the_module_header() {
    let rows = include_str!("mod.rs").lines().filter(|line| line.starts_with("//! | `"));
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split('|').map(str::trim).collect()).collect();
    assert_eq!(rows.len(), 7);

    let mut fixture = Fixture::after(&RaftApplyState::default());
    let mut tasks = BTreeMap::new();
    for row in rows {
        let (name, arguments) = row[1].trim_matches('`').split_once('(').expect("it is a call");
        let numbers = arguments
            .split(|character: char| !character.is_ascii_digit())
            .flat_map(str::parse::<u64>);

        match (name, &numbers.collect::<Vec<u64>>()[..]) {
            ("append", &[task, first, term, .., last, _]) => {
                tasks.insert(task, fixture.append(task, first..=last, term));
            }
            ("persisted", &[task]) => fixture.write(task, tasks[&task].clone()),
            ("truncate", &[index, term]) => {
                fixture.log.truncate(RaftTruncatedState { index, term })
            }
            other => panic!("{other:?} is not a call"),
        }

        let Fixture { log, engine } = &fixture;
        let seen = [
            show(fixture.entries(log.truncated().index + 1)),
            show((1..).map_while(|index| engine.entry(1, index).expect("memory is read"))),
            log.durable_up_to().to_string(),
            if log.may_notify_raft() { "yes" } else { "no" }.to_string(),
        ];
        assert_eq!(seen[..], row[2..6], "after {}", row[1]);
    }
}

#[test]
fn a_change_that_would_break_an_invariant_panics() {
    fn append(log: &mut ReplicaLog, entries: &[(u64, u64)]) {
        let entry = |&(index, term): &(u64, u64)| Entry { index, term, ..Entry::default() };
        log.append(3, entries.iter().map(entry).collect(), None);
    }
    fn adopt(log: &mut ReplicaLog, term: u64, vote: u64, commit: u64) {
        log.append(3, Vec::new(), Some(&HardState { term, vote, commit, ..HardState::default() }));
    }

    type Change = fn(&mut ReplicaLog);
    let changes: [(Change, u8); 17] = [
        (|log| append(log, &[(10, 7)]), 1),
        (|log| append(log, &[(9, 7), (11, 7)]), 1),
        (|log| log.truncate(RaftTruncatedState { index: 9, term: 7 }), 5),
        (|log| log.truncate(RaftTruncatedState { index: 4, term: 5 }), 1),
        (|log| drop(log.restore(RaftTruncatedState { index: 6, term: 6 }, None)), 3),
        (
            |log| {
                append(log, &[(9, 7)]);
                log.restore(RaftTruncatedState { index: 20, term: 7 }, None);
            },
            5,
        ),
        (|log| assert_eq!(log.term(4), 0), 1),
        (|log| drop(log.restore(RaftTruncatedState { index: 20, term: 8 }, None)), 2),
        (|log| adopt(log, 7, 11, 9), 3),
        (|log| drop(log.entries(5, 7, 0)), 1),
        (|log| append(log, &[(8, 5)]), 2),
        (|log| append(log, &[(9, 7), (10, 6)]), 2),
        (|log| append(log, &[(9, 8)]), 2),
        (|log| append(log, &[(7, 7)]), 3),
        (|log| adopt(log, 7, 11, 6), 3),
        (|log| adopt(log, 6, 11, 7), 4),
        (|log| adopt(log, 7, 12, 7), 4),
    ];

    for (number, (change, invariant)) in changes.into_iter().enumerate() {
        // Entries 6 to 8 of term 6, committed up to 7. The replica has voted for peer 11 in term 7.
        let mut fixture = Fixture::new();
        let operations = fixture.append(1, 6..=8, 6);
        fixture.write(1, operations);
        adopt(&mut fixture.log, 7, 11, 7);

        let panic = catch_unwind(AssertUnwindSafe(|| change(&mut fixture.log)));
        let panic = panic.expect_err(&format!("change {number} is accepted"));

        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).expect("a panic has a message");
        assert!(text.contains(&format!("(invariant {invariant})")), "change {number}: {text}");
    }
}

#[test]
fn entries_that_were_replaced_twice_wait_for_the_last_of_them() {
    let mut fixture = Fixture::new();
    let first = fixture.append(1, 6..=10, 6);
    let second = fixture.append(2, 7..=12, 7);

    // The first leader is back, with the same entries as before.
    let third = fixture.append(3, 7..=8, 6);
    fixture.write(1, first);
    assert_eq!(fixture.log.durable_up_to(), 6);
    fixture.write(2, second);
    assert_eq!(fixture.log.durable_up_to(), 6, "the third task cuts them off");
    assert_eq!(fixture.terms(6), [6, 6, 6]);
    fixture.write(3, third);
    assert_eq!(fixture.log.durable_up_to(), 8);
    assert_eq!(fixture.terms(6), [6, 6, 6]);
}

/// Raft does not let a replica campaign while it knows of a committed but unapplied membership change. A replica that
/// has an entry from after the change must still know of the commit after a crash.
#[test]
fn the_commit_index_is_written_with_the_next_entries_and_not_alone() {
    let mut fixture = Fixture::new();
    let first = fixture.append(1, 6..=8, 6);
    fixture.write(1, first);
    let committed = HardState { commit: 7, ..fixture.log.hard_state().clone() };
    assert_eq!(fixture.log.append(2, Vec::new(), Some(&committed)), Vec::new());
    let next = fixture.append(3, 9..=9, 6);
    fixture.write(3, next);
    let stored = fixture.engine.state(1).expect("memory is read").expect("it was written");
    assert_eq!(hard_state(RegionId::new(1), &stored).expect("it is whole").commit, 7);
}

/// Entries may arrive and commit while a snapshot waits to be accepted. They are written later than the copy of the
/// raft state from which recovery resets the log.
#[test]
fn a_crash_inside_the_acceptance_of_a_snapshot_leaves_a_raft_state_to_begin_with() {
    let mut fixture = Fixture::new();
    let ahead = HardState { term: 6, commit: 103, ..HardState::default() };
    fixture.log.restore(RaftTruncatedState { index: 100, term: 6 }, Some(&ahead));
    let copy = local_state(fixture.log.hard_state(), 100);

    let batch = vec![LogOperation::Clean(1), LogOperation::State(1, copy)];
    fixture.engine.write(batch, Durability::Synced).expect("memory is written");
    let applied = RaftApplyState {
        newest_commit: None,
        gc: None,
        applied_index: 100,
        truncated_state: Some(RaftTruncatedState { index: 100, term: 6 }),
        commit_index: 100,
        commit_term: 6,
    };
    let log = open(fixture.engine.clone(), &applied);
    let log = log.expect("the log is whole");
    assert_eq!((log.last_index, log.hard_state().commit), (100, 100));
}

/// Loads a log after `corrupt` has corrupted it. It has entries 6 to 10 of term 6, applied up to 8 and committed up to
/// 9.
fn open_corrupted(
    corrupt: impl FnOnce(&mut RaftApplyState, &mut Vec<LogOperation>),
) -> Result<ReplicaLog> {
    let mut applied = RaftApplyState {
        newest_commit: None,
        gc: None,
        applied_index: 8,
        truncated_state: Some(RaftTruncatedState { index: 5, term: 5 }),
        commit_index: 9,
        commit_term: 6,
    };
    let entries = (6..=10).map(|index| Entry { index, term: 6, ..Entry::default() }).collect();
    let state = HardState { term: 6, commit: 7, ..HardState::default() };
    let mut batch =
        vec![LogOperation::Append(1, entries), LogOperation::State(1, local_state(&state, 10))];
    corrupt(&mut applied, &mut batch);
    let log = Arc::new(MemoryLog::new());
    log.write(batch, Durability::Synced).expect("memory is written");
    open(log, &applied)
}

#[test]
fn a_start_restores_the_commit_index_and_refuses_a_log_that_lacks_committed_entries() {
    let log = open_corrupted(|_, _| {}).expect("it is whole");
    assert_eq!((log.hard_state().commit, log.last_index, log.last_term), (9, 10, 6));
    let newer = open_corrupted(|applied, _| applied.applied_index = 10).expect("it is whole");
    assert_eq!(newer.hard_state().commit, 10, "what is applied was committed");

    type Corrupt = fn(&mut RaftApplyState, &mut Vec<LogOperation>);
    let cases: [(Corrupt, &str); 6] = [
        (|applied, _| applied.commit_index = 11, "it ends with entry 10, entry 11 was committed"),
        (|applied, _| applied.applied_index = 11, "it ends with entry 10, entry 11 was committed"),
        (
            |applied, _| applied.commit_term = 7,
            "entry 9 has term 6, but the committed entry has term 7",
        ),
        (|_, log| log.push(LogOperation::CompactTo(1, 7)), "entries 6..=10 are needed, 7..=10"),
        (|_, log| log.push(LogOperation::Clean(1)), "its raft state is missing"),
        (
            |_, log| {
                let state = local_state(&HardState { term: 6, ..HardState::default() }, 11);
                log.push(LogOperation::State(1, state));
            },
            "entries 6..=11 are needed, 6..=10",
        ),
    ];
    for (corrupt, case) in cases {
        let error = open_corrupted(corrupt).err().expect(case);
        let expected = CorruptionKind::RaftLog { region_id: 1 };
        assert_eq!(error.corruption_kind(), Some(&expected), "{case}: {error}");
    }
}
