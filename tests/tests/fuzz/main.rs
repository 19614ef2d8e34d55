//! Sends generated requests for every call of the `.proto` files to a real cluster with TLS, in each role.
//!
//! 1. Each seed gets a new `cluster`, since an admin soon ruins one. It has pairs and locks on both sides of the
//!    fuzzer's own `keys`. The seed also decides whether garbage is collected.
//! 2. The `generator` makes requests from the `schema`. Many are in flight, so that they meet at latches and locks.
//!    After each wave it gets new keys, timestamps and routes. Each wave also has requests for keys over `http`.
//! 3. In the end the cluster must still serve, and stop without a panic.
//!
//! `etcd` does the same on the ports of etcd's API.
//!
//! **Invariant.** A limited client neither sees nor changes foreign data. The other roles must do both, which shows
//! that the checks can fail.
//!
//! Not covered: huge requests, the HTTP API of PD, and the role `node`. A seed repeats the choices, but not
//! the timestamps or the order of arrival; so only `make nightly` runs this, and each finding needs a test of its own.

mod cluster;
mod etcd;
mod generator;
mod http;
mod keys;
mod schema;
mod wire;

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use skerry_base::random::Rng;
use skerry_tests::http::Response;
use skerry_tests::number_from_environment;
use skerry_tests::wait::Stopwatch;

use crate::cluster::{Cluster, LIMITED};
use crate::generator::Generator;
use crate::keys::{Keys, SECRET};
use crate::schema::{Call, Schema};

/// For each of the four tests.
const REQUESTS: u64 = 250_000;
const REQUESTS_PER_SEED: u64 = 10_000;
const REQUESTS_PER_WAVE: u64 = 100;
const HTTP_REQUESTS_PER_WAVE: u64 = 20;
const IN_FLIGHT: usize = 32;
/// Unless each of these succeeds at times, the requests do not get past the first checks.
const ESSENTIAL: [&str; 10] = [
    "RawPut",
    "KvScan",
    "KvPessimisticLock",
    "KvPrewrite",
    "KvCommit",
    "WatchRegions",
    "WatchLog",
    "WatchPage",
    "WatchLocks",
    "WatchDeletions",
];

#[derive(Default)]
struct Tally {
    /// For each path: the requests sent, and those that succeeded.
    calls: BTreeMap<String, (u64, u64)>,
    /// The first response with foreign data, and the first change to such data.
    seen: Option<String>,
    seen_by_http: Option<String>,
    /// The paths of all calls that have returned foreign data.
    seen_by: BTreeSet<String>,
    changed: Option<String>,
}

impl Tally {
    fn print(&self) {
        for (path, (sent, succeeded)) in &self.calls {
            println!("{succeeded:>6} of {sent:>6} without an error: {path}");
        }
    }

    fn count_http(&mut self, (request, response): (http::Request, Option<Response>)) {
        let (sent, succeeded) = self.calls.entry(request.name).or_default();
        *sent += 1;
        let Some(response) = response else { return };
        *succeeded += u64::from(response.status < 300);
        let exchange = format!("{} {} returned {}", request.head, request.body, response.text());
        assert_ne!(response.status, 500, "{exchange}");
        let is_explained = || response.body.is_empty() || response.json()["error"].is_string();
        assert!(response.status < 400 || is_explained(), "{exchange}");
        if exchange.contains(SECRET) {
            self.seen_by_http.get_or_insert(exchange);
        }
    }

    fn count(&mut self, (call, request, responses): (&Call, Vec<u8>, Vec<Vec<u8>>)) {
        let (sent, succeeded) = self.calls.entry(call.path.clone()).or_default();
        *sent += 1;
        *succeeded +=
            u64::from(responses.first().is_some_and(|response| call.is_success(response)));
        let all = responses.concat();
        if String::from_utf8_lossy(&all).contains(SECRET) && self.seen_by.insert(call.path.clone())
        {
            let request = request.escape_ascii();
            let all = all.escape_ascii();
            self.seen.get_or_insert(format!("{} of {request} returned {all}", call.path));
        }
    }
}

async fn run_seed(holder: &str, keys: Keys, seed: u64, tally: &mut Tally) {
    let collects = seed % 4 >= 2;
    println!("seed {seed}: {holder}, {keys:?}, garbage collection: {collects}");
    let schema = Schema::read();
    let mut rng = Rng::for_purpose(seed, holder);
    let mut cluster = Cluster::start(holder, keys, collects).await;

    let foreign_ts = cluster.write_foreign_data().await;
    let before = cluster.foreign_data().await;
    assert!(before.iter().all(|entry| entry.contains(SECRET)), "{before:#?}");

    let mut in_flight = FuturesUnordered::new();
    let mut by_http = tokio::task::JoinSet::new();
    for number in 0..REQUESTS_PER_SEED / REQUESTS_PER_WAVE {
        let wave = cluster.wave(number, foreign_ts).await;
        for _ in 0..HTTP_REQUESTS_PER_WAVE {
            by_http.spawn(cluster.http(http::request(&wave, &mut rng)));
        }

        for _ in 0..REQUESTS_PER_WAVE {
            let call = schema.pick(&mut rng);
            let (store, request) = Generator::request(&schema, &wave, &mut rng, call);
            let channel = cluster.channel(call.is_for_store().then_some(store));
            let responses = tokio::spawn(wire::send(channel, call.path.clone(), request.clone()));
            in_flight.push(async move { (call, request, responses.await.expect("it only sends")) });
            if in_flight.len() == IN_FLIGHT {
                tally.count(in_flight.next().await.expect("there are some"));
            }
        }
    }

    for ended in in_flight.collect::<Vec<_>>().await {
        tally.count(ended);
    }
    for ended in by_http.join_all().await {
        tally.count_http(ended);
    }

    let after = cluster.foreign_data().await;
    if let Some((before, after)) = before.iter().zip(&after).find(|(old, new)| old != new) {
        tally.changed.get_or_insert(format!("{before} became {after}"));
    }

    cluster.stop().await;
}

/// The seeds take turns with `layouts`.
async fn fuzz(holder: &str, layouts: &[Keys]) {
    let first = number_from_environment("FIRST_SEED").unwrap_or(0);
    let seeds = number_from_environment("SEEDS").unwrap_or(REQUESTS / REQUESTS_PER_SEED);
    let mut tally = Tally::default();
    let watch = Stopwatch::start();

    for seed in first..first + seeds {
        run_seed(holder, layouts[seed as usize % layouts.len()], seed, &mut tally).await;
        if holder == LIMITED {
            assert_eq!(
                [&tally.seen, &tally.seen_by_http, &tally.changed],
                [&None; 3],
                "seed {seed}"
            );
        }
    }

    tally.print();
    println!("{} requests in {:.0?}", seeds * REQUESTS_PER_SEED, watch.elapsed());

    for name in ESSENTIAL {
        assert!(tally.calls[&format!("/tikvpb.Tikv/{name}")].1 > 0, "no {name} has succeeded");
    }
    for (name, (_, succeeded)) in tally.calls.iter().filter(|(name, _)| name.contains(" /kv/")) {
        assert!(*succeeded > 0 || name.starts_with("HEAD"), "no {name} has succeeded");
    }

    if holder != LIMITED {
        assert!(tally.seen_by_http.is_some(), "foreign data was never read over HTTP");
        for name in ["KvScan", "WatchLog", "WatchPage"] {
            assert!(
                tally.seen_by.contains(&format!("/tikvpb.Tikv/{name}")),
                "{name} has never read foreign data"
            );
        }
        assert!(tally.changed.is_some(), "foreign data was never changed");
    }
}

#[tokio::test]
#[ignore = "nightly"]
async fn a_client_limited_to_a_range_reaches_no_other_key() {
    fuzz(LIMITED, &[Keys::Range]).await;
}

#[tokio::test]
#[ignore = "nightly"]
async fn a_client_limited_to_a_keyspace_reaches_no_other_key() {
    fuzz(LIMITED, &[Keys::Keyspace]).await;
}

#[tokio::test]
#[ignore = "nightly"]
async fn random_client_requests_crash_no_process() {
    fuzz("client", &[Keys::Range, Keys::Keyspace]).await;
}

#[tokio::test]
#[ignore = "nightly"]
async fn random_admin_requests_crash_no_process() {
    fuzz("admin", &[Keys::Range, Keys::Keyspace]).await;
}
