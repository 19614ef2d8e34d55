//! Multi-version concurrency control (MVCC): how a transaction reads, locks, commits and rolls back one key.
//!
//! Transactions follow Percolator and get snapshot isolation: each reads the data as it was when it began, and of two
//! that overlap in time and write the same key, at most one commits. Their keys may lie on different stores, so no
//! store knows which transactions are running. Everything is decided key by key, from what is stored at that key.
//!
//! # Versions
//!
//! The scheduler issues unique, increasing timestamps. A transaction is identified by its *start timestamp*: T8 is the
//! one that started at 8. It writes in two phases:
//!
//! 1. *Prewrite* puts a [`Lock`] with the new value on every key.
//! 2. *Commit* takes a *commit timestamp*, and replaces each lock with a *record* ([`Write`]) at that timestamp.
//!
//! So a key has a history of records, and at most one lock. Below, three transactions have committed, T35 was rolled
//! back, and T40 has only prewritten. A test builds this history, and replays the three tables that follow it.
//!
//! | key | record at 10 | record at 20 | record at 30 | record at 35 | lock       |
//! | --- | ------------ | ------------ | ------------ | ------------ | ---------- |
//! | a   | T8 put a1    |              | T25 put a2   |              |            |
//! | b   | T8 put b1    | T15 delete   |              |              |            |
//! | c   |              | T15 put c1   |              |              | T40 put c2 |
//! | d   |              | T15 put d1   |              | T35 rollback |            |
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
//! have that of T40 raised to 46.
//!
//! # Prewriting
//!
//! A request locks all its keys or none. So it first calls [`Mvcc::check_prewrite`] for each, and then [`Mvcc::lock`].
//!
//! | prewrite | result      | why                                                       |
//! | -------- | ----------- | --------------------------------------------------------- |
//! | T27 on b | succeeds    | the newest record, at 20, is one that T27 has seen        |
//! | T27 on a | conflict    | T27 saw a1, and would overwrite a2 without having seen it |
//! | T45 on c | locked      | T40 must end first                                        |
//! | T35 on d | rolled back | the request was delayed, and must not revive T35          |
//!
//! A *pessimistic* transaction instead checks and reserves each key in advance, with a lock that has no value yet
//! ([`crate::txn::pessimistic_lock`]). Its prewrite replaces that lock. Several can reserve one key together, and each
//! then sees the lock as its own ([`shared`]).
//!
//! # Committing and rolling back
//!
//! At each key a transaction is in one of four [`State`]s:
//!
//! ```text
//! Absent ──lock──► Locked ──commit──► Committed
//!    │               │
//!    └───────────────┴────roll back─► RolledBack
//! ```
//!
//! Requests arrive late or twice, so [`Mvcc::commit`] and [`Mvcc::roll_back`] are defined for every state:
//!
//! | ending   | its state  | commit at 50 | roll back    |
//! | -------- | ---------- | ------------ | ------------ |
//! | T45 on a | Absent     | rejected     | done         |
//! | T40 on c | Locked     | done         | done         |
//! | T25 on a | Committed  | already done | rejected     |
//! | T35 on d | RolledBack | rejected     | already done |
//!
//! `outcome.rs` writes and finds the records of the last two states. To save space, it lets a rollback replace the one
//! before it. The older transaction is then `Absent` again, but the newer record keeps it from ever locking the key.
//!
//! This makes a whole transaction atomic, even if its client dies. All its locks name the same *primary key*, which is
//! committed first. A client that meets an expired lock rolls back that primary key. Only one of the two can succeed,
//! and the other keys are then ended the same way.
//!
//! # Invariants
//!
//! A request that would break one is rejected; the code names them by number.
//!
//! 1. A transaction never replaces the lock of another.
//! 2. A commit timestamp is above the start timestamp, and not below the lock's `min_commit_ts`.
//! 3. No update is lost: a transaction cannot lock a key that has a newer record than it has seen.
//! 4. A transaction commits a key or rolls it back, never both.
//!
//! Nothing here waits or writes to the disk. [`crate::txn::executor`] runs one command per key at a time, and has its
//! changes replicated as one atomic batch.

pub mod changes;
pub mod cursor;
pub mod error;
pub mod key;
pub mod lock;
mod outcome;
pub mod reader;
pub mod record;
pub mod rules;
pub mod scan;
pub mod shared;
pub mod write;

use bytes::Bytes;
use skerry_proto::types::Ts;

pub use self::changes::{Changes, Released, SHORT_VALUE_BYTES_MAX};
pub use self::cursor::Statistics;
use self::error::{Error, Reason, Result};
pub use self::key::Key;
pub use self::lock::{Lock, LockKind};
pub use self::reader::{Holder, Reader};
pub use self::rules::{Isolation, LockCheck, ReadRules};
pub use self::scan::{ForwardScan, Found, ReverseScan};
pub use self::write::{Write, WriteKind, WriteRef};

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
    Locked(Box<Lock>),
    /// With its commit timestamp.
    Committed(Ts),
    RolledBack,
}

/// A value as a read sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    pub value: Bytes,
    pub commit_ts: Ts,
}

impl Lock {
    /// Whether this lock's transaction could still commit a change at or below `ts`. Invariant 2 bounds that commit.
    pub fn blocks_read_at(&self, ts: Ts) -> bool {
        self.changes_data() && self.start_ts <= ts && self.min_commit_ts <= ts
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
        // The search goes back in time, and skips rollbacks.
        match self.reader.seek_data(key, ts)? {
            Some((commit_ts, record)) if record.kind == WriteKind::Put => {
                Ok(Some(Version { value: self.reader.load_value(key, record)?, commit_ts }))
            }
            // The key was deleted, or never written.
            _ => Ok(None),
        }
    }

    /// Fails unless `key` may be locked with `wanted`. Returns the transaction's own lock, if it has one there already.
    pub fn check_prewrite(&mut self, key: &Key, wanted: &Lock) -> Result<Option<Lock>> {
        match self.reader.holder(key, wanted.start_ts)? {
            // Invariant 1.
            Holder::Other(lock) => Err(Error::locked(key, &lock)),
            // That lock has kept other writers out since it was checked.
            Holder::Own(lock) => Ok(Some(lock)),
            Holder::None => self.check_conflict(key, wanted).map(|()| None),
        }
    }

    /// Fails if a record of `key` rules out `wanted`.
    pub(crate) fn check_conflict(&mut self, key: &Key, wanted: &Lock) -> Result<()> {
        // Usually the newest record is from before the transaction began, and so are all others.
        let newest = self.reader.seek_write(key, Ts::MAX)?;
        let Some((ts, newest)) = newest.filter(|(ts, _)| *ts >= wanted.start_ts) else {
            return Ok(());
        };
        // Invariant 4: with a new lock, a transaction that was rolled back could commit.
        if self.reader.outcome(key, wanted.start_ts)? == State::RolledBack {
            return Err(Error::conflict(key, wanted, ts, &newest, Reason::SelfRolledBack));
        }
        // Invariant 3: the transaction has seen everything up to and including its start timestamp, and nothing later.
        // Invariant 4 too, if this record is a rollback that has replaced the transaction's own.
        if ts > wanted.start_ts {
            return Err(Error::conflict(key, wanted, ts, &newest, Reason::Optimistic));
        }
        Ok(())
    }

    /// Locks a key that has passed its check. `value` is the new value of a put.
    pub fn lock(&mut self, key: &Key, lock: Lock, value: Option<Bytes>) -> Result<()> {
        assert_eq!(value.is_some(), lock.kind == LockKind::Put, "only a put has a value");
        match self.reader.holder(key, lock.start_ts)? {
            Holder::Other(_) => panic!("{key:?} is locked by another transaction (invariant 1)"),
            // The transaction replaces its own lock, such as a pessimistic one.
            Holder::Own(earlier) => self.changes.delete_value_of(key, &earlier),
            Holder::None => {}
        }
        self.changes.put_lock_with_value(key, lock, value);
        Ok(())
    }

    /// Returns the state of transaction `start_ts` at `key`.
    pub fn state(&mut self, key: &Key, start_ts: Ts) -> Result<State> {
        match self.reader.lock_of(key, start_ts)? {
            Some(lock) => Ok(State::Locked(Box::new(lock))),
            None => Ok(self.reader.outcome(key, start_ts)?),
        }
    }

    /// Commits transaction `start_ts` at `key`, which makes its value visible from `commit_ts` on.
    pub fn commit(&mut self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        // Invariant 2.
        if commit_ts <= start_ts {
            return Err(Error::commit_not_after_start(start_ts, commit_ts));
        }
        match self.state(key, start_ts)? {
            // The key was reserved but never prewritten, so it is no part of the commit.
            State::Locked(lock) if lock.is_pessimistic() => self.changes.unlock(key, &lock, None),
            // Invariant 2: reads below `min_commit_ts` have passed this lock. The client takes a newer timestamp.
            State::Locked(lock) if commit_ts < lock.min_commit_ts => {
                return Err(Error::commit_ts_expired(key, &lock, commit_ts));
            }
            State::Locked(lock) => {
                self.record_commit(key, &lock, commit_ts)?;
                self.changes.unlock(key, &lock, Some(commit_ts));
            }
            // The request is a repeat.
            State::Committed(_) => {}
            // Invariant 4: only a lock can be committed, and a rollback has removed it.
            State::Absent | State::RolledBack => {
                return Err(Error::TxnLockNotFound { key: key.user_key()?, start_ts });
            }
        }
        Ok(())
    }

    /// Rolls back transaction `start_ts` at `key`, so that it can never commit there.
    pub fn roll_back(&mut self, key: &Key, start_ts: Ts) -> Result<()> {
        match self.state(key, start_ts)? {
            State::Locked(lock) => {
                self.record_rollback(key, start_ts, Some(&lock))?;
                self.changes.unlock(key, &lock, None);
            }
            // Even without a lock: the prewrite may still be on its way, and must then find the record.
            State::Absent => self.record_rollback(key, start_ts, None)?,
            // The request is a repeat. It may ask that no later rollback replaces the record.
            State::RolledBack => self.protect_rollback(key, start_ts)?,
            // Invariant 4.
            State::Committed(commit_ts) => {
                return Err(Error::Committed { key: key.user_key()?, start_ts, commit_ts });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests;
