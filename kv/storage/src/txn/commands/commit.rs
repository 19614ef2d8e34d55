//! Commit: turns a transaction's locks into records. Committing the primary key commits the transaction; the other keys
//! may follow at any time.

use std::sync::Arc;

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Mvcc, MvccReader};
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::timestamps::concurrency::ConcurrencyManager;
use crate::txn::{WriteCommand, WriteEffect};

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

    fn process(&self, view: &RegionView, _: &Arc<ConcurrencyManager>) -> Result<WriteEffect<Ts>> {
        let mut mvcc = Mvcc::new(MvccReader::new(&*view.data));
        for key in &self.keys {
            mvcc.commit(key, self.start_ts, self.commit_ts)?;
        }
        WriteEffect::from_mvcc(mvcc, self.commit_ts)
    }
}
