//! This process: its runtime, its standard output, and the signals that stop it.

use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock, cores};
use skerry_server::config::Config;
use skerry_server::node::limits;
use skerry_server::server::hooks::Hooks;
use slog::Logger;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::logging::{self, Logging};
use crate::{passwords, profiling};

/// The thread count that makes [`build_runtime`] derive the number of workers from the CPU cores.
pub(crate) const AUTO_THREADS: u32 = 0;

/// Up to this many cores, each gets a request thread. A larger machine leaves half of them to raft and the engines.
const SMALL_MACHINE_CORES: usize = 4;
/// How long shutdown waits for leftover tasks, which no longer hold any resources.
const RUNTIME_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Signals within this time count as one: `timeout` sends two, and Ctrl-C can be pressed twice by accident.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(400);

/// Whether some output did not fit into the file to which stdout is redirected.
static IS_STDOUT_FULL: AtomicBool = AtomicBool::new(false);

/// Prints to stdout. A closed pipe or terminal is ignored, and a full disk is left to [`check_stdout`].
pub fn print_stdout(text: &str) {
    let mut output = std::io::stdout().lock();
    if let Err(error) = output.write_all(text.as_bytes()).and_then(|()| output.flush())
        && matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    {
        IS_STDOUT_FULL.store(true, Ordering::Relaxed);
    }
}

/// Fails if output was lost to a full disk, so that a script does not go on with a truncated file.
pub(crate) fn check_stdout() -> Result<()> {
    if IS_STDOUT_FULL.load(Ordering::Relaxed) {
        return Err(Error("the output is incomplete, because its disk is full".to_string()));
    }
    Ok(())
}

/// Lets all servers in this process serve CPU profiles and check the passwords of etcd's users. An application may
/// call it for its embedded database.
pub fn install_hooks() {
    profiling::set_memory_limit(limits::memory_limit());

    let hooks = Hooks {
        serve_profile: |uri| Box::pin(profiling::serve(uri)),
        hash_password: passwords::hash_password,
        begin_password_check: passwords::begin_password_check,
    };
    hooks.install();
}

/// Runs `serving` on a new runtime with logging; returns when it has stopped.
pub(crate) fn serve<F>(config: &Config, serving: impl FnOnce(Logger) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    limits::disable_huge_pages();
    install_hooks();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    skerry_base::time::spawn("skerry-trim", trim_heap);

    let logging: Logging = logging::start(&config.log);
    let runtime = build_runtime(config.server.worker_threads)?;
    let result = runtime.block_on(serving(logging.logger.clone()));

    // Any remaining tasks belong to dropped connections.
    runtime.shutdown_timeout(RUNTIME_STOP_TIMEOUT);
    result
}

/// Periodically returns glibc's free memory to the operating system.
///
/// RocksDB's blocks come from the arena of the thread that reads them, and glibc keeps each arena at its peak. So a
/// store would grow towards one block cache for each arena.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn trim_heap() {
    const INTERVAL: Duration = Duration::from_secs(30);
    #[allow(unsafe_code, reason = "any thread may call it at any time, with any number")]
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
    }
    loop {
        std::thread::park_timeout(INTERVAL);
        malloc_trim(0);
    }
}

/// Builds the Tokio runtime. If `threads` is 0, the number of workers depends on the CPU cores.
pub fn build_runtime(threads: u32) -> Result<Runtime> {
    let threads = match threads {
        AUTO_THREADS => cores().min(SMALL_MACHINE_CORES).max(cores() / 2),
        threads => threads as usize,
    };

    Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("skerry-edge")
        .enable_all()
        .build()
        .map_err(|error| Error(format!("cannot start the runtime: {error}")))
}

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Whether [`StopSignals`] has delivered a signal.
pub(crate) fn is_stopping() -> bool {
    IS_STOPPING.load(Ordering::Relaxed)
}

/// Handles SIGINT and SIGTERM from the start of the process.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    /// A directory to remove even on a forced exit.
    pub(crate) temporary_directory: Option<PathBuf>,
}

impl StopSignals {
    pub fn install() -> Result<StopSignals> {
        let to_error = |error| Error(format!("cannot install signal handlers: {error}"));
        let interrupt = signal(SignalKind::interrupt()).map_err(to_error)?;
        let terminate = signal(SignalKind::terminate()).map_err(to_error)?;
        Ok(StopSignals { interrupt, terminate, temporary_directory: None })
    }

    /// Waits for the next SIGINT or SIGTERM.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
        IS_STOPPING.store(true, Ordering::Relaxed);
    }

    /// Runs `starting`. On a signal, sets `halt` and waits for `starting` to return.
    pub(crate) async fn halt_on_signal<T>(
        &mut self,
        halt: &watch::Sender<bool>,
        starting: impl Future<Output = T>,
    ) -> T {
        let mut starting = std::pin::pin!(starting);
        tokio::select! {
            started = &mut starting => return started,
            () = self.next() => halt.send_replace(true),
        };
        self.or_force_exit(starting).await
    }

    /// Runs `stopping`, but exits the process at once on a second signal.
    pub(crate) async fn or_force_exit<T>(&mut self, stopping: impl Future<Output = T>) -> T {
        tokio::select! {
            stopped = stopping => stopped,
            () = self.second_signal() => {
                eprintln!("skerry: second signal, exiting immediately");
                if let Some(temporary) = &self.temporary_directory {
                    // Try twice, because other threads may still be creating files.
                    let _ = std::fs::remove_dir_all(temporary).or_else(|_| std::fs::remove_dir_all(temporary));
                }
                std::process::exit(1)
            }
        }
    }

    /// Waits for a signal that arrives more than [`SIGNAL_DEBOUNCE`] from now.
    async fn second_signal(&mut self) {
        let started_at = SystemClock.monotonic();
        loop {
            self.next().await;
            if SystemClock.monotonic().saturating_sub(started_at) > SIGNAL_DEBOUNCE {
                return;
            }
        }
    }
}
