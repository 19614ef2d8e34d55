//! Tests durability tracking when in-flight entries are overwritten, and loading a log after a crash.

use super::*;
use crate::config::RaftConfig;
use crate::engine::Durability;
use crate::engine::log::memory::MemoryLog;

fn shares() -> (Arc<Credits>, EntryCache) {
    (Arc::new(Credits::new(&RaftConfig::default())), EntryCache::default())
}

/// A replica's log that caches only entries which are not durable.
struct Fixture {
    storage: PeerStorage,
    log: Arc<MemoryLog>,
}

impl Fixture {
    fn new() -> Fixture {
        let log = Arc::new(MemoryLog::new());
        let truncated = RaftTruncatedState { index: 5, term: 5 };
        let applied = RaftApplyState {
            applied_index: 5,
            truncated_state: Some(truncated),
            ..RaftApplyState::default()
        };
        let region = Arc::new(metapb::Region { id: 1, ..metapb::Region::default() });
        let storage = PeerStorage::load(region, log.clone(), &applied, shares());
        Fixture { storage: storage.expect("a fresh log is whole"), log }
    }

    /// Appends entries. Returns the batch, which is not written yet.
    fn append(
        &mut self,
        task: u64,
        indexes: std::ops::RangeInclusive<u64>,
        term: u64,
    ) -> Vec<LogOperation> {
        let entries = indexes.map(|index| Entry { index, term, ..Entry::default() }).collect();
        self.storage.append(task, entries, None)
    }

    fn write(&mut self, task: u64, batch: Vec<LogOperation>) {
        self.log.write(batch, Durability::Synced).expect("memory is written");
        self.storage.persisted(task);
        self.storage.trim_cache(u64::MAX, 0, 0);
    }

    fn terms(&self, low: u64) -> Vec<u64> {
        let end = self.storage.last_index + 1;
        let read = self.storage.read_entries(low, end, usize::MAX).expect("memory is read");
        read.iter().map(|entry| entry.term).collect()
    }
}

#[test]
fn entries_that_were_replaced_on_their_way_make_nothing_durable() {
    let mut fixture = Fixture::new();
    let first = fixture.append(1, 6..=10, 6);
    let second = fixture.append(2, 8..=9, 7);
    fixture.write(1, first);
    assert_eq!(fixture.storage.durable_up_to(), 7, "8 and 9 are other entries by now");
    assert!(!fixture.storage.may_notify_raft());
    assert_eq!(fixture.terms(6), [6, 6, 7, 7]);
    fixture.write(2, second);
    assert_eq!(fixture.storage.durable_up_to(), 9);
    assert!(fixture.storage.may_notify_raft());
    assert_eq!(fixture.terms(6), [6, 6, 7, 7]);
}

#[test]
fn entries_that_were_replaced_twice_wait_for_the_last_of_them() {
    let mut fixture = Fixture::new();
    let first = fixture.append(1, 6..=10, 6);
    let second = fixture.append(2, 7..=12, 7);
    // The first leader is back, with the same entries as before.
    let third = fixture.append(3, 7..=8, 6);
    fixture.write(1, first);
    assert_eq!(fixture.storage.durable_up_to(), 6);
    fixture.write(2, second);
    assert_eq!(fixture.storage.durable_up_to(), 6, "the third task cuts them off");
    assert_eq!(fixture.terms(6), [6, 6, 6]);
    fixture.write(3, third);
    assert_eq!(fixture.storage.durable_up_to(), 8);
    assert_eq!(fixture.terms(6), [6, 6, 6]);
}

/// Raft does not let a replica campaign while it knows of a committed but unapplied membership change. A replica that
/// has an entry from after the change must still know of the commit after a crash.
#[test]
fn what_is_committed_is_written_with_the_next_entries_and_not_alone() {
    let mut fixture = Fixture::new();
    let first = fixture.append(1, 6..=8, 6);
    fixture.write(1, first);
    let news = HardState { commit: 7, ..fixture.storage.hard_state().clone() };
    assert_eq!(fixture.storage.append(2, Vec::new(), Some(&news)), Vec::new());
    let next = fixture.append(3, 9..=9, 6);
    fixture.write(3, next);
    let stored = fixture.log.state(1).expect("memory is read").expect("it was written");
    assert_eq!(hard_state(RegionId::new(1), &stored).expect("it is whole").commit, 7);
}

/// Entries may arrive and commit while a snapshot waits to be accepted. They are written later than the copy of the
/// raft state from which recovery resets the log.
#[test]
fn a_crash_inside_the_acceptance_of_a_snapshot_leaves_a_raft_state_to_begin_with() {
    let mut fixture = Fixture::new();
    let region = fixture.storage.region().clone();
    let mut snapshot = Snapshot::default();
    (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (100, 6);
    let ahead = HardState { term: 6, commit: 103, ..HardState::default() };
    fixture.storage.accept_snapshot(region.clone(), &snapshot, Some(&ahead));
    let copy = local_state(fixture.storage.hard_state(), 100);

    let batch = vec![LogOperation::Clean(1), LogOperation::State(1, copy)];
    fixture.log.write(batch, Durability::Synced).expect("memory is written");
    let applied = RaftApplyState {
        applied_index: 100,
        truncated_state: Some(RaftTruncatedState { index: 100, term: 6 }),
        commit_index: 100,
        commit_term: 6,
    };
    let storage = PeerStorage::load(region, fixture.log.clone(), &applied, shares());
    let storage = storage.expect("the log is whole");
    assert_eq!((storage.last_index, storage.hard_state().commit), (100, 100));
}

/// Loads a log after `harm` has damaged it. It has entries 6 to 10 of term 6, applied up to 8 and committed up to 9.
fn found(harm: impl FnOnce(&mut RaftApplyState, &mut Vec<LogOperation>)) -> Result<PeerStorage> {
    let mut applied = RaftApplyState {
        applied_index: 8,
        truncated_state: Some(RaftTruncatedState { index: 5, term: 5 }),
        commit_index: 9,
        commit_term: 6,
    };
    let entries = (6..=10).map(|index| Entry { index, term: 6, ..Entry::default() }).collect();
    let state = HardState { term: 6, commit: 7, ..HardState::default() };
    let mut batch =
        vec![LogOperation::Append(1, entries), LogOperation::State(1, local_state(&state, 10))];
    harm(&mut applied, &mut batch);
    let log = Arc::new(MemoryLog::new());
    log.write(batch, Durability::Synced).expect("memory is written");
    let region = Arc::new(metapb::Region { id: 1, ..metapb::Region::default() });
    PeerStorage::load(region, log, &applied, shares())
}

#[test]
fn a_start_knows_what_was_committed_and_refuses_a_log_that_has_lost_of_it() {
    let storage = found(|_, _| {}).expect("it is whole");
    assert_eq!((storage.hard_state().commit, storage.last_index, storage.last_term), (9, 10, 6));
    let newer = found(|applied, _| applied.applied_index = 10).expect("it is whole");
    assert_eq!(newer.hard_state().commit, 10, "what is applied was committed");

    type Harm = fn(&mut RaftApplyState, &mut Vec<LogOperation>);
    let harms: [(Harm, &str); 6] = [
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
    for (harm, reason) in harms {
        let refusal = found(harm).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(refusal.contains(reason), "{refusal:?} should say {reason:?}");
    }
}

/// Otherwise the snapshot would be sent and discarded repeatedly.
#[test]
fn a_snapshot_from_which_a_follower_could_not_go_on_is_ordered_anew() {
    let mut fixture = Fixture::new();
    let entries = fixture.append(1, 6..=20, 6);
    fixture.write(1, entries);
    fixture.storage.compacted(RaftTruncatedState { index: 10, term: 6 });
    let snapshot = |index, voters: &[u64]| {
        let mut snapshot = Snapshot::default();
        (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (index, 6);
        snapshot.mut_metadata().mut_conf_state().voters = voters.to_vec();
        Some(Box::new(snapshot))
    };
    let taken = |storage: &PeerStorage| {
        let taken = raft::Storage::snapshot(storage, 12, 0);
        taken.ok().map(|snapshot| snapshot.get_metadata().index)
    };
    for (built, expected) in [
        (None, None),
        (snapshot(9, &[]), None),
        (snapshot(11, &[]), None),
        (snapshot(15, &[3]), None),
        (snapshot(12, &[]), Some(12)),
    ] {
        let storage = &mut fixture.storage;
        assert_eq!(taken(storage), None, "there is none");
        assert!(storage.outgoing.start_build());
        assert_eq!(taken(storage), None, "it is being built");
        assert!(!storage.outgoing.start_build(), "and is not ordered twice");
        storage.outgoing.built(built);
        assert_eq!(taken(storage), expected);
    }
    // The log was truncated after the snapshot was built.
    assert_eq!(taken(&fixture.storage), None);
    assert!(fixture.storage.outgoing.start_build());
    fixture.storage.outgoing.built(snapshot(15, &[]));
    fixture.storage.compacted(RaftTruncatedState { index: 16, term: 6 });
    assert_eq!(taken(&fixture.storage), None);
}
