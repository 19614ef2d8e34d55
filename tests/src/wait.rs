//! The only place in the tests that reads a real clock or sleeps: polling with a deadline.
//!
//! Only tests that start processes, or stores with threads, use this module. All others advance a `ManualClock`. Each
//! wait names its condition. Timeouts are many times what a slow machine needs, so reaching one is a real failure.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};

/// The timeout for anything that a process should do promptly, allowing for a machine busy with other tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The polling interval: short compared with the waits, long compared with a probe.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `probe` until it returns `Some`, for at most `limit`.
#[allow(clippy::disallowed_methods)] // Allowed only here: another process has to be polled.
pub fn poll<T>(limit: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let watch = Stopwatch::start();
    loop {
        if let Some(answer) = probe() {
            return Some(answer);
        }
        if watch.elapsed() > limit {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Polls `probe` until it returns `Some`. Panics, mentioning `what`, after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    until_within(WAIT_TIMEOUT, what, probe)
}

/// Like [`until`], for steps that move much data.
#[track_caller]
pub fn until_within<T>(limit: Duration, what: &str, probe: impl FnMut() -> Option<T>) -> T {
    poll(limit, probe).unwrap_or_else(|| panic!("timed out after {limit:?} waiting until {what}"))
}

/// Repeats `attempt` until it succeeds. Panics with its last error after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn until_ok<T, E: std::fmt::Display>(
    what: &str,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let mut last_error = String::new();
    let result =
        poll(WAIT_TIMEOUT, || attempt().map_err(|error| last_error = error.to_string()).ok());
    result.unwrap_or_else(|| {
        panic!("timed out after {WAIT_TIMEOUT:?} waiting until {what}: {last_error}")
    })
}

/// Like [`until`], for async probes.
pub async fn until_async<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let watch = Stopwatch::start();
    while watch.elapsed() < WAIT_TIMEOUT {
        if let Some(answer) = probe().await {
            return answer;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    panic!("timed out after {WAIT_TIMEOUT:?} waiting until {what}")
}

/// Sleeps. For behaviour that only real time can show, such as a pair expiring.
#[allow(clippy::disallowed_methods)] // Allowed only here: the clock of another process cannot be advanced.
pub fn sleep_for(time: Duration) {
    std::thread::sleep(time);
}

/// Like [`sleep_for`], but does not block the thread.
pub async fn sleep_for_async(time: Duration) {
    tokio::time::sleep(time).await;
}

/// Measures elapsed time on the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started: Duration,
}

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch { started: SystemClock.monotonic() }
    }

    pub fn elapsed(&self) -> Duration {
        SystemClock.monotonic() - self.started
    }
}
