//! Tests which snapshots raft is given.

use skerry_proto::raft_serverpb::RaftApplyState;

use super::*;
use crate::config::RaftConfig;
use crate::engine::log::memory::MemoryLog;
use crate::peer::cache::EntryCache;

fn storage_with_twenty_entries() -> PeerStorage {
    let region = Arc::new(metapb::Region { id: 1, ..metapb::Region::default() });
    let engine = Arc::new(MemoryLog::new());
    let applied = RaftApplyState::default();
    let log = ReplicaLog::open(region.region_id(), engine, &applied, None, EntryCache::default());
    let credits = Arc::new(Credits::new(&RaftConfig::default()));
    let mut storage = PeerStorage::new(region, log.expect("a fresh log is whole"), credits);
    let entries = (1..=20).map(|index| Entry { index, term: 6, ..Entry::default() }).collect();
    storage.append(1, entries, Some(&HardState { term: 6, ..HardState::default() }));
    storage.log.persisted(1);
    storage
}

/// Otherwise the snapshot would be sent and discarded repeatedly.
#[test]
fn a_snapshot_from_which_a_follower_could_not_go_on_is_ordered_again() {
    let mut storage = storage_with_twenty_entries();
    storage.truncate(RaftTruncatedState { index: 10, term: 6 });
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
        assert_eq!(taken(&storage), None, "there is none");
        assert!(storage.outgoing.start_build());
        assert_eq!(taken(&storage), None, "it is being built");
        assert!(!storage.outgoing.start_build(), "and is not ordered twice");
        storage.outgoing.on_built(built);
        assert_eq!(taken(&storage), expected);
    }

    // The log was truncated after the snapshot was built.
    assert_eq!(taken(&storage), None);
    assert!(storage.outgoing.start_build());
    storage.outgoing.on_built(snapshot(15, &[]));
    storage.truncate(RaftTruncatedState { index: 16, term: 6 });
    assert_eq!(taken(&storage), None);
}
