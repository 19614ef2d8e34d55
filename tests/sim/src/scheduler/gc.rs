//! The scheduler's side of garbage collection in runs with transactions. The simulator drives the production code for
//! GC rounds and safe points in the same way as the server.

use skerry_proto::gcpb::{RangeDeletion, ReportRequest, ReportResponse};

use super::*;

impl Scheduler {
    /// Continues the current GC round, or begins one if the safe point was raised.
    pub(crate) fn tick_gc(&mut self, now: Moment) {
        let reading = self.skewed_time(now);
        let is_due = self.cluster.is_gc_due(reading);
        let timestamp = if is_due { self.allocate_timestamps(1, now) } else { None };
        self.decide(|cluster| cluster.tick_gc(timestamp, reading));
    }

    /// Requests a round, as `ctl gc run` does.
    pub(crate) fn request_gc(&mut self) {
        self.cluster.request_gc().expect("the cluster is bootstrapped");
    }

    /// Moves the wall clock forward. Timestamps are no longer compared with the simulated time after that.
    pub(crate) fn skip_hours(&mut self, hours: u64) {
        self.skew_ms += hours * 3_600_000;
    }

    /// Raises the transaction safe point to `target`. Does nothing if it is already higher.
    pub(crate) fn raise_txn_safe_point(&mut self, target: Ts, now: Moment) {
        let decision =
            self.cluster.advance_txn_safe_point(None, target.get(), self.skewed_time(now));
        if let Ok(Decision { changes, .. }) = decision {
            self.install(changes);
        }
    }

    /// Sets a backup's GC barrier, or removes it if `ttl_seconds` is 0. Returns whether all versions from `ts` on
    /// still exist.
    pub(crate) fn set_barrier(
        &mut self,
        name: &str,
        ts: Ts,
        ttl_seconds: i64,
        now: Moment,
    ) -> bool {
        let now = self.skewed_time(now);
        let decision =
            self.cluster.update_service_safe_point(None, name, ttl_seconds, ts.get(), now);
        let Decision { response, changes } = decision.expect("the cluster is bootstrapped");
        self.install(changes);
        response.ts <= ts.get()
    }

    pub(crate) fn record_range_deletion(&mut self, deletion: RangeDeletion) {
        self.decide(|cluster| cluster.record_range_deletion(deletion, &[]));
    }

    /// Returns the recorded deletions in the key range of `after` that are newer than its timestamp.
    pub(crate) fn range_deletions(&self, after: &RangeDeletion) -> Vec<RangeDeletion> {
        self.cluster.range_deletions(after.bounds(), after.ts).expect("the cluster is bootstrapped")
    }

    /// Handles a store's GC progress report, and returns its next instruction.
    pub(crate) fn on_gc_report(
        &mut self,
        request: ReportRequest,
        now: Moment,
    ) -> Option<ReportResponse> {
        let store = StoreId::new(request.store_id);
        let reading = self.skewed_time(now);
        let Decision { changes, .. } =
            self.cluster.record_gc_report(store, request, reading).ok()?;
        self.install(changes);
        self.cluster.gc_instruction().ok()
    }

    /// Returns the GC safe point. Versions below it may have been collected.
    pub(crate) fn safe_point(&self) -> Ts {
        Ts::from(self.cluster.gc_safe_point().expect("the cluster is bootstrapped"))
    }

    /// Returns the safe point of the last round finished since the scheduler started.
    pub(crate) fn last_finished_safe_point(&self) -> Ts {
        let status = self.cluster.gc_status(Reading::default());
        let last_round = status.expect("the cluster is bootstrapped").last_round;
        last_round.map_or(Ts::ZERO, |round| Ts::from(round.safe_point))
    }
}
