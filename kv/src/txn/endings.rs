//! Commits or rolls back a transaction at one key. Shared by all commands that do either.
//!
//! For a given transaction, a key is in one of four states. Both operations are safe and idempotent in each:
//!
//! | the key has | commit | roll back |
//! | --- | --- | --- |
//! | its lock | write a record, remove the lock | write a rollback record, remove lock and value |
//! | its commit record | already done | rejected: too late |
//! | its rollback record | rejected | already done |
//! | nothing | rejected | write a rollback record, so that a delayed prewrite fails |
//!
//! **Protection.** The next rollback on a key removes an unprotected rollback record, so that they do not pile up on a
//! contended key. Two kinds must survive and are protected: the rollback of a primary key, which decides for the whole
//! transaction, and any rollback that was reported to another transaction.

use skerry_proto::types::Ts;

use super::Released;
use super::error::{Error, Result};
use super::planted::planted;
use crate::mvcc::{Changes, Key, Lock, LockKind, Reader, TxnRecord, Write, WriteKind};

/// The outcome of trying to roll back a transaction at a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It had committed.
    Committed(Ts),
    /// It had been rolled back.
    WasRolledBack,
    /// It is rolled back now.
    RolledBack,
}

/// Adds commits and rollbacks to a command's batch, and records the locks they release.
pub(super) struct Finalizer<'a, 'view> {
    pub(super) reader: &'a mut Reader<'view>,
    pub(super) changes: &'a mut Changes,
    pub(super) released: &'a mut Vec<Released>,
}

impl Finalizer<'_, '_> {
    /// Commits `key`. Also succeeds if it is already committed.
    pub(super) fn commit(&mut self, key: &Key, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        let Some(lock) = self.reader.lock_of(key, start_ts)? else {
            check_order(start_ts, commit_ts)?;
            return match self.reader.txn_record(key, start_ts)? {
                TxnRecord::Committed { .. } => Ok(()),
                _ => Err(Error::TxnLockNotFound { key: key.user_key()?, start_ts }),
            };
        };
        self.commit_lock(key, &lock, commit_ts)
    }

    /// Commits a transaction that holds `lock` on `key`.
    pub(super) fn commit_lock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) -> Result<()> {
        let start_ts = lock.start_ts;
        check_order(start_ts, commit_ts)?;
        let kind = match lock.kind {
            LockKind::Put => WriteKind::Put,
            LockKind::Delete => WriteKind::Delete,
            LockKind::Lock => WriteKind::Lock,
            // Left by a delayed lock request and never prewritten, so there is nothing to commit. A record would
            // wrongly claim that the transaction wrote here.
            LockKind::Pessimistic => {
                self.unlock(key, lock, Ts::ZERO);
                return Ok(());
            }
        };
        if commit_ts < lock.min_commit_ts {
            let (key, min_commit_ts) = (key.user_key()?, lock.min_commit_ts);
            return Err(Error::CommitTsExpired { key, start_ts, commit_ts, min_commit_ts });
        }
        let write = Write::new(kind, start_ts, lock.short_value.clone());
        match lock.use_async_commit {
            true => self.put_commit(key, commit_ts, write)?,
            // The scheduler issued this timestamp to no other transaction, so no record can exist at it.
            false => self.changes.put_write(key, commit_ts, &write),
        }
        self.unlock(key, lock, commit_ts);
        Ok(())
    }

    /// Writes a commit record at a timestamp chosen by a store (async or one-phase commit). Another transaction may
    /// have started at exactly `commit_ts`; its rollback record, if any, is preserved as a flag.
    pub(super) fn put_commit(&mut self, key: &Key, commit_ts: Ts, write: Write) -> Result<()> {
        let overlapped_rollback = match self.reader.record_at(key, commit_ts)? {
            None => false,
            Some(record) if record.kind == WriteKind::Rollback => true,
            Some(other) => {
                let other = other.start_ts;
                let text = format!(
                    "{key:?} was committed at {commit_ts} by the transaction that began at {other}"
                );
                return Err(Error::Invalid(text));
            }
        };
        self.changes.put_write(key, commit_ts, &Write { overlapped_rollback, ..write });
        Ok(())
    }

    /// Rolls the transaction back at `key`, with or without a lock, unless it has committed there.
    pub(super) fn roll_back(&mut self, key: &Key, start_ts: Ts, protect: bool) -> Result<End> {
        match self.reader.lock_of(key, start_ts)? {
            Some(lock) => {
                self.roll_back_lock(key, &lock, protect)?;
                Ok(End::RolledBack)
            }
            None => self.roll_back_missing(key, start_ts, protect),
        }
    }

    /// Rolls back a transaction that holds `lock` on `key`.
    pub(super) fn roll_back_lock(&mut self, key: &Key, lock: &Lock, protect: bool) -> Result<()> {
        match self.reader.txn_record(key, lock.start_ts)? {
            TxnRecord::None { overlapped } => {
                let is_primary = key.user_key()? == lock.primary;
                self.put_rollback(key, lock.start_ts, protect || is_primary, overlapped)?;
                self.changes.delete_value_of(key, lock);
            }
            TxnRecord::RolledBack => self.changes.delete_value_of(key, lock),
            // Left by a delayed lock request. Remove the lock and keep the commit.
            TxnRecord::Committed { .. } => {}
        }
        self.unlock(key, lock, Ts::ZERO);
        Ok(())
    }

    /// Rolls back a transaction that has no lock on `key`, unless it has ended there.
    pub(super) fn roll_back_missing(
        &mut self,
        key: &Key,
        start_ts: Ts,
        protect: bool,
    ) -> Result<End> {
        match self.reader.txn_record(key, start_ts)? {
            TxnRecord::Committed { commit_ts, .. } => Ok(End::Committed(commit_ts)),
            TxnRecord::RolledBack => {
                // The caller is about to rely on this rollback, so upgrade it to a protected one.
                if let Some(record) = self.reader.record_at(key, start_ts)?
                    && protect
                    && record.kind == WriteKind::Rollback
                    && !record.protected
                {
                    self.changes.put_write(key, start_ts, &Write::rollback(start_ts, true));
                }
                Ok(End::WasRolledBack)
            }
            TxnRecord::None { overlapped } => {
                self.put_rollback(key, start_ts, protect, overlapped)?;
                Ok(End::RolledBack)
            }
        }
    }

    /// Removes a transaction's lock. The other holders of a shared lock keep theirs.
    pub(super) fn unlock(&mut self, key: &Key, lock: &Lock, commit_ts: Ts) {
        let rest = Lock::shared_by(lock.other_holders().to_vec());
        planted!(SharersForgotten, let rest = None);
        match rest {
            Some(rest) => self.changes.put_lock(key, &rest),
            None => self.changes.delete_lock(key),
        }
        self.released.push(Released { key: key.clone(), start_ts: lock.start_ts, commit_ts });
    }

    fn put_rollback(
        &mut self,
        key: &Key,
        start_ts: Ts,
        protected: bool,
        overlapped: Option<Write>,
    ) -> Result<()> {
        planted!(RollbackForgotten, return Ok(()));
        planted!(RollbackUnprotected, let protected = false);
        if let Some(commit) = overlapped {
            let marked = Write { overlapped_rollback: true, ..commit };
            self.changes.put_write(key, start_ts, &marked);
            return Ok(());
        }
        // Collapse the previous rollback into this one. A delayed prewrite of that older transaction conflicts with
        // this record instead, or needs none (see `super::prewrite`, for keys not locked in advance).
        if let Some((ts, newest)) = self.reader.seek_write(key, start_ts)?
            && newest.kind == WriteKind::Rollback
            && !newest.protected
        {
            self.changes.delete_write(key, ts);
        }
        self.changes.put_write(key, start_ts, &Write::rollback(start_ts, protected));
        Ok(())
    }
}

fn check_order(start_ts: Ts, commit_ts: Ts) -> Result<()> {
    if commit_ts <= start_ts {
        let text = format!("a commit at {commit_ts} is not after the start at {start_ts}");
        return Err(Error::Invalid(text));
    }
    Ok(())
}
