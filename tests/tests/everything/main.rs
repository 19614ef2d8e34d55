//! One cluster with everything on: all loads at once, under all faults (`docs/internals/everything.md`).
//!
//! 1. The test runs itself again as the first process of new namespaces. However it ends, the kernel then removes all
//!    its processes, mounts and networks.
//! 2. It starts the `deployment` on the previous release, the `loads` with their data, and the `standby`.
//! 3. The `upgrade` is begun, rolled back, and then completed. The tenant with `passwords` is added.
//! 4. The `faults` follow each other until the time is over, while the `monitor` measures. All goes into the `record`.
//! 5. All nodes are killed at once. The loads read everything back, and all copies of the data are compared.
//! 6. The `verdicts` and the `report` are made from the record, also if a step has failed.
//!
//! A seed reproduces the random choices but not their timing, so each bug found here needs its own regression test.
#![cfg(target_os = "linux")]

mod deployment;
mod faults;
#[path = "../fuzz/generator.rs"]
mod generator;
mod hostile;
mod idle;
#[allow(dead_code)] // The fuzzer also has keyspaces.
#[path = "../fuzz/keys.rs"]
mod keys;
mod loads;
mod monitor;
mod passwords;
mod record;
mod registers;
mod report;
#[path = "../fuzz/schema.rs"]
mod schema;
mod standby;
mod upgrade;
mod verdicts;
#[path = "../fuzz/wire.rs"]
mod wire;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use skerry_base::time::{SystemClock, now_seconds};
use skerry_tests::process::{binary, install_lock, target_directory};
use skerry_tests::{number_from_environment, report_skipped, root, text_from_environment};

use crate::deployment::Deployment;
use crate::loads::Loads;
use crate::record::{Verdict, attempt, background, begin_phase, now, progress, record};
use crate::standby::Standby;

struct Settings {
    seed: u64,
    minutes: u64,
    data_mib: u64,
    idle_regions: u64,
    /// The build under test.
    program: PathBuf,
    /// The release that the cluster begins with. Without it, there is no upgrade.
    previous_program: Option<PathBuf>,
    /// For the report and the logs.
    directory: PathBuf,
}

static SETTINGS: LazyLock<Settings> = LazyLock::new(|| {
    let seed = number_from_environment("DRILL_SEED").unwrap_or(now_seconds(&SystemClock));
    Settings {
        seed,
        minutes: number_from_environment("DRILL_MINUTES").unwrap_or(30),
        // Each node has about half of it or more, which exceeds its memory budget.
        data_mib: number_from_environment("DRILL_DATA_MIB").unwrap_or(1_200),
        idle_regions: number_from_environment("DRILL_REGIONS").unwrap_or(1_000),
        program: text_from_environment("SKERRY_PROGRAM").map_or_else(binary, PathBuf::from),
        previous_program: text_from_environment("SKERRY_BEFORE").map(PathBuf::from),
        directory: target_directory().join(format!("everything/{seed}")),
    }
});

#[test]
#[ignore = "nightly"]
fn one_cluster_bears_all_loads_under_all_faults() {
    if !root::is_in_namespaces() {
        return run_in_namespaces();
    }
    let Settings { seed, minutes, directory, .. } = &*SETTINGS;
    println!("drill: DRILL_SEED={seed} DRILL_MINUTES={minutes}");
    // Never dropped: its threads and processes end with the namespaces.
    let cluster = Box::leak(Box::new(Deployment::new()));
    attempt("the drill", || drill(cluster));
    let is_good = record().is_good();
    if !is_good {
        cluster.diagnose("end");
    }
    cluster.save_logs();

    let mut record = record();
    verdicts::add(&mut record);
    fs::write(directory.join("report.html"), report::page(&record)).unwrap();
    for (name, verdict) in &record.verdicts {
        progress(format!("{}: {name}: {}", verdict.word(), verdict.reasons.join("; ")));
    }
    println!("drill: the report is {}/report.html", directory.display());
    assert!(record.is_good(), "a verdict is bad");
}

fn drill(cluster: &'static Deployment) {
    begin_phase("start");
    background("monitor", || monitor::report_progress(cluster));
    cluster.found();
    background("monitor", || monitor::measure(cluster));
    background("health", || monitor::follow_health(cluster));
    idle::create_regions(cluster);
    let mut loads = Loads::start(cluster);
    let mut standby = Standby::start(cluster);
    cluster.until_repaired();

    record().span.start = now();
    let reshaping = background("regions", || faults::split_and_merge(cluster));
    if let Some(previous) = &SETTINGS.previous_program {
        let outcome = attempt("upgrade", || upgrade::run(cluster, &mut standby, previous));
        record().span.end = now();
        assert!(outcome.is_some(), "it was given up");
    } else {
        let reasons = vec!["SKERRY_BEFORE does not name an older binary".into()];
        record().verdicts.insert("upgrade".into(), Verdict { holds: None, reasons });
    }

    loads.add_hostile(cluster);
    let tenant = attempt("passwords", || passwords::create_tenant(cluster));
    let passwords = tenant.map(|()| background("passwords", move || passwords::run(cluster)));

    begin_phase("faults");
    record().faults_began = Some(now());
    let end = now() + 60.0 * SETTINGS.minutes as f64;
    // Even if the faults end early, the final checks show whether data was lost.
    attempt("repair", || faults::inflict_until(cluster, end));
    record().span.end = now();
    record().are_faults_over = true;
    reshaping.join().expect("its panics are caught");

    attempt("repair", || faults::kill_all(cluster));
    loads.stop(cluster);
    let acknowledged = passwords.and_then(|thread| thread.join().expect("its panics are caught"));
    attempt("zones", || faults::check_zones(cluster));
    attempt("replicas", || faults::compare_replicas(cluster));
    attempt("standby", || standby.promote_and_compare(cluster));
    if let Some(acknowledged) = acknowledged {
        attempt("passwords", || acknowledged.check_all_copies(cluster, standby.etcd));
    }
}

fn renew(directory: &Path) {
    let _if_any = fs::remove_dir_all(directory);
    fs::create_dir_all(directory).expect("the target directory is writable");
}

fn run_in_namespaces() {
    if let Some(device) = ["/dev/fuse", "/dev/loop-control", "/dev/net/tun"]
        .iter()
        .find(|device| fs::File::open(device).is_err())
    {
        return report_skipped("everything at once", &format!("it needs root, and {device}"));
    }

    let tools = ["juicefs", "kube-apiserver", "mkfs.ext4", "openssl", "ip"];
    if let Some(tool) =
        tools.iter().find(|tool| Command::new(tool).arg("--version").output().is_err())
    {
        return report_skipped("everything at once", &format!("{tool} is not installed"));
    }

    let _alone = install_lock("everything");
    match skerry_tests::go::build(Path::new("./loads"), &loads::program()) {
        Err(reason) if reason == skerry_tests::go::NOT_INSTALLED => {
            return report_skipped("everything at once", &reason);
        }
        built => built.expect("the loads compile"),
    }

    // Always the same place, so that the gigabytes of a failed run go with the next.
    let data = target_directory().join("everything/data");
    renew(&data);
    renew(&SETTINGS.directory);

    let status = root::unshare(&["--pid", "--kill-child", "--mount-proc"])
        .arg(std::env::current_exe().expect("a running test knows its own path"))
        .args(["one_cluster_bears", "--include-ignored", "--nocapture"])
        .env("TMPDIR", &data)
        .env("DRILL_SEED", SETTINGS.seed.to_string())
        .status();
    assert!(
        status.expect("util-linux is installed").success(),
        "the disks and backups stay in {} until the next run",
        data.display()
    );

    renew(&data);
    // A test binary also succeeds if it has run no test.
    assert!(SETTINGS.directory.join("report.html").exists(), "the drill has not run");
}
