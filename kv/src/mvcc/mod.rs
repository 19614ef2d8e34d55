//! Multi-version concurrency control (MVCC): how a transaction reads, locks, commits and rolls back one key.
//!
//! Transactions follow Percolator and get snapshot isolation. The scheduler issues unique, increasing timestamps. A
//! transaction is identified by its *start timestamp*, reads the data as of that timestamp, and writes in two phases:
//!
//! 1. *Prewrite* puts a *lock* with the new value on every key. Each lock names the same *primary key*.
//! 2. *Commit* replaces each lock with a *record* at the *commit timestamp*, which makes the value visible. The primary
//!    key goes first, and its record decides for the whole transaction.
//!
//! So a key has a history of records, and at most one lock. They are stored in three column families:
//!
//! | family    | indexed by            | holds                                                                       |
//! | --------- | --------------------- | --------------------------------------------------------------------------- |
//! | `lock`    | key                   | a [`Lock`]: start timestamp, primary key, put or delete, a short value      |
//! | `write`   | key, commit timestamp | a record ([`Write`]): start timestamp, put, delete or rollback, short value |
//! | `default` | key, start timestamp  | a value that is too long for its lock and record                            |
//!
//! # Example
//!
//! T8 is the transaction that started at 8. Three transactions have committed, T35 was rolled back, and T40 has only
//! prewritten. A test builds this history, and replays the three tables that follow it.
//!
//! | key | record at 10 | record at 20 | record at 30 | record at 35 | lock       |
//! | --- | ------------ | ------------ | ------------ | ------------ | ---------- |
//! | a   | T8 put a1    |              | T25 put a2   |              |            |
//! | b   | T8 put b1    | T15 delete   |              |              |            |
//! | c   |              | T15 put c1   |              |              | T40 put c2 |
//! | d   |              | T15 put d1   |              | T35 rollback |            |
//!
//! **Reading** ([`Reader::read`]) returns the newest put or delete at or below the read's timestamp, unless a lock
//! could still commit there:
//!
//! | read at | a  | b  | c      | d  | why                                                         |
//! | ------- | -- | -- | ------ | -- | ----------------------------------------------------------- |
//! | 9       | -  | -  | -      | -  | T8 had started, but only the commit timestamp counts        |
//! | 10      | a1 | b1 | -      | -  | both writes of T8 appear at once                            |
//! | 27      | a1 | -  | c1     | d1 | the delete hides b1; a2 was committed later                 |
//! | 36      | a2 | -  | c1     | d1 | the rollback is skipped; T40 cannot commit before its start |
//! | 45      | a2 | -  | locked | d1 | T40 may commit at 42 or at 50, so c could be c2 or c1       |
//!
//! The reader of c asks what became of T40, at the primary key that the lock names. It then commits or rolls back c the
//! same way, and reads again. If T40 is undecided the reader waits, or rolls it back once its lock has expired.
//!
//! **Prewriting** checks every key ([`Reader::check_prewrite`]), and locks them if all are free ([`Writer::lock`]). Of
//! two transactions that overlap in time and write the same key, at most one gets through:
//!
//! | prewrite | result      | why                                                       |
//! | -------- | ----------- | --------------------------------------------------------- |
//! | T27 on b | succeeds    | the newest record, at 20, is one that T27 has seen        |
//! | T27 on a | conflict    | T27 saw a1, and would overwrite a2 without having seen it |
//! | T45 on c | locked      | T40 must end first                                        |
//! | T35 on d | rolled back | the request was delayed, and must not revive T35          |
//!
//! **Ending** is [`Writer::commit`] or [`Writer::roll_back`]. Requests arrive late or twice, and any client may roll
//! back a transaction that seems dead. So both are defined for each state that a transaction can be in at a key:
//!
//! | ending   | it has       | commit at 50 | roll back    |
//! | -------- | ------------ | ------------ | ------------ |
//! | T40 on c | its lock     | done         | done         |
//! | T25 on a | its commit   | already done | rejected     |
//! | T35 on d | its rollback | rejected     | already done |
//! | T45 on a | nothing      | rejected     | done         |
//!
//! # Refinements
//!
//! The example needs none of these. They account for the remaining branches in this file.
//!
//! * **Pessimistic locks** reserve a key before the prewrite, which then replaces them. They have no value and block no
//!   read. One that is still there when its transaction ends was never prewritten, so a commit only removes it.
//!   Several transactions can hold one together ([`shared`]); each of them sees it as its own lock.
//! * **Pushing.** Instead of waiting for T40, the read at 45 may set `min_commit_ts` to 46 in T40's primary lock. T40
//!   then cannot commit at 42, so the read ignores its locks.
//! * **Reads without a snapshot** wait less. A read at [`Ts::MAX`] skips the primary lock of a two-phase commit, and
//!   [`Isolation::ReadCommitted`] skips all locks.
//! * **Async and one-phase commit** save a round trip, because a store chooses the commit timestamp. That timestamp may
//!   equal the start of another transaction. If T25 commits key a at 30 and T30 is rolled back there, both records
//!   belong at (a, 30). The commit keeps the slot, and its flag `overlapped_rollback` stands for the rollback.
//! * **Rollback records would pile up** on a contended key. So a rollback of T50 on d deletes that of T35: a delayed
//!   prewrite of T35 still fails, now as a conflict with T50. Only a rollback that is marked *protected* stays.
//!
//! # Invariants
//!
//! The code refers to them by number. A request that would break one is rejected, and 1 and 2 are also asserted.
//!
//! 1. A transaction never replaces the lock of another.
//! 2. A commit timestamp is above the start timestamp, and not below the lock's `min_commit_ts`.
//! 3. No update is lost: a transaction cannot lock a key that has a newer record than it has seen.
//! 4. A transaction commits a key or rolls it back, never both.
//! 5. A commit record is never replaced by the record of another transaction.
//! 6. A long value is stored and removed in the same batch as the lock or record that refers to it.
//!
//! This code reads from a fixed view and collects its writes in a batch. [`crate::txn::executor`] runs one command per
//! key at a time and has the batch replicated, [`scan`] reads ranges, and [`crate::gc`] removes old versions.

pub mod changes;
pub mod cursor;
pub mod key;
pub mod lock;
pub mod reader;
pub mod record;
pub mod scan;
pub mod shared;
pub mod write;

use std::collections::BTreeSet;

use bytes::Bytes;
use skerry_proto::types::Ts;

pub use self::changes::Changes;
pub use self::cursor::Statistics;
pub use self::key::Key;
pub use self::lock::{Lock, LockKind};
pub use self::reader::Reader;
pub use self::scan::{ForwardScan, Found, ReverseScan};
pub use self::write::{Write, WriteKind, WriteRef};
use crate::error::Result;

/// The longest value that is stored inline in its lock and record. Longer ones would slow down scans over records, and
/// this length fits in a byte.
pub const SHORT_VALUE_BYTES_MAX: usize = 255;

/// A read's timestamp, and what its client has learned about the locks that blocked an earlier attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadRules {
    /// The read timestamp. [`Ts::MAX`] reads the newest version.
    pub ts: Ts,
    pub isolation: Isolation,
    /// Start timestamps of transactions whose locks can be ignored: they are rolled back, or commit above `ts`.
    pub resolved: BTreeSet<Ts>,
    /// Start timestamps of transactions that are known to have committed at or below `ts`.
    pub committed: BTreeSet<Ts>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Sees every transaction that commits at or below the read timestamp.
    #[default]
    Snapshot,
    /// Sees only the records that exist already, and ignores locks.
    ReadCommitted,
}

/// The effect of a lock on a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockCheck {
    /// Ignore the lock and read the records.
    Pass,
    /// The key cannot be read until the outcome of the lock's transaction is known.
    Blocked,
    /// The transaction has committed, so the lock holds the newest version.
    SeeThrough,
}

impl ReadRules {
    /// Returns the rules of a first attempt to read at `ts`.
    pub fn at(ts: Ts) -> ReadRules {
        ReadRules { ts, ..ReadRules::default() }
    }

    /// Decides whether `lock` blocks the read: it does if it could still commit a change at or below `ts`.
    pub fn check_lock(&self, key: &Key, lock: &Lock) -> Result<LockCheck> {
        if self.isolation == Isolation::ReadCommitted || !lock.changes_data() {
            return Ok(LockCheck::Pass);
        }
        // Invariant 2 lets the read ignore a later lock.
        let is_later = lock.start_ts > self.ts || lock.min_commit_ts > self.ts;
        if is_later || self.resolved.contains(&lock.start_ts) {
            return Ok(LockCheck::Pass);
        }
        if self.committed.contains(&lock.start_ts) {
            return Ok(LockCheck::SeeThrough);
        }
        // While its primary key is locked, a two-phase transaction has not committed. (One-phase locks are in memory.)
        let in_two_phases = !lock.use_async_commit && !lock.one_phase;
        if self.ts == Ts::MAX && in_two_phases && lock.primary == key.user_key()? {
            return Ok(LockCheck::Pass);
        }
        Ok(LockCheck::Blocked)
    }
}

/// A value as a reader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// Empty if only keys were asked for.
    pub value: Bytes,
    /// 0 if the value was read from the lock of a committed transaction.
    pub commit_ts: Ts,
}

/// The lock on a key, as one transaction sees it.
#[derive(Debug)]
pub enum Holder {
    None,
    Own(Lock),
    Other(Lock),
}

/// What a transaction finds at a key that it wants to prewrite.
#[derive(Debug)]
pub enum KeyState {
    /// It may lock the key. Holds the key's newest record, if there is one.
    Free(Option<(Ts, Write)>),
    /// It has locked the key already: this request is a duplicate.
    Own(Lock),
    /// Another transaction must end first.
    Locked(Lock),
    /// It must give up. Holds the key's newest record.
    Conflict(Conflict, Ts, Write),
}

/// Why a transaction may not lock a key that has no lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The key has a record that the transaction has not seen.
    NewerRecord,
    /// The transaction itself was rolled back there.
    RolledBack,
}

/// The record that a transaction has left on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRecord {
    Committed {
        commit_ts: Ts,
        kind: WriteKind,
    },
    RolledBack,
    None {
        /// Another transaction's commit at exactly this one's start timestamp, where its rollback would belong.
        overlapped: Option<Write>,
    },
}

impl Reader<'_> {
    /// Returns the value of `key` under `rules`, or the lock that blocks the read.
    pub fn read(
        &mut self,
        key: &Key,
        rules: &ReadRules,
    ) -> Result<std::result::Result<Option<Version>, Lock>> {
        if let Some(lock) = self.load_lock(key)? {
            match rules.check_lock(key, &lock)? {
                LockCheck::Pass => {}
                LockCheck::Blocked => return Ok(Err(lock)),
                LockCheck::SeeThrough => {
                    let value = self.value_under(key, lock)?;
                    return Ok(Ok(value.map(|value| Version { value, commit_ts: Ts::ZERO })));
                }
            }
        }
        self.get(key, rules.ts).map(Ok)
    }

    /// Returns the value of `key` at `ts`, ignoring locks.
    pub fn get(&mut self, key: &Key, ts: Ts) -> Result<Option<Version>> {
        match self.find_record(key, ts, |_, record| record.kind.is_data())? {
            Some((commit_ts, record)) if record.kind == WriteKind::Put => {
                Ok(Some(Version { value: self.load_value(key, record)?, commit_ts }))
            }
            _ => Ok(None),
        }
    }

    /// Decides whether transaction `start_ts` may prewrite `key`.
    pub fn check_prewrite(&mut self, key: &Key, start_ts: Ts) -> Result<KeyState> {
        match self.holder(key, start_ts)? {
            Holder::None => self.check_records(key, start_ts),
            Holder::Own(lock) => Ok(KeyState::Own(lock)),
            // Invariant 1.
            Holder::Other(lock) => Ok(KeyState::Locked(lock)),
        }
    }

    /// The part of [`Reader::check_prewrite`] for a key without a lock.
    pub fn check_records(&mut self, key: &Key, start_ts: Ts) -> Result<KeyState> {
        let Some((ts, newest)) = self.seek_write(key, Ts::MAX)? else {
            return Ok(KeyState::Free(None));
        };
        Ok(match self.conflict(key, start_ts, start_ts, ts)? {
            None => KeyState::Free(Some((ts, newest))),
            Some(conflict) => KeyState::Conflict(conflict, ts, newest),
        })
    }

    /// Returns the lock on `key`, as transaction `start_ts` sees it.
    pub fn holder(&self, key: &Key, start_ts: Ts) -> Result<Holder> {
        Ok(match self.load_lock(key)?.map(|lock| lock.with_holder_first(start_ts)) {
            None => Holder::None,
            Some(lock) if lock.start_ts == start_ts => Holder::Own(lock),
            Some(lock) => Holder::Other(lock),
        })
    }

    /// Compares the newest record of `key`, at `newest_ts`, with what transaction `start_ts` has seen. An optimistic
    /// transaction has seen the key as of its start; a pessimistic one passes the time of its latest read as `seen_ts`.
    pub fn conflict(
        &self,
        key: &Key,
        start_ts: Ts,
        seen_ts: Ts,
        newest_ts: Ts,
    ) -> Result<Option<Conflict>> {
        // Invariant 4: with a new lock, a transaction that was rolled back could commit.
        if newest_ts >= start_ts
            && let Some(record) = self.record_at(key, start_ts)?
            && (record.kind == WriteKind::Rollback || record.overlapped_rollback)
        {
            return Ok(Some(Conflict::RolledBack));
        }
        // Invariant 3. A newer rollback counts too, because it may have replaced this transaction's own.
        Ok((newest_ts > seen_ts).then_some(Conflict::NewerRecord))
    }

    /// Finds the record of transaction `start_ts` on `key`.
    pub fn txn_record(&mut self, key: &Key, start_ts: Ts) -> Result<TxnRecord> {
        // A commit is above the start timestamp and a rollback is at it, so the search ends there.
        let ends_search =
            |ts: Ts, record: &WriteRef<'_>| record.start_ts == start_ts || ts <= start_ts;
        let found = self.find_record(key, Ts::MAX, ends_search)?.filter(|(ts, _)| *ts >= start_ts);
        Ok(match found {
            None => TxnRecord::None { overlapped: None },
            Some((commit_ts, own)) if own.start_ts == start_ts => match own.kind {
                WriteKind::Rollback => TxnRecord::RolledBack,
                kind => TxnRecord::Committed { commit_ts, kind },
            },
            // The search ended at another transaction's commit, at exactly `start_ts`.
            Some((_, other)) if other.overlapped_rollback => TxnRecord::RolledBack,
            Some((_, other)) => TxnRecord::None { overlapped: Some(other) },
        })
    }
}

/// The writes of one command. They do not see each other: `reader` shows the data as it was before the command.
pub struct Writer<'view> {
    pub reader: Reader<'view>,
    pub changes: Changes,
    /// The locks that `changes` removes. Other transactions may be waiting for them.
    pub released: Vec<Released>,
}

/// A lock that a command removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released {
    pub key: Key,
    /// The transaction that held the lock.
    pub start_ts: Ts,
    /// When that transaction committed; 0 if it did not.
    pub commit_ts: Ts,
}

/// The result of committing a key. All but the first two are rejections, and write nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum CommitOutcome {
    /// The lock is gone. Unless it was a pessimistic one, a record has replaced it.
    Done,
    AlreadyDone,
    /// The transaction was rolled back, or never locked the key.
    NotLocked,
    /// The commit timestamp is not above the start timestamp.
    NotAfterStart,
    /// The commit timestamp is below this `min_commit_ts` of the lock.
    TooEarly(Ts),
    /// The transaction with this start timestamp has committed the key at the same timestamp.
    TimestampTaken(Ts),
}

/// The result of rolling back a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackOutcome {
    /// The transaction has no lock on the key any more. If that was a stray pessimistic lock, a commit stands.
    Done,
    AlreadyDone,
    /// Rejected: the transaction has no lock, because it committed at this timestamp.
    Committed(Ts),
}

impl<'view> Writer<'view> {
    pub fn new(reader: Reader<'view>) -> Writer<'view> {
        Writer { reader, changes: Changes::new(), released: Vec::new() }
    }

    /// Prewrites a key that has passed its check: stores `lock`, with `value` if it is a put.
    pub fn lock(&mut self, key: &Key, lock: Lock, value: Option<Bytes>) -> Result<()> {
        assert_eq!(value.is_some(), lock.kind == LockKind::Put, "only a put has a value");
        match self.reader.holder(key, lock.start_ts)? {
            Holder::None => {}
            // Invariant 6: the transaction's earlier lock goes, and its long value with it.
            Holder::Own(earlier) => self.changes.delete_value_of(key, &earlier),
            Holder::Other(_) => panic!("{key:?} is locked by another transaction (invariant 1)"),
        }
        let short_value =
            value.and_then(|value| self.changes.place_value(key, lock.start_ts, value));
        self.changes.put_lock(key, &Lock { short_value, ..lock });
        Ok(())
    }

    /// Commits transaction `start_ts` at `key`.
    pub fn commit(&mut self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<CommitOutcome> {
        if commit_ts <= start_ts {
            return Ok(CommitOutcome::NotAfterStart);
        }
        if let Holder::Own(lock) = self.reader.holder(key, start_ts)? {
            return self.commit_lock(key, &lock, commit_ts);
        }
        // Invariant 4: a rollback has removed the lock, and without one there is no new commit.
        Ok(match self.reader.txn_record(key, start_ts)? {
            TxnRecord::Committed { .. } => CommitOutcome::AlreadyDone,
            TxnRecord::RolledBack | TxnRecord::None { .. } => CommitOutcome::NotLocked,
        })
    }

    /// Replaces `lock` with a record at `commit_ts`.
    pub fn commit_lock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) -> Result<CommitOutcome> {
        // Invariant 2: reads have passed this lock, trusting that it commits above them.
        if commit_ts <= lock.start_ts {
            return Ok(CommitOutcome::NotAfterStart);
        }
        let Some(kind) = lock.kind.committed() else {
            // A pessimistic lock. A transaction prewrites all its writes before it commits, so this is not one of them.
            self.unlock(key, lock, Ts::ZERO);
            return Ok(CommitOutcome::Done);
        };
        if commit_ts < lock.min_commit_ts {
            return Ok(CommitOutcome::TooEarly(lock.min_commit_ts));
        }
        let record = Write::new(kind, lock.start_ts, lock.short_value.clone());
        // Only a timestamp that a store chose can collide with a record. One-phase commit calls `put_commit` itself.
        let outcome = self.put_commit(key, commit_ts, record, lock.use_async_commit)?;
        if outcome == CommitOutcome::Done {
            self.unlock(key, lock, commit_ts);
        }
        Ok(outcome)
    }

    /// Writes a commit record. `may_collide` is false if the caller knows that `key` has no record at `commit_ts`.
    pub fn put_commit(
        &mut self,
        key: &Key,
        commit_ts: Ts,
        mut record: Write,
        may_collide: bool,
    ) -> Result<CommitOutcome> {
        assert!(commit_ts > record.start_ts, "a commit is not after its start (invariant 2)");
        if may_collide && let Some(other) = self.reader.record_at(key, commit_ts)? {
            // Invariant 5.
            if other.kind != WriteKind::Rollback {
                return Ok(CommitOutcome::TimestampTaken(other.start_ts));
            }
            // Invariant 4: the other transaction must stay rolled back.
            record.overlapped_rollback = true;
        }
        self.changes.put_write(key, commit_ts, &record);
        Ok(CommitOutcome::Done)
    }

    /// Rolls back transaction `start_ts` at `key`. Leaves a record even if there is no lock, so that a delayed prewrite
    /// fails.
    ///
    /// With `protect`, later rollbacks do not delete that record. It is needed when another client will act on the
    /// outcome, and must find the same if it asks again. Only a locked primary key is protected without it.
    pub fn roll_back(&mut self, key: &Key, start_ts: Ts, protect: bool) -> Result<RollbackOutcome> {
        if let Holder::Own(lock) = self.reader.holder(key, start_ts)? {
            self.roll_back_lock(key, &lock, protect)?;
            return Ok(RollbackOutcome::Done);
        }
        self.record_rollback(key, start_ts, protect)
    }

    /// Removes `lock`, and records the rollback of its transaction.
    pub fn roll_back_lock(&mut self, key: &Key, lock: &Lock, protect: bool) -> Result<()> {
        // The primary key decides for the whole transaction, so its record must stay.
        let protect = protect || key.user_key()? == lock.primary;
        match self.record_rollback(key, lock.start_ts, protect)? {
            // A delayed request has left a pessimistic lock after the commit. The commit keeps its value.
            RollbackOutcome::Committed(_) => {}
            _ => self.changes.delete_value_of(key, lock),
        }
        self.unlock(key, lock, Ts::ZERO);
        Ok(())
    }

    /// Records that transaction `start_ts` is rolled back at `key`, unless it has committed. Leaves locks alone.
    pub fn record_rollback(
        &mut self,
        key: &Key,
        start_ts: Ts,
        protect: bool,
    ) -> Result<RollbackOutcome> {
        match self.reader.txn_record(key, start_ts)? {
            // Invariant 4.
            TxnRecord::Committed { commit_ts, .. } => Ok(RollbackOutcome::Committed(commit_ts)),
            TxnRecord::RolledBack => {
                // An earlier rollback may not have asked for protection.
                let unprotected_record = Some(Write::rollback(start_ts, false));
                if protect && self.reader.record_at(key, start_ts)? == unprotected_record {
                    self.changes.put_rollback(key, start_ts, true);
                }
                Ok(RollbackOutcome::AlreadyDone)
            }
            TxnRecord::None { overlapped } => {
                self.put_rollback(key, start_ts, protect, overlapped)?;
                Ok(RollbackOutcome::Done)
            }
        }
    }

    /// Writes a rollback record at `start_ts`. `overlapped` is the record that is there so far.
    fn put_rollback(
        &mut self,
        key: &Key,
        start_ts: Ts,
        protect: bool,
        overlapped: Option<Write>,
    ) -> Result<()> {
        // Invariant 5: the other transaction's commit stays, and carries the rollback as a flag.
        if let Some(commit) = overlapped {
            self.changes.put_write(key, start_ts, &Write { overlapped_rollback: true, ..commit });
            return Ok(());
        }
        // Replace the previous rollback. A delayed prewrite of that older transaction conflicts with this one instead.
        if let Some((ts, previous)) = self.reader.seek_write(key, start_ts)?
            && previous.kind == WriteKind::Rollback
            && !previous.protected
        {
            self.changes.delete_write(key, ts);
        }
        self.changes.put_rollback(key, start_ts, protect);
        Ok(())
    }

    /// Removes `lock`. `commit_ts` is 0 unless its transaction has committed the key.
    pub fn unlock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) {
        self.changes.release_lock(key, lock);
        self.released.push(Released { key: key.clone(), start_ts: lock.start_ts, commit_ts });
    }
}

#[cfg(test)]
pub(crate) mod tests;
