//! Multi-version concurrency control (MVCC): how a transaction reads, locks, commits and rolls back one key.
//!
//! Transactions follow Percolator and get snapshot isolation: each reads the data as it was when it began, and of two
//! that overlap in time and write the same key, at most one commits. Their keys may lie on different stores, so no
//! store knows which transactions are running. Everything is decided key by key, from what is stored at that key.
//!
//! # Versions
//!
//! The cluster's scheduler issues increasing timestamps. A transaction is identified by its *start timestamp*: T8 is
//! the one that started at 8. It writes in two phases:
//!
//! 1. *Prewrite* puts a [`Lock`] on every key. It holds a put, a delete, or no change at all.
//! 2. *Commit* takes a *commit timestamp*, and replaces each lock with a *record* ([`Record`]) at that timestamp.
//!
//! So a key has a history of records, and at most one lock. A short value is stored inside its lock and record. A long
//! one is stored once, under the key and the start timestamp.
//!
//! Below, three transactions have committed, T35 was rolled back, T40 has only prewritten, and T43 has reserved a key.
//! Tests build this history, and replay all the tables of this header.
//!
//! | key | record at 10 | record at 20 | record at 30 | record at 35 | lock         |
//! | --- | ------------ | ------------ | ------------ | ------------ | ------------ |
//! | a   | T8 put a1    |              | T25 put a2   |              |              |
//! | b   | T8 put b1    | T15 delete   |              |              |              |
//! | c   |              | T15 put c1   |              |              | T40 put c2   |
//! | d   |              | T15 put d1   |              | T35 rollback |              |
//! | e   |              |              |              |              | T43 reserved |
//!
//! # Reading
//!
//! [`Mvcc::get`] returns the newest put or delete at or below the read's timestamp, unless a lock could still commit
//! there:
//!
//! | read at | a  | b  | c      | d  | why                                                         |
//! | ------- | -- | -- | ------ | -- | ----------------------------------------------------------- |
//! | 9       | -  | -  | -      | -  | T8 had started, but only the commit timestamp counts        |
//! | 10      | a1 | b1 | -      | -  | both writes of T8 appear at once                            |
//! | 27      | a1 | -  | c1     | d1 | the delete hides b1; a2 was committed later                 |
//! | 36      | a2 | -  | c1     | d1 | the rollback is skipped; T40 cannot commit before its start |
//! | 45      | a2 | -  | locked | d1 | T40 may commit at 42 or at 50, so c could be c2 or c1       |
//!
//! A lock can promise not to commit below some timestamp, its `min_commit_ts`. Instead of waiting, the reader at 45 may
//! ask the store to raise that of T40 to 46. The [`rules`] of a read add what its client knows of such locks.
//!
//! # Locking
//!
//! The rule is in [`Mvcc::check_lock`]: a transaction may lock a key that is free, and whose newest record it has
//! seen. An *optimistic* transaction has seen the data as of its start, and is checked when it prewrites. A
//! *pessimistic* one is checked earlier, when it *reserves* the key: it takes a lock without a value, and reads the key
//! as of that moment, its `for_update_ts`. Its prewrite then replaces the reservation. (For a key that it has not
//! reserved, or no longer has, [`crate::txn::prewrite`] makes a check of its own.)
//!
//! | locking               | result      | why                                                       |
//! | --------------------- | ----------- | --------------------------------------------------------- |
//! | T27 prewrites b       | succeeds    | the newest record, at 20, is one that T27 has seen        |
//! | T27 prewrites a       | conflict    | T27 saw a1, and would overwrite a2 without having seen it |
//! | T27 reserves a, at 28 | conflict    | the same; it may try again at a later timestamp           |
//! | T27 reserves a, at 31 | succeeds    | it has now seen a2                                        |
//! | T45 prewrites c       | locked      | T40 must end first                                        |
//! | T35 prewrites d       | rolled back | the request was delayed, and must not revive T35          |
//!
//! Transactions that will not change a key can share its lock, which then lists them all as its *holders*. Each one
//! treats that lock as its own, and [`Changes::unlock`] removes only that holder.
//!
//! # Committing and rolling back
//!
//! At each key a transaction is in one of five [`State`]s. Requests arrive late or twice, so [`Mvcc::commit`] and
//! [`Mvcc::roll_back`] are defined for all of them:
//!
//! | ending   | its state  | after a commit at 50 | after a rollback |
//! | -------- | ---------- | -------------------- | ---------------- |
//! | T45 on a | Absent     | rejected             | RolledBack       |
//! | T43 on e | Reserved   | Absent               | RolledBack       |
//! | T40 on c | Prewritten | Committed            | RolledBack       |
//! | T25 on a | Committed  | Committed            | rejected         |
//! | T35 on d | RolledBack | rejected             | RolledBack       |
//!
//! This makes a whole transaction atomic, even if its client dies. All its locks name the same *primary key*, which is
//! committed first. A client that meets an expired lock rolls back that primary key. Only one of the two can succeed,
//! and the other keys are then ended the same way.
//!
//! # Rollback records
//!
//! A rollback is recorded at its transaction's start timestamp, so that a delayed request finds it. Such records would
//! pile up on a contended key, so each replaces the one just before it, unless that is *protected* ([`Retention`]). A
//! delayed prewrite then conflicts with the newer rollback. A delayed reservation may succeed, but cannot lead to a
//! commit: either the transaction's own client has given up, or another has protected its rollback at the primary key.
//!
//! Commit timestamps normally come from the scheduler too, so no two records need the same place. *Async commit* saves
//! that round trip: the stores choose the timestamp, and it may equal the start of another transaction. The commit and
//! that transaction's rollback then share one record.
//!
//! | step on one key  | record at 10 | record at 20      | record at 30 | why                             |
//! | ---------------- | ------------ | ----------------- | ------------ | ------------------------------- |
//! | roll back T10    | rollback     |                   |              |                                 |
//! | roll back T20    |              | rollback          |              | it replaces that of T10         |
//! | protect T20      |              | protected         |              |                                 |
//! | roll back T30    |              | protected         | rollback     | a protected one stays           |
//! | commit T15 at 20 |              | T15 put, rollback | rollback     | T20 must stay rolled back       |
//!
//! # Invariants
//!
//! A request that would break one is rejected; the code names them by number.
//!
//! 1. A transaction never replaces the lock of another.
//! 2. A commit timestamp is above the start timestamp, and not below the lock's `min_commit_ts`.
//! 3. No update is lost: a transaction cannot lock a key that has a newer record than it has seen.
//! 4. A transaction that has a record at a key gets no lock and no other record there.
//!
//! Nothing here waits or writes to the disk. [`crate::txn::executor`] runs one command per key at a time, and has its
//! changes replicated as one atomic batch.

pub mod changes;
pub mod cursor;
pub mod error;
pub mod fields;
pub mod key;
pub mod lock;
pub mod reader;
pub mod record;
pub mod rules;
pub mod scan;
pub mod shared;

use bytes::Bytes;
use skerry_proto::types::Ts;

pub use self::changes::{Changes, Released, SHORT_VALUE_BYTES_MAX};
pub use self::cursor::Statistics;
use self::error::{Error, Result};
pub use self::key::Key;
pub use self::lock::{Lock, LockKind};
pub use self::reader::{Holder, Reader};
pub use self::record::{Record, RecordKind, RecordRef};
pub use self::rules::{Isolation, LockCheck, ReadRules};
pub use self::scan::{ForwardScan, Found, ReverseScan};

/// Runs the operations of one command.
pub struct Mvcc<'view> {
    /// Fetches locks and records as they were before the command.
    pub reader: Reader<'view>,
    /// Collects the command's writes. They are discarded if it fails.
    pub changes: Changes,
}

/// How far a transaction has come at one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It has neither a lock nor a record there.
    Absent,
    Reserved(Box<Lock>),
    Prewritten(Box<Lock>),
    /// With its commit timestamp.
    Committed(Ts),
    RolledBack,
}

/// How long a rollback record stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Until the next rollback of its key.
    Replaceable,
    /// Until garbage collection. For a client that will end the transaction's other keys by this outcome.
    Protected,
}

/// A value as a read sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    pub value: Bytes,
    pub commit_ts: Ts,
}

impl Lock {
    /// Whether its commit changes what reads see.
    pub fn changes_data(&self) -> bool {
        matches!(self.kind, LockKind::Put | LockKind::Delete)
    }

    /// Whether this lock's transaction could still commit a change at or below `ts`. Invariant 2 bounds that commit.
    pub fn blocks_read_at(&self, ts: Ts) -> bool {
        self.changes_data() && self.start_ts <= ts && self.min_commit_ts <= ts
    }

    /// Whether every transaction that holds `present` holds this lock too.
    fn may_replace(&self, present: &Lock) -> bool {
        present.holders().all(|start_ts| self.holders().any(|holder| holder == start_ts))
    }
}

impl<'view> Mvcc<'view> {
    pub fn new(reader: Reader<'view>) -> Mvcc<'view> {
        Mvcc { reader, changes: Changes::new() }
    }

    /// Returns the value of `key` at `ts`, or `None` if it had none.
    pub fn get(&mut self, key: &Key, ts: Ts) -> Result<Option<Version>> {
        // Past such a lock, a second read at `ts` might return another value.
        if let Some(lock) = self.reader.load_lock(key)?
            && lock.blocks_read_at(ts)
        {
            return Err(Error::locked(key, &lock));
        }
        self.committed_version(key, ts)
    }

    fn committed_version(&mut self, key: &Key, ts: Ts) -> Result<Option<Version>> {
        // The newest put or delete at or below `ts` decides.
        match self.reader.newest_change(key, ts)? {
            Some((commit_ts, record)) if record.kind == RecordKind::Put => {
                Ok(Some(Version { value: self.reader.load_value(key, record)?, commit_ts }))
            }
            _ => Ok(None),
        }
    }

    /// Returns the state of transaction `start_ts` at `key`.
    pub fn state(&mut self, key: &Key, start_ts: Ts) -> Result<State> {
        Ok(match self.reader.lock_of(key, start_ts)? {
            Some(lock) if lock.kind == LockKind::Pessimistic => State::Reserved(Box::new(lock)),
            Some(lock) => State::Prewritten(Box::new(lock)),
            None => self.recorded_state(key, start_ts)?,
        })
    }

    /// Like [`Mvcc::state`], but ignores locks.
    pub fn recorded_state(&mut self, key: &Key, start_ts: Ts) -> Result<State> {
        // Go back in time, as far as the transaction's start.
        let found = self.reader.find_record(key, Ts::MAX, |ts, record| {
            record.start_ts == start_ts || ts <= start_ts
        })?;
        Ok(match found {
            // Its rollback lies exactly at its start, and its commit above.
            Some((ts, record)) if ts == start_ts && record.has_rollback() => State::RolledBack,
            Some((ts, record)) if record.start_ts == start_ts => State::Committed(ts),
            _ => State::Absent,
        })
    }

    /// Fails unless a transaction that does not hold `key` yet may lock it with `wanted`. A request locks all its keys
    /// or none, so it checks them all first.
    pub fn check_lock(&mut self, key: &Key, wanted: &Lock) -> Result<()> {
        // Invariant 1. To join a shared lock, `wanted` lists the present holders too.
        if let Holder::Other(present) = self.reader.holder(key, wanted.start_ts)?
            && !wanted.may_replace(&present)
        {
            return Err(Error::locked(key, &present));
        }
        let Some((ts, newest)) = self.reader.newest_record(key, Ts::MAX)? else { return Ok(()) };
        // Invariant 3. A rollback counts too, because it may have replaced this transaction's own.
        let is_reservation = wanted.kind == LockKind::Pessimistic;
        let seen_ts = if is_reservation { wanted.for_update_ts } else { wanted.start_ts };
        if ts > seen_ts {
            let state = self.recorded_state(key, wanted.start_ts)?;
            return Err(Error::unseen_record(key, wanted, &state, ts, &newest));
        }
        // Invariant 4: the request was delayed past the end of its transaction.
        if ts >= wanted.start_ts && self.recorded_state(key, wanted.start_ts)? != State::Absent {
            return Err(Error::txn_is_over(key, wanted, ts, &newest));
        }
        Ok(())
    }

    /// Locks a key that has passed its check, or replaces the transaction's own lock. `value` is that of a put.
    pub fn lock(&mut self, key: &Key, lock: Lock, value: Option<Bytes>) -> Result<()> {
        assert_eq!(value.is_some(), lock.kind == LockKind::Put, "only a put has a value");
        if let Some(present) = self.reader.load_lock(key)? {
            assert!(lock.may_replace(&present), "{key:?} loses a lock (invariant 1)");
            // A pipelined transaction may prewrite a key again, with another value.
            self.changes.delete_long_value_of(key, &present);
        }
        self.changes.put_lock_with_value(key, lock, value);
        Ok(())
    }

    /// Commits transaction `start_ts` at `key`, which makes its value visible from `commit_ts` on.
    pub fn commit(&mut self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        // Invariant 2.
        if commit_ts <= start_ts {
            return Err(Error::commit_not_after_start(start_ts, commit_ts));
        }
        match self.state(key, start_ts)? {
            // Invariant 2: reads below `min_commit_ts` have passed this lock. The client takes a newer timestamp.
            State::Prewritten(lock) if commit_ts < lock.min_commit_ts => {
                return Err(Error::commit_ts_expired(key, &lock, commit_ts));
            }
            State::Prewritten(lock) => {
                let kind = lock.kind.committed().expect("the lock is prewritten");
                let record = Record::new(kind, start_ts, lock.short_value.clone());
                match lock.use_async_commit {
                    false => self.changes.put_record(key, commit_ts, &record),
                    true => self.record_async_commit(key, commit_ts, record)?,
                }
                self.changes.unlock_committed(key, &lock, commit_ts);
            }
            // A transaction prewrites all its keys before it commits, so it has given this one up.
            State::Reserved(lock) => self.changes.unlock(key, &lock),
            // The request is a repeat.
            State::Committed(_) => {}
            // Invariant 4.
            State::Absent | State::RolledBack => {
                return Err(Error::TxnLockNotFound { key: key.user_key()?, start_ts });
            }
        }
        Ok(())
    }

    /// Writes a commit record at a timestamp that a store has chosen, where there may be a record already.
    pub(crate) fn record_async_commit(
        &mut self,
        key: &Key,
        commit_ts: Ts,
        mut record: Record,
    ) -> Result<()> {
        match self.reader.record_at(key, commit_ts)? {
            Some(other) if other.kind == RecordKind::Rollback => record.overlapped_rollback = true,
            Some(other) => return Err(Error::timestamp_taken(key, commit_ts, &other)),
            None => {}
        }
        self.changes.put_record(key, commit_ts, &record);
        Ok(())
    }

    /// Rolls back transaction `start_ts` at `key`, so that it cannot commit there.
    pub fn roll_back(&mut self, key: &Key, start_ts: Ts, mut retention: Retention) -> Result<()> {
        match self.state(key, start_ts)? {
            State::Reserved(lock) | State::Prewritten(lock) => {
                self.changes.delete_long_value_of(key, &lock);
                self.changes.unlock(key, &lock);
                // The primary key decides the whole transaction.
                if key.user_key()? == lock.primary {
                    retention = Retention::Protected;
                }
            }
            // It needs a record even without a lock: the prewrite may still be on its way.
            State::Absent | State::RolledBack => {}
            // Invariant 4.
            State::Committed(commit_ts) => {
                return Err(Error::Committed { key: key.user_key()?, start_ts, commit_ts });
            }
        }
        self.record_rollback(key, start_ts, retention)
    }

    fn record_rollback(&mut self, key: &Key, start_ts: Ts, retention: Retention) -> Result<()> {
        // What to write depends on the record at `start_ts`, or else the one before.
        match self.reader.newest_record(key, start_ts)? {
            // A repeat, which can only add protection.
            Some((ts, own)) if ts == start_ts && own.has_rollback() => {
                if own.is_replaceable() && retention == Retention::Protected {
                    self.changes.put_rollback(key, start_ts, retention);
                }
            }
            // Another transaction's commit stays, and carries the rollback.
            Some((ts, commit)) if ts == start_ts => {
                self.changes.put_record(key, ts, &Record { overlapped_rollback: true, ..commit });
            }
            Some((ts, older)) if older.is_replaceable() => {
                self.changes.delete_record(key, ts);
                self.changes.put_rollback(key, start_ts, retention);
            }
            _ => self.changes.put_rollback(key, start_ts, retention),
        }
        Ok(())
    }
}

impl Record {
    /// Whether the transaction that started at this record's timestamp is rolled back.
    fn has_rollback(&self) -> bool {
        self.kind == RecordKind::Rollback || self.overlapped_rollback
    }

    fn is_replaceable(&self) -> bool {
        self.kind == RecordKind::Rollback && !self.protected
    }
}

#[cfg(test)]
pub(crate) mod tests;
