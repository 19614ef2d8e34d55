//! Runs transaction commands over a [`Storage`]. Commands only compute; the executor does all waiting and writing.
//!
//! Reads raise the store's `max_ts` to their timestamp, except stale reads and those of the newest version. Async and
//! one-phase commits commit above it, and *publish* their locks in memory while they are being written
//! ([`ConcurrencyManager`]).
//!
//! # A read
//!
//! 1. Reject a timestamp that the scheduler cannot have issued ([`TsHorizon`]). Raise `max_ts` and check the published
//!    locks, so that no commit slips in below the read.
//! 2. Take a view, then check that garbage collection cannot have removed the versions it needs ([`SafePoints`]).
//! 3. Read: cached keys on the caller's thread, everything else on the [read pool](crate::storage::read_pool).
//!
//! If the client allows it, any replica serves Get, BatchGet and Scan. Async commits are decided at the leader, so the
//! replica contacts it first. The leader raises `max_ts` and waits for its published locks to reach the log
//! ([`Storage::async_snapshot_at`]). A stale read at a resolved timestamp needs no leader ([`ResolvedTs`]).
//!
//! # A write
//!
//! 1. The caller brings a permit, which reserves write capacity. Reject timestamps that the scheduler cannot have
//!    issued. Any wait for the scheduler, in this or a later step, releases the permit to other writes.
//! 2. Take the keys' latches ([`Latches`]), first come, first served, so that commands on a key run one at a time.
//! 3. Raise `max_ts` if the command reads, take a view, and compute the batch. Three checks apply:
//!    * A command that may lock must have started above the safe point. It gets a [`LockAdmission`] for that.
//!    * A command that may choose a commit timestamp needs a `max_ts` that covers the reads served by earlier leaders
//!      ([`super::timestamps::max_ts_sync`]).
//!    * New values are rejected while a disk is nearly full ([`crate::storage::disk_space`]).
//! 4. Write the batch with the view's term, so that it is rejected if the leader has changed in between. The latches,
//!    published locks and admission are held until the write completes, even if the caller is cancelled. Then wake the
//!    requests that wait for the keys it has released, and return the output.
//!
//! A command with an empty batch skips the write. So does one that changes only pessimistic locks, if the leader can
//! keep them in memory (`kv/storage/src/txn/in_memory_locks.rs`).
//!
//! # A lock request that waits
//!
//! A blocked request releases its permit and latches, because the lock's holder cannot commit without them. The caller
//! gets a [`LockWait`], decides how long to wait, and retries when its turn comes ([`super::lock_waits`]).
//!
//! **Invariant.** From a command's view to the end of its write, no other command changes a key that it writes. Latches
//! ensure this on one store, and the view's term across a change of leader. Asserted in `ConcurrencyManager::publish`.
//! Checked by `the_second_of_two_racing_prewrites_finds_the_lock_of_the_first` and
//! `a_write_decided_in_a_former_term_is_refused`.
//!
//! The executor knows no wire format, tracks no deadlines, and never retries a failed command. It starts
//! over only to wait for the scheduler: to renew the safe point's lease, or to refresh `max_ts`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use skerry_base::key_scope::KeyScopes;
use skerry_base::runtime::Runtime;
use skerry_proto::kvrpcpb::{MvccInfo, MvccLimit};
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::{RegionId, StoreId, Term, Ts};
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::store::stored::StoredReplicas;

use super::contention::ContentionManager;
use super::error::{Error, Result, WaitEdge};
use super::key_codec::TxnKeyCodec;
use super::lock_waits::{DeadlockWatcher, LockWait, LockWaits};
use super::resolved::ResolvedTs;
use super::timestamps::concurrency::{ConcurrencyManager, MemoryLockGuard};
use super::timestamps::horizon::{TimestampSource, TsHorizon};
use super::timestamps::max_ts_sync::{LeaderTerm, MaxTsSync};
use super::{ReadCommand, RegionCommand, ReleasedLock, WriteCommand, WriteEffect};
use crate::account;
use crate::mvcc::{Isolation, Key};
use crate::planted::planted_bug;
use crate::storage::read_pool::{ReadJob, try_read_cached};
use crate::storage::{
    ApiVersion, Latch, Latches, Permit, Permits, ReadPool, RegionView, RequestContext, Storage,
    check_not_reserved,
};
use crate::txn::commands::delete_range::DeletionLog;
use crate::txn::commands::mvcc_info;
use crate::txn::commands::pessimistic_lock::KeyLockResult;
use crate::txn::commands::resolve_lock::STEP_BYTES;
use crate::txn::{LockAdmission, SafePoints};

mod lock_requests;
mod range_deletions;
mod scheduler_waits;

/// A write with more keys takes over a millisecond to compute, so it runs on the read pool.
const INLINE_KEYS_MAX: usize = 256;

/// Serves transactions over a [`Storage`].
pub struct TxnStore {
    storage: Arc<dyn Storage>,
    key_codec: TxnKeyCodec,
    response_bytes_max: usize,
    lock_wait_timeout_ms: AtomicU64,
    latches: Arc<Latches>,
    /// Held by range deletions, from before they get their timestamp until they are applied.
    deletion_latches: Arc<Latches>,
    prewrite_fences: range_deletions::PrewriteFences,
    deletion_log: Option<Arc<dyn DeletionLog>>,
    concurrency: Arc<ConcurrencyManager>,
    horizon: TsHorizon,
    /// Times the checks of [`scheduler_waits`]. Without it, a request waits for the scheduler until it is cancelled.
    runtime: Option<Arc<dyn Runtime>>,
    max_ts_sync: MaxTsSync,
    waits: Arc<LockWaits>,
    contention: Arc<ContentionManager>,
    safe_points: Arc<SafePoints>,
    /// Detects deadlocks that span several stores. `None` if there are no other stores.
    deadlock_watcher: Option<Arc<dyn DeadlockWatcher>>,
    resolved_ts: Option<Arc<ResolvedTs>>,
    /// Checks transaction status at the primary keys of locks. Not set in an embedded store without network ports,
    /// which serves only Skerry's own client.
    pub(super) status_client: OnceLock<Arc<dyn TxnStatusClient>>,
    /// A resolver holds one of these while it decides an async commit.
    pub(super) async_commits: [futures_util::lock::Mutex<()>; super::resolver::ASYNC_COMMITS_MAX],
    limited_clients: OnceLock<KeyScopes>,
    pub(super) read_pool: Arc<ReadPool>,
}

/// Per-request limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnLimits {
    /// The longest key, including any mode and keyspace prefix.
    pub key_bytes_max: usize,
    pub response_bytes_max: usize,
    /// The longest wait for a lock. After that the client gets the lock as an error, checks whether its owner is alive,
    /// and retries at the region's current leader.
    pub lock_wait_timeout: Duration,
}

/// The outcome of one attempt at a lock request.
pub enum LockOutcome {
    /// One result per key, in request order.
    Done(Vec<KeyLockResult>),
    /// Blocked by another transaction's lock.
    Wait {
        /// The request's entry in the wait queue.
        wait: LockWait,
        /// The error to return if the wait times out.
        locked: Error,
    },
}

impl TxnStore {
    /// Serves clients of API `version`. The caller owns `read_pool` and must stop it.
    pub fn new(
        storage: Arc<dyn Storage>,
        version: ApiVersion,
        limits: TxnLimits,
        timestamps: Arc<dyn TimestampSource>,
        read_pool: Arc<ReadPool>,
    ) -> TxnStore {
        TxnStore {
            storage,
            key_codec: TxnKeyCodec { version, key_bytes_max: limits.key_bytes_max },
            response_bytes_max: limits.response_bytes_max,
            lock_wait_timeout_ms: AtomicU64::new(limits.lock_wait_timeout.as_millis() as u64),
            latches: Latches::new(),
            deletion_latches: Latches::new(),
            prewrite_fences: Default::default(),
            deletion_log: None,
            concurrency: ConcurrencyManager::new(),
            contention: ContentionManager::new(timestamps.clone()),
            horizon: TsHorizon::new(timestamps),
            runtime: None,
            max_ts_sync: MaxTsSync::default(),
            waits: LockWaits::new(),
            safe_points: SafePoints::disabled(),
            deadlock_watcher: None,
            resolved_ts: None,
            status_client: OnceLock::new(),
            async_commits: Default::default(),
            limited_clients: OnceLock::new(),
            read_pool,
        }
    }

    /// Rejects reads and locks that are too old for `safe_points`.
    pub fn with_safe_points(self, safe_points: Arc<SafePoints>) -> TxnStore {
        TxnStore { safe_points, ..self }
    }

    /// Lets a request stop waiting for the scheduler once this store no longer serves its region.
    pub fn with_runtime(self, runtime: Arc<dyn Runtime>) -> TxnStore {
        TxnStore { runtime: Some(runtime), ..self }
    }

    /// Enables detection of deadlocks that span several stores.
    pub fn with_deadlock_watcher(self, watcher: Arc<dyn DeadlockWatcher>) -> TxnStore {
        TxnStore { deadlock_watcher: Some(watcher), ..self }
    }

    /// Tracks resolved timestamps for `replicas`.
    pub fn with_resolved_ts(
        self,
        store_id: StoreId,
        replicas: Arc<dyn StoredReplicas>,
    ) -> TxnStore {
        let resolved_ts = Some(ResolvedTs::new(store_id, replicas, self.concurrency.clone()));
        TxnStore { resolved_ts, ..self }
    }

    /// Returns the resolved timestamps, if they are tracked.
    pub fn resolved_ts(&self) -> Option<&Arc<ResolvedTs>> {
        self.resolved_ts.as_ref()
    }

    /// Fetches a new timestamp from the scheduler.
    pub async fn fetch_ts(&self) -> Ts {
        self.horizon.fetch_ts().await
    }

    /// Returns an upper bound on all timestamps issued so far, or `None` until the scheduler has responded once.
    pub fn horizon(&self) -> Option<Ts> {
        self.horizon.upper_bound()
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    pub fn read_pool(&self) -> &ReadPool {
        &self.read_pool
    }

    pub fn safe_points(&self) -> &SafePoints {
        &self.safe_points
    }

    /// Returns the validator for client keys.
    pub fn key_codec(&self) -> TxnKeyCodec {
        self.key_codec
    }

    pub fn response_bytes_max(&self) -> usize {
        self.response_bytes_max
    }

    /// The longest time a lock request may wait.
    pub fn lock_wait_timeout(&self) -> Duration {
        Duration::from_millis(self.lock_wait_timeout_ms.load(Ordering::Relaxed))
    }

    pub fn set_lock_wait_timeout(&self, timeout: Duration) {
        self.lock_wait_timeout_ms.store(timeout.as_millis() as u64, Ordering::Relaxed);
    }

    /// The permits that limit writes in flight.
    pub fn permits(&self) -> &Arc<Permits> {
        self.storage.permits()
    }

    /// The timestamp that new async and one-phase commits must exceed.
    pub fn max_ts(&self) -> Ts {
        self.concurrency.max_ts()
    }

    /// Whether the region's leader is on this store, and has pessimistic locks in memory.
    pub(crate) fn has_pessimistic_locks_in_memory(&self, region_id: RegionId) -> bool {
        self.storage.pessimistic_locks(region_id).is_some_and(|table| !table.is_empty())
    }

    /// The number of waiting lock requests.
    pub fn lock_waiter_count(&self) -> usize {
        self.waits.waiter_count()
    }

    pub fn contention(&self) -> &ContentionManager {
        &self.contention
    }

    pub fn concurrency(&self) -> &Arc<ConcurrencyManager> {
        &self.concurrency
    }

    /// Returns this store's wait-for graph.
    pub fn wait_for_edges(&self) -> Vec<WaitEdge> {
        self.waits.edges()
    }

    /// Runs a short read.
    pub async fn read<C: ReadCommand>(
        &self,
        context: &RequestContext,
        mut command: C,
    ) -> Result<C::Output> {
        let view = self.view_for_read(context, &mut command).await?;
        self.read_pool.run_short(move || command.run(&view)).await?
    }

    /// Runs a read whose first slice is short, and often the only one.
    pub async fn scan<C: ReadCommand + Clone>(
        &self,
        context: &RequestContext,
        mut command: C,
    ) -> Result<C::Output> {
        let view = self.view_for_read(context, &mut command).await?;
        self.read_pool
            .run_short_first(move || read_job(command.clone().into_sliced(view.clone())))
            .await?
    }

    /// Runs a long read on the read pool.
    pub async fn read_long<C: ReadCommand>(
        &self,
        context: &RequestContext,
        mut command: C,
    ) -> Result<C::Output> {
        let view = self.view_for_read(context, &mut command).await?;
        self.read_pool.run(read_job(command.into_sliced(view))).await?
    }

    /// Runs `read` on the read pool, so that it does not block the caller's thread.
    pub async fn run_on_read_pool<T: Send + 'static>(
        &self,
        mut read: impl FnMut() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_pool.run(read_job(move || read().map(Some))).await?
    }

    /// Returns everything stored about a key, or with a limit only its lock and newest versions.
    pub async fn mvcc_by_key(
        &self,
        context: &RequestContext,
        key: &Key,
        limit: Option<MvccLimit>,
    ) -> Result<MvccInfo> {
        let view = self.view(context).await?;
        let key = key.clone();
        self.run_on_read_pool(move || match limit {
            Some(limit) => mvcc_info::newest_by_key(&view, &key, limit),
            None => mvcc_info::by_key(&view, &key),
        })
        .await
    }

    /// Returns everything stored about the first key in the region that the transaction touched.
    pub async fn mvcc_by_start_ts(
        &self,
        context: &RequestContext,
        start_ts: Ts,
    ) -> Result<Option<(Key, MvccInfo)>> {
        let view = self.view(context).await?;
        self.run_on_read_pool(move || mvcc_info::by_start_ts(&view, start_ts)).await
    }

    /// Runs a write.
    pub async fn write<C: WriteCommand>(
        &self,
        context: &RequestContext,
        command: &C,
        permit: Permit,
    ) -> Result<C::Output> {
        let prepared = self.prepare_write(context, command, permit).await?;
        self.finish_write(context, prepared).await
    }

    /// Runs a region-wide command in small steps, each with its own permit.
    pub async fn run_region_command<S: RegionCommand>(
        &self,
        context: &RequestContext,
        mut region_command: S,
    ) -> Result<()> {
        loop {
            // This view is taken without latches and only selects keys. The command takes its own.
            let view = self.view(context).await?;
            let search = move || {
                // The job may run a second time if it needs the disk, so it advances a copy.
                let mut region_command = region_command.clone();
                (region_command.next_command(&view), region_command)
            };
            let (command, advanced) = self.read_pool.run_short(search).await?;
            region_command = advanced;

            let Some(command) = command? else { return Ok(()) };
            if command.keys().is_empty() {
                // The search reached its limit without finding a relevant key.
                continue;
            }

            let permit = self.permits().acquire(STEP_BYTES).await;
            self.write(context, &command, permit).await?;
            account::reset_charges();
        }
    }

    /// Searches for the next step of a region-wide command, on the read pool.
    pub async fn next_step<S: RegionCommand>(
        &self,
        context: &RequestContext,
        region_command: S,
    ) -> Result<(S, Option<S::Command>)> {
        let view = self.view(context).await?;
        let mut region_command = Some(region_command);
        let search = move || {
            let mut region_command = region_command.take().expect("the job runs only once");
            let command = region_command.next_command(&view)?;
            Ok((region_command, command))
        };
        self.run_on_read_pool(search).await
    }

    /// Checks a write's timestamps, takes its latches and computes its effect (steps 1 to 3 in the module docs).
    async fn prepare_write<C: WriteCommand>(
        &self,
        context: &RequestContext,
        command: &C,
        mut permit: Permit,
    ) -> Result<PreparedWrite<C::Output>> {
        loop {
            // Wait for the scheduler while holding nothing: a latch or permit would block other writes, and a view
            // would pin old versions.
            let (reacquired, check_result) =
                permit.release_while(self.wait_for_scheduler(context, command)).await;
            check_result?;
            permit = reacquired;

            // Latch before taking the view, so that the view includes every earlier write to these keys.
            let keys = command.keys();
            if command.locking_start_ts().is_some() {
                for key in &keys {
                    check_not_reserved(key.as_bytes())?;
                }
            }
            let latch = self.latches.acquire(keys.iter().map(Key::to_bytes)).await;

            // Raise `max_ts` before taking the view, so that what the command reads stays true.
            command.prepare(&self.concurrency);
            let view = self.view(context).await?;

            // Garbage collection waits for the admission to be dropped, so its lock scan cannot miss this write.
            let admission = match command.locking_start_ts() {
                None => None,
                Some(start_ts) => match self.safe_points.admit_lock(start_ts)? {
                    // The safe point lease has just expired. Start over, and wait for its renewal.
                    None => continue,
                    admission => admission,
                },
            };

            // An earlier leader may have served reads above our `max_ts`, and we must not commit below them. Catching
            // up means waiting for the scheduler, so release everything and start over.
            let leader_term = LeaderTerm::from_view(&view);
            if command.needs_synced_max_ts() && !self.is_max_ts_synced(leader_term) {
                drop((latch, view, admission));
                let (reacquired, sync_result) =
                    permit.release_while(self.sync_max_ts(context, leader_term)).await;
                sync_result?;
                permit = reacquired;
                continue;
            }

            let term = view.term;
            let (effect, mut latch) = self.compute_effect(command, keys.len(), view, latch).await?;
            latch.release_keys(command.read_only_keys().into_iter().map(Key::to_bytes).collect());

            // Check disk space last: a retry of a completed command writes nothing, and must succeed again.
            if command.adds_data() && !effect.batch.is_empty() {
                permit.check_quota()?;
                self.storage.check_disk_space(context)?;
            }
            return Ok(PreparedWrite { effect, term, keys, latch, admission, permit });
        }
    }

    /// Computes a command's effect, on another thread if that would block this one.
    async fn compute_effect<C: WriteCommand>(
        &self,
        command: &C,
        key_count: usize,
        view: RegionView,
        latch: Latch,
    ) -> Result<(WriteEffect<C::Output>, Latch)> {
        if key_count <= INLINE_KEYS_MAX
            && let Some(effect) = try_read_cached(|| command.run(&view, &self.concurrency))
        {
            return Ok((effect?, latch));
        }

        // The job owns the latch, which must outlive the published locks even if the caller is cancelled.
        let command = command.clone();
        let concurrency = self.concurrency.clone();
        let job = move || Ok((command.run(&view, &concurrency)?, latch));
        Box::pin(self.read_pool.run_uncached(job)).await?
    }

    /// Runs the checks of a write that may have to wait for the scheduler: the safe point's lease and the timestamps.
    async fn wait_for_scheduler<C: WriteCommand>(
        &self,
        context: &RequestContext,
        command: &C,
    ) -> Result<()> {
        if command.locking_start_ts().is_some() {
            self.while_serving(context, self.safe_points.wait_for_lease()).await?;
        }
        self.while_serving(context, self.horizon.check_commit(command.highest_commit_ts()))
            .await??;
        self.check_issued(context, command.highest_ts()).await
    }

    /// Rejects a timestamp that the scheduler cannot have issued.
    async fn check_issued(&self, context: &RequestContext, ts: Ts) -> Result<()> {
        planted_bug!(HorizonForgotten, return Ok(()));
        self.while_serving(context, self.horizon.check(ts)).await?
    }

    /// Raises `max_ts` above all reads served before `leader_term`. That term has already begun, so a timestamp fetched
    /// now is newer than all of them.
    async fn sync_max_ts(&self, context: &RequestContext, leader_term: LeaderTerm) -> Result<()> {
        let newest = self.while_serving(context, self.horizon.fetch_ts()).await?;
        self.concurrency.raise_max_ts(newest);
        self.max_ts_sync.mark_synced(leader_term);
        Ok(())
    }

    /// Writes a prepared batch, then releases everything that the command holds.
    async fn finish_write<A>(
        &self,
        context: &RequestContext,
        prepared: PreparedWrite<A>,
    ) -> Result<A> {
        let PreparedWrite { effect, term, keys, latch, admission, permit } = prepared;
        let WriteEffect { mut batch, table, output, memory_locks, released_locks } = effect;

        // The table belongs to the view's term, so a lock that a deposed leader grants here is merely lost.
        if table.is_some_and(|table| table.try_apply(&batch)) {
            batch = WriteBatch::new();
            for released in &released_locks {
                self.contention.on_released_in_memory(&released.key);
            }
        }

        let wake = WakeOnDrop { waits: Arc::clone(&self.waits), released: released_locks };
        let latch = Some(latch);
        planted_bug!(LatchReleasedEarly if memory_locks.is_none(), let latch = latch.and(None));
        let guards = WriteGuards {
            _memory_locks: memory_locks,
            _wake: wake,
            _latch: latch,
            _admission: admission,
            _write: (!batch.is_empty()).then(|| self.contention.begin_write(keys, &batch)),
        };

        if !batch.is_empty() {
            self.prewrite_fences.check(&batch)?;
            // The storage holds the permit until the write ends, even if this future is dropped. So it gets the guards.
            self.write_batch(context, batch, term, permit.with_guard(guards)).await?;
        }
        Ok(output)
    }

    /// Writes `batch`, provided that the region's leader is still in `term`.
    async fn write_batch(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        term: Term,
        permit: Permit,
    ) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }

        // Latches are local to this store. The term rejects the write if another leader may have changed the keys since
        // the view was taken.
        let context = RequestContext { term: Some(term), ..*context };
        planted_bug!(StaleTerm, let context = RequestContext { term: None, ..context });
        Ok(self.storage.async_write(&context, batch, permit).await?)
    }

    fn is_max_ts_synced(&self, leader_term: LeaderTerm) -> bool {
        planted_bug!(MaxTsNotFresh, return true);
        self.max_ts_sync.is_synced(leader_term)
    }

    /// Orders a read against concurrent commits, and returns a view with every version that the read may need.
    async fn view_for_read<C: ReadCommand>(
        &self,
        context: &RequestContext,
        command: &mut C,
    ) -> Result<RegionView> {
        // A made-up timestamp would push `max_ts`, and later commits with it, into the future. `Ts::MAX` just means
        // "newest" and raises nothing.
        if command.required_max_ts() != Ts::MAX {
            self.check_issued(context, command.required_max_ts()).await?;
        }

        // Nothing can still commit at or below a resolved timestamp, so such a read skips the checks below.
        if let Some(view) = self.stale_read_view(context, command).await? {
            return Ok(view);
        }

        // Wait for the range deletions in flight, because they may have timestamps below this read.
        if self.deletion_latches.has_ranges()
            && let Some(range) = command.scan_range()
        {
            drop(self.deletion_latches.acquire_range(range).await);
        }

        // Check memory before taking the view. A lock moves from memory to the engine, so the other order could miss it
        // in both.
        command.prepare(&self.concurrency)?;

        let ts = command.read_ts();
        loop {
            // Without a lease, our safe point may be out of date.
            if ts.is_some() {
                self.while_serving(context, self.safe_points.wait_for_lease()).await?;
            }

            let view = match command.replica_read_rules().map(|rules| rules.ts) {
                // This may be a follower, so pass `ts` on: the leader must raise its own `max_ts`.
                Some(ts) => {
                    self.key_codec.version.check(context.api_version)?;
                    self.storage.async_snapshot_at(context, ts).await?
                }
                None => self.view(context).await?,
            };

            // Check after taking the view, or garbage collection could run between the two. Retry if the lease has
            // expired meanwhile.
            let Some(ts) = ts else { return Ok(view) };
            if self.safe_points.check_read(ts)? {
                return Ok(view);
            }
        }
    }

    /// Returns a local view for a stale read at a resolved timestamp, or `None` if the read must go through the leader.
    async fn stale_read_view<C: ReadCommand>(
        &self,
        context: &RequestContext,
        command: &mut C,
    ) -> Result<Option<RegionView>> {
        let resolved_ts = match &self.resolved_ts {
            Some(resolved_ts) if context.stale_read => resolved_ts,
            _ => return Ok(None),
        };
        let Some(rules) = command.replica_read_rules() else { return Ok(None) };
        self.key_codec.version.check(context.api_version)?;

        let resolved_ts = resolved_ts.clone();
        let context = *context;
        let ts = rules.ts;
        let view =
            Box::pin(self.read_pool.run_short(move || resolved_ts.view_at(&context, ts))).await??;
        if view.is_none() || !self.safe_points.check_read(rules.ts)? {
            return Ok(None);
        }

        // Ignore locks: they all commit above the read, and checking their status would need a leader.
        rules.isolation = Isolation::ReadCommitted;
        Ok(view)
    }

    /// Takes a view of the region at its leader.
    pub async fn view(&self, context: &RequestContext) -> Result<RegionView> {
        self.key_codec.version.check(context.api_version)?;
        // Only the leader's latches and in-memory locks are meaningful, whatever the client allows.
        let context = RequestContext { replica_read: false, ..*context };
        Ok(self.storage.async_snapshot(&context).await?)
    }
}

/// Isolates limited clients (those restricted to a key scope) from the transactions of others. The service knows the
/// caller of a request, and decides which checks apply (`kv/server/src/server/kv_service/isolation.rs`).
impl TxnStore {
    /// Sets the key scopes of the cluster's limited clients, if any. Call it once, before the first request.
    pub fn set_limited_clients(&self, scopes: KeyScopes) {
        self.waits.set_scopes(self.limited_clients.get_or_init(|| scopes).clone());
    }

    /// Whether the cluster has limited clients, whose locks may have the start timestamps of others.
    pub fn has_limited_clients(&self) -> bool {
        planted_bug!(OutcomeBelieved, return false);
        self.limited_clients.get().is_some_and(|scopes| scopes.count() > 0)
    }

    /// Rejects a timestamp that is ahead of the scheduler, however slightly. Usually waits for the scheduler.
    pub async fn check_issued_strictly(&self, context: &RequestContext, ts: Ts) -> Result<()> {
        planted_bug!(ReadAheadAllowed, return Ok(()));
        self.while_serving(context, self.horizon.check_strictly(ts)).await?
    }
}

/// A command whose effect is computed but not yet written.
struct PreparedWrite<A> {
    effect: WriteEffect<A>,
    /// The term of the view from which the effect was computed.
    term: Term,
    keys: Vec<Key>,
    latch: Latch,
    admission: Option<LockAdmission>,
    permit: Permit,
}

/// Held until a write completes. Fields drop in order: the published locks must be gone before the next latch holder
/// publishes its own, and a waiter must have its turn before that holder could take the released key.
struct WriteGuards {
    _memory_locks: Option<MemoryLockGuard>,
    _wake: WakeOnDrop,
    _latch: Option<Latch>,
    _admission: Option<LockAdmission>,
    _write: Option<super::contention::WriteGuard>,
}

/// On drop, wakes the requests waiting for the released locks. If the write failed, they find the locks again.
struct WakeOnDrop {
    waits: Arc<LockWaits>,
    released: Vec<ReleasedLock>,
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        for released in &self.released {
            self.waits.wake(&released.key);
        }
    }
}

/// Returns a read job that calls `slice` until it fails or returns its output.
fn read_job<T: Send + 'static>(
    mut slice: impl FnMut() -> Result<Option<T>> + Send + 'static,
) -> impl ReadJob<Output = Result<T>> {
    move || -> crate::Result<_> { Ok(slice().transpose()) }
}

#[cfg(test)]
mod tests;
