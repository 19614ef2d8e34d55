//! The life of a leader's [`PessimisticLocks`].
//!
//! 1. A leader opens an empty table once it has applied all region changes, unless it is transferring its leadership.
//! 2. When raft accepts a write to a key's lock, the key leaves the table. The write holds the key's latch until it is
//!    applied, so no command sees the gap. If it is never applied, the term is over, or step 3 has come before it.
//! 3. Just before a planned transfer, a split or a step of a merge, the leader closes the table and proposes its locks.
//!    Nothing waits for that entry: the log orders it before the move, and before all later changes of those locks.
//! 4. The closed table is dropped when that entry and the move are applied. Older views keep it, and miss no lock.
//!
//! The table is also dropped with the leadership, and its locks are then lost.
//!
//! **Invariant.** A table lasts for at most one term and one key range. A lock that came back after another leader had
//! written its key would let a prewrite skip its conflict check. Checked by `transactional_seeds_hold`.
//!
//! **Invariant.** A planned move loses no lock, unless raft refuses the entry of step 3. Checked by
//! `planned_moves_abort_no_transaction`.

use std::sync::Arc;

use bytes::Bytes;

use super::Peer;
use crate::engine::{ColumnFamily, KeyRange, Operation};
use crate::planted::planted_bug;
use crate::region::pessimistic_locks::PessimisticLocks;

/// Where a replica keeps new pessimistic locks.
#[derive(Default)]
pub(super) enum LockState {
    /// There is no table, so all locks go through raft.
    #[default]
    Replicated,
    InMemory(Arc<PessimisticLocks>),
    /// The table is closed. Its locks are in the data engine once `index` is applied.
    WritingOut {
        table: Arc<PessimisticLocks>,
        index: u64,
    },
}

impl LockState {
    pub(super) fn table(&self) -> Option<&Arc<PessimisticLocks>> {
        match self {
            LockState::Replicated => None,
            LockState::InMemory(table) | LockState::WritingOut { table, .. } => Some(table),
        }
    }

    /// Forgets the locks of keys that a proposed write changes (step 2).
    pub(super) fn on_proposed(&self, keys: &[Bytes]) {
        planted_bug!(OverwrittenLockStays, return);
        if let Some(table) = self.table() {
            table.remove(keys);
        }
    }

    /// Drops the table. A request that still has a view of it falls back to raft, which sends it to the new leader.
    pub(super) fn on_role_change(&mut self) {
        planted_bug!(LocksSurviveTerm, return);
        if let Some(table) = std::mem::take(self).table() {
            table.close();
        }
    }
}

impl Peer {
    /// Drops a table that is written out, and opens a new one if no move is under way (steps 4 and 1).
    pub(super) fn update_lock_state(&mut self) {
        // A new table needs a new read delegate, which must not take the place of one that a split has invalidated.
        if !self.is_leader() || self.check_no_pending_change().is_err() {
            return;
        }

        if let LockState::WritingOut { index, .. } = self.locks
            && index <= self.apply.applied_index()
        {
            self.locks = LockState::Replicated;
        }

        // The target of a failed transfer may still take over, and the leader then starts another.
        let is_leaving = self.raft_group.raft.lead_transferee.is_some() || self.is_lease_revoked();
        if self.locks.table().is_none() && !is_leaving {
            let store_bytes = self.store_context.pessimistic_lock_bytes.clone();
            let table = PessimisticLocks::new(&self.store_context.config, store_bytes);
            self.locks = LockState::InMemory(table);
        }
    }

    /// Closes the table and proposes its locks (step 3). If raft refuses the entry, they are lost.
    pub(super) fn write_out_locks(&mut self) {
        let LockState::InMemory(table) = &self.locks else { return };
        let table = table.clone();

        // Close it first, so that no request adds or releases a lock behind the copy.
        table.close();
        let entries = table.entries_in(&KeyRange::default());
        planted_bug!(LocksNotWrittenOut, let entries = Vec::new());
        if !entries.is_empty() {
            let put = |(key, entry)| Operation::Put(ColumnFamily::Lock, key, entry);
            self.propose_puts(entries.into_iter().map(put));
        }

        let index = self.raft_group.raft.raft_log.last_index();
        self.locks = LockState::WritingOut { table, index };
    }
}
