//! Shares the runtime's threads between [resource groups](skerry_base::budget::ResourceGroup).
//!
//! Tokio polls tasks in the order of their wake-ups, so a group with a thousand busy calls would get a thousand polls
//! for each poll of another group. Here a group that has used a time slice gives up one of its threads until all other
//! ready tasks have run. Once the group has no thread left, its tasks wait outside the runtime's queues. If no other
//! task is ready, yielding takes no time, so a single group can use the whole machine.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::ready;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How much CPU time a group may use before it yields a thread.
const SLICE_NS: u64 = 500_000;

/// Tracks and limits one resource group's use of the runtime's threads.
pub struct TimeSlices {
    /// The time that the group has used in its current slice.
    used_ns: AtomicU64,
    /// Has a permit for each worker thread. A permit is held while the group yields a thread to other groups.
    threads: Semaphore,
}

impl TimeSlices {
    pub(super) fn new() -> TimeSlices {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        assert!(threads > 0, "a group without threads could never run");
        TimeSlices { used_ns: AtomicU64::new(0), threads: Semaphore::new(threads) }
    }

    /// Runs `work` in the group's slices. Its task must poll this whenever it is woken, so calls must not be nested.
    #[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
    pub async fn run<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let mut waiting = None;
        poll_fn(|context| {
            // A wait that has begun must finish, because it may hold a permit.
            let must_wait =
                waiting.is_some() || self.is_exhausted() || self.threads.available_permits() == 0;
            if must_wait {
                let wait = waiting.get_or_insert_with(|| Box::pin(self.wait()));
                ready!(wait.as_mut().poll(context));
                waiting = None;
            }

            let started_at = Instant::now();
            let poll = work.as_mut().poll(context);
            self.used_ns.fetch_add(started_at.elapsed().as_nanos() as u64, Relaxed);
            poll
        })
        .await
    }

    fn is_exhausted(&self) -> bool {
        self.used_ns.load(Relaxed) >= SLICE_NS
    }

    /// Waits until the group has a thread. If its slice is used up, starts a new one and lets other tasks run first.
    async fn wait(&self) {
        let _thread = self.threads.acquire().await;
        if self.is_exhausted() {
            self.used_ns.store(0, Relaxed);
            tokio::task::yield_now().await;
        }
    }
}
