//! The thread that runs ticks, reports and the other work that needs the cluster's mutex.
//!
//! On the network threads, one tick and a few reports that wait for it would block all of them, and with them
//! timestamps, lookups and raft messages. Here that work waits in the queue of one thread instead.

use std::panic::resume_unwind;
use std::sync::LazyLock;

use skerry_base::time::fatal;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::leader_state::LeaderState;

/// Started when the process first leads.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("skerry-schedule")
        .enable_all()
        .build()
        .unwrap_or_else(|error| fatal(&format!("cannot start the scheduling thread: {error}")))
});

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
