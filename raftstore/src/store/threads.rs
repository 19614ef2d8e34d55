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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

pub use super::handle::{StoreHandle, WeakStoreHandle};
use super::inbox::Inbox;
use super::queues::Queues;
use super::watchdog::Watchdog;
use super::{Store, worker};
use crate::background::Background;
use crate::effects::Effects;
use crate::outside::{SchedulerClient, Transport};
use crate::time::{fatal, spawn};
use crate::{apply, damage};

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
        damage::watch_thread(self.raises_alarm.load(Ordering::Relaxed));
        if let Err(error) = turn(&mut effects) {
            damage::fail(&error);
        }
        self.dispatch(effects);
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
