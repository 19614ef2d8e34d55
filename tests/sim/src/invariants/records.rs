//! Transaction invariants, checked against the stores' responses and their writes to the data engines.
//!
//! 1. Every write of a lock or a record is checked once it is applied on any store ([`TxnInvariants::check_writes`]). Applied
//!    writes are final, so they show which keys each transaction committed and when, and where it was rolled back.
//! 2. Served reads are remembered ([`TxnInvariants::check_read`]): a later commit must not fall below them.
//! 3. Reported transaction outcomes are remembered too ([`TxnInvariants::check_reported_outcome`]).
//! 4. A dropped version must not be visible to any read at or above the safe point ([`TxnInvariants::set_safe_point`]).
//! 5. A new wait must not close a cycle ([`TxnInvariants::check_no_wait_cycle`]), and `max_ts` never decreases while a store runs.
//!
//! What it does not do: it does not check in-memory state, or the clients' history ([`crate::checker::isolation`]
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

pub struct TxnInvariants {
    keys: BTreeMap<Key, KeyHistory>,
    transactions: BTreeMap<Ts, TxnHistory>,
    /// Versions that no read at or above it needs may be gone, and with them the outcomes of older transactions.
    safe_point: Ts,
    /// The life of each store, and what its `max_ts` was.
    max_ts: Vec<(u64, Ts)>,
}

/// What is known of a key.
#[derive(Default)]
struct KeyHistory {
    /// By commit timestamp: the start timestamp and the kind of write.
    commits: BTreeMap<Ts, (Ts, RecordKind)>,
    /// At which timestamps it was read.
    reads: BTreeSet<Ts>,
}

/// What is known of a transaction.
#[derive(Default)]
struct TxnHistory {
    /// Taken from its locks.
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
        let max_ts = vec![(0, Ts::ZERO); stores];
        let keys = BTreeMap::new();
        let transactions = BTreeMap::new();
        TxnInvariants { keys, transactions, safe_point: Ts::ZERO, max_ts }
    }

    /// When a transaction was committed, if it was.
    pub fn commit_ts(&self, start_ts: Ts) -> Option<Ts> {
        self.transactions.get(&start_ts)?.commit_ts
    }

    /// Returns the commit and start timestamps of all puts and deletes that a key has ever had.
    pub fn changes_of(&self, key: &Key) -> Vec<(Ts, Ts)> {
        let commits = self.keys.get(key).into_iter().flat_map(|of_key| &of_key.commits);
        let changes = commits.filter(|(_, (_, kind))| kind.changes_data());
        changes.map(|(ts, (start_ts, _))| (*ts, *start_ts)).collect()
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
                    for lock in Lock::decode_all(value).expect("a store encoded it") {
                        self.check_lock(view, key_of(key), &lock)?;
                    }
                }
                Operation::Put(ColumnFamily::Write, version, value) => {
                    let (key, ts) = split_version(version).expect("a store formed it");
                    let record = RecordRef::decode(value).expect("a store encoded it");
                    self.check_write_record(view, key_of(key), ts, record)?;
                }
                Operation::Delete(ColumnFamily::Write, version) => {
                    let (key, ts) = split_version(version).expect("a store formed it");
                    self.check_dropped_record(&key_of(key), ts)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_lock(
        &mut self,
        view: &dyn View,
        key: Key,
        lock: &Lock,
    ) -> Result<(), InvariantViolation> {
        let reader = MvccReader::new(view);
        if reader.txn_lock(&key, lock.start_ts).expect("memory is read").is_some() {
            let record =
                Mvcc::new(reader).recorded_state(&key, lock.start_ts).expect("memory is read");
            ensure(record == TxnKeyState::Absent, LOCK_IS_OPEN, || {
                format!("{key:?} is locked by {}, which is {record:?} there", lock.start_ts)
            })?;
        }
        if lock.kind != LockKind::Pessimistic {
            let known = self.transactions.entry(lock.start_ts).or_default();
            known.primary = Some(Key::from_user_key(&lock.primary));
            known.is_async_commit |= lock.use_async_commit;
            known.shared.extend(lock.is_shared.then(|| (key.clone(), lock.for_update_ts)));
            let promised = known.min_commit_ts.entry(key).or_default();
            *promised = lock.min_commit_ts.max(*promised);
        }
        Ok(())
    }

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
            self.check_rollback(key.clone(), ts)?;
        }
        let start_ts = record.start_ts;
        ensure(ts > start_ts, COMMIT_AFTER_START, || format!("{start_ts} at {ts} on {key:?}"))?;
        let of_key = self.keys.entry(key.clone()).or_default();
        // Every replica applies the same commit, so only its first appearance is checked in full.
        if let Some((other, _)) = of_key.commits.get(&ts) {
            return ensure(*other == start_ts, ONE_COMMIT, || {
                format!("{key:?} at {ts}: {other} and {start_ts}")
            });
        }
        of_key.commits.insert(ts, (start_ts, record.kind));
        if record.kind.changes_data() {
            let read = of_key.reads.range(ts..).next();
            ensure(read.is_none(), NO_COMMIT_BELOW_READ, || {
                format!("{start_ts} commits {key:?} at {ts}, which was read at {read:?}")
            })?;
        }
        // It may have been dropped since.
        let stands =
            view.get(ColumnFamily::Write, &key.with_ts(ts)).expect("memory is read").is_some();
        if stands && record.kind == RecordKind::Put && record.short_value.is_none() {
            let value =
                view.get(ColumnFamily::Default, &key.with_ts(start_ts)).expect("memory is read");
            ensure(value.is_some(), VALUE_IS_THERE, || format!("{key:?} of {start_ts}"))?;
        }
        self.check_commit(key, start_ts, ts)
    }

    /// Checks a dropped record. A commit may be dropped only if no read at or above the safe point sees it.
    fn check_dropped_record(&self, key: &Key, ts: Ts) -> Result<(), InvariantViolation> {
        // Range deletions remove these key by key, and have a model of their own.
        if deletions::KEYS
            .iter()
            .chain(&deletions::KEYS_INSIDE_RANGE)
            .any(|user| *key == Key::from_user_key(user.as_bytes()))
        {
            return Ok(());
        }
        let Some(of_key) = self.keys.get(key) else { return Ok(()) };
        let Some((_, kind)) = of_key.commits.get(&ts) else { return Ok(()) };
        let mut visible = of_key.commits.range(..=self.safe_point).rev();
        let seen = visible.find(|(_, (_, kind))| kind.changes_data()).map(|(seen, _)| *seen);
        let may_go = match kind {
            RecordKind::Put => seen.is_some_and(|seen| ts < seen),
            _ => ts <= self.safe_point,
        };
        ensure(may_go, GC_KEEPS_VISIBLE_VERSIONS, || {
            format!("{key:?} at {ts}, a {kind:?}; the safe point is {}", self.safe_point)
        })
    }

    fn check_commit(&mut self, key: Key, start_ts: Ts, ts: Ts) -> Result<(), InvariantViolation> {
        let known = self.transactions.entry(start_ts).or_default();
        let commit_ts = *known.commit_ts.get_or_insert(ts);
        ensure(commit_ts == ts, ONE_COMMIT_TS, || {
            format!("{start_ts} at {commit_ts}, and {key:?} at {ts}")
        })?;
        ensure(!known.rolled_back.contains(&key), ONE_OUTCOME, || {
            format!("{start_ts} at {key:?}")
        })?;
        ensure(known.rolled_back.is_empty(), ALL_OR_NOTHING, || {
            format!("{start_ts} commits {key:?}, and is rolled back at {:?}", known.rolled_back)
        })?;
        let is_as_reported = known.reported.is_none_or(|reported| reported == ts);
        ensure(is_as_reported, OUTCOME_IS_FINAL, || {
            format!("{start_ts} commits {key:?} at {ts}; reported was {:?}", known.reported)
        })?;
        let promised = known.min_commit_ts.get(&key).copied().unwrap_or_default();
        ensure(ts >= promised, MIN_COMMIT_TS_RESPECTED, || {
            format!("{start_ts} commits {key:?} at {ts}, not before {promised} was promised")
        })?;
        let primary = known.primary.clone().filter(|_| !known.is_async_commit);
        let is_in_order =
            primary.is_none_or(|primary| primary == key || known.committed.contains(&primary));
        ensure(is_in_order, PRIMARY_FIRST, || format!("{start_ts} commits {key:?}"))?;
        if let Some(seen) = known.shared.get(&key) {
            let mut meanwhile = self.keys[&key].commits.range(seen.next()..ts);
            let written = meanwhile.find(|(_, (_, kind))| kind.changes_data());
            ensure(written.is_none(), SHARED_STAYS, || {
                format!("{key:?} of {start_ts}: {written:?}")
            })?;
        }
        known.committed.insert(key);
        Ok(())
    }

    fn check_rollback(&mut self, key: Key, start_ts: Ts) -> Result<(), InvariantViolation> {
        if start_ts <= self.safe_point {
            // A late request about a transaction whose records may have been collected.
            return Ok(());
        }
        let known = self.transactions.entry(start_ts).or_default();
        ensure(!known.committed.contains(&key), ONE_OUTCOME, || format!("{start_ts} at {key:?}"))?;
        ensure(known.committed.is_empty(), ALL_OR_NOTHING, || {
            format!("{start_ts} is rolled back at {key:?}, and commits {:?}", known.committed)
        })?;
        known.rolled_back.insert(key);
        Ok(())
    }

    /// Checks and records a read. `found` is the commit timestamp of the version that it returned.
    pub fn check_read(
        &mut self,
        key: &Key,
        at: Ts,
        found: Option<Ts>,
    ) -> Result<(), InvariantViolation> {
        if at == Ts::MAX || found == Some(Ts::ZERO) {
            return Ok(());
        }
        let of_key = self.keys.entry(key.clone()).or_default();
        let below = of_key.commits.range(..=at).rev();
        let newest = below.into_iter().find(|(_, (_, kind))| kind.changes_data());
        let expected = newest
            .filter(|(_, (_, kind))| *kind == RecordKind::Put)
            .map(|(commit_ts, _)| *commit_ts);
        ensure(found == expected, READ_SEES_NEWEST, || {
            format!("{key:?} at {at} shows {found:?} and not {expected:?}")
        })?;
        of_key.reads.insert(at);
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
        let known = self.transactions.entry(start_ts).or_default();
        let before = *known.reported.get_or_insert(commit_ts);
        let is_true = before == commit_ts && known.commit_ts.is_none_or(|it| it == commit_ts);
        ensure(is_true, OUTCOME_IS_FINAL, || {
            let recorded = known.commit_ts;
            format!("of {start_ts} {commit_ts} is reported; before {before}, recorded {recorded:?}")
        })
    }

    /// Checks that a store's `max_ts` has not decreased since it started.
    pub fn check_max_ts(
        &mut self,
        store: usize,
        life: u64,
        max_ts: Ts,
    ) -> Result<(), InvariantViolation> {
        let (known, before) = std::mem::replace(&mut self.max_ts[store], (life, max_ts));
        let has_grown = known != life || before <= max_ts;
        ensure(has_grown, MAX_TS_GROWS, || format!("from {before} to {max_ts}"))
    }

    /// Checks that a `new` wait closes no cycle among a store's `check_no_wait_cycle`. Only waits for locks still held count.
    pub fn check_no_wait_cycle(
        holder_of: impl Fn(&Key) -> Option<Ts>,
        new: &LockWait,
        waits: &[LockWait],
    ) -> Result<(), InvariantViolation> {
        let stands = |wait: &&LockWait| holder_of(&wait.key) == Some(wait.holder);
        let waits: Vec<&LockWait> = waits.iter().filter(stands).collect();
        let mut reached = BTreeSet::from([new.holder]);
        let mut next = vec![new.holder];
        while let Some(waiter) = next.pop() {
            for wait in waits.iter().filter(|wait| wait.waiter == waiter) {
                if reached.insert(wait.holder) {
                    next.push(wait.holder);
                }
            }
        }
        let is_cycle = waits.contains(&new) && reached.contains(&new.waiter);
        ensure(!is_cycle, NO_CYCLE, || format!("{new:?} among {waits:?}"))
    }
}

/// Decodes an engine key that has no timestamp.
fn key_of(bytes: &[u8]) -> Key {
    let encoded = region_key(bytes).expect("these families hold data");
    let (user, _) = decode_bytes(encoded).expect("a store encoded it");
    Key::from_user_key(&Bytes::from(user))
}
