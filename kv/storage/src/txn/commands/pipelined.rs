//! Pipelined transactions, which prewrite while they run because they are too large for their client's memory.
//!
//! 1. The client *flushes* its changes from time to time. A flush is a prewrite with a generation
//!    ([`super::prewrite::CommitMode::Pipelined`]); it replaces the locks of earlier generations.
//! 2. It reads its own changes back from these locks ([`BufferBatchGet`]).
//! 3. It commits the primary key, and has all other locks resolved region by region ([`super::resolve_lock`]).
//!
//! **Invariant.** A lock's generation never decreases, so a delayed flush changes nothing. Checked by
//! `kv/storage/src/txn/scripts/pipelined`.
//!
//! Not supported: scans over flushed changes, and pessimistic locks.

use bytes::Bytes;
use skerry_proto::types::Ts;

use crate::account::ResponseSize;
use crate::mvcc::{Key, Lock, MvccReader};
use crate::storage::{RegionView, check_key};
use crate::txn::ReadCommand;
use crate::txn::error::Result;
use crate::txn::timestamps::concurrency::ConcurrencyManager;

/// Reads what a transaction has flushed.
#[derive(Clone, Debug)]
pub struct BufferBatchGet {
    /// The keys, in any order.
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    /// The request fails if its reply, which is built in memory, exceeds this size.
    pub response_bytes_max: usize,
}

impl ReadCommand for BufferBatchGet {
    /// The keys that the transaction has changed, in request order. A deleted key has no value.
    type Output = Vec<(Key, Option<Bytes>)>;

    /// Below the safe point the locks may have been rolled back, which must not look like "never written".
    fn read_ts(&self) -> Option<Ts> {
        Some(self.start_ts)
    }

    fn required_max_ts(&self) -> Ts {
        Ts::ZERO
    }

    /// A flush has no locks in memory.
    fn check_memory_locks(&mut self, _: &ConcurrencyManager) -> Result<()> {
        Ok(())
    }

    fn run(&self, view: &RegionView) -> Result<Self::Output> {
        let mut reader = MvccReader::new(&*view.data);
        let mut entries = Vec::new();
        let mut size = ResponseSize::new(self.response_bytes_max);

        for key in &self.keys {
            check_key(&view.region, key.as_bytes())?;
            let own_lock = reader.txn_lock(key, self.start_ts)?;
            let Some(lock) = own_lock.filter(Lock::changes_data) else { continue };
            let value = reader.load_prewritten_value(key, lock)?;
            size.add(key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len))?;
            entries.push((key.clone(), value));
        }

        reader.statistics().record_read_flow(&view.reads);
        Ok(entries)
    }
}
