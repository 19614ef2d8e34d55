//! Determines the status of the transaction that holds a lock. Clients and stores must decide this in the same way.
//!
//! The caller sends the requests, through a [`TxnStatusClient`].

use std::pin::Pin;

use prost::bytes::Bytes;

use crate::kvrpcpb::{
    Action, CheckSecondaryLocksResponse, CheckTxnStatusRequest, CheckTxnStatusResponse,
    CommitRequest, CommitResponse, KeyError, LockInfo, Op,
};
use crate::types::Ts;

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Secondary keys per check. The response repeats the primary key for each, and must not grow too large to be sent.
const SECONDARIES_MAX: usize = 256;

/// The status of a transaction, as its primary key records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// The transaction committed at this timestamp, or rolled back if the timestamp is 0.
    Ended(Ts),
    /// The transaction is running, but can commit only above the reader's timestamp.
    Pushed,
    /// The transaction is running, and its lock still blocks the caller.
    Alive,
}

/// The result of a request that a store sends through a [`TxnStatusClient`].
pub type StatusResult<T> = Result<T, StatusError>;

/// Why a store could not find out the status of a transaction.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// A request failed.
    #[error(transparent)]
    Request(Box<dyn std::error::Error + Send + Sync>),

    /// The leader of a key responded with an error.
    #[error("{}", describe_key_error(.0))]
    Key(Box<KeyError>),
}

impl From<KeyError> for StatusError {
    fn from(error: KeyError) -> StatusError {
        StatusError::Key(Box::new(error))
    }
}

/// Returns the store's message for `error`, or the kind of the error if there is no message. The other fields are left
/// out, because they hold user keys that must not reach a log unredacted.
pub fn describe_key_error(error: &KeyError) -> String {
    if !error.retryable.is_empty() {
        error.retryable.clone()
    } else if !error.abort.is_empty() {
        error.abort.clone()
    } else {
        format!("unexpected response: {}", key_error_kind(error))
    }
}

fn key_error_kind(error: &KeyError) -> &'static str {
    match error {
        KeyError { locked: Some(_), .. } => "KeyIsLocked",
        KeyError { conflict: Some(_), .. } => "WriteConflict",
        KeyError { already_exist: Some(_), .. } => "AlreadyExist",
        KeyError { deadlock: Some(_), .. } => "Deadlock",
        KeyError { commit_ts_expired: Some(_), .. } => "CommitTsExpired",
        KeyError { txn_not_found: Some(_), .. } => "TxnNotFound",
        KeyError { commit_ts_too_large: Some(_), .. } => "CommitTsTooLarge",
        KeyError { assertion_failed: Some(_), .. } => "AssertionFailed",
        KeyError { primary_mismatch: Some(_), .. } => "PrimaryMismatch",
        KeyError { txn_lock_not_found: Some(_), .. } => "TxnLockNotFound",
        _ => "unknown key error",
    }
}

/// The requests that [`txn_status`] needs, sent to whichever stores lead the keys.
pub trait TxnStatusClient<E = StatusError>: Send + Sync {
    /// Checks a transaction's primary key.
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, Result<CheckTxnStatusResponse, E>>;

    /// Checks the first of the sorted `keys`, and possibly more. Also returns how many were checked.
    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<(usize, CheckSecondaryLocksResponse), E>>;

    /// Commits a primary key, which is the only key of `request`.
    fn commit_primary(&self, request: CommitRequest) -> BoxFuture<'_, Result<CommitResponse, E>>;
}

/// Returns the status of the transaction that holds `lock`, and ends it if it has expired at `now`. `read_ts` is the
/// timestamp of the blocked reader, or 0 for a writer.
pub async fn txn_status<E: From<KeyError>>(
    client: &dyn TxnStatusClient<E>,
    lock: &LockInfo,
    read_ts: Ts,
    now: Ts,
) -> Result<TxnStatus, E> {
    let mut request = CheckTxnStatusRequest {
        primary_key: lock.primary_lock.clone(),
        lock_ts: lock.lock_version,
        caller_start_ts: read_ts.get(),
        current_ts: now.get(),
        // Keys are prewritten in parallel, so the primary lock may still be on its way.
        rollback_if_not_exist: is_expired(lock, now),
        resolving_pessimistic_lock: is_pessimistic(lock),
        verify_is_primary: true,
        ..Default::default()
    };

    let mut decided_commit_ts = None;
    loop {
        let status = client.check_txn_status(request.clone()).await?;
        let is_pushed = status.action() == Action::MinCommitTsPushed;
        match (status.error, status.lock_info) {
            (None, None) => return Ok(TxnStatus::Ended(status.commit_version.into())),
            // An expired async commit cannot simply be rolled back: it has committed if all its keys were prewritten.
            (None, Some(primary))
                if primary.use_async_commit
                    && is_expired(&primary, now)
                    && !request.force_sync_commit =>
            {
                // The primary lock is still there after it was committed below. Only a faulty client can cause this.
                if let Some(commit_ts) = decided_commit_ts {
                    return Ok(TxnStatus::Ended(commit_ts));
                }

                // Record the outcome at the primary key, and read it back: the owner may be rolling back right now.
                decided_commit_ts = async_commit_ts(client, primary).await?;
                match decided_commit_ts {
                    Some(commit_ts) => {
                        client.commit_primary(primary_commit_request(lock, commit_ts)).await?;
                    }
                    // The next check treats the primary lock like that of a two-phase commit, and rolls it back.
                    None => request.force_sync_commit = true,
                }
            }
            (None, Some(_)) => {
                return Ok(if is_pushed { TxnStatus::Pushed } else { TxnStatus::Alive });
            }
            // The primary lock may still be on its way.
            (Some(error), _) if error.txn_not_found.is_some() => return Ok(TxnStatus::Alive),
            (Some(error), _) if error.primary_mismatch.is_none() => return Err(error.into()),
            // The remaining cases are primary mismatches. A pessimistic lock is then left over from an abandoned
            // statement: its transaction has chosen another primary key since.
            (Some(_), _) if is_pessimistic(lock) => return Ok(TxnStatus::Ended(Ts::ZERO)),
            // A faulty client left locks that name each other as primary. They expire like any others.
            (Some(_), _) if !is_expired(lock, now) => return Ok(TxnStatus::Alive),
            (Some(_), _) if request.verify_is_primary => request.verify_is_primary = false,
            (Some(error), _) => return Err(error.into()),
        }
    }
}

/// Decides an async commit by its secondary keys. Returns its commit timestamp, or `None` if the transaction lacks a
/// lock or fell back to two phases.
async fn async_commit_ts<E: From<KeyError>>(
    client: &dyn TxnStatusClient<E>,
    primary: LockInfo,
) -> Result<Option<Ts>, E> {
    let mut keys = primary.secondaries;
    let mut commit_ts = primary.min_commit_ts;
    keys.sort();
    keys.dedup();

    while !keys.is_empty() {
        let batch = keys[..keys.len().min(SECONDARIES_MAX)].to_vec();
        let (count, response) =
            client.check_secondary_locks(primary.lock_version.into(), batch).await?;
        assert!(count > 0, "at least the first key is checked");

        if let Some(error) = response.error {
            return Err(error.into());
        }
        if response.locks.len() < count {
            // A key without a lock is either committed, or the check has just made sure that it never will be.
            let is_committed = response.commit_ts != 0;
            return Ok(if is_committed { Some(response.commit_ts.into()) } else { None });
        }
        if response.locks.iter().any(|lock| !lock.use_async_commit) {
            return Ok(None);
        }

        // An async commit takes the largest `min_commit_ts` of all its locks.
        for lock in &response.locks {
            commit_ts = commit_ts.max(lock.min_commit_ts);
        }
        keys.drain(..count);
    }
    Ok(Some(commit_ts.into()))
}

/// Returns the request that commits the primary key of `lock`.
fn primary_commit_request(lock: &LockInfo, commit_ts: Ts) -> CommitRequest {
    CommitRequest {
        keys: vec![lock.primary_lock.clone()],
        start_version: lock.lock_version,
        commit_version: commit_ts.get(),
        ..Default::default()
    }
}

/// Whether `lock` is a pessimistic lock, shared or exclusive.
pub fn is_pessimistic(lock: &LockInfo) -> bool {
    matches!(lock.lock_type(), Op::PessimisticLock | Op::SharedPessimisticLock)
}

/// Whether the lock's TTL has passed at `now`. At [`Ts::MAX`], every lock has expired.
fn is_expired(lock: &LockInfo, now: Ts) -> bool {
    let expires_ms = Ts::from(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl);
    now == Ts::MAX || expires_ms < now.physical_ms()
}
