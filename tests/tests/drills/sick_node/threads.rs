//! Takes the CPU away from a running process, or from some of its threads.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use skerry_base::time::spawn;
use skerry_tests::wait::sleep_for;

/// A starved process is stopped for less than an election timeout at a time.
const STOPPED_TIME: Duration = Duration::from_millis(800);
const RUNNING_TIME: Duration = Duration::from_millis(20);
/// How soon a thread that the process starts later is stopped too.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);

/// A thread that keeps interfering with a process until it is dropped.
pub(super) struct Interference {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Interference {
    fn repeat(mut step: impl FnMut() + Send + 'static) -> Interference {
        let is_over = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_over);
        let thread = spawn("interference", move || {
            while !must_end.load(Ordering::Relaxed) {
                step();
            }
        });
        Interference { is_over, thread: Some(thread) }
    }

    /// Lets a process run only for a small share of the time.
    pub(super) fn starve(process: Pid) -> Interference {
        Interference::repeat(move || {
            for (signal, time) in [(Signal::STOP, STOPPED_TIME), (Signal::CONT, RUNNING_TIME)] {
                let _fails_after_exit = kill_process(process, signal);
                sleep_for(time);
            }
        })
    }

    /// Stops the threads whose names have this prefix, as a debugger does. They go on when their tracer ends.
    #[allow(unsafe_code, reason = "only ptrace stops a single thread of another process")]
    pub(super) fn stop_threads(process: Pid, prefix: &'static str) -> Interference {
        let mut stopped = BTreeSet::new();
        Interference::repeat(move || {
            for thread in threads_named(process, prefix) {
                if stopped.insert(thread) {
                    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
                        // SAFETY: These requests read and write no memory.
                        unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) };
                    }
                }
            }
            sleep_for(SEARCH_INTERVAL);
        })
    }
}

impl Drop for Interference {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A thread that panics has ended the test process already.
            let _ = thread.join();
        }
    }
}

/// Returns whether a signal or a tracer has stopped a thread whose name has this prefix.
pub(super) fn has_stopped_thread(process: Pid, prefix: &str) -> bool {
    threads_named(process, prefix).into_iter().any(|thread| {
        let status = thread_file(process, thread, "status");
        status.contains("(stopped)") || status.contains("(tracing stop)")
    })
}

fn threads_named(process: Pid, prefix: &str) -> Vec<i32> {
    let entries =
        fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten();
    let threads = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    threads.filter(|thread| thread_file(process, *thread, "comm").starts_with(prefix)).collect()
}

/// Returns the empty string if the thread has ended.
fn thread_file(process: Pid, thread: i32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{}/task/{thread}/{name}", process.as_raw_nonzero()))
        .unwrap_or_default()
}
