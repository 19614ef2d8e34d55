//! Gets, puts and compare-and-swaps on a few raw keys. Porcupine checks that their history is linearizable.
//!
//! They use the Rust client: the Go client repeats a write whose response was lost, which may then take effect twice.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use skerry_base::random::Rng;
use skerry_client::{Client, Options, Swapped};
use skerry_client_core::blocking::block_on;
use skerry_tests::wait::sleep_for_async;

use crate::deployment::{Deployment, finish};
use crate::record::{now, record};
use crate::{SETTINGS, loads};

const CLIENTS: usize = 6;
const KEYS: u64 = 6;
/// All clients begin at multiples of this, so that their operations overlap.
const PERIOD_SECONDS: f64 = 0.25;

pub(crate) fn key(rng: &mut Rng) -> String {
    format!("register/{}", rng.below(KEYS))
}

pub(crate) fn run(cluster: &Deployment) {
    // Each has its own routes, so that one may still ask a leader that another knows to be deposed.
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let options = Options::default().with_replica_reads(number % 3 == 0);

            work(cluster.client().as_async().with_options(options), number)
        })
        .collect();

    let file = SETTINGS.directory.join("registers.json");
    let history = block_on(join_all(clients)).concat();
    std::fs::write(&file, format!("[{}]", history.join(",\n"))).expect("the directory is writable");

    let judge = loads::tool(loads::program(), &format!("registers {}", file.display()));
    for line in finish(&judge).stdout.lines() {
        loads::note(line);
    }
}

async fn work(client: Client, number: usize) -> Vec<String> {
    let mut rng = Rng::for_purpose(SETTINGS.seed, &format!("register {number}"));
    let mut history = Vec::new();
    let mut known = BTreeMap::<String, String>::new();

    while !record().are_loads_over {
        sleep_for_async(Duration::from_secs_f64(PERIOD_SECONDS - now() % PERIOD_SECONDS)).await;

        // The first two only read: a write would soon lead them away from a deposed leader.
        let kind = if number < 2 { "get" } else { ["get", "put", "swap"][rng.index(3)] };
        let key = key(&mut rng);
        let new = format!("{number}-{}", history.len());
        let old = known.entry(key.clone()).or_default();

        let began = now();
        let client = client.with_deadline(Duration::from_secs(10));
        let outcome = match kind {
            "get" => client.raw().get(&key).await,
            "put" => client.raw().put(&key, new.clone()).await.map(|()| None),
            _ => {
                let expected = Some(old.as_bytes()).filter(|value| !value.is_empty());
                let swap =
                    client.raw().compare_and_swap(&key, expected, Some(new.as_bytes()), 0).await;
                swap.map(|outcome| match outcome {
                    Swapped::Yes => expected.map(Vec::from),
                    Swapped::No(found) => found,
                })
            }
        };

        let ended = now();
        let is_done = outcome.is_ok();
        record().count(if kind == "get" { "reads" } else { "registers" }, is_done, ended - began);

        let seen = outcome.ok().flatten().unwrap_or_default().escape_ascii().to_string();
        let access = json!({"client": number, "key": key, "kind": kind, "old": old, "new": new, "seen": seen,
            "began": (began * 1e9) as u64, "ended": (ended * 1e9) as u64, "unknown": !is_done});
        history.push(access.to_string());
        *old =
            if is_done && (kind == "put" || kind == "swap" && seen == *old) { new } else { seen };
    }

    history
}
