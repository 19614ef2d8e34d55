//! CPU profiles of this process, on demand.
//!
//! While a profile runs, a timer signal interrupts the thread that is using the CPU, and the handler records its stack.
//! A process has only one such timer, so concurrent requests share one profile, whichever port they arrive on.

mod format;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use parking_lot::{Condvar, Mutex};
use pprof::{Frames, ProfilerGuard, ProfilerGuardBuilder, Symbol};
use skerry_base::metrics::process::{cpu_seconds, resident_bytes};
use tokio::sync::watch;

use self::format::StackTime;

/// The duration of the longest profile. The memory for its stacks grows with its duration.
pub(crate) const SECONDS_MAX: u64 = 60;
const DEFAULT_SECONDS: u64 = 10;

/// Samples per second of CPU time. It is not a round number, so that sampling is not in step with periodic work.
const FREQUENCY: u16 = 99;

/// The free memory that a profile needs, for two of the profiler's sample tables and the program's symbols.
const REQUIRED_MIB: u64 = 256;

/// No stack is recorded while a thread runs in these libraries. It might hold a lock that the unwinder needs, or be in
/// code without correct unwind tables, so the signal handler could deadlock or crash.
const UNSAFE_LIBRARIES: [&str; 7] =
    ["libc.so", "/libc-2.", "libgcc_s", "libpthread", "/ld-linux", "/ld-2.", "vdso"];
/// The function under which a profile shows the CPU time that has no recorded stack.
const UNSAMPLED: &str = "[system calls, C library and missed samples]";

/// Receives the result of a profile.
type ResultReceiver = watch::Receiver<Option<Result<Bytes, ProfileError>>>;

/// The duration and the result of the latest profile, which may still be running.
static LATEST: Mutex<Option<(Duration, ResultReceiver)>> = Mutex::new(None);
/// Owns the timer while it runs.
static SAMPLER: Mutex<Option<ProfilerGuard<'static>>> = Mutex::new(None);
static CANCELLED: Condvar = Condvar::new();
static MEMORY_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum ProfileError {
    #[error("seconds must be a number from 1 to {}", SECONDS_MAX)]
    InvalidDuration,
    #[error("a profile of {0:?} is running in this process; try again when it has finished")]
    Busy(Duration),
    #[error("a profile needs {required_mib} MiB of memory, but only {free_mib} MiB are left")]
    LowMemory { required_mib: u64, free_mib: u64 },
    #[error("CPU profiles are only available on Linux")]
    Unsupported,
    #[error("the profile was interrupted")]
    Interrupted,
    #[error("the profiler failed ({0}); it needs a writable temporary directory")]
    Failed(String),
}

impl ProfileError {
    fn failed(cause: impl std::error::Error) -> ProfileError {
        ProfileError::Failed(cause.to_string())
    }

    fn status(&self) -> StatusCode {
        match self {
            ProfileError::InvalidDuration => StatusCode::BAD_REQUEST,
            ProfileError::Busy(_) => StatusCode::CONFLICT,
            ProfileError::LowMemory { .. } => StatusCode::INSUFFICIENT_STORAGE,
            ProfileError::Unsupported => StatusCode::NOT_IMPLEMENTED,
            ProfileError::Interrupted | ProfileError::Failed(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

/// Handles a request for a profile. Its query parameter `seconds` sets the duration.
pub(crate) async fn serve(uri: Uri) -> Response {
    match profile(uri.query().unwrap_or_default()).await {
        Ok(body) => ([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response(),
        Err(error) => {
            (error.status(), Json(BTreeMap::from([("error", error.to_string())]))).into_response()
        }
    }
}

/// Sets the size at which the operating system would kill this process. A profile that could reach it is refused.
pub(crate) fn set_memory_limit(bytes: u64) {
    MEMORY_LIMIT.store(bytes, Ordering::Relaxed);
}

/// Cancels any running profile, and starts none until `action` returns. A process must `exec` only in this way: the
/// timer would survive without its signal handler, and kill the new program.
pub(crate) fn without_profiling<T>(action: impl FnOnce() -> T) -> T {
    let mut sampler = SAMPLER.lock();
    *sampler = None;
    CANCELLED.notify_all();
    action()
}

async fn profile(query: &str) -> Result<Body, ProfileError> {
    if !cfg!(target_os = "linux") {
        return Err(ProfileError::Unsupported);
    }

    let duration = parse_duration(query)?;
    let receiver = start_or_join(duration)?;

    // `go tool pprof` gives up if the headers come much later than `duration`, and an overloaded process is slow to
    // resolve names. So the headers wait only long enough to report a failure to start.
    match tokio::time::timeout(duration, wait_for_result(receiver.clone())).await {
        Ok(result) => result.map(Body::from),
        Err(_) => Ok(Body::from_stream(stream::once(wait_for_result(receiver)))),
    }
}

async fn wait_for_result(mut receiver: ResultReceiver) -> Result<Bytes, ProfileError> {
    // If the sender is dropped without a result, the value stays `None`.
    let _ = receiver.changed().await;
    let result = receiver.borrow().clone();
    result.unwrap_or(Err(ProfileError::Interrupted))
}

fn parse_duration(query: &str) -> Result<Duration, ProfileError> {
    let seconds = query.split('&').find_map(|parameter| parameter.strip_prefix("seconds="));
    match seconds.map_or(Ok(DEFAULT_SECONDS), str::parse::<u64>) {
        Ok(seconds @ 1..=SECONDS_MAX) => Ok(Duration::from_secs(seconds)),
        _ => Err(ProfileError::InvalidDuration),
    }
}

/// Starts a profile, unless one is running. It finishes on its own thread, even if all its callers disconnect.
fn start_or_join(duration: Duration) -> Result<ResultReceiver, ProfileError> {
    let mut latest = LATEST.lock();
    if let Some((running_duration, receiver)) = &*latest
        && matches!(receiver.has_changed(), Ok(false))
    {
        if *running_duration != duration {
            return Err(ProfileError::Busy(*running_duration));
        }
        return Ok(receiver.clone());
    }

    let limit = MEMORY_LIMIT.load(Ordering::Relaxed);
    let free_mib = limit.saturating_sub(resident_bytes().unwrap_or(0)) >> 20;
    if free_mib < REQUIRED_MIB {
        return Err(ProfileError::LowMemory { required_mib: REQUIRED_MIB, free_mib });
    }

    let (sender, receiver) = watch::channel(None);
    tokio::task::spawn_blocking(move || sender.send_replace(Some(record(duration))));
    *latest = Some((duration, receiver.clone()));
    Ok(receiver)
}

/// Samples the process for `duration`, and returns the encoded profile. Blocks.
fn record(duration: Duration) -> Result<Bytes, ProfileError> {
    let builder =
        ProfilerGuardBuilder::default().frequency(FREQUENCY.into()).blocklist(&UNSAFE_LIBRARIES);
    let mut sampler = SAMPLER.lock();
    *sampler = Some(builder.build().map_err(ProfileError::failed)?);

    let cpu_before = cpu_seconds(None);
    CANCELLED.wait_for(&mut sampler, duration);
    let cpu_time = Duration::try_from_secs_f64(cpu_seconds(None) - cpu_before).unwrap_or_default();

    // Stop the timer before names are resolved, which is slow and takes the dynamic loader's lock.
    let profiler = sampler.take().ok_or(ProfileError::Interrupted)?;
    let report = profiler.report().build_unresolved().map_err(ProfileError::failed)?;
    drop(profiler);
    drop(sampler);

    let mut stacks: Vec<StackTime> = report
        .data
        .into_iter()
        .map(|(frames, count)| stack_time(&Frames::from(frames), count))
        .collect();
    // Otherwise the parsed symbols would stay in memory until the process ends.
    backtrace::clear_symbol_cache();

    // Without the remainder, a process that is busy in the kernel would seem idle.
    let sampled_time: Duration = stacks.iter().map(|stack| stack.time).sum();
    stacks.push(StackTime {
        thread: "unknown".to_string(),
        functions: vec![UNSAMPLED.to_string()],
        time: cpu_time.saturating_sub(sampled_time),
    });
    format::encode(&stacks, duration).map(Bytes::from).map_err(ProfileError::failed)
}

fn stack_time(stack: &Frames, sample_count: isize) -> StackTime {
    let names = stack.frames.iter().flatten().map(Symbol::name);
    StackTime {
        thread: stack.thread_name_or_id(),
        // The innermost frames belong to the unwinder.
        functions: names.skip_while(|name| name.contains("backtrace::")).collect(),
        time: Duration::from_secs(sample_count.unsigned_abs() as u64) / u32::from(FREQUENCY),
    }
}
