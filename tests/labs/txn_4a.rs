//! Project 4A: locks, records and values of single keys, written by `Changes` and read by `MvccReader`.

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Operation};
use skerry_storage::mvcc::{
    Changes, Key, Lock, Mvcc, MvccReader, RecordKind, TxnKeyState, Version, WriteRecord,
};

use crate::txn::{TxnLab, lock, put};

const KEY: &[u8] = &[16, 240];

fn operations(changes: Changes) -> Vec<Operation> {
    changes.into_batch().into_operations()
}

/// The value that a read at `ts` sees.
fn value_at(lab: &TxnLab, user: &[u8], ts: u64) -> Option<Bytes> {
    let view = lab.view();
    let key = Key::from_user_key(user);
    let mut mvcc = Mvcc::new(MvccReader::new(&*view.data));
    let found = mvcc.get(&key, Ts::from(ts)).expect("memory is read");
    found.map(|Version { value, .. }| value)
}

/// Looks up the record of the transaction of `start`.
fn record_of(lab: &TxnLab, start: u64) -> TxnKeyState {
    let view = lab.view();
    let key = Key::from_user_key(KEY);
    Mvcc::new(MvccReader::new(&*view.data)).state(&key, Ts::from(start)).expect("memory is read")
}

fn newest(lab: &TxnLab, user: &[u8]) -> Option<(u64, WriteRecord)> {
    let view = lab.view();
    let key = Key::from_user_key(user);
    let mut reader = MvccReader::new(&*view.data);
    let found = reader.newest_record(&key, Ts::MAX).expect("memory is read");
    found.map(|(ts, write)| (ts.get(), write))
}

fn read_lock(lab: &TxnLab, user: &[u8]) -> Option<Lock> {
    let view = lab.view();
    let key = Key::from_user_key(user);
    MvccReader::new(&*view.data).locks(&key).expect("memory is read").pop()
}

#[test]
fn test_put_lock_4a() {
    let key = Key::from_user_key(KEY);
    let mut changes = Changes::new();
    changes.put_lock(&key, &lock(42, b"v"));
    let expected = Operation::Put(ColumnFamily::Lock, key.to_bytes(), lock(42, b"v").encode());
    assert_eq!(operations(changes), [expected]);
}

#[test]
fn test_put_write_4a() {
    let key = Key::from_user_key(KEY);
    let mut changes = Changes::new();
    changes.put_record(&key, Ts::from(455), &put(454, b"v"));
    let at = key.with_ts(Ts::from(455));
    assert_eq!(
        operations(changes),
        [Operation::Put(ColumnFamily::Write, at, put(454, b"v").encode())]
    );
}

/// A long value; a short one goes into lock and record.
#[test]
fn test_put_value_4a() {
    let key = Key::from_user_key(KEY);
    let mut changes = Changes::new();
    let long = Bytes::from(vec![1; 256]);
    assert_eq!(
        changes.inline_or_put_value(&key, Ts::from(453), Bytes::from_static(b"v")),
        Some("v".into())
    );
    assert_eq!(changes.inline_or_put_value(&key, Ts::from(453), long.clone()), None);
    let at = key.with_ts(Ts::from(453));
    assert_eq!(operations(changes), [Operation::Put(ColumnFamily::Default, at, long)]);
}

#[test]
fn test_get_lock_4a() {
    let lab = TxnLab::new();
    lab.locked(&[1], b"v", 42);
    assert_eq!(read_lock(&lab, &[1]), Some(lock(42, b"v")));
    assert_eq!(read_lock(&lab, &[2]), None);
}

#[test]
fn test_delete_lock_4a() {
    let key = Key::from_user_key(KEY);
    let mut changes = Changes::new();
    changes.delete_lock(&key, &lock(42, b"v"));
    assert_eq!(operations(changes), [Operation::Delete(ColumnFamily::Lock, key.to_bytes())]);
}

#[test]
fn test_delete_value_4a() {
    let key = Key::from_user_key(KEY);
    let mut changes = Changes::new();
    changes.delete_value(&key, Ts::from(63));
    let at = key.with_ts(Ts::from(63));
    assert_eq!(operations(changes), [Operation::Delete(ColumnFamily::Default, at)]);
}

fn one_version() -> TxnLab {
    let lab = TxnLab::new();
    lab.committed(KEY, &[1, 1, 2, 3, 5, 8, 13], 40, 42);
    lab
}

fn two_versions() -> TxnLab {
    let lab = one_version();
    lab.committed(KEY, &[255, 0, 255], 50, 52);
    lab
}

#[test]
fn test_get_value_simple_4a() {
    assert_eq!(value_at(&one_version(), KEY, 43).as_deref(), Some(&[1, 1, 2, 3, 5, 8, 13][..]));
}

#[test]
fn test_get_value_missing_4a() {
    assert_eq!(value_at(&one_version(), &[16, 240, 0], 43), None);
    assert_eq!(value_at(&one_version(), &[16], 43), None);
}

#[test]
fn test_get_value_too_early_4a() {
    assert_eq!(value_at(&one_version(), KEY, 41), None);
}

#[test]
fn test_get_value_overwritten_4a() {
    assert_eq!(value_at(&two_versions(), KEY, 52).as_deref(), Some(&[255, 0, 255][..]));
}

/// The commit timestamp decides, not the start.
#[test]
fn test_get_value_not_overwritten_4a() {
    assert_eq!(value_at(&two_versions(), KEY, 50).as_deref(), Some(&[1, 1, 2, 3, 5, 8, 13][..]));
}

#[test]
fn test_get_value_deleted_4a() {
    let lab = one_version();
    lab.record(KEY, RecordKind::Delete, 50, 52);
    assert_eq!(value_at(&lab, KEY, 500), None);
}

#[test]
fn test_get_value_not_deleted_4a() {
    let lab = one_version();
    lab.record(KEY, RecordKind::Delete, 50, 52);
    assert_eq!(value_at(&lab, KEY, 45).as_deref(), Some(&[1, 1, 2, 3, 5, 8, 13][..]));
}

#[test]
fn test_current_write_4a() {
    let lab = two_versions();
    let committed = |ts| TxnKeyState::Committed(Ts::from(ts));
    assert_eq!(record_of(&lab, 50), committed(52));
    assert_eq!(record_of(&lab, 40), committed(42));
    assert_eq!(record_of(&lab, 41), TxnKeyState::Absent);
}

#[test]
fn test_most_recent_write_4a() {
    let lab = TxnLab::new();
    assert_eq!(newest(&lab, KEY), None);
    let lab = two_versions();
    // A record of a transaction that began before all others may be the newest.
    lab.record(KEY, RecordKind::Delete, 1, 5_000);
    let delete = WriteRecord::new(RecordKind::Delete, Ts::from(1), None);
    assert_eq!(newest(&lab, KEY), Some((5_000, delete)));
    assert_eq!(newest(&lab, &[16]), None, "a key that another begins with");
    lab.committed(&[16], b"v", 7, 8);
    assert_eq!(newest(&lab, &[16]), Some((8, put(7, b"v"))));
}
