//! Builds the part of a store heartbeat that extends PD's protocol (`proto/proto/nodepb.proto`), and handles the
//! corresponding part of the response: the [watermark](super::generation), the quotas and the cluster's time.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::metrics::process;
use skerry_base::time::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, SystemClock, cores, entropy};
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::nodepb::{ProcessStats, StoreReport};
use skerry_proto::pdpb::StoreHeartbeatResponse;
use skerry_proto::types::RegionId;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_scheduler::members::clock::node_report;
use skerry_scheduler::state::links::summarise_link;
use skerry_storage::storage::Quotas;

use super::generation::{Generation, GenerationState};
use super::{Connectivity, limits, oldest_lock};
use crate::tasks::scrub::InconsistentRegions;

/// A random id of this process, by which the scheduler recognises nodes that share a clock.
pub(super) static PROCESS_ID: LazyLock<u64> = LazyLock::new(entropy);

/// A heartbeat response that takes longer is late. A smaller delay leaves the store's clock well within the tolerance.
const LATE_RESPONSE_DELAY: Duration = Duration::from_millis(CLOCK_TOLERANCE_MS / 2);
/// The shortest interval over which CPU usage is measured. The kernel counts CPU time only in hundredths of a second.
const CPU_SAMPLE_MS_MIN: u64 = 2_000;

/// Returns the latest measurement of this process, which all its nodes share.
pub(super) fn process_stats() -> ProcessStats {
    /// The last measurement, and the CPU seconds that the process had used by then.
    static LAST: Mutex<Option<(ProcessStats, f64)>> = Mutex::new(None);

    let mut last = LAST.lock();
    let is_first = last.is_none();
    let (stats, cpu_seconds) = last.get_or_insert_default();

    let uptime_ms =
        SystemClock.monotonic().saturating_sub(process::process_started_at()).as_millis() as u64;
    let elapsed_ms = uptime_ms.saturating_sub(stats.uptime_ms);
    if is_first || elapsed_ms >= CPU_SAMPLE_MS_MIN {
        let previous_cpu_seconds = std::mem::replace(cpu_seconds, process::cpu_seconds(None));
        // CPU microseconds per elapsed millisecond are thousandths of a core.
        let cpu_us = (1e6 * (*cpu_seconds - previous_cpu_seconds)) as u64;
        *stats = ProcessStats {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms,
            used_millicores: cpu_us / elapsed_ms.max(CPU_SAMPLE_MS_MIN),
            resident_bytes: process::resident_bytes().unwrap_or(0),
            cores: cores() as u64,
            memory_bytes: limits::memory_limit(),
        };
    }
    ProcessStats { uptime_ms, ..stats.clone() }
}

/// The state that store heartbeats report and that their responses update. Clones share it.
#[derive(Clone)]
pub(super) struct ReportSources {
    /// The cluster's time, as learned from the scheduler.
    pub(super) clock: Arc<ClusterClock>,
    pub(super) generation: Arc<Generation>,
    /// The regions that the scrubber has found inconsistent.
    pub(super) inconsistent_regions: InconsistentRegions,
    pub(super) quotas: Arc<Quotas>,
    /// Whether the cluster was a standby at the last heartbeat. Unlike the fence, this does not change when the store
    /// registers with a scheduler that has not yet noticed its own rollback.
    pub(super) was_standby: Arc<AtomicBool>,
    pub(super) oldest_lock: oldest_lock::SharedOldestLock,
    /// When the store started, in Unix milliseconds. In a playground or an application, its process may be much older.
    pub(super) started_ms: u64,
    dialer: Dialer,
}

impl ReportSources {
    pub(super) fn new(connectivity: &Connectivity, directory: &Path) -> ReportSources {
        let (clock, dialer) = match connectivity {
            Connectivity::Network(listeners) => {
                (ClusterClock::new_unset(Arc::new(SystemClock)), listeners.security.dialer())
            }
            // There is no other clock to wait for.
            Connectivity::InProcess(_) => {
                (ClusterClock::new(Arc::new(SystemClock)), Dialer::default())
            }
        };

        ReportSources {
            started_ms: SystemClock.wall_ms(),
            clock: Arc::new(clock),
            generation: Generation::load(directory),
            inconsistent_regions: InconsistentRegions::default(),
            quotas: Arc::default(),
            was_standby: Arc::default(),
            oldest_lock: Arc::default(),
            dialer,
        }
    }

    /// Builds the report for the next heartbeat. `safe_point` is the GC safe point that the store enforces.
    pub(super) fn report(&self, store: &StoreHandle, safe_point: u64) -> StoreReport {
        let GenerationState { generation, watermark } = self.generation.get();
        let mut inconsistent_regions: Vec<u64> =
            self.inconsistent_regions.lock().iter().copied().collect();
        inconsistent_regions.retain(|id| store.region(RegionId::new(*id)).is_some());
        let without_space = store.disk_space().followers_without_snapshot_space();

        StoreReport {
            node: Some(node_report(*PROCESS_ID, &self.clock, &self.dialer, Some(process_stats()))),
            generation,
            watermark: Some(watermark),
            id_max: store.id_max(),
            safe_point,
            led_regions: store.led_region_ids().iter().map(|id| id.get()).collect(),
            inconsistent_regions,
            peers_without_snapshot_space: without_space.iter().map(|id| id.get()).collect(),
            oldest_lock: self.oldest_lock.lock().clone(),
            links: store.link_stats().iter().map(summarise_link).collect(),
            was_standby: self.was_standby.load(Ordering::Relaxed),
            etcd_tls: self.dialer.etcd_tls_report(),
        }
    }

    /// Handles the response to a heartbeat that took `delay`.
    pub(super) fn on_heartbeat_response(&self, response: &StoreHeartbeatResponse, delay: Duration) {
        if let Some(watermark) = response.watermark {
            self.generation.on_heartbeat_accepted(watermark);
        }
        if let Some(quotas) = &response.quotas {
            self.quotas.set(quotas.clone());
        }
        self.was_standby.store(response.standby_writer != 0, Ordering::Relaxed);

        // TiKV's PD does not send its time, so fall back to the local clock.
        let now_ms = response.now_ms.unwrap_or_else(|| self.clock.steady_ms());
        // The time in a late response may be stale by the whole delay, so it may only move the clock forward.
        let is_late = delay > LATE_RESPONSE_DELAY;
        let floor_ms = if is_late { self.clock.wall_ms() } else { 0 };
        if now_ms > floor_ms {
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
            started_ms: 0,
            clock: Arc::new(ClusterClock::new(Arc::new(ManualClock::at(500_000)))),
            generation: Generation::load(directory.path()),
            inconsistent_regions: InconsistentRegions::default(),
            quotas: Arc::default(),
            was_standby: Arc::default(),
            oldest_lock: Arc::default(),
            dialer: Dialer::default(),
        };

        for (scheduler_ms, delay_s, expected_ms) in
            [(400_000, 100, 500_000), (600_000, 100, 600_000), (400_000, 0, 400_000)]
        {
            let response =
                StoreHeartbeatResponse { now_ms: Some(scheduler_ms), ..Default::default() };
            sources.on_heartbeat_response(&response, Duration::from_secs(delay_s));
            assert_eq!(sources.clock.wall_ms(), expected_ms);
        }
    }
}
