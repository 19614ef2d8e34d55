//! The exceptions by which a read may pass a lock that would block it ([`Mvcc::get`]).
//!
//! | the read | the lock | so the read |
//! | --- | --- | --- |
//! | asks only for [`Isolation::ReadCommitted`] | any | ignores the lock |
//! | knows that the transaction is rolled back, or was pushed above it | of that transaction | ignores the lock |
//! | knows that the transaction has committed below it | of that transaction | takes the value from the lock |
//! | wants the newest version, at [`Ts::MAX`] | the primary lock of a two-phase commit | ignores the lock |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_proto::types::Ts;

use super::error::{self, Error};
use super::{Key, Lock, Mvcc, Version};
use crate::error::Result;

/// A read's timestamp, and what its client has learned about the locks that blocked an earlier attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadRules {
    /// The read timestamp. [`Ts::MAX`] reads the newest version.
    pub ts: Ts,
    pub isolation: Isolation,
    /// Start timestamps of transactions whose locks can be ignored: they are rolled back, or commit above `ts`.
    pub resolved_locks: BTreeSet<Ts>,
    /// Start timestamps of transactions that are known to have committed at or below `ts`.
    pub committed_locks: BTreeSet<Ts>,
    /// Collects the locks that the read bypasses because of the two sets above. Present only if the store will verify
    /// the client's claims after the read.
    pub bypassed_locks: Option<BypassedLocks>,
}

/// The locks that a read has bypassed because its client claimed to know their outcome: one for each start timestamp
/// and primary key. Clones share the same collection, and only clones compare equal.
#[derive(Clone, Debug, Default)]
pub struct BypassedLocks(Arc<Mutex<BTreeMap<(Ts, Bytes), Lock>>>);

impl BypassedLocks {
    fn add(&self, lock: &Lock) {
        let summary = Lock::new(lock.kind, lock.primary.clone(), lock.start_ts, lock.ttl_ms);
        let mut locks = self.0.lock();
        locks.insert((lock.start_ts, lock.primary.clone()), summary);
    }

    /// Removes and returns the locks collected so far.
    pub fn take(&self) -> Vec<Lock> {
        let mut locks = self.0.lock();
        std::mem::take(&mut *locks).into_values().collect()
    }
}

impl PartialEq for BypassedLocks {
    fn eq(&self, other: &BypassedLocks) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for BypassedLocks {}

/// The isolation level of a read.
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
    Ignore,
    /// The key cannot be read until the outcome of the lock's transaction is known.
    Blocked,
    /// The transaction has committed, so the lock holds the newest version.
    ReadThrough,
}

impl ReadRules {
    /// Returns the rules of a first attempt to read at `ts`.
    pub fn at(ts: Ts) -> ReadRules {
        ReadRules { ts, ..ReadRules::default() }
    }

    /// Decides whether `lock` blocks the read.
    pub fn check_lock(&self, key: &Key, lock: &Lock) -> Result<LockCheck> {
        if !lock.blocks_read_at(self.ts) || self.isolation == Isolation::ReadCommitted {
            return Ok(LockCheck::Ignore);
        }

        let is_resolved = self.resolved_locks.contains(&lock.start_ts);
        if is_resolved || self.committed_locks.contains(&lock.start_ts) {
            if let Some(bypassed_locks) = &self.bypassed_locks {
                bypassed_locks.add(lock);
            }
            return Ok(if is_resolved { LockCheck::Ignore } else { LockCheck::ReadThrough });
        }

        // While its primary key is locked, a two-phase transaction has not committed. (One-phase locks are in memory.)
        let is_two_phase = !lock.use_async_commit && !lock.one_phase;
        if self.ts == Ts::MAX && is_two_phase && lock.primary == key.user_key()? {
            return Ok(LockCheck::Ignore);
        }
        Ok(LockCheck::Blocked)
    }
}

impl Mvcc<'_> {
    /// Like [`Mvcc::get`], with the exceptions of `rules`. A value that is taken from a lock has commit timestamp 0.
    pub fn get_with_rules(
        &mut self,
        key: &Key,
        rules: &ReadRules,
    ) -> error::Result<Option<Version>> {
        let lock = match self.get(key, rules.ts) {
            Err(Error::Locked { lock, .. }) => lock,
            result => return result,
        };

        match rules.check_lock(key, &lock)? {
            LockCheck::Ignore => self.get_committed(key, rules.ts),
            LockCheck::Blocked => Err(Error::locked(key, &lock)),
            LockCheck::ReadThrough => {
                let value = self.reader.load_prewritten_value(key, *lock)?;
                Ok(value.map(|value| Version { value, commit_ts: Ts::ZERO }))
            }
        }
    }
}
