//! Decides which locks block a read.
//!
//! A read at `ts` must see every transaction that commits at or below `ts`. A lock's owner may still do so, in which
//! case the read fails with the lock. The client then looks up that transaction's status and retries.
//!
//! A lock blocks the read unless:
//!
//! 1. It changes no data, and only keeps other transactions from writing.
//! 2. Its owner started, or will commit, above `ts`.
//! 3. The client knows that its owner was rolled back or commits above `ts` (`resolved`).
//! 4. The read asks for the newest version (`Ts::MAX`) and this is the primary lock of a two-phase commit. The
//!    transaction is then uncommitted, and the read can be ordered before it. An async commit, by contrast, may be
//!    committed already.
//!
//! If the client knows that the owner committed at or below `ts` (`committed`), the read returns the lock's value.
//!
//! The isolation level *read committed* ignores locks.

use std::collections::BTreeSet;

use skerry_proto::types::Ts;

use super::{Key, Lock};
use crate::error::Result;

/// The isolation level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Sees every transaction that commits at or below the read timestamp.
    #[default]
    Snapshot,
    /// Sees the newest commit record at or below the read timestamp, and ignores locks.
    ReadCommitted,
}

/// A read's timestamp, and how it treats locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadRules {
    /// The read timestamp. [`Ts::MAX`] reads the newest version.
    pub ts: Ts,
    pub isolation: Isolation,
    /// Start timestamps of transactions that are known to be rolled back or to commit above `ts`.
    pub resolved: BTreeSet<Ts>,
    /// Start timestamps of transactions that are known to have committed at or below `ts`.
    pub committed: BTreeSet<Ts>,
}

/// The effect of a lock on a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockCheck {
    /// Ignore the lock and read the records.
    Pass,
    /// The key cannot be read until the owner's status is known.
    Blocked,
    /// The owner has committed, so the lock holds the newest version.
    SeeThrough,
}

impl ReadRules {
    /// Rules of a plain read at `ts`.
    pub fn at(ts: Ts) -> ReadRules {
        ReadRules { ts, ..ReadRules::default() }
    }

    /// Applies the rules above to `lock` on `key`.
    pub fn check_lock(&self, key: &Key, lock: &Lock) -> Result<LockCheck> {
        let is_later = lock.start_ts > self.ts || lock.min_commit_ts > self.ts;
        if self.isolation == Isolation::ReadCommitted
            || !lock.changes_data()
            || is_later
            || self.resolved.contains(&lock.start_ts)
        {
            return Ok(LockCheck::Pass);
        }
        if self.committed.contains(&lock.start_ts) {
            return Ok(LockCheck::SeeThrough);
        }
        let in_two_phases = !lock.use_async_commit && !lock.one_phase;
        if self.ts == Ts::MAX && in_two_phases && lock.primary == key.user_key()? {
            return Ok(LockCheck::Pass);
        }
        Ok(LockCheck::Blocked)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::LockKind;

    fn lock() -> Lock {
        Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts::from(10), 0)
    }

    fn check_lock(rules: &ReadRules, lock: Lock) -> LockCheck {
        rules.check_lock(&Key::of(b"k"), &lock).unwrap()
    }

    #[test]
    fn a_lock_blocks_reads_that_its_owner_could_still_commit_below() {
        let at = |ts| ReadRules::at(Ts::from(ts));
        assert_eq!(check_lock(&at(9), lock()), LockCheck::Pass, "it began later");
        assert_eq!(check_lock(&at(10), lock()), LockCheck::Blocked);
        let pushed = Lock { min_commit_ts: Ts::from(20), ..lock() };
        assert_eq!(check_lock(&at(19), pushed.clone()), LockCheck::Pass, "it will commit later");
        assert_eq!(check_lock(&at(20), pushed), LockCheck::Blocked);
        for kind in [LockKind::Lock, LockKind::Pessimistic] {
            assert_eq!(
                check_lock(&at(20), Lock { kind, ..lock() }),
                LockCheck::Pass,
                "it changes nothing"
            );
        }
        let delete = Lock { kind: LockKind::Delete, ..lock() };
        assert_eq!(check_lock(&at(20), delete.clone()), LockCheck::Blocked);
        let unlocked = ReadRules { isolation: Isolation::ReadCommitted, ..at(20) };
        assert_eq!(check_lock(&unlocked, delete), LockCheck::Pass);
    }

    #[test]
    fn a_reader_that_knows_the_owners_end_is_not_held_up() {
        let resolved = ReadRules { resolved: [Ts::from(10)].into(), ..ReadRules::at(Ts::from(20)) };
        assert_eq!(check_lock(&resolved, lock()), LockCheck::Pass);
        let committed =
            ReadRules { committed: [Ts::from(10)].into(), ..ReadRules::at(Ts::from(20)) };
        assert_eq!(check_lock(&committed, lock()), LockCheck::SeeThrough);
        let other = Lock { start_ts: Ts::from(11), ..lock() };
        assert_eq!(check_lock(&resolved, other.clone()), LockCheck::Blocked);
        assert_eq!(check_lock(&committed, other), LockCheck::Blocked);
    }

    #[test]
    fn a_read_of_the_newest_comes_before_a_primary_that_is_not_committed() {
        let newest = ReadRules::at(Ts::MAX);
        assert_eq!(check_lock(&newest, lock()), LockCheck::Pass);
        let secondary = Lock { primary: Bytes::from_static(b"other"), ..lock() };
        assert_eq!(
            check_lock(&newest, secondary),
            LockCheck::Blocked,
            "its primary may be committed"
        );
        let asynchronous = Lock { use_async_commit: true, ..lock() };
        assert_eq!(
            check_lock(&newest, asynchronous),
            LockCheck::Blocked,
            "it may be committed itself"
        );
        assert_eq!(check_lock(&newest, Lock { one_phase: true, ..lock() }), LockCheck::Blocked);
    }
}
