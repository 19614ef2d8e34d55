//! The locks of a region that this store leads, kept from its log by [`super::replica_table`]. Scanning them again and
//! again would pass the tombstones of all recent transactions.
//!
//! **Invariant.** From the index of its one scan on, the table has exactly the locks of the applied index. Checked by
//! `entries_that_are_applied_during_the_scan_win`.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::types::Ts;

use crate::engine::{ColumnFamily, Operation};
use crate::planted::planted;

/// About 8,000 locks. A region with more is part of a large transaction, and has no table.
pub const BYTES_MAX: usize = 1 << 20;
/// The memory of a lock besides its key.
pub const LOCK_BYTES: usize = 96;

/// Returns the highest timestamp at which a stored lock cannot commit a change, or `None` if it changes nothing. This
/// crate cannot decode locks.
pub type LockDecoder = fn(&[u8]) -> Option<Ts>;

/// Data keys, each with the result of [`LockDecoder`].
pub type Locks = Vec<(Bytes, Ts)>;

pub(super) struct LockTable {
    /// Identifies the table, for the scan that belongs to it.
    pub(super) id: u64,
    decode: LockDecoder,
    /// `None` for a lock that was removed before the scan has arrived.
    locks: BTreeMap<Bytes, Option<Ts>>,
    scanned_at: Option<u64>,
    pub(super) bytes: usize,
}

impl LockTable {
    pub(super) fn new(id: u64, decode: LockDecoder) -> LockTable {
        LockTable { id, decode, locks: BTreeMap::new(), scanned_at: None, bytes: 0 }
    }

    /// Returns whether the table is still right.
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
        planted!(LockTableUnscanned, let scanned = Locks::new());
        let applied = std::mem::take(&mut self.locks);
        (self.scanned_at, self.bytes) = (Some(index), 0);
        for (key, ts) in scanned.into_iter().map(|(key, ts)| (key, Some(ts))).chain(applied) {
            self.set(&key, ts);
        }
    }

    /// A view can be ahead of the published index, and then lacks locks whose commits lie beyond that index.
    pub(super) fn locks_at(&self, applied_index: u64) -> Option<Locks> {
        let locks = self.locks.iter().filter_map(|(key, ts)| Some((key.clone(), (*ts)?)));
        (self.scanned_at? <= applied_index).then(|| locks.collect())
    }

    fn set(&mut self, key: &[u8], ts: Option<Ts>) {
        if self.locks.remove(key).is_some() {
            self.bytes -= LOCK_BYTES + key.len();
        }
        if ts.is_some() || self.scanned_at.is_none() {
            // A copy, because the key shares the memory of its whole entry.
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
