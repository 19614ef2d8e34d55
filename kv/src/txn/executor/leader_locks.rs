//! Moves [leader locks](crate::txn::leader_locks) from memory to the log, where the next leader and searches find them.

use futures_util::future::join_all;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Ts};

use super::{STEP_BYTES, TxnStore};
use crate::mvcc::Lock;
use crate::storage::RequestContext;
use crate::txn::leader_locks::LeaderLocks;
use crate::txn::{Result, range_in};

/// How long new locks are replicated once a leader has begun to leave. A transfer succeeds or fails much sooner.
const LEAVING_MS: u64 = 5_000;

impl TxnStore {
    /// Keeps up to `bytes_max` of pessimistic locks in memory.
    pub fn with_leader_locks(self, bytes_max: usize) -> TxnStore {
        TxnStore { leader_locks: LeaderLocks::new(bytes_max, self.waits.clone()), ..self }
    }

    pub fn leader_locks(&self) -> &LeaderLocks {
        &self.leader_locks
    }

    /// Replicates the region's `wanted` leader locks. Call it before a search for locks, which reads only the engine.
    pub async fn replicate_locks(
        &self,
        context: &RequestContext,
        wanted: impl Fn(&Lock) -> bool,
    ) -> Result<()> {
        if self.leader_locks.bytes() == 0 {
            return Ok(());
        }
        let Some(range) = range_in(&self.view(context).await?, b"", b"") else { return Ok(()) };
        let commands = self.leader_locks.to_replicate(&range, STEP_BYTES, wanted);
        // All at once: a leader that is to leave has little time.
        let writes = commands.into_iter().map(|command| async move {
            self.write(context, &command, self.permits().acquire(STEP_BYTES).await).await
        });
        join_all(writes).await.into_iter().collect()
    }

    /// Replicates all leader locks of `region`, and for a while its new ones too. Call it before a transfer or a merge.
    pub async fn hand_over_locks(&self, region: &Region, store_id: StoreId) -> Result<()> {
        // Timestamps serve as the clock. On an idle store `max_ts` is old, but the horizon is not.
        let now = self.max_ts().max(self.horizon().unwrap_or_default());
        let until = Ts::from(now.get().saturating_add(Ts::compose(LEAVING_MS, 0).get()));
        self.leader_locks.close_region(region.id, self.max_ts(), until);
        let context = RequestContext::inside(region, store_id, self.keys.version);
        self.replicate_locks(&context, |_| true).await
    }
}
