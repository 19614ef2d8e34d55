//! An in-memory copy of the locks of a region that this store leads. It is filled by one scan, and then
//! [`super::replica_table`] updates it from applied entries. Repeated scans would have to skip the tombstones of all
//! recent transactions.
//!
//! **Invariant.** From the index of its one scan on, the table has exactly the locks of the applied index. Checked by
//! `entries_that_are_applied_during_the_scan_win`.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::types::Ts;

use crate::engine::{ColumnFamily, Operation};
use crate::planted::planted_bug;

/// The memory limit of one table, about 8,000 locks. A region with more is part of a large transaction, and gets no
/// table.
pub const BYTES_MAX: usize = 1 << 20;
/// The memory that a lock uses in addition to its key.
pub const LOCK_BYTES: usize = 96;

/// Returns the highest timestamp at which a stored lock cannot commit a change, or `None` if it changes nothing. This
/// crate cannot decode locks.
pub type LockDecoder = fn(&[u8]) -> Option<Ts>;

/// Data keys, each with the result of [`LockDecoder`].
pub type Locks = Vec<(Bytes, Ts)>;

/// The locks of one region, by data key.
pub(super) struct LockTable {
    /// Identifies the table, so that a scan started for an earlier table is not added to this one.
    pub(super) id: u64,
    decode: LockDecoder,
    /// A value of `None` marks a lock that was removed during the scan, so that the scan cannot bring it back.
    locks: BTreeMap<Bytes, Option<Ts>>,
    /// The applied index of the scanned view, or `None` while the scan is running.
    scanned_at: Option<u64>,
    /// The approximate memory usage.
    pub(super) bytes: usize,
}

impl LockTable {
    pub(super) fn new(id: u64, decode: LockDecoder) -> LockTable {
        LockTable { id, decode, locks: BTreeMap::new(), scanned_at: None, bytes: 0 }
    }

    /// Updates the table for an applied operation. Returns `false` if the table is now invalid and must be dropped.
    pub(super) fn apply(&mut self, operation: &Operation) -> bool {
        match operation {
            Operation::Put(ColumnFamily::Lock, key, lock) => self.set(key, (self.decode)(lock)),
            Operation::Delete(ColumnFamily::Lock, key) => self.set(key, None),
            Operation::DeleteRange(ColumnFamily::Lock, _) => return false,
            _ => {}
        }
        true
    }

    /// Adds the locks of a view at `index`, which was taken after the table was created.
    pub(super) fn add_scan(&mut self, index: u64, scanned: Locks) {
        planted_bug!(LockTableUnscanned, let scanned = Locks::new());
        let applied = std::mem::take(&mut self.locks);
        self.scanned_at = Some(index);
        self.bytes = 0;

        for (key, ts) in scanned {
            self.set(&key, Some(ts));
        }

        // Entries that were applied during the scan take precedence over it.
        for (key, ts) in applied {
            self.set(&key, ts);
        }
    }

    /// Returns the locks as of the published `applied_index`, or `None` if the scan is unfinished or ahead of it.
    pub(super) fn locks_at(&self, applied_index: u64) -> Option<Locks> {
        // A view that is ahead of the published index lacks the locks whose commits lie beyond that index.
        if self.scanned_at? > applied_index {
            return None;
        }

        let locks = self.locks.iter().filter_map(|(key, ts)| ts.map(|ts| (key.clone(), ts)));
        Some(locks.collect())
    }

    /// Sets the lock on `key`, or removes it if `ts` is `None`.
    fn set(&mut self, key: &[u8], ts: Option<Ts>) {
        if self.locks.remove(key).is_some() {
            self.bytes -= LOCK_BYTES + key.len();
        }

        if ts.is_some() || self.scanned_at.is_none() {
            // Copy the key, which would otherwise keep its whole raft entry in memory.
            self.locks.insert(Bytes::copy_from_slice(key), ts);
            self.bytes += LOCK_BYTES + key.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_are_applied_during_the_scan_win() {
        let lock = |key: &'static str, ts: u64| (Bytes::from(key), Ts::from(ts));
        let mut table = LockTable::new(0, |_| Some(9.into()));
        table.apply(&Operation::Delete(ColumnFamily::Lock, "a".into()));
        table.apply(&Operation::Put(ColumnFamily::Lock, "b".into(), Bytes::new()));
        assert_eq!(table.locks_at(7), None);
        table.add_scan(7, vec![lock("a", 1), lock("b", 1), lock("c", 1)]);
        assert_eq!(
            (table.locks_at(6), table.locks_at(7)),
            (None, Some(vec![lock("b", 9), lock("c", 1)]))
        );
        assert_eq!(table.bytes, 2 * (LOCK_BYTES + 1));
        assert!(!table.apply(&Operation::DeleteRange(ColumnFamily::Lock, Default::default())));
    }
}
