//! Replica placement in a real cluster of a scheduler and four stores, under continuous writes: a store is killed,
//! comes back, loses its disk; a new store is filled; one is drained; the scheduler itself is killed repeatedly.
//!
//! `make test-all` runs small clusters, `make nightly` large ones. Durations and rates are reported, not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde_json::Value;
use skerry_base::time::splitmix64;
use skerry_proto::pdpb::{RequestHeader, TsoRequest};
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};
use skerry_proto::types::Ts;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange, keys};
use skerry_tests::cluster::{Cluster, Placement, get_pd_json, split_evenly};
use skerry_tests::process::ctl;
use skerry_tests::wait::{Stopwatch, sleep_for, sleep_for_async, until, until_within};
use skerry_tests::workload::{
    KeyPattern, Workload, WorkloadBuilder, numbered_value, retrying_client,
};
use skerry_tests::{client, is_full_size, report_measurement};

/// Stores of every cluster here; regions have a replica on three of them.
const STORES: usize = 4;
const REPLICAS: usize = 3;
/// The cluster counts as quiet after this long without operators.
const QUIET: Duration = Duration::from_secs(2);
/// The timeout for steps that move many replicas.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The polling interval. Listing a thousand regions is costly on a busy machine.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Epoch changes per move: one to add the learner, two each to enter and leave the joint state, one to remove.
const CHANGES_PER_MOVE: u64 = 6;

/// Writers that do not saturate the machine.
fn steady_writers(cluster: &Cluster) -> WorkloadBuilder {
    Workload::builder(cluster.address()).writers(8).keys(KeyPattern::PerWriter(200)).value_size(256)
}

/// The scale of the tests.
#[derive(Clone, Copy)]
struct Size {
    /// Of the clusters whose stores die or leave.
    regions: usize,
    /// Of the cluster that is rebalanced, each of `region_bytes`.
    regions_to_spread: usize,
    region_bytes: usize,
    /// Silence after which a store counts as down.
    down_ms: u64,
    /// How long rates are measured, and how long nothing must move at the end.
    measured: Duration,
    rest: Duration,
    scheduler_kills: usize,
}

impl Size {
    fn wanted() -> Size {
        if is_full_size() {
            Size {
                regions: 200,
                regions_to_spread: 1_000,
                region_bytes: 64 << 10,
                down_ms: 10_000,
                measured: Duration::from_secs(15),
                rest: Duration::from_secs(300),
                scheduler_kills: 50,
            }
        } else {
            Size {
                regions: 40,
                regions_to_spread: 60,
                region_bytes: 8 << 10,
                down_ms: 3_000,
                measured: Duration::from_secs(1),
                rest: Duration::from_secs(3),
                scheduler_kills: 10,
            }
        }
    }

    /// The stores share a disk with other tests, and measure it at different moments. So its fullness must not count.
    fn configuration(self) -> String {
        let disconnected = self.down_ms / 2;
        let down = self.down_ms;
        format!(
            "[server]\nstore-heartbeat-interval = '300ms'\n\
             [scheduler]\nstore-disconnect-timeout = '{disconnected}ms'\nmax-store-down-time = '{down}ms'\n\
             high-space-ratio = 1\nlow-space-ratio = 1\n"
        )
    }
}

/// Starts four stores with `regions` evenly spread regions.
fn spread_cluster(size: Size, regions: usize) -> Cluster {
    let cluster =
        Cluster::builder().separate_processes(1, STORES).config(&size.configuration()).start();
    split_evenly(cluster.address(), regions);
    let stores = all_up(&cluster);
    until_quiet(&cluster, |placement| {
        let (most, fewest) = placement.max_and_min_replicas(&stores);
        placement.is_fully_replicated(REPLICAS) && most - fewest <= regions / 10 + 3
    });
    cluster
}

/// Returns the stores that are up.
fn all_up(cluster: &Cluster) -> Vec<u64> {
    let listed = get_pd_json(cluster.address(), "/stores");
    let stores = listed["stores"].as_array().into_iter().flatten();
    let up = stores.filter(|store| store["store"]["state_name"] == "Up");
    up.filter_map(|store| store["store"]["id"].as_u64()).collect()
}

fn state_of(cluster: &Cluster, store: u64) -> String {
    let found = get_pd_json(cluster.address(), &format!("/store/{store}"));
    found["store"]["state_name"].as_str().unwrap_or_default().to_string()
}

/// Waits one interval and returns the placement.
fn next_look(cluster: &Cluster) -> Placement {
    sleep_for(LOOK_INTERVAL);
    Placement::fetch(cluster.address())
}

/// Waits until `holds` and the scheduler has had nothing to do for a while.
fn until_quiet(cluster: &Cluster, holds: impl Fn(&Placement) -> bool) -> Placement {
    let mut since = Stopwatch::start();

    loop {
        let placement = until_within(MOVE_TIMEOUT, "it holds", || {
            let placement = next_look(cluster);
            holds(&placement).then_some(placement)
        });

        if get_pd_json(cluster.address(), "/operators") != Value::Array(Vec::new()) {
            since = Stopwatch::start();
        }
        if since.elapsed() >= QUIET {
            return placement;
        }
    }
}

/// Prints a measurement.
fn print_measurement(sentence: &str) {
    println!("placement: {sentence}");
}

/// Waits until no replica is left on `dead`, and returns how long that took.
fn until_healed(cluster: &Cluster, dead: u64) -> Duration {
    let watch = Stopwatch::start();
    until_within(MOVE_TIMEOUT, "every region has its replicas on live stores", || {
        let placement = next_look(cluster);
        let is_gone = !placement.replica_counts().contains_key(&dead);
        (is_gone && placement.is_fully_replicated(REPLICAS)).then_some(())
    });
    watch.elapsed()
}

/// Returns the replicas that a store itself lists, as (region, peer).
fn replicas_by_itself(cluster: &Cluster, number: usize) -> BTreeSet<(u64, u64)> {
    let (status, body) = client::http(cluster.store(number).addresses().status, "GET", "/status");
    assert_eq!(status, 200, "{body}");
    let status: Value = serde_json::from_str(&body).expect("JSON");
    let regions = status["regions"].as_array().into_iter().flatten();
    regions
        .filter_map(|replica| Some((replica["id"].as_u64()?, replica["peer"].as_u64()?)))
        .collect()
}

/// Waits until a store has no replica but those that the scheduler knows of.
fn until_cleaned(cluster: &Cluster, number: usize) {
    until_within(MOVE_TIMEOUT, "the store has nothing that it should not have", || {
        let own = replicas_by_itself(cluster, number);
        let placement = next_look(cluster);
        let known = |(region, peer): &(u64, u64)| {
            placement
                .regions
                .iter()
                .any(|current| current.id == *region && current.peers.contains_key(peer))
        };
        own.iter().all(known).then_some(())
    });
}

/// Writes `bytes` into each of `parts` equal key ranges.
fn fill(cluster: &Cluster, parts: usize, bytes: usize) {
    const PAIR: usize = 8 << 10;
    const CLIENTS: usize = 8;

    let writer = retrying_client(cluster.address());
    let fill = |client: usize| {
        for part in (client..parts).step_by(CLIENTS) {
            for pair in 0..bytes.div_ceil(PAIR) {
                let key = Bytes::from(format!("{:08x}{pair:04x}", ((part << 32) / parts) + 1));
                let value = numbered_value((part << 16 | pair) as u64, PAIR);
                writer.raw().put(&key, value).expect("a calm cluster takes it");
            }
        }
    };

    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || fill(client));
        }
    });
}

/// The fewest moves after which no store has more than its share.
fn moves_needed(placement: &Placement, stores: &[u64]) -> usize {
    let held = placement.replica_counts();
    let share = held.values().sum::<usize>().div_ceil(stores.len());
    held.values().map(|count| count.saturating_sub(share)).sum()
}

/// Counts finished operators by purpose and outcome.
fn count_finished_operators(cluster: &Cluster) -> BTreeMap<String, usize> {
    let records = get_pd_json(cluster.address(), "/operators/records?object=true");
    let mut counts = BTreeMap::new();
    for operator in records.as_array().into_iter().flatten() {
        let text = |name: &str| operator[name].as_str().unwrap_or_default().to_string();
        *counts.entry(format!("{}, {}", text("why"), text("ending"))).or_default() += 1;
    }
    counts
}

/// Opens a store's data, and returns its regions other than tombstones and whether it has any pair.
fn found_on_disk(cluster: &Cluster, number: usize) -> (Vec<u64>, bool) {
    let path = cluster.store(number).directory().join("data");
    let engine = RocksEngine::open(&path, &RocksConfig::small(), None).expect("it was stopped");
    let view = engine.view();

    let range = keys::region_state_range();
    let mut cursor = view.cursor(ColumnFamily::Raft, &range).expect("readable");

    let mut alive = Vec::new();
    let mut stands = cursor.seek_to_first().expect("readable");
    while stands {
        let state = RegionLocalState::decode(cursor.value()).expect("a region's state");
        if state.state() != PeerState::Tombstone {
            alive.push(state.region.unwrap_or_default().id);
        }
        stands = cursor.next().expect("readable");
    }

    let mut pairs = view.cursor(ColumnFamily::Raw, &KeyRange::default()).expect("readable");
    (alive, pairs.seek_to_first().expect("readable"))
}

#[test]
fn an_offline_store_is_drained() {
    let size = Size::wanted();
    // So that each of the four stores has `size.regions` replicas.
    let cluster = spread_cluster(size, size.regions * STORES / REPLICAS);
    let scheduler = cluster.address();
    let writers = steady_writers(&cluster).start();

    let leaving = 2;
    let id = cluster.store_id(leaving);
    let held = Placement::fetch(scheduler).replica_counts()[&id];

    let watch = Stopwatch::start();
    let shown = cluster.ctl(&format!("store offline {id}"));
    shown.assert_success();
    let took = watch.elapsed();

    let lines: Vec<&str> = shown.stdout.lines().collect();
    let progress = lines.iter().filter(|line| line.contains(" regions left")).count();
    print_measurement(&format!(
        "a store of {held} regions was emptied in {took:?}; its progress was shown in {progress} lines, the first: {}",
        lines.first().unwrap_or(&"none")
    ));

    assert!(progress >= 1, "{shown:?}");
    assert!(lines.last().is_some_and(|line| line.contains("is empty")), "{shown:?}");
    assert_eq!(state_of(&cluster, id), "Tombstone");
    assert_eq!(replicas_by_itself(&cluster, leaving), BTreeSet::new());

    until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));
    writers.finish();

    cluster.store(leaving).stop();
    assert_eq!(found_on_disk(&cluster, leaving), (Vec::new(), false));
    print_measurement("its data directory holds no region and no pair");

    cluster.stop();
}

/// Fetches timestamps in a loop until stopped. Returns their number and the highest.
async fn take_timestamps(address: SocketAddr, is_over: Arc<AtomicBool>) -> (u64, Ts) {
    const BATCH: u32 = 100;

    let mut scheduler = client::scheduler(address);
    let cluster_id = client::cluster_id(&mut scheduler).await.expect("it runs");
    let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });

    let mut count = 0;
    let mut highest = Ts::compose(0, 0);
    while !is_over.load(Ordering::Relaxed) {
        let request = TsoRequest { header: header.clone(), count: BATCH };
        let asked = async {
            let mut stream = scheduler.tso(tokio_stream::once(request)).await.ok()?.into_inner();
            stream.message().await.ok()?
        };
        let response = tokio::time::timeout(Duration::from_secs(1), asked).await;
        let Ok(Some(response)) = response else {
            sleep_for_async(Duration::from_millis(5)).await;
            continue;
        };

        let timestamp = response.timestamp.expect("an answer has a timestamp");
        let part = |part: i64| u64::try_from(part).expect("timestamps are positive");
        // The last of the batch.
        let last = Ts::compose(part(timestamp.physical), part(timestamp.logical));
        let first =
            Ts::compose(part(timestamp.physical), part(timestamp.logical) + 1 - u64::from(BATCH));

        assert!(first > highest, "{first:?} was given after {highest:?}");
        highest = last;
        count += u64::from(BATCH);
    }

    (count, highest)
}

/// No region may have too few voters, in either half of a joint configuration.
fn assert_no_voter_missing(placement: &Placement) {
    for region in &placement.regions {
        let (now, then) = region.voters;
        assert!(now >= REPLICAS && then >= REPLICAS, "a replica was lost: {region:?}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn replicas_of_a_dead_store_are_replaced() {
        let size = Size::wanted();
        let cluster = spread_cluster(size, size.regions);
        let writers = steady_writers(&cluster).start();
        let victim = 1;
        let id = cluster.store_id(victim);
        let held = Placement::fetch(cluster.address()).replica_counts()[&id];

        cluster.store(victim).kill();
        let healed = until_healed(&cluster, id);
        print_measurement(&format!(
            "killed a store with {held} of {} regions: all have three replicas on live stores after {healed:?} \
         (a store counts as down after {} ms)",
            size.regions, size.down_ms
        ));
        report_measurement(
            "time to replace the replicas of a dead store",
            &healed,
            "goal: at most 60 s",
        );

        // It comes back with replicas that are not wanted any more.
        let stale = Stopwatch::start();
        cluster.store(victim).start();
        until("it is up", || (state_of(&cluster, id) == "Up").then_some(()));
        until_cleaned(&cluster, victim);
        print_measurement(&format!(
            "the killed store came back and had no stale replicas after {:?}",
            stale.elapsed()
        ));
        assert_eq!(cluster.try_store_id(victim), Some(id), "it is the same store");
        until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));

        // The same, and this time its disk is gone.
        let wiped = Stopwatch::start();
        cluster.store(victim).wipe();
        until_healed(&cluster, id);
        cluster.store(victim).start();
        print_measurement(&format!(
            "with an empty disk it rejoined {:?} after it was killed",
            wiped.elapsed()
        ));
        let new = cluster.store_id(victim);
        assert_ne!(new, id, "a store without its disk is another store");
        assert_eq!(state_of(&cluster, id), "Tombstone");
        until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));
        cluster.assert_alive();
        writers.finish();
        cluster.stop();
    }

    #[test]
    fn an_empty_store_is_filled_with_few_moves_and_then_nothing_moves() {
        let size = Size::wanted();
        let cluster =
            Cluster::builder().separate_processes(1, STORES).config(&size.configuration()).start();
        let scheduler = cluster.address();

        // Three stores have everything; the fourth has nothing until the balancers may begin.
        ctl(scheduler, "scheduler pause all 3600").assert_success();
        split_evenly(scheduler, size.regions_to_spread);
        fill(&cluster, size.regions_to_spread, size.region_bytes);

        let stores = all_up(&cluster);
        assert_eq!(stores.len(), STORES);
        until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));

        // Moves go at a fixed rate. Beside writers that fill the cores, their share would depend on the machine's
        // speed.
        let writers = steady_writers(&cluster).pause_ms(20).start();
        sleep_for(size.measured / 3);
        let rate_before = writers.rate_over(size.measured);

        let before = Placement::fetch(scheduler);
        let least = moves_needed(&before, &stores);

        let watch = Stopwatch::start();
        let written = writers.acknowledged();

        ctl(scheduler, "scheduler pause all 0").assert_success();
        until_within(MOVE_TIMEOUT, "stores are balanced within 10 %", || {
            let (most, fewest) = next_look(&cluster).max_and_min_replicas(&stores);
            ((most - fewest) * 10 <= (most + fewest) / 2).then_some(())
        });

        let even_after = watch.elapsed();
        let rate = (writers.acknowledged() - written) as f64 / even_after.as_secs_f64();
        let settled = until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));
        let moves = (settled.conf_changes() - before.conf_changes()) / CHANGES_PER_MOVE;

        print_measurement(&format!(
            "{} regions of {} KiB on three stores, a fourth empty: balanced within 10 % after {even_after:?}, {moves} moves \
         (the fewest possible: {least}); held at the end: {:?}",
            before.regions.len(),
            size.region_bytes >> 10,
            settled.replica_counts().values().collect::<Vec<_>>()
        ));
        report_measurement("time to fill an empty store", &even_after, "goal: at most 60 s");
        report_measurement(
            "writes per second while a store is filled",
            &rate,
            &format!("goal: 70 % of the {rate_before:.0} before"),
        );

        assert!(
            moves * 10 <= least as u64 * 12,
            "{moves} moves where {least} do: {:#?}",
            count_finished_operators(&cluster)
        );

        let busy = steady_writers(&cluster).pause_ms(0).start();
        sleep_for(size.rest);
        let rested = Placement::fetch(scheduler);
        assert_eq!(
            rested.conf_changes(),
            settled.conf_changes(),
            "something moved without need: {:#?}",
            count_finished_operators(&cluster)
        );
        print_measurement(&format!("then no replica moved for {:?}, under load", size.rest));

        writers.finish();
        busy.finish();
        cluster.stop();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn killing_the_scheduler_during_moves_loses_no_replica_or_write() {
        let size = Size::wanted();
        let cluster = spread_cluster(size, size.regions);
        let scheduler = cluster.address();

        // There is always something to move.
        for words in [
            "config set region-schedule-limit 8",
            "scheduler add shuffle-region",
            "scheduler add shuffle-leader",
        ] {
            ctl(scheduler, words).assert_success();
        }

        let writers = steady_writers(&cluster).start();
        let is_over = Arc::new(AtomicBool::new(false));
        let taking = tokio::spawn(take_timestamps(scheduler, is_over.clone()));
        let before = Placement::fetch(scheduler);

        let mut draw = 2026;
        let mut orphans = 0;
        let mut written_alone = 0;
        for _ in 0..size.scheduler_kills {
            orphans += until("something is being moved", || {
                let running = get_pd_json(scheduler, "/operators").as_array().map_or(0, Vec::len);
                (running > 0).then_some(running)
            });
            draw = splitmix64(draw);
            sleep_for_async(Duration::from_millis(draw % 300)).await;

            cluster.scheduler(0).kill();
            let written = writers.acknowledged();
            sleep_for_async(Duration::from_millis(100 + (draw >> 16) % 400)).await;
            written_alone += writers.acknowledged() - written;

            cluster.scheduler(0).start();
            assert_no_voter_missing(&Placement::fetch(scheduler));
            cluster.assert_alive();
        }

        for words in ["scheduler remove shuffle-region", "scheduler remove shuffle-leader"] {
            ctl(scheduler, words).assert_success();
        }
        let after = until_quiet(&cluster, |placement| placement.is_fully_replicated(REPLICAS));
        is_over.store(true, Ordering::Relaxed);
        let (count, highest) = taking.await.expect("no timestamp went back");

        let kills = size.scheduler_kills;
        print_measurement(&format!(
            "killed the scheduler {kills} times while it moved replicas of {} regions ({orphans} operators under way at \
         the kills, {} changes of replicas in all): no region lost a replica",
            size.regions,
            after.conf_changes() - before.conf_changes()
        ));
        print_measurement(&format!(
            "{count} timestamps, each above the one before; the highest {}",
            highest.get()
        ));
        print_measurement(&format!(
            "{written_alone} writes were acknowledged while the scheduler was away"
        ));

        assert!(written_alone > 0, "clients stood still without the scheduler");

        writers.finish();
        cluster.stop();
    }
}
