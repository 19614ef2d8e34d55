//! What a store reports about itself beyond PD's statistics (`proto/proto/nodepb.proto`), and what it learns in return.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::metrics::process;
use skerry_base::time::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, SystemClock, cores, entropy};
use skerry_net::Dialer;
use skerry_proto::nodepb::{ProcessStats, StoreReport};
use skerry_proto::pdpb::StoreHeartbeatResponse;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_scheduler::members::clock::node_report;
use skerry_storage::storage::Quotas;

use super::generation::Generation;
use super::{Connectivity, limits, oldest_lock};
use crate::tasks::scrub::InconsistentRegions;

/// Tells the scheduler which nodes share a clock.
pub(super) static PROCESS_ID: LazyLock<u64> = LazyLock::new(entropy);

/// The kernel counts processor time in hundredths of a second, so a rate needs this long.
const CPU_SAMPLE_MS_MIN: u64 = 2_000;

/// Returns the latest measurement of this process, which all its nodes share.
pub(super) fn process_stats() -> ProcessStats {
    /// With the processor seconds until then.
    static LAST: Mutex<Option<(ProcessStats, f64)>> = Mutex::new(None);
    let mut last = LAST.lock();
    let is_first = last.is_none();
    let (stats, used) = last.get_or_insert_default();
    let uptime_ms =
        SystemClock.monotonic().saturating_sub(process::process_started_at()).as_millis() as u64;
    let passed_ms = uptime_ms.saturating_sub(stats.uptime_ms);
    if is_first || passed_ms >= CPU_SAMPLE_MS_MIN {
        let before = std::mem::replace(used, process::cpu_seconds(None));
        *stats = ProcessStats {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms,
            used_millicores: (1e6 * (*used - before)) as u64 / passed_ms.max(CPU_SAMPLE_MS_MIN),
            resident_bytes: process::resident_bytes().unwrap_or(0),
            cores: cores() as u64,
            memory_bytes: limits::memory_limit(),
        };
    }
    ProcessStats { uptime_ms, ..stats.clone() }
}

#[derive(Clone)]
pub(super) struct ReportSources {
    pub(super) clock: Arc<ClusterClock>,
    pub(super) generation: Arc<Generation>,
    pub(super) inconsistent_regions: InconsistentRegions,
    pub(super) quotas: Arc<Quotas>,
    pub(super) oldest_lock: oldest_lock::SharedOldestLock,
    dialer: Dialer,
}

impl ReportSources {
    pub(super) fn new(link: &Connectivity, directory: &Path) -> ReportSources {
        let (clock, dialer) = match link {
            Connectivity::Network(ports) => {
                (ClusterClock::new_unset(Arc::new(SystemClock)), ports.security.dialer())
            }
            // There is no other clock to wait for.
            Connectivity::InProcess(_) => {
                (ClusterClock::new(Arc::new(SystemClock)), Dialer::default())
            }
        };
        ReportSources {
            clock: Arc::new(clock),
            generation: Generation::load(directory),
            inconsistent_regions: InconsistentRegions::default(),
            quotas: Arc::default(),
            oldest_lock: Arc::default(),
            dialer,
        }
    }

    pub(super) fn report(&self, store: &StoreHandle, safe_point: u64) -> StoreReport {
        let regions = store.regions();
        let (generation, watermark) = self.generation.get();
        let ids = || regions.iter().map(|region| region.id);
        let peer_ids = regions.iter().flat_map(|region| &region.peers).map(|peer| peer.id);
        let led = regions.iter().filter(|region| store.local_leader(region.region_id()).is_some());
        let inconsistent = self.inconsistent_regions.lock();
        StoreReport {
            node: Some(node_report(*PROCESS_ID, &self.clock, &self.dialer, Some(process_stats()))),
            generation,
            watermark: Some(watermark),
            id_max: ids().chain(peer_ids).max().unwrap_or(0),
            safe_point,
            led_regions: led.map(|region| region.id).collect(),
            inconsistent_regions: ids().filter(|id| inconsistent.contains(id)).collect(),
            oldest_lock: self.oldest_lock.lock().clone(),
        }
    }

    /// Handles the response to a heartbeat that took `delay`.
    pub(super) fn on_heartbeat_response(&self, response: &StoreHeartbeatResponse, delay: Duration) {
        for watermark in response.watermark {
            self.generation.on_heartbeat_accepted(watermark);
        }
        for quotas in response.quotas.iter() {
            self.quotas.set(quotas.clone());
        }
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
            inconsistent_regions: InconsistentRegions::default(),
            quotas: Arc::default(),
            oldest_lock: Arc::default(),
            dialer: Dialer::default(),
        };
        for (told, delay_s, believed) in
            [(400_000, 100, 500_000), (600_000, 100, 600_000), (400_000, 0, 400_000)]
        {
            let response = StoreHeartbeatResponse { now_ms: Some(told), ..Default::default() };
            sources.on_heartbeat_response(&response, Duration::from_secs(delay_s));
            assert_eq!(sources.clock.wall_ms(), believed);
        }
    }
}
