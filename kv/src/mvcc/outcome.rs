//! Stores a transaction's outcome at a key as a record, and finds it again.
//!
//! A commit record lies at the commit timestamp, and a rollback record at the start timestamp. Two things complicate
//! that. A test replays the steps of both tables on one key.
//!
//! **Two records may need the same timestamp.** In async and one-phase commit a store chooses the commit timestamp,
//! which may equal the start of another transaction. The commit gets the place, and a flag in it stands for the
//! rollback.
//!
//! | sharing step     | records afterwards                          | why                             |
//! | ---------------- | ------------------------------------------- | ------------------------------- |
//! | commit T5 at 10  | 10: T5 put                                  |                                 |
//! | roll back T10    | 10: T5 put +rollback                        | the put must not be overwritten |
//! | roll back T20    | 10: T5 put +rollback, 20: rollback          |                                 |
//! | commit T15 at 20 | 10: T5 put +rollback, 20: T15 put +rollback | T20 must stay rolled back       |
//!
//! **Rollbacks would pile up** on a contended key, so each replaces the one before it. A delayed prewrite of the older
//! transaction still fails, now as a conflict with the newer record. But a client that is told "rolled back" must be
//! told the same if it asks again. So a rollback is *protected* at a primary key, and if its command reports it.
//!
//! | piling step   | records afterwards          | why                     |
//! | ------------- | --------------------------- | ----------------------- |
//! | roll back T10 | 10: rollback                |                         |
//! | roll back T20 | 20: rollback                | it replaces that of T10 |
//! | protect T20   | 20: protected               |                         |
//! | roll back T30 | 20: protected, 30: rollback | a protected one stays   |
//!
//! **Invariants.** A commit record is never replaced by the record of another transaction. A rollback is replaced only
//! by a newer rollback, or by a commit that carries its flag.

use skerry_proto::types::Ts;

use super::error::{Error, Result};
use super::{Key, Lock, Mvcc, Reader, State, Write, WriteKind, WriteRef};

impl Reader<'_> {
    /// Returns the state of transaction `start_ts` at `key` according to the records alone, so never `Locked`.
    pub fn outcome(&mut self, key: &Key, start_ts: Ts) -> crate::Result<State> {
        // A commit is above the start timestamp and a rollback is at it, so the search ends there.
        let ends_search =
            |ts: Ts, record: &WriteRef<'_>| record.start_ts == start_ts || ts <= start_ts;
        Ok(match self.find_record(key, Ts::MAX, ends_search)? {
            Some((ts, _)) if ts > start_ts => State::Committed(ts),
            Some((ts, record))
                if ts == start_ts
                    && (record.kind == WriteKind::Rollback || record.overlapped_rollback) =>
            {
                State::RolledBack
            }
            _ => State::Absent,
        })
    }
}

impl Mvcc<'_> {
    /// Writes the record that commits a prewritten `lock`.
    pub(super) fn record_commit(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) -> Result<()> {
        assert!(commit_ts > lock.start_ts, "a commit is not after its start (invariant 2)");
        let kind = lock.kind.committed().expect("the lock is prewritten");
        let mut record = Write::new(kind, lock.start_ts, lock.short_value.clone());
        // A timestamp from the scheduler is unique, which saves the lookup.
        if lock.use_async_commit {
            record.overlapped_rollback = self.has_rollback_at(key, commit_ts)?;
        }
        self.changes.put_write(key, commit_ts, &record);
        Ok(())
    }

    /// Returns whether a commit at `commit_ts` takes the place of a rollback. Fails if another commit is there.
    pub(crate) fn has_rollback_at(&self, key: &Key, commit_ts: Ts) -> Result<bool> {
        match self.reader.record_at(key, commit_ts)? {
            Some(other) if other.kind != WriteKind::Rollback => Err(Error::Invalid(format!(
                "{key:?} was committed at {commit_ts} by the transaction that began at {}",
                other.start_ts
            ))),
            other => Ok(other.is_some()),
        }
    }

    /// Writes the record that rolls back transaction `start_ts`, and deletes the value of its `lock`.
    pub(super) fn record_rollback(
        &mut self,
        key: &Key,
        start_ts: Ts,
        lock: Option<&Lock>,
    ) -> Result<()> {
        let mut is_protected = self.changes.protects_rollbacks;
        if let Some(lock) = lock {
            // A faulty client has locked the key again after its commit. The commit stands, with its value.
            if let State::Committed(_) = self.reader.outcome(key, start_ts)? {
                return Ok(());
            }
            self.changes.delete_value_of(key, lock);
            is_protected |= key.user_key()? == lock.primary;
        }
        match self.reader.seek_write(key, start_ts)? {
            // Another transaction has committed at exactly this timestamp.
            Some((ts, commit)) if ts == start_ts && commit.kind != WriteKind::Rollback => {
                self.changes.put_write(key, ts, &Write { overlapped_rollback: true, ..commit });
            }
            // A stray lock stands beside the transaction's own rollback.
            Some((ts, own)) if ts == start_ts => {
                self.changes.put_rollback(key, start_ts, is_protected || own.protected);
            }
            Some((ts, older)) if older.kind == WriteKind::Rollback && !older.protected => {
                self.changes.delete_write(key, ts);
                self.changes.put_rollback(key, start_ts, is_protected);
            }
            _ => self.changes.put_rollback(key, start_ts, is_protected),
        }
        Ok(())
    }

    /// Protects the existing rollback of transaction `start_ts`, if this command protects its rollbacks.
    pub(super) fn protect_rollback(&mut self, key: &Key, start_ts: Ts) -> Result<()> {
        let unprotected = Some(Write::rollback(start_ts, false));
        if self.changes.protects_rollbacks && self.reader.record_at(key, start_ts)? == unprotected {
            self.changes.put_rollback(key, start_ts, true);
        }
        Ok(())
    }
}
