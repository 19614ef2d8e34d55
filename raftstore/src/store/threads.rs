//! Runs a store on threads: one per actor, a second one per raft worker, and one that generates ticks.
//!
//! Each thread waits for messages, runs its actor on a batch, and dispatches the effects to other actors, the network
//! and the scheduler. Nothing else in this crate starts a thread.
//!
//! Waking a thread costs more than a small round. So a raft worker's thread that has nothing else to do runs an
//! *inline turn*: it takes the turn of the idle log writer or apply worker to which it has just given work. An inline
//! turn may hang on the disk, so the worker has a second thread that takes its messages meanwhile.
//!
//! Stopping closes the queues, joins the threads and replies to all pending requests. Those not yet proposed are
//! refused; the outcome of the rest is unknown.
//!
//! **Invariants.**
//!
//! 1. An actor's error terminates the process. Errors below raft cannot be repaired in place, and a restart recovers
//!    everything that was acknowledged.
//! 2. Only the thread that has the `ActorGuard` of an actor's queue runs that actor and dispatches its effects.
//! 3. At most one thread of a raft worker is in an inline turn.
//!
//! Checked by `an_actor_that_fails_ends_the_process`,
//! `two_threads_of_one_actor_take_turns_and_an_inline_turn_leaves_no_message_behind` and
//! `a_raft_worker_goes_on_while_one_of_its_threads_hangs_in_an_inline_turn`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, Sender};
use skerry_base::time::{fatal, spawn};

pub use super::handle::{StoreHandle, WeakStoreHandle};
use super::inbox::{ActorGuard, Inbox};
use super::raft_worker::RaftWorker;
use super::router::Router;
use super::store_worker::StoreWorker;
use super::watchdog::Watchdog;
use super::{Store, log_writer};
use crate::apply::{self, ApplyWorker};
use crate::background::{BackgroundWorker, SnapshotBuilder};
use crate::corruption;
use crate::message::effects::Effects;
use crate::message::external::{ReportSink, Transport};
use crate::message::{ApplyMessage, LogTask, WorkerMessage};

/// Owns a store's threads, and is used to stop them.
pub struct RunningStore {
    actors: Arc<Actors>,
    stop_ticking: Sender<()>,
    threads: Vec<JoinHandle<()>>,
}

/// The actors that more than one thread may run. Their locks are never contended (invariant 2).
struct Actors {
    router: Arc<Router>,
    workers: Vec<Mutex<RaftWorker>>,
    /// For each raft worker, locked by its thread that is in an inline turn.
    inline_turns: Vec<Mutex<()>>,
    appliers: Vec<Mutex<ApplyWorker>>,
}

/// The turn of an idle actor, taken by a raft worker's thread.
enum InlineTurn<'a> {
    Log(ActorGuard<'a, LogTask>),
    Apply(usize, ActorGuard<'a, ApplyMessage>),
}

impl Store {
    /// Starts the threads.
    pub fn run(
        self,
        transport: Arc<dyn Transport>,
        scheduler: Arc<dyn ReportSink>,
    ) -> RunningStore {
        let Store { handle, stop_ticking, workers, appliers, store_worker, background, .. } = self;
        let router = Arc::into_inner(handle.router).expect("a store is used after it runs");
        let actors = Arc::new(Actors {
            router: Arc::new(Router { transport, scheduler, ..router }),
            inline_turns: workers.iter().map(|_| Mutex::default()).collect(),
            workers: workers.into_iter().map(Mutex::new).collect(),
            appliers: appliers.into_iter().map(Mutex::new).collect(),
        });
        let mut threads = vec![
            actors.spawn("log-writer", Actors::run_log_writer),
            actors.spawn("store-worker", |actors| actors.router.run_store_worker(store_worker)),
            actors.spawn("background", |actors| actors.router.run_background(background)),
            actors.spawn("snapshot-build", |actors| actors.router.run_builder()),
            actors.spawn("store-tick", |actors| actors.router.run_ticker()),
        ];
        for number in (0..actors.workers.len()).flat_map(|number| [number, number]) {
            threads.push(actors.spawn(&format!("raft-{number}"), move |it| it.run_worker(number)));
        }
        for number in 0..actors.appliers.len() {
            threads
                .push(actors.spawn(&format!("apply-{number}"), move |it| it.run_applier(number)));
        }
        RunningStore { actors, stop_ticking, threads }
    }
}

impl Actors {
    fn spawn(
        self: &Arc<Self>,
        name: &str,
        run: impl FnOnce(&Actors) + Send + 'static,
    ) -> JoinHandle<()> {
        let actors = self.clone();
        spawn(name, move || run(&actors))
    }

    fn run_log_writer(&self) {
        self.router.serve(&self.router.log, usize::MAX, |tasks| self.write_log(tasks));
    }

    fn run_applier(&self, number: usize) {
        let batch = self.router.environment.config.batch_messages_max;
        self.router.serve(&self.router.appliers[number], batch, |tasks| self.apply(number, tasks));
    }

    fn write_log(&self, tasks: Vec<LogTask>) -> Effects {
        self.router
            .run_turn(|effects| log_writer::handle_batch(&self.router.environment, tasks, effects))
    }

    fn apply(&self, number: usize, tasks: Vec<ApplyMessage>) -> Effects {
        self.router.run_turn(|effects| locked(&self.appliers[number]).handle_batch(tasks, effects))
    }

    fn run_worker(&self, number: usize) {
        let (router, inbox) = (&self.router, &self.router.workers[number]);
        let mut hold = None;
        while let Some(messages) = router.take_for_worker(number, &mut hold) {
            let effects = router.run_turn(|effects| {
                let mut worker = locked(&self.workers[number]);
                worker.handle_batch(messages, effects)?;
                inbox.set_wants_deferred_results(worker.awaits_results());
                Ok(())
            });
            // Take the other actor's hold before it gets its work, or its own thread would be woken.
            let away = self.inline_turns[number].try_lock().ok().filter(|_| !inbox.is_due());
            let inline_turn = away.and_then(|away| Some((self.find_inline_turn(&effects)?, away)));
            router.dispatch(effects);
            if let Some((inline_turn, _away)) = inline_turn {
                drop(hold);
                hold = self.run_inline(inline_turn, inbox);
            }
        }
    }

    /// Returns the turn of an idle actor for which `effects` has work. The log comes first: a commit waits for it.
    fn find_inline_turn(&self, effects: &Effects) -> Option<InlineTurn<'_>> {
        if !effects.log.is_empty() {
            return self.router.log.try_acquire().map(InlineTurn::Log);
        }
        let region_id = apply::region_of(effects.apply.first()?);
        let number = self.router.environment.apply_worker_of(region_id);
        self.router.appliers[number].try_acquire().map(|hold| InlineTurn::Apply(number, hold))
    }

    /// Runs one round of another actor. Returns the hold of the raft worker's `inbox`, unless its other thread has it.
    fn run_inline<'a>(
        &self,
        inline_turn: InlineTurn<'_>,
        inbox: &'a Inbox<WorkerMessage>,
    ) -> Option<ActorGuard<'a, WorkerMessage>> {
        let batch = self.router.environment.config.batch_messages_max;
        let effects = match &inline_turn {
            InlineTurn::Log(hold) => self.write_log(hold.take(usize::MAX)),
            InlineTurn::Apply(number, hold) => self.apply(*number, hold.take(batch)),
        };
        // Before the results arrive, so that they do not wake the other thread.
        let hold = inbox.try_acquire();
        self.router.dispatch(effects);
        hold
    }
}

impl Router {
    /// Runs an actor's rounds until its queue is closed.
    fn serve<T>(&self, inbox: &Inbox<T>, batch: usize, mut round: impl FnMut(Vec<T>) -> Effects) {
        let mut hold = None;
        while let Some(messages) = inbox.take(&mut hold, batch) {
            self.dispatch(round(messages));
        }
    }

    /// Runs one turn of an actor and returns its effects.
    fn run_turn(&self, turn: impl FnOnce(&mut Effects) -> crate::Result<()>) -> Effects {
        let mut effects = Effects::default();
        corruption::set_thread_raises_alarm(self.raises_alarm.load(Ordering::Relaxed));
        if let Err(error) = turn(&mut effects) {
            corruption::exit_on_error(&error);
        }
        effects
    }

    fn run_store_worker(&self, mut store_worker: StoreWorker) {
        self.serve(&self.store, usize::MAX, |messages| {
            self.run_turn(|effects| store_worker.handle_batch(messages, effects))
        });
    }

    /// Runs the only actor that may sleep during a round, to rate-limit building a snapshot. Stopping the store
    /// interrupts the sleep.
    fn run_builder(&self) {
        let builder = SnapshotBuilder::new(&self.environment);
        let mut pause = |wait| {
            let _ = self.stopping.recv_timeout(wait);
        };
        self.serve(&self.snapshot_builds, 1, |orders| {
            self.run_turn(|effects| {
                orders.into_iter().for_each(|order| builder.build(order, &mut pause, effects));
                Ok(())
            })
        });
    }

    fn run_background(&self, mut background: BackgroundWorker) {
        self.serve(&self.background, usize::MAX, |tasks| {
            self.clear_background_tick(&tasks);
            self.run_turn(|effects| background.handle_batch(tasks, effects))
        });
    }

    fn run_ticker(&self) {
        let config = &self.environment.config;
        let pause = Duration::from_millis(config.tick_ms);
        let mut watchdog = Watchdog::new(config.hang_ticks_max, config.workers);
        while self.stopping.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let waits = self.ticks_waiting.iter().map(|waits| waits.load(Ordering::Relaxed));
            if let Some(reason) = watchdog.tick(waits, &self.environment.disk_health) {
                fatal(reason);
            }
            self.tick();
        }
    }
}

impl RunningStore {
    pub fn handle(&self) -> StoreHandle {
        StoreHandle { router: self.actors.router.clone() }
    }

    /// Stops the threads and replies to all pending requests.
    pub fn stop(self) {
        let RunningStore { actors, stop_ticking, threads } = self;
        drop(stop_ticking);
        actors.router.close();
        threads.into_iter().for_each(|thread| thread.join().expect("a panic ends the process"));
        actors.workers.iter().for_each(|worker| locked(worker).stop());
        actors.appliers.iter().for_each(|applier| locked(applier).stop());
        actors.router.refuse_all();
    }
}

fn locked<T>(actor: &Mutex<T>) -> MutexGuard<'_, T> {
    actor.lock().expect("a panic ends the process")
}

#[cfg(test)]
mod tests;
