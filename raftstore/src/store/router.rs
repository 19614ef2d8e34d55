//! The queues of a store's actors, and the routing between them.
//!
//! An actor produces [`Effects`]; [`Router::dispatch`] routes each to another actor, the network or the scheduler.
//! Threads ([`super::threads`]) and the simulator ([`super::Store`]) use the same queues and wake-up rules
//! ([`super::inbox`]), so simulation can detect a lost wake-up.
//!
//! **Invariant.** Each queue is FIFO. A tick is dropped if the previous one is still queued. Missed ticks are never
//! replayed, because a burst of them would make all timeouts expire before any response could arrive. Checked by
//! `messages_come_in_order_in_bounded_batches` and
//! `ticks_are_coalesced_only_while_one_is_queued`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crossbeam_channel::Receiver;
use parking_lot::Mutex;
use skerry_proto::raft_serverpb::RaftMessage;

use super::inbox::{Capacity, Inbox, Urgency};
use super::raft_worker;
use super::run_queue::RunQueue;
use crate::config::RawBoundaries;
use crate::corruption::Alarm;
use crate::message::effects::Effects;
use crate::message::external::{ReportSink, Transport};
use crate::message::reply::Refusal;
use crate::message::{
    ApplyMessage, ApplyResult, BackgroundTask, LogTask, Persisted, SnapshotBuildTask, StoreMessage,
    WorkerMessage,
};
use crate::shared::store_context::{StoreContext, StoreCounters};
use crate::transport::TrafficClass;
use crate::{apply, background};

/// The queue length at which a raft worker or the store worker refuses external messages.
pub(super) const MESSAGES_WAITING_MAX: usize = 40_960;
/// A larger message may not use the reserve of a full queue, whatever its type.
const CONTROL_PAYLOAD_BYTES_MAX: usize = 256;

/// The queues of all actors of a store, and its connections to the network and the scheduler.
pub(super) struct Router {
    pub(super) store_context: StoreContext,
    /// The current value of this online setting. `store_context` keeps the value with which the store was opened.
    pub(super) raw_boundaries: Mutex<RawBoundaries>,
    pub(super) workers: Vec<Inbox<WorkerMessage>>,
    /// The raft workers that wait for a thread.
    pub(super) raft_run_queue: Arc<RunQueue>,
    /// Whether a tick waits in the queue of each raft worker.
    pub(super) ticks_waiting: Vec<AtomicBool>,
    pub(super) log: Inbox<LogTask>,
    pub(super) appliers: Vec<Inbox<ApplyMessage>>,
    /// The apply workers that wait for a thread.
    pub(super) apply_run_queue: Arc<RunQueue>,
    pub(super) store: Inbox<StoreMessage>,
    pub(super) background: Inbox<BackgroundTask>,
    /// Whether a tick waits in the background worker's queue.
    pub(super) background_tick_waiting: AtomicBool,
    pub(super) snapshot_builds: Inbox<SnapshotBuildTask>,
    /// See [`super::Store::with_corruption_alarm`].
    pub(super) raises_alarm: AtomicBool,
    /// See [`super::StoreHandle::set_corruption_recorder`].
    pub(super) corruption_recorder: OnceLock<Alarm>,
    /// Nothing is ever sent here; it closes when the store stops.
    pub(super) stopping: Receiver<()>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) scheduler: Arc<dyn ReportSink>,
}

impl Router {
    /// Passes `error` to the store's corruption recorder, if it has one and the error is corruption.
    pub(super) fn record_corruption(&self, error: &crate::Error) {
        if let (crate::Error::Corrupted(corruption), Some(record)) =
            (error, self.corruption_recorder.get())
        {
            record(corruption);
        }
    }

    /// Creates empty queues. `outside` receives the messages for both other stores and the scheduler.
    pub(super) fn new<O: Transport + ReportSink + 'static>(
        store_context: &StoreContext,
        stopping: Receiver<()>,
        outside: Arc<O>,
    ) -> Router {
        let config = &store_context.config;
        let external_capacity = Capacity {
            messages: MESSAGES_WAITING_MAX,
            bytes: config.messages_waiting_size_max.as_usize(),
        };
        let (workers, raft_run_queue) = Inbox::pool(config.workers, external_capacity);
        let (appliers, apply_run_queue) = Inbox::pool(config.apply_workers, Capacity::INTERNAL);

        Router {
            raw_boundaries: Mutex::new(config.raw_boundaries),
            workers,
            raft_run_queue,
            ticks_waiting: (0..config.workers).map(|_| AtomicBool::new(false)).collect(),
            log: Inbox::new(Capacity::INTERNAL),
            appliers,
            apply_run_queue,
            store: Inbox::new(external_capacity),
            background: Inbox::new(Capacity::INTERNAL),
            background_tick_waiting: AtomicBool::new(false),
            snapshot_builds: Inbox::new(Capacity::INTERNAL),
            raises_alarm: AtomicBool::new(false),
            corruption_recorder: OnceLock::new(),
            stopping,
            transport: outside.clone(),
            scheduler: outside,
            store_context: store_context.clone(),
        }
    }

    /// Routes an actor's effects to other actors, the network and the scheduler.
    pub(super) fn dispatch(&self, effects: Effects) {
        if !effects.send.is_empty() {
            self.transport.send(effects.send);
        }

        // Announce the results before the log writer gets the tasks, because it may finish them at once.
        self.expect_persisted(&effects.log);
        push_all(&self.log, effects.log);

        for message in effects.store {
            self.send_to_store_worker(message);
        }
        push_all(&self.background, effects.background);
        push_all(&self.snapshot_builds, effects.snapshot_builds);

        if !effects.apply.is_empty() {
            self.apply_run_queue.wake_once(|| self.send_to_appliers(effects.apply));
        }
        if !effects.persisted.is_empty() {
            self.raft_run_queue.wake_once(|| self.send_persisted(effects.persisted));
        }
        if !effects.applied.is_empty() {
            self.raft_run_queue.wake_once(|| self.send_applied(effects.applied));
        }
        for message in effects.workers {
            let region_id = raft_worker::region_of(&message)
                .expect("a dispatched worker message is for a single region");
            self.workers[self.store_context.worker_of(region_id)].push([message]);
        }

        if !effects.reports.is_empty() {
            self.scheduler.report(effects.reports);
        }
        if !effects.split_requests.is_empty() {
            self.scheduler.request_splits(effects.split_requests);
        }
        if !effects.orphaned.is_empty() {
            self.scheduler.validate_peers(effects.orphaned);
        }
    }

    /// Makes each worker's inbox expect one `Persisted` result per log task.
    fn expect_persisted(&self, tasks: &[LogTask]) {
        let owner_of = |task: &LogTask| self.store_context.worker_of(task.region_id);
        for run in tasks.chunk_by(|one, next| owner_of(one) == owner_of(next)) {
            self.workers[owner_of(&run[0])].expect(run.len());
        }
    }

    /// Sends messages to the apply workers that own their regions.
    fn send_to_appliers(&self, messages: Vec<ApplyMessage>) {
        let batches = group_by_owner(messages, self.appliers.len(), |message| {
            self.store_context.apply_worker_of(apply::region_of(message))
        });

        for (applier, batch) in self.appliers.iter().zip(batches) {
            push_all(applier, batch);
        }
    }

    /// Sends the log writer's results to the raft workers that own their regions, one message per worker.
    fn send_persisted(&self, results: Vec<Persisted>) {
        let batches = group_by_owner(results, self.workers.len(), |result| {
            self.store_context.worker_of(result.region_id)
        });

        for (worker, batch) in self.workers.iter().zip(batches) {
            let count = batch.len();
            if count > 0 {
                worker.push_expected(WorkerMessage::Persisted(batch), count);
            }
        }
    }

    /// Sends an apply worker's results to the raft workers that own their regions, one message per worker.
    fn send_applied(&self, results: Vec<ApplyResult>) {
        let batches = group_by_owner(results, self.workers.len(), |result| {
            self.store_context.worker_of(result.region_id)
        });

        for (worker, batch) in self.workers.iter().zip(batches) {
            if batch.is_empty() {
                continue;
            }

            // Not urgent: clients already have their replies, and reads are delayed by at most one log write.
            let is_significant = batch.iter().any(ApplyResult::is_significant);
            let urgency =
                if is_significant { Urgency::Deferrable } else { Urgency::DeferredResult };
            worker.push_with_urgency(WorkerMessage::Applied(batch), urgency);
        }
    }

    /// Queues a message for the store worker. Messages from other stores are dropped if the queue is full.
    fn send_to_store_worker(&self, message: StoreMessage) {
        match message {
            StoreMessage::UnknownRegion(message) => {
                let bytes = queued_message_bytes(&message);
                let message = StoreMessage::UnknownRegion(message);
                if self.store.offer(message, bytes, Urgency::Urgent).is_err() {
                    self.count_dropped(1);
                }
            }
            StoreMessage::Unpark(_) => self.store.push([message]),
        }
    }

    /// Counts messages from other stores that were dropped because a queue was full.
    pub(super) fn count_dropped(&self, count: usize) {
        StoreCounters::add(&self.store_context.counters.messages_dropped, count as u64);
    }

    /// Sends the liveness heartbeats, and queues a tick for each actor that is due one and has taken the previous.
    pub(super) fn tick(&self) {
        let StoreContext { liveness, checks, clock, disk_health, disk_space, logger, .. } =
            &self.store_context;
        let now = clock.monotonic();
        let mut heartbeats = liveness.tick(now, disk_health, disk_space.snapshot_space());
        if !heartbeats.is_empty() {
            checks.tick(&liveness.reachable_stores(), now, logger);
            for heartbeat in &mut heartbeats {
                checks.attach_to(heartbeat);
            }
            self.transport.send(heartbeats);
        }

        let ticks = liveness.ticks();
        if ticks.is_multiple_of(background::TICK_INTERVAL)
            && !self.background_tick_waiting.swap(true, Ordering::Relaxed)
        {
            self.background.push([BackgroundTask::Tick]);
        }

        self.raft_run_queue.wake_once(|| {
            for (worker, waiting) in self.workers.iter().zip(&self.ticks_waiting) {
                if !waiting.swap(true, Ordering::Relaxed) {
                    worker.push([WorkerMessage::Tick]);
                }
            }
        });
    }

    /// Allows the next tick to be queued if the worker's batch contains the pending one.
    pub(super) fn clear_worker_tick(&self, index: usize, messages: &[WorkerMessage]) {
        if messages.iter().any(|message| matches!(message, WorkerMessage::Tick)) {
            self.ticks_waiting[index].store(false, Ordering::Relaxed);
        }
    }

    /// Allows the next background tick to be queued if `tasks` contains the pending one.
    pub(super) fn clear_background_tick(&self, tasks: &[BackgroundTask]) {
        if tasks.iter().any(|task| matches!(task, BackgroundTask::Tick)) {
            self.background_tick_waiting.store(false, Ordering::Relaxed);
        }
    }

    /// Refuses or abandons the requests still queued after the actors have stopped.
    pub(super) fn refuse_all(&self) {
        for message in self.workers.iter().flat_map(Inbox::drain) {
            if let WorkerMessage::Command(command) = message {
                raft_worker::refuse(command.kind, Refusal::Busy("the store is stopping"));
            }
        }
        for message in self.appliers.iter().flat_map(Inbox::drain) {
            apply::abandon(message);
        }

        // Queued snapshot builds hold views, and the engine cannot close while a view exists.
        drop(self.snapshot_builds.drain());
    }

    /// Closes all queues, which makes the threads exit.
    pub(super) fn close(&self) {
        for worker in &self.workers {
            worker.close();
        }
        for applier in &self.appliers {
            applier.close();
        }
        self.raft_run_queue.close();
        self.apply_run_queue.close();
        self.log.close();
        self.store.close();
        self.background.close();
        self.snapshot_builds.close();
    }
}

/// The approximate memory used by a queued message. The raft payload dominates.
pub(super) fn queued_message_bytes(message: &RaftMessage) -> usize {
    message.message.len()
        + message.start_key.len()
        + message.end_key.len()
        + size_of::<RaftMessage>()
}

/// Whether this is a vote, a heartbeat or a similar message. Dropping those along with data would cause elections.
pub(super) fn is_control_message(message: &WorkerMessage) -> bool {
    let WorkerMessage::Raft(message) = message else { return false };
    message.message.len() <= CONTROL_PAYLOAD_BYTES_MAX
        && TrafficClass::of(message) == TrafficClass::Control
}

/// Groups messages by owner, so that each owner is woken only once.
fn group_by_owner<T>(
    messages: Vec<T>,
    owner_count: usize,
    owner_of: impl Fn(&T) -> usize,
) -> Vec<Vec<T>> {
    if owner_count == 1 {
        return vec![messages];
    }

    let mut groups: Vec<Vec<T>> = (0..owner_count).map(|_| Vec::new()).collect();
    for message in messages {
        groups[owner_of(&message)].push(message);
    }
    groups
}

/// Queues the messages. An empty list neither locks the queue nor wakes its owner.
fn push_all<T>(inbox: &Inbox<T>, messages: Vec<T>) {
    if !messages.is_empty() {
        inbox.push(messages);
    }
}
