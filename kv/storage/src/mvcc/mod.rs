//! Multi-version concurrency control (MVCC): how a transaction reads, locks, commits and rolls back a key.
//!
//! Transactions follow Percolator. Each reads a snapshot, the data as it was when it began, and none overwrites a
//! change that it has not seen. Their keys may lie on different stores, so no store knows which transactions are
//! running. Everything is decided key by key, from what is stored at that key.
//!
//! # A transaction
//!
//! The cluster's scheduler issues increasing timestamps. A transaction is identified by its *start timestamp*: T8 is
//! the one that started at 8. It writes in two phases:
//!
//! 1. *Prewrite* puts a [`Lock`] on every key, with the new value.
//! 2. *Commit* then takes a *commit timestamp*, and replaces each lock with a [`WriteRecord`] at that timestamp.
//!
//! ```
//! # use skerry_storage::mvcc::{Key, Lock, LockKind, Mvcc, MvccReader, error::Error};
//! # use skerry_raftstore::engine::{Durability, Engine, memory::MemoryEngine};
//! let engine = MemoryEngine::new();
//! let key = Key::from_user_key(b"a");
//!
//! // T8 prewrites. Each request reads one view of the engine, and writes one atomic batch.
//! let view = engine.view();
//! let mut mvcc = Mvcc::new(MvccReader::new(&*view));
//! let lock = Lock::new(LockKind::Put, "a".into(), 8.into(), 3_000);
//! mvcc.check_lock(&key, &lock)?;
//! mvcc.lock(&key, lock, Some("a1".into()))?;
//! engine.write(mvcc.finish()?.0, Durability::Synced)?;
//!
//! // A read at 12 cannot know yet whether T8 will commit below it. Then T8 commits, at 10.
//! let view = engine.view();
//! let mut mvcc = Mvcc::new(MvccReader::new(&*view));
//! assert!(matches!(mvcc.get(&key, 12.into()), Err(Error::Locked { .. })));
//! mvcc.commit(&key, 8.into(), 10.into())?;
//! engine.write(mvcc.finish()?.0, Durability::Synced)?;
//!
//! let view = engine.view();
//! let mut mvcc = Mvcc::new(MvccReader::new(&*view));
//! assert_eq!(mvcc.get(&key, 9.into())?, None);
//! assert_eq!(mvcc.get(&key, 12.into())?.unwrap().value, "a1");
//! # Ok::<(), Error>(())
//! ```
//!
//! # What is stored
//!
//! Three maps hold everything. [`MvccReader`] gets their entries and [`Changes`] puts and deletes them; neither decides
//! anything.
//!
//! | map     | from                          | to                                                        |
//! | ------- | ----------------------------- | --------------------------------------------------------- |
//! | locks   | key, start timestamp          | a [`Lock`]; usually a key has at most one (invariant 1)   |
//! | records | key, timestamp (newest first) | a [`WriteRecord`]: a commit or a rollback                 |
//! | values  | key, start timestamp          | a value that is too long for its lock and record          |
//!
//! Below, three transactions have committed, T35 was rolled back, T40 has only prewritten, and T43 has reserved a key.
//! Tests build this history, and replay the tables that follow.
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
//! So a read is repeatable. A transaction that locks the key only after the read asks the scheduler for its commit
//! timestamp later still, and gets a higher one. A [`scan`] returns what `get` would for each key.
//!
//! # Locking
//!
//! [`Mvcc::check_lock`] lets a transaction lock a key that is free, and whose newest record it has seen. An
//! *optimistic* transaction has seen the data as of its start, and is checked when it prewrites. A *pessimistic* one is
//! checked earlier, when it *reserves* the key: it takes a lock without a value ([`LockKind::Pessimistic`]), and reads
//! the key again, as of that moment. Its prewrite then replaces the reservation.
//!
//! A transaction that only needs a key to stay unchanged, such as the parent of a row that it inserts, can take a
//! *shared* lock. Several of those can stand side by side, and each is committed or rolled back like any other.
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
//! # Committing and rolling back
//!
//! At each key a transaction is in one of five [`TxnKeyState`]s. Requests arrive late or twice, so [`Mvcc::commit`] and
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
//! This makes a whole transaction atomic, even if its client dies. All its locks name the same *primary key*. Once all
//! keys are prewritten, the client commits that one first. Another client that meets an expired lock tries to roll it
//! back. Only one of the two can succeed on a prewritten key, and the other keys are then ended the same way.
//!
//! # Rollback records
//!
//! A rollback is recorded at its transaction's start timestamp, so that a delayed request finds it. Such records would
//! pile up on a contended key, so each replaces the one just before it, unless that is *protected*
//! ([`RollbackRetention`]). Here T55 has prewritten the key, and others are rolled back:
//!
//! | step on one key  | record at 50 | record at 60          | record at 70 | why                      |
//! | ---------------- | ------------ | --------------------- | ------------ | ------------------------ |
//! | roll back T50    | T50 rollback |                       |              |                          |
//! | roll back T60    |              | T60 rollback          |              | it replaces that of T50  |
//! | protect T60      |              | T60 protected         |              |                          |
//! | roll back T70    |              | T60 protected         | T70 rollback | a protected one stays    |
//! | commit T55 at 60 |              | T55 put, T60 rollback | T70 rollback | see *Async commit* below |
//!
//! T50 has lost its record here, but still cannot commit:
//!
//! * A delayed prewrite finds the record at 60, which T50 has not seen, and conflicts.
//! * A delayed reservation may be newer than that record and succeed, and then so may a delayed prewrite. But T50's
//!   client does not commit after it has asked for a rollback. And if another client has asked, it has first rolled
//!   back the primary key, with a protected record, so the commit fails there. Either way, the lock expires.
//!
//! So if a transaction has no lock, and the key already has a newer record, a replaceable rollback writes nothing. The
//! key is then as if that record had replaced it. Garbage collection and range deletions remove the newer record only
//! below the safe point, where the transaction can no longer lock anything.
//!
//! # Async commit
//!
//! A transaction can skip the wait for phase 2. It is then committed as soon as all its keys are prewritten. That
//! changes three of the arguments above:
//!
//! * *Reading.* The stores choose the commit timestamp, instead of the scheduler. Each one remembers the highest
//!   timestamp at which it has been read, and gives a new lock a `min_commit_ts` above that. The commit timestamp is
//!   the highest of these, so reads stay repeatable.
//! * *Atomicity.* The primary lock lists all other keys. A client that meets an expired lock looks at their states. If
//!   all are prewritten, or one is committed, it commits the rest. Otherwise it rolls back a key that is not
//!   prewritten, with a protected record, and then the rest.
//! * *Records.* The commit timestamp may equal the start of another transaction, as for T55 and T60 above. The commit
//!   and that transaction's rollback then share one record. Two commits cannot collide: each is above the records
//!   that its transaction has seen.
//!
//! # Invariants
//!
//! The code names them by number. What a client can get wrong is rejected with an error. What only a bug of the store
//! can cause is asserted.
//!
//! 1. A key is locked by several transactions only if all their locks are shared. A shared lock changes no data.
//! 2. A commit timestamp is above the start timestamp, and not below the lock's `min_commit_ts`.
//! 3. No update is lost: a transaction cannot lock a key that has a newer record than it has seen.
//! 4. While a transaction has a record at a key, it gets no lock and no other record there.
//!
//! Asserted in `Mvcc::lock`. Checked by `locking_matches_the_example_in_the_module_header`,
//! `commits_and_rollbacks_match_the_example_in_the_module_header` and `transactional_seeds_hold`.
//!
//! # What is left to the caller
//!
//! Nothing here waits or writes to the disk. [`crate::txn`] has the requests of TiKV's protocol. It runs one request
//! per key at a time, calls these operations for each key, and replicates the batch. Two kinds of request have a
//! further rule there: a pessimistic prewrite of a key without a reservation, and a read that already knows the outcome
//! of a lock ([`rules`]).

pub(crate) mod changes;
pub(crate) mod cursor;
pub mod error;
mod fields;
pub mod key;
mod lock;
pub(crate) mod reader;
mod record;
pub mod rules;
pub(crate) mod scan;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::WriteBatch;

pub use self::changes::{Changes, ReleasedLock, SHORT_VALUE_BYTES_MAX};
pub use self::cursor::Statistics;
use self::error::{Error, Result};
pub use self::key::Key;
pub use self::reader::MvccReader;
pub use self::record::RecordRef;
pub use self::rules::{Isolation, LockCheck, ReadRules};
pub use self::scan::{ScanItem, Scanner};

/// A transaction's claim on a key, from its reservation or prewrite until its commit or rollback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    pub kind: LockKind,
    /// Identifies the transaction.
    pub start_ts: Ts,
    /// The user key whose commit or rollback decides for the whole transaction.
    pub primary: Bytes,
    /// The value of a put, if it is short.
    pub short_value: Option<Bytes>,
    /// When a pessimistic transaction has read the key; 0 for an optimistic one.
    pub for_update_ts: Ts,
    /// A promise not to commit below this timestamp. A reader can have it raised instead of waiting for the lock.
    pub min_commit_ts: Ts,
    /// Whether other transactions may hold shared locks on the same key.
    pub is_shared: bool,
    /// Whether the transaction counts as committed as soon as all its keys are prewritten.
    pub use_async_commit: bool,

    // This file does not read the remaining fields. They are kept for the requests in `txn`.
    /// How long after its start the transaction counts as alive.
    pub ttl_ms: u64,
    /// The transaction's number of keys, according to its client.
    pub txn_size: u64,
    /// The transaction's other user keys. Set only in the primary lock of an async commit.
    pub secondaries: Vec<Bytes>,
    /// Which flush of a pipelined transaction wrote the lock; 0 for other transactions.
    pub generation: u64,
    /// The lock belongs to a one-phase commit, and exists only in memory.
    pub one_phase: bool,
}

/// What the commit of a lock will do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    Put,
    Delete,
    /// Nothing: the transaction only keeps others from changing the key.
    Lock,
    /// Not decided yet: the key is reserved.
    Pessimistic,
}

/// How a transaction has ended at a key. A commit is stored at its commit timestamp, a rollback at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRecord {
    pub kind: RecordKind,
    /// Identifies the transaction, and its long value.
    pub start_ts: Ts,
    /// The value of a put, if it is short.
    pub short_value: Option<Bytes>,
    /// For a commit: it is also the rollback of the transaction that started at its commit timestamp.
    pub overlapped_rollback: bool,
    /// For a rollback: the next one must not replace it.
    pub protected: bool,
}

/// What a transaction has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    Put,
    Delete,
    /// A commit that changed nothing.
    Lock,
    Rollback,
}

/// How far a transaction has come at one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnKeyState {
    /// The transaction has neither a lock nor a record at the key.
    Absent,
    /// The transaction holds this pessimistic lock.
    Reserved(Box<Lock>),
    /// The transaction holds this lock, which is ready to be committed.
    Prewritten(Box<Lock>),
    /// The transaction has committed the key at this timestamp.
    Committed(Ts),
    RolledBack,
}

/// How long a rollback record stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackRetention {
    /// Until another rollback is recorded directly above it.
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

/// Runs the operations of one request.
pub struct Mvcc<'view> {
    /// Gets locks, records and values as they were before the request.
    pub reader: MvccReader<'view>,
    /// Collects the request's writes. They are discarded if it fails.
    pub changes: Changes,
}

impl<'view> Mvcc<'view> {
    pub fn new(reader: MvccReader<'view>) -> Mvcc<'view> {
        Mvcc { reader, changes: Changes::new() }
    }

    /// Returns the batch to be written, and the locks that it removes: other transactions may be waiting for them.
    pub fn finish(self) -> Result<(WriteBatch, Vec<ReleasedLock>)> {
        Ok(self.changes.finish(&self.reader)?)
    }

    /// Returns the value of `key` at `ts`, or `None` if it had none.
    pub fn get(&mut self, key: &Key, ts: Ts) -> Result<Option<Version>> {
        // If the read ignored a blocking lock, a second read at `ts` might return another value.
        if let Some(lock) = self.reader.locks(key)?.iter().find(|lock| lock.blocks_read_at(ts)) {
            return Err(Error::locked(key, lock));
        }
        self.get_committed(key, ts)
    }

    /// Like [`Mvcc::get`], but ignores locks.
    fn get_committed(&mut self, key: &Key, ts: Ts) -> Result<Option<Version>> {
        match self.reader.newest_change(key, ts)? {
            Some((commit_ts, record)) if record.kind == RecordKind::Put => {
                Ok(Some(Version { value: self.reader.load_value(key, record)?, commit_ts }))
            }
            // The key was deleted, or never written.
            _ => Ok(None),
        }
    }

    /// Returns the state of transaction `start_ts` at `key`.
    pub fn state(&mut self, key: &Key, start_ts: Ts) -> Result<TxnKeyState> {
        Ok(match self.reader.txn_lock(key, start_ts)? {
            Some(lock) if lock.is_pessimistic() => TxnKeyState::Reserved(Box::new(lock)),
            Some(lock) => TxnKeyState::Prewritten(Box::new(lock)),
            None => self.recorded_state(key, start_ts)?,
        })
    }

    /// Like [`Mvcc::state`], but ignores locks.
    pub fn recorded_state(&mut self, key: &Key, start_ts: Ts) -> Result<TxnKeyState> {
        // A commit lies above its start, and a rollback exactly at it, so the search can stop there.
        let newest = self.reader.newest_record_where(key, Ts::MAX, |ts, record| {
            record.start_ts == start_ts || ts <= start_ts
        })?;
        Ok(match newest {
            Some((ts, record)) if ts == start_ts && record.has_rollback() => {
                TxnKeyState::RolledBack
            }
            Some((ts, record)) if record.start_ts == start_ts => TxnKeyState::Committed(ts),
            _ => TxnKeyState::Absent,
        })
    }

    /// Fails unless a transaction that has no lock on `key` yet may take `new_lock`. This is separate from
    /// [`Mvcc::lock`] because a request checks all its keys first, and reports all the locks in its way.
    pub fn check_lock(&mut self, key: &Key, new_lock: &Lock) -> Result<()> {
        // Invariant 1: only shared locks can coexist. But a prewrite that must conflict should not wait for a lock.
        let locks = self.reader.locks(key)?;
        if !locks.iter().all(|lock| lock.is_compatible_with(new_lock))
            && (new_lock.is_pessimistic()
                || !self.reader.has_newer_record(key, new_lock.start_ts)?)
        {
            return Err(Error::locked_by(key, &locks));
        }

        let Some((ts, newest)) = self.reader.newest_record(key, Ts::MAX)? else { return Ok(()) };
        // The transaction cannot have a record below its start, so that usual case needs no search.
        let state = if ts < new_lock.start_ts {
            TxnKeyState::Absent
        } else {
            self.recorded_state(key, new_lock.start_ts)?
        };

        // Invariant 3. A rollback counts too, because it may have replaced this transaction's own.
        if ts > new_lock.seen_ts() {
            return Err(Error::newer_record_conflict(key, new_lock, &state, ts, &newest));
        }

        // Invariant 4: the request was delayed past the end of its transaction.
        if state != TxnKeyState::Absent {
            return Err(Error::txn_already_ended(key, new_lock, ts, &newest));
        }
        Ok(())
    }

    /// Locks a key that has passed [`Mvcc::check_lock`], or replaces the transaction's own lock. `value` must be given
    /// for a put, and only for a put.
    pub fn lock(&mut self, key: &Key, mut lock: Lock, value: Option<Bytes>) -> Result<()> {
        assert_eq!(value.is_some(), lock.kind == LockKind::Put, "only a put has a value");
        assert!(!(lock.is_shared && lock.changes_data()), "{key:?} would break invariant 1");

        for existing in self.reader.locks(key)? {
            assert!(existing.is_compatible_with(&lock), "{key:?} would break invariant 1");
            // The transaction is prewriting the key again, with another value.
            if existing.start_ts == lock.start_ts && existing.has_long_value() {
                self.changes.delete_value(key, existing.start_ts);
            }
        }

        match value {
            Some(long) if long.len() > SHORT_VALUE_BYTES_MAX => {
                self.changes.put_value(key, lock.start_ts, long);
            }
            short => lock.short_value = short,
        }

        // The request names the primary key once, and every lock repeats it.
        crate::account::charge(lock.primary.len())?;
        self.changes.put_lock(key, &lock);
        Ok(())
    }

    /// Commits transaction `start_ts` at `key`, which makes its value visible from `commit_ts` on.
    pub fn commit(&mut self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        // Invariant 2: a transaction commits after it has started.
        if commit_ts <= start_ts {
            return Err(Error::commit_not_after_start(start_ts, commit_ts));
        }

        match self.state(key, start_ts)? {
            // Invariant 2: reads below `min_commit_ts` have passed this lock. The client takes a newer timestamp.
            TxnKeyState::Prewritten(lock) if commit_ts < lock.min_commit_ts => {
                return Err(Error::commit_ts_expired(key, &lock, commit_ts));
            }
            // A long value stays where it is: the record finds it by `start_ts`, as the lock did.
            TxnKeyState::Prewritten(lock) => {
                let mut record =
                    WriteRecord::new(lock.record_kind(), start_ts, lock.short_value.clone());
                if lock.use_async_commit {
                    record.overlapped_rollback = self.overlaps_rollback(key, commit_ts)?;
                }
                self.changes.put_record(key, commit_ts, &record);
                self.changes.delete_committed_lock(key, &lock, commit_ts);
            }
            // A transaction prewrites all its keys before it commits, so it will not write this one.
            TxnKeyState::Reserved(lock) => self.changes.delete_lock(key, &lock),
            // The request is a repeat.
            TxnKeyState::Committed(_) => {}
            // The transaction never prewrote the key, or (invariant 4) was rolled back.
            TxnKeyState::Absent | TxnKeyState::RolledBack => {
                return Err(Error::TxnLockNotFound { key: key.user_key()?, start_ts });
            }
        }
        Ok(())
    }

    /// Whether a commit at a timestamp that the stores have chosen takes the place of a rollback record.
    pub(crate) fn overlaps_rollback(&self, key: &Key, commit_ts: Ts) -> Result<bool> {
        match self.reader.record_at(key, commit_ts)? {
            None => Ok(false),
            Some(other) if other.kind == RecordKind::Rollback => Ok(true),
            Some(other) => Err(Error::commit_ts_collision(key, commit_ts, &other)),
        }
    }

    /// Rolls back transaction `start_ts` at `key`, so that it cannot commit there.
    pub fn roll_back(
        &mut self,
        key: &Key,
        start_ts: Ts,
        mut retention: RollbackRetention,
    ) -> Result<()> {
        // Invariant 4: a commit is final.
        if let TxnKeyState::Committed(commit_ts) = self.recorded_state(key, start_ts)? {
            return Err(Error::Committed { key: key.user_key()?, start_ts, commit_ts });
        }

        if let Some(lock) = self.reader.txn_lock(key, start_ts)? {
            self.changes.delete_lock(key, &lock);
            if lock.has_long_value() {
                self.changes.delete_value(key, start_ts);
            }
            // The primary key decides for the whole transaction.
            if key.user_key()? == lock.primary {
                retention = RollbackRetention::Protected;
            }
        } else if retention == RollbackRetention::Replaceable
            && self.reader.has_newer_record(key, start_ts)?
        {
            // The newer record stops a delayed prewrite just as well.
            return Ok(());
        }

        // The record is needed even if there was no lock: the prewrite may still be on its way.
        self.record_rollback(key, start_ts, retention)
    }

    /// Records the rollback of transaction `start_ts`, as described under *Rollback records* in the module docs.
    fn record_rollback(
        &mut self,
        key: &Key,
        start_ts: Ts,
        retention: RollbackRetention,
    ) -> Result<()> {
        let rollback = WriteRecord::rollback(start_ts, retention == RollbackRetention::Protected);

        // What to write depends on the record at `start_ts`, or else the one before.
        match self.reader.newest_record(key, start_ts)? {
            // A repeat, which can only add protection.
            Some((ts, existing)) if ts == start_ts && existing.has_rollback() => {
                if existing.is_replaceable() && rollback.protected {
                    self.changes.put_record(key, start_ts, &rollback);
                }
            }
            // Another transaction's commit stays, and carries the rollback.
            Some((ts, commit)) if ts == start_ts => {
                let combined = WriteRecord { overlapped_rollback: true, ..commit };
                self.changes.put_record(key, ts, &combined);
            }
            Some((ts, older)) if older.is_replaceable() => {
                self.changes.delete_record(key, ts);
                self.changes.put_record(key, start_ts, &rollback);
            }
            _ => self.changes.put_record(key, start_ts, &rollback),
        }
        Ok(())
    }
}

impl Lock {
    /// Whether the key is only reserved, not yet prewritten.
    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Whether its commit changes what reads see.
    pub fn changes_data(&self) -> bool {
        matches!(self.kind, LockKind::Put | LockKind::Delete)
    }

    /// Whether a read at `ts` must wait for this lock. It need not if the commit changes nothing, or if the transaction
    /// started above `ts` or has promised to commit above it (invariant 2).
    pub fn blocks_read_at(&self, ts: Ts) -> bool {
        self.changes_data() && self.start_ts <= ts && self.min_commit_ts <= ts
    }

    /// Returns the timestamp as of which the transaction has seen the key.
    fn seen_ts(&self) -> Ts {
        if self.is_pessimistic() { self.for_update_ts } else { self.start_ts }
    }

    /// Whether `other` may replace this lock, or stand beside it.
    fn is_compatible_with(&self, other: &Lock) -> bool {
        self.start_ts == other.start_ts || (self.is_shared && other.is_shared)
    }

    fn has_long_value(&self) -> bool {
        self.kind == LockKind::Put && self.short_value.is_none()
    }

    /// Returns the kind of record that the commit of this prewritten lock leaves.
    pub(crate) fn record_kind(&self) -> RecordKind {
        match self.kind {
            LockKind::Put => RecordKind::Put,
            LockKind::Delete => RecordKind::Delete,
            LockKind::Lock => RecordKind::Lock,
            LockKind::Pessimistic => panic!("a reservation leaves no record"),
        }
    }
}

impl WriteRecord {
    /// Creates a commit record.
    pub fn new(kind: RecordKind, start_ts: Ts, short_value: Option<Bytes>) -> WriteRecord {
        WriteRecord { kind, start_ts, short_value, overlapped_rollback: false, protected: false }
    }

    pub fn rollback(start_ts: Ts, protected: bool) -> WriteRecord {
        WriteRecord { protected, ..WriteRecord::new(RecordKind::Rollback, start_ts, None) }
    }

    /// Whether the transaction that started at this record's timestamp is rolled back.
    fn has_rollback(&self) -> bool {
        self.kind == RecordKind::Rollback || self.overlapped_rollback
    }

    fn is_replaceable(&self) -> bool {
        self.kind == RecordKind::Rollback && !self.protected
    }
}

impl RecordKind {
    /// Whether such a record changes what reads see. They skip all others.
    pub fn changes_data(self) -> bool {
        matches!(self, RecordKind::Put | RecordKind::Delete)
    }
}

#[cfg(test)]
pub(crate) mod tests;
