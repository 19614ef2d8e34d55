//! A *leader state* is all that a scheduler holds in memory while it leads: the cluster and the timestamp oracle. It is
//! built from one read of the rows, and is never reused. A single scheduler has one leader state for its whole life. In
//! a group, a leader state belongs to one raft term, and ends as soon as a write or a confirmation in that term fails.
//!
//! A decision takes its *turn* (a semaphore with one permit), then:
//!
//! 1. under the mutex: the cluster decides;
//! 2. without it: the changes are synced to the disk, or committed by the group;
//! 3. under the mutex: the changes are installed; the turn ends and the response is sent.
//!
//! Steps 2 and 3 complete even if the client disconnects, so written changes are always installed before the next
//! decision. Queries, heartbeats and timestamps take no turn, but an instruction in response to a heartbeat does.
//!
//! **Invariant.** A process opens its next leader state only after [`LeaderState::close`], so no write of the old one
//! can land after the new one has read the rows, even if both belong to the same term.
//! Checked by `no_write_lands_after_a_leader_state_is_closed`.
//!
//! **Invariant.** An instruction is sent only if it was decided before the next leader state began, so it names no
//! epoch that a successor has made. Like timestamps, this relies on the lease, unless they are strict.
//! Checked by `member_seeds_hold`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skerry_base::time::{Clock, fatal};
use skerry_proto::types::{ClusterId, RegionId, StoreId, Term};
use skerry_raftstore::engine::Durability;
use slog::{Logger, warn};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Interval, MissedTickBehavior};

use crate::cluster::{Cluster, Decision, Instruction};
use crate::config::SchedulerConfig;
use crate::members::SchedulerGroup;
use crate::members::clock::MajorityClock;
use crate::persist::{self, Change, Storage};
use crate::planted::planted;
use crate::state::activity::ActivityHistory;
use crate::state::moment::Moment;
use crate::tso::Oracle;
use crate::{Error, Result};

pub(crate) mod members;
pub(crate) mod region_admin;
mod regions;
mod startup;
mod timestamps;

/// Region rows per raft entry. They fit even with the longest keys.
const REGION_ROWS_MAX: usize = 256;

/// Where a leader state's rows are kept.
pub(crate) enum StorageBackend {
    Single(Storage),
    Group(SchedulerGroup, Term),
}

/// A mutex for state that must never be used half changed. Request handlers change it, and tokio survives their panics,
/// so the next caller must find the mutex poisoned and end the process.
#[allow(clippy::disallowed_types, reason = "parking_lot's mutex is never poisoned")]
type PoisoningMutex<T> = std::sync::Mutex<T>;

/// See the module docs.
pub struct LeaderState {
    pub cluster_id: ClusterId,
    pub(crate) config: SchedulerConfig,
    pub(crate) logger: Logger,
    backend: StorageBackend,
    /// Held only for arithmetic.
    pub(crate) oracle: PoisoningMutex<Oracle>,
    pub(crate) timestamps_allocated: AtomicU64,
    /// The permit to write the timestamp limit, so that limits are saved in ascending order.
    pub(crate) limit_permit: Arc<Semaphore>,
    /// Set when the leader state ends or the server stops; streams end then.
    pub(crate) stop: watch::Sender<bool>,
    has_ended: watch::Sender<bool>,
    /// Signalled when there are instructions to push to a store.
    pub(crate) instructions_ready: watch::Sender<()>,
    /// Requests an early tick, after an event that regions may have been waiting for.
    tick_requested: Notify,
    clock: Arc<dyn Clock>,
    /// The same clock, if other nodes have a vote on it. They have none in the library.
    pub(crate) majority_clock: Option<Arc<MajorityClock>>,
    /// Guards the whole state. Held for a lookup or an insertion, never across an await, a write or a
    /// conversion of many regions.
    cluster: PoisoningMutex<Cluster>,
    activity: Mutex<ActivityHistory>,
    /// The permit to write. Its holder is the only one between a decision and its installation.
    write_permit: Arc<Semaphore>,
}

impl LeaderState {
    /// Opens a leader state if this member leads its group.
    pub async fn open(
        group: &SchedulerGroup,
        config: &SchedulerConfig,
        clock: &Arc<MajorityClock>,
        logger: &Logger,
    ) -> Result<Arc<LeaderState>> {
        let (term, rows) = group.read_as_leader().await?;
        let id = persist::cluster_id(&rows).expect("a group has a cluster");
        let home = StorageBackend::Group(group.clone(), term);
        let leader_state =
            LeaderState::new(config.clone(), id, rows, home, clock.clone(), logger.clone());
        clock.on_become_leader(leader_state.cluster().saved_time_ms());
        Ok(Arc::new(LeaderState { majority_clock: Some(clock.clone()), ..leader_state }))
    }

    /// Restores the state from `rows`.
    pub(crate) fn new(
        config: SchedulerConfig,
        cluster_id: ClusterId,
        rows: Vec<Change>,
        backend: StorageBackend,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> LeaderState {
        let now = Moment::now(&*clock);
        let oracle = Oracle::restore(persist::timestamp_limit(&rows), config.tso_window_ms, now);
        let cluster = Cluster::restore(cluster_id, &config, rows, now);
        LeaderState {
            cluster_id,
            config,
            logger,
            backend,
            oracle: PoisoningMutex::new(oracle),
            timestamps_allocated: AtomicU64::new(0),
            activity: Mutex::default(),
            limit_permit: Arc::new(Semaphore::new(1)),
            stop: watch::Sender::new(false),
            has_ended: watch::Sender::new(false),
            instructions_ready: watch::Sender::new(()),
            tick_requested: Notify::new(),
            majority_clock: None,
            clock,
            cluster: PoisoningMutex::new(cluster),
            write_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// The group and this leader state's term in it; `None` for a single scheduler.
    pub fn group(&self) -> Option<(&SchedulerGroup, Term)> {
        let StorageBackend::Group(group, term) = &self.backend else { return None };
        planted!(LeaderStateSurvives, return Some((group, group.leader_term().unwrap_or(*term))));
        Some((group, *term))
    }

    /// Succeeds only if no later leader state had begun when it was called. Queries are linearizable after it.
    pub async fn confirm_leadership(&self) -> Result<()> {
        if let Some((group, term)) = self.group() {
            group.confirm_leadership(term).await.inspect_err(|_| self.end())?;
        }
        if *self.has_ended.borrow() { Err(Error::NotLeader) } else { Ok(()) }
    }

    /// Whether the leader state has ended. Ends it if raft has moved on.
    pub fn has_ended(&self) -> bool {
        if self.group().is_some_and(|(group, term)| group.leader_term() != Some(term)) {
            self.end();
        }
        *self.has_ended.borrow()
    }

    fn end(&self) {
        planted!(LeaderStateSurvives, return);
        self.has_ended.send_replace(true);
        self.stop.send_replace(true);
    }

    /// Waits for the writes in progress, and ends the leader state.
    pub async fn close(&self) {
        let _turns = (self.write_permit.acquire().await, self.limit_permit.acquire().await);
        self.end();
    }

    /// Locks the cluster. Hold the guard only briefly.
    pub fn cluster(&self) -> std::sync::MutexGuard<'_, Cluster> {
        self.cluster
            .lock()
            .unwrap_or_else(|_| fatal("a call panicked while it changed the cluster"))
    }

    /// Locks the history of requests.
    pub(crate) fn activity(&self) -> MutexGuard<'_, ActivityHistory> {
        self.activity.lock()
    }

    pub fn now(&self) -> Moment {
        Moment::now(&*self.clock)
    }

    /// Runs `event` on the cluster, persists and installs its changes, and returns its answer.
    pub async fn decide<T, F>(self: &Arc<Self>, event: F) -> Result<T>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        self.decide_and_read(event, |_| ()).await.map(|(answer, ())| answer)
    }

    /// Like [`LeaderState::decide`], but also reads the resulting state before the next decision.
    pub(crate) async fn decide_and_read<T, F, L>(
        self: &Arc<Self>,
        event: F,
        look: impl FnOnce(&Cluster) -> L,
    ) -> Result<(T, L)>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        let mut turn = self.acquire_permit(&self.write_permit).await?;
        let Decision { response, changes } = event(&mut self.cluster(), self.now())?;
        if !changes.is_empty() {
            turn = self.write(turn, changes, Durability::Synced, LeaderState::install).await?;
        }
        let looked = look(&self.cluster());
        drop(turn);
        Ok((response, looked))
    }

    /// Returns the next instruction for the leader of `region` on `store`, once its ids are durable.
    pub async fn next_step(
        self: &Arc<Self>,
        region: RegionId,
        store: StoreId,
    ) -> Result<Option<Instruction>> {
        let instruction = self.decide(|cluster, now| cluster.next_step(region, store, now)).await?;
        planted!(InstructionUnconfirmed, return Ok(instruction));
        // A deposed leader still hears of epochs that its successor has made, and has lower ids left. A store would
        // take a peer with such an id for older than one that the successor has added and removed there.
        self.confirm_leadership().await?;
        Ok(instruction)
    }

    /// Blocks all decisions, like a hung write.
    #[cfg(test)]
    pub(crate) async fn block_decisions(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.write_permit).acquire_owned().await.expect("never closed")
    }

    /// Writes the rows of regions that heartbeats have changed. They are not synced: see `persist.rs`.
    pub async fn save_regions(self: &Arc<Self>) -> Result<()> {
        let mut turn = self.acquire_permit(&self.write_permit).await?;
        let changes = self.cluster().take_region_changes();
        for chunk in changes.chunks(self.group().map_or(usize::MAX, |_| REGION_ROWS_MAX)) {
            turn = self.write(turn, chunk.to_vec(), Durability::Buffered, |_, _| ()).await?;
        }
        Ok(())
    }

    /// Does the periodic work until the leader state ends.
    pub(crate) async fn run(self: &Arc<Self>) {
        let mut is_over = self.has_ended.subscribe();
        tokio::select! {
            _ = is_over.wait_for(|is_over| *is_over) => {}
            () = self.renew_limit_periodically() => {}
            () = self.save_regions_periodically() => {}
            () = self.run_ticks() => {}
        }
    }

    /// Ticks the cluster and garbage collection periodically, or earlier on request.
    pub(crate) async fn run_ticks(self: &Arc<Self>) {
        let mut ticks = interval_timer(self.config.schedule_interval_ms);
        while !self.has_ended() {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.tick_requested.notified() => {}
            }
            let placed = self.decide(|cluster, now| cluster.tick(now)).await;
            if let Ok(true) = placed {
                self.wake_streams();
            }
            if let Err(error) = placed.and(self.tick_gc().await).and(self.save_time().await)
                && !self.has_ended()
            {
                warn!(self.logger, "a periodic decision has failed: {}", error);
            }
        }
    }

    async fn tick_gc(self: &Arc<Self>) -> Result<()> {
        if !self.may_run_gc() {
            return Ok(());
        }
        let is_due = self.cluster().is_gc_due(self.now());
        let drawn = if is_due { self.allocate_timestamps(&[1]).await?.pop() } else { None };
        self.decide(|cluster, now| cluster.tick_gc(drawn, now)).await
    }

    /// Requests an immediate tick.
    pub(crate) fn tick_now(&self) {
        self.tick_requested.notify_one();
    }

    /// Wakes the heartbeat streams to push instructions.
    pub(crate) fn wake_streams(&self) {
        self.instructions_ready.send_replace(());
    }

    pub(crate) async fn save_regions_periodically(self: &Arc<Self>) {
        let mut ticks = interval_timer(self.config.region_save_ms);
        while self.save_regions().await.is_ok() {
            ticks.tick().await;
        }
    }

    /// Waits for a turn. Fails if the leader state has ended by then.
    pub(crate) async fn acquire_permit(
        &self,
        turn: &Arc<Semaphore>,
    ) -> Result<OwnedSemaphorePermit> {
        let turn = self.unless_ended(Arc::clone(turn).acquire_owned()).await;
        let turn = turn.ok_or(Error::NotLeader)?.expect("never closed");
        if *self.has_ended.borrow() { Err(Error::NotLeader) } else { Ok(turn) }
    }

    /// Stops waiting when the leader state ends, so that a hung disk does not keep requests from the next leader.
    async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut is_over = self.has_ended.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = is_over.wait_for(|is_over| *is_over) => None,
        }
    }

    pub(crate) fn install(&self, changes: Vec<Change>) {
        self.cluster().install(changes, self.now());
    }

    /// Writes `changes`, passes them to `then`, and returns the turn. Completes even if the future is dropped.
    pub(crate) async fn write(
        self: &Arc<Self>,
        turn: OwnedSemaphorePermit,
        changes: Vec<Change>,
        durability: Durability,
        then: impl FnOnce(&LeaderState, Vec<Change>) + Send + 'static,
    ) -> Result<OwnedSemaphorePermit> {
        let (sender, receiver) = oneshot::channel();
        let leader_state = Arc::clone(self);
        let done = move |written: Result<Vec<Change>>| {
            // After a failed write, memory may differ from the rows. End the leader state before the next turn begins.
            let result = written
                .map(|changes| then(&leader_state, changes))
                .inspect_err(|_| leader_state.end());
            let _ = sender.send(result.map(|()| turn));
        };
        if let Some((group, term)) = self.group() {
            group.write(term, changes, done);
        } else if let StorageBackend::Single(storage) = &self.backend {
            let storage = storage.clone();
            run_blocking(move || match storage.write(&changes, durability) {
                Ok(()) => done(Ok(changes)),
                Err(error) => fatal(&format!("the scheduler cannot write its state: {error}")),
            })
            .await;
        }
        self.unless_ended(receiver)
            .await
            .and_then(|sent| sent.ok())
            .unwrap_or(Err(Error::OutcomeUnknown))
    }
}

/// Returns a timer that does not make up for missed ticks.
pub(crate) fn interval_timer(milliseconds: u64) -> Interval {
    let mut ticks = tokio::time::interval(Duration::from_millis(milliseconds));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Runs `work` on the blocking thread pool. It completes even if the future is dropped.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => {
            fatal("a thread of the scheduler panicked while it wrote")
        }
        // The runtime is shutting down, and will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}
