//! CheckSecondaryLocks: checks whether an async-commit transaction has written all its locks. Sent by a client that
//! found the primary key still locked.
//!
//! If all locks exist, the transaction is committed. A missing lock was either committed already, or is now ruled out
//! by a protected rollback record, so that the transaction can never commit.

use std::sync::Arc;

use skerry_proto::kvrpcpb::CheckSecondaryLocksResponse;
use skerry_proto::types::Ts;

use crate::mvcc::{Key, Lock, Mvcc, Reader, Retention, State};
use crate::storage::{RegionView, account};
use crate::txn::error::{Result, lock_infos};
use crate::txn::timestamps::concurrency::Concurrency;
use crate::txn::{Effect, WriteCommand};

#[derive(Clone, Debug)]
pub struct CheckSecondaryLocks {
    /// Some of the transaction's keys.
    pub keys: Vec<Key>,
    pub start_ts: Ts,
}

/// The transaction's status at the checked keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecondaryLocks {
    /// All keys are locked.
    Locked(Vec<(Key, Lock)>),
    /// One key is committed, and therefore the transaction.
    Committed(Ts),
    /// One key is rolled back, and therefore the transaction.
    RolledBack,
}

impl SecondaryLocks {
    pub fn to_wire(&self) -> Result<CheckSecondaryLocksResponse> {
        let (locks, commit_ts) = match self {
            SecondaryLocks::Locked(locks) => (lock_infos(locks)?, Ts::ZERO),
            SecondaryLocks::Committed(at) => (Vec::new(), *at),
            SecondaryLocks::RolledBack => (Vec::new(), Ts::ZERO),
        };
        Ok(CheckSecondaryLocksResponse { locks, commit_ts: commit_ts.get(), ..Default::default() })
    }
}

impl WriteCommand for CheckSecondaryLocks {
    type Answer = SecondaryLocks;

    fn name(&self) -> &'static str {
        "check_secondary_locks"
    }

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    /// Keeps other transactions from committing at the timestamp of the rollback record.
    fn raises_to(&self) -> Ts {
        self.start_ts
    }

    fn decide(&self, view: &RegionView, _: &Arc<Concurrency>) -> Result<Effect<SecondaryLocks>> {
        let mut mvcc = Mvcc::new(Reader::new(&*view.view));
        let mut locks = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            // The record comes first: if a lock stands beside its own commit, the commit counts.
            if let State::Committed(commit_ts) = mvcc.recorded_state(key, self.start_ts)? {
                return Effect::of(mvcc, SecondaryLocks::Committed(commit_ts));
            }
            let held = mvcc.reader.abridged_locks(key)?;
            match held.into_iter().find(|lock| lock.start_ts == self.start_ts) {
                // Only a faulty client's secondary lock lists keys, and those lists could exceed any response.
                Some(lock) if !lock.is_pessimistic() => {
                    account::charge(account::LOCK_BYTES + key.as_bytes().len())?;
                    locks.push((key.clone(), Lock { secondaries: Vec::new(), ..lock }));
                }
                // The key was never prewritten. The rollback makes sure that it never is.
                _ => {
                    mvcc.roll_back(key, self.start_ts, Retention::Protected)?;
                    return Effect::of(mvcc, SecondaryLocks::RolledBack);
                }
            }
        }
        Effect::of(mvcc, SecondaryLocks::Locked(locks))
    }
}
