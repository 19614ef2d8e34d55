//! CheckSecondaryLocks: checks whether an async-commit transaction has written all its locks. Sent by a client that
//! found the primary key still locked.
//!
//! If all locks exist, the transaction is committed. A missing lock was either committed already, or is now ruled out
//! by a protected rollback record, so that the transaction can never commit.

use skerry_proto::kvrpcpb::CheckSecondaryLocksResponse;
use skerry_proto::types::Ts;

use crate::account;
use crate::mvcc::{Key, Lock, Mvcc, RollbackRetention, TxnKeyState};
use crate::txn::error::{Result, lock_infos};
use crate::txn::{WriteCommand, WriteContext};

/// Checks an async-commit transaction's secondary keys in one region.
#[derive(Clone, Debug)]
pub struct CheckSecondaryLocks {
    /// Some of the transaction's keys.
    pub keys: Vec<Key>,
    pub start_ts: Ts,
}

/// The transaction's status at the checked keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondaryLocksStatus {
    /// All keys are locked.
    Locked(Vec<(Key, Lock)>),
    /// One key is committed, and therefore the transaction.
    Committed(Ts),
    /// One key is rolled back, and therefore the transaction.
    RolledBack,
}

impl SecondaryLocksStatus {
    pub fn to_wire(&self) -> Result<CheckSecondaryLocksResponse> {
        let (locks, commit_ts) = match self {
            SecondaryLocksStatus::Locked(locks) => (lock_infos(locks)?, Ts::ZERO),
            SecondaryLocksStatus::Committed(commit_ts) => (Vec::new(), *commit_ts),
            SecondaryLocksStatus::RolledBack => (Vec::new(), Ts::ZERO),
        };
        Ok(CheckSecondaryLocksResponse { locks, commit_ts: commit_ts.get(), ..Default::default() })
    }
}

impl WriteCommand for CheckSecondaryLocks {
    type Output = SecondaryLocksStatus;

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    /// Keeps other transactions from committing at the timestamp of the rollback record.
    fn required_max_ts(&self) -> Ts {
        self.start_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<Self::Output> {
        let mut locks = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            // Check the record first: if a key has both a lock and a commit of the transaction, the commit wins.
            if let TxnKeyState::Committed(commit_ts) = mvcc.recorded_state(key, self.start_ts)? {
                return Ok(SecondaryLocksStatus::Committed(commit_ts));
            }

            let holders = mvcc.reader.locks_without_large_secondaries(key)?;
            match holders.into_iter().find(|lock| lock.start_ts == self.start_ts) {
                // Omit the secondary keys. Only a faulty client lists any here, and they could exceed the response
                // limit.
                Some(lock) if !lock.is_pessimistic() => {
                    account::charge(account::LOCK_BYTES + key.as_bytes().len())?;
                    locks.push((key.clone(), Lock { secondaries: Vec::new(), ..lock }));
                }
                // The key was never prewritten. The rollback makes sure that it never is.
                _ => {
                    mvcc.roll_back(key, self.start_ts, RollbackRetention::Protected)?;
                    return Ok(SecondaryLocksStatus::RolledBack);
                }
            }
        }

        Ok(SecondaryLocksStatus::Locked(locks))
    }
}
