//! Transaction invariants, checked against the stores' responses and their writes to the data engines.
//!
//! 1. Every write of a lock or a record is checked once any store has applied it ([`TxnInvariants::check_writes`]).
//!    Applied writes are final, so they show which keys each transaction committed and when, and where it rolled back.
//! 2. Served reads are remembered ([`TxnInvariants::check_read`]): a later commit must not fall below them.
//! 3. Reported transaction outcomes are remembered too ([`TxnInvariants::check_reported_outcome`]).
//! 4. A dropped version must not be visible to any read at or above the safe point ([`TxnInvariants::set_safe_point`]).
//! 5. A new lock wait must not close a cycle ([`TxnInvariants::check_no_wait_cycle`]).
//! 6. `max_ts` never decreases while a store runs ([`TxnInvariants::check_max_ts`]).
//!
//! This module does not check in-memory state, or the clients' history ([`crate::checker::isolation`]
//! does).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_proto::codec::decode_bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::engine::{ColumnFamily, Operation, View};
use skerry_storage::mvcc::key::split_version;
use skerry_storage::mvcc::{
    Key, Lock, LockKind, Mvcc, MvccReader, RecordKind, RecordRef, TxnKeyState,
};

use super::{
    ALL_OR_NOTHING, COMMIT_AFTER_START, GC_KEEPS_VISIBLE_VERSIONS, InvariantViolation,
    LOCK_IS_OPEN, MAX_TS_GROWS, MIN_COMMIT_TS_RESPECTED, NO_COMMIT_BELOW_READ, NO_CYCLE,
    ONE_COMMIT, ONE_COMMIT_TS, ONE_OUTCOME, OUTCOME_IS_FINAL, PRIMARY_FIRST, READ_SEES_NEWEST,
    SHARED_STAYS, VALUE_IS_THERE, ensure,
};
use crate::transactions::server::LockWait;
use crate::transactions::{deletions, hostile};

/// The history of every key and transaction, against which each new write, read and outcome is checked.
pub struct TxnInvariants {
    keys: BTreeMap<Key, KeyHistory>,
    transactions: BTreeMap<Ts, TxnHistory>,
    /// The GC safe point. Versions that only older reads need may be gone, along with older transactions' outcomes.
    safe_point: Ts,
    /// Each store's incarnation and its last observed `max_ts`, by store number.
    max_ts: Vec<(u64, Ts)>,
}

/// The commits and reads of one key.
#[derive(Default)]
struct KeyHistory {
    /// Every commit, by commit timestamp.
    commits: BTreeMap<Ts, Commit>,
    /// The timestamps at which the key was read.
    reads: BTreeSet<Ts>,
}

impl KeyHistory {
    /// Returns the commit timestamp and the kind of the newest put or delete at or below `ts`.
    fn newest_change(&self, ts: Ts) -> Option<(Ts, RecordKind)> {
        let (commit_ts, commit) =
            self.commits.range(..=ts).rfind(|(_, commit)| commit.kind.changes_data())?;
        Some((*commit_ts, commit.kind))
    }
}

/// A transaction's commit of one key.
#[derive(Debug)]
struct Commit {
    start_ts: Ts,
    kind: RecordKind,
}

/// The locks, commits and rollbacks of one transaction.
#[derive(Default)]
struct TxnHistory {
    /// The primary key, as named in the transaction's locks.
    primary: Option<Key>,
    /// Whether it uses async commit, where the primary key need not be committed first.
    is_async_commit: bool,
    commit_ts: Option<Ts>,
    committed: BTreeSet<Key>,
    rolled_back: BTreeSet<Key>,
    /// The `min_commit_ts` of each of its locks.
    min_commit_ts: BTreeMap<Key, Ts>,
    /// Keys on which it has a shared lock, with the `for_update_ts` of each.
    shared: BTreeMap<Key, Ts>,
    /// The outcome that a store has reported: the commit timestamp, or 0 for a rollback.
    reported: Option<Ts>,
}

impl TxnInvariants {
    pub fn new(stores: usize) -> TxnInvariants {
        TxnInvariants {
            keys: BTreeMap::new(),
            transactions: BTreeMap::new(),
            safe_point: Ts::ZERO,
            max_ts: vec![(0, Ts::ZERO); stores],
        }
    }

    /// Returns a transaction's commit timestamp, if any store has applied a commit of it.
    pub fn commit_ts(&self, start_ts: Ts) -> Option<Ts> {
        self.transactions.get(&start_ts)?.commit_ts
    }

    /// Returns the commit and start timestamps of all puts and deletes that a key has ever had.
    pub fn changes_of(&self, key: &Key) -> Vec<(Ts, Ts)> {
        let Some(history) = self.keys.get(key) else { return Vec::new() };
        let changes = history.commits.iter().filter(|(_, commit)| commit.kind.changes_data());
        changes.map(|(commit_ts, commit)| (*commit_ts, commit.start_ts)).collect()
    }

    /// Records a new safe point.
    pub fn set_safe_point(&mut self, safe_point: Ts) {
        self.safe_point = safe_point;
    }

    /// Checks operations that a store has applied, in order. `view` shows the state after them.
    pub fn check_writes(
        &mut self,
        view: &dyn View,
        operations: &[Operation],
    ) -> Result<(), InvariantViolation> {
        for operation in operations {
            match operation {
                // The hostile client breaks every rule at its own keys, under the timestamps of others.
                Operation::Put(ColumnFamily::Lock | ColumnFamily::Write, key, _)
                    if hostile::owns_key(&key_of(key)) => {}
                Operation::Put(ColumnFamily::Lock, key, value) => {
                    for lock in Lock::decode_all(value).expect("stores write valid data") {
                        self.check_lock(view, key_of(key), &lock)?;
                    }
                }
                Operation::Put(ColumnFamily::Write, version, value) => {
                    let (key, ts) = split_version(version).expect("stores write valid keys");
                    let record = RecordRef::decode(value).expect("stores write valid data");
                    self.check_write_record(view, key_of(key), ts, record)?;
                }
                Operation::Delete(ColumnFamily::Write, version) => {
                    let (key, ts) = split_version(version).expect("stores write valid keys");
                    self.check_dropped_record(&key_of(key), ts)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a lock that is still held belongs to a transaction that has not ended at this key, and records the
    /// constraints that the lock puts on the commit.
    fn check_lock(
        &mut self,
        view: &dyn View,
        key: Key,
        lock: &Lock,
    ) -> Result<(), InvariantViolation> {
        let reader = MvccReader::new(view);
        if reader.txn_lock(&key, lock.start_ts).expect("in-memory reads succeed").is_some() {
            let record = Mvcc::new(reader)
                .recorded_state(&key, lock.start_ts)
                .expect("in-memory reads succeed");
            ensure(record == TxnKeyState::Absent, LOCK_IS_OPEN, || {
                format!("{key:?} is locked by {}, which is {record:?} there", lock.start_ts)
            })?;
        }

        if lock.kind != LockKind::Pessimistic {
            let txn = self.transactions.entry(lock.start_ts).or_default();
            txn.primary = Some(Key::from_user_key(&lock.primary));
            txn.is_async_commit |= lock.use_async_commit;
            if lock.is_shared {
                txn.shared.insert(key.clone(), lock.for_update_ts);
            }
            let min_commit_ts = txn.min_commit_ts.entry(key).or_default();
            *min_commit_ts = lock.min_commit_ts.max(*min_commit_ts);
        }
        Ok(())
    }

    /// Checks a commit or rollback record that was written for `key` at `ts`.
    fn check_write_record(
        &mut self,
        view: &dyn View,
        key: Key,
        ts: Ts,
        record: RecordRef<'_>,
    ) -> Result<(), InvariantViolation> {
        if record.kind == RecordKind::Rollback {
            return self.check_rollback(key, record.start_ts);
        }
        if record.overlapped_rollback {
            // This commit also stands for the rollback of the transaction that started at `ts`.
            self.check_rollback(key.clone(), ts)?;
        }

        let start_ts = record.start_ts;
        ensure(ts > start_ts, COMMIT_AFTER_START, || format!("{start_ts} at {ts} on {key:?}"))?;

        let history = self.keys.entry(key.clone()).or_default();
        // Every replica applies the same commit, so only its first appearance is checked in full.
        if let Some(existing) = history.commits.get(&ts) {
            return ensure(existing.start_ts == start_ts, ONE_COMMIT, || {
                format!("{key:?} at {ts}: {} and {start_ts}", existing.start_ts)
            });
        }
        history.commits.insert(ts, Commit { start_ts, kind: record.kind });

        if record.kind.changes_data() {
            let read = history.reads.range(ts..).next();
            ensure(read.is_none(), NO_COMMIT_BELOW_READ, || {
                let read = read.expect("the check has failed");
                format!("transaction {start_ts} commits {key:?} at {ts}, but it was read at {read}")
            })?;
        }

        // A later operation may already have dropped the record, and its value with it.
        let record_exists = view
            .get(ColumnFamily::Write, &key.with_ts(ts))
            .expect("in-memory reads succeed")
            .is_some();
        if record_exists && record.kind == RecordKind::Put && record.short_value.is_none() {
            let value = view
                .get(ColumnFamily::Default, &key.with_ts(start_ts))
                .expect("in-memory reads succeed");
            ensure(value.is_some(), VALUE_IS_THERE, || format!("{key:?} of {start_ts}"))?;
        }

        self.check_commit(key, start_ts, ts)
    }

    /// Checks a dropped record. A commit may be dropped only if no read at or above the safe point sees it.
    fn check_dropped_record(&self, key: &Key, ts: Ts) -> Result<(), InvariantViolation> {
        // Range deletions remove these keys one by one, and are checked against a model of their own.
        let mut deletable_keys = deletions::KEYS.iter().chain(&deletions::KEYS_INSIDE_RANGE);
        if deletable_keys.any(|user_key| *key == Key::from_user_key(user_key.as_bytes())) {
            return Ok(());
        }

        let Some(history) = self.keys.get(key) else { return Ok(()) };
        let Some(Commit { kind, .. }) = history.commits.get(&ts) else { return Ok(()) };
        let visible_change = history.newest_change(self.safe_point);
        let is_garbage = match kind {
            RecordKind::Put => visible_change.is_some_and(|(visible_ts, _)| ts < visible_ts),
            _ => ts <= self.safe_point,
        };
        ensure(is_garbage, GC_KEEPS_VISIBLE_VERSIONS, || {
            format!("{key:?} at {ts}, a {kind:?}; the safe point is {}", self.safe_point)
        })
    }

    /// Checks the commit of `key` at `ts` against the rest of its transaction's history, and records it.
    fn check_commit(&mut self, key: Key, start_ts: Ts, ts: Ts) -> Result<(), InvariantViolation> {
        let txn = self.transactions.entry(start_ts).or_default();
        let commit_ts = *txn.commit_ts.get_or_insert(ts);
        ensure(commit_ts == ts, ONE_COMMIT_TS, || {
            format!("{start_ts} at {commit_ts}, and {key:?} at {ts}")
        })?;

        ensure(!txn.rolled_back.contains(&key), ONE_OUTCOME, || format!("{start_ts} at {key:?}"))?;
        ensure(txn.rolled_back.is_empty(), ALL_OR_NOTHING, || {
            format!("{start_ts} commits {key:?}, and is rolled back at {:?}", txn.rolled_back)
        })?;

        let is_as_reported = txn.reported.is_none_or(|reported| reported == ts);
        ensure(is_as_reported, OUTCOME_IS_FINAL, || {
            format!("{start_ts} commits {key:?} at {ts}, but {:?} was reported", txn.reported)
        })?;

        let min_commit_ts = txn.min_commit_ts.get(&key).copied().unwrap_or_default();
        ensure(ts >= min_commit_ts, MIN_COMMIT_TS_RESPECTED, || {
            format!("{start_ts} commits {key:?} at {ts}, below its min_commit_ts {min_commit_ts}")
        })?;

        let primary = txn.primary.clone().filter(|_| !txn.is_async_commit);
        let is_in_order =
            primary.is_none_or(|primary| primary == key || txn.committed.contains(&primary));
        ensure(is_in_order, PRIMARY_FIRST, || format!("{start_ts} commits {key:?}"))?;

        if let Some(for_update_ts) = txn.shared.get(&key) {
            let mut commits_while_locked = self.keys[&key].commits.range(for_update_ts.next()..ts);
            let conflict = commits_while_locked.find(|(_, commit)| commit.kind.changes_data());
            ensure(conflict.is_none(), SHARED_STAYS, || {
                format!("{key:?} of {start_ts}: {conflict:?}")
            })?;
        }

        txn.committed.insert(key);
        Ok(())
    }

    /// Checks that a transaction that is rolled back at `key` has committed no key, and records the rollback.
    fn check_rollback(&mut self, key: Key, start_ts: Ts) -> Result<(), InvariantViolation> {
        if start_ts <= self.safe_point {
            // A late request about a transaction whose records may have been collected.
            return Ok(());
        }

        let txn = self.transactions.entry(start_ts).or_default();
        ensure(!txn.committed.contains(&key), ONE_OUTCOME, || format!("{start_ts} at {key:?}"))?;
        ensure(txn.committed.is_empty(), ALL_OR_NOTHING, || {
            format!("{start_ts} is rolled back at {key:?}, and commits {:?}", txn.committed)
        })?;
        txn.rolled_back.insert(key);
        Ok(())
    }

    /// Checks and records a read. `version` is the commit timestamp of the value that it returned, if any.
    pub fn check_read(
        &mut self,
        key: &Key,
        read_ts: Ts,
        version: Option<Ts>,
    ) -> Result<(), InvariantViolation> {
        if read_ts == Ts::MAX || version == Some(Ts::ZERO) {
            return Ok(());
        }

        let history = self.keys.entry(key.clone()).or_default();
        let expected = match history.newest_change(read_ts) {
            Some((commit_ts, RecordKind::Put)) => Some(commit_ts),
            _ => None,
        };
        ensure(version == expected, READ_SEES_NEWEST, || {
            format!("a read of {key:?} at {read_ts} returned {version:?}, expected {expected:?}")
        })?;

        history.reads.insert(read_ts);
        Ok(())
    }

    /// Checks and records a transaction's reported outcome. A `commit_ts` of 0 means rolled back.
    pub fn check_reported_outcome(
        &mut self,
        start_ts: Ts,
        commit_ts: Ts,
    ) -> Result<(), InvariantViolation> {
        if start_ts <= self.safe_point {
            return Ok(());
        }

        let txn = self.transactions.entry(start_ts).or_default();
        let before = *txn.reported.get_or_insert(commit_ts);
        let is_consistent = before == commit_ts && txn.commit_ts.is_none_or(|ts| ts == commit_ts);
        ensure(is_consistent, OUTCOME_IS_FINAL, || {
            let recorded = txn.commit_ts;
            format!("{start_ts}: reported {commit_ts}, earlier {before}, stored {recorded:?}")
        })
    }

    /// Starts tracking a store that has joined the cluster.
    pub fn add_store(&mut self) {
        self.max_ts.push((0, Ts::ZERO));
    }

    /// Checks that a store's `max_ts` has not decreased since it started.
    pub fn check_max_ts(
        &mut self,
        store: usize,
        incarnation: u64,
        max_ts: Ts,
    ) -> Result<(), InvariantViolation> {
        let (last_incarnation, before) =
            std::mem::replace(&mut self.max_ts[store], (incarnation, max_ts));
        let is_monotonic = last_incarnation != incarnation || before <= max_ts;
        ensure(is_monotonic, MAX_TS_GROWS, || format!("from {before} to {max_ts}"))
    }

    /// Checks that `new_wait` closes no cycle among a store's `waits`. Only waits for locks that are still held count.
    pub fn check_no_wait_cycle(
        holder_of: impl Fn(&Key) -> Option<Ts>,
        new_wait: &LockWait,
        waits: &[LockWait],
    ) -> Result<(), InvariantViolation> {
        let is_lock_held = |wait: &&LockWait| holder_of(&wait.key) == Some(wait.holder);
        let waits: Vec<&LockWait> = waits.iter().filter(is_lock_held).collect();

        let mut reached = BTreeSet::from([new_wait.holder]);
        let mut to_visit = vec![new_wait.holder];
        while let Some(waiter) = to_visit.pop() {
            for wait in waits.iter().filter(|wait| wait.waiter == waiter) {
                if reached.insert(wait.holder) {
                    to_visit.push(wait.holder);
                }
            }
        }

        let is_cycle = waits.contains(&new_wait) && reached.contains(&new_wait.waiter);
        ensure(!is_cycle, NO_CYCLE, || format!("{new_wait:?} among {waits:?}"))
    }
}

/// Decodes an engine key that has no timestamp.
fn key_of(bytes: &[u8]) -> Key {
    let encoded = region_key(bytes).expect("these families hold data");
    let (user_key, _) = decode_bytes(encoded).expect("stores write valid data");
    Key::from_user_key(&Bytes::from(user_key))
}
