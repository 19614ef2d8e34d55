//! A command's changes to locks, records and values, as one engine batch. They go into three column families:
//!
//! | family | indexed by | holds |
//! | --- | --- | --- |
//! | `lock` | key | a [`Lock`]: start timestamp, primary key, put or delete, a short value |
//! | `write` | key, commit timestamp | a [`WriteRecord`]: start timestamp, put, delete or rollback, a short value |
//! | `default` | key, start timestamp | a value that is too long for its lock and record |
//!
//! The shared locks of a key are one entry, so changes to them are merged with the stored entry at the end.
//!
//! **Invariant.** A long value is stored and removed in the same batch as the lock or record that refers to it.
//! Checked by `transactions_match_the_golden_scripts` and `transactional_seeds_hold`.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::{Key, Lock, MvccReader, WriteRecord};
use crate::error::Result;
use crate::planted::planted_bug;

/// The longest value that is stored inline in its lock and record. Longer ones would slow down scans over records, and
/// this length fits in a byte.
pub const SHORT_VALUE_BYTES_MAX: usize = 255;

/// A lock that a command removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleasedLock {
    pub key: Key,
    /// When its transaction committed; 0 if it did not.
    pub commit_ts: Ts,
}

/// Collects changes, which are applied atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    batch: WriteBatch,
    /// The locks that the batch removes. Other transactions may be waiting for them.
    released: Vec<ReleasedLock>,
    /// The shared locks that were put, or deleted (`None`), by transaction. Each entry is written once, at the end:
    /// rewriting it for every holder that leaves could exceed the size of a log entry.
    shared_locks: BTreeMap<Key, BTreeMap<Ts, Option<Lock>>>,
}

impl Changes {
    pub fn new() -> Changes {
        Changes::default()
    }

    /// Returns the batch. Panics if a shared lock was changed: such changes need [`Changes::finish`].
    pub fn into_batch(self) -> WriteBatch {
        assert!(self.shared_locks.is_empty(), "shared locks must be merged with the stored ones");
        self.batch
    }

    /// Returns the batch and the locks that it removes. `reader` supplies the other holders of shared locks.
    pub(super) fn finish(
        mut self,
        reader: &MvccReader<'_>,
    ) -> Result<(WriteBatch, Vec<ReleasedLock>)> {
        for (key, mut locks_by_txn) in self.shared_locks {
            // Holders that the command has not touched keep their stored locks.
            for lock in reader.locks(&key)? {
                locks_by_txn.entry(lock.start_ts).or_insert(Some(lock));
            }

            let holders: Vec<Lock> = locks_by_txn.into_values().flatten().collect();
            match holders.split_first() {
                Some((first, others)) => {
                    let entry = first.encode_with_holders(others);
                    self.batch.put(ColumnFamily::Lock, key.to_bytes(), entry);
                }
                None => self.batch.delete(ColumnFamily::Lock, key.to_bytes()),
            }
        }

        Ok((self.batch, self.released))
    }

    /// The total size of the keys and values.
    pub fn byte_size(&self) -> usize {
        self.batch.byte_size()
    }

    /// Sets or replaces one transaction's lock on `key`.
    pub fn put_lock(&mut self, key: &Key, lock: &Lock) {
        if lock.is_shared {
            let locks_by_txn = self.shared_locks.entry(key.clone()).or_default();
            locks_by_txn.insert(lock.start_ts, Some(lock.clone()));
        } else {
            self.batch.put(ColumnFamily::Lock, key.to_bytes(), lock.encode());
        }
    }

    /// Deletes one transaction's lock on `key`.
    pub fn delete_lock(&mut self, key: &Key, lock: &Lock) {
        self.delete_committed_lock(key, lock, Ts::ZERO);
    }

    /// Like [`Changes::delete_lock`], for a transaction that has committed the key at `commit_ts`.
    pub fn delete_committed_lock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) {
        let Lock { start_ts, is_shared, .. } = *lock;
        planted_bug!(SharersForgotten, let is_shared = false);

        self.released.push(ReleasedLock { key: key.clone(), commit_ts });
        if is_shared {
            self.shared_locks.entry(key.clone()).or_default().insert(start_ts, None);
        } else {
            self.batch.delete(ColumnFamily::Lock, key.to_bytes());
        }
    }

    /// Sets the record of `key` at `ts`.
    pub fn put_record(&mut self, key: &Key, ts: Ts, record: &WriteRecord) {
        planted_bug!(RollbackForgotten if record.kind == super::RecordKind::Rollback, return);
        planted_bug!(RollbackUnprotected if record.protected, let record = &WriteRecord::rollback(ts, false));
        self.batch.put(ColumnFamily::Write, key.with_ts(ts), record.encode());
    }

    /// Deletes the record of `key` at `ts`.
    pub fn delete_record(&mut self, key: &Key, ts: Ts) {
        self.batch.delete(ColumnFamily::Write, key.with_ts(ts));
    }

    /// Returns a short `value`, for the caller to inline in a lock or record. Stores a long one at `start_ts` and
    /// returns `None`.
    pub fn inline_or_put_value(&mut self, key: &Key, start_ts: Ts, value: Bytes) -> Option<Bytes> {
        if value.len() <= SHORT_VALUE_BYTES_MAX {
            return Some(value);
        }
        self.put_value(key, start_ts, value);
        None
    }

    /// Stores a long value.
    pub fn put_value(&mut self, key: &Key, start_ts: Ts, value: Bytes) {
        self.batch.put(ColumnFamily::Default, key.with_ts(start_ts), value);
    }

    /// Deletes a long value.
    pub fn delete_value(&mut self, key: &Key, start_ts: Ts) {
        self.batch.delete(ColumnFamily::Default, key.with_ts(start_ts));
    }
}
