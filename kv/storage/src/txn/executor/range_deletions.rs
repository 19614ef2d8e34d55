//! The executor's part in [range deletions](crate::txn::commands::delete_range).

use std::sync::Arc;

use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::engine::keys::region_key;

use super::TxnStore;
use crate::mvcc::Key;
use crate::planted::planted;
use crate::storage::{Permit, RequestContext};
use crate::txn::Result;
use crate::txn::commands::delete_range::{DeleteRange, DeletionLog, put_timestamp};

impl TxnStore {
    /// Records every range deletion in `log` before it is carried out.
    pub fn with_deletion_log(self, log: Arc<dyn DeletionLog>) -> TxnStore {
        TxnStore { deletion_log: Some(log), ..self }
    }

    /// Removes a range of the region.
    pub async fn delete_range(
        &self,
        context: &RequestContext,
        command: &DeleteRange,
        permit: Permit,
    ) -> Result<()> {
        // The scheduler stores the bounds. The one just after a key has a zero byte more.
        for bound in [&command.start, &command.end] {
            self.keys.check_size(bound.strip_suffix(&[0]).unwrap_or(bound))?;
        }
        // The term is from before the timestamp. So no other leader can serve a later scan before this write.
        let view = self.view(context).await?;
        let Some(range) = command.range(&view)? else { return Ok(()) };
        let (mut batch, term) = (command.run(&view)?, view.term);
        drop(view);
        let (ts, guards) = self.begin_deletion(&range).await?;
        if ts > Ts::ZERO {
            put_timestamp(&mut batch, &range, &Key::of(&command.start), ts);
        }
        self.write_batch(context, batch, term, permit.holding(guards)).await
    }

    pub fn deletion_log(&self) -> Option<&dyn DeletionLog> {
        self.deletion_log.as_deref()
    }

    /// Gives the deletion of these data keys a timestamp. Their writes, scans and resolved timestamps wait until the
    /// guards are dropped.
    pub async fn begin_deletion(&self, range: &KeyRange) -> Result<(Ts, impl Send + Sync + use<>)> {
        // Without these latches, a concurrent commit could write a record whose value has just been deleted.
        let writes = self.latches.acquire_range(range.clone()).await;
        let scans = self.deletions.acquire_range(range.clone()).await;
        // The end of all data is no data key.
        let [start, end] =
            [&range.start, &range.end].map(|key| region_key(key).unwrap_or_default());
        let hold = self.resolved.as_ref().map(|it| it.hold(KeyBounds::new(start, end)));
        planted!(ResolvedPastDeletion, let hold = hold.and(None));
        let mut ts = Ts::ZERO;
        if let Some(log) = self.deletion_log.as_ref().filter(|_| !range.is_empty()) {
            ts = log.record(KeyBounds::new(start, end)).await?;
            // A later one-phase commit must lie above the deletion, not at the timestamp of a deleted version.
            self.concurrency.raise_max_ts(self.fresh_ts().await);
        }
        Ok((ts, (writes, scans, hold)))
    }
}
