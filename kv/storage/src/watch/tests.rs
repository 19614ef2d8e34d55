//! The reads of a watch on one fake replica. The simulator covers real ones, with the client.

use std::sync::Arc;

use skerry_proto::types::RegionId;
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::{Cursor, LocksRequest, LogRequest, PageRequest, Position};
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::store::stored::{StoredReplica, StoredReplicas};

use super::*;
use crate::fixtures::FakeReplicas;
use crate::mvcc::{Changes, Lock, LockKind, WriteRecord};
use crate::txn::commands::delete_range::append_deletion_ts;
use crate::txn::encode_range;

const BEGINNING: Position = Position { version: 0, index: 10, offset: 0, region_id: 9 };

/// A leader of all keys, of which `b..d` are watched.
struct Store(Arc<FakeReplicas>, WatchRange);

impl Store {
    fn new() -> Store {
        let subject = Subject { space: 0, start_key: "b".into(), end_key: "d".into() };
        let keys =
            WatchRange::new(subject, TxnKeyCodec { version: ApiVersion::V1, key_bytes_max: 100 });
        Store(
            FakeReplicas::new(&Region { id: 9, ..Region::default() }, true),
            keys.expect("they are short"),
        )
    }

    fn apply(&self, keys: &str, change: impl Fn(&mut Changes, &Key)) {
        let mut changes = Changes::new();
        for key in keys.split(' ') {
            change(&mut changes, &Key::from_user_key(key.as_bytes()));
        }
        self.0.apply(9, changes.into_batch());
    }

    /// Writes long values in one entry, and their records in the next.
    fn commit(&self, keys: &str, ts: u64) {
        let record =
            WriteRecord { kind: RecordKind::Put, ..WriteRecord::rollback((ts - 1).into(), false) };
        self.apply(keys, |changes, key| changes.put_value(key, record.start_ts, "v".into()));
        self.apply(keys, |changes, key| changes.put_record(key, ts.into(), &record));
    }

    fn lock(&self, keys: &str, start_ts: u64) {
        let lock = Lock::new(LockKind::Put, "b".into(), start_ts.into(), 0);
        self.apply(keys, |changes, key| changes.put_lock(key, &lock));
    }

    fn log(&self, position: Position, bytes_max: u64) -> (String, Option<Position>) {
        let reads =
            vec![Read { cursor: Some(Cursor::new(KeyBounds::ALL, Some(position))), region_id: 9 }];
        let request = LogRequest { reads, bytes_max, ..Default::default() };
        let response = log::read(&*self.0, &self.0.engine, &self.1, &request).expect("it is valid");
        (shown(&response.batches[0].changes), response.batches[0].cursors[0].position)
    }

    fn replica(&self) -> StoredReplica {
        self.0.replica(RegionId::new(9)).ok().flatten().expect("it is here")
    }

    fn history(&self, bytes_max: u64) -> PageRequest {
        PageRequest {
            start: self.1.range.start.clone(),
            after_ts: Some(10),
            ts: 90,
            bytes_max,
            ..Default::default()
        }
    }

    fn locks(&self, in_memory: &[(Key, Arc<Lock>)]) -> (Vec<u64>, u64) {
        let request =
            LocksRequest { start: self.1.range.start.clone(), ts: 1 << 20, ..Default::default() };
        let found =
            locks::read(&self.replica(), &self.1, &request, in_memory).expect("it is valid");
        (found.locks.iter().map(|lock| lock.lock_version).collect(), found.ts)
    }
}

fn shown(changes: &[Change]) -> String {
    let show = |change: &Change| {
        format!("{}{}{}", change.key[0] as char, change.value[0] as char, change.ts)
    };
    changes.iter().map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn no_request_reaches_beyond_its_subject() {
    let store = Store::new();
    store.commit("a b c d", 20);
    store.lock("a c d", 30);
    assert_eq!(store.log(BEGINNING, u64::MAX).0, "bv20 cv20");
    let page = |request| page::read(&store.replica(), &store.1, &request, 1);
    assert_eq!(shown(&page(store.history(u64::MAX)).unwrap().changes), "bv20 cv20");
    assert!(page(PageRequest { start: "a".into(), ..store.history(u64::MAX) }).is_err());
    assert_eq!(store.locks(&[]).0, [30]);
}

#[test]
fn a_leader_gives_up_a_position_beyond_its_log() {
    let store = Store::new();
    let beyond = Position { index: 11, ..BEGINNING };
    assert_eq!(store.log(BEGINNING, u64::MAX).1, Some(BEGINNING));
    assert_eq!(store.log(beyond, u64::MAX).1, None);

    store.0.set_term(9, 7, false);
    assert_eq!(store.log(beyond, u64::MAX).1, Some(beyond), "a follower may only be lagging");
}

#[test]
fn a_response_may_end_within_an_entry() {
    let store = Store::new();
    store.commit("b c", 20);
    let (first, within) = store.log(BEGINNING, 1);
    assert_eq!(first, "bv20");
    assert_eq!(
        store.log(within.unwrap(), 1),
        ("cv20".into(), Some(Position { index: 12, ..BEGINNING }))
    );
}

#[test]
fn a_page_may_end_within_a_key_and_the_next_has_what_was_committed_meanwhile() {
    let store = Store::new();
    for ts in [10, 20, 30] {
        store.commit("b", ts);
    }
    let first = page::read(&store.replica(), &store.1, &store.history(1), 1).unwrap();
    for ts in [90, 95] {
        store.commit("b", ts);
    }
    store.commit("c", 15);
    let request = PageRequest { resume_ts: first.resume_ts, ..store.history(u64::MAX) };
    let next = page::read(&store.replica(), &store.1, &request, 1).unwrap();
    assert_eq!([first, next].map(|page| shown(&page.changes)), ["bv20", "bv30 bv90 cv15"]);
}

#[test]
fn a_deleted_value_is_taken_from_the_log_and_only_a_leader_gives_a_position_up() {
    let store = Store::new();
    let range = encode_range(b"a", b"c");
    store.commit("b", 20);

    let mut batch = WriteBatch::new();
    batch.delete_range(ColumnFamily::Default, range.clone());
    append_deletion_ts(&mut batch, &range, &Key::from_user_key(b"a"), 30.into());
    store.0.apply(9, batch);

    let prewritten = Position { index: 11, ..BEGINNING };
    assert_eq!(store.log(prewritten, u64::MAX).0, "bv20 bc30");

    store.0.log.lock().remove(&(9, 11));
    assert_eq!(
        [BEGINNING, prewritten].map(|position| store.log(position, u64::MAX).1),
        [None, None]
    );

    store.0.set_term(9, 7, false);
    assert_eq!(store.log(BEGINNING, u64::MAX).1, Some(BEGINNING));
}

#[test]
fn the_next_write_of_an_entry_is_not_taken_for_the_timestamp_of_a_deletion() {
    let store = Store::new();
    let mut batch = WriteBatch::new();
    batch.delete_range(ColumnFamily::Default, encode_range(b"b", b"c"));
    batch.delete(ColumnFamily::Lock, Key::from_user_key(b"b").to_bytes());
    store.0.apply(9, batch);
    assert_eq!(store.log(BEGINNING, u64::MAX).0, "bc0");
}

#[test]
fn a_lock_in_memory_is_not_listed_but_holds_the_timestamp_back() {
    let store = Store::new();
    store.lock("c", 10);

    let lock = Lock::new(LockKind::Put, "b".into(), 7.into(), 0);
    assert_eq!(store.locks(&[(Key::from_user_key(b"b"), lock.into())]), (vec![10], 7));
}

#[test]
fn pages_list_every_lock_behind_any_number_of_pessimistic_ones() {
    let store = Store::new();
    let keys = |prefix: &str, count: usize| {
        (0..count).map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(" ")
    };
    let pessimistic = Lock::new(LockKind::Pessimistic, "b".into(), 5.into(), 0);
    store.apply(&keys("b", locks::SCANNED_MAX + 1), |changes, key| {
        changes.put_lock(key, &pessimistic)
    });
    store.lock(&keys("c", 5_000), 10);

    let start = store.1.range.start.clone();
    let mut request = LocksRequest { start, ts: 99, ..Default::default() };
    let mut listed = 0;
    while !request.start.is_empty() {
        let page = locks::read(&store.replica(), &store.1, &request, &[]).unwrap();
        assert_eq!(page.ts, 99);
        listed += page.locks.len();
        request.start = page.next;
    }
    assert_eq!(listed, 5_000);
}
