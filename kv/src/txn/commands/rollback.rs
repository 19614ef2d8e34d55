//! Rollback (BatchRollback on the wire) and Cleanup: abort a transaction.
//!
//! Both leave a rollback record even where the transaction has no lock, so that a delayed prewrite fails. Cleanup is
//! the predecessor of [`super::check_txn_status`], and handles one key.

use std::sync::Arc;

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Mvcc, Reader, Retention};
use crate::storage::RegionView;
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::Concurrency;
use crate::txn::{Effect, WriteCommand};

/// Rolls back some keys, on behalf of the transaction's own client.
#[derive(Clone, Debug)]
pub struct Rollback {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
}

impl WriteCommand for Rollback {
    type Answer = ();

    fn name(&self) -> &'static str {
        "rollback"
    }

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts
    }

    fn decide(&self, view: &RegionView, _: &Arc<Concurrency>) -> Result<Effect<()>> {
        let mut mvcc = Mvcc::new(Reader::new(&*view.view));
        for key in &self.keys {
            mvcc.roll_back(key, self.start_ts, Retention::Replaceable)?;
        }
        Effect::of(mvcc, ())
    }
}

/// Rolls back one key, on behalf of a client that the transaction blocks. Fails if the lock has not expired.
#[derive(Clone, Debug)]
pub struct Cleanup {
    pub key: Key,
    pub start_ts: Ts,
    /// The time against which the lock's TTL is checked. 0 forces expiry.
    pub current_ts: Ts,
}

impl WriteCommand for Cleanup {
    type Answer = ();

    fn name(&self) -> &'static str {
        "cleanup"
    }

    fn keys(&self) -> Vec<Key> {
        vec![self.key.clone()]
    }

    fn highest_ts(&self) -> Ts {
        self.start_ts
    }

    fn decide(&self, view: &RegionView, _: &Arc<Concurrency>) -> Result<Effect<()>> {
        let mut mvcc = Mvcc::new(Reader::new(&*view.view));
        if let Some(lock) = mvcc.reader.lock_of(&self.key, self.start_ts)?
            && self.current_ts != Ts::ZERO
            && !lock.is_expired(self.current_ts)
        {
            return Err(Error::locked(&self.key, &lock));
        }
        mvcc.roll_back(&self.key, self.start_ts, Retention::Protected)?;
        Effect::of(mvcc, ())
    }
}
