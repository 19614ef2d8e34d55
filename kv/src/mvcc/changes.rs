//! A command's changes to locks, records and values, as one engine batch. They go into three column families:
//!
//! | family    | indexed by            | holds                                                                       |
//! | --------- | --------------------- | --------------------------------------------------------------------------- |
//! | `lock`    | key                   | a [`Lock`]: start timestamp, primary key, put or delete, a short value      |
//! | `write`   | key, commit timestamp | a record ([`Record`]): start timestamp, put, delete or rollback, short value |
//! | `default` | key, start timestamp  | a value that is too long for its lock and record                            |
//!
//! **Invariant.** A long value is stored and removed in the same batch as the lock or record that refers to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, WriteBatch};

use super::{Key, Lock, LockKind, Record, Retention};
use crate::txn::planted::planted;

/// The longest value that is stored inline in its lock and record. Longer ones would slow down scans over records, and
/// this length fits in a byte.
pub const SHORT_VALUE_BYTES_MAX: usize = 255;

/// A lock that a command removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released {
    pub key: Key,
    /// The transaction that held the lock.
    pub start_ts: Ts,
    /// When that transaction committed; 0 if it did not.
    pub commit_ts: Ts,
}

/// Collects changes, which are applied atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    batch: WriteBatch,
    /// The locks that the batch removes. Other transactions may be waiting for them.
    released: Vec<Released>,
    /// The holders that remain of shared locks. Each such lock is written once, at the end: rewriting it for every
    /// holder that leaves could exceed the size of a log entry.
    shared: BTreeMap<Key, Vec<Lock>>,
}

impl Changes {
    pub fn new() -> Changes {
        Changes::default()
    }

    pub fn into_batch(self) -> WriteBatch {
        self.into_parts().0
    }

    pub fn into_parts(mut self) -> (WriteBatch, Vec<Released>) {
        for (key, holders) in std::mem::take(&mut self.shared) {
            planted!(SharersForgotten, let holders = Vec::new());
            match Lock::shared_by(holders) {
                Some(lock) => self.put_lock(&key, &lock),
                None => self.delete_lock(&key),
            }
        }
        (self.batch, self.released)
    }

    /// The number of engine operations.
    pub fn count(&self) -> usize {
        self.batch.operations().len()
    }

    /// The total size of the keys and values.
    pub fn byte_size(&self) -> usize {
        self.batch.byte_size()
    }

    /// Sets or replaces the lock of `key`.
    pub fn put_lock(&mut self, key: &Key, lock: &Lock) {
        self.batch.put(ColumnFamily::Lock, key.to_bytes(), lock.encode());
    }

    /// Like [`Changes::put_lock`], and stores the `value` of a put.
    pub fn put_lock_with_value(&mut self, key: &Key, lock: Lock, value: Option<Bytes>) {
        let short_value = value.and_then(|value| self.place_value(key, lock.start_ts, value));
        self.put_lock(key, &Lock { short_value, ..lock });
    }

    /// Removes one transaction's `lock`. The other holders of a shared lock keep theirs.
    pub fn unlock(&mut self, key: &Key, lock: &Lock) {
        self.unlock_committed(key, lock, Ts::ZERO);
    }

    /// Like [`Changes::unlock`], for a transaction that has committed the key at `commit_ts`.
    pub fn unlock_committed(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) {
        let start_ts = lock.start_ts;
        self.released.push(Released { key: key.clone(), start_ts, commit_ts });
        if !lock.is_shared() {
            return self.delete_lock(key);
        }
        let holders = self.shared.entry(key.clone()).or_insert_with(|| lock.clone().into_holders());
        holders.retain(|holder| holder.start_ts != start_ts);
    }

    pub fn delete_lock(&mut self, key: &Key) {
        self.batch.delete(ColumnFamily::Lock, key.to_bytes());
    }

    /// Sets the record of `key` at `ts`.
    pub fn put_record(&mut self, key: &Key, ts: Ts, write: &Record) {
        self.batch.put(ColumnFamily::Write, key.at(ts), write.encode());
    }

    /// Sets the record of `key` at `start_ts` to that transaction's rollback.
    pub fn put_rollback(&mut self, key: &Key, start_ts: Ts, retention: Retention) {
        let protected = retention == Retention::Protected;
        planted!(RollbackForgotten, return);
        planted!(RollbackUnprotected, let protected = false);
        self.put_record(key, start_ts, &Record::rollback(start_ts, protected));
    }

    /// Deletes the record of `key` at `ts`.
    pub fn delete_record(&mut self, key: &Key, ts: Ts) {
        self.batch.delete(ColumnFamily::Write, key.at(ts));
    }

    /// Returns a short `value`, for the caller to inline in a lock or record. Stores a long one at `start_ts` and
    /// returns `None`.
    pub fn place_value(&mut self, key: &Key, start_ts: Ts, value: Bytes) -> Option<Bytes> {
        if value.len() <= SHORT_VALUE_BYTES_MAX {
            return Some(value);
        }
        self.put_value(key, start_ts, value);
        None
    }

    /// Stores a long value.
    pub fn put_value(&mut self, key: &Key, start_ts: Ts, value: Bytes) {
        self.batch.put(ColumnFamily::Default, key.at(start_ts), value);
    }

    /// Deletes a long value.
    pub fn delete_value(&mut self, key: &Key, start_ts: Ts) {
        self.batch.delete(ColumnFamily::Default, key.at(start_ts));
    }

    /// Deletes the long value that `lock` refers to, if any.
    pub fn delete_long_value_of(&mut self, key: &Key, lock: &Lock) {
        if lock.kind == LockKind::Put && lock.short_value.is_none() {
            self.delete_value(key, lock.start_ts);
        }
    }

    /// Removes every lock, record and value in a range of data keys.
    pub fn delete_range(&mut self, range: &KeyRange) {
        for family in [ColumnFamily::Lock, ColumnFamily::Write, ColumnFamily::Default] {
            self.batch.delete_range(family, range.clone());
        }
    }
}
