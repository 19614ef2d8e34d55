//! CheckSecondaryLocks: checks whether an async-commit transaction has written all its locks. Sent by a client that
//! found the primary key still locked.
//!
//! If all locks exist, the transaction is committed. A missing lock was either committed already, or is now ruled out
//! by a protected rollback record, so that the transaction can never commit.

use std::sync::Arc;

use skerry_proto::kvrpcpb::CheckSecondaryLocksResponse;
use skerry_proto::types::Ts;

use super::error::{Error, Result, lock_infos};
use super::timestamps::concurrency::Concurrency;
use super::{Effect, WriteCommand};
use crate::mvcc::{Key, Lock, Mvcc, Reader, Retention, State};
use crate::storage::RegionView;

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
        let mut mvcc = Mvcc::new(Reader::of_keys(&*view.view, &self.keys));
        let mut locks = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            let answer = match mvcc.state(key, self.start_ts)? {
                State::Prewritten(lock) => {
                    locks.push((key.clone(), *lock));
                    continue;
                }
                State::Committed(commit_ts) => SecondaryLocks::Committed(commit_ts),
                // The key was never prewritten. The rollback makes sure that it never is.
                State::Reserved(_) | State::Absent | State::RolledBack => {
                    match mvcc.roll_back(key, self.start_ts, Retention::Protected) {
                        Ok(()) => SecondaryLocks::RolledBack,
                        // Older versions let a faulty client reserve a key again after its commit.
                        Err(Error::Committed { commit_ts, .. }) => {
                            SecondaryLocks::Committed(commit_ts)
                        }
                        Err(error) => return Err(error),
                    }
                }
            };
            return Effect::of(mvcc, answer);
        }
        Effect::of(mvcc, SecondaryLocks::Locked(locks))
    }
}
