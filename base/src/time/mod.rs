//! The only access to the operating system's clocks, entropy and threads; `clippy.toml` forbids all others.
//!
//! Production uses [`SystemClock`]; tests and the simulator advance a [`ManualClock`] by hand. Threads are started only
//! by [`spawn`], which names them and exits the process if one panics: an actor that died silently would leave requests
//! without a response forever.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

mod cluster_clock;

pub use self::cluster_clock::{CLOCK_TOLERANCE_MS, ClusterClock};

/// A point in time: a reading of a monotonic clock, such as [`Clock::monotonic`], measured from that clock's origin.
///
/// It is comparable only with readings of the same clock, and the difference of two is a plain [`Duration`]. The alias
/// tells the reader which of the two is meant; the compiler does not tell them apart.
pub type MonotonicTime = Duration;

/// A source of monotonic and wall-clock time.
pub trait Clock: Send + Sync {
    /// Never goes back, and keeps running while the machine is suspended. Comparable only with readings of this clock.
    fn monotonic(&self) -> MonotonicTime;

    /// Milliseconds since 1970. May jump in either direction.
    fn wall_ms(&self) -> u64;
}

/// The clocks of the operating system: CLOCK_BOOTTIME where there is one, and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn monotonic(&self) -> MonotonicTime {
        #[cfg(target_os = "linux")]
        let id = rustix::time::ClockId::Boottime;
        // On macOS, this clock keeps running while the machine is suspended.
        #[cfg(not(target_os = "linux"))]
        let id = rustix::time::ClockId::Monotonic;

        let now = rustix::time::clock_gettime(id);
        let seconds = u64::try_from(now.tv_sec).expect("boot time is never negative");
        let nanoseconds = u32::try_from(now.tv_nsec).expect("nanoseconds are below a billion");
        Duration::new(seconds, nanoseconds)
    }

    #[allow(clippy::disallowed_methods)] // This is the one permitted use.
    fn wall_ms(&self) -> u64 {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        // A wall clock before 1970 is broken. It reads as 0, which is below every valid time.
        since_epoch.map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }
}

/// A clock that stands still until it is moved; clones share one time.
#[derive(Clone, Debug, Default)]
pub struct ManualClock {
    monotonic_ms: Arc<AtomicU64>,
    wall_ms: Arc<AtomicU64>,
}

impl ManualClock {
    /// A clock whose wall time is `wall_ms`.
    pub fn at(wall_ms: u64) -> ManualClock {
        let clock = ManualClock::default();
        clock.wall_ms.store(wall_ms, Ordering::SeqCst);
        clock
    }

    /// Advances both the monotonic and the wall time.
    pub fn advance_ms(&self, milliseconds: u64) {
        self.monotonic_ms.fetch_add(milliseconds, Ordering::SeqCst);
        self.wall_ms.fetch_add(milliseconds, Ordering::SeqCst);
    }

    /// Sets the wall time, forward or back, as an administrator or a time daemon would.
    pub fn set_wall_ms(&self, wall_ms: u64) {
        self.wall_ms.store(wall_ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn monotonic(&self) -> MonotonicTime {
        Duration::from_millis(self.monotonic_ms.load(Ordering::SeqCst))
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms.load(Ordering::SeqCst)
    }
}

/// One step of the splitmix64 generator. All randomness in the store is this deterministic function of a seed.
pub fn splitmix64(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Returns an unpredictable number, for values that must differ between runs, such as the cluster id.
pub fn entropy() -> u64 {
    getrandom::u64()
        .unwrap_or_else(|error| fatal(&format!("cannot get random bytes from the system: {error}")))
}

/// Returns the number of CPU cores that this process may use, or 2 if the system does not report it.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Starts a named thread. If it panics, the process prints the thread's name and exits: the thread's state is unknown,
/// so recovery is left to raft or a restart.
///
/// The name may have at most 15 bytes, the most that Linux shows.
#[allow(clippy::disallowed_methods)] // This is the one permitted use.
pub fn spawn<F, T>(name: &str, body: F) -> std::thread::JoinHandle<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    assert!(name.len() <= 15, "thread name {name:?} is longer than 15 bytes");
    let thread = name.to_string();
    std::thread::Builder::new()
        .name(name.to_string())
        .spawn(move || {
            catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|_| {
                fatal(&format!("thread {thread} panicked; see the message above"))
            })
        })
        .unwrap_or_else(|error| fatal(&format!("thread {name} could not be started: {error}")))
}

/// Runs `background` on a new thread and `foreground` on this one, and returns both results. A panic of the new thread
/// is fatal, as in [`spawn`].
pub fn run_in_parallel<B: Send, F>(
    name: &str,
    background: impl FnOnce() -> B + Send,
    foreground: impl FnOnce() -> F,
) -> (B, F) {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name(name.to_string())
            .spawn_scoped(scope, background)
            .unwrap_or_else(|error| fatal(&format!("thread {name} could not be started: {error}")));

        let foreground_result = foreground();
        let background_result = thread
            .join()
            .unwrap_or_else(|_| fatal(&format!("thread {name} panicked; see the message above")));
        (background_result, foreground_result)
    })
}

/// Prints a message to stderr and exits at once with code 1. For unrecoverable errors: a failed sync, a full disk, a
/// dead actor. Nothing acknowledged is lost.
///
/// Exit handlers do not run, because RocksDB's waits for threads that may be stuck on the disk. Printing can block too
/// if stderr is a file, so it gets one second.
#[allow(clippy::disallowed_methods)] // `spawn` would call `fatal` again if the thread failed to start.
pub fn fatal(message: &str) -> ! {
    #[allow(unsafe_code, reason = "any thread may call it at any time, with any number")]
    unsafe extern "C" {
        safe fn _exit(code: std::ffi::c_int) -> !;
    }

    let line = format!("skerry: fatal: {message}");
    let (sender, printed) = crossbeam_channel::bounded(1);
    let printer = std::thread::Builder::new().name("last-words".to_string()).spawn(move || {
        eprintln!("{line}");
        let _ = sender.send(());
    });

    if printer.is_ok() {
        let _ = printed.recv_timeout(Duration::from_secs(1));
    }
    _exit(1)
}

/// Returns the cluster's time in seconds, against which expiry is measured; 0 if it is not known.
pub fn now_seconds(clock: &dyn Clock) -> u64 {
    clock.wall_ms() / 1_000
}

/// Runs a test in a child process, asserts that it exits with code 1, and returns its stderr.
pub fn stderr_of_fatal_test(test: &str) -> String {
    let program = std::env::current_exe().expect("a running test knows its own path");
    let args = ["--ignored", "--exact", "--nocapture", test];
    let output = std::process::Command::new(program)
        .args(args)
        .output()
        .expect("the test program can be started");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    stderr
}

#[cfg(test)]
mod tests;
