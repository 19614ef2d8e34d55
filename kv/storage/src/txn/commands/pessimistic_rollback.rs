//! PessimisticRollback: releases pessimistic locks without leaving a record. The transaction may lock these keys again,
//! or finish without them.
//!
//! If the client names no keys, the region is searched for all pessimistic locks of the transaction
//! ([`PessimisticRollbackRegion`]).

use skerry_proto::types::Ts;

use super::resolve_lock::LockSearch;
use crate::mvcc::{Key, Lock, Mvcc};
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::{RegionCommand, WriteCommand, WriteContext};

/// Releases the locks of some keys.
#[derive(Clone, Debug)]
pub struct PessimisticRollback {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    /// Locks with a higher `for_update_ts` stay, because a later request took them.
    pub for_update_ts: Ts,
}

impl PessimisticRollback {
    /// Whether `lock` is a pessimistic lock of this transaction that no later request has renewed.
    pub fn should_release(&self, lock: &Lock) -> bool {
        lock.is_pessimistic()
            && lock.start_ts == self.start_ts
            && lock.for_update_ts <= self.for_update_ts
    }
}

impl WriteCommand for PessimisticRollback {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        for key in &self.keys {
            let lock = mvcc.reader.txn_lock(key, self.start_ts)?;
            if let Some(lock) = lock.filter(|lock| self.should_release(lock)) {
                mvcc.changes.delete_lock(key, &lock);
            }
        }
        Ok(())
    }
}

/// Searches a region for the pessimistic locks of a transaction.
#[derive(Clone, Debug)]
pub struct PessimisticRollbackRegion {
    /// The template for each command, without keys.
    command: PessimisticRollback,
    search: LockSearch,
}

impl PessimisticRollbackRegion {
    /// A search for the locks of this transaction up to `for_update_ts`.
    pub fn new(start_ts: Ts, for_update_ts: Ts) -> PessimisticRollbackRegion {
        let command = PessimisticRollback { keys: Vec::new(), start_ts, for_update_ts };
        PessimisticRollbackRegion { command, search: LockSearch::default() }
    }
}

impl RegionCommand for PessimisticRollbackRegion {
    type Command = PessimisticRollback;

    fn next_command(&mut self, view: &RegionView) -> Result<Option<PessimisticRollback>> {
        let keys = self.search.next_keys(view, |lock| self.command.should_release(lock))?;
        Ok(keys.map(|keys| PessimisticRollback { keys, ..self.command.clone() }))
    }
}
