//! PessimisticLock: reserves keys before they are written, so that a statement sees their newest version and keeps it.
//!
//! A request locks all its keys or none. Each key is checked in this order:
//!
//! 1. Another transaction's lock: the request may wait ([`PessimisticLockResult::Wait`]), which the executor handles.
//! 2. The transaction's own lock: raise its `for_update_ts` and TTL.
//! 3. A version newer than `for_update_ts`: a conflict, and the client retries with a newer timestamp. With *force*,
//!    the key is locked anyway, at that version's timestamp, and its value is returned.
//! 4. The transaction's own rollback record: fail, because the transaction is over.
//! 5. A value where the key must be absent: fail, because the key exists.
//! 6. Otherwise lock the key, unless it has no value and `lock_only_if_exists` is set.
//!
//! As in TiKV, a request that has waited gets a conflict when its turn comes, even if nothing was written
//! ([`PessimisticLock::retry_error`]). Clients rely on this to rerun the statement at a new timestamp. With *force*,
//! the request gets the lock instead. The executor lets no new request overtake either kind of waiter.
//!
//! A request for a shared lock joins the existing holders, unless a writer is already waiting: a stream
//! of shared requests would starve it. Only a sole holder can make a shared lock exclusive.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use skerry_proto::types::Ts;

use crate::account;
use crate::mvcc::{Changes, Key, Lock, LockKind, Mvcc, MvccReader, RecordKind, WriteRecord};
use crate::txn::error::{Error, Reason, Result, WriteConflict};
use crate::txn::lock_waits::LockWaits;
use crate::txn::{WriteCommand, WriteContext};

/// The most transactions that may share a key; further ones wait. Every change rewrites all holders' locks.
pub(crate) const SHARED_HOLDERS_MAX: usize = 256;

/// Acquires pessimistic locks on keys in one region.
#[derive(Clone, Debug)]
pub struct PessimisticLock {
    /// The keys, and whether each must not exist.
    pub keys: Vec<(Key, bool)>,
    /// The user key whose lock decides for the whole transaction.
    pub primary: Bytes,
    pub start_ts: Ts,
    /// The lock's TTL, counted from the physical part of `start_ts`.
    pub ttl_ms: u64,
    /// The newest version that the statement has seen.
    pub for_update_ts: Ts,
    /// Lower bound of the commit timestamp; 0 for none.
    pub min_commit_ts: Ts,
    /// Return the newest value of each key.
    pub return_values: bool,
    /// Return whether each key has a value.
    pub check_existence: bool,
    /// Leave keys without a value unlocked.
    pub lock_only_if_exists: bool,
    /// Lock even if there is a newer version. Allowed for a single key only.
    pub force: bool,
    /// Fail with the blocking lock instead of waiting, even if the wait would be a deadlock.
    pub no_wait: bool,
    /// Whether other transactions may hold the keys too.
    pub mode: LockMode,
}

/// Whether a lock excludes all other transactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LockMode {
    /// Only this transaction holds the keys.
    #[default]
    Exclusive,
    /// Several transactions may hold the keys, and none of them may write them.
    Shared {
        /// Keys whose holders must not be joined, because a writer is waiting. Filled in by the executor.
        keys_with_waiting_writers: BTreeSet<Key>,
    },
}

impl LockMode {
    /// The shared mode as a client requests it, before the executor has looked for waiting writers.
    pub const SHARED: LockMode = LockMode::Shared { keys_with_waiting_writers: BTreeSet::new() };

    /// Whether a request in this mode may join the transactions that hold `other_locks` on `key`.
    fn can_share(&self, key: &Key, other_locks: &[Lock]) -> bool {
        let LockMode::Shared { keys_with_waiting_writers } = self else { return false };

        let has_capacity = other_locks.iter().all(|lock| lock.is_shared)
            && other_locks.len() < SHARED_HOLDERS_MAX
            && other_locks.iter().map(Lock::key_bytes).sum::<usize>() < Lock::BYTES_MAX;
        has_capacity && !keys_with_waiting_writers.contains(key)
    }
}

/// The result of a [`PessimisticLock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PessimisticLockResult {
    /// One result per key, in request order.
    Done(Vec<KeyLockResult>),
    /// Blocked by the locks of other transactions. Nothing was written; rerun the command when the first is released.
    Wait { key: Key, locks: Vec<Lock> },
}

/// The result for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyLockResult {
    /// The newest value, if it was requested or the lock was forced over a newer version.
    pub value: Option<Bytes>,
    /// Whether the key has a value, if that is known.
    pub exists: Option<bool>,
    /// The commit timestamp of the newer version that the lock was forced over; 0 if there is none.
    pub locked_with_conflict_ts: Ts,
}

impl WriteCommand for PessimisticLock {
    type Output = PessimisticLockResult;

    fn keys(&self) -> Vec<Key> {
        self.keys.iter().map(|(key, _)| key.clone()).collect()
    }

    fn locking_start_ts(&self) -> Option<Ts> {
        Some(self.start_ts)
    }

    /// The request reads values, or checks their absence, at `for_update_ts`. That result must stay true.
    fn required_max_ts(&self) -> Ts {
        self.for_update_ts
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts.max(self.for_update_ts).max(self.min_commit_ts)
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<Self::Output> {
        self.check_request()?;

        let mut results = Vec::with_capacity(self.keys.len());
        let mut locked_keys = BTreeSet::new();
        for (key, must_not_exist) in &self.keys {
            let (own_lock, other_locks) = mvcc.reader.own_and_other_locks(key, self.start_ts)?;
            let (result, lock) = match own_lock {
                Some(own_lock) => {
                    self.lock_again(&mut mvcc.reader, key, *must_not_exist, own_lock, &other_locks)?
                }
                None if other_locks.is_empty() || self.mode.can_share(key, &other_locks) => {
                    self.lock_first_time(mvcc, key, *must_not_exist)?
                }
                None => {
                    // A request locks all its keys or none.
                    mvcc.changes = Changes::new();
                    return Ok(PessimisticLockResult::Wait {
                        key: key.clone(),
                        locks: other_locks,
                    });
                }
            };

            // A request may name a key twice. It gets two results, but the lock is written once.
            if let Some(lock) = lock
                && locked_keys.insert(key)
            {
                mvcc.lock(key, lock, None)?;
            }
            results.push(result);
        }

        Ok(PessimisticLockResult::Done(results))
    }
}

impl PessimisticLock {
    /// Whether the request is for shared locks.
    pub fn is_shared(&self) -> bool {
        self.mode != LockMode::Exclusive
    }

    /// Returns the request, adjusted so that a shared lock does not overtake waiting writers.
    pub(crate) fn queued_behind_writers(&self, waits: &LockWaits) -> Cow<'_, PessimisticLock> {
        if !self.is_shared() {
            return Cow::Borrowed(self);
        }

        let keys_with_waiting_writers =
            self.keys().into_iter().filter(|key| waits.has_exclusive_waiter(key)).collect();
        Cow::Owned(PessimisticLock {
            mode: LockMode::Shared { keys_with_waiting_writers },
            ..self.clone()
        })
    }

    fn check_request(&self) -> Result<()> {
        if self.force && self.keys.len() != 1 {
            let text = "a forced lock request must have exactly one key";
            return Err(Error::Invalid(text.to_string()));
        }

        // `for_update_ts` may be below `start_ts`. A write between the two is an ordinary conflict.
        if self.for_update_ts == Ts::ZERO {
            let text = "a pessimistic lock needs a for_update_ts";
            return Err(Error::Invalid(text.to_string()));
        }
        Ok(())
    }

    /// Handles a key that the transaction has already locked: a duplicate request, or a later statement.
    /// Returns the key's result, and the lock to write if it has changed.
    fn lock_again(
        &self,
        reader: &mut MvccReader<'_>,
        key: &Key,
        must_not_exist: bool,
        lock: Lock,
        other_locks: &[Lock],
    ) -> Result<(KeyLockResult, Option<Lock>)> {
        if !lock.is_pessimistic() {
            return Err(Error::LockKindMismatch {
                key: key.user_key()?,
                start_ts: self.start_ts,
                found: lock.kind,
            });
        }
        if !self.is_shared() && !other_locks.is_empty() {
            return Err(Error::LockStillShared { key: key.user_key()? });
        }

        // An earlier attempt forced the lock over a newer version, but its response was lost.
        let was_forced = self.force && lock.for_update_ts > self.for_update_ts;
        let for_update_ts = self.for_update_ts.max(lock.for_update_ts);
        let newest = reader.visible_put(key, for_update_ts)?;
        let conflict_ts = if was_forced { lock.for_update_ts } else { Ts::ZERO };
        let result = self.key_result(reader, key, must_not_exist, newest, conflict_ts)?;

        // A later statement may have chosen a new primary key, if the first statement failed to lock the old one.
        let is_later_statement = self.for_update_ts > lock.for_update_ts;
        let updated_lock = Lock {
            primary: if is_later_statement { self.primary.clone() } else { lock.primary.clone() },
            for_update_ts,
            ttl_ms: lock.ttl_ms.max(self.ttl_ms),
            min_commit_ts: lock.min_commit_ts.max(self.min_commit_ts),
            is_shared: lock.is_shared && self.is_shared(),
            ..lock.clone()
        };
        let is_changed = updated_lock != lock;
        Ok((result, is_changed.then_some(updated_lock)))
    }

    /// Handles a key that the transaction has not locked yet. Returns the key's result, and the lock to write, if any.
    fn lock_first_time(
        &self,
        mvcc: &mut Mvcc<'_>,
        key: &Key,
        must_not_exist: bool,
    ) -> Result<(KeyLockResult, Option<Lock>)> {
        let newest = mvcc.reader.newest_record(key, Ts::MAX)?;
        // A forced request reads the newer version, so it has seen the key as of that commit.
        let conflict = newest.clone().filter(|(ts, _)| self.force && *ts > self.for_update_ts);
        let conflict_ts = conflict.as_ref().map_or(Ts::ZERO, |(commit_ts, _)| *commit_ts);
        let lock = Lock {
            for_update_ts: self.for_update_ts.max(conflict_ts),
            min_commit_ts: self.min_commit_ts,
            is_shared: self.is_shared(),
            ..Lock::new(LockKind::Pessimistic, self.primary.clone(), self.start_ts, self.ttl_ms)
        };
        mvcc.check_lock(key, &lock)?;

        let reader = &mut mvcc.reader;
        let visible_put = match newest {
            Some((ts, record)) if record.kind == RecordKind::Put => Some((ts, record)),
            Some((_, record)) if record.kind == RecordKind::Delete => None,
            // The newest record changed nothing, so an older one determines the value.
            Some((ts, _)) => reader.visible_put(key, ts)?,
            None => None,
        };
        let exists = visible_put.is_some();

        // A forced request that would leave the key unlocked can promise nothing about the newer version, so the
        // statement must run again.
        let stays_unlocked = if exists { must_not_exist } else { self.lock_only_if_exists };
        if stays_unlocked && let Some((commit_ts, record)) = conflict {
            return Err(Error::conflict(key, &lock, commit_ts, &record, Reason::PessimisticRetry));
        }

        let result = self.key_result(reader, key, must_not_exist, visible_put, conflict_ts)?;
        let should_lock = exists || !self.lock_only_if_exists;
        Ok((result, should_lock.then_some(lock)))
    }

    /// Builds a key's result from its visible put, if any. Fails if the key exists but must not.
    fn key_result(
        &self,
        reader: &mut MvccReader<'_>,
        key: &Key,
        must_not_exist: bool,
        visible_put: Option<(Ts, WriteRecord)>,
        locked_with_conflict_ts: Ts,
    ) -> Result<KeyLockResult> {
        if must_not_exist && visible_put.is_some() {
            return Err(Error::AlreadyExists { key: key.user_key()? });
        }

        let is_forced = locked_with_conflict_ts != Ts::ZERO;
        let wants_value = self.return_values || is_forced;
        let exists = (wants_value || self.check_existence).then_some(visible_put.is_some());
        let value = match visible_put {
            Some((_, record)) if wants_value => Some(reader.load_value(key, record)?),
            _ => None,
        };
        account::charge(value.as_ref().map_or(0, Bytes::len))?;
        Ok(KeyLockResult { value, exists, locked_with_conflict_ts })
    }

    /// Returns the conflict error for a request that waited for `key` until transaction `released_by` unlocked it.
    pub fn retry_error(&self, key: &Key, released_by: Ts) -> Result<Error> {
        Ok(Error::WriteConflict(Box::new(WriteConflict {
            key: key.user_key()?,
            start_ts: self.start_ts,
            primary: self.primary.clone(),
            conflict_start_ts: released_by,
            conflict_commit_ts: Ts::ZERO,
            reason: Reason::PessimisticRetry,
        })))
    }
}
