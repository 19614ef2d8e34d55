//! Resolves locks without trusting a client: the store itself checks the status at each lock's primary key.
//!
//! The protocol names a transaction by its start timestamp, but any client can write locks under any timestamp. It
//! cannot name a primary key outside its scope, though. So only the two together identify a transaction.
//!
//! Clients do not know that. A client that has met a forged lock applies its outcome to all locks of that start
//! timestamp, by ResolveLock or by the lists in a read's context. So in a cluster with [limited
//! clients](skerry_base::key_scope), such requests only select locks, and a [`LockResolver`] decides. Garbage
//! collection always uses one, and so do the requests whose outcomes some clients get wrong
//! (`kv/server/src/server/kv_service/txn/lock_resolution.rs`).
//!
//! 1. Find the locks that match a filter, a few at a time and without latches.
//! 2. Look up the status of each transaction ([`txn_status`]), which ends it if it has expired.
//! 3. Resolve the locks of those that have ended ([`ResolveCheckedLocks`]). The others stay.
//!
//! **Invariant.** Whatever commands were accepted, an expired lock can be resolved if the keys that it names have
//! leaders. Checked by `no_commands_leave_a_lock_that_cannot_be_resolved`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_proto::kvrpcpb::CheckTxnStatusRequest;
use skerry_proto::txn_status::{TxnStatus, TxnStatusClient, txn_status};
use skerry_proto::types::Ts;

use super::TxnStore;
use super::error::{Error, Result, lock_info};
use crate::account;
use crate::error::Refusal;
use crate::mvcc::{Key, Lock, MvccReader, ReadRules};
use crate::planted::planted_bug;
use crate::storage::{RegionView, RequestContext, check_key};
use crate::txn::commands::resolve_lock::{
    COMMAND_LOCKS_MAX, LockSearch, ResolveCheckedLocks, STEP_BYTES,
};

/// Give up after this many failed status checks, because each may last a whole timeout.
const FAILED_LOOKUPS_MAX: usize = 8;

/// How many async commits a store decides at a time. Each takes the memory of its secondary keys, up to 4 MB.
pub const ASYNC_COMMITS_MAX: usize = 8;

/// Selects locks, possibly on the read pool.
pub trait LockFilter: Fn(&Lock) -> bool + Clone + Send + 'static {}

impl<F: Fn(&Lock) -> bool + Clone + Send + 'static> LockFilter for F {}

/// Resolves locks for one request, or for the garbage collection of one region.
pub struct LockResolver<'a> {
    store: &'a TxnStore,
    client: &'a dyn TxnStatusClient,
    /// The time against which TTLs are checked. Fetched when it is first needed.
    now: Option<Ts>,
    /// The reason for each failed status check, by start timestamp. The locks of these transactions are left for the
    /// next attempt.
    failures: BTreeMap<Ts, String>,
}

impl TxnStore {
    /// Sets the client that checks transaction status in other regions. Must be called before the first request.
    pub fn set_status_client(&self, client: Arc<dyn TxnStatusClient>) {
        self.status_client.get_or_init(|| client);
    }

    /// Returns a resolver for one request, if the store has a status client.
    pub fn resolver(&self) -> Option<LockResolver<'_>> {
        self.status_client.get().map(|client| LockResolver::new(self, &**client))
    }
}

impl<'a> LockResolver<'a> {
    /// Creates a resolver that leaves live transactions alone.
    pub fn new(store: &'a TxnStore, client: &'a dyn TxnStatusClient) -> LockResolver<'a> {
        LockResolver { store, client, now: None, failures: BTreeMap::new() }
    }

    /// Treats every lock as expired.
    pub fn with_forced_expiry(self) -> LockResolver<'a> {
        LockResolver { now: Some(Ts::MAX), ..self }
    }

    /// Returns the error of a failed status check, if one has left a lock unresolved.
    pub fn failure(&self) -> Option<&str> {
        self.failures.values().next().map(String::as_str)
    }

    /// Resolves the locks in a region that match `filter`.
    pub async fn resolve_region(
        &mut self,
        context: &RequestContext,
        filter: impl LockFilter,
    ) -> Result<()> {
        self.search_and_resolve(context, LockSearch::default(), filter).await
    }

    /// Resolves the locks in the range of `search` that match `filter`.
    pub(crate) async fn search_and_resolve(
        &mut self,
        context: &RequestContext,
        mut search: LockSearch,
        filter: impl LockFilter,
    ) -> Result<()> {
        while self.failures.len() < FAILED_LOOKUPS_MAX {
            let view = self.store.view(context).await?;
            let filter = filter.clone();
            let find = move || -> Result<_> {
                // The job may run a second time if it needs the disk, so it advances a copy.
                let mut search = search.clone();
                let Some(keys) = search.next_keys(&view, &filter)? else { return Ok(None) };
                Ok(Some((search, load_locks(&view, &keys, &filter)?)))
            };
            let Some((advanced_search, locks)) = self.store.read_pool.run_short(find).await??
            else {
                break;
            };

            search = advanced_search;
            self.resolve(context, locks).await?;
        }
        Ok(())
    }

    /// Resolves the locks on `keys` that match `filter`.
    pub async fn resolve_keys(
        &mut self,
        context: &RequestContext,
        keys: &[Key],
        filter: impl LockFilter,
    ) -> Result<()> {
        for keys in keys.chunks(COMMAND_LOCKS_MAX) {
            let view = self.store.view(context).await?;
            let keys = keys.to_vec();
            let filter = filter.clone();
            let locks =
                self.store.read_pool.run_short(move || load_locks(&view, &keys, &filter)).await??;
            self.resolve(context, locks).await?;
        }
        Ok(())
    }

    /// Verifies the status that a client claimed for `lock` in `rules`. Returns whether the read was right to ignore
    /// the lock, or to read its value.
    pub async fn verify_bypass(
        &mut self,
        context: &RequestContext,
        rules: &ReadRules,
        lock: &Lock,
    ) -> Result<bool> {
        let store = self.store;
        let is_visible = match store.while_serving(context, self.status(lock, rules.ts)).await? {
            TxnStatus::Alive => return Ok(false),
            TxnStatus::Pushed => false,
            // A commit that was collected since the read looks like a rollback.
            TxnStatus::Ended(Ts::ZERO) if lock.start_ts <= self.store.safe_points().enforced() => {
                return Ok(false);
            }
            TxnStatus::Ended(commit_ts) => commit_ts != Ts::ZERO && commit_ts <= rules.ts,
        };

        let was_ignored = rules.resolved_locks.contains(&lock.start_ts);
        Ok(is_visible != was_ignored)
    }

    /// Rolls back the transaction of `lock` at its primary key, even an async commit. Fails if it has committed there.
    pub async fn roll_back_primary(&self, context: &RequestContext, lock: &Lock) -> Result<()> {
        let request = CheckTxnStatusRequest {
            primary_key: lock.primary.clone(),
            lock_ts: lock.start_ts.get(),
            current_ts: Ts::MAX.get(),
            rollback_if_not_exist: true,
            force_sync_commit: true,
            is_optimistic: lock.for_update_ts == Ts::ZERO,
            ..Default::default()
        };
        let rollback = self.client.check_txn_status(request);
        let commit_ts = match self.store.while_serving(context, rollback).await? {
            Ok(response) if response.error.is_none() => Ts::from(response.commit_version),
            _ => return Err(primary_unreachable()),
        };

        if commit_ts != Ts::ZERO {
            return Err(Error::Committed {
                key: lock.primary.clone(),
                start_ts: lock.start_ts,
                commit_ts,
            });
        }
        Ok(())
    }

    /// Looks up the status of each lock's transaction, and resolves the locks of those that have ended.
    async fn resolve(&mut self, context: &RequestContext, locks: Vec<(Key, Lock)>) -> Result<()> {
        let store = self.store;
        let mut statuses = BTreeMap::new();
        let mut resolvable = Vec::new();
        for (key, lock) in locks {
            // The status says less about a pessimistic lock than about a prewritten one, so they are not mixed.
            let transaction = (lock.start_ts, lock.primary.clone(), lock.is_pessimistic());
            let status = match statuses.get(&transaction) {
                Some(status) => *status,
                None => store.while_serving(context, self.status(&lock, Ts::ZERO)).await?,
            };
            statuses.insert(transaction, status);
            if let TxnStatus::Ended(commit_ts) = status {
                resolvable.push((key, lock, commit_ts));
            }
        }

        account::reset_charges();
        match self.write(context, &resolvable).await {
            // Very long keys, or shared locks with many other holders, can exceed the limits. Write one lock at a time.
            Err(Error::Other(error)) if is_too_large(&error) => {
                for single_lock in resolvable.chunks(1) {
                    account::reset_charges();
                    self.write(context, single_lock).await?;
                }
                Ok(())
            }
            result => result,
        }
    }

    /// Returns the status of the transaction that holds `lock`. If that is unknown, it counts as alive.
    async fn status(&mut self, lock: &Lock, read_ts: Ts) -> TxnStatus {
        planted_bug!(ResolveUnasked, return TxnStatus::Ended(Ts::ZERO));
        let now = match self.now {
            Some(now) => now,
            None => *self.now.insert(self.store.fetch_ts().await),
        };

        // A pessimistic lock holds no data, so a forced expiry removes it whatever its transaction's outcome.
        if lock.is_pessimistic() && now == Ts::MAX {
            return TxnStatus::Ended(Ts::ZERO);
        }
        if self.failures.len() == FAILED_LOOKUPS_MAX || self.failures.contains_key(&lock.start_ts) {
            return TxnStatus::Alive;
        }

        // Checks of the same async commit run one at a time, so that all but the first find it decided.
        let slot = splitmix64(lock.start_ts.get()) as usize % ASYNC_COMMITS_MAX;
        let _slot_guard = if lock.use_async_commit {
            Some(self.store.async_commits[slot].lock().await)
        } else {
            None
        };

        let reason =
            match txn_status(self.client, &lock_info(&Bytes::new(), lock), read_ts, now).await {
                Ok(TxnStatus::Alive | TxnStatus::Pushed) if now == Ts::MAX => {
                    format!("the transaction that began at {} is still undecided", lock.start_ts)
                }
                Ok(status) => return status,
                Err(error) => error.to_string(),
            };
        self.failures.insert(lock.start_ts, reason);
        TxnStatus::Alive
    }

    /// Commits each lock at the timestamp given with it, or rolls it back if that timestamp is 0.
    async fn write(&self, context: &RequestContext, locks: &[(Key, Lock, Ts)]) -> Result<()> {
        if locks.is_empty() {
            return Ok(());
        }
        let permit = self.store.permits().acquire(STEP_BYTES).await;
        self.store.write(context, &ResolveCheckedLocks { locks: locks.to_vec() }, permit).await
    }
}

/// Returns the error for a request that needs the status of a transaction, and did not get it. It leaves out the
/// reason, which may name a key outside the caller's scope. Garbage collection reports that, if the lock stays.
pub fn primary_unreachable() -> Error {
    crate::Error::ServerIsBusy("the primary key of a lock cannot be reached").into()
}

/// Whether a write failed on a size limit, so that a smaller one may succeed.
fn is_too_large(error: &crate::Error) -> bool {
    matches!(
        error,
        crate::Error::Refused(Refusal::EntryTooLarge { .. })
            | crate::Error::ResponseTooLarge { .. }
    )
}

/// Returns the locks on `keys` that match `filter`, without their lists of secondary keys, which may be huge.
fn load_locks(
    view: &RegionView,
    keys: &[Key],
    filter: impl Fn(&Lock) -> bool,
) -> Result<Vec<(Key, Lock)>> {
    let mut matching = Vec::new();
    let unique_keys: BTreeSet<_> = keys.iter().collect();
    for key in unique_keys {
        check_key(&view.region, key.as_bytes())?;
        let locks = MvccReader::for_leader(view).locks_without_large_secondaries(key)?;
        for lock in locks.into_iter().filter(&filter) {
            matching.push((key.clone(), Lock { secondaries: Vec::new(), ..lock }));
        }
    }
    Ok(matching)
}
