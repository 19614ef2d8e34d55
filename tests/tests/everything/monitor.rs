//! Measures the processes and their disks, and records the findings of `health`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::types::Ts;
use skerry_tests::process::ProcessOutput;

use crate::SETTINGS;
use crate::deployment::{Deployment, save_log};
use crate::faults::LONG_LIVED;
use crate::record::{during, now, progress, quantile, record, sleep};

pub(crate) const MEMORY: &str = "memory, MiB";
pub(crate) const OPEN_FILES: &str = "open files";
pub(crate) const DISK: &str = "disk per live byte";
pub(crate) const CORES: &str = "cores";
pub(crate) const HIBERNATING: &str = "hibernating regions";
/// The curve of a figure that is not about one node.
pub(crate) const ALL: &str = "all";
const INTERVAL_SECONDS: f64 = 3.0;
const PROGRESS_SECONDS: f64 = 30.0;

/// Returns all files below a directory, with their sizes.
pub(crate) fn files(directory: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .flat_map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_file() => vec![(entry.path(), metadata.len())],
            _ => files(&entry.path()),
        })
        .collect::<Vec<_>>()
}

pub(crate) fn age_seconds(ts: u64) -> f64 {
    SystemClock.wall_ms().saturating_sub(Ts::from(ts).physical_ms()) as f64 / 1e3
}

/// Returns the numbers that follow `mark` in a file of `/proc`.
fn numbers(path: impl AsRef<Path>, mark: &str) -> Vec<f64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let rest = text.rsplit_once(mark).unwrap_or_default().1;
    rest.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Returns the processor seconds of the drill's processes, also the ended ones, and the idle ones of the machine.
fn core_seconds() -> [f64; 2] {
    let entries = fs::read_dir("/proc").expect("it is mounted").flatten();
    let processes =
        entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    let own = processes
        .flat_map(|entry| numbers(entry.path().join("stat"), ")").into_iter().skip(10).take(4));
    let machine = numbers("/proc/stat", "cpu ");
    [own.sum(), machine[3] + machine[4]].map(|ticks| ticks / 100.0)
}

pub(crate) fn measure(cluster: &Deployment) {
    loop {
        let began = now();
        let before = core_seconds();
        sleep(INTERVAL_SECONDS);

        notice_exits(cluster);
        measure_nodes(cluster);

        // This node is alone in its zone, so it has a replica of every region.
        let machine = cluster.nodes.store(LONG_LIVED);
        if let Some(count) = cluster.metric(machine, "skerry_raft_sleeping_replicas") {
            record().measure(HIBERNATING, ALL, count);
        }
        if let Some(ts) = cluster.get("/gc/status")["gc_safe_point"].as_u64().filter(|ts| *ts > 0) {
            record().measure("lag, s", "GC safe point", age_seconds(ts));
        }

        for ((of, before), after) in
            ["the drill", "idle"].into_iter().zip(before).zip(core_seconds())
        {
            record().measure(CORES, of, (after - before).max(0.0) / (now() - began));
        }
    }
}

/// Prints a summary at intervals, and saves the state of the cluster soon after the first bad verdict.
pub(crate) fn report_progress(cluster: &Deployment) {
    let mut is_diagnosed = false;
    loop {
        sleep(PROGRESS_SECONDS);
        progress(summary());
        cluster.copy_current_logs();

        let is_good = record().is_good();
        if !is_good && !is_diagnosed {
            cluster.diagnose("first-failure");
            is_diagnosed = true;
        }
    }
}

fn summary() -> String {
    let record = record();
    let span = now() - PROGRESS_SECONDS..now();
    let done: usize = record.loads.values().map(|load| during(&load.done, &span).len()).sum();

    let median = |figure: &str, of: &str| {
        let curve = record.figures.get(figure).and_then(|curves| curves.get(of));
        curve.and_then(|curve| quantile(curve, &span, 0.5)).unwrap_or_default()
    };

    format!(
        "  {:.0} operations/s, {:.0} regions hibernate, standby lag {:.0} s, {:.2} cores used, {:.2} idle",
        done as f64 / PROGRESS_SECONDS,
        median(HIBERNATING, ALL),
        median("lag, s", "standby"),
        median(CORES, "the drill"),
        median(CORES, "idle")
    )
}

fn notice_exits(cluster: &Deployment) {
    let exited = || {
        let mut all = cluster.processes();
        let name = all
            .iter_mut()
            .find_map(|(name, process)| (!process.is_running()).then(|| name.clone()))?;
        all.remove_entry(&name)
    };
    while let Some((name, process)) = exited() {
        report_exit(&name, &process.wait_for_exit());
    }

    for node in cluster.nodes.stores() {
        if let Some(output) = node.take_exit() {
            report_exit(node.name(), &output);
            // As a supervisor would, so that the rest of the run still shows something.
            node.spawn();
        }
    }
}

fn report_exit(name: &str, output: &ProcessOutput) {
    save_log(name, &output.stderr);
    let last = output.stderr.lines().last().unwrap_or_default();
    record().judge("processes", false, format!("{name} has ended with {}: {last}", output.status));
}

fn measure_nodes(cluster: &Deployment) {
    let mut total_mib = 0.0;
    let mut snapshots_mib = 0.0;

    for machine in cluster.nodes.stores() {
        let mut files = files(&machine.directory());
        files.retain(|(path, _)| !path.ends_with("reserve"));

        // The page cache of this machine would hold all data, which that of a small one cannot.
        let tables = files
            .iter()
            .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "sst"));
        for table in tables.flat_map(|(path, _)| File::open(path)) {
            fadvise(table, 0, None, Advice::DontNeed).expect("it is a file");
        }

        let disk_mib = (files.iter().map(|(_, size)| size).sum::<u64>() >> 20) as f64;
        total_mib += disk_mib;
        let snapshots =
            files.iter().filter(|(path, _)| path.iter().any(|component| component == "snapshots"));
        snapshots_mib += (snapshots.map(|(_, size)| size).sum::<u64>() >> 20) as f64;

        let Some(id) = machine.pid() else { continue };
        let Some(&kib) = numbers(format!("/proc/{id}/status"), "VmRSS:").first() else { continue };
        let open = fs::read_dir(format!("/proc/{id}/fd")).into_iter().flatten().count();
        for (figure, value) in
            [(MEMORY, kib / 1024.0), (OPEN_FILES, open as f64), ("disk, MiB", disk_mib)]
        {
            record().measure(figure, machine.name(), value);
        }
    }

    for (of, mib) in [(ALL, total_mib), ("snapshots", snapshots_mib)] {
        record().measure(DISK, of, mib / (3 * SETTINGS.data_mib) as f64);
    }
}

pub(crate) fn follow_health(cluster: &Deployment) {
    let mut last = Vec::new();
    loop {
        sleep(0.3);
        let verdict = cluster.get("/verdict");
        let Some(findings) = verdict["findings"].as_array() else { continue };

        let mut titles = Vec::new();
        for finding in findings {
            let title = &mut finding["title"].as_str().expect("text").to_string();
            // Stores that have followed each other at one address may have equal findings.
            while titles.contains(title) {
                title.push_str(", again");
            }
            titles.push(title.clone());
            if !last.contains(title) {
                save_log("health", &format!("{:.1} s: {title}. {}\n", now(), finding["advice"]));
            }

            let mut record = record();
            record.findings.entry(title.clone()).or_default().push(now());

            // A log that lags without an error shows only that the machine is slow.
            let is_lag = title.ends_with("is behind")
                && !finding["advice"].to_string().contains("The error");
            // A backup may fail while a scheduler of the previous release leads (`docs/operate/upgrades.md`).
            let is_upgraded = SETTINGS.previous_program.is_none() || record.faults_began.is_some();
            // The test's own restores are reported while they run. It checks their results itself.
            let is_restore =
                title.starts_with("The restore of") && title.ends_with("has not ended");
            let is_expected = is_lag || is_restore || !is_upgraded;

            match ["check", "level"].map(|field| finding[field].as_str().expect("text")) {
                ["alarms" | "corruption", "fault"] => record.judge("replicas", false, &*title),
                ["backups", _] if !is_expected && !last.contains(title) => {
                    record.judge("backups", false, format!("{title}. {}", finding["advice"]))
                }
                _ => {}
            }
        }
        last = titles;
    }
}
