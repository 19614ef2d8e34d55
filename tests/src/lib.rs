//! Support code for the system tests, and a guide to which kind of test to write.
//!
//! | to show that | write | in |
//! | --- | --- | --- |
//! | one module does what its header says | a golden script or a unit test | that crate |
//! | threads may interleave in any order | a scenario of two to four threads | `tests/quick/tests/interleavings/` |
//! | two implementations agree | one script for both, and a mirror under random operations | that crate |
//! | the course's tests hold, by name | a lab: `test_..._1` | `tests/labs/main.rs` |
//! | an engine is durable under power loss | a power cut over its files | `tests/processes/power_loss.rs` |
//! | so is a store that is killed or has a full disk | a process test | `tests/processes/crashes.rs` |
//! | a cluster keeps serving when disks are full | a drill | `tests/drills/full_disks.rs` |
//! | a cluster keeps its guarantees when stores are killed | a process test | `tests/chaos.rs` |
//! | transactions are serializable under faults | a step or a client | `tests/chaos/serializability/mod.rs` |
//! | old versions are collected | a process test | `tests/processes/gc/mod.rs` |
//! | deadlocks are detected | a process test | `tests/processes/deadlocks.rs` |
//! | corrupted files are found and not served | a process test | `tests/processes/corruption.rs` |
//! | the main ways through the binary work, after every edit | one of ten short tests | `kv/cli/tests/smoke.rs` |
//! | the binary behaves: flags, messages, signals, `kill -9` | a process test | `tests/processes/program.rs` |
//! | many clusters start and stop at once on free ports | a process test | `tests/processes/starts.rs` |
//! | many commands go through one stream | a process test | `tests/processes/wire/mod.rs` |
//! | malformed requests do no harm | a process test | `tests/processes/bad_input.rs` |
//! | no request ends a process or reaches foreign keys | nothing: they are generated | `tests/fuzz/main.rs` |
//! | the demo draws and cleans up after itself | a process test in a terminal | `tests/processes/demo.rs` |
//! | the web UI shows what `ctl` says | a process test in a [`browser`] | `tests/processes/page/mod.rs` |
//! | a cluster survives parts that stay down, hang or fill up | a drill | `tests/drills.rs` |
//! | features work together, under all faults | a load or a fault | `tests/everything/main.rs` |
//! | an alert fires, and the dashboard's queries find data | a drill under [`prometheus`] | `tests/drills/alerts.rs` |
//! | the scheduler places replicas of real stores | a process test | `tests/placement.rs` |
//! | documented commands work | nothing: they are found automatically | `tests/processes/typed/mod.rs` |
//! | a program on a language's page works | nothing: [`snippets`] finds it | `tests/processes/languages/mod.rs` |
//! | third-party clients work | a process test through that client | `tests/processes/clients/mod.rs` |
//! | they also work while stores die and leaders move | a soak scenario | `tests/soak.rs` |
//! | release files are consistent | a comparison, or a run of a script | `tests/processes/packaging.rs` |
//! | the library keeps its guarantees | a test in-process, or with a killed process | `tests/processes/embedded.rs` |
//! | a rule of style that a machine can check | a rule | `tests/quick/tests/tidy/main.rs` |
//!
//! [`skerry_sim`] is a cluster in virtual time, with the labs' driver and the checkers of histories.
//!
//! The modules here serve process tests. Start with [`cluster`], which runs a cluster of processes, and [`workload`],
//! which writes to it and checks that nothing is lost. [`process`] starts a single process, [`client`] and
//! [`batch_commands`] talk to it without retries, [`power_loss`] cuts its power, [`corruption`] corrupts its files,
//! [`terminal`] is a pseudo-terminal, [`python`] installs the Python client, and [`wait`] is the only clock. A process
//! test costs a second and is sensitive to machine load, so write one only where nothing cheaper will do.

pub mod batch_commands;
pub mod browser;
pub mod client;
pub mod cluster;
pub mod corruption;
pub mod etcd;
pub mod go;
pub mod http;
pub mod java;
pub mod javascript;
pub mod link_shape;
pub mod local_cluster;
pub mod machine;
pub mod network;
mod packet_relay;
pub mod power_loss;
pub mod preload;
pub mod process;
pub mod prometheus;
pub mod proxy;
pub mod python;
pub mod root;
pub mod s3;
pub mod scheduler_proxy;
pub mod skewed_clock;
pub mod slow_disk;
pub mod small_disk;
pub mod snippets;
pub mod terminal;
pub mod wait;
pub mod workload;

use std::fs::File;
use std::io::Write as _;

pub use skerry_sim::{number_from_environment, text_from_environment};

/// Reports that something cannot be tested on this machine. `tests/run` counts the calling test as skipped.
pub fn report_skipped(what: &str, why: &str) {
    let test = text_from_environment("NEXTEST_TEST_NAME")
        .or_else(|| std::thread::current().name().map(String::from))
        .unwrap_or_default();
    let line = format!("{test} {what}: {}\n", why.trim().replace('\n', " "));

    // Test runners hide the output of a passing test, and know no way to skip one that has begun.
    let written = match text_from_environment("SKERRY_SKIPPED_FILE") {
        Some(path) => File::options()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(line.as_bytes())),
        None => write!(std::io::stderr(), "\nSKIPPED: {line}"),
    };
    written.expect("a skipped test can be reported");
}

/// Whether this is a run of `make nightly`: drills at full size, on a machine that runs nothing else.
pub fn is_full_size() -> bool {
    text_from_environment("TIER").is_some_and(|tier| tier == "nightly")
}

/// Prints a latency or a rate for `make bench WHAT=faults`. No test passes or fails on one, because a machine may be
/// arbitrarily slow. `reference` is the goal, or a value from the same run to compare with.
pub fn report_measurement(what: &str, value: &dyn std::fmt::Debug, reference: &str) {
    // With one test thread, libtest leaves the line with the test's name open.
    println!("\nmeasured: {what}: {value:.2?} ({reference})");
}
