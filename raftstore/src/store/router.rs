//! The queues of a store's actors, and the routing between them.
//!
//! An actor produces [`Effects`]; [`Router::dispatch`] routes each to another actor, the network or the scheduler.
//! Threads ([`super::threads`]) and the simulator ([`super::Store`]) use the same queues and wake-up rules
//! ([`super::inbox`]), so simulation can detect a lost wake-up.
//!
//! **Invariant.** Each queue is FIFO. A tick is dropped if the previous one is still queued. Missed ticks are never
//! replayed, because a burst of them would let followers vote while the leader's lease is still valid. Checked by
//! `messages_come_in_order_in_bounded_batches` and
//! `a_tick_that_waits_swallows_the_next_one_and_one_that_was_taken_does_not`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crossbeam_channel::Receiver;
use parking_lot::Mutex;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::RegionId;

use super::inbox::{ActorGuard, Capacity, Inbox, Urgency};
use super::raft_worker;
use crate::config::RawBoundaries;
use crate::message::effects::Effects;
use crate::message::external::{ReportSink, Transport};
use crate::message::{
    ApplyMessage, ApplyResult, BackgroundTask, LogTask, Persisted, SnapshotBuildTask, StoreMessage,
    WorkerMessage,
};
use crate::shared::store_context::{StoreContext, StoreCounters};
use crate::{apply, background};

/// The queue length at which a raft worker or the store worker refuses external messages.
pub(super) const MESSAGES_WAITING_MAX: usize = 40_960;

pub(super) struct Router {
    pub(super) environment: StoreContext,
    /// The current setting. `environment` has the one with which the store was opened.
    pub(super) raw_boundaries: Mutex<RawBoundaries>,
    pub(super) workers: Vec<Inbox<WorkerMessage>>,
    /// Whether a tick waits in the queue of each raft worker.
    pub(super) ticks_waiting: Vec<AtomicBool>,
    /// Ticks since the store was opened.
    pub(super) ticks: AtomicU64,
    pub(super) log: Inbox<LogTask>,
    pub(super) appliers: Vec<Inbox<ApplyMessage>>,
    pub(super) store: Inbox<StoreMessage>,
    pub(super) background: Inbox<BackgroundTask>,
    pub(super) background_tick_waiting: AtomicBool,
    pub(super) snapshot_builds: Inbox<SnapshotBuildTask>,
    /// See [`super::Store::with_corruption_alarm`].
    pub(super) raises_alarm: AtomicBool,
    /// Nothing is ever sent here; it closes when the store stops.
    pub(super) stopping: Receiver<()>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) scheduler: Arc<dyn ReportSink>,
}

impl Router {
    pub(super) fn new<O: Transport + ReportSink + 'static>(
        environment: &StoreContext,
        stopping: Receiver<()>,
        outside: Arc<O>,
    ) -> Router {
        let config = &environment.config;
        let from_outside = Capacity {
            messages: MESSAGES_WAITING_MAX,
            bytes: config.messages_waiting_size_max.as_usize(),
        };
        Router {
            raw_boundaries: Mutex::new(config.raw_boundaries),
            workers: (0..config.workers).map(|_| Inbox::new(from_outside)).collect(),
            ticks_waiting: (0..config.workers).map(|_| AtomicBool::new(false)).collect(),
            ticks: AtomicU64::new(0),
            log: Inbox::new(Capacity::INTERNAL),
            appliers: (0..config.apply_workers).map(|_| Inbox::new(Capacity::INTERNAL)).collect(),
            store: Inbox::new(from_outside),
            background: Inbox::new(Capacity::INTERNAL),
            background_tick_waiting: AtomicBool::new(false),
            snapshot_builds: Inbox::new(Capacity::INTERNAL),
            raises_alarm: AtomicBool::new(false),
            stopping,
            transport: outside.clone(),
            scheduler: outside,
            environment: environment.clone(),
        }
    }

    /// Routes an actor's effects to other actors, the network and the scheduler.
    pub(super) fn dispatch(&self, effects: Effects) {
        if !effects.send.is_empty() {
            self.transport.send(effects.send);
        }
        self.expect_persisted(&effects.log);
        push_all(&self.log, effects.log);
        for message in effects.store {
            self.send_to_store_worker(message);
        }
        push_all(&self.background, effects.background);
        push_all(&self.snapshot_builds, effects.snapshot_builds);
        let applier_of =
            |task: &ApplyMessage| self.environment.apply_worker_of(apply::region_of(task));
        for (applier, tasks) in
            self.appliers.iter().zip(group_by_owner(effects.apply, &self.appliers, applier_of))
        {
            push_all(applier, tasks);
        }
        self.send_to_owners(
            effects.persisted,
            |it: &Persisted| it.region_id,
            |owner, part| {
                let count = part.len();
                owner.push_expected(WorkerMessage::Persisted(part), count);
            },
        );
        self.send_to_owners(
            effects.applied,
            |it: &ApplyResult| it.region_id,
            |owner, part| {
                // Not urgent: clients already have their replies, and reads are delayed by at most one log write.
                let is_news = part.iter().any(ApplyResult::is_significant);
                let urgency = if is_news { Urgency::Deferrable } else { Urgency::DeferredResult };
                owner.push_with_urgency(WorkerMessage::Applied(part), urgency);
            },
        );
        for message in effects.workers {
            let region_id = raft_worker::region_of(&message).expect("for one region");
            self.workers[self.environment.worker_of(region_id)].push([message]);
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

    /// Tells each worker's inbox to expect one `Persisted` result per log task.
    fn expect_persisted(&self, tasks: &[LogTask]) {
        for (number, worker) in self.workers.iter().enumerate() {
            let is_of_worker =
                |task: &&LogTask| self.environment.worker_of(task.region_id) == number;
            let count = tasks.iter().filter(is_of_worker).count();
            if count > 0 {
                worker.expect(count);
            }
        }
    }

    /// Sends results to the workers that own their regions, one message per worker.
    fn send_to_owners<T>(
        &self,
        results: Vec<T>,
        region_of: impl Fn(&T) -> RegionId,
        push: impl Fn(&Inbox<WorkerMessage>, Vec<T>),
    ) {
        let owner_of = |result: &T| self.environment.worker_of(region_of(result));
        for (worker, part) in
            self.workers.iter().zip(group_by_owner(results, &self.workers, owner_of))
        {
            if !part.is_empty() {
                push(worker, part);
            }
        }
    }

    /// Queues a message for the store worker. Messages from other stores are dropped if the queue is full.
    fn send_to_store_worker(&self, message: StoreMessage) {
        match message {
            StoreMessage::UnknownRegion(message) => {
                let bytes = queued_message_bytes(&message);
                let refused = self
                    .store
                    .offer(StoreMessage::UnknownRegion(message), bytes, Urgency::Urgent)
                    .is_err();
                self.count_dropped(usize::from(refused));
            }
            StoreMessage::Unpark(_) => self.store.push([message]),
        }
    }

    /// Counts messages from other stores that were dropped because a queue was full.
    pub(super) fn count_dropped(&self, count: usize) {
        StoreCounters::add(&self.environment.counters.messages_dropped, count as u64);
    }

    /// Queues a tick for each actor that is due one, unless its previous tick is still queued.
    pub(super) fn tick(&self) {
        let passed = 1 + self.ticks.fetch_add(1, Ordering::Relaxed);
        if passed.is_multiple_of(background::TICK_INTERVAL)
            && !self.background_tick_waiting.swap(true, Ordering::Relaxed)
        {
            self.background.push([BackgroundTask::Tick]);
        }
        for (worker, waiting) in self.workers.iter().zip(&self.ticks_waiting) {
            if !waiting.swap(true, Ordering::Relaxed) {
                worker.push([WorkerMessage::Tick]);
            }
        }
    }

    /// Waits for a raft worker's next batch. Returns `None` once the queues are closed.
    pub(super) fn take_for_worker<'a>(
        &'a self,
        number: usize,
        hold: &mut Option<ActorGuard<'a, WorkerMessage>>,
    ) -> Option<Vec<WorkerMessage>> {
        let messages =
            self.workers[number].take(hold, self.environment.config.batch_messages_max)?;
        self.clear_worker_tick(number, &messages);
        Some(messages)
    }

    /// Allows the next tick to be queued if the worker's batch contains the pending one.
    pub(super) fn clear_worker_tick(&self, number: usize, messages: &[WorkerMessage]) {
        if messages.iter().any(|message| matches!(message, WorkerMessage::Tick)) {
            self.ticks_waiting[number].store(false, Ordering::Relaxed);
        }
    }

    /// Like [`Router::clear_worker_tick`], for the background actor.
    pub(super) fn clear_background_tick(&self, tasks: &[BackgroundTask]) {
        if tasks.iter().any(|task| matches!(task, BackgroundTask::Tick)) {
            self.background_tick_waiting.store(false, Ordering::Relaxed);
        }
    }

    /// Refuses or abandons the requests still queued after the actors have stopped.
    pub(super) fn refuse_all(&self) {
        self.workers.iter().flat_map(Inbox::drain).for_each(raft_worker::refuse_command);
        self.appliers.iter().flat_map(Inbox::drain).for_each(apply::abandon);
        // The engine cannot close while their views exist.
        drop(self.snapshot_builds.drain());
    }

    /// Closes all queues, which makes the threads exit.
    pub(super) fn close(&self) {
        self.workers.iter().for_each(Inbox::close);
        self.appliers.iter().for_each(Inbox::close);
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

/// Groups messages by owner, so that each owner is woken only once. Returns no groups if there are no messages.
fn group_by_owner<T, O>(
    messages: Vec<T>,
    owners: &[O],
    owner_of: impl Fn(&T) -> usize,
) -> Vec<Vec<T>> {
    if messages.is_empty() {
        return Vec::new();
    }
    let mut parts: Vec<Vec<T>> = owners.iter().map(|_| Vec::new()).collect();
    for message in messages {
        parts[owner_of(&message)].push(message);
    }
    parts
}

fn push_all<T>(inbox: &Inbox<T>, messages: Vec<T>) {
    if !messages.is_empty() {
        inbox.push(messages);
    }
}
