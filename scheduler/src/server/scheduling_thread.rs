//! The thread that runs ticks, reports and the other work that needs the cluster's mutex.
//!
//! On the network threads, one tick and a few reports that wait for it would block all of them, and with them
//! timestamps, lookups and raft messages. Here that work waits in the queue of one thread instead.

use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock, fatal};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinSet, spawn_blocking};

use crate::leader_state::LeaderState;

/// How often the thread shows that it is running.
const TURN_INTERVAL: Duration = Duration::from_secs(1);

/// When it last did, if it has been started.
static LAST_TURN_AT: Mutex<Option<MonotonicTime>> = Mutex::new(None);

/// Started when the process first leads.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("skerry-schedule")
        .enable_all()
        .build()
        .unwrap_or_else(|error| fatal(&format!("cannot start the scheduling thread: {error}")));

    runtime.spawn(async {
        loop {
            // Large responses are built on a blocking thread. This keeps one alive, in case no more can be started.
            let _ = spawn_blocking(|| *LAST_TURN_AT.lock() = Some(SystemClock.monotonic())).await;
            tokio::time::sleep(TURN_INTERVAL).await;
        }
    });
    runtime
});

/// Returns for how long the scheduling thread has been stuck in one piece of work, to within a second.
pub fn scheduling_stall() -> Duration {
    let last_turn_at = *LAST_TURN_AT.lock();
    last_turn_at.map_or(Duration::ZERO, |at| SystemClock.monotonic().saturating_sub(at))
}

/// Runs `work`, and the tasks that it spawns, on the scheduling thread. Dropping the future cancels `work`.
pub(super) async fn run<T: Send + 'static>(
    leader_state: &LeaderState,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    // Only the embedded library lacks a `MajorityClock`. Its few stores do not justify a thread.
    if leader_state.majority_clock.is_none() {
        return work.await;
    }

    // Unlike a `JoinHandle`, a set aborts its task when it is dropped.
    let mut task = JoinSet::new();
    task.spawn_on(work, RUNTIME.handle());
    let result = task.join_next().await.expect("the set has a task");
    // The runtime never shuts down, so the task can fail only by a panic.
    result.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}
