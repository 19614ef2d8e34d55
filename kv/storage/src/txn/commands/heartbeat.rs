//! TxnHeartBeat: extends the TTL of a transaction's primary lock, to show that its client is alive.

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Mvcc};
use crate::txn::error::{Error, Result};
use crate::txn::{WriteCommand, WriteContext};

/// Keeps a transaction alive. Fails if its primary lock is gone.
#[derive(Clone, Debug)]
pub struct TxnHeartBeat {
    pub primary: Key,
    pub start_ts: Ts,
    /// Raises the lock's TTL to at least this.
    pub ttl_ms: u64,
    /// Raises the lock's `min_commit_ts` to at least this.
    pub min_commit_ts: Ts,
}

impl WriteCommand for TxnHeartBeat {
    /// The lock's resulting TTL in milliseconds.
    type Output = u64;

    fn keys(&self) -> Vec<Key> {
        vec![self.primary.clone()]
    }

    fn highest_ts(&self) -> Ts {
        self.min_commit_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<u64> {
        let Some(mut lock) = mvcc.reader.txn_lock(&self.primary, self.start_ts)? else {
            return Err(Error::TxnNotFound {
                start_ts: self.start_ts,
                primary: self.primary.user_key()?,
            });
        };

        // An async commit derives its timestamp from all its locks, so the bound must not be raised on just one.
        let raises_min_commit_ts =
            !lock.use_async_commit && lock.min_commit_ts < self.min_commit_ts;
        let extends_ttl = lock.ttl_ms < self.ttl_ms;
        if raises_min_commit_ts || extends_ttl {
            lock.ttl_ms = lock.ttl_ms.max(self.ttl_ms);
            if raises_min_commit_ts {
                lock.min_commit_ts = self.min_commit_ts;
            }
            mvcc.changes.put_lock(&self.primary, &lock);
        }

        Ok(lock.ttl_ms)
    }
}
