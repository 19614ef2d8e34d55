//! The checks that a key must pass before a transaction may prewrite it.
//!
//! | the key has | optimistic | pessimistic, locked in advance | pessimistic, not locked |
//! | --- | --- | --- | --- |
//! | another's lock | locked, or as below | rejected: our lock is lost | locked, to be resolved at once |
//! | our lock, prewritten | already done | already done | already done |
//! | our lock, from an earlier flush | replaced | | |
//! | our pessimistic lock | rejected | free | checked as if there were none |
//! | no lock, a newer version | conflict if above start | rejected if above start | conflict if above `for_update_ts` |
//! | no lock, another's rollback | like a newer version | like a newer version | skipped |
//! | no lock, our commit | already done | already done | already done |
//! | no lock, our rollback | conflict: rolled back | rejected | conflict: rolled back |
//!
//! A pessimistic lock is lost when its leader fails, or when another client presumes the transaction dead and removes
//! it. The transaction may still proceed if the key has not been written since it began.
//!
//! A record counts as a newer version even if it changed no data: another transaction held the key in the meantime, so
//! this transaction's reads may be out of date.

use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::{Assertion, AssertionFailed, AssertionLevel};
use skerry_proto::types::Ts;

use super::{Mutation, MutationOp, Prewrite};
use crate::mvcc::{Key, Lock, LockKind, Mvcc, MvccReader, RecordKind, TxnKeyState, WriteRecord};
use crate::planted::planted_bug;
use crate::txn::error::{Error, Reason, Result};

/// The result for a key that passed the checks.
pub(super) enum KeyCheck {
    /// The key may be locked.
    Lockable {
        /// The transaction's existing lock: a pessimistic one, or that of an earlier flush.
        own_lock: Option<Lock>,
        /// Whether the check proved that no record is newer than the transaction has seen.
        is_newest_seen: bool,
    },
    /// Already prewritten by an earlier attempt.
    AlreadyPrewritten(Lock),
    /// The mutation writes nothing.
    NoWrite,
}

impl Prewrite {
    /// Checks whether one key may be prewritten, following the table in the module docs.
    pub(super) fn check(&self, mvcc: &mut Mvcc<'_>, mutation: &Mutation) -> Result<KeyCheck> {
        let key = &mutation.key;
        if mutation.op == MutationOp::SharedLock
            && mvcc.reader.txn_lock(key, self.start_ts)?.is_none()
        {
            return Err(self.lock_not_found_error(key, "the transaction does not share the key")?);
        }

        if mutation.is_read() {
            self.check_read(&mut mvcc.reader, mutation)
        } else if self.is_pessimistic() {
            self.check_pessimistic(mvcc, mutation)
        } else {
            self.check_optimistic(mvcc, mutation)
        }
    }

    /// Checks a key that the transaction has only read. Locks and records that change no data do not matter to it.
    fn check_read(&self, reader: &mut MvccReader<'_>, mutation: &Mutation) -> Result<KeyCheck> {
        let key = &mutation.key;
        let (_, mut other_locks) = reader.own_and_other_locks(key, self.start_ts)?;
        other_locks.retain(Lock::changes_data);
        planted_bug!(CheckedReadsIgnoreLocks, other_locks.clear());
        if !other_locks.is_empty() {
            return Err(Error::locked_by(key, &other_locks));
        }

        let newest = reader.newest_change(key, Ts::MAX)?;
        let newer = newest.as_ref().filter(|(commit_ts, _)| *commit_ts > self.start_ts);
        planted_bug!(CheckedReadsIgnoreVersions, let newer = newer.filter(|_| false));
        if let Some((commit_ts, record)) = newer {
            let requested_lock = self.base_lock(LockKind::Lock);
            return Err(Error::conflict(
                key,
                &requested_lock,
                *commit_ts,
                record,
                Reason::Optimistic,
            ));
        }

        // A range deletion leaves no newer version. So the client also asserts that a key which it has found exists.
        self.check_assertion(reader, mutation, Some(newest))?;
        Ok(KeyCheck::NoWrite)
    }

    /// Checks a key of an optimistic transaction, which conflicts with any record newer than its start.
    fn check_optimistic(&self, mvcc: &mut Mvcc<'_>, mutation: &Mutation) -> Result<KeyCheck> {
        let key = &mutation.key;
        let start_ts = self.start_ts;
        let requested_lock = self.base_lock(LockKind::Lock);
        let (own_lock, other_locks) = mvcc.reader.own_and_other_locks(key, start_ts)?;
        match own_lock {
            Some(lock) if lock.is_pessimistic() => {
                return Err(Error::LockKindMismatch {
                    key: key.user_key()?,
                    start_ts,
                    found: lock.kind,
                });
            }
            Some(lock) => {
                return self.check_prewritten(&mut mvcc.reader, mutation, lock, &other_locks);
            }
            None => {}
        }

        let lock_check = mvcc.check_lock(key, &requested_lock);
        planted_bug!(OnePhaseIgnoresLock
            if matches!(lock_check, Err(Error::Locked { .. })) && self.commit_mode == super::CommitMode::OnePhase,
            let lock_check = self.check_unchanged(&mut mvcc.reader, mutation).map(drop));
        lock_check?;

        let has_constraints = mutation.op.must_not_exist() || mutation.assertion != Assertion::None;
        let newest =
            if has_constraints { Some(mvcc.reader.newest_record(key, Ts::MAX)?) } else { None };

        // `check_lock` has ruled out any record that is newer than the transaction's start.
        let is_newest_seen = true;
        self.check_constraints(&mut mvcc.reader, mutation, None, newest, is_newest_seen)
    }

    /// Checks a key of a pessimistic transaction, which may or may not have locked it in advance.
    fn check_pessimistic(&self, mvcc: &mut Mvcc<'_>, mutation: &Mutation) -> Result<KeyCheck> {
        let reader = &mut mvcc.reader;
        let (own_lock, other_locks) = reader.own_and_other_locks(&mutation.key, self.start_ts)?;
        planted_bug!(OnePhaseIgnoresLock if own_lock.is_none() && self.commit_mode == super::CommitMode::OnePhase,
            let other_locks = Vec::new());
        let pessimistic_lock = match own_lock {
            Some(lock) if !lock.is_pessimistic() => {
                return self.check_prewritten(reader, mutation, lock, &other_locks);
            }
            Some(lock) => Some(self.check_pessimistic_lock(mutation, lock, &other_locks)?),
            None if other_locks.is_empty() => None,
            None => return Err(self.locked_error(mutation, other_locks)?),
        };

        let needs_pessimistic_lock =
            mutation.pessimistic_action == PessimisticAction::DoPessimisticCheck;
        // A pessimistic lock has kept other writers out. Otherwise, look for a conflict in the newest record.
        let (newest, is_newest_seen) = if !needs_pessimistic_lock {
            let (newest, is_newest_seen) = self.check_write_conflict(mvcc, mutation)?;
            (Some(newest), is_newest_seen)
        } else if pessimistic_lock.is_some() {
            (None, false)
        } else {
            (Some(self.check_unchanged(reader, mutation)?), true)
        };

        self.check_constraints(&mut mvcc.reader, mutation, pessimistic_lock, newest, is_newest_seen)
    }

    /// Checks the mutation's existence constraint and assertion, on a key without conflicts. `newest` is `None` if the
    /// newest record was not read.
    fn check_constraints(
        &self,
        reader: &mut MvccReader<'_>,
        mutation: &Mutation,
        own_lock: Option<Lock>,
        newest: Option<NewestRecord>,
        is_newest_seen: bool,
    ) -> Result<KeyCheck> {
        if mutation.op.must_not_exist()
            && let Some(newest) = &newest
            && change_at_or_below(reader, &mutation.key, newest)?.is_some_and(is_put)
        {
            return Err(Error::AlreadyExists { key: mutation.key.user_key()? });
        }
        self.check_assertion(reader, mutation, newest)?;

        match mutation.op {
            MutationOp::CheckNotExists => Ok(KeyCheck::NoWrite),
            _ => Ok(KeyCheck::Lockable { own_lock, is_newest_seen }),
        }
    }

    /// Checks a key that this transaction has already prewritten, which only a later flush may change. No other
    /// transaction can have written it since, and assertions apply to the first flush only.
    fn check_prewritten(
        &self,
        reader: &mut MvccReader<'_>,
        mutation: &Mutation,
        lock: Lock,
        other_locks: &[Lock],
    ) -> Result<KeyCheck> {
        let is_later_flush = self.generation() > lock.generation;
        planted_bug!(GenerationIgnored, let is_later_flush = self.generation() != lock.generation);
        if !is_later_flush {
            return Ok(KeyCheck::AlreadyPrewritten(lock));
        }

        if mutation.op.must_not_exist() {
            let exists = match lock.kind {
                LockKind::Put => true,
                LockKind::Delete => false,
                _ => reader.visible_put(&mutation.key, Ts::MAX)?.is_some(),
            };
            if exists {
                return Err(Error::AlreadyExists { key: mutation.key.user_key()? });
            }
        }

        match mutation.op {
            MutationOp::Put(_) | MutationOp::Insert(_) | MutationOp::Delete
                if !other_locks.is_empty() =>
            {
                Err(Error::LockStillShared { key: mutation.key.user_key()? })
            }
            MutationOp::Put(_) | MutationOp::Insert(_) | MutationOp::Delete => {
                Ok(KeyCheck::Lockable { own_lock: Some(lock), is_newest_seen: false })
            }
            // Merely locking a key must not undo an earlier write to it.
            _ => Ok(KeyCheck::AlreadyPrewritten(lock)),
        }
    }

    /// Returns the error for a pessimistic transaction that finds the key locked by other transactions.
    fn locked_error(&self, mutation: &Mutation, mut locks: Vec<Lock>) -> Result<Error> {
        if mutation.pessimistic_action == PessimisticAction::DoPessimisticCheck {
            return self
                .lock_not_found_error(&mutation.key, "another transaction has locked the key");
        }

        // The lock's owner cannot commit, because this transaction has locked the rows. A TTL of 0 makes the client
        // resolve it without waiting. Holders of a shared lock write nothing here, and may still commit.
        for lock in locks.iter_mut().filter(|lock| !lock.is_shared) {
            lock.ttl_ms = 0;
        }
        Ok(Error::locked_by(&mutation.key, &locks))
    }

    /// Checks that this transaction's pessimistic lock permits the mutation and is the one that the client expects.
    fn check_pessimistic_lock(
        &self,
        mutation: &Mutation,
        lock: Lock,
        other_locks: &[Lock],
    ) -> Result<Lock> {
        if mutation.op != MutationOp::SharedLock && !other_locks.is_empty() {
            return Err(Error::LockStillShared { key: mutation.key.user_key()? });
        }

        match mutation.expected_for_update_ts {
            Some(expected) if expected != lock.for_update_ts => {
                let reason = "it was taken with another for_update_ts";
                Err(self.lock_not_found_error(&mutation.key, reason)?)
            }
            _ => Ok(lock),
        }
    }

    /// Tolerates a lost pessimistic lock if the key was not written since the transaction started. Whatever its
    /// `for_update_ts` was, the lock has then returned the version that is still the newest.
    fn check_unchanged(
        &self,
        reader: &mut MvccReader<'_>,
        mutation: &Mutation,
    ) -> Result<NewestRecord> {
        let newest = reader.newest_record(&mutation.key, Ts::MAX)?;
        let is_newer = newest.as_ref().is_some_and(|(commit_ts, _)| *commit_ts >= self.start_ts);
        planted_bug!(LostLockUnchecked, let is_newer = false);
        if is_newer {
            return Err(
                self.lock_not_found_error(&mutation.key, "the key may have been written since")?
            );
        }
        Ok(newest)
    }

    /// Checks a key that was not locked in advance. Returns the newest record that counts, and `true` if no newer one
    /// was skipped.
    fn check_write_conflict(
        &self,
        mvcc: &mut Mvcc<'_>,
        mutation: &Mutation,
    ) -> Result<(NewestRecord, bool)> {
        let reader = &mut mvcc.reader;
        let (seen_ts, reason) = match mutation.pessimistic_action {
            PessimisticAction::DoConstraintCheck => (self.start_ts, Reason::LazyUniquenessCheck),
            _ => (self.for_update_ts, Reason::NotLockedKeyConflict),
        };

        let mut newest = reader.newest_record(&mutation.key, Ts::MAX)?;
        let mut is_newest_seen = true;
        if reason == Reason::NotLockedKeyConflict {
            // Skip the rollbacks of transactions that lost to this one, which has locked the rows. This is safe even if
            // one of them replaced our own rollback record. An unprotected record means that our primary key, which had
            // to be locked in advance, is rolled back too; a protected one is never replaced.
            while let Some((commit_ts, record)) = &newest
                && *commit_ts > seen_ts
                && record.kind == RecordKind::Rollback
                && record.start_ts != self.start_ts
            {
                newest = reader.newest_record(&mutation.key, commit_ts.previous())?;
                is_newest_seen = false;
            }
        }
        let Some((commit_ts, record)) = &newest else { return Ok((None, is_newest_seen)) };

        // The transaction's own commit or rollback record can only be at or above its start timestamp.
        let state = if *commit_ts >= self.start_ts {
            mvcc.recorded_state(&mutation.key, self.start_ts)?
        } else {
            TxnKeyState::Absent
        };
        let reason = match state {
            TxnKeyState::Absent if *commit_ts <= seen_ts => return Ok((newest, is_newest_seen)),
            TxnKeyState::RolledBack => Reason::SelfRolledBack,
            // The transaction's own commit is a conflict too, even below `seen_ts`. The caller turns that into success.
            _ => reason,
        };
        let requested_lock = self.base_lock(LockKind::Lock);
        Err(Error::conflict(&mutation.key, &requested_lock, *commit_ts, record, reason))
    }

    /// Checks the client's assertion that the key does or does not exist. Level *fast* uses only records already read.
    fn check_assertion(
        &self,
        reader: &mut MvccReader<'_>,
        mutation: &Mutation,
        newest: Option<NewestRecord>,
    ) -> Result<()> {
        if mutation.assertion == Assertion::None || self.assertion_level == AssertionLevel::Off {
            return Ok(());
        }

        let newest_change = match newest {
            Some(newest)
                if newest.as_ref().is_none_or(|(_, record)| record.kind.changes_data()) =>
            {
                newest
            }
            _ if self.assertion_level == AssertionLevel::Fast => return Ok(()),
            _ => reader.newest_change(&mutation.key, Ts::MAX)?,
        };
        let exists =
            newest_change.as_ref().is_some_and(|(_, record)| record.kind == RecordKind::Put);
        if exists == (mutation.assertion == Assertion::Exist) {
            return Ok(());
        }

        Err(Error::AssertionFailed(Box::new(AssertionFailed {
            key: mutation.key.user_key()?,
            start_ts: self.start_ts.get(),
            assertion: mutation.assertion.into(),
            existing_start_ts: newest_change
                .as_ref()
                .map_or(0, |(_, record)| record.start_ts.get()),
            existing_commit_ts: newest_change.map_or(0, |(ts, _)| ts.get()),
        })))
    }

    fn lock_not_found_error(&self, key: &Key, reason: &'static str) -> Result<Error> {
        Ok(Error::PessimisticLockNotFound { key: key.user_key()?, start_ts: self.start_ts, reason })
    }
}

/// The newest record of a key and its timestamp, if it has one.
type NewestRecord = Option<(Ts, WriteRecord)>;

/// Returns the newest put or delete at or below `newest`.
fn change_at_or_below(
    reader: &mut MvccReader<'_>,
    key: &Key,
    newest: &NewestRecord,
) -> Result<NewestRecord> {
    match newest {
        Some((ts, record)) if !record.kind.changes_data() => Ok(reader.newest_change(key, *ts)?),
        other => Ok(other.clone()),
    }
}

fn is_put((_, record): (Ts, WriteRecord)) -> bool {
    record.kind == RecordKind::Put
}
