//! CheckTxnStatus: looks up a transaction's status at its primary key, for a caller blocked by one of its locks. Rolls
//! the transaction back if it is undecided and its client appears dead.
//!
//! | the primary key has | action | result |
//! | --- | --- | --- |
//! | its commit record | none | committed |
//! | its rollback record | none | rolled back |
//! | nothing, and the caller may roll back | a protected rollback | rolled back, *lock did not exist* |
//! | the same, but the blocking lock is pessimistic | none | *lock did not exist, nothing done* |
//! | nothing, and the caller may not roll back | none | error: not found |
//! | only a newer record of another transaction | a protected rollback, unless optimistic | rolled back |
//! | its lock, naming another primary key | none (see below) | error: mismatch |
//! | its lock, with async commit | none: the secondary locks decide | alive |
//! | its lock, expired | a protected rollback | rolled back, *expired* |
//! | the same, and both locks are pessimistic | unlock without a record | rolled back, *pessimistic* |
//! | its lock, alive | push `min_commit_ts` above the caller | alive, *pushed* |
//!
//! There is one exception to the mismatch. If the lock here is pessimistic and the blocking lock is prewritten, this
//! one was left by a delayed lock request, and the transaction has changed its primary key since. It is removed, and
//! the table applies as if it had not existed.

use bytes::Bytes;
use skerry_proto::kvrpcpb::{Action, CheckTxnStatusRequest, CheckTxnStatusResponse};
use skerry_proto::types::Ts;

use crate::mvcc::{Key, Lock, Mvcc, RollbackRetention, TxnKeyState};
use crate::planted::planted_bug;
use crate::txn::error::{Error, Result, lock_info};
use crate::txn::{WriteCommand, WriteContext};

/// Timestamps from here on are sentinels for "read the newest version" or "treat the lock as expired". The Go client
/// sends `u64::MAX`, the Java client `i64::MAX`.
const SENTINEL_TS_MIN: Ts = Ts::compose(i64::MAX as u64 >> Ts::LOGICAL_BITS, 0);

/// Looks up a transaction's status at its primary key, and rolls the transaction back if it has expired.
#[derive(Clone, Debug)]
pub struct CheckTxnStatus {
    /// The primary key named by the blocking lock.
    pub primary: Key,
    /// The transaction to check.
    pub start_ts: Ts,
    /// The transaction should commit above this. With [`Ts::MAX`] the caller reads the newest version, and can be
    /// ordered before any commit.
    pub caller_start_ts: Ts,
    /// The time against which the lock's TTL is checked. [`Ts::MAX`] forces expiry.
    pub current_ts: Ts,
    /// Roll back if there is neither a lock nor a record.
    pub rollback_if_not_exist: bool,
    /// Treat an async-commit lock like any other.
    pub force_sync_commit: bool,
    /// The blocking lock is pessimistic.
    pub resolving_pessimistic_lock: bool,
    /// Refuse if the lock names another primary key.
    pub verify_is_primary: bool,
    /// The transaction is known to take no pessimistic locks.
    pub is_optimistic: bool,
}

/// The status of a transaction after a [`CheckTxnStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnStatus {
    /// Committed at this timestamp.
    Committed(Ts),
    /// Rolled back, with the action that this command took, if any.
    RolledBack(Action),
    /// The primary key is still locked.
    Alive {
        /// The current primary lock.
        lock: Box<Lock>,
        /// Whether the transaction can no longer commit at or below the caller's timestamp.
        is_pushed: bool,
    },
}

impl WriteCommand for CheckTxnStatus {
    type Output = TxnStatus;

    fn keys(&self) -> Vec<Key> {
        vec![self.primary.clone()]
    }

    /// The result must stay true, so later commit timestamps must be chosen above all real timestamps in the request.
    fn required_max_ts(&self) -> Ts {
        let caller_timestamps = [self.caller_start_ts, self.current_ts].into_iter();
        caller_timestamps.filter(|ts| *ts < SENTINEL_TS_MIN).fold(self.start_ts, Ts::max)
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<TxnStatus> {
        match mvcc.reader.txn_lock(&self.primary, self.start_ts)? {
            Some(lock) => self.check_existing_lock(mvcc, lock),
            None => self.check_missing_lock(mvcc),
        }
    }
}

impl TxnStatus {
    /// Builds the response. `primary` is the user key.
    pub fn to_wire(&self, primary: &Bytes) -> CheckTxnStatusResponse {
        match self {
            TxnStatus::Committed(commit_ts) => {
                CheckTxnStatusResponse { commit_version: commit_ts.get(), ..Default::default() }
            }
            TxnStatus::RolledBack(action) => {
                CheckTxnStatusResponse { action: (*action).into(), ..Default::default() }
            }
            TxnStatus::Alive { lock, is_pushed } => {
                let action = if *is_pushed { Action::MinCommitTsPushed } else { Action::NoAction };
                CheckTxnStatusResponse {
                    lock_ttl: lock.ttl_ms,
                    action: action.into(),
                    lock_info: Some(lock_info(primary, lock)),
                    ..Default::default()
                }
            }
        }
    }
}

impl CheckTxnStatus {
    /// Builds the command from a request and its encoded primary key.
    pub fn from_request(primary: Key, request: &CheckTxnStatusRequest) -> CheckTxnStatus {
        CheckTxnStatus {
            primary,
            start_ts: Ts::from(request.lock_ts),
            caller_start_ts: Ts::from(request.caller_start_ts),
            current_ts: Ts::from(request.current_ts),
            rollback_if_not_exist: request.rollback_if_not_exist,
            force_sync_commit: request.force_sync_commit,
            resolving_pessimistic_lock: request.resolving_pessimistic_lock,
            verify_is_primary: request.verify_is_primary,
            is_optimistic: request.is_optimistic,
        }
    }

    /// Determines the status when the primary key still has the transaction's lock.
    fn check_existing_lock(&self, mvcc: &mut Mvcc<'_>, mut lock: Lock) -> Result<TxnStatus> {
        let user_key = self.primary.user_key()?;
        if self.verify_is_primary && lock.primary != user_key {
            // A delayed lock request left this lock, and the transaction has changed its primary key since.
            if lock.is_pessimistic() && !self.resolving_pessimistic_lock {
                let status = self.check_missing_lock(mvcc)?;
                // A rollback has removed the lock already.
                if status != TxnStatus::RolledBack(Action::LockNotExistRollback) {
                    mvcc.changes.delete_lock(&self.primary, &lock);
                }
                return Ok(status);
            }
            return Err(Error::PrimaryMismatch { key: user_key, lock: Box::new(lock) });
        }

        // An async commit may have succeeded even if its lock has expired. Only its secondary locks can decide that.
        if lock.use_async_commit && !self.force_sync_commit {
            return Ok(TxnStatus::Alive { lock: Box::new(lock), is_pushed: false });
        }

        if lock.is_expired(self.current_ts) {
            // A key should never have both a lock and a commit of the same transaction. If it does, the commit wins.
            if let TxnKeyState::Committed(commit_ts) =
                mvcc.recorded_state(&self.primary, self.start_ts)?
            {
                mvcc.changes.delete_committed_lock(&self.primary, &lock, commit_ts);
                return Ok(TxnStatus::Committed(commit_ts));
            }
            if self.resolving_pessimistic_lock && lock.is_pessimistic() {
                mvcc.changes.delete_lock(&self.primary, &lock);
                return Ok(TxnStatus::RolledBack(Action::TtlExpirePessimisticRollback));
            }
            mvcc.roll_back(&self.primary, self.start_ts, RollbackRetention::Protected)?;
            return Ok(TxnStatus::RolledBack(Action::TtlExpireRollback));
        }

        // Push the commit above the caller, which can then read past the lock. A lock without `min_commit_ts` belongs
        // to a client that does not expect this, and a read of the newest version has no timestamp to push above.
        let caller_ts = self.caller_start_ts;
        let reads_newest = caller_ts >= SENTINEL_TS_MIN;
        if lock.min_commit_ts != Ts::ZERO && !reads_newest && caller_ts >= lock.min_commit_ts {
            lock.min_commit_ts = caller_ts.next().max(self.current_ts);
            mvcc.changes.put_lock(&self.primary, &lock);
        }

        let commits_above_caller = caller_ts != Ts::ZERO && lock.min_commit_ts > caller_ts;
        Ok(TxnStatus::Alive {
            lock: Box::new(lock),
            is_pushed: commits_above_caller || reads_newest,
        })
    }

    /// Determines the status when the primary key has no lock: the transaction has ended, or its lock has not arrived.
    fn check_missing_lock(&self, mvcc: &mut Mvcc<'_>) -> Result<TxnStatus> {
        match mvcc.recorded_state(&self.primary, self.start_ts)? {
            TxnKeyState::Committed(commit_ts) => return Ok(TxnStatus::Committed(commit_ts)),
            TxnKeyState::RolledBack => return Ok(TxnStatus::RolledBack(Action::NoAction)),
            TxnKeyState::Absent | TxnKeyState::Reserved(_) | TxnKeyState::Prewritten(_) => {}
        }

        // A transaction that has lost a conflict here leaves no record of its rollback. A blocked client, which sends
        // the current time, would otherwise wait for the primary lock until the blocking lock has expired.
        let has_lost = mvcc.reader.has_newer_record(&self.primary, self.start_ts)?;
        let is_blocked_by_loser =
            has_lost && self.current_ts != Ts::ZERO && !self.resolving_pessimistic_lock;
        if !self.rollback_if_not_exist && !is_blocked_by_loser {
            return Err(Error::TxnNotFound {
                start_ts: self.start_ts,
                primary: self.primary.user_key()?,
            });
        }
        if self.resolving_pessimistic_lock {
            return Ok(TxnStatus::RolledBack(Action::LockNotExistDoNothing));
        }

        // A record makes a delayed prewrite fail, so the reported status stays true. The newer one is not enough for a
        // pessimistic transaction, whose delayed lock request may have seen it.
        let needs_record = !(has_lost && self.is_optimistic);
        planted_bug!(LoserAssumedOptimistic if has_lost, let needs_record = false);
        if needs_record {
            mvcc.roll_back(&self.primary, self.start_ts, RollbackRetention::Protected)?;
        }
        Ok(TxnStatus::RolledBack(Action::LockNotExistRollback))
    }
}
