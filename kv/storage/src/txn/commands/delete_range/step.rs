//! Computes the writes of a range deletion, so that it changes the outcome of no transaction.
//!
//! The locks and records of a key also decide what happens to *other* keys. The commit record of a primary key commits
//! all secondary locks, an async commit needs every one of its locks, and a rollback record stops a delayed prewrite.
//! Those other keys may be on any store, and nothing here names them. So a deletion removes only the data:
//!
//! | in the range | becomes |
//! | --- | --- |
//! | a long value | nothing |
//! | a record that garbage collection has passed | nothing: all locks of its transaction are resolved |
//! | a newer put or delete | a commit that changed nothing ([`RecordKind::Lock`]) |
//! | the lock of a put or delete | a lock that will change nothing; but see [`DeletionStep::rewrites_locks`] |
//! | any other record or lock | unchanged |
//!
//! Reads skip what is left, and garbage collection removes it. These writes may not fit into one log entry, so the
//! range is deleted in [`DeletionStep`]s, in key order. A repeated deletion rewrites nothing.
//!
//! **Invariant.** A step changes the state of no transaction above the safe point, at any key. Checked by
//! `steps_of_any_size_remove_the_data_and_keep_the_outcomes` and `backup_seeds_hold`.

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View, WriteBatch};

use crate::mvcc::key::split_version;
use crate::mvcc::{Key, Lock, LockKind, RecordKind, RecordRef};
use crate::planted::planted_bug;
use crate::txn::Result;

/// A step ends after the key at which it has read this many locks or records, because it blocks writes to the range.
const SCANNED_MAX: usize = 1 << 18;

/// One atomic write of a range deletion.
pub struct DeletionStep {
    pub batch: WriteBatch,
    /// The data keys whose versions the step removes.
    pub range: KeyRange,
    /// Whether those keys are gone afterwards. Otherwise the step removes only old versions of the last one.
    pub deletes_keys: bool,
    /// Whether the step strips the data from a prewritten lock. Watches and backups would miss that write, so a store
    /// that can resolve locks does that instead, and computes the step again.
    pub rewrites_locks: bool,
    /// The key at which the next step starts, unless this is the last.
    pub next: Option<Key>,
}

/// Computes steps from a view that was taken under the latches of the range.
pub struct DeletionPlanner<'a> {
    pub view: &'a dyn View,
    /// No lock in the cluster needs a record at or below this timestamp ([`crate::txn::SafePoints::gc_safe_point`]).
    pub gc_safe_point: Ts,
    /// The size at which a step ends. Its last key and its locks can each add as much again.
    pub bytes_max: usize,
}

/// Where a scan of records has ended.
enum ScanEnd {
    /// At the end of the range.
    Complete,
    /// Just before this key, because the step is full.
    Before(Key),
    /// At a version of a key that has too many for one step. A newer put or delete hides that version.
    Within(Key, Ts),
}

impl DeletionPlanner<'_> {
    /// Returns the first step for `range`, which starts at the key `first`.
    pub fn plan_step(&self, first: &Key, mut range: KeyRange) -> Result<DeletionStep> {
        // Too many locks or too many records can each end the step early.
        let mut locks = Vec::new();
        let mut next = self.scan_locks(&range, &mut locks)?;
        if let Some(key) = &next {
            range.end = key.to_bytes();
        }

        let mut batch = WriteBatch::new();
        match self.scan_records(&range, &mut batch)? {
            ScanEnd::Complete => {}
            ScanEnd::Before(key) => {
                range.end = key.to_bytes();
                next = Some(key);
            }
            ScanEnd::Within(key, ts) => {
                // Discard the batch. This step only shrinks the key's history, and the next one starts over.
                let successor = Key::from_user_key(&[&key.user_key()?[..], &[0]].concat());
                range.end = range.end.min(successor.to_bytes());
                let batch = self.remove_oldest_versions(&key, ts)?;
                return Ok(DeletionStep {
                    batch,
                    range,
                    deletes_keys: false,
                    rewrites_locks: false,
                    next: Some(first.clone()),
                });
            }
        }

        // The scan of records may have shortened the range.
        locks.retain(|(key, _)| range.contains(key));
        let rewrites_locks = !locks.is_empty();
        planted_bug!(DeletionDropsLocks, let rewrites_locks = false);
        for (key, lock) in locks {
            batch.put(ColumnFamily::Lock, key, lock);
        }
        planted_bug!(DeletionDropsLocks, batch.delete_range(ColumnFamily::Lock, range.clone()));

        // Last, because watches recognize the deletion by this operation and the timestamp that follows it.
        batch.delete_range(ColumnFamily::Default, range.clone());
        Ok(DeletionStep { batch, range, deletes_keys: true, rewrites_locks, next })
    }

    /// Adds the locks to rewrite to `rewritten`, as keys and new values. Returns the first unread key if it stops
    /// early.
    fn scan_locks(
        &self,
        range: &KeyRange,
        rewritten: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<Option<Key>> {
        let mut cursor = self.view.cursor(ColumnFamily::Lock, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        let mut scanned = 0;
        let mut bytes = 0;
        while is_valid && scanned < SCANNED_MAX && bytes < self.bytes_max {
            // A lock that changes data is never shared, so it is the whole entry.
            let holders = Lock::decode_all(cursor.value())?;
            if let Some(lock) = holders.into_iter().find(Lock::changes_data) {
                let lock = Lock { kind: LockKind::Lock, short_value: None, ..lock }.encode();
                bytes += cursor.key().len() + lock.len();
                rewritten.push((Bytes::copy_from_slice(cursor.key()), lock));
            }
            scanned += 1;
            is_valid = cursor.next()?;
        }
        Ok(is_valid.then(|| Key::from_encoded(cursor.key())))
    }

    /// Adds the deletions and rewrites of the records in `range` to `batch`, key by key, until the step is full.
    fn scan_records(&self, range: &KeyRange, batch: &mut WriteBatch) -> Result<ScanEnd> {
        let mut cursor = self.view.uncached_cursor(ColumnFamily::Write, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        let mut scanned = 0;
        let mut current_key = Vec::new();
        let mut has_newer_change = false;
        // The first of the consecutive records that are not needed. One operation deletes them all.
        let mut unneeded_from = None;

        while is_valid {
            let (key, ts) = split_version(cursor.key())?;
            if key != current_key {
                if scanned >= SCANNED_MAX || batch.byte_size() >= self.bytes_max {
                    delete_records(batch, unneeded_from, key);
                    return Ok(ScanEnd::Before(Key::from_encoded(key)));
                }
                key.clone_into(&mut current_key);
                has_newer_change = false;
            }

            if self.is_needed(ts) {
                delete_records(batch, unneeded_from.take(), cursor.key());
                let record = RecordRef::decode(cursor.value())?;
                if record.kind.changes_data() {
                    // The last key may add `bytes_max` to an almost full step. Beyond that, it needs its own steps.
                    if has_newer_change && batch.byte_size() >= 2 * self.bytes_max {
                        return Ok(ScanEnd::Within(Key::from_encoded(key), ts));
                    }
                    put_without_data(batch, cursor.key(), record);
                    has_newer_change = true;
                }
            } else if unneeded_from.is_none() {
                unneeded_from = Some(Bytes::copy_from_slice(cursor.key()));
            }
            scanned += 1;
            is_valid = cursor.next()?;
        }

        delete_records(batch, unneeded_from, &range.end);
        Ok(ScanEnd::Complete)
    }

    /// Removes the data of versions up to `ts_max`. The oldest go first, so that no read finds an outdated value.
    fn remove_oldest_versions(&self, key: &Key, ts_max: Ts) -> Result<WriteBatch> {
        let versions = KeyRange { start: key.with_ts(ts_max), end: key.versions_end() };
        let mut cursor = self.view.cursor(ColumnFamily::Write, &versions)?;
        let mut is_valid = cursor.seek_to_last()?;
        let mut batch = WriteBatch::new();
        while is_valid && batch.byte_size() < self.bytes_max {
            let record = RecordRef::decode(cursor.value())?;
            if record.kind == RecordKind::Put && record.short_value.is_none() {
                batch.delete(ColumnFamily::Default, key.with_ts(record.start_ts));
            }
            if record.kind.changes_data() {
                put_without_data(&mut batch, cursor.key(), record);
            }
            is_valid = cursor.previous()?;
        }
        Ok(batch)
    }

    /// Whether a lock or a delayed request may still depend on a record at `ts`.
    fn is_needed(&self, ts: Ts) -> bool {
        planted_bug!(DeletionDropsOutcomes, return false);
        ts > self.gc_safe_point
    }
}

/// Replaces the record of a put or delete by one that only proves the commit.
fn put_without_data(batch: &mut WriteBatch, version: &[u8], record: RecordRef<'_>) {
    let outcome = RecordRef { kind: RecordKind::Lock, short_value: None, ..record };
    batch.put(ColumnFamily::Write, Bytes::copy_from_slice(version), outcome.to_owned().encode());
}

/// Deletes the run of unneeded records from `start` up to `end`, if there is such a run.
fn delete_records(batch: &mut WriteBatch, start: Option<Bytes>, end: &[u8]) {
    if let Some(start) = start {
        batch.delete_range(ColumnFamily::Write, KeyRange::new(start, Bytes::copy_from_slice(end)));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::engine::{Durability, Engine};

    use super::*;
    use crate::mvcc::{Mvcc, MvccReader, RollbackRetention, TxnKeyState};
    use crate::storage::replicated::is_deletion_step;
    use crate::txn::encode_range;

    const KEYS: [&[u8]; 5] = [b"a", b"b", b"b\0", b"c", b"d"];
    /// The start timestamp of the transaction that still has its locks.
    const RUNNING: u64 = 1_000;

    fn run<T>(engine: &MemoryEngine, work: impl FnOnce(&mut Mvcc<'_>) -> Result<T>) -> T {
        let view = engine.view();
        let mut mvcc = Mvcc::new(MvccReader::new(&*view));
        let result = work(&mut mvcc).unwrap();
        engine.write(mvcc.finish().unwrap().0, Durability::Buffered).unwrap();
        result
    }

    fn prewrite(engine: &MemoryEngine, key: &Key, start_ts: Ts) {
        let lock = Lock::new(LockKind::Put, "a".into(), start_ts, 0);
        let length = if start_ts.get().is_multiple_of(4) { 300 } else { 1 };
        run(engine, |mvcc| mvcc.lock(key, lock, Some(vec![0; length].into())));
    }

    proptest! {
        #[test]
        fn steps_of_any_size_remove_the_data_and_keep_the_outcomes(
            history in vec((0..KEYS.len(), prop::bool::weighted(0.8)), 0..60),
            collectable in 0..80_u64,
            bytes_max in 1..400_usize,
        ) {
            let engine = MemoryEngine::new();
            let keys = KEYS.map(Key::from_user_key);
            let mut outcomes = Vec::new();
            for (number, (index, commits)) in (1_u64..).zip(history) {
                let key = &keys[index];
                let start_ts = Ts::from(2 * number);
                prewrite(&engine, key, start_ts);
                if commits {
                    run(&engine, |mvcc| mvcc.commit(key, start_ts, start_ts.next()));
                } else {
                    run(&engine, |mvcc| mvcc.roll_back(key, start_ts, RollbackRetention::Protected));
                }
                outcomes.push((key, start_ts, run(&engine, |mvcc| mvcc.state(key, start_ts))));
            }
            for key in &keys {
                prewrite(&engine, key, RUNNING.into());
            }
            let newest = |key: &Key| run(&engine, |mvcc| mvcc.get(key, (RUNNING - 1).into()));
            let before = keys.each_ref().map(newest);

            let whole = encode_range(b"b", b"d");
            let mut next = Some(Key::from_user_key(b"b"));
            while let Some(first) = next {
                let view = engine.view();
                let planner = DeletionPlanner { view: &*view, gc_safe_point: collectable.into(), bytes_max };
                let step = planner.plan_step(&first, KeyRange::new(first.to_bytes(), whole.end.clone())).unwrap();
                prop_assert!(is_deletion_step(&step.batch));
                prop_assert!(step.batch.byte_size() < 3 * bytes_max + 300);
                engine.write(step.batch, Durability::Buffered).unwrap();
                next = step.next;

                let done = KeyRange::new(whole.start.clone(), next.as_ref().map_or(whole.end.clone(), Key::to_bytes));
                for (key, before) in keys.iter().zip(&before) {
                    prop_assert_eq!(newest(key), before.clone().filter(|_| !done.contains(key.as_bytes())));
                }
            }

            for (key, start_ts, outcome) in outcomes {
                let state = run(&engine, |mvcc| mvcc.state(key, start_ts));
                if start_ts.get() > collectable || !whole.contains(key.as_bytes()) {
                    prop_assert_eq!(state, outcome);
                } else if start_ts.get() < collectable {
                    prop_assert_eq!(state, TxnKeyState::Absent);
                }
            }
            for key in &keys {
                run(&engine, |mvcc| mvcc.commit(key, RUNNING.into(), (RUNNING + 1).into()));
                let found = run(&engine, |mvcc| mvcc.get(key, Ts::MAX));
                prop_assert_eq!(found.is_none(), whole.contains(key.as_bytes()));
            }
        }
    }
}
