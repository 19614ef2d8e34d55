//! Rollback (BatchRollback on the wire) and Cleanup: abort a transaction.
//!
//! Both make a delayed prewrite fail, even where the transaction has no lock. Cleanup is the predecessor of
//! [`super::check_txn_status`], and handles one key.

use std::collections::BTreeSet;

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Lock, Mvcc, RollbackRetention};
use crate::txn::error::{Error, Result};
use crate::txn::{WriteCommand, WriteContext};

/// Rolls back some keys, on behalf of the transaction's own client.
#[derive(Clone, Debug)]
pub struct Rollback {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
}

impl WriteCommand for Rollback {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        for key in &self.keys {
            mvcc.roll_back(key, self.start_ts, RollbackRetention::Replaceable)?;
        }
        Ok(())
    }
}

/// A [`Rollback`] that is safe for secondary keys. It fails if it finds a prewritten lock whose primary key is neither
/// among its own keys nor known to be rolled back, because that transaction may have committed.
#[derive(Clone, Debug)]
pub struct RollbackWithPrimary {
    pub rollback: Rollback,
    /// A primary key at which the transaction is known to be rolled back.
    pub rolled_back: Option<Key>,
}

impl WriteCommand for RollbackWithPrimary {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        self.rollback.keys()
    }

    fn highest_ts(&self) -> Ts {
        self.rollback.highest_ts()
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, context: &mut WriteContext<'_>) -> Result<()> {
        let keys = &self.rollback.keys;
        let primaries: BTreeSet<_> = keys.iter().chain(&self.rolled_back).collect();

        let unique_keys: BTreeSet<_> = keys.iter().collect();
        for key in unique_keys {
            if let Some(lock) = mvcc.reader.txn_lock(key, self.rollback.start_ts)?
                && !lock.is_pessimistic()
                && !primaries.contains(&Key::from_user_key(&lock.primary))
            {
                return Err(Error::locked(key, &lock));
            }
        }

        self.rollback.process(mvcc, context)
    }
}

/// Rolls back one key, on behalf of a client that the transaction blocks. Fails if the lock has not expired, or
/// belongs to an async commit, which may have been acknowledged and can be decided only from all its keys together.
#[derive(Clone, Debug)]
pub struct Cleanup {
    pub key: Key,
    pub start_ts: Ts,
    /// The time against which the lock's TTL is checked. 0 forces expiry.
    pub current_ts: Ts,
}

impl Cleanup {
    /// Whether `lock` counts as expired for this request.
    pub fn has_expired(&self, lock: &Lock) -> bool {
        self.current_ts == Ts::ZERO || lock.is_expired(self.current_ts)
    }
}

impl WriteCommand for Cleanup {
    type Output = ();

    fn keys(&self) -> Vec<Key> {
        vec![self.key.clone()]
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<()> {
        if let Some(lock) = mvcc.reader.txn_lock(&self.key, self.start_ts)?
            && (lock.use_async_commit || !self.has_expired(&lock))
        {
            return Err(Error::locked(&self.key, &lock));
        }

        mvcc.roll_back(&self.key, self.start_ts, RollbackRetention::Protected)?;
        Ok(())
    }
}
