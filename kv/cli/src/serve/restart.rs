//! Restarts a server in place, with the same process id, after an error that requires its engines to be reopened.

use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Once;
use std::time::Duration;
use std::{env, fs, io};

use rustix::io::{FdFlags, fcntl_setfd};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_raftstore::out_of_space;
use slog::{Logger, warn};

use crate::process::is_stopping;
use crate::profiling::without_profiling;

/// Passes the error to the new run of a process that has run out of disk space.
const DISK_ERROR_VARIABLE: &str = "SKERRY_RESTARTED_AFTER";
/// A process that runs out of disk space again within this time exits, because restarting does not help.
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// From now on, restarts this process if a write fails for lack of disk space. The start releases the reserved space.
#[allow(
    clippy::disallowed_methods,
    reason = "the variable is set by the previous run, not by users"
)]
pub(super) fn restart_when_out_of_space(logger: &Logger) {
    let mut allowed_from = SystemClock.monotonic();
    if let Ok(reason) = env::var(DISK_ERROR_VARIABLE) {
        warn!(logger, "restarted after a failed write"; "reason" => reason);
        allowed_from += RESTART_INTERVAL_MIN;
    }

    // The writes of several threads may fail. The later ones wait here until the process is replaced.
    let first = Once::new();
    out_of_space::set_handler(move |error| {
        first.call_once(|| {
            // The new run would not know of a stop signal.
            if !is_stopping() && SystemClock.monotonic() >= allowed_from {
                // If this fails, the caller exits with the full disk as its reason.
                let _ = replace_process(Some(error.to_string()));
            }
        });
    });
}

/// Replaces this process with a new run of the same command. Returns only if that has failed.
pub(super) fn restart_process() -> io::Result<()> {
    replace_process(None)
}

fn replace_process(disk_error: Option<String>) -> io::Result<()> {
    const STDERR_FD: RawFd = 2;

    // The log engine's files would stay open in the new program, and keep their space after they are deleted.
    for entry in fs::read_dir("/dev/fd").into_iter().flatten().flatten() {
        let descriptor = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        if let Some(descriptor) = descriptor
            && descriptor > STDERR_FD
        {
            #[allow(
                unsafe_code,
                reason = "setting this flag is harmless even if the file was closed meanwhile"
            )]
            let _ = fcntl_setfd(unsafe { BorrowedFd::borrow_raw(descriptor) }, FdFlags::CLOEXEC);
        }
    }

    let mut command = Command::new(env::current_exe()?);
    command.args(env::args_os().skip(1));
    match disk_error {
        Some(error) => command.env(DISK_ERROR_VARIABLE, error),
        None => command.env_remove(DISK_ERROR_VARIABLE),
    };
    Err(without_profiling(|| command.exec()))
}
