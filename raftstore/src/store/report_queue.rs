//! Paces the region reports that a store requests from many leaders at once.
//!
//! After a scheduler failover, all stores report all their regions at the same time. Each raft worker therefore takes
//! only its share of a cluster-wide rate. The regions that changed last go first, because the scheduler is most likely
//! to have missed those changes. A report of a new change does not pass through this queue.

use std::collections::BTreeSet;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::Region;
use skerry_proto::types::RegionId;

use crate::config::RaftConfig;
use crate::peer::Peer;

/// The rate at which all stores together send queued reports.
const CLUSTER_REPORTS_PER_MS: u64 = 25;

/// The leaders of one raft worker that have yet to report.
#[derive(Default)]
pub(super) struct ReportQueue {
    /// Each region with the time of its last change. The last one reports first.
    waiting: BTreeSet<(MonotonicTime, RegionId)>,
    /// The stores of the queued regions. Their number is the estimate of the cluster's size.
    stores: BTreeSet<u64>,
    /// The part of the cluster's rate that was too small for another report from this worker.
    credit: u64,
}

impl ReportQueue {
    /// Queues the leaders among `peers`. Idle ones are left out unless `include_hibernating` is set.
    pub(super) fn add_leaders<'a>(
        &mut self,
        peers: impl Iterator<Item = &'a Peer>,
        include_hibernating: bool,
    ) {
        for peer in peers.filter(|peer| peer.is_leader()) {
            // A region in steady use may hibernate between two requests, but its size and load still change.
            if include_hibernating || peer.was_recently_awake() || peer.has_absence_to_report() {
                self.add(peer.region(), peer.state_changed_at());
            }
        }
    }

    fn add(&mut self, region: &Region, changed_at: MonotonicTime) {
        self.waiting.insert((changed_at, region.region_id()));
        self.stores.extend(region.peers.iter().map(|peer| peer.store_id));
    }

    /// Removes and returns one tick's share of the regions.
    pub(super) fn take_due(&mut self, config: &RaftConfig) -> Vec<RegionId> {
        let cluster_workers = (self.stores.len() * config.workers).max(1) as u64;
        self.credit += CLUSTER_REPORTS_PER_MS * config.tick_ms;

        let mut due = Vec::new();
        while self.credit >= cluster_workers
            && let Some((_, region_id)) = self.waiting.pop_last()
        {
            self.credit -= cluster_workers;
            due.push(region_id);
        }

        // An idle queue must not save up credit for a burst.
        if self.waiting.is_empty() {
            *self = ReportQueue::default();
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skerry_proto::metapb;

    use super::*;

    #[test]
    fn each_region_reports_once_at_the_workers_share_of_the_rate_and_changed_ones_first() {
        for (stores, workers, ticks) in [(2, 1, 1), (250, 1, 100), (250, 20, 2_000)] {
            let config = RaftConfig { workers, tick_ms: 100, ..RaftConfig::default() };
            let mut queue = ReportQueue::default();
            assert!(queue.take_due(&config).is_empty());
            for id in (0..1_000).chain(0..1_000) {
                let peers = vec![metapb::Peer { store_id: id % stores, ..Default::default() }];
                let changed_at = Duration::from_secs(u64::from(id == 500));
                queue.add(&Region { id, peers, ..Region::default() }, changed_at);
            }

            let mut reported = Vec::new();
            for _ in 0..ticks {
                assert!(reported.len() < 1_000, "{stores} stores report too fast");
                reported.extend(queue.take_due(&config));
            }
            assert_eq!((reported.len(), reported[0].get()), (1_000, 500));
            assert!(queue.waiting.is_empty());
        }
    }
}
