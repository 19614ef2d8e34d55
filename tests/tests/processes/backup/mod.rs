//! Tests backups, restores, imports and exports of real clusters through `skerry ctl`. This file has the shared
//! helpers.

mod bulk;
mod disasters;
mod empty_key;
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
use skerry_client::{Client, Options};
use skerry_tests::process::{Launcher, Process, ProcessOutput, TestEnv, ctl};
use skerry_tests::wait::WAIT_TIMEOUT;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Starts a playground of one store, with its data in `name`.
fn cluster(env: &TestEnv, name: &str) -> (Process, SocketAddr) {
    started(env.playground().flag("--data-dir", env.path(name)))
}

fn started(launch: Launcher) -> (Process, SocketAddr) {
    (launch.start(), launch.addresses().scheduler)
}

fn command(address: SocketAddr, words: &str) -> Launcher {
    let launch = Launcher::new("ctl").flag("--scheduler-addr", address.to_string());
    words.split(' ').fold(launch, |launch, word| launch.arg(word))
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn run(address: SocketAddr, words: &str) -> String {
    let ended = ctl(address, words);
    ended.assert_success();
    ended.stdout
}

#[track_caller]
fn json(address: SocketAddr, words: &str) -> Value {
    parsed(ctl(address, &format!("--json {words}")))
}

#[track_caller]
fn parsed(ended: ProcessOutput) -> Value {
    ended.assert_success();
    serde_json::from_str(&ended.stdout).expect("it prints JSON")
}

#[track_caller]
fn until_health_says(address: SocketAddr, words: &str) {
    skerry_tests::wait::until(words, || {
        let health = ctl(address, "health");
        (health.stdout + &health.stderr).contains(words).then_some(())
    });
}

fn place(env: &TestEnv, name: &str) -> String {
    env.path(name).display().to_string()
}

async fn connect(address: SocketAddr) -> Client {
    let client = Client::connect(&address.to_string()).await.expect("a cluster");
    client.with_options(Options::default().with_timeout(WAIT_TIMEOUT).with_repeat_raw_writes(true))
}

async fn raw_pairs(client: &Client) -> Pairs {
    client.raw().stream(..).try_collect().await.expect("a scan")
}

async fn txn_pairs(client: &Client) -> Pairs {
    let txn = client.begin().await.expect("a timestamp");
    txn.stream(..).try_collect().await.expect("a scan")
}

/// Returns a small cluster's pairs as `a=1 b=2 | r=3`: the transactional ones, then the raw ones.
async fn contents(client: &Client) -> String {
    let shown = |pairs: Pairs| {
        let each = pairs
            .iter()
            .map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        each.collect::<Vec<_>>().join(" ")
    };
    format!("{} | {}", shown(txn_pairs(client).await), shown(raw_pairs(client).await))
}

/// Writes `count` transactional pairs of a kilobyte that does not compress, spread over the alphabet.
async fn fill(client: &Client, count: u64) {
    let pair = |number: u64| {
        let words = (0..128).map(|word| skerry_base::time::splitmix64(number << 8 | word));
        let key = format!("{}-fill-{number}", char::from(b'a' + (number % 26) as u8));
        (key, words.flat_map(u64::to_le_bytes).collect::<Vec<_>>())
    };
    for first in (0..count).step_by(1_000) {
        let numbers = first..count.min(first + 1_000);
        client
            .transaction(async |txn| txn.put_many(numbers.clone().map(pair)))
            .await
            .expect("a commit");
    }
}

/// Writes `count` raw pairs of 4,000 bytes.
async fn fill_raw(client: &Client, count: usize) {
    let pairs =
        (0..count).map(|number| (format!("key-{number:05}"), format!("{number:05}").repeat(800)));
    client.raw().put_many(pairs).await.expect("a put");
}
