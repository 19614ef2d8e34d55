//! Transactions: Percolator's commands, each a function of a request and a view.
//!
//! A transaction is identified by its start timestamp. It reads at that timestamp, then writes in two phases:
//! *prewrite* locks all keys and stores the values, and *commit* turns the locks into records, primary key first. A
//! client that hits a lock looks up the owner's status at the primary key. [`crate::mvcc`] has the rules for one key,
//! with an example, and `docs/internals/transactions.md` the whole protocol.
//!
//! # How a command runs
//!
//! The [`executor`] runs the [`commands`] through three traits:
//!
//! 1. Reads ([`ReadCommand`]): reject a timestamp that was never issued ([`timestamps`]); `prepare` with the store's
//!    [`ConcurrencyManager`]; take a view; reject a read below the safe point ([`crate::txn::SafePoints`]); `run`.
//! 2. Writes ([`WriteCommand`]): check timestamps likewise; latch the `keys`; `prepare`; take a view; get a safe point
//!    admission if the command may lock; refresh `max_ts` and start over if necessary; `run`; check disk space if it
//!    adds data; write [`WriteEffect::batch`] with the view's term; drop [`WriteEffect::memory_locks`], the latches and
//!    the admission; wake the waiters for [`WriteEffect::released_locks`]; return the output.
//! 3. Region-wide commands ([`RegionCommand`]): take a view without latches, call `next_command`, run the result as a
//!    write, and repeat until no command is left.
//!
//! **Invariant.** A command bases its decision only on keys whose latches it holds. So nothing it relies on changes
//! between its view and its commit timestamp. Checked by `concurrent_transfers_preserve_the_total_balance`.
//!
//! **Invariant.** Any command may arrive twice, late, or out of order. A duplicate either returns the same result
//! without changing anything, or fails. Checked by `concurrent_transfers_preserve_the_total_balance`.
//!
//! A command never waits, takes latches, proposes, or reads a clock; all timestamps come with the
//! request. Latches and waiting belong to the executor, helped by [`timestamps`], [`contention`], [`lock_waits`],
//! [`lock_retry`], [`resolved`], [`resolver`], [`deadlock_reporter`] and [`deadlock`].

use std::collections::BTreeSet;
use std::sync::Arc;

use skerry_proto::codec::encode_bytes;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::{DataSpace, data_range};
use skerry_raftstore::engine::{KeyRange, WriteBatch};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;

use crate::mvcc::{Key, Mvcc, MvccReader, ReadRules};
pub use crate::mvcc::{ReleasedLock, error};
use crate::storage::{RegionView, check_key, clamp_to_region};

pub mod commands;
pub mod contention;
pub mod deadlock;
pub mod deadlock_reporter;
pub(crate) mod executor;
mod in_memory_locks;
pub mod key_codec;
pub mod lock_retry;
pub mod lock_waits;
pub mod resolved;
pub mod resolver;
pub mod timestamps;

pub use error::{Error, Result};

pub use executor::{LockOutcome, TxnLimits, TxnStore};
pub use timestamps::concurrency::{ConcurrencyManager, MemoryLockGuard};
pub use timestamps::horizon::TimestampSource;
pub use timestamps::safe_points::{LockAdmission, SafePoints};

/// A command that writes nothing.
pub trait ReadCommand: Send + 'static {
    type Output: Send + 'static;

    /// The timestamp at which the command reads data, if any. It must not be below the safe point.
    fn read_ts(&self) -> Option<Ts> {
        None
    }

    /// The data keys that the command scans. It waits for the range deletions in flight there.
    fn scan_range(&self) -> Option<KeyRange> {
        None
    }

    /// The timestamp to raise `max_ts` to, so that no change the command has missed can commit at or below it.
    fn required_max_ts(&self) -> Ts;

    /// Fails if an in-memory lock blocks the read, or saves the relevant locks for `run`. Called after `max_ts` is
    /// raised.
    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()>;

    /// Raises `max_ts` and checks the in-memory locks. Must be called before the view is taken.
    fn prepare(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        concurrency.raise_max_ts(self.required_max_ts());
        self.check_memory_locks(concurrency)
    }

    /// Returns the read rules if any replica may serve the command, or `None` if only the leader may.
    fn replica_read_rules(&mut self) -> Option<&mut ReadRules> {
        None
    }

    /// Performs the whole read on `view`.
    fn run(&self, view: &RegionView) -> Result<Self::Output>;

    /// Turns the command into a job for the read pool. Each call does a slice of the work, and the last one returns the
    /// output.
    fn into_sliced(self, view: RegionView) -> impl FnMut() -> Result<Option<Self::Output>> + Send
    where
        Self: Sized,
    {
        move || self.run(&view).map(Some)
    }
}

/// A command that may write. A clone goes to the read pool if it needs the disk.
pub trait WriteCommand: Clone + Send + 'static {
    type Output: Send + 'static;

    /// The keys that the command reads and writes, possibly with duplicates. All must be in the region, and latched
    /// from before the view until after the write.
    fn keys(&self) -> Vec<Key>;

    /// Those of the `keys` whose latches are needed only until the command has run, because `max_ts` orders later
    /// writes after it. Many commands can then have read one key while their writes are in flight.
    fn read_only_keys(&self) -> BTreeSet<&Key> {
        BTreeSet::new()
    }

    /// The transaction for which the command may create locks or versions. It must have started above the safe point,
    /// or the records of its conflicts and of its own outcome may be gone.
    fn locking_start_ts(&self) -> Option<Ts> {
        None
    }

    /// The highest timestamp in the request that must have come from the scheduler. A lock or record far in the future
    /// would be invisible to readers, yet block writers.
    fn highest_ts(&self) -> Ts {
        self.required_max_ts().max(self.locking_start_ts().unwrap_or(Ts::ZERO))
    }

    /// The highest commit timestamp that the request names, or 0.
    fn highest_commit_ts(&self) -> Ts {
        Ts::ZERO
    }

    /// Whether the command writes values, and so is rejected while a disk is nearly full. All other commands are small,
    /// and finish transactions or delete data.
    fn adds_data(&self) -> bool {
        false
    }

    /// Whether the command may choose a commit timestamp. If so, `max_ts` must have been refreshed in this term and
    /// region version, to cover the reads served by earlier leaders.
    fn needs_synced_max_ts(&self) -> bool {
        false
    }

    /// The timestamp to raise `max_ts` to, if the command reads something that must stay true. Otherwise 0.
    fn required_max_ts(&self) -> Ts {
        Ts::ZERO
    }

    /// Raises `max_ts`. Must be called before the view is taken.
    fn prepare(&self, concurrency: &ConcurrencyManager) {
        concurrency.raise_max_ts(self.required_max_ts());
    }

    /// Records the command's changes in `mvcc`, and returns its output. All keys are known to be in the region.
    fn process(&self, mvcc: &mut Mvcc<'_>, context: &mut WriteContext<'_>) -> Result<Self::Output>;

    /// Rejects keys outside the region, then computes the command's effect with `process`.
    fn run(
        &self,
        view: &RegionView,
        concurrency: &Arc<ConcurrencyManager>,
    ) -> Result<WriteEffect<Self::Output>> {
        for key in self.keys() {
            check_key(&view.region, key.as_bytes())?;
        }

        let mut mvcc = Mvcc::new(MvccReader::for_leader(view));
        let mut context = WriteContext { view, concurrency, memory_locks: None };
        let output = self.process(&mut mvcc, &mut context)?;
        let (batch, released_locks) = mvcc.finish()?;
        let table = in_memory_locks::table_for(view, &batch)?;
        Ok(WriteEffect { batch, table, output, memory_locks: context.memory_locks, released_locks })
    }
}

/// What a few write commands need in addition to an [`Mvcc`].
pub struct WriteContext<'a> {
    view: &'a RegionView,
    concurrency: &'a Arc<ConcurrencyManager>,
    /// Set by a command that has published its locks in memory.
    memory_locks: Option<MemoryLockGuard>,
}

/// A region-wide command, split into a series of commands for a few keys each. The search runs without latches and only
/// selects keys; each command rechecks them.
pub trait RegionCommand: Clone + Send + 'static {
    type Command: WriteCommand;

    /// Returns the next command, or `None` when done.
    fn next_command(&mut self, view: &RegionView) -> Result<Option<Self::Command>>;
}

/// The result of a write command, for the executor to carry out.
#[derive(Debug)]
pub struct WriteEffect<A> {
    /// To be written with the view's term. Nothing needs to be written if it is empty.
    pub batch: WriteBatch,
    /// The table that may take the batch instead of raft, because it changes only in-memory pessimistic locks.
    pub table: Option<Arc<PessimisticLocks>>,
    /// Returned once the batch is durable.
    pub output: A,
    /// Locks that are in memory until the batch is durable.
    pub memory_locks: Option<MemoryLockGuard>,
    /// Locks that the batch removes. Their waiters are woken once it is durable.
    pub released_locks: Vec<ReleasedLock>,
}

/// Converts a range of user keys to data keys. An empty `end` is unbounded.
pub(crate) fn encode_range(start: &[u8], end: &[u8]) -> KeyRange {
    let start = encode_bound(start);
    let end = encode_bound(end);
    data_range(&start, &end)
}

/// Converts a range of user keys to data keys, clamped to the view's region. Returns `None` if it lies outside.
pub(crate) fn range_in_region(view: &RegionView, start: &[u8], end: &[u8]) -> Option<KeyRange> {
    let start = encode_bound(start);
    let end = encode_bound(end);
    clamp_to_region(&view.region, DataSpace::Main, &KeyBounds::new(&start, &end))
}

/// Refuses a range that starts outside the region. Clients route an empty start either as the empty key or as the very
/// first boundary, and raw keys can put a boundary between the two.
pub(crate) fn check_range_start(view: &RegionView, start: &[u8]) -> crate::Result<()> {
    if start.is_empty() && view.region.start_key.is_empty() {
        return Ok(());
    }
    check_key(&view.region, Key::from_user_key(start).as_bytes())
}

/// Encodes a user key as a region boundary. An empty key means "unbounded", and stays empty.
pub(crate) fn encode_bound(user_key: &[u8]) -> Vec<u8> {
    if user_key.is_empty() { Vec::new() } else { encode_bytes(user_key) }
}

#[cfg(test)]
mod tests;
