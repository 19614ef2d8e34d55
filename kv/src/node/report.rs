//! What a store reports about itself beyond PD's statistics (`proto/proto/nodepb.proto`), and what it learns in return.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use skerry_base::time::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, SystemClock, entropy};
use skerry_proto::nodepb::StoreReport;
use skerry_proto::pdpb::StoreHeartbeatResponse;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_scheduler::members::clock::node_report;
use skerry_security::Dialer;

use super::Link;
use super::generation::Generation;
use crate::storage::Quotas;
use crate::tasks::scrub::Inconsistent;

/// Tells the scheduler which nodes share a clock.
pub(super) static PROCESS: LazyLock<u64> = LazyLock::new(entropy);

#[derive(Clone)]
pub(super) struct ReportSources {
    pub(super) clock: Arc<ClusterClock>,
    pub(super) generation: Arc<Generation>,
    pub(super) inconsistent: Inconsistent,
    pub(super) quotas: Arc<Quotas>,
    dialer: Dialer,
}

impl ReportSources {
    pub(super) fn new(link: &Link, directory: &Path) -> ReportSources {
        let (clock, dialer) = match link {
            Link::Ports(ports) => {
                (ClusterClock::unknown(Arc::new(SystemClock)), ports.security.dialer())
            }
            // There is no other clock to wait for.
            Link::InProcess(_) => (ClusterClock::new(Arc::new(SystemClock)), Dialer::default()),
        };
        ReportSources {
            clock: Arc::new(clock),
            generation: Generation::load(directory),
            inconsistent: Inconsistent::default(),
            quotas: Arc::default(),
            dialer,
        }
    }

    pub(super) fn report(&self, store: &StoreHandle, safe_point: u64) -> StoreReport {
        let (regions, (generation, watermark)) = (store.regions(), self.generation.get());
        let ids = || regions.iter().map(|region| region.id);
        let peer_ids = regions.iter().flat_map(|region| &region.peers).map(|peer| peer.id);
        let led = regions.iter().filter(|region| store.led(region.region_id()).is_some());
        let inconsistent = self.inconsistent.lock().expect("no holder panics");
        StoreReport {
            node: Some(node_report(*PROCESS, &self.clock, &self.dialer)),
            generation,
            watermark: Some(watermark),
            id_max: ids().chain(peer_ids).max().unwrap_or(0),
            safe_point,
            led_regions: led.map(|region| region.id).collect(),
            inconsistent_regions: ids().filter(|id| inconsistent.contains(id)).collect(),
        }
    }

    /// Handles the response to a heartbeat that took `delay`.
    pub(super) fn hear(&self, response: &StoreHeartbeatResponse, delay: Duration) {
        response.watermark.into_iter().for_each(|watermark| self.generation.hear(watermark));
        response.quotas.iter().for_each(|quotas| self.quotas.set(quotas.clone()));
        // A PD does not tell the time.
        let now_ms = response.now_ms.unwrap_or_else(|| self.clock.steady_ms());
        // A late response is behind by its delay, so it can only show that this store is further behind.
        let is_late = delay > Duration::from_millis(CLOCK_TOLERANCE_MS / 2);
        if now_ms > if is_late { self.clock.wall_ms() } else { 0 } {
            self.clock.set(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::time::ManualClock;

    use super::*;

    #[test]
    fn a_late_response_can_only_move_the_clock_forward() {
        let directory = tempfile::tempdir().unwrap();
        let sources = ReportSources {
            clock: Arc::new(ClusterClock::new(Arc::new(ManualClock::at(500_000)))),
            generation: Generation::load(directory.path()),
            inconsistent: Inconsistent::default(),
            quotas: Arc::default(),
            dialer: Dialer::default(),
        };
        for (told, delay_s, believed) in
            [(400_000, 100, 500_000), (600_000, 100, 600_000), (400_000, 0, 400_000)]
        {
            let response = StoreHeartbeatResponse { now_ms: Some(told), ..Default::default() };
            sources.hear(&response, Duration::from_secs(delay_s));
            assert_eq!(sources.clock.wall_ms(), believed);
        }
    }
}
