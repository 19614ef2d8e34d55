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

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skerry_base::time::{Clock, fatal};
use skerry_proto::types::{ClusterId, RegionId, StoreId, Term};
use skerry_raftstore::engine::Durability;
use slog::{Logger, warn};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Interval, MissedTickBehavior};

use crate::cluster::{Cluster, Decision, Instruction};
use crate::config::SchedulerConfig;
use crate::members::Group;
use crate::members::clock::MajorityClock;
use crate::persist::{self, Change, Storage};
use crate::planted::planted;
use crate::state::activity::History;
use crate::state::moment::Moment;
use crate::tso::Oracle;
use crate::{Error, Result};

pub(crate) mod members;
pub(crate) mod moves;
mod regions;
mod startup;
mod timestamps;

/// Region rows per raft entry. They fit even with the longest keys.
const REGION_ROWS_MAX: usize = 256;

/// Where a leader state's rows are kept.
pub(crate) enum Home {
    Single(Storage),
    Group(Group, Term),
}

/// See the module docs.
pub struct LeaderState {
    pub id: ClusterId,
    pub(crate) config: SchedulerConfig,
    pub(crate) logger: Logger,
    home: Home,
    /// Held only for arithmetic.
    pub(crate) oracle: Mutex<Oracle>,
    pub(crate) timestamps_allocated: AtomicU64,
    /// The permit to write the timestamp limit, so that limits are saved in ascending order.
    pub(crate) limit_turn: Arc<Semaphore>,
    /// Set when the leader state ends or the server stops; streams end then.
    pub(crate) stop: watch::Sender<bool>,
    is_over: watch::Sender<bool>,
    /// Signalled when there are instructions to push to a store.
    pub(crate) news: watch::Sender<()>,
    /// Requests an early tick, after an event that regions may have been waiting for.
    look: Notify,
    clock: Arc<dyn Clock>,
    /// The same clock, if other nodes have a vote on it. They have none in the library.
    pub(crate) majority_clock: Option<Arc<MajorityClock>>,
    /// Guards the whole state. Held for a lookup or an insertion, never across an await, a write or a
    /// conversion of many regions.
    cluster: Mutex<Cluster>,
    activity: Mutex<History>,
    /// The permit to write. Its holder is the only one between a decision and its installation.
    turn: Arc<Semaphore>,
}

impl LeaderState {
    /// Opens a leader state if this member leads its group.
    pub async fn open(
        group: &Group,
        config: &SchedulerConfig,
        clock: &Arc<MajorityClock>,
        logger: &Logger,
    ) -> Result<Arc<LeaderState>> {
        let (term, rows) = group.read_as_leader().await?;
        let (id, home) = (
            persist::cluster_id(&rows).expect("a group has a cluster"),
            Home::Group(group.clone(), term),
        );
        let leader_state =
            LeaderState::new(config.clone(), id, rows, home, clock.clone(), logger.clone());
        clock.begin_to_lead(leader_state.cluster().saved_time_ms());
        Ok(Arc::new(LeaderState { majority_clock: Some(clock.clone()), ..leader_state }))
    }

    /// Restores the state from `rows`.
    pub(crate) fn new(
        config: SchedulerConfig,
        id: ClusterId,
        rows: Vec<Change>,
        home: Home,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> LeaderState {
        let now = Moment::now(&*clock);
        let oracle = Oracle::restore(persist::timestamp_limit(&rows), config.tso_window_ms, now);
        let cluster = Cluster::restore(id, &config, rows, now);
        LeaderState {
            id,
            config,
            logger,
            home,
            oracle: Mutex::new(oracle),
            timestamps_allocated: AtomicU64::new(0),
            activity: Mutex::default(),
            limit_turn: Arc::new(Semaphore::new(1)),
            stop: watch::Sender::new(false),
            is_over: watch::Sender::new(false),
            news: watch::Sender::new(()),
            look: Notify::new(),
            majority_clock: None,
            clock,
            cluster: Mutex::new(cluster),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// The group and this leader state's term in it; `None` for a single scheduler.
    pub fn group(&self) -> Option<(&Group, Term)> {
        let Home::Group(group, term) = &self.home else { return None };
        planted!(LeaderStateSurvives, return Some((group, group.led_term().unwrap_or(*term))));
        Some((group, *term))
    }

    /// Succeeds only if no later leader state had begun when it was called. Queries are linearizable after it.
    pub async fn confirm(&self) -> Result<()> {
        if let Some((group, term)) = self.group() {
            group.confirm(term).await.inspect_err(|_| self.end())?;
        }
        if *self.is_over.borrow() { Err(Error::NotLeader) } else { Ok(()) }
    }

    /// Whether the leader state has ended. Ends it if raft has moved on.
    pub fn is_over(&self) -> bool {
        if self.group().is_some_and(|(group, term)| group.led_term() != Some(term)) {
            self.end();
        }
        *self.is_over.borrow()
    }

    fn end(&self) {
        planted!(LeaderStateSurvives, return);
        self.is_over.send_replace(true);
        self.stop.send_replace(true);
    }

    /// Waits for the writes in progress, and ends the leader state.
    pub async fn close(&self) {
        let _turns = (self.turn.acquire().await, self.limit_turn.acquire().await);
        self.end();
    }

    /// Locks the cluster. Hold the guard only briefly.
    pub fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster
            .lock()
            .unwrap_or_else(|_| fatal("a call panicked while it changed the cluster"))
    }

    /// Locks the history of requests.
    pub(crate) fn activity(&self) -> MutexGuard<'_, History> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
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
        let mut turn = self.take(&self.turn).await?;
        let Decision { answer, changes } = event(&mut self.cluster(), self.now())?;
        if !changes.is_empty() {
            turn = self.write(turn, changes, Durability::Synced, LeaderState::install).await?;
        }
        let looked = look(&self.cluster());
        drop(turn);
        Ok((answer, looked))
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
        self.confirm().await?;
        Ok(instruction)
    }

    /// Blocks all decisions, like a hung write.
    #[cfg(test)]
    pub(crate) async fn hang(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.turn).acquire_owned().await.expect("never closed")
    }

    /// Writes the rows of regions that heartbeats have changed. They are not synced: see `persist.rs`.
    pub async fn save_regions(self: &Arc<Self>) -> Result<()> {
        let mut turn = self.take(&self.turn).await?;
        let changes = self.cluster().take_region_changes();
        for chunk in changes.chunks(self.group().map_or(usize::MAX, |_| REGION_ROWS_MAX)) {
            turn = self.write(turn, chunk.to_vec(), Durability::Buffered, |_, _| ()).await?;
        }
        Ok(())
    }

    /// Does the periodic work until the leader state ends.
    pub(crate) async fn run(self: &Arc<Self>) {
        let mut is_over = self.is_over.subscribe();
        tokio::select! {
            _ = is_over.wait_for(|is_over| *is_over) => {}
            () = self.keep_window() => {}
            () = self.keep_regions_saved() => {}
            () = self.run_ticks() => {}
        }
    }

    /// Ticks the cluster and garbage collection periodically, or earlier on request.
    pub(crate) async fn run_ticks(self: &Arc<Self>) {
        let mut ticks = every(self.config.schedule_interval_ms);
        while !self.is_over() {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.look.notified() => {}
            }
            let placed = self.decide(|cluster, now| cluster.tick(now)).await;
            if let Ok(true) = placed {
                self.wake_streams();
            }
            if let Err(error) = placed.and(self.tick_collection().await).and(self.save_time().await)
                && !self.is_over()
            {
                warn!(self.logger, "a periodic decision has failed: {}", error);
            }
        }
    }

    async fn tick_collection(self: &Arc<Self>) -> Result<()> {
        if !self.may_collect() {
            return Ok(());
        }
        let is_due = self.cluster().collection_is_due(self.now());
        let drawn = if is_due { self.timestamps(&[1]).await?.pop() } else { None };
        self.decide(|cluster, now| cluster.collection_tick(drawn, now)).await
    }

    /// Requests an immediate tick.
    pub(crate) fn tick_now(&self) {
        self.look.notify_one();
    }

    /// Wakes the heartbeat streams to push instructions.
    pub(crate) fn wake_streams(&self) {
        self.news.send_replace(());
    }

    pub(crate) async fn keep_regions_saved(self: &Arc<Self>) {
        let mut ticks = every(self.config.region_save_ms);
        while self.save_regions().await.is_ok() {
            ticks.tick().await;
        }
    }

    /// Waits for a turn. Fails if the leader state has ended by then.
    pub(crate) async fn take(&self, turn: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit> {
        let turn = self.unless_over(Arc::clone(turn).acquire_owned()).await;
        let turn = turn.ok_or(Error::NotLeader)?.expect("never closed");
        if *self.is_over.borrow() { Err(Error::NotLeader) } else { Ok(turn) }
    }

    /// Stops waiting when the leader state ends, so that a hung disk does not keep requests from the next leader.
    async fn unless_over<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut is_over = self.is_over.subscribe();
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
        let ((sender, receiver), leader_state) = (oneshot::channel(), Arc::clone(self));
        let done = move |written: Result<Vec<Change>>| {
            // After a failed write, memory may differ from the rows. End the leader state before the next turn begins.
            let result = written
                .map(|changes| then(&leader_state, changes))
                .inspect_err(|_| leader_state.end());
            let _ = sender.send(result.map(|()| turn));
        };
        if let Some((group, term)) = self.group() {
            group.write(term, changes, done);
        } else if let Home::Single(storage) = &self.home {
            let storage = storage.clone();
            blocking(move || match storage.write(&changes, durability) {
                Ok(()) => done(Ok(changes)),
                Err(error) => fatal(&format!("the scheduler cannot write its state: {error}")),
            })
            .await;
        }
        self.unless_over(receiver)
            .await
            .and_then(|sent| sent.ok())
            .unwrap_or(Err(Error::OutcomeUnknown))
    }
}

/// Returns a timer that does not make up for missed ticks.
pub(crate) fn every(milliseconds: u64) -> Interval {
    let mut ticks = tokio::time::interval(Duration::from_millis(milliseconds));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Runs `work` on the blocking thread pool. It completes even if the future is dropped.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) if error.is_panic() => {
            fatal("a thread of the scheduler panicked while it wrote")
        }
        // The runtime is shutting down, and will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}
