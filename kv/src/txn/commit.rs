//! Commit: turns a transaction's locks into records. Committing the primary key commits the transaction; the other keys
//! may follow at any time.

use std::sync::Arc;

use skerry_proto::types::Ts;

use super::error::{Error, Result};
use super::timestamps::concurrency::Concurrency;
use super::{Effect, WriteCommand};
use crate::mvcc::{CommitOutcome, Key, Reader, Writer};
use crate::storage::RegionView;

#[derive(Clone, Debug)]
pub struct Commit {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
}

impl WriteCommand for Commit {
    /// The requested commit timestamp.
    type Answer = Ts;

    fn name(&self) -> &'static str {
        "commit"
    }

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn decide(&self, view: &RegionView, _: &Arc<Concurrency>) -> Result<Effect<Ts>> {
        let mut writer = Writer::new(Reader::of_keys(&*view.view, &self.keys));
        for key in &self.keys {
            let outcome = writer.commit(key, self.start_ts, self.commit_ts)?;
            check_commit(outcome, key, self.start_ts, self.commit_ts)?;
        }
        Ok(Effect::of(writer, self.commit_ts))
    }
}

/// Turns a rejected commit into the error for its client.
pub(super) fn check_commit(
    outcome: CommitOutcome,
    key: &Key,
    start_ts: Ts,
    commit_ts: Ts,
) -> Result<()> {
    Err(match outcome {
        CommitOutcome::Done | CommitOutcome::AlreadyDone => return Ok(()),
        CommitOutcome::NotLocked => Error::TxnLockNotFound { key: key.user_key()?, start_ts },
        CommitOutcome::NotAfterStart => {
            Error::Invalid(format!("a commit at {commit_ts} is not after the start at {start_ts}"))
        }
        CommitOutcome::TooEarly(min_commit_ts) => {
            Error::CommitTsExpired { key: key.user_key()?, start_ts, commit_ts, min_commit_ts }
        }
        CommitOutcome::TimestampTaken(other) => Error::Invalid(format!(
            "{key:?} was committed at {commit_ts} by the transaction that began at {other}"
        )),
    })
}
