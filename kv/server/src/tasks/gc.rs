//! A store's garbage collection task ([`skerry_storage::gc`]).
//!
//! It runs two loops concurrently:
//!
//! * **It reports** to the scheduler, every few seconds and whenever it makes progress: its safe point, the ranges that
//!   are free of locks, and how far it has collected. The response gives the timestamps up to which to enforce the safe
//!   point, resolve locks and collect.
//! * **It works** on the regions that it leads, pass after pass ([`GcWorker`]), within a limit of bytes a second.
//!
//! A scheduler without this service is a PD. Its cluster has its own GC driver, a client that resolves locks before
//! raising the safe point. The store then polls that safe point, enforces it and collects up to it.

use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use skerry_base::rate::RateLimit;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::locks::TxnStatusClient;
use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::types::{RegionId, StoreId};
use skerry_storage::gc::worker::{GcDeps, GcWorker};
use skerry_storage::storage::Storage;
use skerry_storage::txn::TxnStore;
use slog::{Logger, debug, info};
use tokio::sync::{Notify, watch};

use super::changed;
use crate::config::Config;
use crate::scheduler_client::{Outcome, SchedulerClient};

/// The report interval while there is progress to report or the scheduler is unreachable.
const SOON: Duration = Duration::from_millis(100);
/// The pause between passes over the regions. A new pass picks up failed work and leadership changes.
const PASS_PAUSE: Duration = Duration::from_millis(500);

/// Whether this store leads a region.
pub(crate) type Leads = Box<dyn Fn(RegionId) -> bool + Send + Sync>;

/// The garbage collection task.
pub(crate) struct Collector {
    scheduler: Arc<SchedulerClient>,
    part: GcWorker,
    config: watch::Receiver<Config>,
    rate: RateLimit,
    /// Notified when there is progress to report.
    news: Arc<Notify>,
    /// Notified when there is new work.
    orders: Notify,
    dropped: IntCounter,
    logger: Logger,
}

/// The dependencies of a [`Collector`].
pub(crate) struct CollectorParts {
    pub scheduler: Arc<SchedulerClient>,
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
    pub storage: Arc<dyn Storage>,
    pub leads: Leads,
    /// Looks up the status of transactions at their primary keys.
    pub client: Arc<dyn TxnStatusClient>,
    pub config: watch::Receiver<Config>,
    /// Counts the collected records.
    pub dropped: IntCounter,
    pub logger: Logger,
}

impl Collector {
    pub(crate) fn new(parts: CollectorParts) -> Collector {
        let CollectorParts {
            scheduler,
            store_id,
            txn,
            storage,
            leads,
            client,
            config,
            dropped,
            logger,
        } = parts;
        let led = move || {
            let mut regions = storage.regions();
            regions.retain(|region| leads(region.region_id()));
            regions
        };
        let news = Arc::new(Notify::new());
        let notifier = Arc::clone(&news);
        let means = GcDeps {
            store_id,
            txn,
            led_regions: Box::new(led),
            client,
            on_progress: Box::new(move || notifier.notify_one()),
        };
        Collector {
            scheduler,
            part: GcWorker::new(means),
            config,
            rate: RateLimit::new(0),
            news,
            orders: Notify::new(),
            dropped,
            logger,
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.ask(), self.work());
    }

    async fn ask(&self) {
        loop {
            let request = ReportRequest { header: self.scheduler.header(), ..self.part.report() };
            let asked_at = SystemClock.monotonic();
            let poll_ms = self.config.borrow().gc.poll_interval_ms;
            let pause = match self.exchange(&request, asked_at).await {
                Ok(()) if self.part.enforced() == request.enforced => {
                    Duration::from_millis(poll_ms)
                }
                Ok(()) => SOON,
                Err(failure) => {
                    debug!(self.logger, "could not poll the scheduler for GC work"; "reason" => %failure);
                    self.part.on_report_lost();
                    SOON
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = changed(&self.config, |it| it.gc.poll_interval_ms, poll_ms) => {}
                () = self.news.notified() => tokio::time::sleep(SOON.min(pause)).await,
            }
        }
    }

    async fn exchange(&self, request: &ReportRequest, asked_at: Duration) -> Outcome<()> {
        let (order, lease) = match self.scheduler.report_collection(request).await? {
            Some(order) => (order.clone(), Some(Duration::from_millis(order.lease_ms))),
            None => {
                let safe_point = self.scheduler.gc_safe_point().await?;
                let collect_to = safe_point;
                (ReportResponse { safe_point, collect_to, ..Default::default() }, None)
            }
        };
        if self.part.on_response(order, asked_at, lease) {
            self.orders.notify_one();
        }
        Ok(())
    }

    async fn work(&self) {
        loop {
            let pace = |bytes| {
                let rate = self.config.borrow().gc.io_bytes_per_second;
                self.rate.set(rate.bytes());
                let pause = self.rate.take(SystemClock.monotonic(), bytes);
                // Even a sleep of no time lasts until the timer's next millisecond.
                async move {
                    if !pause.is_zero() {
                        let changed = changed(&self.config, |it| it.gc.io_bytes_per_second, rate);
                        let _ = tokio::time::timeout(pause, changed).await;
                    }
                }
            };
            let dropped = self.part.pass(pace).await;
            if dropped > 0 {
                self.dropped.inc_by(dropped);
                info!(self.logger, "old versions are dropped"; "records" => dropped);
            }
            tokio::select! {
                () = tokio::time::sleep(PASS_PAUSE) => {}
                () = self.orders.notified() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
