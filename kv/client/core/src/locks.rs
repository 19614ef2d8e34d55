//! Resolves the locks of other transactions. The transaction's primary key says what became of it:
//!
//! | the transaction | a reader | a writer |
//! | --- | --- | --- |
//! | has committed or rolled back | finishes the lock the same way | the same |
//! | has expired | rolls it back at the primary key, then as above | the same |
//! | has expired, with async commit | checks all its keys, and commits the primary if all are locked | the same |
//! | is alive | pushes its commit above the read, and ignores the lock; or else waits | waits |
//!
//! Garbage collection uses the same [`txn_status`], with a clock at which every lock has expired. So does a
//! backup that has waited too long (`range_locks.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::kvrpcpb::*;
use skerry_proto::txn_status::{
    StatusError, TxnStatus, TxnStatusClient, is_pessimistic, txn_status,
};
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::keys::KeyCodec;
use crate::transport::BoxFuture;
use crate::wire::key_error;

/// Most locks are about to be committed. Waiting this long is cheaper than a status check, which is a raft write.
const RESOLVE_GRACE_PERIOD: Duration = Duration::from_millis(20);
/// A reader does not remove all locks of a rolled-back transaction with more keys than this. Those locks yield no
/// pairs, so a scan would meet more of them in the same page again and again, each time reading it from the start.
const LARGE_TXN_KEYS: u64 = 256;

/// A lock after an attempt to resolve it.
pub(crate) struct Resolution<'a> {
    pub(crate) lock: &'a LockInfo,
    pub(crate) status: TxnStatus,
    /// The store's reason, if it refused to remove the lock of a transaction that seemed to have ended.
    pub(crate) refusal: Option<Error>,
}

impl Resolution<'_> {
    /// Returns whether the blocked reader should ignore all further locks of this transaction.
    fn is_ignored_by_reader(&self) -> bool {
        // The status says nothing about the transaction's data if the lock is pessimistic.
        let is_rolled_back =
            self.status == TxnStatus::Ended(Ts::ZERO) && !is_pessimistic(self.lock);
        self.status == TxnStatus::Pushed || (is_rolled_back && self.lock.txn_size > LARGE_TXN_KEYS)
    }

    /// Describes the lock for an error.
    pub(crate) fn details(&self, codec: KeyCodec) -> ErrorDetails {
        let Some(refusal) = &self.refusal else { return lock_details(self.lock, codec) };

        let describe =
            |key| format!("{}, and cannot be resolved: {refusal}", locked_message(self.lock, key));
        ErrorDetails::about_key(ErrorKind::KeyLocked, codec.to_user(&self.lock.key), describe)
            .with_source(refusal.clone())
    }
}

impl Client {
    /// Resolves the locks of transactions that have ended. Returns the status of each transaction, with one of its
    /// locks. `read_ts` is the timestamp of the blocked reader, or 0 for a writer.
    pub(crate) fn resolve_locks<'a>(
        &'a self,
        locks: &'a [LockInfo],
        read_ts: Ts,
    ) -> BoxFuture<'a, Result<Vec<Resolution<'a>>>> {
        self.resolve_locks_with_expiry(locks, read_ts, self.transport().txns_expired_before())
    }

    /// Like [`Client::resolve_locks`], but treats the transactions that began before `expired_before` as expired.
    // Boxed, so that it is compiled once, and not in every crate that awaits it.
    pub(crate) fn resolve_locks_with_expiry<'a>(
        &'a self,
        locks: &'a [LockInfo],
        read_ts: Ts,
        expired_before: Ts,
    ) -> BoxFuture<'a, Result<Vec<Resolution<'a>>>> {
        Box::pin(async move {
            // The status says less about a pessimistic lock than about a prewritten one, so they are not mixed.
            let mut groups: BTreeMap<_, (&LockInfo, Vec<Bytes>)> = BTreeMap::new();
            for lock in locks {
                let group = (lock.lock_version, &lock.primary_lock, is_pessimistic(lock));
                let (_, keys) = groups.entry(group).or_insert((lock, Vec::new()));
                keys.push(lock.key.clone());
            }

            let now = self.timestamp().await?;
            let mut resolutions = Vec::new();
            for (lock, mut keys) in groups.into_values() {
                // At `Ts::MAX`, every lock has expired.
                let current_ts =
                    if lock.lock_version < expired_before.get() { Ts::MAX } else { now };
                let mut status = txn_status::<Error>(self, lock, read_ts, current_ts).await?;

                keys.sort();
                let mut refusal = None;
                match status {
                    TxnStatus::Ended(_) if is_pessimistic(lock) => {
                        self.pessimistic_rollback(&keys, lock.lock_version, lock.lock_for_update_ts)
                            .await?
                    }
                    TxnStatus::Ended(commit_ts) => {
                        // The status is out of date if the lock was resolved meanwhile and its records were collected.
                        // The store then refuses, which is no fault of the caller: it only has to look again.
                        refusal = self
                            .send_resolve_lock(&keys, lock.lock_version, commit_ts.get())
                            .await?;
                        if refusal.is_some() {
                            status = TxnStatus::Alive;
                        }
                    }
                    TxnStatus::Pushed | TxnStatus::Alive => {}
                }
                resolutions.push(Resolution { lock, status, refusal });
            }
            Ok(resolutions)
        })
    }

    /// Resolves `locks` or pauses, so that the blocked request can be tried again. Returns the start timestamps of the
    /// transactions that a reader may ignore. `read_ts` is 0 for a writer.
    pub(crate) async fn resolve_or_back_off(
        &self,
        locks: &[LockInfo],
        read_ts: Ts,
        backoff: &mut Backoff<'_>,
    ) -> Result<Vec<u64>> {
        // A large transaction is not about to finish, and a scan would wait for it again on each page.
        let are_small = locks.iter().all(|lock| lock.txn_size <= LARGE_TXN_KEYS);
        let resolutions = if are_small && backoff.elapsed() < RESOLVE_GRACE_PERIOD {
            Vec::new()
        } else {
            // Boxed, so that the futures of all reads need no space for this rare step.
            Box::pin(self.resolve_locks(locks, read_ts)).await?
        };

        let ended = resolutions
            .iter()
            .filter(|resolution| matches!(resolution.status, TxnStatus::Ended(_)));
        if let Some(key) = ended.map(|resolution| &resolution.lock.key).min() {
            backoff.record_resolved_lock(key);
        }

        // Retry at once only if no lock blocks any longer. Once time is up, `delay` returns the error.
        let alive = resolutions.iter().find(|resolution| resolution.status == TxnStatus::Alive);
        if alive.is_some() || resolutions.is_empty() || backoff.time_left().is_zero() {
            let reason = match alive {
                Some(alive) => alive.details(self.txn_codec()),
                None => lock_details(&locks[0], self.txn_codec()),
            };
            backoff.delay(Error::Busy(reason)).await?;
        }

        let ignored = resolutions.iter().filter(|resolution| resolution.is_ignored_by_reader());
        Ok(ignored.map(|resolution| resolution.lock.lock_version).collect())
    }

    /// Releases the pessimistic locks that a transaction took at or before `for_update_ts`.
    pub(crate) async fn pessimistic_rollback(
        &self,
        keys: &[Bytes],
        start_version: u64,
        for_update_ts: u64,
    ) -> Result<()> {
        let build = |keys: &[Bytes]| PessimisticRollbackRequest {
            keys: keys.to_vec(),
            start_version,
            for_update_ts,
            ..Default::default()
        };
        let replies = self.call_batches(self.txn_codec(), keys, build).await?;
        check_key_error(replies.into_iter().flat_map(|(_, reply)| reply.response.errors).next())
    }

    /// Commits a transaction's locks, or rolls them back if `commit_version` is 0. Returns a store's refusal.
    async fn send_resolve_lock(
        &self,
        keys: &[Bytes],
        start_version: u64,
        commit_version: u64,
    ) -> Result<Option<Error>> {
        let build = |keys: &[Bytes]| ResolveLockRequest {
            keys: keys.to_vec(),
            start_version,
            commit_version,
            ..Default::default()
        };
        let replies = self.call_batches(self.txn_codec(), keys, build).await?;
        Ok(replies.into_iter().find_map(|(_, reply)| reply.response.error).map(Error::from))
    }
}

impl From<Error> for StatusError {
    fn from(error: Error) -> StatusError {
        StatusError::Request(Box::new(error))
    }
}

impl<E: From<Error>> TxnStatusClient<E> for Client {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, Result<CheckTxnStatusResponse, E>> {
        Box::pin(async move {
            self.call_for_key(self.txn_codec(), &request.primary_key, &request)
                .await
                .map_err(E::from)
        })
    }

    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<(usize, CheckSecondaryLocksResponse), E>> {
        let build = move |keys: &[Bytes]| CheckSecondaryLocksRequest {
            context: None,
            keys: keys.to_vec(),
            start_version: start_ts.get(),
        };
        Box::pin(async move {
            let (checked, reply) = self.call_first_batch(self.txn_codec(), &keys, &build).await?;
            Ok((checked.len(), reply.response))
        })
    }

    fn commit_primary(&self, request: CommitRequest) -> BoxFuture<'_, Result<CommitResponse, E>> {
        Box::pin(async move {
            self.call_for_key(self.txn_codec(), &request.keys[0], &request).await.map_err(E::from)
        })
    }
}

/// Returns the locks that `errors` name, or the first error of another kind.
pub(crate) fn extract_locks(
    errors: impl IntoIterator<Item = KeyError>,
    codec: KeyCodec,
) -> Result<Vec<LockInfo>> {
    errors
        .into_iter()
        .map(|mut error| error.locked.take().ok_or_else(|| key_error(error, codec)))
        .collect()
}

/// Describes a lock for the error of the request that it blocks.
pub(crate) fn lock_details(lock: &LockInfo, codec: KeyCodec) -> ErrorDetails {
    let describe = |key| format!("{}; try again when it has ended", locked_message(lock, key));
    ErrorDetails::about_key(ErrorKind::KeyLocked, codec.to_user(&lock.key), describe)
}

fn locked_message(lock: &LockInfo, quoted_key: String) -> String {
    format!("key {quoted_key} is locked by the transaction that began at {}", lock.lock_version)
}

/// Converts the error field of a transactional response to a result.
pub(crate) fn check_key_error(error: Option<KeyError>) -> Result<()> {
    match error {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}
