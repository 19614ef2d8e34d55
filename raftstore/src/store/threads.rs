//! Runs a store on threads: one per actor, and one that generates ticks.
//!
//! Each thread waits for messages, runs its actor on a batch, and dispatches the effects to other actors, the network
//! and the scheduler. Nothing else in this crate starts a thread.
//!
//! Stopping closes the queues, joins the threads and replies to all pending requests. Those not yet proposed are
//! refused; the outcome of the rest is unknown.
//!
//! **Invariant.** An actor's error terminates the process. Errors below raft cannot be repaired in place, and a restart
//! recovers everything that was acknowledged.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId, Term};

use super::inbox::{Inbox, Urgency};
use super::queues::{Queues, bytes_waiting};
use super::watchdog::Watchdog;
use super::{Offer, Store, offered, worker};
use crate::apply;
use crate::background::Background;
use crate::behind::LagTracker;
use crate::effects::Effects;
use crate::environment::{Counters, Environment};
use crate::extent::{Estimate, Extent};
use crate::message::{BackgroundTask, Command, CommandKind, WorkerMessage};
use crate::outside::{ReadGuard, SchedulerClient, Transport};
use crate::registry::LocalReader;
use crate::reply::Refusal;
use crate::snapshot::{self};
use crate::stored::StoredReplicas;
use crate::time::{fatal, spawn};

/// The interface to a running store. Cheap to clone.
#[derive(Clone)]
pub struct StoreHandle {
    pub(super) queues: Arc<Queues>,
}

/// A handle that does not keep the store alive, for components that the store itself owns.
#[derive(Clone)]
pub struct WeakStoreHandle {
    queues: Weak<Queues>,
}

impl WeakStoreHandle {
    /// The store, if it still runs.
    pub fn upgrade(&self) -> Option<StoreHandle> {
        self.queues.upgrade().map(|queues| StoreHandle { queues })
    }
}

/// Owns a store's threads, and is used to stop them.
pub struct RunningStore {
    handle: StoreHandle,
    stop_ticking: Sender<()>,
    threads: Vec<JoinHandle<Option<Stopped>>>,
}

/// What a thread hands back when it ends.
enum Stopped {
    Worker(Box<worker::RaftWorker>),
    Applier(Box<apply::ApplyWorker>),
}

impl Store {
    /// Starts the threads.
    pub fn run(
        self,
        transport: Arc<dyn Transport>,
        scheduler: Arc<dyn SchedulerClient>,
    ) -> RunningStore {
        let Store {
            handle, stop_ticking, workers, log_writer, appliers, actor, background, ..
        } = self;
        let queues = Arc::into_inner(handle.queues).expect("a store is used after it runs");
        let queues = Arc::new(Queues { transport, scheduler, ..queues });
        let ticks = queues.stopping.clone();
        let mut threads = Vec::new();
        for (number, worker) in workers.into_iter().enumerate() {
            threads.push(run_worker(number, worker, queues.clone()));
        }
        for (number, applier) in appliers.into_iter().enumerate() {
            threads.push(run_applier(number, applier, queues.clone()));
        }
        threads.push(run_actor("log-writer", queues.clone(), |queues| &queues.log, {
            let mut writer = log_writer;
            move |tasks, effects| writer.round(tasks, effects)
        }));
        threads.push(run_actor("store-actor", queues.clone(), |queues| &queues.store, {
            let mut actor = actor;
            move |messages, effects| actor.round(messages, effects)
        }));
        threads.push(run_background(background, queues.clone(), ticks.clone()));
        let clock = queues.clone();
        threads.push(spawn("store-tick", move || {
            let config = &clock.environment.config;
            let pause = Duration::from_millis(config.tick_ms);
            let mut watchdog = Watchdog::new(config.hang_ticks_max, config.workers);
            while ticks.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let waits = clock.ticks_waiting.iter().map(|waits| waits.load(Ordering::Relaxed));
                if let Some(reason) = watchdog.tick(waits, &clock.environment.disk) {
                    fatal(reason);
                }
                clock.tick();
            }
            None
        }));
        RunningStore { handle: StoreHandle { queues }, stop_ticking, threads }
    }
}

fn run_worker(
    number: usize,
    mut worker: worker::RaftWorker,
    queues: Arc<Queues>,
) -> JoinHandle<Option<Stopped>> {
    spawn(&format!("raft-{number}"), move || {
        while let Some(messages) = queues.take_for_worker(number) {
            queues.perform(|effects| worker.round(messages, effects));
        }
        Some(Stopped::Worker(Box::new(worker)))
    })
}

fn run_applier(
    number: usize,
    mut applier: apply::ApplyWorker,
    queues: Arc<Queues>,
) -> JoinHandle<Option<Stopped>> {
    spawn(&format!("apply-{number}"), move || {
        let batch = queues.environment.config.batch_messages_max;
        while let Some(messages) = queues.appliers[number].take(batch) {
            queues.perform(|effects| applier.round(messages, effects));
        }
        Some(Stopped::Applier(Box::new(applier)))
    })
}

/// Starts the only actor that may sleep during a round, to rate-limit building a snapshot. Stopping the store
/// interrupts the sleep.
fn run_background(
    mut background: Background,
    queues: Arc<Queues>,
    stopping: Receiver<()>,
) -> JoinHandle<Option<Stopped>> {
    spawn("background", move || {
        let mut pause = |wait| {
            let _ = stopping.recv_timeout(wait);
        };
        while let Some(tasks) = queues.take_for_background() {
            queues.perform(|effects| background.round(tasks, &mut pause, effects));
        }
        None
    })
}

fn run_actor<T: Send + 'static>(
    name: &str,
    queues: Arc<Queues>,
    inbox: impl Fn(&Queues) -> &Inbox<T> + Send + 'static,
    mut round: impl FnMut(Vec<T>, &mut Effects) -> crate::Result<()> + Send + 'static,
) -> JoinHandle<Option<Stopped>> {
    spawn(name, move || {
        while let Some(messages) = inbox(&queues).take(usize::MAX) {
            queues.perform(|effects| round(messages, effects));
        }
        None
    })
}

impl Queues {
    /// Runs one turn of an actor and dispatches its effects.
    fn perform(&self, turn: impl FnOnce(&mut Effects) -> crate::Result<()>) {
        let mut effects = Effects::default();
        if let Err(error) = turn(&mut effects) {
            fatal(&error.to_string());
        }
        self.dispatch(effects);
    }
}

impl StoreHandle {
    pub fn downgrade(&self) -> WeakStoreHandle {
        WeakStoreHandle { queues: Arc::downgrade(&self.queues) }
    }

    /// Submits a command from a client or the scheduler, or refuses it if the queue is full. Its bytes count against
    /// its permit, not the queue.
    pub fn command(&self, command: Command) {
        let owner = self.queues.environment.worker_of(command.context.region_id);
        // Only one log write runs at a time, so proposals that arrive during one can wait and share the next.
        let urgency = match command.kind {
            CommandKind::Write { .. } => Urgency::Deferrable,
            CommandKind::Read { .. } | CommandKind::Admin { .. } => Urgency::Urgent,
        };
        let message = WorkerMessage::Command(Box::new(command));
        let offered = self.queues.workers[owner].offer(message, 0, urgency);
        if let Err(WorkerMessage::Command(command)) = offered {
            worker::refuse(command.kind, Refusal::Busy("too many commands wait"));
        }
    }

    /// Delivers messages from another store, waking each worker once. Messages that don't fit in the queue are dropped
    /// and counted; raft retransmits them.
    pub fn receive(&self, messages: impl IntoIterator<Item = RaftMessage>) {
        let Queues { environment, workers, .. } = &*self.queues;
        let mut parts: Vec<Vec<_>> = workers.iter().map(|_| Vec::new()).collect();
        for message in messages {
            if let Some(alive) = worker::alive(&message) {
                parts.iter_mut().for_each(|part| part.push((alive(), size_of::<WorkerMessage>())));
                continue;
            }
            let owner = environment.worker_of(RegionId::new(message.region_id));
            let bytes = bytes_waiting(&message);
            parts[owner].push((WorkerMessage::Raft(Box::new(message)), bytes));
        }
        for (worker, part) in workers.iter().zip(parts).filter(|(_, part)| !part.is_empty()) {
            self.queues.count_dropped(worker.offer_all(part));
        }
    }

    /// Reports that a message to a peer could not be sent.
    pub fn unreachable(&self, region_id: RegionId, to_peer: PeerId) {
        let owner = self.queues.environment.worker_of(region_id);
        let message = WorkerMessage::Unreachable { region_id, to_peer };
        let _ = self.queues.workers[owner].offer(message, 0, Urgency::Urgent);
    }

    /// Reports whether a snapshot reached its destination.
    pub fn snapshot_sent(&self, region_id: RegionId, to_peer: PeerId, arrived: bool) {
        let owner = self.queues.environment.worker_of(region_id);
        let message = WorkerMessage::SnapshotSent { region_id, to_peer, arrived };
        self.queues.workers[owner].push([message]);
    }

    /// Returns a reader that serves reads on the caller's thread.
    pub fn reader(&self) -> LocalReader {
        let Environment { registry, engine, clock, .. } = &self.queues.environment;
        LocalReader::new(registry.clone(), engine.clone(), clock.clone())
    }

    /// The replicas' state as stored in the engines.
    pub fn stored(&self) -> Arc<dyn StoredReplicas> {
        Arc::new(self.queues.environment.clone())
    }

    /// Sets the guard with which leaders here prepare transactional follower reads. Only the first call has effect.
    pub fn guard_reads(&self, guard: Arc<dyn ReadGuard>) {
        let _ = self.queues.environment.read_guard.set(guard);
    }

    /// Starts a search for the region's middle key, to split it there.
    pub fn halve(&self, region: Arc<metapb::Region>) {
        let size = Estimate::default();
        self.queues.background.push([BackgroundTask::CheckSplit { region, halve: true, size }]);
    }

    /// Makes every leader on this store report to the scheduler now, including sleeping ones if `sleepers`.
    pub fn report(&self, sleepers: bool) {
        let report = || WorkerMessage::Report { sleepers };
        self.queues.workers.iter().for_each(|worker| worker.push([report()]));
    }

    pub fn snapshots(&self) -> Arc<snapshot::Manager> {
        self.queues.environment.snapshots.clone()
    }

    /// Decides whether to receive the files of a snapshot that another store offers.
    pub fn judge_snapshot(&self, offered: &RaftMessage) -> crate::Result<Offer> {
        offered::judge(&self.queues.environment, offered)
    }

    /// The rate limits for building, sending and receiving snapshots.
    pub fn snapshot_rates(&self) -> Arc<snapshot::RateLimits> {
        self.queues.environment.snapshot_rates.clone()
    }

    /// Sleeps on the caller's thread, for [`StoreHandle::snapshot_rates`]. Returns false if the store stops first.
    pub fn pause(&self, time: Duration) -> bool {
        time.is_zero() || self.queues.stopping.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Returns the amount read from followers since the last call.
    pub fn take_follower_reads(&self) -> Extent {
        self.queues.environment.follower_reads.take()
    }

    /// Remote replicas that lag far behind leaders on this store.
    pub fn behind(&self) -> Arc<LagTracker> {
        self.queues.environment.behind.clone()
    }

    /// How long the disk has had pending work without completing any.
    pub fn disk_silence(&self) -> Duration {
        let Environment { disk, config, .. } = &self.queues.environment;
        Duration::from_millis(disk.silent_ticks() * config.tick_ms)
    }

    /// The average latency of recent log syncs.
    pub fn sync_time(&self) -> Duration {
        self.queues.environment.disk.sync_time()
    }

    pub fn counters(&self) -> Arc<Counters> {
        self.queues.environment.counters.clone()
    }

    /// Returns the local replica and its term, if it leads the region.
    pub fn led(&self, region_id: RegionId) -> Option<(metapb::Peer, Term)> {
        let delegate = self.queues.environment.registry.get(region_id)?;
        Some((delegate.peer, Term::new(delegate.term)))
    }

    /// The regions with a replica on this store.
    pub fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let meta = self.queues.environment.meta.lock().expect("no holder panics");
        meta.regions().cloned().collect()
    }
}

impl RunningStore {
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Stops the threads and replies to all pending requests.
    pub fn stop(self) {
        let RunningStore { handle, stop_ticking, threads } = self;
        drop(stop_ticking);
        let queues = handle.queues;
        queues.close();
        for thread in threads {
            match thread.join().expect("a panic ends the process") {
                Some(Stopped::Worker(mut worker)) => worker.stop(),
                Some(Stopped::Applier(mut applier)) => applier.stop(),
                None => {}
            }
        }
        queues.refuse_all();
    }
}

#[cfg(test)]
mod tests;
