//! Tests backups, restores, imports and exports of real clusters through `skerry ctl`.
//!
//! A typical test starts a source and a target cluster, writes to the source, backs it up, restores the backup into the
//! target, and compares their pairs. This file has the helpers for these steps. They identify a cluster by the address
//! of its scheduler, which most tests call `from` or `to`.

mod bulk;
mod disasters;
mod empty_key;
mod etcd_isolation;
mod etcd_users;
mod faults;
mod forgotten_promotion;
mod incremental;
mod load;
mod locations;
mod locks;
mod log;
mod moments;
mod moving;
mod ownership;
mod range_deletions;
mod replaced;
mod restorable;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::TryStreamExt as _;
use serde_json::Value;
use skerry_base::time::splitmix64;
use skerry_client::{Client, Options};
use skerry_tests::process::{Launcher, Process, ProcessOutput, TestEnv, ctl};
use skerry_tests::wait::{WAIT_TIMEOUT, until};

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

// ---- Starting clusters ------------------------------------------------------------------------------

/// Starts a playground with one store, and its data in the directory `name`. See [`start_with_address`].
fn start_cluster(env: &TestEnv, name: &str) -> (Process, SocketAddr) {
    start_with_address(env.playground().flag("--data-dir", env.path(name)))
}

/// Starts a process, and returns it with the address of its scheduler. Dropping the process kills it.
fn start_with_address(launcher: Launcher) -> (Process, SocketAddr) {
    (launcher.start(), launcher.addresses().scheduler)
}

// ---- Running `skerry ctl`, with arguments that are separated by spaces ------------------------------

/// Prepares a command without running it, so that the test can run it in the background or set its environment.
fn ctl_launcher(address: SocketAddr, arguments: &str) -> Launcher {
    Launcher::new("ctl").flag("--scheduler-addr", address.to_string()).args(arguments)
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
fn ctl_ok(address: SocketAddr, arguments: &str) -> String {
    let output = ctl(address, arguments);
    output.assert_success();
    output.stdout
}

/// Like [`ctl_ok`], with `--json`.
#[track_caller]
fn ctl_json(address: SocketAddr, arguments: &str) -> Value {
    json_output(ctl(address, &format!("--json {arguments}")))
}

/// Checks that a command has succeeded, and parses its stdout.
#[track_caller]
fn json_output(output: ProcessOutput) -> Value {
    output.assert_success();
    serde_json::from_str(&output.stdout).expect("the command prints JSON")
}

/// Waits until the output of `ctl health` contains `text`, whether or not the cluster is healthy.
#[track_caller]
fn until_health_reports(address: SocketAddr, text: &str) {
    until(&format!("health reports {text:?}"), || {
        let health = ctl(address, "health");
        (health.stdout.contains(text) || health.stderr.contains(text)).then_some(())
    });
}

/// Returns the path of `name` in the test's directory as a string, for use in a command.
fn path_text(env: &TestEnv, name: &str) -> String {
    env.path(name).display().to_string()
}

// ---- Reading and writing pairs ----------------------------------------------------------------------

/// Connects a client that waits long, and that repeats a raw write whose outcome is unknown.
async fn connect(address: SocketAddr) -> Client {
    let client = Client::connect(&address.to_string()).await.expect("the cluster is ready");
    let options = Options::default().with_timeout(WAIT_TIMEOUT).with_repeat_raw_writes(true);
    client.with_options(options)
}

/// Reads all raw pairs.
async fn raw_pairs(client: &Client) -> Pairs {
    client.raw().stream(..).try_collect().await.expect("the scan succeeds")
}

/// Reads all transactional pairs at the current timestamp.
async fn txn_pairs(client: &Client) -> Pairs {
    let txn = client.begin().await.expect("the scheduler issues a timestamp");
    txn.stream(..).try_collect().await.expect("the scan succeeds")
}

/// Returns all pairs of a small cluster as `a=1 b=2 | r=3`: first the transactional ones, then the raw ones.
async fn contents(client: &Client) -> String {
    let transactional = format_pairs(&txn_pairs(client).await);
    let raw = format_pairs(&raw_pairs(client).await);
    format!("{transactional} | {raw}")
}

fn format_pairs(pairs: &Pairs) -> String {
    let formatted: Vec<String> = pairs
        .iter()
        .map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()))
        .collect();
    formatted.join(" ")
}

/// Writes `count` transactional pairs of 1 KiB. See [`incompressible_pair`].
async fn fill_txn(client: &Client, count: u64) {
    const PAIRS_PER_TRANSACTION: u64 = 1_000;

    for first in (0..count).step_by(PAIRS_PER_TRANSACTION as usize) {
        let end = count.min(first + PAIRS_PER_TRANSACTION);
        client
            .transaction(async |txn| txn.put_many((first..end).map(incompressible_pair)))
            .await
            .expect("the transaction commits");
    }
}

/// Returns a pair whose value is 1 KiB of pseudo-random bytes. The keys are spread over the alphabet: `a-fill-0`,
/// `b-fill-1` and so on.
fn incompressible_pair(number: u64) -> (String, Vec<u8>) {
    let letter = char::from(b'a' + (number % 26) as u8);
    let key = format!("{letter}-fill-{number}");

    let random_numbers = (0..128).map(|index| splitmix64(number << 8 | index));
    let value = random_numbers.flat_map(u64::to_le_bytes).collect();
    (key, value)
}

/// Writes `count` raw pairs of 4,000 bytes, with the keys `key-00000`, `key-00001` and so on.
async fn fill_raw(client: &Client, count: usize) {
    let pair = |number| (format!("key-{number:05}"), format!("{number:05}").repeat(800));
    client.raw().put_many((0..count).map(pair)).await.expect("the write succeeds");
}
