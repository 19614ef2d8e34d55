//! A store's garbage collection task ([`skerry_storage::gc`]).
//!
//! It runs two loops concurrently:
//!
//! * The **report loop** sends the scheduler the store's safe point, the ranges that are free of locks, and how far the
//!   store has collected. It does so every few seconds and after any progress. The response gives the timestamps up to
//!   which to enforce the safe point, resolve locks and collect.
//! * The **collect loop** makes repeated passes over the regions that the store leads ([`GcWorker`]), at a limited I/O
//!   rate.
//!
//! A scheduler without this service is a PD. Its cluster has its own GC driver, a client that resolves locks before
//! raising the safe point. The store then polls that safe point, enforces it and collects up to it.

use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use skerry_base::rate::RateLimiter;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::{RegionId, StoreId};
use skerry_storage::gc::worker::{GcDeps, GcWorker};
use skerry_storage::storage::{DiskSpace, Storage};
use skerry_storage::txn::TxnStore;
use slog::{Logger, debug, info};
use tokio::sync::{Notify, watch};

use super::wait_for;
use crate::config::Config;
use crate::scheduler_client::{SchedulerClient, SchedulerResult};

/// The report interval while there is progress to report or the scheduler is unreachable.
const FAST_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between passes over the regions. A new pass picks up failed work and leadership changes.
const PASS_INTERVAL: Duration = Duration::from_millis(500);

/// Whether this store leads a region.
pub(crate) type LeaderCheck = Box<dyn Fn(RegionId) -> bool + Send + Sync>;

/// The garbage collection task.
pub(crate) struct GcTask {
    scheduler: Arc<SchedulerClient>,
    worker: GcWorker,
    config: watch::Receiver<Config>,
    /// Notified when there is progress to report.
    progress_made: Arc<Notify>,
    /// Notified when there is new work.
    work_available: Notify,
    /// Counts the collected records.
    dropped: IntCounter,
    logger: Logger,
}

/// The dependencies of a [`GcTask`].
pub(crate) struct GcTaskDeps {
    pub scheduler: Arc<SchedulerClient>,
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
    pub storage: Arc<dyn Storage>,
    pub disk_space: Arc<DiskSpace>,
    pub is_leader: LeaderCheck,
    /// Looks up the status of transactions at their primary keys.
    pub client: Arc<dyn TxnStatusClient>,
    pub config: watch::Receiver<Config>,
    /// Counts the collected records.
    pub dropped: IntCounter,
    pub logger: Logger,
}

impl GcTask {
    pub(crate) fn new(deps: GcTaskDeps) -> GcTask {
        let GcTaskDeps { store_id, txn, storage, disk_space, is_leader, client, .. } = deps;

        let led_regions = move || {
            let mut regions = storage.regions();
            regions.retain(|region| is_leader(region.region_id()));
            regions
        };
        let progress_made = Arc::new(Notify::new());
        let notifier = Arc::clone(&progress_made);
        let worker_deps = GcDeps {
            store_id,
            txn,
            disk_space,
            led_regions: Box::new(led_regions),
            client,
            on_progress: Box::new(move || notifier.notify_one()),
        };

        GcTask {
            scheduler: deps.scheduler,
            worker: GcWorker::new(worker_deps),
            config: deps.config,
            progress_made,
            work_available: Notify::new(),
            dropped: deps.dropped,
            logger: deps.logger,
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.report_loop(), self.collect_loop());
    }

    /// Reports progress to the scheduler, and fetches new work.
    async fn report_loop(&self) {
        loop {
            let request =
                ReportRequest { header: self.scheduler.header(), ..self.worker.build_report() };
            let sent_at = SystemClock.monotonic();
            let poll_ms = self.config.borrow().gc.poll_interval_ms;
            let pause = match self.send_report(&request, sent_at).await {
                Ok(()) if self.worker.enforced_safe_point() == request.enforced => {
                    Duration::from_millis(poll_ms)
                }
                // The response has moved the enforced safe point, which is progress to report.
                Ok(()) => FAST_REPORT_INTERVAL,
                Err(error) => {
                    debug!(self.logger, "could not poll the scheduler for GC work"; "reason" => %error);
                    self.worker.on_report_lost();
                    FAST_REPORT_INTERVAL
                }
            };

            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = wait_for(&self.config, |config| config.gc.poll_interval_ms != poll_ms) => {}
                () = self.progress_made.notified() => {
                    tokio::time::sleep(FAST_REPORT_INTERVAL.min(pause)).await;
                }
            }
        }
    }

    /// Sends one report, and passes the response to the worker. The lease on the safe point counts from `sent_at`.
    async fn send_report(
        &self,
        request: &ReportRequest,
        sent_at: MonotonicTime,
    ) -> SchedulerResult<()> {
        let (response, lease) = match self.scheduler.report_gc(request).await? {
            Some(response) => {
                let lease = Duration::from_millis(response.lease_ms);
                (response, Some(lease))
            }
            // The scheduler is a PD, which only provides a safe point.
            None => {
                let safe_point = self.scheduler.gc_safe_point().await?;
                (ReportResponse { safe_point, collect_to: safe_point, ..Default::default() }, None)
            }
        };

        if self.worker.on_response(response, sent_at, lease) {
            self.work_available.notify_one();
        }
        Ok(())
    }

    /// Runs passes over the regions that this store leads.
    async fn collect_loop(&self) {
        // The rate can be changed online, so it is set before each use.
        let limiter = RateLimiter::new(0);
        loop {
            let throttle = |bytes| {
                let rate = self.config.borrow().gc.io_bytes_per_second;
                limiter.set_rate(rate.bytes());
                let pause = limiter.take(SystemClock.monotonic(), bytes);
                async move {
                    // Even a sleep of zero length would last until the timer's next millisecond.
                    if !pause.is_zero() {
                        // A new rate takes effect at once.
                        let changed =
                            wait_for(&self.config, |config| config.gc.io_bytes_per_second != rate);
                        let _ = tokio::time::timeout(pause, changed).await;
                    }
                }
            };

            let dropped = self.worker.run_pass(throttle).await;
            if dropped > 0 {
                self.dropped.inc_by(dropped);
                info!(self.logger, "garbage collection removed old versions"; "records" => dropped);
            }

            tokio::select! {
                () = tokio::time::sleep(PASS_INTERVAL) => {}
                () = self.work_available.notified() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Tests how long a store may rely on a safe point it received.

    use skerry_client::Client;
    use skerry_client_core::ClientExt as _;
    use skerry_client_core::grpc::{GrpcOptions, GrpcTransport};
    use skerry_proto::types::Ts;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_storage::raw::{RawLimits, RawStore};
    use skerry_storage::storage::ApiVersion;
    use skerry_storage::storage::local::{LocalStorage, two_regions};
    use skerry_storage::txn::{SafePoints, TxnLimits};

    use super::*;
    use crate::fixtures::{FakeScheduler, discard_logger, unreachable_scheduler};
    use crate::scheduler_client::timestamps::RetryingTimestamps;

    const VERSION: ApiVersion = ApiVersion::V1;

    /// Returns a collector that has not contacted the scheduler yet, and its safe points.
    async fn collector(scheduler: &FakeScheduler) -> (GcTask, Arc<SafePoints>) {
        let store_id = StoreId::new(1);
        let regions = two_regions(store_id);
        let engine = Arc::new(MemoryEngine::new());
        let (storage, _writer) = LocalStorage::with_manual_writer(engine, regions, 4_096);
        let clock = Arc::new(SystemClock);
        let raw = RawStore::new(storage.clone(), VERSION, clock, RawLimits::default());

        let limits = TxnLimits {
            key_bytes_max: 100,
            response_bytes_max: 10_000,
            lock_wait_timeout: Duration::ZERO,
        };
        let timestamps = RetryingTimestamps::new(unreachable_scheduler(), discard_logger());
        let reads = raw.read_pool().clone();
        let safe_points = SafePoints::new(Arc::new(SystemClock));
        let txn = TxnStore::new(storage.clone(), VERSION, limits, timestamps, reads);

        let deps = GcTaskDeps {
            dropped: crate::metrics::Metrics::new(discard_logger()).gc_dropped.clone(),
            scheduler: scheduler.client().await,
            store_id,
            txn: Arc::new(txn.with_safe_points(safe_points.clone())),
            storage,
            disk_space: DiskSpace::new(store_id),
            is_leader: Box::new(|_| true),
            client: Arc::new(Client::new(
                Arc::new(GrpcTransport::new(unreachable_scheduler(), GrpcOptions::UNARY)),
                None,
            )),
            config: watch::channel(Config::default()).1,
            logger: discard_logger(),
        };
        (GcTask::new(deps), safe_points)
    }

    /// After the lease expires, other stores may have dropped versions that this store would still serve.
    #[tokio::test]
    async fn the_safe_point_lease_counts_from_the_request_and_expires() {
        let scheduler = FakeScheduler::default();
        let (collector, safe_points) = collector(&scheduler).await;
        let report = async || {
            let sent_at = SystemClock.monotonic();
            let request = collector.worker.build_report();
            collector.send_report(&request, sent_at).await.expect("an answer");
            safe_points.check_read(Ts::from(9)).expect("it is not below the safe point")
        };
        let response = |lease_ms| ReportResponse { safe_point: 9, lease_ms, ..Default::default() };

        scheduler.state().gc_response_delay = Duration::from_millis(25);
        scheduler.state().gc_response = response(20);
        assert!(!report().await, "it was over before it came");

        scheduler.state().gc_response = response(60_000);
        assert!(report().await);
        assert_eq!(safe_points.announced(), Ts::from(9));
        safe_points.check_read(Ts::from(8)).expect_err("what it would see may be gone");
    }
}
