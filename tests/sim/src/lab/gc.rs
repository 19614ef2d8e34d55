//! Drives garbage collection in a lab with a client. The safe point rises only when the script says so.

use skerry_proto::metapb::DiskUsage;
use skerry_proto::types::Ts;

use super::Lab;
use super::inspect::WAIT_TIMEOUT;

impl Lab {
    /// Raises the safe point to `ts`, and waits until that round has finished.
    pub async fn collect_garbage(&self, ts: Ts) {
        let now = self.now();
        self.world.borrow_mut().scheduler.raise_txn_safe_point(ts, now);

        let has_finished = |lab: &Lab| lab.world().scheduler.last_finished_safe_point() >= ts;
        self.wait_until("the round has finished", WAIT_TIMEOUT, has_finished).await;
    }

    /// Requests a round, as `ctl gc run` does.
    pub fn request_gc(&self) {
        self.world.borrow_mut().scheduler.request_gc();
    }

    /// Returns the number of records in all regions that no read of the newest version needs.
    pub fn garbage_records(&self) -> usize {
        self.world().garbage_in_led_regions(Ts::MAX).len()
    }

    /// Moves the scheduler's clock, and with it all later timestamps, forward.
    pub fn skip_hours(&self, hours: u64) {
        self.world.borrow_mut().scheduler.skip_hours(hours);
    }

    /// Tells the running stores the state of one store's disk.
    pub fn report_disk_usage(&self, store: usize, usage: DiskUsage) {
        let store_id = self.store_id(store);
        for running in self.world().nodes.iter().filter_map(|node| node.store.as_ref()) {
            running.handle().disk_space().on_report(store_id, usage);
        }
    }
}
