//! Runs and counts the tasks of a connection's streams. `server` spawns them here, and `filter` paces its reads by the
//! counts.
//!
//! `h2` reads for as long as there is input before it hands out a request, and a stream that was reset does not count
//! against its limit. Unchecked, a fast sender could queue requests without bound. Here a connection reads only a
//! few frames in each poll of its task, and none while many of its requests have yet to start.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::lazy;
use futures_util::task::AtomicWaker;

/// The most frames that a connection reads before it yields to other tasks.
const FRAMES_PER_POLL: usize = 128;
/// A connection stops reading while this many of its tasks have yet to start.
const UNSTARTED_MAX: usize = 64;

/// Spawns a task for each stream of one connection. Clones share the counts.
#[derive(Clone, Default)]
pub(crate) struct StreamExecutor(Arc<StreamCounts>);

#[derive(Default)]
struct StreamCounts {
    open: AtomicUsize,
    /// The tasks that the runtime has not polled yet.
    unstarted: AtomicUsize,
    /// The frames that were read in the current poll of the connection's task.
    frames_read: AtomicUsize,
    /// Wakes the connection's task when `unstarted` falls below [`UNSTARTED_MAX`].
    connection: AtomicWaker,
}

impl StreamExecutor {
    pub(crate) fn open_count(&self) -> usize {
        self.0.open.load(Relaxed)
    }

    /// Resets the count of frames read. Must be called before each poll of the connection.
    pub(crate) fn begin_poll(&self) {
        self.0.frames_read.store(0, Relaxed);
    }

    /// Returns the number of frames that the connection may read now, which is at least one.
    pub(super) fn poll_frames_allowed(&self, context: &Context<'_>) -> Poll<usize> {
        self.0.connection.register(context.waker());
        if self.0.unstarted.load(SeqCst) >= UNSTARTED_MAX {
            return Poll::Pending;
        }

        let allowed = FRAMES_PER_POLL.saturating_sub(self.0.frames_read.load(Relaxed));
        if allowed == 0 {
            // The task goes to the back of the runtime's queue.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(allowed)
    }

    pub(super) fn count_frames(&self, count: usize) {
        self.0.frames_read.fetch_add(count, Relaxed);
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        self.0.open.fetch_add(1, Relaxed);
        self.0.unstarted.fetch_add(1, SeqCst);
        let guard = OpenStream(self.0.clone());

        // An `async` block would hold `stream` twice, and double the memory of every idle watch.
        let task = lazy(move |_| {
            if guard.0.unstarted.fetch_sub(1, SeqCst) == UNSTARTED_MAX {
                guard.0.connection.wake();
            }
            stream.map(move |()| drop(guard))
        });
        tokio::spawn(task.flatten());
    }
}

/// Counts a stream as open until this guard is dropped.
struct OpenStream(Arc<StreamCounts>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}
