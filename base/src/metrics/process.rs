//! Kernel statistics of this process and the user's other processes: memory, uptime, CPU time.
//!
//! If the system does not provide a value, it is omitted or reported as 0. No decision depends on these values.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;

use rustix::process::{Resource, getrlimit};

use super::MetricSample;
use crate::time::{Clock, MonotonicTime, SystemClock};

/// Maps thread name prefixes to kinds. The process's first thread is `main`; unlisted threads are `other`.
const THREAD_KINDS: [(&str, &str); 11] = [
    ("skerry-edge", "edge"),
    ("skerry-http", "http"),
    ("skerry-schedule", "scheduling"),
    ("raft-", "raft"),
    ("log-writer", "log"),
    ("apply-", "apply"),
    ("read-", "read"),
    ("background", "background"),
    ("snapshot-build", "background"),
    ("store-", "store"),
    ("rocksdb", "rocksdb"),
];

/// Returns metrics of the build and of this process's memory, open files and CPU time, named as by other exporters.
pub fn process_samples() -> Vec<MetricSample> {
    let uptime = SystemClock.monotonic().saturating_sub(process_started_at()).as_secs_f64();
    let mut samples = vec![
        MetricSample::new("skerry_build_info", "Always 1; the labels name the build.", 1)
            .with_label("version", env!("CARGO_PKG_VERSION"))
            .with_label("commit", option_env!("SKERRY_GIT_HASH").unwrap_or("unknown")),
        MetricSample::new(
            "process_start_time_seconds",
            "Start time, in Unix seconds.",
            start_time_seconds(),
        ),
        MetricSample::seconds("process_uptime_seconds", "How long the process has run.", uptime),
        MetricSample::seconds("process_cpu_seconds_total", "CPU time.", cpu_seconds(None)),
    ];
    let count_entries = |path| std::fs::read_dir(path).ok().map(|entries| entries.count() as u64);
    let optional = [
        ("process_resident_memory_bytes", "Memory that is in RAM.", resident_bytes()),
        (
            "process_virtual_memory_bytes",
            "Address space in use.",
            read_memory_field("self", "VmSize:"),
        ),
        ("process_threads", "Running and waiting threads.", count_entries("/proc/self/task")),
        ("process_open_fds", "Open files and connections.", count_entries("/proc/self/fd")),
        ("process_max_fds", "The limit of open files.", getrlimit(Resource::Nofile).current),
    ];
    for (name, help, value) in optional {
        samples.extend(value.map(|value| MetricSample::new(name, help, value)));
    }

    let name = "skerry_thread_cpu_seconds_total";
    let help = "CPU time of threads, by role.";
    for (kind, seconds) in thread_cpu_seconds() {
        samples.push(MetricSample::seconds(name, help, seconds).with_label("kind", kind));
    }
    samples
}

/// Resident memory of this process, if available.
pub fn resident_bytes() -> Option<u64> {
    read_memory_field("self", "VmRSS:")
}

/// Resident memory of another process, if available.
pub fn resident_bytes_of(process: u32) -> Option<u64> {
    read_memory_field(&process.to_string(), "VmRSS:")
}

/// Reads a size from the status file of a process, and returns it in bytes.
fn read_memory_field(process: &str, field: &str) -> Option<u64> {
    let kibibytes = read_number(&format!("/proc/{process}/status"), field)?;
    Some(kibibytes << 10)
}

/// Kernel clock ticks per second, the unit of process CPU times.
const KERNEL_TICKS_PER_SECOND: f64 = 100.0;

/// CPU time used by `process`, or by this process if `None`. Returns 0 if unavailable.
pub fn cpu_seconds(process: Option<u32>) -> f64 {
    let process = process.map_or("self".to_string(), |process| process.to_string());
    read_cpu_seconds(Path::new(&format!("/proc/{process}/stat")))
}

/// Reads the CPU time from the `stat` file of a process or a thread.
fn read_cpu_seconds(path: &Path) -> f64 {
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    // Skip the process name, which may contain any character.
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    // User and kernel time are fields 14 and 15 (1-based); the first two fields are already stripped.
    let ticks = fields.split(' ').skip(11).take(2);
    ticks.map(|ticks| ticks.parse().unwrap_or(0.0)).sum::<f64>() / KERNEL_TICKS_PER_SECOND
}

/// Bytes that a process has written to disk, if available.
pub fn written_bytes(process: u32) -> Option<u64> {
    read_number(&format!("/proc/{process}/io"), "write_bytes:")
}

/// Bytes that a process has read, also from the page cache, if available.
pub fn read_bytes(process: u32) -> Option<u64> {
    read_number(&format!("/proc/{process}/io"), "rchar:")
}

/// Reads the number that follows `label` at the start of a line.
fn read_number(path: &str, label: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The time of the first call, which `main` makes immediately. Uptime is measured from it.
pub fn process_started_at() -> MonotonicTime {
    static STARTED: OnceLock<MonotonicTime> = OnceLock::new();
    *STARTED.get_or_init(|| SystemClock.monotonic())
}

/// The start of the process in seconds since 1970. Computed once, so that a change always means a restart.
pub fn start_time_seconds() -> u64 {
    static START: OnceLock<u64> = OnceLock::new();
    *START.get_or_init(|| {
        let uptime = SystemClock.monotonic().saturating_sub(process_started_at());
        (SystemClock.wall_ms() / 1_000).saturating_sub(uptime.as_secs())
    })
}

/// CPU time of this process's threads, by kind. Excludes threads that have exited.
pub fn thread_cpu_seconds() -> BTreeMap<&'static str, f64> {
    let mut seconds = BTreeMap::new();
    let Ok(tasks) = std::fs::read_dir("/proc/self/task") else { return seconds };
    for task in tasks.flatten().map(|task| task.path()) {
        let kind = thread_kind(&task);
        *seconds.entry(kind).or_default() += read_cpu_seconds(&task.join("stat"));
    }
    seconds
}

/// Returns the kind of the thread whose directory in `/proc` is `task`.
fn thread_kind(task: &Path) -> &'static str {
    if task.ends_with(std::process::id().to_string()) {
        return "main";
    }
    let name = std::fs::read_to_string(task.join("comm")).unwrap_or_default();
    let kind = THREAD_KINDS.iter().find(|(prefix, _)| name.starts_with(prefix));
    kind.map_or("other", |(_, kind)| *kind)
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::spawn;

    #[test]
    fn cpu_time_is_counted_by_the_name_of_a_running_thread() {
        let (done, done_receiver) = std::sync::mpsc::sync_channel(1);
        let (end, end_receiver) = std::sync::mpsc::sync_channel::<()>(1);
        let thread = spawn("apply-7", move || {
            let used_seconds = || read_cpu_seconds(Path::new("/proc/thread-self/stat"));
            while used_seconds() < 0.05 {}
            done.send(()).expect("the test listens");
            let _ = end_receiver.recv();
        });
        done_receiver.recv().expect("the thread works");

        let seconds = thread_cpu_seconds();
        assert!(seconds["apply"] >= 0.05, "{seconds:?}");
        assert!(seconds.contains_key("main"), "{seconds:?}");

        drop(end);
        thread.join().expect("the thread ends");
    }
}
