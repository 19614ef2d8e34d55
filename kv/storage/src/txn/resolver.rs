//! Resolves locks on the store's own authority, each by the status at its own primary key.
//!
//! The protocol names a transaction by its start timestamp, but any client can write locks under any timestamp. It
//! cannot name a primary key outside its scope, though. So only the two together identify a transaction.
//!
//! Clients do not know that. One that has met a forged lock applies its outcome to all locks of that start timestamp,
//! by ResolveLock or by the lists in a read's context. So in a cluster with limited clients, such requests only select
//! locks, and a [`LockResolver`] decides. Garbage collection always uses one, and so do the requests whose outcomes some
//! clients get wrong (`kv/server/src/server/kv_service/txn/lock_resolution.rs`).
//!
//! 1. Find the wanted locks, a few at a time and without latches.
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
use super::executor::STEP_BYTES;
use crate::error::Refusal;
use crate::mvcc::{Key, Lock, MvccReader, ReadRules};
use crate::planted::planted;
use crate::storage::{RegionView, RequestContext, check_key};
use crate::txn::commands::resolve_lock::{COMMAND_LOCKS_MAX, LockSearch, ResolveCheckedLocks};

/// Give up after this many failed status checks, because each may last a whole timeout.
const FAILED_LOOKUPS_MAX: usize = 8;

/// How many async commits a store decides at a time. Each takes the memory of its secondary keys, up to 4 MB.
pub const ASYNC_COMMITS_MAX: usize = 8;

/// Selects locks, possibly on the read pool.
pub trait LockFilter: Fn(&Lock) -> bool + Clone + Send + 'static {}

impl<F: Fn(&Lock) -> bool + Clone + Send + 'static> LockFilter for F {}

/// Serves one request, or the garbage collection of one region.
pub struct LockResolver<'a> {
    store: &'a TxnStore,
    client: &'a dyn TxnStatusClient,
    /// The time against which TTLs are checked. Fetched when it is first needed.
    now: Option<Ts>,
    /// Why a status is unknown. All locks with that start timestamp are left for the next attempt.
    failures: BTreeMap<Ts, String>,
}

impl TxnStore {
    /// Gives the store a way to the keys of other regions. Call it before the first request.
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

    /// Returns the reason if a lock has stayed because its status is unknown.
    pub fn failure(&self) -> Option<&str> {
        self.failures.values().next().map(String::as_str)
    }

    /// Resolves the `wanted` locks of a region.
    pub async fn resolve_region(
        &mut self,
        context: &RequestContext,
        wanted: impl LockFilter,
    ) -> Result<()> {
        self.search_and_resolve(context, LockSearch::default(), wanted).await
    }

    /// Resolves the `wanted` locks that `search` finds.
    pub(crate) async fn search_and_resolve(
        &mut self,
        context: &RequestContext,
        mut search: LockSearch,
        wanted: impl LockFilter,
    ) -> Result<()> {
        while self.failures.len() < FAILED_LOOKUPS_MAX {
            let view = self.store.view(context).await?;
            let wanted = wanted.clone();
            let find = move || -> Result<_> {
                let mut search = search.clone();
                let Some(keys) = search.next_keys(&view, &wanted)? else { return Ok(None) };
                Ok(Some((search, load_locks(&view, &keys, &wanted)?)))
            };
            let Some((advanced, locks)) = self.store.read_pool.run_short(find).await?? else {
                break;
            };
            search = advanced;
            self.resolve(context, locks).await?;
        }
        Ok(())
    }

    /// Resolves the `wanted` locks on `keys`.
    pub async fn resolve_keys(
        &mut self,
        context: &RequestContext,
        keys: &[Key],
        wanted: impl LockFilter,
    ) -> Result<()> {
        for keys in keys.chunks(COMMAND_LOCKS_MAX) {
            let view = self.store.view(context).await?;
            let keys = keys.to_vec();
            let wanted = wanted.clone();
            let locks =
                self.store.read_pool.run_short(move || load_locks(&view, &keys, &wanted)).await??;
            self.resolve(context, locks).await?;
        }
        Ok(())
    }

    /// Whether a read by `rules` was right to pass `lock` on its client's word.
    pub async fn verify_bypass(&mut self, rules: &ReadRules, lock: &Lock) -> bool {
        let is_visible = match self.status(lock, rules.ts).await {
            TxnStatus::Alive => return false,
            TxnStatus::Pushed => false,
            // A commit that was collected since the read looks like a rollback.
            TxnStatus::Ended(Ts::ZERO) if lock.start_ts <= self.store.safe_points().enforced() => {
                return false;
            }
            TxnStatus::Ended(commit_ts) => commit_ts != Ts::ZERO && commit_ts <= rules.ts,
        };
        is_visible != rules.resolved_locks.contains(&lock.start_ts)
    }

    /// Rolls back the transaction of `lock` at its primary key, even an async commit. Fails if it has committed there.
    pub async fn roll_back_primary(&self, lock: &Lock) -> Result<()> {
        let request = CheckTxnStatusRequest {
            primary_key: lock.primary.clone(),
            lock_ts: lock.start_ts.get(),
            current_ts: Ts::MAX.get(),
            rollback_if_not_exist: true,
            force_sync_commit: true,
            ..Default::default()
        };
        let status = self.client.check_txn_status(request).await;
        match status.ok().filter(|it| it.error.is_none()).map(|it| Ts::from(it.commit_version)) {
            Some(Ts::ZERO) => Ok(()),
            Some(commit_ts) => Err(Error::Committed {
                key: lock.primary.clone(),
                start_ts: lock.start_ts,
                commit_ts,
            }),
            None => Err(primary_unreachable()),
        }
    }

    /// Steps 2 and 3.
    async fn resolve(&mut self, context: &RequestContext, locks: Vec<(Key, Lock)>) -> Result<()> {
        let mut known = BTreeMap::new();
        let mut ended = Vec::new();
        for (key, lock) in locks {
            // The status says less about a pessimistic lock than about a prewritten one, so they are not mixed.
            let transaction = (lock.start_ts, lock.primary.clone(), lock.is_pessimistic());
            let status = match known.get(&transaction) {
                Some(status) => *status,
                None => self.status(&lock, Ts::ZERO).await,
            };
            known.insert(transaction, status);
            if let TxnStatus::Ended(commit_ts) = status {
                ended.push((key, lock, commit_ts));
            }
        }
        crate::storage::account::reset_charges();
        match self.write(context, &ended).await {
            // The keys are very long, or their shared locks are rewritten for many other holders.
            Err(Error::Other(error))
                if matches!(
                    *error,
                    crate::Error::Refused(Refusal::EntryTooLarge { .. })
                        | crate::Error::ResponseTooLarge { .. }
                ) =>
            {
                for one in ended.chunks(1) {
                    crate::storage::account::reset_charges();
                    self.write(context, one).await?;
                }
                Ok(())
            }
            result => result,
        }
    }

    /// Returns the status of the transaction that holds `lock`. If that is unknown, it counts as alive.
    async fn status(&mut self, lock: &Lock, read_ts: Ts) -> TxnStatus {
        planted!(ResolveUnasked, return TxnStatus::Ended(Ts::ZERO));
        let now = match self.now {
            Some(now) => now,
            None => *self.now.insert(self.store.fetch_ts().await),
        };
        // It holds no data, so it goes whatever the outcome is.
        if lock.is_pessimistic() && now == Ts::MAX {
            return TxnStatus::Ended(Ts::ZERO);
        }
        if self.failures.len() == FAILED_LOOKUPS_MAX || self.failures.contains_key(&lock.start_ts) {
            return TxnStatus::Alive;
        }
        // Requests for the same async commit take turns, so that all but the first find it decided.
        let turn = splitmix64(lock.start_ts.get()) as usize % ASYNC_COMMITS_MAX;
        let _turn = if lock.use_async_commit {
            Some(self.store.async_commits[turn].lock().await)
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

/// Returns the `wanted` locks on `keys`, without their lists of secondary keys, which may be huge.
fn load_locks(
    view: &RegionView,
    keys: &[Key],
    wanted: impl Fn(&Lock) -> bool,
) -> Result<Vec<(Key, Lock)>> {
    let mut found = Vec::new();
    for key in keys.into_iter().collect::<BTreeSet<_>>() {
        check_key(&view.region, key.as_bytes())?;
        for lock in MvccReader::new(&*view.view)
            .locks_without_large_secondaries(key)?
            .into_iter()
            .filter(&wanted)
        {
            found.push((key.clone(), Lock { secondaries: Vec::new(), ..lock }));
        }
    }
    Ok(found)
}
