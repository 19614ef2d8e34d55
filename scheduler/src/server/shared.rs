//! State shared by all calls: the cluster under its mutex, and the only way to make a decision durable.
//!
//! A decision takes its *turn* (a semaphore with one permit), then:
//!
//! 1. under the mutex: the cluster decides;
//! 2. without it: the changes are written and synced on a thread that may block;
//! 3. under the mutex: the changes are installed; the turn ends and the response is sent.
//!
//! Steps 2 and 3 complete even if the client disconnects, so written changes are always installed before the next
//! decision. Queries, heartbeats and timestamps take no turn, but an instruction in response to a heartbeat does.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use skerry_proto::types::ClusterId;
use skerry_raftstore::engine::Durability;
use skerry_raftstore::time::{Clock, fatal};
use slog::{Logger, warn};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::MissedTickBehavior;

use super::timestamps::Timestamps;
use crate::Result;
use crate::cluster::{Cluster, Decision};
use crate::config::SchedulerConfig;
use crate::moment::Moment;
use crate::persist::{Change, Storage};

/// One per process; every connection holds a reference.
pub(crate) struct Shared {
    pub(crate) id: ClusterId,
    pub(crate) config: SchedulerConfig,
    pub(crate) logger: Logger,
    pub(super) storage: Storage,
    pub(super) timestamps: Timestamps,
    /// Set once, when the server is told to stop; streams end then.
    pub(super) stop: watch::Sender<bool>,
    /// Signalled when there are instructions to push to a store.
    pub(super) news: watch::Sender<()>,
    /// Requests an early tick, after an event that regions may have been waiting for.
    look: Notify,
    clock: Arc<dyn Clock>,
    /// Guards the whole state. Held for a lookup or an insertion, never across an await, a write or a
    /// conversion of many regions.
    cluster: Mutex<Cluster>,
    /// The permit to write. Its holder is the only one between a decision and its installation.
    turn: Arc<Semaphore>,
}

impl Shared {
    /// Restores the state from `rows`.
    pub(super) fn new(
        config: SchedulerConfig,
        id: ClusterId,
        rows: Vec<Change>,
        storage: Storage,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> Shared {
        let limit_ms = rows.iter().find_map(|row| match row {
            Change::TimestampLimit(limit_ms) => Some(*limit_ms),
            _ => None,
        });
        let limit_ms = limit_ms.unwrap_or(0);
        let timestamps = Timestamps::new(limit_ms, config.tso_window_ms, Arc::clone(&clock));
        let cluster = Cluster::restore(id, &config, rows, Moment::now(&*clock));
        Shared {
            id,
            config,
            logger,
            storage,
            timestamps,
            stop: watch::Sender::new(false),
            news: watch::Sender::new(()),
            look: Notify::new(),
            clock,
            cluster: Mutex::new(cluster),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Locks the cluster. Hold the guard only briefly.
    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster
            .lock()
            .unwrap_or_else(|_| fatal("a call panicked while it changed the cluster"))
    }

    pub(crate) fn now(&self) -> Moment {
        Moment::now(&*self.clock)
    }

    /// Runs `event` on the cluster, persists and installs its changes, and returns its answer.
    pub(crate) async fn decide<T, F>(self: &Arc<Self>, event: F) -> Result<T>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        self.decide_and_read(event, |_| ()).await.map(|(answer, ())| answer)
    }

    /// Like [`Shared::decide`], but also reads the resulting state before the next decision.
    pub(super) async fn decide_and_read<T, F, L>(
        self: &Arc<Self>,
        event: F,
        look: impl FnOnce(&Cluster) -> L,
    ) -> Result<(T, L)>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        let mut turn = Arc::clone(&self.turn).acquire_owned().await.expect("never closed");
        let Decision { answer, changes } = event(&mut self.cluster(), self.now())?;
        if !changes.is_empty() {
            let shared = Arc::clone(self);
            turn = blocking(move || {
                shared.write(&changes, Durability::Synced);
                let now = shared.now();
                shared.cluster().install(changes, now);
                turn
            })
            .await;
        }
        let looked = look(&self.cluster());
        drop(turn);
        Ok((answer, looked))
    }

    /// Blocks all decisions, like a hung write.
    #[cfg(test)]
    pub(super) async fn hang(&self) -> tokio::sync::OwnedSemaphorePermit {
        Arc::clone(&self.turn).acquire_owned().await.expect("never closed")
    }

    /// Writes the rows of regions that heartbeats have changed. They are not synced: see `persist.rs`.
    pub(super) async fn save_regions(self: &Arc<Self>) {
        let turn = Arc::clone(&self.turn).acquire_owned().await.expect("never closed");
        let changes = self.cluster().take_region_changes();
        if changes.is_empty() {
            return;
        }
        let shared = Arc::clone(self);
        blocking(move || {
            shared.write(&changes, Durability::Buffered);
            drop(turn);
        })
        .await;
    }

    /// Ticks the cluster and garbage collection periodically, or earlier on request.
    pub(super) async fn run_ticks(self: &Arc<Self>) -> ! {
        let period = Duration::from_millis(self.config.schedule_interval_ms);
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.look.notified() => {}
            }
            match self.decide(|cluster, now| cluster.tick(now)).await {
                Ok(true) => self.wake_streams(),
                Ok(false) => {}
                Err(error) => warn!(self.logger, "nothing is decided: {}", error),
            }
            let is_due = self.cluster().collection_is_due(self.now());
            let drawn = if is_due { self.timestamps.allocate(&[1]).await.pop() } else { None };
            if let Err(error) =
                self.decide(|cluster, now| cluster.collection_tick(drawn, now)).await
            {
                warn!(self.logger, "garbage collection is stalled: {}", error);
            }
        }
    }

    /// Requests an immediate tick.
    pub(super) fn tick_now(&self) {
        self.look.notify_one();
    }

    /// Wakes the heartbeat streams to push instructions.
    pub(crate) fn wake_streams(&self) {
        self.news.send_replace(());
    }

    /// Saves changed regions periodically.
    pub(super) async fn keep_regions_saved(self: &Arc<Self>) -> ! {
        let period = Duration::from_millis(self.config.region_save_ms);
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.save_regions().await;
        }
    }

    fn write(&self, changes: &[Change], durability: Durability) {
        if let Err(error) = self.storage.write(changes, durability) {
            fatal(&format!("the scheduler cannot write its state: {error}"));
        }
    }
}

/// Runs `work` on the blocking thread pool. It completes even if the future is dropped.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => {
            fatal("a thread of the scheduler panicked while it wrote")
        }
        // The runtime is shutting down, and will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}
