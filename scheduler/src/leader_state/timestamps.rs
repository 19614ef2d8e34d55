//! Allocates timestamps and saves their *limit*, a durable upper bound ([`crate::tso`]). No timestamp is issued twice
//! or out of order, even across leaders:
//!
//! 1. A leader state issues timestamps from the limit that it read when it opened, and below a limit that it has saved
//!    since.
//! 2. The next leader state reads every limit that this one saved, and this one can save none afterwards. So the next
//!    leader state's timestamps are all higher, whatever the clocks do.
//! 3. A deposed leader could still issue its remaining, lower timestamps. So leadership is confirmed after they are
//!    taken and before they are returned. If that succeeds, no later leader state had begun when they were requested.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use skerry_base::time::fatal;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::Durability;

use crate::leader_state::{LeaderState, interval_timer};
use crate::persist::Change;
use crate::planted::planted_bug;
use crate::tso::{Allocation, Oracle, RENEWALS_PER_WINDOW};
use crate::{Error, Result};

/// How long a request waits when the timestamps of the current millisecond are used up.
const EXHAUSTED_RETRY_DELAY: Duration = Duration::from_millis(1);

impl LeaderState {
    /// Allocates a run of timestamps for each of `counts` (1 to [`crate::tso::LOGICAL_MAX`]), and returns the largest
    /// of each run. Locks and reads the clock only once, unless it has to wait.
    pub async fn allocate_timestamps(self: &Arc<Self>, counts: &[u32]) -> Result<Vec<Ts>> {
        if !self.is_time_settled() {
            return Err(Error::TimeUnknown);
        }

        let mut timestamps = Vec::with_capacity(counts.len());
        while let Some(failure) = self.try_allocate(&counts[timestamps.len()..], &mut timestamps) {
            match failure {
                Allocation::NeedsWindow => self.renew_limit().await?,
                _ => tokio::time::sleep(EXHAUSTED_RETRY_DELAY).await,
            }
        }

        planted_bug!(ConfirmedFirst, return Ok(timestamps));
        // Confirm after allocating: a newer leader may have issued higher timestamps in the meantime.
        self.confirm_leadership().await?;
        Ok(timestamps)
    }

    /// Makes all further timestamps higher than `ts`, under any leader.
    pub(crate) async fn raise_timestamps_above(self: &Arc<Self>, ts: Ts) -> Result<()> {
        self.oracle().raise_above(ts, self.now());
        // A timestamp is only issued below a saved limit, so taking one makes the jump durable.
        self.allocate_timestamps(&[1]).await?;
        Ok(())
    }

    /// Renews the limit ahead of use, so that requests do not wait for it.
    pub(crate) async fn renew_limit_periodically(self: &Arc<Self>) {
        // Check twice as often as the limit is due for renewal.
        let mut ticks = interval_timer(self.config.tso_window_ms / (2 * RENEWALS_PER_WINDOW));
        // The first limit waits for a request, so that a new cluster is not bound to this machine's clock.
        let is_unused = || self.majority_clock.is_some() && self.oracle().limit_ms() == 0;
        while is_unused() || self.renew_limit().await.is_ok() {
            ticks.tick().await;
        }
    }

    /// Saves a higher limit if the oracle needs one.
    pub async fn renew_limit(self: &Arc<Self>) -> Result<()> {
        // The inherited limit marks where this leader's history branches off, and is about to be overwritten.
        let has_timelines_to_end = self.cluster().has_timelines_to_end();
        if has_timelines_to_end {
            self.decide(|cluster, _| Ok(cluster.end_earlier_timelines())).await?;
        }

        let permit = self.acquire_permit(&self.limit_permit).await?;
        if !self.is_time_settled() {
            return Ok(());
        }
        let Some(limit_ms) = self.oracle().next_limit(self.now()) else { return Ok(()) };

        let mut changes =
            self.cluster().record_timestamp_lead(limit_ms, self.config.tso_window_ms, self.now());
        changes.extend(self.cluster().watermark_change(limit_ms));
        changes.push(Change::TimestampLimit(limit_ms));
        let on_written = move |leader_state: &LeaderState, changes| {
            leader_state.install(changes);
            leader_state.oracle().on_limit_saved(limit_ms);
        };
        let _permit = self.write(permit, changes, Durability::Synced, on_written).await?;
        Ok(())
    }

    /// Allocates a run for each of `counts`, and appends its largest timestamp to `timestamps`. Stops at the first
    /// count that cannot be granted, and returns the reason.
    fn try_allocate(&self, counts: &[u32], timestamps: &mut Vec<Ts>) -> Option<Allocation> {
        let now = self.now();
        let mut oracle = self.oracle();
        for count in counts {
            match oracle.allocate(*count, now) {
                Allocation::Granted(largest) => timestamps.push(largest),
                failure => return Some(failure),
            }
            self.timestamps_allocated.fetch_add(u64::from(*count), Ordering::Relaxed);
        }
        None
    }

    pub(crate) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock().unwrap_or_else(|_| fatal("a task panicked while allocating timestamps"))
    }
}
