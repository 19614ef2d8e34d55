//! Keeps a limited client from affecting the transactions of others through timestamps. [`super::scope`] checks keys.
//!
//! A *limited* client may use only the keys in its scope, but it can put any timestamp in a request:
//!
//! * A future timestamp could raise `max_ts` and hide the commits of others. So the scheduler must have reached it.
//! * A lock with another transaction's start timestamp could mislead an unrestricted client about the outcome of that
//!   transaction. So the store verifies the outcomes that unrestricted clients report ([`LockResolver`]).
//! * Such a forged lock could also make an unrestricted client release the real transaction's pessimistic locks. So the
//!   store verifies that request too ([`NON_OWNER_TS`]).
//! * A lock wait with another transaction's start timestamp could forge a deadlock. So such cycles are ignored
//!   ([`skerry_storage::txn::lock_waits`]).
//! * A huge TTL could block backups long after the client has gone. So the TTL is shortened.
//!
//! Clients that may write the same keys are not isolated from each other. The outcomes that a limited client
//! reports for its keys are therefore trusted: it has encountered only locks in its own scope.

use skerry_proto::kvrpcpb::LockInfo;
use skerry_proto::txn_status::is_pessimistic;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::rules::BypassedLocks;
use skerry_storage::mvcc::{Key, ReadRules};
use skerry_storage::txn::contention::MaybeLocked;
use skerry_storage::txn::resolver::{LockFilter, LockResolver, primary_unreachable};
use skerry_storage::txn::{Result, TxnStore, WriteCommand};

use super::call::Call;

/// How long a limited client's lock may outlive its request. TiKV's clients ask for no more, and then send heartbeats.
const REMAINING_TTL_MS_MAX: u64 = 120_000;

/// The `for_update_ts` that is reported to an unrestricted client for the pessimistic locks of other transactions.
///
/// A PessimisticRollback does not say whether it comes from the lock's owner, or from a client that considers the owner
/// dead. But the owner sends its own `for_update_ts`, and other clients repeat the one that the store has reported.
/// This value is above the `for_update_ts` of any lock, but is not [`Ts::MAX`], with which Skerry's client releases its
/// locks.
pub(super) const NON_OWNER_TS: Ts = Ts::compose(Ts::MAX.physical_ms(), 0);

impl Call<'_> {
    /// Marks the pessimistic `locks` of a response with [`NON_OWNER_TS`], if forged locks may have misled the caller.
    pub(super) fn mark_locks<'a>(
        &self,
        store: &TxnStore,
        locks: impl IntoIterator<Item = &'a mut LockInfo>,
    ) {
        if self.resolver(store).is_some() {
            for lock in locks {
                mark_lock(lock);
            }
        }
    }

    /// If the caller is limited, checks that the scheduler has reached `ts`, which may raise `max_ts`. [`Ts::MAX`] is
    /// exempt, because it never raises `max_ts`.
    pub(super) async fn check_ts(&self, store: &TxnStore, ts: Ts) -> Result<()> {
        if self.limited_peer.is_none() || ts == Ts::MAX {
            return Ok(());
        }
        // Boxed, so that this check does not enlarge the future of every call.
        Box::pin(store.check_issued_strictly(&self.context, ts)).await
    }

    /// Runs [`Call::check_ts`] on the timestamps of a write command, within the deadline. That includes the start
    /// timestamp of its locks, which raises `max_ts` when others check the transaction's status.
    pub(super) async fn check_command(
        &self,
        store: &TxnStore,
        command: &impl WriteCommand,
    ) -> Result<()> {
        if self.limited_peer.is_none() {
            return Ok(());
        }

        let ts = command.required_max_ts().max(command.locking_start_ts().unwrap_or(Ts::ZERO));
        self.read(self.check_ts(store, ts)).await
    }

    /// Returns the TTL that the caller gets for a lock of transaction `start_ts`.
    pub(super) fn clamp_ttl(&self, store: &TxnStore, start_ts: Ts, ttl_ms: u64) -> u64 {
        if self.limited_peer.is_none() {
            return ttl_ms;
        }

        let now = store.horizon().unwrap_or(start_ts);
        let txn_age_ms = now.physical_ms().saturating_sub(start_ts.physical_ms());
        ttl_ms.min(txn_age_ms + REMAINING_TTL_MS_MAX)
    }

    /// Returns a resolver if the outcomes that the caller reports must be verified, because it may have learned them
    /// from forged locks.
    pub(super) fn resolver<'a>(&self, store: &'a TxnStore) -> Option<LockResolver<'a>> {
        let resolver = store.resolver()?;
        let may_be_misled = store.has_limited_clients() && self.limited_peer.is_none();
        may_be_misled.then_some(resolver)
    }

    /// Runs `read` with `rules`. If the read has bypassed a lock because the caller reported a wrong outcome, runs it
    /// again without the reported outcomes, so that it returns the lock.
    pub(super) async fn read_with_rules<T: MaybeLocked, F: Future<Output = Result<T>>>(
        &self,
        store: &TxnStore,
        mut rules: ReadRules,
        read: impl Fn(ReadRules) -> F,
    ) -> Result<T> {
        self.check_ts(store, rules.ts).await?;

        let reports_outcomes =
            !rules.resolved_locks.is_empty() || !rules.committed_locks.is_empty();
        if let Some(mut resolver) = self.resolver(store)
            && reports_outcomes
        {
            let bypassed = BypassedLocks::default();
            let output =
                read(ReadRules { bypassed_locks: Some(bypassed.clone()), ..rules.clone() }).await?;

            let mut all_verified = true;
            for lock in bypassed.take() {
                all_verified = all_verified
                    && Box::pin(resolver.verify_bypass(&self.context, &rules, &lock)).await?;
            }
            if all_verified {
                return Ok(output);
            }

            rules.resolved_locks.clear();
            rules.committed_locks.clear();
        }

        store
            .contention()
            .retry_while_locked(rules.ts, || read(rules.clone()), |duration| self.backoff(duration))
            .await
    }

    /// Resolves the locks that match `filter` and whose transactions have ended. Looks at `keys`, or at the whole
    /// region if `keys` is empty.
    pub(super) async fn resolve_checked(
        &self,
        mut resolver: LockResolver<'_>,
        keys: Result<Vec<Key>>,
        filter: impl LockFilter,
    ) -> Result<()> {
        let keys = self.prefer_region_error(keys).await?;
        let resolve = async {
            if keys.is_empty() {
                resolver.resolve_region(&self.context, filter).await
            } else {
                resolver.resolve_keys(&self.context, &keys, filter).await
            }
        };
        self.read(Box::pin(resolve)).await?;

        match resolver.failure() {
            Some(_) => Err(primary_unreachable()),
            None => Ok(()),
        }
    }
}

/// Sets [`NON_OWNER_TS`] in a pessimistic lock, and in the pessimistic holders of a shared lock.
fn mark_lock(lock: &mut LockInfo) {
    if is_pessimistic(lock) {
        lock.lock_for_update_ts = NON_OWNER_TS.get();
    }
    for holder in &mut lock.shared_lock_infos {
        mark_lock(holder);
    }
}
