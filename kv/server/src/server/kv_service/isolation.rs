//! Keeps a limited client from reaching the transactions of others through timestamps. [`super::scope`] checks keys.
//!
//! | a limited client names | which could | so |
//! | --- | --- | --- |
//! | a future timestamp | raise `max_ts`, and hide the commits of others | the scheduler must have reached it |
//! | another's start timestamp | mislead a client of all keys | that client's outcomes are checked ([`LockResolver`]) |
//! | the same | have that client release a pessimistic lock | that request is checked too ([`NON_OWNER_TS`]) |
//! | the same, in lock waits | forge a deadlock | such cycles do not count ([`skerry_storage::txn::lock_waits`]) |
//! | a huge TTL | block backups long after the client has gone | it is shortened |
//!
//! What it does not do: it does not separate clients that may write the same keys. So the outcomes that a limited
//! client names for its keys are believed: it has met only locks in its own scope.

use skerry_proto::kvrpcpb::{LockInfo, Op};
use skerry_proto::types::Ts;
use skerry_storage::mvcc::rules::BypassedLocks;
use skerry_storage::mvcc::{Key, ReadRules};
use skerry_storage::txn::contention::MaybeLocked;
use skerry_storage::txn::resolver::{LockFilter, LockResolver, primary_unreachable};
use skerry_storage::txn::{Result, TxnStore, WriteCommand};

use super::call::Call;

/// How long a limited client's lock may outlive its request. TiKV's clients ask for no more, and then send heartbeats.
const REMAINING_TTL_MS_MAX: u64 = 120_000;

/// The `for_update_ts` that a client of all keys is told for the pessimistic locks of other transactions.
///
/// A PessimisticRollback does not say whether it comes from the lock's owner, or from a client that takes the owner for
/// dead. But the owner sends its own `for_update_ts`, and other clients repeat the one that the store has reported.
/// It is above that of any lock, but is not [`Ts::MAX`], with which our own client releases its locks.
pub(super) const NON_OWNER_TS: Ts = Ts::compose(Ts::MAX.physical_ms(), 0);

impl Call<'_> {
    /// Marks the pessimistic `locks` of a response with [`NON_OWNER_TS`], if forged locks may have misled the caller.
    pub(super) fn mark_locks<'a>(
        &self,
        store: &TxnStore,
        locks: impl IntoIterator<Item = &'a mut LockInfo>,
    ) {
        if self.resolver(store).is_some() {
            locks.into_iter().for_each(mark_lock);
        }
    }

    /// Checks a timestamp that may raise `max_ts`. [`Ts::MAX`] never does.
    pub(super) async fn check_ts(&self, store: &TxnStore, ts: Ts) -> Result<()> {
        if self.limited_peer.is_none() || ts == Ts::MAX {
            return Ok(());
        }
        // Boxed, so that the futures of all calls need no space for it.
        Box::pin(store.check_issued_strictly(ts)).await
    }

    /// Like [`Call::check_ts`], until the deadline. A lock's start timestamp raises `max_ts` when others check it.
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
        ttl_ms.min(now.physical_ms().saturating_sub(start_ts.physical_ms()) + REMAINING_TTL_MS_MAX)
    }

    /// Returns a resolver if the caller may have learned the outcomes that it names from forged locks.
    pub(super) fn resolver<'a>(&self, store: &'a TxnStore) -> Option<LockResolver<'a>> {
        store.resolver().filter(|_| store.has_limited_clients() && self.limited_peer.is_none())
    }

    /// Runs `read` by `rules`. If it has passed a lock by a wrong outcome, runs it again so that it reports the lock.
    pub(super) async fn read_with_rules<T: MaybeLocked, F: Future<Output = Result<T>>>(
        &self,
        store: &TxnStore,
        mut rules: ReadRules,
        read: impl Fn(ReadRules) -> F,
    ) -> Result<T> {
        self.check_ts(store, rules.ts).await?;
        let names_outcomes = !rules.resolved_locks.is_empty() || !rules.committed_locks.is_empty();
        if let Some(mut resolver) = self.resolver(store).filter(|_| names_outcomes) {
            let passed = BypassedLocks::default();
            let answer =
                read(ReadRules { bypassed_locks: Some(passed.clone()), ..rules.clone() }).await?;
            let mut is_right = true;
            for lock in passed.take() {
                is_right = is_right && Box::pin(resolver.verify_bypass(&rules, &lock)).await;
            }
            if is_right {
                return Ok(answer);
            }
            rules.resolved_locks.clear();
            rules.committed_locks.clear();
        }
        store
            .contention()
            .retry_while_locked(rules.ts, || read(rules.clone()), |time| self.backoff(time))
            .await
    }

    /// Resolves those `wanted` locks whose transactions have ended: on `keys`, or without any in the whole region.
    pub(super) async fn resolve_checked(
        &self,
        mut resolver: LockResolver<'_>,
        keys: Result<Vec<Key>>,
        wanted: impl LockFilter,
    ) -> Result<()> {
        let keys = self.prefer_region_error(keys).await?;
        let resolve = async {
            if keys.is_empty() {
                resolver.resolve_region(&self.context, wanted).await
            } else {
                resolver.resolve_keys(&self.context, &keys, wanted).await
            }
        };
        self.read(Box::pin(resolve)).await?;
        match resolver.failure() {
            Some(_) => Err(primary_unreachable()),
            None => Ok(()),
        }
    }
}

fn mark_lock(lock: &mut LockInfo) {
    if matches!(lock.lock_type(), Op::PessimisticLock | Op::SharedPessimisticLock) {
        lock.lock_for_update_ts = NON_OWNER_TS.get();
    }
    lock.shared_lock_infos.iter_mut().for_each(mark_lock);
}
