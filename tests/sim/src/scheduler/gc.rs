//! The scheduler's side of garbage collection in runs with transactions: the real rounds and marks, driven by the world
//! as the server drives them in production.

use skerry_proto::gcpb::{RangeDeletion, ReportRequest, ReportResponse};

use super::*;

impl Scheduler {
    /// Continues the round, or begins one if the safe point was raised.
    pub(crate) fn tick_gc(&mut self, now: Moment) {
        let reading = self.skewed_time(now);
        let is_due = self.cluster.is_gc_due(reading);
        let drawn = if is_due { self.allocate_timestamps(1, now) } else { None };
        self.decide(|cluster| cluster.tick_gc(drawn, reading));
    }

    /// Raises the txn safe point to `wanted`. Does nothing if it is already higher.
    pub(crate) fn raise_txn_safe_point(&mut self, wanted: Ts, now: Moment) {
        let raised = self.cluster.advance_txn_safe_point(None, wanted.get(), self.skewed_time(now));
        if let Ok(Decision { changes, .. }) = raised {
            self.install(changes);
        }
    }

    /// Sets a barrier of backups, or removes it after 0 seconds. Returns whether all versions from `ts` on exist.
    pub(crate) fn set_barrier(&mut self, name: &str, ts: Ts, seconds: i64, now: Moment) -> bool {
        let now = self.skewed_time(now);
        let decided = self.cluster.update_service_safe_point(None, name, seconds, ts.get(), now);
        let Decision { response, changes } = decided.expect("the cluster is bootstrapped");
        self.install(changes);
        response.ts <= ts.get()
    }

    pub(crate) fn record_range_deletion(&mut self, deletion: RangeDeletion) {
        self.decide(|cluster| cluster.record_range_deletion(deletion, &[]));
    }

    /// Returns the deletions in the range of `after`, and above its timestamp.
    pub(crate) fn range_deletions(&self, after: &RangeDeletion) -> Vec<RangeDeletion> {
        self.cluster.range_deletions(after.bounds(), after.ts).expect("the cluster is bootstrapped")
    }

    /// Handles a store's progress report and returns its next order.
    pub(crate) fn on_gc_report(
        &mut self,
        request: ReportRequest,
        now: Moment,
    ) -> Option<ReportResponse> {
        let store = StoreId::new(request.store_id);
        let reading = self.skewed_time(now);
        let Decision { changes, .. } =
            self.cluster.record_gc_report(store, request.into(), reading).ok()?;
        self.install(changes);
        self.cluster.gc_instruction().ok().map(ReportResponse::from)
    }

    /// Versions below it may be gone.
    pub(crate) fn safe_point(&self) -> Ts {
        Ts::from(self.cluster.gc_safe_point().expect("the cluster is bootstrapped"))
    }

    /// Returns the safe point of the last round finished since the scheduler started.
    pub(crate) fn last_finished_safe_point(&self) -> Ts {
        let look = self.cluster.gc_status(Reading::default());
        let last = look.expect("the cluster is bootstrapped").last_round;
        last.map_or(Ts::ZERO, |finished| Ts::from(finished.safe_point))
    }
}
