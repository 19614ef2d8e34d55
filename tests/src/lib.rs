//! Support code for the system tests, and a guide to which kind of test to write.
//!
//! | to show that | write | in |
//! | --- | --- | --- |
//! | one module does what its header says | a golden script or a unit test | that crate |
//! | threads may interleave in any order | a scenario of two to four threads | `tests/interleavings.rs` |
//! | two implementations agree | one script for both, and a mirror under random operations | that crate |
//! | the course's tests hold, by name | a lab: `test_..._1` | `tests/labs.rs` |
//! | an engine is durable under power loss | a power cut over its files | `tests/processes/power_loss.rs` |
//! | so is a store that is killed or has a full disk | a process test | `tests/processes/crashes.rs` |
//! | a cluster keeps serving when disks are full | a drill | `tests/drills/full_disks.rs` |
//! | a cluster keeps its guarantees when stores are killed | a process test | `tests/chaos.rs` |
//! | old versions are collected | a process test | `tests/processes/gc.rs` |
//! | deadlocks are detected | a process test | `tests/processes/deadlocks.rs` |
//! | damaged files are found and not served | a process test | `tests/processes/damage.rs` |
//! | the binary behaves: flags, messages, signals, `kill -9` | a process test | `tests/processes/program.rs` |
//! | many clusters start and stop at once on free ports | a process test | `tests/processes/starts.rs` |
//! | many commands go through one stream | a process test | `tests/processes/wire.rs` |
//! | malformed requests do no harm | a process test | `tests/processes/bad_input.rs` |
//! | the demo draws and cleans up after itself | a process test in a terminal | `tests/processes/demo.rs` |
//! | the page shows what `ctl` says | a process test in a [`browser`] | `tests/processes/page.rs` |
//! | a cluster survives parts that stay down, hang or fill up | a drill | `tests/drills.rs` |
//! | an alert fires, and the board's queries find data | a drill under [`prometheus`] | `tests/drills/alerts.rs` |
//! | the scheduler places replicas of real stores | a process test | `tests/placement.rs` |
//! | documented commands work | nothing: they are found automatically | `tests/processes/typed.rs` |
//! | third-party clients work | a process test through that client | `tests/processes/clients.rs` |
//! | they also work while stores die and leaders move | a soak scenario | `tests/soak.rs` |
//! | release files are consistent | a comparison, or a run of a script | `tests/processes/packaging.rs` |
//! | the library keeps its guarantees | a test in-process, or with a killed process | `tests/processes/embedded.rs` |
//! | a rule of style that a machine can check | a rule | `tests/tidy.rs` |
//!
//! [`sim`] is a cluster in virtual time; [`lab`] lets a test drive one. [`checker`] checks histories.
//!
//! The other modules serve process tests: [`process`] starts the binary, [`client`] and [`commands`] talk to it,
//! [`power_loss`] cuts its power, [`slow_disk`] delays its syncs (both by [`preload`]), [`chaos`] runs a cluster of
//! processes, [`director`] places its replicas, [`proxy`] partitions its stores, [`damage`] corrupts their files,
//! [`small_disk`] fills up, [`terminal`] is a pseudo-terminal, [`python`] installs the Python client, and [`wait`] is
//! the only clock. A process test costs a second and is sensitive to machine load, so write one only where nothing
//! cheaper will do.

pub mod browser;
pub mod chaos;
pub mod checker;
pub mod client;
pub mod commands;
pub mod damage;
pub mod director;
pub mod go;
pub mod lab;
pub mod local_cluster;
pub mod members;
pub mod network;
pub mod power_loss;
pub mod preload;
pub mod process;
pub mod prometheus;
pub mod proxy;
pub mod python;
pub mod s3;
pub mod sim;
pub mod slow_disk;
pub mod small_disk;
pub mod terminal;
pub mod wait;

/// Whether this is CI, where a test that cannot run must fail because a warning would go unread.
#[allow(clippy::disallowed_methods)] // Tests read the environment here and nowhere else.
pub fn is_unattended() -> bool {
    std::env::var("CI").is_ok_and(|value| !value.is_empty() && value != "false" && value != "0")
}

/// Returns an environment variable, unless it is unset or empty.
#[allow(clippy::disallowed_methods)] // Tests read the environment here and nowhere else.
pub fn text_from_environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// The same, as a number.
pub fn number_from_environment(name: &str) -> Option<u64> {
    let text = text_from_environment(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Prints a warning that something is not tested on this machine, and why. Fails in CI.
#[track_caller]
pub fn not_tested(what: &str, why: &str) {
    let line = format!("NOT TESTED: {what}: {why}");
    assert!(!is_unattended(), "{line}");
    // Bypass the test runner's capture, which hides the output of passing tests.
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("\n{line}\n").as_bytes());
}
