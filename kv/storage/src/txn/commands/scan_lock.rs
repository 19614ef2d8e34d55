//! ScanLock: lists the locks of transactions that started at or below a timestamp, so that the caller can resolve them.
//! Before old versions are dropped, no transaction may remain that could still read or commit below it.
//!
//! In-memory locks are included: pessimistic ones, and those that are about to be written. The locks of one-phase
//! commits are not: they are never written, so there is nothing to resolve.
//!
//! Each holder of a shared lock is listed as a separate lock, which even old clients can resolve.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::types::Ts;

use crate::account;
use crate::mvcc::{Key, Lock};
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::in_memory_locks::scan_locks_until;
use crate::txn::timestamps::concurrency::ConcurrencyManager;
use crate::txn::{ReadCommand, encode_range, range_in_region};

/// Lists the locks in a range of one region.
#[derive(Clone, Debug)]
pub struct ScanLock {
    /// The highest start timestamp to include.
    pub max_ts: Ts,
    /// The inclusive lower bound, as a user key; empty for the region's start.
    pub start: Bytes,
    /// The exclusive upper bound. If empty or beyond the region, the region's end.
    pub end: Bytes,
    /// The most locks to return; 0 for all.
    pub limit: usize,
    /// The range's in-memory locks, collected before the view is taken.
    memory_locks: Vec<(Key, Arc<Lock>)>,
}

impl ScanLock {
    pub fn new(max_ts: Ts, start: Bytes, end: Bytes, limit: usize) -> ScanLock {
        ScanLock { max_ts, start, end, limit, memory_locks: Vec::new() }
    }
}

impl ReadCommand for ScanLock {
    /// Keys with their locks, in the order of keys.
    type Output = Vec<(Key, Lock)>;

    fn required_max_ts(&self) -> Ts {
        self.max_ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        self.memory_locks = concurrency.locks_in(&encode_range(&self.start, &self.end));
        Ok(())
    }

    fn run(&self, view: &RegionView) -> Result<Vec<(Key, Lock)>> {
        let Some(range) = range_in_region(view, &self.start, &self.end) else {
            return Ok(Vec::new());
        };
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        let is_listed = |lock: &Lock| lock.start_ts <= self.max_ts && !lock.one_phase;

        // A lock may be both in memory and in the view. The map removes such duplicates, and sorts by key.
        let mut locks: BTreeMap<(Key, Ts), Lock> = BTreeMap::new();
        for (key, lock) in &self.memory_locks {
            if range.contains(key.as_bytes()) && is_listed(lock) {
                locks.insert((key.clone(), lock.start_ts), Lock::clone(lock));
            }
        }

        let mut found_count = 0;
        scan_locks_until(view, &range, |key, entry| {
            let holders = Lock::decode_all_without_large_secondaries(entry)?;
            for lock in holders.into_iter().filter(is_listed) {
                account::charge(3 * size_of::<Lock>() + key.len() + lock.key_bytes())?;
                locks.insert((Key::from_encoded(key), lock.start_ts), lock);
                found_count += 1;
            }
            Ok(found_count >= limit)
        })?;

        Ok(locks.into_iter().take(limit).map(|((key, _), lock)| (key, lock)).collect())
    }
}
