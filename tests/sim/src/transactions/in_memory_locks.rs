//! Checks the pessimistic locks in the memory of leaders against their data engines, after every step of a store.
//!
//! * A lock in memory is current: the engine has no other lock on its key, no version that the lock has not seen,
//!   and no record of the lock's own transaction.
//! * A leader that drops a table in the middle of its term, for a split or a merge, has stored all its locks.
//!
//! A transfer ends the term, like a failure. `tests/quick/tests/simulation/pessimistic_locks.rs` checks that one.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::types::{RegionId, Ts};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;
use skerry_storage::mvcc::{Key, Lock, Mvcc, MvccReader, TxnKeyState};

use crate::invariants::{
    InvariantViolation, LOCK_IS_OPEN, MEMORY_LOCK_IS_CURRENT, MOVE_KEEPS_LOCKS, ensure,
};
use crate::world::World;

/// The tables of one store as of the last check, by region and term.
#[derive(Default)]
pub(super) struct LockTables {
    tables: BTreeMap<(RegionId, u64), Arc<PessimisticLocks>>,
    /// The store's number of disk writes at that check.
    write_count: u64,
}

impl LockTables {
    /// Returns the entry that a table has for `key`.
    pub(super) fn entry(&self, key: &Key) -> Option<bytes::Bytes> {
        self.tables.values().find_map(|table| table.get(key.as_bytes()))
    }
}

impl World {
    pub(crate) fn check_in_memory_locks(&mut self, node: usize) -> Result<(), InvariantViolation> {
        let write_count = self.nodes[node].disk().write_count();
        let engine = self.nodes[node].disk().engine();
        let Some(server) = &mut self.nodes[node].server else { return Ok(()) };
        let mut former = std::mem::take(&mut server.lock_tables);
        server.lock_tables.write_count = write_count;

        for status in self.invariants.statuses(node).filter(|status| status.is_leader) {
            let region_id = status.region.region_id();
            let table = server.pessimistic_locks(region_id);
            let former_table = former.tables.remove(&(region_id, status.term));
            let is_same = table.as_ref().map(Arc::as_ptr) == former_table.as_ref().map(Arc::as_ptr);

            if let Some(dropped) = former_table.filter(|table| !is_same && !table.is_empty())
                && !status.is_destroying
            {
                self.trace.count("txn: locks written out");
                check_stored(&dropped, &*engine.view())?;
            }

            let Some(table) = table else { continue };
            if !table.is_empty() && (!is_same || write_count != former.write_count) {
                check_current(&table, &*engine.view())?;
            }
            server.lock_tables.tables.insert((region_id, status.term), table);
        }

        if former.tables.values().any(|table| !table.is_empty()) {
            self.trace.count("txn: leader with locks in memory replaced");
        }
        Ok(())
    }
}

fn check_stored(table: &PessimisticLocks, view: &dyn View) -> Result<(), InvariantViolation> {
    for (key, entry) in table.entries_in(&KeyRange::default()) {
        let stored = view.get(ColumnFamily::Lock, &key).expect("in-memory reads succeed");
        ensure(stored.as_ref() == Some(&entry), MOVE_KEEPS_LOCKS, || {
            format!("{:?} had {:?}", Key::from_encoded(&key), Lock::decode_all(&entry))
        })?;
    }
    Ok(())
}

fn check_current(table: &PessimisticLocks, view: &dyn View) -> Result<(), InvariantViolation> {
    for (key, entry) in table.entries_in(&KeyRange::default()) {
        let key = Key::from_encoded(&key);
        let locks = Lock::decode_all(&entry).expect("stores write valid data");

        let mut reader = MvccReader::new(view);
        let stored = reader.locks(&key).expect("in-memory reads succeed");
        let newest = reader.newest_change(&key, Ts::MAX).expect("in-memory reads succeed");
        let changed_at = newest.map_or(Ts::ZERO, |(commit_ts, _)| commit_ts);

        let is_current = (stored.is_empty() || stored == locks)
            && locks.iter().all(|lock| changed_at <= lock.for_update_ts);
        ensure(is_current, MEMORY_LOCK_IS_CURRENT, || {
            format!(
                "{key:?} has {locks:?} in memory, {stored:?} on disk, and changed at {changed_at}"
            )
        })?;

        let mut mvcc = Mvcc::new(reader);
        for Lock { start_ts, .. } in locks {
            let state = mvcc.recorded_state(&key, start_ts).expect("in-memory reads succeed");
            ensure(state == TxnKeyState::Absent, LOCK_IS_OPEN, || {
                format!("{key:?} is locked by {start_ts} in memory, which is {state:?} there")
            })?;
        }
    }
    Ok(())
}
