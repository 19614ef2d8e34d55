//! The executor of a disaster seed, with its virtual time, random numbers and trace.
//!
//! The executor is thread-local, because a client's transport and an object store must be `Send`, and so cannot hold
//! its tasks, which are not. Time advances to the next timer only when no task is ready, so all work between two
//! sleeps is atomic.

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

/// The process of the main task and of requests in flight. It is never killed.
const ROOT_PROCESS: u64 = 0;

thread_local! {
    static RUNTIME: RefCell<Runtime> = RefCell::default();
}

#[derive(Default)]
struct Runtime {
    now: Moment,
    /// The last value that [`unique_number`] has returned.
    last_id: u64,
    tasks: BTreeMap<u64, Task>,
    /// The ids of the tasks to poll, in the order in which they were woken.
    ready: VecDeque<u64>,
    /// The wakers of sleeping tasks, by deadline and timer id.
    timers: BTreeMap<(Moment, u64), Waker>,
    /// The process of the task that is being polled.
    current_process: u64,
    rng: Option<Rng>,
    trace: Trace,
    /// Whether faults are injected into individual requests.
    has_faults: bool,
    /// Set when the main task ends or an invariant is violated.
    outcome: Option<Result<(), InvariantViolation>>,
}

struct Task {
    process: u64,
    /// The task's future. It is taken out while it is being polled.
    future: Option<LocalBoxFuture<'static, ()>>,
    waker: Waker,
}

struct TaskWaker {
    task_id: u64,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        RUNTIME.with_borrow_mut(|runtime| {
            if !runtime.ready.contains(&self.task_id) {
                runtime.ready.push_back(self.task_id);
            }
        });
    }
}

/// A group of tasks. Dropping it kills them.
pub(super) struct Process {
    id: u64,
}

impl Process {
    pub(super) fn start(main: LocalBoxFuture<'static, ()>) -> Process {
        let process = Process { id: unique_number() };
        process.spawn(main);
        process
    }

    pub(super) fn spawn(&self, future: LocalBoxFuture<'static, ()>) {
        spawn_in(self.id, future);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The destructors of the tasks use the runtime, so they must run after the borrow.
        let killed: Vec<_> = RUNTIME.with_borrow_mut(|runtime| {
            runtime.tasks.extract_if(.., |_, task| task.process == self.id).collect()
        });
        drop_crashed(killed);
    }
}

/// Drops the futures of a crashed process, and any tasks that their destructors spawn: a real crash cleans up nothing.
fn drop_crashed<T>(futures: T) {
    let first_new_id = RUNTIME.with_borrow(|runtime| runtime.last_id + 1);
    drop(futures);

    let spawned = RUNTIME.with_borrow_mut(|runtime| runtime.tasks.split_off(&first_new_id));
    if !spawned.is_empty() {
        drop_crashed(spawned);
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
    spawn_in(ROOT_PROCESS, Box::pin(delivery));
    async { receiver.await.expect("a delivery is dropped only at the end of the run") }
}

fn spawn_in(process: u64, future: LocalBoxFuture<'static, ()>) {
    let id = unique_number();
    let waker = Waker::from(Arc::new(TaskWaker { task_id: id }));
    let task = Task { process, future: Some(future), waker };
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
    RUNTIME.set(Runtime { rng, ..Runtime::default() });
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
    outcome.map_err(|violation| Failure { seed, at: now(), message: violation.to_string() })?;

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
            let ((deadline, _), waker) = runtime.timers.pop_first().expect("a store always ticks");
            runtime.now = deadline;
            waker
        });
        return waker.wake();
    };

    // The task may have finished or been killed since it was woken.
    let runnable = RUNTIME.with_borrow_mut(|runtime| {
        let task = runtime.tasks.get_mut(&id)?;
        runtime.current_process = task.process;
        runtime.trace.hash_event(runtime.now, 0, id);
        Some((task.future.take()?, task.waker.clone()))
    });
    let Some((mut future, waker)) = runnable else { return };

    // The future uses the runtime, so it is both polled and dropped outside the borrow.
    let is_pending = future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();
    let mut future = Some(future);
    RUNTIME.with_borrow_mut(|runtime| match runtime.tasks.get_mut(&id) {
        Some(task) if is_pending => task.future = future.take(),
        _ => {
            runtime.tasks.remove(&id);
        }
    });
}

/// Ends the run after the current poll. Only the first outcome counts.
fn finish(outcome: Result<(), InvariantViolation>) {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.outcome.get_or_insert(outcome);
    });
}

/// Checks an invariant. If it does not hold, this function still returns, and the run fails as soon as the calling
/// task yields.
pub(super) fn check(holds: bool, invariant: &'static str, evidence: impl FnOnce() -> String) {
    if let Err(violation) = ensure(holds, invariant, evidence) {
        finish(Err(violation));
    }
}

/// A timer in virtual time. Dropping it cancels it.
pub(super) struct Sleep {
    deadline: Moment,
    id: u64,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        RUNTIME.with_borrow_mut(|runtime| {
            if runtime.now >= self.deadline {
                return Poll::Ready(());
            }
            runtime.timers.insert((self.deadline, self.id), context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        RUNTIME.with_borrow_mut(|runtime| runtime.timers.remove(&(self.deadline, self.id)));
    }
}

pub(super) fn sleep(duration: Moment) -> Sleep {
    Sleep { deadline: now() + duration, id: unique_number() }
}

/// Runs `work`. Returns `None` if it takes longer than `duration`.
pub(super) async fn timeout<T>(duration: Moment, work: LocalBoxFuture<'_, T>) -> Option<T> {
    run_until(sleep(duration), work).await
}

/// Simulates a crash: drops `work` and returns `None` if it has not finished after `polls` polls. Unlike a crash at a
/// random time, this mostly hits a command while it is busy.
pub(super) async fn crash_after<T>(mut polls: u64, mut work: LocalBoxFuture<'_, T>) -> Option<T> {
    let output = poll_fn(|context| {
        if polls == 0 {
            return Poll::Ready(None);
        }
        polls -= 1;
        work.as_mut().poll(context).map(Some)
    })
    .await;

    drop_crashed(work);
    output
}

pub(super) fn now() -> Moment {
    RUNTIME.with_borrow(|runtime| runtime.now)
}

/// A clock that shows the virtual time of the run, without drift.
pub(super) struct VirtualClock;

impl Clock for VirtualClock {
    fn monotonic(&self) -> Duration {
        Duration::from_micros(now())
    }

    fn wall_ms(&self) -> u64 {
        true_ms(now())
    }
}

/// Returns a positive number that is unique within the run.
pub(super) fn unique_number() -> u64 {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.last_id += 1;
        runtime.last_id
    })
}

/// Returns a random number from `low` to `high`, inclusive.
pub(super) fn between(low: u64, high: u64) -> u64 {
    RUNTIME.with_borrow_mut(|runtime| {
        runtime.rng.as_mut().expect("a run has begun").between(low, high)
    })
}

/// Returns true with a probability of `chance` in 100.
pub(super) fn percent(chance: u64) -> bool {
    between(1, 100) <= chance
}

/// Returns a random element of `choices`, which must not be empty.
pub(super) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[between(0, choices.len() as u64 - 1) as usize].clone()
}

/// Turns the injection of faults into individual requests on or off.
pub(super) fn set_faults_enabled(has_faults: bool) {
    RUNTIME.with_borrow_mut(|runtime| runtime.has_faults = has_faults);
}

/// Returns true with a probability of `per_thousand` in 1,000 while faults are enabled, and false otherwise.
pub(super) fn should_inject_fault(per_thousand: u64) -> bool {
    RUNTIME.with_borrow(|runtime| runtime.has_faults) && between(1, 1_000) <= per_thousand
}

/// Counts an event, and adds it to the trace.
pub(super) fn count_event(component: &str, event: &'static str) {
    RUNTIME.with_borrow_mut(|runtime| runtime.trace.count(event));
    trace_event(component, format_args!("{event}"));
}

/// Adds a line to the trace without counting it.
pub(super) fn trace_event(component: &str, event: std::fmt::Arguments<'_>) {
    RUNTIME.with_borrow(|runtime| runtime.trace.log(runtime.now, component, || event.to_string()));
}
