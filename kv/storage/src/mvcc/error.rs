//! Errors of transaction commands, and their wire form. Grouped by what happens next:
//!
//! * **The client resolves the lock** ([`Error::Locked`]): it looks up the other transaction's status and retries.
//! * **The client takes a newer timestamp** ([`Error::CommitTsExpired`], and conflicts of a pessimistic lock).
//! * **The application repeats its transaction** ([`Error::WriteConflict`], [`Error::TxnLockNotFound`]).
//! * **The application decides** ([`Error::AlreadyExists`], [`Error::AssertionFailed`]).
//! * **The transaction is over**, or the request is invalid: the other variants.
//! * **It is not about a key** ([`Error::Other`]): see [`crate::Error`].
//!
//! **Invariant.** Every key error means that nothing was written. Only this file converts to [`kvrpcpb::KeyError`].
//! Checked by `a_key_error_leaves_the_other_keys_unwritten`.

use bytes::Bytes;
use skerry_proto::redaction::Redacted;
use skerry_proto::types::Ts;
use skerry_proto::{error_text, kvrpcpb};

pub use kvrpcpb::write_conflict::Reason;

use super::{Key, Lock, LockKind, TxnKeyState, WriteRecord};
use crate::account;

/// The result of everything in [`crate::txn`] that can fail.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a command failed. Keys are user keys, as sent by the client.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Blocked by another transaction's lock.
    #[error("key \"{}\" is locked by the transaction that began at {}", Redacted(.key), .lock.start_ts)]
    Locked {
        key: Bytes,
        lock: Box<Lock>,
        /// If the lock is shared, the locks of all holders that block the request.
        shared: Vec<Lock>,
    },

    /// Another transaction wrote the key first.
    #[error(
        "write conflict ({:?}) on key \"{}\": transaction {} found a record of transaction {}, committed at {}",
        .0.reason, Redacted(&.0.key), .0.start_ts, .0.conflict_start_ts, .0.conflict_commit_ts
    )]
    WriteConflict(Box<WriteConflict>),

    /// A key that must be absent exists.
    #[error("key \"{}\" exists", Redacted(.key))]
    AlreadyExists { key: Bytes },

    /// The commit timestamp is below the lock's `min_commit_ts`, which readers may have relied on.
    #[error(
        "cannot commit key \"{}\" at {commit_ts}: the lock's minimum commit timestamp is {min_commit_ts}",
        Redacted(.key)
    )]
    CommitTsExpired { key: Bytes, start_ts: Ts, commit_ts: Ts, min_commit_ts: Ts },

    /// The primary key has neither a lock nor a record of the transaction.
    #[error("transaction {start_ts} was not found at its primary key \"{}\"", Redacted(.primary))]
    TxnNotFound { start_ts: Ts, primary: Bytes },

    /// A commit found neither its lock nor its record.
    #[error("key \"{}\" is not locked by the transaction that began at {start_ts}", Redacted(.key))]
    TxnLockNotFound { key: Bytes, start_ts: Ts },

    /// A rollback came after the commit.
    #[error("the transaction that began at {start_ts} has committed key \"{}\" at {commit_ts}", Redacted(.key))]
    Committed { key: Bytes, start_ts: Ts, commit_ts: Ts },

    /// A prewrite did not find the pessimistic lock that it relies on.
    #[error("the pessimistic lock on key \"{}\" of {start_ts} is gone: {reason}", Redacted(.key))]
    PessimisticLockNotFound { key: Bytes, start_ts: Ts, reason: &'static str },

    /// A transaction requested a pessimistic lock after it was committed or rolled back.
    #[error("the transaction that began at {start_ts}{}\"{}\"", error_text::TXN_ALREADY_ENDED, Redacted(.key))]
    TxnAlreadyEnded { key: Bytes, start_ts: Ts },

    /// The transaction's lock is not of the kind that the command expects.
    #[error("the lock on key \"{}\" of {start_ts} is of another kind: {found:?}", Redacted(.key))]
    LockKindMismatch { key: Bytes, start_ts: Ts, found: LockKind },

    /// A shared lock cannot become exclusive while it has other holders.
    #[error("key \"{}\" is shared with other transactions: its lock cannot become exclusive", Redacted(.key))]
    LockStillShared { key: Bytes },

    /// The transaction is older than the safe point, so versions that it needs may be gone.
    #[error(
        "{}: timestamp {ts} is below the safe point {safe_point}",
        error_text::BELOW_SAFE_POINT
    )]
    TooOld {
        /// The read timestamp, or the transaction's start timestamp.
        ts: Ts,
        safe_point: Ts,
    },

    /// The scheduler cannot have issued this timestamp yet. Serving it would push other commits into the future.
    #[error(
        "{} {ts}; its newest is {newest}: take timestamps from the scheduler of this cluster",
        error_text::TS_NOT_ISSUED
    )]
    TsNotIssued {
        /// The timestamp in the request.
        ts: Ts,
        /// The scheduler's latest timestamp.
        newest: Ts,
    },

    /// Waiting for the lock would close a cycle. Lists its edges in order, starting with the rejected one.
    #[error(
        "deadlock: the transaction that began at {} would wait for itself, through {} others",
        .0[0].waiter,
        .0.len() - 1
    )]
    Deadlock(Vec<WaitEdge>),

    /// The client's assertion that a key does or does not exist is wrong.
    #[error("assertion {:?} on key \"{}\" failed", .0.assertion(), Redacted(&.0.key))]
    AssertionFailed(Box<kvrpcpb::AssertionFailed>),

    /// The key in the request is not the primary key of the transaction that locks it.
    #[error("key \"{}\" is not the primary key of its lock, \"{}\" is", Redacted(.key), Redacted(&.lock.primary))]
    PrimaryMismatch { key: Bytes, lock: Box<Lock> },

    /// A request that can never be valid.
    #[error("{0}")]
    Invalid(String),

    /// An error that concerns the region or the store, and not a particular key.
    #[error(transparent)]
    Other(Box<crate::Error>),
}

/// The details of an [`Error::WriteConflict`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteConflict {
    pub key: Bytes,
    /// The transaction that fails.
    pub start_ts: Ts,
    /// The primary key of the transaction that fails.
    pub primary: Bytes,
    /// The transaction that wrote first.
    pub conflict_start_ts: Ts,
    pub conflict_commit_ts: Ts,
    /// The check that found the conflict.
    pub reason: Reason,
}

/// One transaction waiting for another: an edge of the wait-for graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitEdge {
    pub waiter: Ts,
    pub holder: Ts,
    pub key: Bytes,
    /// The client's tag for the waiting request.
    pub tag: Bytes,
    /// The wait time so far; 0 if unknown.
    pub waited_ms: u64,
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Error {
        Error::Other(Box::new(error))
    }
}

impl From<skerry_raftstore::Error> for Error {
    fn from(error: skerry_raftstore::Error) -> Error {
        crate::Error::from(error).into()
    }
}

impl Error {
    /// Returns the error for a request blocked by `lock` on `key`.
    pub fn locked(key: &Key, lock: &Lock) -> Error {
        Error::locked_by(key, std::slice::from_ref(lock))
    }

    /// Like [`Error::locked`], for one or more `locks`. The request waits for the first.
    pub fn locked_by(key: &Key, locks: &[Lock]) -> Error {
        let lock = Box::new(locks[0].clone().without_large_secondaries());
        let shared = if lock.is_shared { locks.to_vec() } else { Vec::new() };
        Error::with_user_key(key, |key| Error::Locked { key, lock, shared })
    }

    /// Charges the request's account for keeping this error in a list. Returns the size of the primary and secondary
    /// keys in the error's lock, or 0 if it has no lock.
    pub(crate) fn charge_memory(&self) -> Result<usize> {
        let Error::Locked { lock, shared, .. } = self else { return Ok(0) };
        account::charge(account::LOCK_BYTES + shared.len() * 2 * size_of::<Lock>())?;
        Ok(lock.key_bytes())
    }

    /// Returns the error for a transaction that cannot take `lock` because of the `newest` record of `key`, at `ts`.
    pub fn conflict(key: &Key, lock: &Lock, ts: Ts, newest: &WriteRecord, reason: Reason) -> Error {
        Error::with_user_key(key, |key| {
            Error::WriteConflict(Box::new(WriteConflict {
                key,
                start_ts: lock.start_ts,
                primary: lock.primary.clone(),
                conflict_start_ts: newest.start_ts,
                conflict_commit_ts: ts,
                reason,
            }))
        })
    }

    /// Returns the error for a `newest` record that the transaction, in `state`, has not seen.
    pub(super) fn newer_record_conflict(
        key: &Key,
        lock: &Lock,
        state: &TxnKeyState,
        ts: Ts,
        newest: &WriteRecord,
    ) -> Error {
        let reason = match state {
            _ if lock.is_pessimistic() => Reason::PessimisticRetry,
            TxnKeyState::RolledBack => Reason::SelfRolledBack,
            _ => Reason::Optimistic,
        };
        Error::conflict(key, lock, ts, newest, reason)
    }

    /// Returns the error for a lock request that arrives after its transaction has ended. For a prewrite, this is
    /// reported as a write conflict.
    pub(super) fn txn_already_ended(key: &Key, lock: &Lock, ts: Ts, newest: &WriteRecord) -> Error {
        if lock.is_pessimistic() {
            Error::with_user_key(key, |key| Error::TxnAlreadyEnded { key, start_ts: lock.start_ts })
        } else {
            Error::conflict(key, lock, ts, newest, Reason::SelfRolledBack)
        }
    }

    pub(super) fn commit_not_after_start(start_ts: Ts, commit_ts: Ts) -> Error {
        Error::Invalid(format!("a commit at {commit_ts} is not after the start at {start_ts}"))
    }

    pub(super) fn commit_ts_collision(key: &Key, commit_ts: Ts, other: &WriteRecord) -> Error {
        let other_start_ts = other.start_ts;
        Error::Invalid(format!(
            "{key:?} was committed at {commit_ts} by the transaction that began at {other_start_ts}"
        ))
    }

    pub(super) fn commit_ts_expired(key: &Key, lock: &Lock, commit_ts: Ts) -> Error {
        let Lock { start_ts, min_commit_ts, .. } = *lock;
        Error::with_user_key(key, |key| Error::CommitTsExpired {
            key,
            start_ts,
            commit_ts,
            min_commit_ts,
        })
    }

    /// Builds an error from the user key of `key`.
    fn with_user_key(key: &Key, build: impl FnOnce(Bytes) -> Error) -> Error {
        key.user_key().map_or_else(Error::from, build)
    }

    /// Converts to the wire form. An error that is not about a key is returned as `Err`.
    pub fn to_wire(&self) -> std::result::Result<kvrpcpb::KeyError, &crate::Error> {
        let text = self.to_string();
        let mut wire = kvrpcpb::KeyError::default();

        match self {
            // A client that ignores `shared_lock_infos` finds one holder in the usual fields, and so resolves the
            // holders one at a time.
            Error::Locked { key, lock, shared } => {
                let shared_lock_infos =
                    shared.iter().map(|holder| lock_info(key, holder)).collect();
                wire.locked = Some(kvrpcpb::LockInfo { shared_lock_infos, ..lock_info(key, lock) });
            }
            Error::WriteConflict(conflict) => {
                wire.conflict = Some(conflict.to_wire());
                // Clients that predate `conflict` read this field.
                wire.retryable = text;
            }
            Error::AlreadyExists { key } => {
                wire.already_exist = Some(kvrpcpb::AlreadyExist { key: key.clone() });
            }
            Error::CommitTsExpired { key, start_ts, commit_ts, min_commit_ts } => {
                wire.commit_ts_expired = Some(kvrpcpb::CommitTsExpired {
                    start_ts: start_ts.get(),
                    attempted_commit_ts: commit_ts.get(),
                    key: key.clone(),
                    min_commit_ts: min_commit_ts.get(),
                });
            }
            Error::TxnNotFound { start_ts, primary } => {
                wire.txn_not_found = Some(kvrpcpb::TxnNotFound {
                    start_ts: start_ts.get(),
                    primary_key: primary.clone(),
                });
            }
            Error::TxnLockNotFound { key, .. } => {
                wire.txn_lock_not_found = Some(kvrpcpb::TxnLockNotFound { key: key.clone() });
                // JuiceFS retries the transaction if it finds this word.
                wire.retryable = format!("TxnLockNotFound: {text}");
            }
            Error::Deadlock(cycle) => wire.deadlock = Some(deadlock_to_wire(cycle)),
            Error::AssertionFailed(failed) => wire.assertion_failed = Some((**failed).clone()),
            Error::PrimaryMismatch { key, lock } => {
                let lock_info = Some(lock_info(key, lock));
                wire.primary_mismatch = Some(kvrpcpb::PrimaryMismatch { lock_info });
            }
            // Clients look for this word.
            Error::PessimisticLockNotFound { .. } => {
                wire.abort = format!("{}: {text}", error_text::PESSIMISTIC_LOCK_NOT_FOUND);
            }
            Error::Committed { .. }
            | Error::TxnAlreadyEnded { .. }
            | Error::TooOld { .. }
            | Error::TsNotIssued { .. }
            | Error::LockKindMismatch { .. }
            | Error::LockStillShared { .. }
            | Error::Invalid(_) => wire.abort = text,
            Error::Other(error) => return Err(error),
        }

        Ok(wire)
    }
}

impl WriteConflict {
    fn to_wire(&self) -> kvrpcpb::WriteConflict {
        kvrpcpb::WriteConflict {
            start_ts: self.start_ts.get(),
            conflict_ts: self.conflict_start_ts.get(),
            conflict_commit_ts: self.conflict_commit_ts.get(),
            key: self.key.clone(),
            primary: self.primary.clone(),
            reason: self.reason.into(),
        }
    }
}

impl WaitEdge {
    pub fn to_wire(&self) -> skerry_proto::deadlock::WaitForEntry {
        skerry_proto::deadlock::WaitForEntry {
            txn: self.waiter.get(),
            wait_for_txn: self.holder.get(),
            key_hash: key_hash(&self.key),
            key: self.key.clone(),
            resource_group_tag: self.tag.clone(),
            wait_time: self.waited_ms,
        }
    }
}

/// Converts a cycle to the order that clients expect, with the rejected edge last.
fn deadlock_to_wire(cycle: &[WaitEdge]) -> kvrpcpb::Deadlock {
    let (rejected, others) = cycle.split_first().expect("a cycle has an edge");
    let closing = others.last().unwrap_or(rejected);
    kvrpcpb::Deadlock {
        lock_ts: rejected.holder.get(),
        lock_key: rejected.key.clone(),
        deadlock_key_hash: key_hash(&closing.key),
        deadlock_key: closing.key.clone(),
        wait_chain: others.iter().chain([rejected]).map(WaitEdge::to_wire).collect(),
    }
}

/// Clients use this hash to recognize a deadlock on a key of their current statement, which they then retry.
pub fn key_hash(key: &[u8]) -> u64 {
    farmhash::fingerprint64(key)
}

/// Converts a lock to its wire form; `key` is the user key.
pub fn lock_info(key: &Bytes, lock: &Lock) -> kvrpcpb::LockInfo {
    kvrpcpb::LockInfo {
        primary_lock: lock.primary.clone(),
        lock_version: lock.start_ts.get(),
        key: key.clone(),
        lock_ttl: lock.ttl_ms,
        txn_size: lock.txn_size,
        lock_type: lock_op(lock.kind).into(),
        lock_for_update_ts: lock.for_update_ts.get(),
        use_async_commit: lock.use_async_commit,
        secondaries: lock.secondaries.clone(),
        min_commit_ts: lock.min_commit_ts.get(),
        duration_to_last_update_ms: 0,
        shared_lock_infos: Vec::new(),
    }
}

/// Converts locks to their wire form, decoding the user key of each.
pub fn lock_infos(locks: &[(Key, Lock)]) -> Result<Vec<kvrpcpb::LockInfo>> {
    locks.iter().map(|(key, lock)| Ok(lock_info(&key.user_key()?, lock))).collect()
}

/// Converts a lock kind to its wire form.
pub fn lock_op(kind: LockKind) -> kvrpcpb::Op {
    match kind {
        LockKind::Put => kvrpcpb::Op::Put,
        LockKind::Delete => kvrpcpb::Op::Del,
        LockKind::Lock => kvrpcpb::Op::Lock,
        LockKind::Pessimistic => kvrpcpb::Op::PessimisticLock,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Refusal;

    #[test]
    fn keys_of_a_deadlock_have_the_fingerprint_that_clients_compute() {
        // FarmHash's fingerprint of the empty string.
        assert_eq!(key_hash(b""), 0x9ae1_6a3b_2f90_404f);
        assert_ne!(key_hash(b"a"), key_hash(b"b"));
    }

    #[test]
    fn a_lock_error_carries_every_field_of_the_lock() {
        let lock = Lock {
            txn_size: 7,
            for_update_ts: Ts::from(12),
            min_commit_ts: Ts::from(13),
            use_async_commit: true,
            secondaries: vec![Bytes::from_static(b"s")],
            ..Lock::new(LockKind::Delete, Bytes::from_static(b"p"), Ts::from(11), 3_000)
        };
        let wire = Error::locked(&Key::from_user_key(b"k"), &lock).to_wire().unwrap();

        let expected = kvrpcpb::LockInfo {
            primary_lock: Bytes::from_static(b"p"),
            lock_version: 11,
            key: Bytes::from_static(b"k"),
            lock_ttl: 3_000,
            txn_size: 7,
            lock_type: kvrpcpb::Op::Del.into(),
            lock_for_update_ts: 12,
            use_async_commit: true,
            secondaries: vec![Bytes::from_static(b"s")],
            min_commit_ts: 13,
            duration_to_last_update_ms: 0,
            shared_lock_infos: Vec::new(),
        };
        assert_eq!(wire.locked, Some(expected));
    }

    /// Clients act on these fields.
    #[test]
    fn each_error_names_its_key_and_its_timestamps_where_clients_look_for_them() {
        let key = Bytes::from_static(b"k");
        let [start_ts, commit_ts, min_commit_ts] = [11, 12, 13].map(Ts::from);
        let primary = Bytes::from_static(b"p");
        let wire = |error: Error| error.to_wire().expect("about a key");

        let expired =
            Error::CommitTsExpired { key: key.clone(), start_ts, commit_ts, min_commit_ts };
        let expected = kvrpcpb::CommitTsExpired {
            start_ts: 11,
            attempted_commit_ts: 12,
            key: key.clone(),
            min_commit_ts: 13,
        };
        assert_eq!(wire(expired).commit_ts_expired, Some(expected));

        let unknown = Error::TxnNotFound { start_ts, primary: primary.clone() };
        let expected = kvrpcpb::TxnNotFound { start_ts: 11, primary_key: primary.clone() };
        assert_eq!(wire(unknown).txn_not_found, Some(expected));

        let conflict = WriteConflict {
            key: key.clone(),
            start_ts,
            primary: primary.clone(),
            conflict_start_ts: commit_ts,
            conflict_commit_ts: min_commit_ts,
            reason: Reason::PessimisticRetry,
        };
        let expected = kvrpcpb::WriteConflict {
            start_ts: 11,
            conflict_ts: 12,
            conflict_commit_ts: 13,
            key: key.clone(),
            primary,
            reason: Reason::PessimisticRetry.into(),
        };
        assert_eq!(wire(Error::WriteConflict(Box::new(conflict))).conflict, Some(expected));

        let exists = wire(Error::AlreadyExists { key: key.clone() });
        assert_eq!(exists.already_exist, Some(kvrpcpb::AlreadyExist { key }));
    }

    #[test]
    fn an_error_that_is_not_about_a_key_is_not_converted_to_a_key_error() {
        let error = Error::from(crate::Error::Refused(Refusal::StaleCommand));
        assert!(matches!(error.to_wire(), Err(crate::Error::Refused(Refusal::StaleCommand))));
    }

    /// JuiceFS looks for these words in what the Go client passes on, and repeats the whole transaction if they are
    /// there.
    #[test]
    fn errors_contain_the_text_by_which_applications_retry_a_transaction() {
        let key = Bytes::from_static(b"k");
        let start_ts = Ts::from(10);
        let conflict = WriteConflict {
            key: key.clone(),
            start_ts,
            primary: key.clone(),
            conflict_start_ts: Ts::from(11),
            conflict_commit_ts: Ts::from(12),
            reason: Reason::Optimistic,
        };

        let gone = Error::PessimisticLockNotFound { key: key.clone(), start_ts, reason: "why" };
        let gone = gone.to_wire().expect("about a key").abort;
        assert!(gone.contains("PessimisticLockNotFound"), "{gone}");

        let retryable = |error: Error| error.to_wire().expect("about a key").retryable;
        let lost = retryable(Error::TxnLockNotFound { key, start_ts });
        assert!(lost.contains("TxnLockNotFound"), "{lost}");
        let conflict = retryable(Error::WriteConflict(Box::new(conflict)));
        assert!(conflict.contains("write conflict"), "{conflict}");
    }

    #[test]
    fn the_client_recognizes_the_errors_that_have_only_a_message() {
        use skerry_client::{ErrorKind, Quota};

        let ts = Ts::from(5);
        let receive = |error: Error| {
            let sent = error.to_wire().unwrap_or_else(|other| kvrpcpb::KeyError {
                abort: other.to_string(),
                ..Default::default()
            });
            skerry_client::Error::from(sent)
        };
        let over_quota = crate::Error::QuotaExceeded(error_text::KEYSPACE_QUOTA);
        let too_large = crate::Error::ResponseTooLarge { bytes_max: 9 };
        let cases = [
            (Error::from(over_quota), ErrorKind::QuotaExceeded(Quota::Keyspace)),
            (Error::from(too_large), ErrorKind::ResponseTooLarge),
            (Error::TsNotIssued { ts, newest: ts }, ErrorKind::FutureTimestamp),
            (Error::TxnAlreadyEnded { key: Bytes::new(), start_ts: ts }, ErrorKind::Aborted),
        ];
        for (error, kind) in cases {
            assert_eq!(receive(error).kind(), kind);
        }

        let too_old = receive(Error::TooOld { ts, safe_point: ts });
        assert!(matches!(too_old, skerry_client::Error::TooOld(_)));
    }
}
