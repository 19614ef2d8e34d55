//! Garbage collection for a database of one store. One thread plays both the store ([`GcWorker`]) and the scheduler
//! ([`Placement::confer`]).
//!
//! 1. The store reports its progress and gets its next task.
//! 2. It makes a pass over its regions, at the pace of `gc.io-rate`.
//! 3. With nothing to report, it sleeps a few seconds and checks whether the next round is due.
//!
//! **Invariant.** It stops promptly, at its next wait. The next round finishes what it left, even after a restart,
//! because safe points are on disk before any version is dropped.

use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use skerry_client::Client;
use skerry_client::blocking::block_on;
use skerry_proto::types::StoreId;
use skerry_raftstore::snapshot::RateLimit;
use skerry_raftstore::time::{SystemClock, fatal, spawn};
use slog::{Logger, info};

use super::placement::Placement;
use crate::gc::GcConfig;
use crate::gc::worker::{GcDeps, GcWorker};
use crate::storage::Storage;
use crate::txn::TxnStore;

/// A handle to the thread.
pub(super) struct Collector {
    stop: Sender<Infallible>,
    thread: JoinHandle<()>,
}

/// The store to collect from.
pub(super) struct Collected {
    pub(super) store_id: StoreId,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) txn: Arc<TxnStore>,
    pub(super) client: Client,
}

impl Collector {
    /// Starts the thread. It drops everything that it holds before [`Collector::stop`] returns.
    pub(super) fn start(
        collected: Collected,
        placement: Arc<Placement>,
        config: &GcConfig,
        logger: Logger,
    ) -> Collector {
        let (stop, stopped) = bounded(0);
        let has_news = Arc::new(AtomicBool::new(false));
        let (storage, told) = (Arc::clone(&collected.storage), Arc::clone(&has_news));
        let means = GcDeps {
            store_id: collected.store_id,
            txn: Arc::clone(&collected.txn),
            led: Box::new(move || storage.regions()),
            client: Arc::new(collected.client),
            news: Box::new(move || told.store(true, Ordering::SeqCst)),
        };
        let driver = Driver {
            part: GcWorker::new(means),
            has_news,
            placement,
            poll_interval: Duration::from_millis(config.poll_interval_ms),
            rate: RateLimit::new(Arc::new(SystemClock), config.io_rate.0),
            stopped,
            logger,
        };
        Collector { stop, thread: spawn("collector", move || driver.run()) }
    }

    /// Stops the thread, after any write in progress.
    pub(super) fn stop(self) {
        drop(self.stop);
        self.thread.join().expect("a thread that panics ends the process");
    }
}

/// What runs on the thread.
struct Driver {
    part: GcWorker,
    /// The worker has progress to report.
    has_news: Arc<AtomicBool>,
    placement: Arc<Placement>,
    poll_interval: Duration,
    rate: RateLimit,
    /// Disconnects when the thread should stop.
    stopped: Receiver<Infallible>,
    logger: Logger,
}

impl Driver {
    fn run(self) {
        loop {
            let is_moving = self.confer();
            let Some(dropped) = block_on(self.pass()) else { return };
            if dropped > 0 {
                info!(self.logger, "old versions are dropped"; "records" => dropped);
            }
            let goes_on = is_moving || self.has_news.swap(false, Ordering::SeqCst);
            let rest = if goes_on { Duration::ZERO } else { self.poll_interval };
            if self.rests(rest) {
                return;
            }
        }
    }

    /// Step 1. Returns whether there is more to report or to do at once.
    fn confer(&self) -> bool {
        let report = self.part.report();
        let kept = report.kept;
        let order = self.placement.confer(report).unwrap_or_else(|error| {
            fatal(&format!("the safe point cannot be saved: {error}"));
        });
        // The safe point needs no lease, because only this thread raises it.
        let is_new = self.part.on_response(order, Duration::ZERO, None);
        is_new || self.part.kept() != kept
    }

    /// Step 2. Returns how many records were dropped, or `None` if the thread should stop.
    async fn pass(&self) -> Option<u64> {
        let pace = |bytes| {
            let is_over = self.rests(self.rate.take(bytes));
            async move {
                if is_over {
                    // The pass is given up below.
                    pending::<()>().await;
                }
            }
        };
        let mut pass = pin!(self.part.pass(pace));
        poll_fn(|task| match pass.as_mut().poll(task) {
            Poll::Ready(dropped) => Poll::Ready(Some(dropped)),
            Poll::Pending if self.is_over() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Sleeps. Returns whether the thread should stop.
    fn rests(&self, time: Duration) -> bool {
        match time.is_zero() {
            true => self.is_over(),
            false => self.stopped.recv_timeout(time) == Err(RecvTimeoutError::Disconnected),
        }
    }

    fn is_over(&self) -> bool {
        self.stopped.try_recv() == Err(TryRecvError::Disconnected)
    }
}
