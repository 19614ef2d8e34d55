//! A *leader state* is all that a scheduler holds in memory while it leads: the cluster and the timestamp oracle. It is
//! built from one read of the *rows*, the scheduler's [durable state](crate::persist), and is never reused. A single
//! scheduler has one leader state for its whole life. In a group, a leader state belongs to one raft term, and ends as
//! soon as a write or a confirmation in that term fails.
//!
//! A decision acquires the *write permit* (a semaphore with one permit), and then takes three steps:
//!
//! 1. Under the cluster's mutex, the cluster decides.
//! 2. Without the mutex, the changes are synced to the disk, or committed by the group.
//! 3. Under the mutex again, the changes are installed. Then the permit is released and the response is sent.
//!
//! Steps 2 and 3 complete even if the client disconnects, so written changes are always installed before the next
//! decision. Queries, heartbeats and timestamps need no write permit, but creating an instruction for a region does.
//!
//! **Invariant.** A process opens its next leader state only after [`LeaderState::close`], so no write of the old one
//! can land after the new one has read the rows, even if both belong to the same term.
//! Checked by `no_write_lands_after_a_leader_state_is_closed`.
//!
//! **Invariant.** An instruction is sent only if it was decided before the next leader state began, so it names no
//! epoch that a successor has made. Like timestamps, this relies on the lease, unless `strict-timestamps` is set.
//! Checked by `member_seeds_hold`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use skerry_base::time::{Clock, fatal};
use skerry_proto::types::{ClusterId, RegionId, StoreId, Term};
use skerry_raftstore::engine::Durability;
use skerry_raftstore::out_of_space;
use slog::{Logger, warn};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Interval, MissedTickBehavior};

use self::loading::SavedRegions;
use crate::cluster::{Cluster, Decision, Instruction};
use crate::config::SchedulerConfig;
use crate::health::survey::SurveyCache;
use crate::members::SchedulerGroup;
use crate::members::clock::MajorityClock;
use crate::persist::{self, Change, Layout, Storage};
use crate::planted::planted_bug;
use crate::state::activity::ActivityHistory;
use crate::state::moment::Moment;
use crate::state::region_tree::RouteTable;
use crate::tso::Oracle;
use crate::{Error, Result};

mod links;
pub(crate) mod loading;
pub(crate) mod members;
pub(crate) mod region_admin;
mod regions;
mod startup;
mod timestamps;

/// The maximum number of region rows in one raft entry. That many fit even with the longest keys.
const REGION_ROWS_MAX: usize = 256;

/// The maximum number of regions that are saved before other decisions get a turn.
const REGIONS_PER_SAVE_MAX: usize = 1_024;

/// Where a leader state's rows are kept.
pub(crate) enum StorageBackend {
    /// The local engine of a single scheduler.
    Single(Storage),
    /// A raft group, which accepts this leader state's writes only in the given term.
    Group(SchedulerGroup, Term),
}

/// A mutex for state that must never be used half changed. Request handlers change it, and tokio survives their panics,
/// so the next caller must find the mutex poisoned and end the process.
#[allow(clippy::disallowed_types, reason = "parking_lot's mutex is never poisoned")]
type PoisoningMutex<T> = std::sync::Mutex<T>;

/// The cluster and the timestamp oracle of a leading scheduler, and the storage that makes their changes durable.
pub struct LeaderState {
    pub cluster_id: ClusterId,
    pub(crate) config: SchedulerConfig,
    pub(crate) logger: Logger,
    backend: StorageBackend,
    /// The source of timestamps. Its mutex is held only for arithmetic.
    pub(crate) oracle: PoisoningMutex<Oracle>,
    pub(crate) timestamps_allocated: AtomicU64,
    /// The permit to write the timestamp limit, so that limits are saved in ascending order.
    pub(crate) limit_permit: Arc<Semaphore>,
    /// The permit to handle a batch of region heartbeats. The streams of all stores take turns.
    pub(crate) heartbeat_permit: Semaphore,
    /// Set when the leader state ends or the server stops; streams end then.
    pub(crate) stop: watch::Sender<bool>,
    /// Set when the leader state ends. No write begins afterwards.
    has_ended: watch::Sender<bool>,
    /// Signalled when there are instructions to push to a store.
    pub(crate) instructions_ready: watch::Sender<()>,
    /// Requests an early tick, after an event that regions may have been waiting for.
    tick_requested: Notify,
    clock: Arc<dyn Clock>,
    /// The same clock as `clock`, if other nodes vote on the time. They do not in the embedded library.
    pub(crate) majority_clock: Option<Arc<MajorityClock>>,
    /// Caches that no node votes on the time, so that timestamps need not lock the cluster. Written under that lock.
    has_no_clock_voters: AtomicBool,
    /// Guards the whole state. Held for one event or tick, never across an await, a write or a
    /// conversion of many regions.
    cluster: PoisoningMutex<Cluster>,
    /// The regions of `cluster`, for lookups that must not wait for its mutex.
    routes: Arc<RwLock<RouteTable>>,
    /// The regions that `cluster` still lacks. `None` once they are loaded.
    unloaded_regions: watch::Sender<Option<SavedRegions>>,
    /// The recent requests that stores have reported in their heartbeats.
    activity: Mutex<ActivityHistory>,
    pub(crate) survey: SurveyCache,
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
        let (term, view) = group.read_as_leader().await?;
        let rows = Layout::Group.load_without_regions(&*view)?;
        let id = persist::cluster_id(&rows).expect("a group's rows include the cluster id");
        let backend = StorageBackend::Group(group.clone(), term);
        let mut leader_state =
            LeaderState::new(config.clone(), id, rows, backend, clock.clone(), logger.clone());
        leader_state.begin_loading(SavedRegions { layout: Layout::Group, view })?;
        leader_state.inherit_link_faults(group);

        clock.on_become_leader(leader_state.cluster().saved_time_ms());
        leader_state.majority_clock = Some(clock.clone());
        Ok(Arc::new(leader_state))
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
            survey: SurveyCache::default(),
            limit_permit: Arc::new(Semaphore::new(1)),
            heartbeat_permit: Semaphore::new(1),
            stop: watch::Sender::new(false),
            has_ended: watch::Sender::new(false),
            instructions_ready: watch::Sender::new(()),
            tick_requested: Notify::new(),
            majority_clock: None,
            has_no_clock_voters: AtomicBool::new(false),
            clock,
            routes: cluster.placement.routes(),
            cluster: PoisoningMutex::new(cluster),
            unloaded_regions: watch::Sender::new(None),
            write_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// The group and this leader state's term in it; `None` for a single scheduler.
    pub fn group(&self) -> Option<(&SchedulerGroup, Term)> {
        let StorageBackend::Group(group, term) = &self.backend else { return None };
        planted_bug!(
            LeaderStateSurvives,
            return Some((group, group.leader_term().unwrap_or(*term)))
        );
        Some((group, *term))
    }

    /// Succeeds only if no later leader state had begun when it was called. Queries are linearizable after it.
    pub async fn confirm_leadership(&self) -> Result<()> {
        if let Some((group, term)) = self.group() {
            group.confirm_leadership(term).await.inspect_err(|_| self.end())?;
        }
        if *self.has_ended.borrow() { Err(Error::NotLeader) } else { Ok(()) }
    }

    /// Whether the leader state has ended. Ends it first if this member no longer leads in its term.
    pub fn has_ended(&self) -> bool {
        if self.group().is_some_and(|(group, term)| group.leader_term() != Some(term)) {
            self.end();
        }
        *self.has_ended.borrow()
    }

    fn end(&self) {
        planted_bug!(LeaderStateSurvives, return);
        self.has_ended.send_replace(true);
        self.stop.send_replace(true);
    }

    /// Waits for the writes in progress, and ends the leader state.
    pub async fn close(&self) {
        let _permits = (self.write_permit.acquire().await, self.limit_permit.acquire().await);
        self.end();
    }

    /// Locks the cluster. Hold the guard only briefly.
    pub fn cluster(&self) -> std::sync::MutexGuard<'_, Cluster> {
        self.cluster
            .lock()
            .unwrap_or_else(|_| fatal("a task panicked while holding the cluster lock"))
    }

    /// Locks the history of requests.
    pub(crate) fn activity(&self) -> MutexGuard<'_, ActivityHistory> {
        self.activity.lock()
    }

    pub fn now(&self) -> Moment {
        Moment::now(&*self.clock)
    }

    /// Runs `event` on the cluster, persists and installs its changes, and returns its response.
    pub async fn decide<T, F>(self: &Arc<Self>, event: F) -> Result<T>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        self.decide_and_read(event, |_| ()).await.map(|(response, ())| response)
    }

    /// Like [`LeaderState::decide`], but also reads the resulting state before the next decision.
    pub(crate) async fn decide_and_read<T, F, R>(
        self: &Arc<Self>,
        event: F,
        read: impl FnOnce(&Cluster) -> R,
    ) -> Result<(T, R)>
    where
        F: FnOnce(&mut Cluster, Moment) -> Result<Decision<T>>,
    {
        let mut permit = self.acquire_permit(&self.write_permit).await?;
        let Decision { response, changes } = event(&mut self.cluster(), self.now())?;
        if !changes.is_empty() {
            permit = self.write(permit, changes, Durability::Synced, LeaderState::install).await?;
        }

        let reading = read(&self.cluster());
        drop(permit);
        Ok((response, reading))
    }

    /// Returns the next instruction for the leader of `region` on `store`, once its ids are durable.
    pub async fn next_step(
        self: &Arc<Self>,
        region: RegionId,
        store: StoreId,
    ) -> Result<Option<Instruction>> {
        let instruction =
            self.decide(|cluster, now| cluster.placement.next_step(region, store, now)).await?;
        planted_bug!(InstructionUnconfirmed, return Ok(instruction));

        // A deposed leader still receives heartbeats with epochs that its successor created, but its unused ids are
        // lower. A store would consider a peer with such an id older than one that the successor has added and removed.
        self.confirm_leadership().await?;
        Ok(instruction)
    }

    /// Blocks all decisions, like a hung write.
    #[cfg(test)]
    pub(crate) async fn block_decisions(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.write_permit).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Writes the rows of regions that heartbeats have changed. They are not synced: see `persist.rs`.
    pub async fn save_regions(self: &Arc<Self>) -> Result<()> {
        let unsaved_count = self.cluster().placement.unsaved_region_count();
        for _ in 0..=unsaved_count / REGIONS_PER_SAVE_MAX {
            self.save_region_batch().await?;
        }
        Ok(())
    }

    async fn save_region_batch(self: &Arc<Self>) -> Result<()> {
        let mut permit = self.acquire_permit(&self.write_permit).await?;
        let mut changes = self.cluster().placement.take_region_changes_up_to(REGIONS_PER_SAVE_MAX);
        // Any region may have left one start key and taken another.
        changes.extend(self.cluster().placement.take_index_changes(2 * REGIONS_PER_SAVE_MAX));

        let rows_per_write = if self.group().is_some() { REGION_ROWS_MAX } else { usize::MAX };
        for chunk in changes.chunks(rows_per_write) {
            permit = self.write(permit, chunk.to_vec(), Durability::Buffered, |_, _| ()).await?;
        }
        Ok(())
    }

    /// Does the periodic work until the leader state ends.
    pub(crate) async fn run(self: &Arc<Self>) {
        let load_and_tick = async {
            self.finish_loading().await;
            self.run_ticks().await;
        };

        let mut has_ended = self.has_ended.subscribe();
        tokio::select! {
            _ = has_ended.wait_for(|has_ended| *has_ended) => {}
            () = self.renew_limit_periodically() => {}
            () = self.save_regions_periodically() => {}
            () = load_and_tick => {}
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

            let has_instructions = self.decide(|cluster, now| cluster.tick(now)).await;
            if let Ok(true) = has_instructions {
                self.wake_streams();
            }

            // Each step runs even if an earlier one has failed. Only the first error is logged.
            let gc_result = self.tick_gc().await;
            let save_result = self.save_time().await;
            let links_result = self.save_link_faults().await;
            if let Err(error) = has_instructions.and(gc_result).and(save_result).and(links_result)
                && !self.has_ended()
            {
                warn!(self.logger, "periodic scheduling failed: {}", error);
            }
        }
    }

    /// Advances garbage collection, with a fresh timestamp if a new round is due.
    async fn tick_gc(self: &Arc<Self>) -> Result<()> {
        if !self.may_run_gc() {
            return Ok(());
        }

        let is_due = self.cluster().is_gc_due(self.now());
        let timestamp = if is_due { self.allocate_timestamps(&[1]).await?.pop() } else { None };
        self.decide(|cluster, now| cluster.tick_gc(timestamp, now)).await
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

    /// Waits for the permit of `semaphore`. Fails if the leader state has ended by then.
    pub(crate) async fn acquire_permit(
        &self,
        semaphore: &Arc<Semaphore>,
    ) -> Result<OwnedSemaphorePermit> {
        let permit = self
            .unless_ended(Arc::clone(semaphore).acquire_owned())
            .await
            .ok_or(Error::NotLeader)?
            .expect("the semaphore is never closed");
        if *self.has_ended.borrow() { Err(Error::NotLeader) } else { Ok(permit) }
    }

    /// Awaits `work`, but returns `None` as soon as the leader state ends, so that a hung disk does not keep requests
    /// from the next leader.
    async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut has_ended = self.has_ended.subscribe();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = has_ended.wait_for(|has_ended| *has_ended) => None,
        }
    }

    /// Applies changes that have been written to the cluster in memory.
    pub(crate) fn install(&self, changes: Vec<Change>) {
        let mut cluster = self.cluster();
        if changes.iter().any(|change| matches!(change, Change::Store(_) | Change::MemberList(_))) {
            self.has_no_clock_voters.store(false, Ordering::Relaxed);
        }
        cluster.install(changes, self.now());
    }

    /// Writes `changes`, passes them to `on_written`, and returns the permit. The write and `on_written` complete under
    /// the permit even if the future is dropped.
    pub(crate) async fn write(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
        changes: Vec<Change>,
        durability: Durability,
        on_written: impl FnOnce(&LeaderState, Vec<Change>) + Send + 'static,
    ) -> Result<OwnedSemaphorePermit> {
        let (sender, receiver) = oneshot::channel();
        let leader_state = Arc::clone(self);
        let on_complete = move |result: Result<Vec<Change>>| match result {
            Ok(changes) => {
                on_written(&leader_state, changes);
                let _ = sender.send(Ok(permit));
            }
            Err(error) => {
                // Memory may now differ from the rows, so end the leader state before releasing the permit.
                leader_state.end();
                drop(permit);
                let _ = sender.send(Err(error));
            }
        };

        if let Some((group, term)) = self.group() {
            group.write(term, changes, on_complete);
        } else if let StorageBackend::Single(storage) = &self.backend {
            let storage = storage.clone();
            run_blocking(move || match storage.write(&changes, durability) {
                Ok(()) => on_complete(Ok(changes)),
                Err(error) => {
                    if let Error::Engine(error) = &error {
                        out_of_space::on_fatal_error(error);
                    }
                    fatal(&format!("the scheduler cannot write its state: {error}"))
                }
            })
            .await;
        }

        match self.unless_ended(receiver).await {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => Err(Error::OutcomeUnknown),
        }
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
        Err(error) if error.is_panic() => fatal("a scheduler thread panicked"),
        // The runtime is shutting down, and will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}
