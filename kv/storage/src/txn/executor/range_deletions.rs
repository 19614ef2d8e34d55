//! Executes [range deletions](crate::txn::commands::delete_range): takes the latches, resolves the locks in the range,
//! and writes the deletion in steps of bounded size.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};
use skerry_raftstore::shared::disk_space::EXHAUSTED_DELETION_BYTES_MAX;

use super::TxnStore;
use crate::error::Refusal;
use crate::mvcc::{Key, Lock};
use crate::planted::planted_bug;
use crate::storage::{Permit, RequestContext};
use crate::txn::commands::delete_range::step::{DeletionPlanner, DeletionStep};
use crate::txn::commands::delete_range::{DeleteRange, DeletionLog, append_deletion_ts};
use crate::txn::commands::resolve_lock::LockSearch;
use crate::txn::resolver::{LockFilter, primary_unreachable};
use crate::txn::{Error, Result};

/// The size of a step. It shrinks down to the minimum if `storage.entry-size-max` is too small for it.
const STEP_BYTES_MAX: usize = 1 << 20;
const STEP_BYTES_MIN: usize = 64;
/// The size of a step on exhausted disks. Its write can be three times as large ([`DeletionPlanner::bytes_max`]), so
/// dividing the limit by four leaves a margin.
const STEP_BYTES_EXHAUSTED: usize = EXHAUSTED_DELETION_BYTES_MAX / 4;

/// The ranges in which prewrites are refused, because a deletion is resolving their locks. Without that, a steady
/// stream of transactions could delay the deletion forever.
#[derive(Default)]
pub(super) struct PrewriteFences {
    ranges: RwLock<Vec<Weak<KeyRange>>>,
}

impl PrewriteFences {
    /// Refuses prewrites of these data keys until the result is dropped.
    fn add(&self, range: KeyRange) -> Arc<KeyRange> {
        let fence = Arc::new(range);
        let mut ranges = self.ranges.write();
        ranges.retain(|range| range.strong_count() > 0);
        ranges.push(Arc::downgrade(&fence));
        fence
    }

    /// Refuses a batch that prewrites a fenced key, with an error that clients retry. It must not wait instead,
    /// because it holds latches and a permit that the deletion needs.
    pub(super) fn check(&self, batch: &WriteBatch) -> Result<()> {
        let ranges = self.ranges.read();
        for range in ranges.iter().filter_map(Weak::upgrade) {
            for operation in batch.operations() {
                if let Operation::Put(ColumnFamily::Lock, key, value) = operation
                    && range.contains(key)
                    && Lock::decode_all(value)?.iter().any(Lock::changes_data)
                {
                    let refusal = Refusal::Busy("the range of a key is being deleted");
                    return Err(crate::Error::from(refusal).into());
                }
            }
        }
        Ok(())
    }
}

/// The result of an attempt to write one step.
enum StepOutcome {
    /// The next step, if there is one, starts at this key.
    Written(Option<Key>),
    /// Nothing was written, because the range has prewritten locks. This fence keeps out new ones until it is dropped.
    Locked(Arc<KeyRange>),
}

impl TxnStore {
    /// Records every range deletion in `log` before it is carried out.
    pub fn with_deletion_log(self, log: Arc<dyn DeletionLog>) -> TxnStore {
        TxnStore { deletion_log: Some(log), ..self }
    }

    /// Ends the transactions with prewritten locks in a range that is about to be deleted. A live transaction is
    /// aborted only if `may_abort` selects its lock.
    ///
    /// The keys outside the range would be consistent without this. It ensures that watches and backups get all writes
    /// of a committed transaction, and that an uncommitted one fails instead of committing a deleted value.
    pub async fn end_transactions_in(
        &self,
        context: &RequestContext,
        command: &DeleteRange,
        may_abort: impl LockFilter,
    ) -> Result<()> {
        let Some(mut resolver) = self.resolver() else { return Ok(()) };
        let search =
            LockSearch::in_range(KeyRange::new(command.start.clone(), command.end.clone()));

        // Locks that may not be aborted are resolved as by a reader: only if their transactions have ended or expired.
        let protected = {
            let may_abort = may_abort.clone();
            move |lock: &Lock| lock.changes_data() && !may_abort(lock)
        };
        resolver.search_and_resolve(context, search.clone(), protected).await?;

        let abortable = move |lock: &Lock| lock.changes_data() && may_abort(lock);
        resolver.with_forced_expiry().search_and_resolve(context, search, abortable).await
    }

    /// Removes a range of the region, and aborts the live transactions in it that `may_abort` selects. Fails with a
    /// busy error if a prewritten lock cannot be resolved. After an error, the first keys may already be deleted.
    pub async fn delete_range(
        &self,
        context: &RequestContext,
        command: &DeleteRange,
        may_abort: impl LockFilter,
        mut permit: Permit,
    ) -> Result<()> {
        self.key_codec.check_bounds(&command.start, &command.end)?;

        let mut remaining = command.clone();
        let mut bytes_max = STEP_BYTES_MAX;
        let mut fence = None;
        loop {
            let next_permit = permit.acquire_next();
            match self.delete_step(context, &remaining, bytes_max, permit).await {
                Ok(StepOutcome::Written(None)) => return Ok(()),
                Ok(StepOutcome::Written(Some(next))) => {
                    remaining.start = next.user_key()?;
                    fence = None;
                }
                // The fence has kept new locks out, so this lock has survived an attempt to resolve it.
                Ok(StepOutcome::Locked(_)) if fence.is_some() => return Err(primary_unreachable()),
                Ok(StepOutcome::Locked(new_fence)) => {
                    fence = Some(new_fence);
                    let may_abort = may_abort.clone();
                    self.end_transactions_in(context, &remaining, may_abort).await?;
                }
                Err(Error::Other(error))
                    if matches!(*error, crate::Error::Refused(Refusal::EntryTooLarge { .. }))
                        && bytes_max > STEP_BYTES_MIN =>
                {
                    bytes_max /= 4;
                }
                Err(Error::Other(error))
                    if matches!(*error, crate::Error::DiskFull { .. })
                        && bytes_max > STEP_BYTES_EXHAUSTED =>
                {
                    bytes_max = STEP_BYTES_EXHAUSTED;
                }
                Err(error) => return Err(error),
            }
            permit = next_permit.await;
        }
    }

    /// Writes the first step of a deletion, under a timestamp of its own.
    async fn delete_step(
        &self,
        context: &RequestContext,
        command: &DeleteRange,
        bytes_max: usize,
        permit: Permit,
    ) -> Result<StepOutcome> {
        let Some(range) = command.range(&self.view(context).await?)? else {
            return Ok(StepOutcome::Written(None));
        };

        // The step rewrites locks and records, so it needs a view after which no command has changed them.
        let latches = self.latches.acquire_range(range.clone()).await;
        let view = self.view(context).await?;
        // Take the term before the deletion's timestamp, so that no other leader can serve a later scan before this
        // write.
        let term = view.term;

        let gc_safe_point = self.safe_points.gc_safe_point();
        let first = Key::from_user_key(&command.start);
        let latched_range = range.clone();
        let plan = move || {
            DeletionPlanner { view: &*view.data, gc_safe_point, bytes_max }
                .plan_step(&first, range.clone())
        };
        let DeletionStep { mut batch, range, deletes_keys, rewrites_locks, next } =
            self.run_on_read_pool(plan).await?;
        if rewrites_locks && self.resolver().is_some() {
            // Still under the latches, so no prewrite is in flight.
            return Ok(StepOutcome::Locked(self.prewrite_fences.add(latched_range)));
        }

        let (ts, guards) = self.while_serving(context, self.begin_deletion(&range)).await??;
        if deletes_keys && ts > Ts::ZERO {
            append_deletion_ts(&mut batch, &range, &Key::from_user_key(&command.start), ts);
        }
        self.write_batch(context, batch, term, permit.with_guard((latches, guards))).await?;
        Ok(StepOutcome::Written(next))
    }

    pub fn deletion_log(&self) -> Option<&dyn DeletionLog> {
        self.deletion_log.as_deref()
    }

    /// Gives the deletion of these data keys a timestamp. Their scans and resolved timestamps wait until the
    /// guards are dropped.
    pub async fn begin_deletion(&self, range: &KeyRange) -> Result<(Ts, impl Send + Sync + use<>)> {
        let scan_latch = self.deletion_latches.acquire_range(range.clone()).await;

        // The bound at the end of all data is not a data key. It becomes the empty, unbounded boundary.
        let start = region_key(&range.start).unwrap_or_default();
        let end = region_key(&range.end).unwrap_or_default();
        let hold = self
            .resolved_ts
            .as_ref()
            .map(|resolved_ts| resolved_ts.hold(KeyBounds::new(start, end)));
        planted_bug!(ResolvedPastDeletion, let hold = hold.and(None));

        let mut ts = Ts::ZERO;
        if let Some(log) = &self.deletion_log
            && !range.is_empty()
        {
            ts = log.record(KeyBounds::new(start, end)).await?;
            // A later one-phase commit must lie above the deletion, not at the timestamp of a deleted version.
            self.concurrency.raise_max_ts(self.fetch_ts().await);
        }
        Ok((ts, (scan_latch, hold)))
    }
}
