//! Commit: turns a transaction's locks into records. Committing the primary key commits the transaction; the other keys
//! may follow at any time.

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Mvcc};
use crate::txn::error::Result;
use crate::txn::{WriteCommand, WriteContext};

/// Commits transaction `start_ts` at `commit_ts`, for its keys in one region.
#[derive(Clone, Debug)]
pub struct Commit {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
}

impl WriteCommand for Commit {
    /// The requested commit timestamp.
    type Output = Ts;

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn highest_commit_ts(&self) -> Ts {
        self.commit_ts
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, _: &mut WriteContext<'_>) -> Result<Ts> {
        for key in &self.keys {
            mvcc.commit(key, self.start_ts, self.commit_ts)?;
        }
        Ok(self.commit_ts)
    }
}
