//! The executor of a disaster seed, with its virtual time, random numbers and trace.
//!
//! It belongs to the thread, because a client's transport and an object store must be `Send`, and tasks are not. Time
//! advances to the next timer only when no task is ready, so all work between two sleeps is atomic.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use skerry_base::random::Rng;
use skerry_base::runtime::run_until;
use skerry_base::time::Clock;

use crate::clocks::true_ms;
use crate::invariants::{InvariantViolation, ensure};
use crate::trace::{Moment, Trace};
use crate::{Failure, Settings, Summary};

thread_local! {
    static RUNTIME: RefCell<Runtime> = RefCell::default();
}

#[derive(Default)]
struct Runtime {
    now: Moment,
    last_id: u64,
    tasks: BTreeMap<u64, Task>,
    ready: VecDeque<u64>,
    /// By deadline and id.
    timers: BTreeMap<(Moment, u64), Waker>,
    current_process: u64,
    rng: Option<Rng>,
    trace: Trace,
    has_faults: bool,
    outcome: Option<Result<(), InvariantViolation>>,
}

struct Task {
    process: u64,
    /// `None` while it is polled.
    future: Option<LocalBoxFuture<'static, ()>>,
    waker: Waker,
}

struct TaskWaker(u64);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        RUNTIME.with_borrow_mut(|runtime| {
            if !runtime.ready.contains(&self.0) {
                runtime.ready.push_back(self.0);
            }
        });
    }
}

/// A group of tasks. Dropping it kills them.
pub(super) struct Process(u64);

impl Process {
    pub(super) fn start(main: LocalBoxFuture<'static, ()>) -> Process {
        let process = Process(unique_number());
        process.spawn(main);
        process
    }

    pub(super) fn spawn(&self, future: LocalBoxFuture<'static, ()>) {
        spawn_in(self.0, future);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The destructors of the tasks use the runtime, so they must run after the borrow.
        let killed: Vec<_> = RUNTIME.with_borrow_mut(|runtime| {
            runtime.tasks.extract_if(.., |_, task| task.process == self.0).collect()
        });
        drop(killed);
    }
}

/// Adds a task to the caller's process.
pub(super) fn spawn(future: LocalBoxFuture<'static, ()>) {
    spawn_in(RUNTIME.with_borrow(|runtime| runtime.current_process), future);
}

/// Runs `action` after `delay` even if the caller has died by then, like a request on the network.
pub(super) fn deliver<T: 'static>(
    delay: Moment,
    action: Box<dyn FnOnce() -> T>,
) -> impl Future<Output = T> + use<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let delivery = async move {
        sleep(delay).await;
        let _ = sender.send(action());
    };
    spawn_in(0, Box::pin(delivery));
    async { receiver.await.expect("a delivery is dropped only at the end of the run") }
}

fn spawn_in(process: u64, future: LocalBoxFuture<'static, ()>) {
    let id = unique_number();
    let task = Task { process, future: Some(future), waker: Arc::new(TaskWaker(id)).into() };
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.tasks.insert(id, task);
        runtime.ready.push_back(id);
    });
}

/// Drops all tasks at the end of a run, also after a panic.
struct CleanupGuard;

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        while let Some(task) = RUNTIME.with_borrow_mut(|runtime| runtime.tasks.pop_first()) {
            drop(task);
        }
    }
}

/// Runs until `main` ends, or an invariant is violated.
pub(super) fn run(
    settings: &Settings,
    main: LocalBoxFuture<'static, ()>,
) -> Result<Summary, Failure> {
    let seed = settings.seed;
    let rng = Some(Rng::for_purpose(seed, "disaster"));
    RUNTIME.set(Runtime { rng, trace: Trace::new(settings.prints_trace), ..Runtime::default() });
    let _cleanup = CleanupGuard;
    spawn(Box::pin(async {
        main.await;
        finish(Ok(()));
    }));

    let mut steps = 0;
    let outcome = loop {
        step();
        steps += 1;
        if let Some(outcome) = RUNTIME.with_borrow_mut(|runtime| runtime.outcome.take()) {
            break outcome;
        }
    };
    outcome.map_err(|broken| Failure { seed, at: now(), message: broken.to_string() })?;

    let trace = RUNTIME.with_borrow_mut(|runtime| std::mem::take(&mut runtime.trace));
    let faults = trace.counts().iter().filter(|(name, _)| name.starts_with("fault"));
    Ok(Summary {
        seed,
        simulated_time: now(),
        steps,
        trace_hash: trace.hash(),
        faults: faults.map(|(_, count)| count).sum(),
        counts: trace.counts().clone(),
        linearizability: Default::default(),
        isolation: Default::default(),
    })
}

/// Polls the next task that is ready, or else fires the next timer.
fn step() {
    let Some(id) = RUNTIME.with_borrow_mut(|runtime| runtime.ready.pop_front()) else {
        let waker = RUNTIME.with_borrow_mut(|runtime| {
            let ((due, _), waker) = runtime.timers.pop_first().expect("a store always ticks");
            runtime.now = due;
            waker
        });
        return waker.wake();
    };

    let taken = RUNTIME.with_borrow_mut(|runtime| {
        let task = runtime.tasks.get_mut(&id)?;
        runtime.current_process = task.process;
        runtime.trace.hash_event(runtime.now, 0, id);
        Some((task.future.take()?, task.waker.clone()))
    });
    let Some((mut future, waker)) = taken else { return };

    let is_pending = future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();
    let mut future = Some(future);
    RUNTIME.with_borrow_mut(|runtime| match runtime.tasks.get_mut(&id) {
        Some(task) if is_pending => task.future = future.take(),
        _ => drop(runtime.tasks.remove(&id)),
    });
}

fn finish(outcome: Result<(), InvariantViolation>) {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.outcome.get_or_insert(outcome);
    });
}

/// Unless the condition holds, the run fails as soon as the caller waits.
pub(super) fn check(holds: bool, invariant: &'static str, evidence: impl FnOnce() -> String) {
    if let Err(broken) = ensure(holds, invariant, evidence) {
        finish(Err(broken));
    }
}

pub(super) struct Sleep {
    due: Moment,
    id: u64,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        RUNTIME.with_borrow_mut(|runtime| {
            if runtime.now >= self.due {
                return Poll::Ready(());
            }
            runtime.timers.insert((self.due, self.id), context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        RUNTIME.with_borrow_mut(|runtime| runtime.timers.remove(&(self.due, self.id)));
    }
}

pub(super) fn sleep(time: Moment) -> Sleep {
    Sleep { due: now() + time, id: unique_number() }
}

pub(super) async fn timeout<T>(time: Moment, work: LocalBoxFuture<'_, T>) -> Option<T> {
    run_until(sleep(time), work).await
}

/// Drops `work` after so many polls. Unlike a random time, that mostly hits a command while it is busy.
pub(super) async fn crash_after<T>(mut polls: u64, mut work: LocalBoxFuture<'_, T>) -> Option<T> {
    poll_fn(|context| {
        if polls == 0 {
            return Poll::Ready(None);
        }
        polls -= 1;
        work.as_mut().poll(context).map(Some)
    })
    .await
}

pub(super) fn now() -> Moment {
    RUNTIME.with_borrow(|runtime| runtime.now)
}

pub(super) struct VirtualClock;

impl Clock for VirtualClock {
    fn monotonic(&self) -> Duration {
        Duration::from_micros(now())
    }

    fn wall_ms(&self) -> u64 {
        true_ms(now())
    }
}

pub(super) fn unique_number() -> u64 {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.last_id += 1;
        runtime.last_id
    })
}

/// Includes both ends.
pub(super) fn between(low: u64, high: u64) -> u64 {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.rng.as_mut().expect("a run has begun").between(low, high)
    })
}

pub(super) fn percent(chance: u64) -> bool {
    between(1, 100) <= chance
}

pub(super) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[between(0, choices.len() as u64 - 1) as usize].clone()
}

/// Turns the faults of single requests on or off.
pub(super) fn set_faults_enabled(has_faults: bool) {
    RUNTIME.with_borrow_mut(|runtime| runtime.has_faults = has_faults);
}

/// Draws whether a request meets a fault.
pub(super) fn should_inject_fault(per_thousand: u64) -> bool {
    RUNTIME.with_borrow(|runtime| runtime.has_faults) && between(1, 1_000) <= per_thousand
}

/// Counts an event, and adds it to the trace.
pub(super) fn count_event(component: &str, event: &'static str) {
    RUNTIME.with_borrow_mut(|runtime| runtime.trace.count(event));
    trace_event(component, format_args!("{event}"));
}

pub(super) fn trace_event(component: &str, event: std::fmt::Arguments<'_>) {
    RUNTIME.with_borrow(|runtime| runtime.trace.log(runtime.now, component, || event.to_string()));
}
