//! Orders reads against async and one-phase commits, using the highest timestamp read (`max_ts`) and in-memory locks.
//!
//! A two-phase commit gets its timestamp from the scheduler after all its locks are written, so no read above that
//! timestamp can miss them. Async and one-phase commits choose the timestamp on the store, *while* writing their locks.
//! It must be above every read that did not see those locks:
//!
//! | | a reader at `ts` | a writer |
//! | --- | --- | --- |
//! | 1 | raises `max_ts` to `ts` | takes its latches and its view, runs its checks |
//! | 2 | fails if an in-memory lock blocks it | atomically reads `max_ts` and publishes its locks in memory |
//! | 3 | takes its view | writes, then removes its locks from memory |
//!
//! **Invariant.** If the writer reaches step 2 first, the reader sees the lock. If the reader does, `max_ts` is already
//! raised and the writer commits above `ts`. A lock leaves memory only once new views contain it. Checked by
//! `a_read_of_a_key_meets_the_lock_or_lies_below_the_commit`.
//!
//! This works only within one store. A new leader must raise `max_ts` above all reads of its predecessors before it
//! publishes ([`crate::txn::WriteCommand::needs_synced_max_ts`]).
//!
//! Nothing here waits. Regions matter only for follower reads, which check a whole region at once.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::RwLock;
use skerry_proto::metapb;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::engine::keys::data_range;
use skerry_raftstore::message::external::ReadGuard;

use crate::mvcc::{Key, Lock, LockCheck, ReadRules};
use crate::planted::planted_bug;
use crate::txn::error::{Error, Result};

/// `max_ts` and the in-memory lock table. One per store.
#[derive(Debug, Default)]
pub struct ConcurrencyManager {
    /// The highest timestamp read on this store.
    max_ts: AtomicU64,
    /// Locks that are being written. There is at most one per key, because its writer holds the key's latch.
    locks: RwLock<BTreeMap<Key, Arc<Lock>>>,
    /// The size of `locks`. Updated under its write lock, but read without locking: it is nearly always 0.
    lock_count: AtomicUsize,
}

impl ConcurrencyManager {
    pub fn new() -> Arc<ConcurrencyManager> {
        Arc::new(ConcurrencyManager::default())
    }

    /// The highest timestamp read on this store.
    pub fn max_ts(&self) -> Ts {
        Ts::from(self.max_ts.load(Ordering::SeqCst))
    }

    /// Makes all later async and one-phase commits choose a timestamp above `ts`. [`Ts::MAX`] means "newest" and raises
    /// nothing: such a read is blocked by every lock that may already be committed.
    pub fn raise_max_ts(&self, ts: Ts) {
        planted_bug!(MaxTsNotRaised, return);
        if ts != Ts::MAX {
            self.max_ts.fetch_max(ts.get(), Ordering::SeqCst);
        }
    }

    /// Fails if an in-memory lock blocks a read of `key`. Call after [`ConcurrencyManager::raise_max_ts`].
    pub fn check_key(&self, key: &Key, rules: &ReadRules) -> Result<()> {
        // Safe because `lock_count` and `max_ts` are sequentially consistent: a writer that is not counted yet will see
        // our timestamp.
        if self.lock_count.load(Ordering::SeqCst) == 0 {
            return Ok(());
        }

        let lock = self.locks.read().get(key).cloned();
        lock.map_or(Ok(()), |lock| check_lock(key, &lock, rules))
    }

    /// Fails if an in-memory lock blocks a read of a range of data keys. Call after raising `max_ts`.
    pub fn check_range(&self, range: &KeyRange, rules: &ReadRules) -> Result<()> {
        for (key, lock) in &self.locks_in(range) {
            check_lock(key, lock, rules)?;
        }
        Ok(())
    }

    /// Returns the in-memory locks in a range of data keys, in key order.
    pub fn locks_in(&self, range: &KeyRange) -> Vec<(Key, Arc<Lock>)> {
        if self.lock_count.load(Ordering::SeqCst) == 0 || range.is_empty() {
            return Vec::new();
        }

        let start = Key::from_encoded(&range.start);
        let end = Key::from_encoded(&range.end);
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&end) };

        let locks = self.locks.read();
        let in_range = locks.range::<Key, _>((Bound::Included(&start), end));
        in_range.map(|(key, lock)| (key.clone(), lock.clone())).collect()
    }

    /// Whether a lock in memory in a range of data keys may commit at or below `ts`.
    pub fn may_commit_below(&self, range: &KeyRange, ts: Ts) -> bool {
        self.locks_in(range).iter().any(|(_, lock)| lock.start_ts <= ts && lock.min_commit_ts <= ts)
    }

    /// Makes `locks` visible to reads until the returned guard is dropped. They all get the same `min_commit_ts`, above
    /// every read so far and not below `at_least`. Does nothing and returns `None` if that would exceed `max_commit_ts`
    /// (0 for no bound). The caller must hold the keys' latches.
    pub fn publish(
        self: &Arc<Self>,
        locks: Vec<(Key, Lock)>,
        at_least: Ts,
        max_commit_ts: Ts,
    ) -> Option<MemoryLockGuard> {
        let mut table = self.locks.write();
        // Count the locks before reading `max_ts`. A reader that still sees a count of 0 skips the table, but it has
        // then already raised `max_ts`.
        self.lock_count.fetch_add(locks.len(), Ordering::SeqCst);

        let above_reads = self.max_ts().next();
        planted_bug!(CommitAtRead, let above_reads = self.max_ts());
        let floor = above_reads.max(at_least);
        let min_commit_ts = locks.iter().map(|(_, lock)| lock.min_commit_ts).fold(floor, Ts::max);
        if max_commit_ts != Ts::ZERO && min_commit_ts > max_commit_ts {
            self.lock_count.fetch_sub(locks.len(), Ordering::SeqCst);
            return None;
        }

        let mut keys = Vec::with_capacity(locks.len());
        for (key, lock) in locks {
            let lock = Arc::new(Lock { min_commit_ts, ..lock.without_large_secondaries() });
            let replaced = table.insert(key.clone(), lock);
            assert!(replaced.is_none(), "{key:?} is published twice: its latch is not held");
            keys.push(key);
        }
        Some(MemoryLockGuard { concurrency: self.clone(), keys, min_commit_ts })
    }
}

/// Fails if the in-memory `lock` blocks a read under `rules`.
fn check_lock(key: &Key, lock: &Lock, rules: &ReadRules) -> Result<()> {
    match rules.check_lock(key, lock)? {
        LockCheck::Ignore => Ok(()),
        // The value of an in-memory lock is not in any view yet, so it cannot be read even if committed.
        LockCheck::Blocked | LockCheck::ReadThrough => Err(Error::locked(key, lock)),
    }
}

impl ReadGuard for ConcurrencyManager {
    /// Raises `max_ts` and checks the region's in-memory locks on behalf of a follower read. Returns `false` if a lock
    /// blocks the read, which then waits for that lock to reach the log instead of failing.
    fn prepare(&self, region: &metapb::Region, timestamp: u64) -> bool {
        let ts = Ts::from(timestamp);
        self.raise_max_ts(ts);
        let range = data_range(&region.start_key, &region.end_key);
        !self.may_commit_below(&range, ts)
    }
}

/// Keeps locks in memory until dropped. Hold it until the write succeeds or fails. If the outcome is unknown, hold it
/// until the write can no longer be applied.
#[derive(Debug)]
pub struct MemoryLockGuard {
    concurrency: Arc<ConcurrencyManager>,
    keys: Vec<Key>,
    min_commit_ts: Ts,
}

impl MemoryLockGuard {
    /// The locks' common `min_commit_ts`, which is above every read that did not see them.
    pub fn min_commit_ts(&self) -> Ts {
        self.min_commit_ts
    }
}

impl Drop for MemoryLockGuard {
    fn drop(&mut self) {
        let mut table = self.concurrency.locks.write();
        for key in &self.keys {
            table.remove(key);
        }
        self.concurrency.lock_count.fetch_sub(self.keys.len(), Ordering::SeqCst);
    }
}
