//! Pessimistic locks in the leader's memory: which writes go there, and how a scan finds them.
//!
//! Commands do not know where a lock is. They read a key's entry from the data engine, or else from the view's
//! [`PessimisticLocks`], and return a batch. The executor applies the batch to that table if [`table_for`] allows it,
//! and replicates it otherwise. `docs/internals/transactions.md` says why a lost lock is harmless.
//!
//! **Invariant.** An open table has only keys without a stored lock. Otherwise a change of that lock would be hidden,
//! and its release would be lost. Checked by `transactional_seeds_hold`.

use std::sync::Arc;

use skerry_raftstore::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;

use super::Result;
use crate::mvcc::Lock;
use crate::planted::planted_bug;
use crate::storage::RegionView;

/// Returns the table that may take `batch` instead of raft: if it changes only pessimistic locks that are not stored.
pub(super) fn table_for(
    view: &RegionView,
    batch: &WriteBatch,
) -> Result<Option<Arc<PessimisticLocks>>> {
    let Some(table) = &view.pessimistic_locks else { return Ok(None) };

    for operation in batch.operations() {
        let key = match operation {
            Operation::Put(ColumnFamily::Lock, key, entry) if is_pessimistic(entry)? => key,
            Operation::Delete(ColumnFamily::Lock, key) => key,
            _ => return Ok(None),
        };
        planted_bug!(StoredLockChangedInMemory, continue);
        if view.data.get(ColumnFamily::Lock, key)?.is_some() {
            return Ok(None);
        }
    }
    Ok(Some(table.clone()))
}

/// Whether no holder of an entry has prewritten its lock.
fn is_pessimistic(entry: &[u8]) -> Result<bool> {
    Ok(Lock::decode_all_without_large_secondaries(entry)?.iter().all(Lock::is_pessimistic))
}

/// Calls `visit` with each data key in `range` that has a lock, stored or in memory, and with its entry. Goes in key
/// order until `visit` returns `true`, and returns whether it did.
///
/// Without latches, a scan may miss a pessimistic lock while the write that replaces it is in flight.
pub(crate) fn scan_locks_until(
    view: &RegionView,
    range: &KeyRange,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
) -> Result<bool> {
    let in_memory = view.pessimistic_locks.iter().flat_map(|table| table.entries_in(range));
    let mut in_memory = in_memory.peekable();
    let mut stored = view.data.cursor(ColumnFamily::Lock, range)?;
    let mut is_valid = stored.seek_to_first()?;
    loop {
        while let Some((key, entry)) =
            in_memory.next_if(|(key, _)| !is_valid || key[..] < *stored.key())
        {
            if visit(&key, &entry)? {
                return Ok(true);
            }
        }
        if !is_valid {
            return Ok(false);
        }

        // A lock that is being written out may be in both places.
        in_memory.next_if(|(key, _)| key[..] == *stored.key());
        if visit(stored.key(), stored.value())? {
            return Ok(true);
        }
        is_valid = stored.next()?;
    }
}
