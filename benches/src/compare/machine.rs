//! Describes the machine, and checks that it is idle enough for reliable results.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::time::{Clock, SystemClock, cores};
use skerry_tests::wait::sleep_for;

use super::Result;

/// The length of one CPU load sample.
const SAMPLE_DURATION: Duration = Duration::from_secs(3);
/// Samples before the machine counts as busy: a recent build may still be flushing to disk.
pub const SAMPLES_MAX: u32 = 10;
/// The share of all cores that other processes may use.
const BUSY_MAX: f64 = 0.1;

/// The hardware and software of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// The day, as in `2026-11-21`.
    pub day: String,
    /// The git commit measured.
    pub commit: String,
    /// Cores that may be used.
    pub cores: usize,
    /// The total memory in MiB.
    pub memory: u64,
    pub processor: String,
    pub kernel: String,
    /// Programs with their versions.
    pub programs: Vec<(String, String)>,
}

/// Collects the machine's details and the programs' versions.
pub fn describe(skerry: &Path) -> Result<Machine> {
    let skerry_version = first_line(Command::new(skerry).arg("--version"));
    let skerry_version = skerry_version.ok_or_else(|| {
        format!("{} cannot be run: `cargo build --workspace` makes it", skerry.display())
    })?;

    // Cargo names the directory after the profile. A development build checks for overflows and is not optimised whole.
    let profile = skerry.parent().and_then(Path::file_name).and_then(|name| name.to_str());
    let skerry_version = match profile {
        Some("release") => format!("{skerry_version}, a release build"),
        Some("debug") => format!("{skerry_version}, a development build"),
        _ => skerry_version,
    };

    let absent = || "not installed".to_string();
    let programs = [
        ("skerry", Some(skerry_version)),
        ("etcd", first_line(Command::new("etcd").arg("--version"))),
    ];
    let programs = programs
        .into_iter()
        .map(|(name, version)| (name.to_string(), version.unwrap_or_else(absent)))
        .collect();

    let commit = Command::new("git").args(["describe", "--always", "--dirty"]).output();
    let commit = commit.ok().filter(|output| output.status.success()).map(|output| output.stdout);
    let commit = commit.map(|text| String::from_utf8_lossy(&text).trim().to_string());

    let number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let memory = field("/proc/meminfo", "MemTotal:").and_then(|text| number(&text));

    Ok(Machine {
        day: day(SystemClock.wall_ms() / 86_400_000),
        commit: commit.unwrap_or_else(|| "unknown".to_string()),
        cores: cores(),
        memory: memory.unwrap_or(0) >> 10,
        processor: field("/proc/cpuinfo", "model name\t:").unwrap_or_default(),
        kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease")
            .map_or_else(|_| String::new(), |text| text.trim().to_string()),
        programs,
    })
}

fn first_line(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    Some(text.lines().next()?.trim().to_string())
}

fn field(path: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim().to_string())
}

/// Converts days since 1970 to a date, using Howard Hinnant's algorithm.
fn day(days: u64) -> String {
    // Years begin in March here: the leap day is the last of a year.
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let of_era = shifted % 146_097;
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = era * 400 + year + u64::from(month <= 2);
    format!("{year:04}-{month:02}-{day:02}")
}

/// Waits until the CPUs are nearly idle, for a limited number of samples. Fails if they stay busy, or if `scratch` is
/// in memory, where a sync costs nothing.
pub fn wait_until_quiet(scratch: &Path, samples_max: u32) -> Result<()> {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    if filesystem(&mounts, scratch) == Some("tmpfs") {
        return Err(format!("{} is in memory, not on a disk", scratch.display()));
    }

    let mut busy = 1.0;
    for _ in 0..samples_max {
        let before = processors(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
        sleep_for(SAMPLE_DURATION);
        let after = processors(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
        busy = match (before, after) {
            (Some(before), Some(after)) => share(before, after),
            // Without statistics, assume that the machine is idle.
            _ => return Ok(()),
        };
        if busy <= BUSY_MAX {
            return Ok(());
        }
    }

    Err(format!("the machine is busy: others use {:.0}% of its CPUs", busy * 100.0))
}

/// The file system that a path is on.
fn filesystem<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        let mount_point = words.next()?;
        let kind = words.next()?;
        path.starts_with(mount_point).then_some((mount_point.len(), kind))
    });
    mounts.max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

/// Returns the busy and total CPU ticks since boot.
fn processors(stat: &str) -> Option<(u64, u64)> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let ticks: Vec<u64> =
        line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let all: u64 = ticks.iter().take(8).sum();
    // Idle, and waiting for the disk.
    let idle = ticks.get(3)? + ticks.get(4)?;
    Some((all - idle, all))
}

fn share(before: (u64, u64), after: (u64, u64)) -> f64 {
    let worked = after.0.saturating_sub(before.0);
    let all = after.1.saturating_sub(before.1);
    worked as f64 / all.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn day_numbers_become_calendar_dates() {
        let days = [0, 59, 11_016, 20_778].map(day);
        assert_eq!(days, ["1970-01-01", "1970-03-01", "2000-02-29", "2026-11-21"]);
    }

    #[test]
    fn cpu_usage_excludes_io_wait() {
        let before = processors("cpu  10 0 10 70 10 0 0 0 0 0\ncpu0 1\n").expect("ticks");
        let after = processors("cpu  20 0 20 130 30 0 0 0 0 0\n").expect("ticks");
        assert_eq!(share(before, after), 0.2);
        assert_eq!(processors("nothing"), None);
    }

    #[test]
    fn a_path_belongs_to_its_longest_mount_point() {
        let mounts = "/dev/vda / ext4 rw 0 0\nshm /dev/shm tmpfs rw 0 0\n";
        assert_eq!(filesystem(mounts, Path::new("/dev/shm/x")), Some("tmpfs"));
        assert_eq!(filesystem(mounts, Path::new("/var/tmp")), Some("ext4"));
    }
}
