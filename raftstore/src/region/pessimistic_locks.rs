//! The pessimistic locks that a region's leader keeps in memory instead of replicating them.
//!
//! The table holds entries of the `lock` family, which this crate cannot decode. The transaction layer reads and
//! changes it through a [view](crate::message::RegionView), under the latches of the keys. The leader removes the
//! entries that it overwrites, and decides how long the table lasts (`raftstore/src/peer/pessimistic_locks.rs`).
//!
//! **Invariant.** The tables of a store stay within their limits, and return their share when they are dropped.
//! Checked by `a_batch_is_applied_whole_and_only_within_both_limits`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::config::RaftConfig;
use crate::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};
use crate::planted::planted_bug;

/// The memory limit of one region, which is enough for about 2,000 locks.
const REGION_BYTES_MAX: usize = 512 << 10;
/// The memory that an entry uses in addition to its key and value.
const ENTRY_BYTES: usize = 160;

/// The in-memory pessimistic locks of one region, for one term and one key range.
#[derive(Debug)]
pub struct PessimisticLocks {
    table: Mutex<Table>,
    region_bytes_max: usize,
    /// The memory usage of all tables of the store.
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
}

#[derive(Debug, Default)]
struct Table {
    /// The encoded locks, by data key.
    entries: BTreeMap<Bytes, Bytes>,
    bytes: usize,
    /// Whether [`PessimisticLocks::try_apply`] refuses all batches.
    is_closed: bool,
}

impl PessimisticLocks {
    /// Creates an empty table. All tables of a store must share `store_bytes`.
    pub fn new(config: &RaftConfig, store_bytes: Arc<AtomicUsize>) -> Arc<PessimisticLocks> {
        Arc::new(PessimisticLocks {
            table: Mutex::default(),
            // All locks must fit into one raft entry.
            region_bytes_max: REGION_BYTES_MAX.min(config.entry_size_max.as_usize() / 2),
            store_bytes,
            // The entry caches are sized from the store's memory budget, and so is this limit.
            store_bytes_max: config.entry_caches_size_max.as_usize() / 4,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.table.lock().entries.is_empty()
    }

    /// Returns the entry of a data key.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.table.lock().entries.get(key).cloned()
    }

    /// Returns the keys and entries in `range`, in key order.
    pub fn entries_in(&self, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        let table = self.table.lock();
        let from_start = table.entries.range(range.start.clone()..);
        let in_range = from_start.take_while(|(key, _)| range.contains(key));
        in_range.map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }

    /// Applies a batch that only puts and deletes locks. Returns `false`, and changes nothing, if the table is closed
    /// or a limit could be exceeded. The caller must then replicate the batch.
    pub fn try_apply(&self, batch: &WriteBatch) -> bool {
        let put_bytes = |operation: &Operation| match operation {
            Operation::Put(_, key, entry) => memory_usage(key, entry),
            _ => 0,
        };
        let added_bytes: usize = batch.operations().iter().map(put_bytes).sum();

        let mut table = self.table.lock();
        if table.is_closed || table.bytes + added_bytes > self.region_bytes_max {
            return false;
        }
        let reserve = |used| Some(used + added_bytes).filter(|sum| *sum <= self.store_bytes_max);
        if self.store_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_err() {
            return false;
        }
        table.bytes += added_bytes;

        for operation in batch.operations() {
            match operation {
                Operation::Put(ColumnFamily::Lock, key, entry) => {
                    self.remove_from(&mut table, key);
                    table.entries.insert(key.clone(), entry.clone());
                }
                Operation::Delete(ColumnFamily::Lock, key) => self.remove_from(&mut table, key),
                other => panic!("only locks are kept in memory, not {other:?}"),
            }
        }
        true
    }

    /// Removes the entries of these keys, even from a closed table.
    pub(crate) fn remove(&self, keys: &[Bytes]) {
        let mut table = self.table.lock();
        for key in keys {
            self.remove_from(&mut table, key);
        }
    }

    /// Makes all later changes go through raft. The entries stay readable.
    pub(crate) fn close(&self) {
        planted_bug!(LocksInMemoryDuringMove, return);
        self.table.lock().is_closed = true;
    }

    fn remove_from(&self, table: &mut Table, key: &[u8]) {
        let Some(entry) = table.entries.remove(key) else { return };
        let bytes = memory_usage(key, &entry);
        table.bytes -= bytes;
        self.store_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for PessimisticLocks {
    fn drop(&mut self) {
        self.store_bytes.fetch_sub(self.table.get_mut().bytes, Ordering::Relaxed);
    }
}

fn memory_usage(key: &[u8], entry: &[u8]) -> usize {
    ENTRY_BYTES + key.len() + entry.len()
}

#[cfg(test)]
mod tests {
    use skerry_base::config::ByteSize;

    use super::*;

    /// Returns a batch that locks each of the one-letter `keys`.
    fn locking(keys: &str) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for key in keys.bytes() {
            batch.put(ColumnFamily::Lock, vec![key], "l");
        }
        batch
    }

    #[test]
    fn a_batch_is_applied_whole_and_only_within_both_limits() {
        // Each region has room for three locks, and the store for four.
        let lock_bytes = memory_usage(b"k", b"l") as u64;
        let config = RaftConfig {
            entry_size_max: ByteSize(2 * 3 * lock_bytes),
            entry_caches_size_max: ByteSize(4 * 4 * lock_bytes),
            ..RaftConfig::default()
        };
        let store_bytes = Arc::new(AtomicUsize::new(0));
        let first = PessimisticLocks::new(&config, store_bytes.clone());
        let second = PessimisticLocks::new(&config, store_bytes.clone());

        assert!(first.try_apply(&locking("ab")));
        assert!(first.try_apply(&locking("a")), "a replaced lock counts once");
        assert!(!first.try_apply(&locking("cd")), "the region has room for only one");
        assert_eq!(first.get(b"c"), None);
        assert!(!second.try_apply(&locking("xyz")), "the store has room for only two");

        first.remove(&["a".into()]);
        assert!(second.try_apply(&locking("xyz")));

        drop((first, second));
        assert_eq!(store_bytes.load(Ordering::Relaxed), 0);
    }
}
