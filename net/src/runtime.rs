//! The [`Runtime`] of production: tokio and the system's clock.

use std::time::Duration;

use skerry_base::runtime::{BoxFuture, Runtime};
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use tokio::runtime::Handle;

/// Spawns tasks on one tokio runtime. Any thread may use it.
#[derive(Clone, Debug)]
pub struct TokioRuntime {
    handle: Handle,
}

impl TokioRuntime {
    /// Uses the runtime of `handle`.
    pub fn new(handle: Handle) -> TokioRuntime {
        TokioRuntime { handle }
    }

    /// Uses the caller's runtime. Panics if there is none.
    pub fn current() -> TokioRuntime {
        TokioRuntime::new(Handle::current())
    }

    /// Returns the runtime on which tasks are spawned.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Runtime for TokioRuntime {
    fn now(&self) -> MonotonicTime {
        SystemClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        // Prefer the timers of the caller's runtime: a timeout must fire even if ours is blocked or has stopped.
        let _entered = match Handle::try_current() {
            Ok(_) => None,
            Err(_) => Some(self.handle.enter()),
        };
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.handle.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn timers_work_outside_any_runtime_and_inside_another() {
        let build = || Builder::new_current_thread().enable_time().build().unwrap();
        let tokio_runtime = build();
        let runtime = TokioRuntime::new(tokio_runtime.handle().clone());
        tokio_runtime.block_on(runtime.sleep(Duration::from_millis(1)));

        drop(tokio_runtime);
        build().block_on(async { runtime.sleep(Duration::from_millis(1)).await });
    }
}
