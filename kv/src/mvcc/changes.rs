//! A command's changes to locks, records and values, as one engine batch.

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, WriteBatch};

use super::{Key, Lock, LockKind, SHORT_VALUE_BYTES_MAX, Write};
use crate::txn::planted::planted;

/// Collects changes, which are applied atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    batch: WriteBatch,
}

impl Changes {
    pub fn new() -> Changes {
        Changes::default()
    }

    pub fn into_batch(self) -> WriteBatch {
        self.batch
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

    /// Removes one transaction's `lock`. The other holders of a shared lock keep theirs.
    pub fn release_lock(&mut self, key: &Key, lock: &Lock) {
        let rest = Lock::shared_by(lock.other_holders().to_vec());
        planted!(SharersForgotten, let rest = None);
        match rest {
            Some(rest) => self.put_lock(key, &rest),
            None => self.delete_lock(key),
        }
    }

    pub fn delete_lock(&mut self, key: &Key) {
        self.batch.delete(ColumnFamily::Lock, key.to_bytes());
    }

    /// Sets the record of `key` at `ts`.
    pub fn put_write(&mut self, key: &Key, ts: Ts, write: &Write) {
        self.batch.put(ColumnFamily::Write, key.at(ts), write.encode());
    }

    /// Sets the record of `key` at `start_ts` to that transaction's rollback.
    pub fn put_rollback(&mut self, key: &Key, start_ts: Ts, protected: bool) {
        planted!(RollbackForgotten, return);
        planted!(RollbackUnprotected, let protected = false);
        self.put_write(key, start_ts, &Write::rollback(start_ts, protected));
    }

    /// Deletes the record of `key` at `ts`.
    pub fn delete_write(&mut self, key: &Key, ts: Ts) {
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
    pub fn delete_value_of(&mut self, key: &Key, lock: &Lock) {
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
