//! A third-party client in a *storm* of faults: the crate `tikv-client` works on regions that keep splitting, while a
//! leader is moved every second and a store is killed every ten.
//!
//! A call may fail or time out, and the client then carries on. Regardless of such errors:
//!
//! * money is moved, not made: every snapshot of all accounts has the same sum;
//! * a large transaction is visible entirely or not at all, in forward and reverse scans;
//! * a counter counts every step that was acknowledged, and at most those that may have happened;
//! * a raw key holds the last acknowledged put, or one of unknown outcome.
//!
//! Only `make nightly` runs it.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use skerry_base::time::splitmix64;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{Stopwatch, sleep_for_async};
use skerry_tests::{client, number_from_environment};

#[path = "soak/scenarios.rs"]
mod scenarios;

/// The default number of rounds, and the length of each.
const ROUNDS: u64 = 10;
const SECONDS: u64 = 60;
/// Between two moves of a leader.
const SHUFFLE: Duration = Duration::from_secs(1);
/// A store is killed after this many moves.
const SHUFFLES_A_KILL: u64 = 10;
/// How long it stays dead, in moves.
const SHUFFLES_DEAD: u64 = 2;

/// Counts of injected faults.
#[derive(Default)]
struct FaultCounts {
    leaders_moved: u64,
    stores_killed: u64,
}

/// Requests a leader transfer for a random region. The scheduler may refuse.
async fn shuffle(cluster: &Cluster, draw: u64) -> Option<()> {
    let regions = cluster.regions().ok()?;
    let region = regions.get(draw as usize % regions.len().max(1))?;
    let leader = region.leader?.store_id;
    let peers = &region.region.as_ref()?.peers;
    let others: Vec<u64> =
        peers.iter().map(|peer| peer.store_id).filter(|store| *store != leader).collect();

    let transferee = others.get((draw >> 32) as usize % others.len().max(1))?;
    let wish = json!({
        "name": "transfer-leader",
        "region_id": region.region.as_ref()?.id,
        "to_store_id": transferee,
    });

    let scheduler = cluster.address();
    let wish = wish.to_string();
    let path = "/pd/api/v1/operators";
    let asked = tokio::task::spawn_blocking(move || {
        client::http_with_body(scheduler, "POST", path, &wish).0
    });

    (asked.await.ok()? == 200).then_some(())
}

/// Injects faults for a while.
async fn storm(cluster: &Cluster, time: Duration, draw: &mut u64, faults: &mut FaultCounts) {
    let watch = Stopwatch::start();
    let mut moves = 0;
    let mut dead = None;

    while watch.elapsed() < time {
        *draw = splitmix64(*draw);
        sleep_for_async(SHUFFLE).await;
        moves += 1;
        faults.leaders_moved += u64::from(shuffle(cluster, *draw).await.is_some());

        if moves % SHUFFLES_A_KILL == 0 {
            let victim = (*draw >> 40) as usize % cluster.stores().count();
            cluster.store(victim).kill();
            faults.stores_killed += 1;
            dead = Some((victim, moves));
        }

        if let Some((victim, since)) = dead
            && moves >= since + SHUFFLES_DEAD
        {
            cluster.store(victim).start();
            dead = None;
        }

        cluster.assert_alive();
    }

    if let Some((victim, _)) = dead {
        cluster.store(victim).start();
    }
}

/// Regions as small as in the tests of that crate. Old locks are resolved by the stores after some seconds: this client
/// cannot get past a secondary lock whose primary was never written (tikv/client-rust#543), or an expired lock of an
/// async commit (tikv/client-rust#528), and a killed store leaves such locks.
const CONFIGURATION: &str = "[raftstore]\nregion-keys-max = 10\n\
                             [scheduler]\ngc-life-time = '10s'\ngc-interval = '5s'\n";

fn count(scheduler: SocketAddr) -> u64 {
    let (_, body) = client::http(scheduler, "GET", "/pd/api/v1/regions");
    let regions: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    regions["count"].as_u64().expect("a number")
}

#[ignore = "nightly"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_keep_their_guarantees_under_kills_splits_and_leader_moves() {
    let rounds = number_from_environment("SOAK_ROUNDS").unwrap_or(ROUNDS);
    let seconds = number_from_environment("SOAK_SECONDS").unwrap_or(SECONDS);
    let mut draw = number_from_environment("SOAK_SEED").unwrap_or(2026);

    for round in 1..=rounds {
        let cluster = Cluster::builder().separate_processes(1, 3).config(CONFIGURATION).start();
        let scheduler = cluster.address();
        let scenarios = scenarios::Scenarios::begin(scheduler).await;

        let mut faults = FaultCounts::default();
        storm(&cluster, Duration::from_secs(seconds), &mut draw, &mut faults).await;
        scenarios.get_on().await;
        let counts = scenarios.end().await;

        let regions = count(scheduler);
        cluster.wait_until_replicated(3);
        cluster.stop();

        println!(
            "soak: round {round}: {} leaders moved, {} stores killed, {regions} regions; {counts}",
            faults.leaders_moved, faults.stores_killed
        );
        assert!(regions > 10, "the regions were not cut");
        assert!(faults.leaders_moved > 0 && faults.stores_killed > 0, "there was no storm");
    }
}
