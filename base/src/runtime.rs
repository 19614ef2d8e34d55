//! The clock, timers and background tasks of async code that runs both in production and in the simulator.
//!
//! Production uses `skerry_net::TokioRuntime`. The simulator and unit tests implement [`Runtime`] on virtual time.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use crate::time::MonotonicTime;

/// The same type as the `BoxFuture` of the `futures` crates.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The services that async code needs from its executor.
pub trait Runtime: Send + Sync {
    /// Reads a monotonic clock, whose origin is arbitrary.
    fn now(&self) -> MonotonicTime;

    /// Returns a future that completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Runs `task` in the background, until it completes or the runtime stops.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

/// Returns the output of `future`, or `None` if it takes longer than `duration`.
///
/// No timer is set for a future that is ready at once.
pub fn timeout<F: Future>(
    runtime: &dyn Runtime,
    duration: Duration,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    run_until(async move { runtime.sleep(duration).await }, future)
}

/// Like [`timeout`], with a deadline on the clock of [`Runtime::now`].
pub fn timeout_at<F: Future>(
    runtime: &dyn Runtime,
    deadline: MonotonicTime,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    run_until(async move { runtime.sleep(deadline.saturating_sub(runtime.now())).await }, future)
}

/// Returns the output of `future`, or `None` if `stop` completes first. If both are ready, `future` wins.
pub async fn run_until<F: Future>(stop: impl Future, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut stop = pin!(stop);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => stop.as_mut().poll(context).map(|_| None),
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::task::{Context, Waker};

    use parking_lot::Mutex;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A runtime whose clock stays at ten seconds, and whose timers fire at once.
    #[derive(Default)]
    struct FakeRuntime {
        timers: Mutex<Vec<Duration>>,
    }

    impl Runtime for FakeRuntime {
        fn now(&self) -> Duration {
            10 * SECOND
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.timers.lock().push(duration);
            Box::pin(ready(()))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            unreachable!("a timeout spawns no tasks");
        }
    }

    fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_ready_future_sets_no_timer() {
        let runtime = FakeRuntime::default();
        assert_eq!(poll_once(timeout(&runtime, Duration::ZERO, ready(7))), Poll::Ready(Some(7)));
        assert!(runtime.timers.lock().is_empty());
    }

    #[test]
    fn a_pending_future_gets_the_time_that_is_left() {
        let runtime = FakeRuntime::default();
        assert_eq!(poll_once(timeout(&runtime, SECOND, pending::<()>())), Poll::Ready(None));
        for deadline in [13 * SECOND, 9 * SECOND] {
            let output = poll_once(timeout_at(&runtime, deadline, pending::<()>()));
            assert_eq!(output, Poll::Ready(None));
        }
        assert_eq!(*runtime.timers.lock(), [SECOND, 3 * SECOND, Duration::ZERO]);
    }
}
