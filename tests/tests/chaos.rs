//! Store processes are repeatedly killed, frozen, partitioned and restarted while clients work: no acknowledged write
//! is lost, every history is linearizable, a watch misses nothing, and writes resume.
//!
//! `make test-all` runs this for half a minute, `make nightly` for ten minutes.

use std::time::Duration;

use skerry_base::time::splitmix64;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{Stopwatch, sleep_for, sleep_for_async, until};
use skerry_tests::workload::{HistoryLoad, Ledger, WatchedBank};
use skerry_tests::{is_full_size, number_from_environment, report_measurement};

const CLIENTS: usize = 8;

/// A fault. One is injected at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// `kill -9` of the store that leads.
    LeaderKilled,
    /// `kill -9` of any store.
    StoreKilled,
    /// `kill -9` of all of them at once.
    AllKilled,
    /// The leader is suspended for longer than its lease.
    LeaderFrozen,
    /// `kill -9` of the scheduler.
    SchedulerKilled,
    /// Nothing gets through between the leader and the other stores. Clients still reach it.
    LeaderCutOff,
    /// The same in one direction only: the leader is heard and does not hear, or the other way round.
    LeaderHalfCutOff,
    /// Two of the three stores cannot hear each other; the third hears both.
    PairParted,
}

impl Fault {
    const ALL: [Fault; 8] = [
        Fault::LeaderKilled,
        Fault::StoreKilled,
        Fault::AllKilled,
        Fault::LeaderFrozen,
        Fault::SchedulerKilled,
        Fault::LeaderCutOff,
        Fault::LeaderHalfCutOff,
        Fault::PairParted,
    ];

    /// Returns the fault with this sequence number. They rotate, so that a short run has them all.
    fn after(number: usize) -> Fault {
        match number % 12 {
            1 => Fault::LeaderCutOff,
            2 | 10 => Fault::LeaderFrozen,
            3 => Fault::AllKilled,
            4 => Fault::LeaderHalfCutOff,
            5 => Fault::SchedulerKilled,
            6 => Fault::PairParted,
            7 => Fault::StoreKilled,
            9 => Fault::LeaderCutOff,
            _ => Fault::LeaderKilled,
        }
    }
}

/// Injects a fault and ends it after a while. Returns when it began, by the load's clock.
fn happen(cluster: &Cluster, load: &HistoryLoad, fault: Fault, draw: u64) -> u64 {
    let stores = cluster.stores().count();
    let any = (draw >> 8) as usize % stores;
    let leader = cluster.leader();
    let while_it_lasts = Duration::from_millis(200 + (draw >> 16) % 2_500);
    match fault {
        Fault::LeaderKilled => cluster.store(leader).kill(),
        Fault::StoreKilled => cluster.store(any).kill(),
        Fault::AllKilled => {
            for store in cluster.stores() {
                store.kill();
            }
        }
        Fault::LeaderFrozen => cluster.store(leader).freeze(),
        Fault::SchedulerKilled => cluster.scheduler(0).kill(),
        Fault::LeaderCutOff | Fault::LeaderHalfCutOff | Fault::PairParted => {
            cut_connections(cluster, leader, fault, draw);
        }
    }
    let moment = load.now();
    sleep_for(while_it_lasts);
    if fault == Fault::LeaderFrozen {
        cluster.store(leader).thaw();
    }
    cluster.heal_partitions();
    for store in cluster.stores() {
        store.start();
    }
    cluster.scheduler(0).start();
    moment
}

/// Sets up the partition for `fault`.
fn cut_connections(cluster: &Cluster, leader: usize, fault: Fault, draw: u64) {
    let stores = cluster.stores().count();
    let one_side = (draw >> 40).is_multiple_of(2);
    let of_pair = (leader + 1 + (draw >> 41) as usize % (stores - 1)) % stores;
    for other in (0..stores).filter(|other| *other != leader) {
        let (out, back) = match fault {
            Fault::PairParted => (other == of_pair, other == of_pair),
            Fault::LeaderHalfCutOff => (one_side, !one_side),
            _ => (true, true),
        };
        if out {
            cluster.block_link(leader, other);
        }
        if back {
            cluster.block_link(other, leader);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_stores_lose_nothing_and_every_history_has_an_order() {
    let seconds =
        number_from_environment("CHAOS_SECONDS").unwrap_or(if is_full_size() { 600 } else { 30 });
    let seed = number_from_environment("CHAOS_SEED").unwrap_or(2026);
    let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
    let bank = WatchedBank::start(cluster.address(), seed).await;
    let load = HistoryLoad::start(cluster.address(), CLIENTS, seed);
    let watch = Stopwatch::start();
    let mut draw = seed;
    let mut happened: Vec<(Fault, u64)> = Vec::new();
    while watch.elapsed() < Duration::from_secs(seconds) {
        draw = splitmix64(draw);
        let fault = Fault::after(happened.len());
        let moment = happen(&cluster, &load, fault, draw);
        happened.push((fault, moment));
        let before = load.acknowledged();
        until("clients make progress after a fault", || {
            (load.acknowledged() > before + 50).then_some(())
        });
        cluster.assert_alive();
        sleep_for_async(Duration::from_millis((draw >> 32) % 2_000)).await;
    }
    let report = load.finish(cluster.address());
    println!("chaos: the mirror of the bank stayed correct through {}", bank.stop().await);
    cluster.wait_until_replicated(3);
    cluster.stop();
    let mut pauses: Vec<Duration> = happened
        .iter()
        .filter(|(fault, _)| *fault == Fault::LeaderKilled)
        .filter_map(|(_, moment)| report.recovery_time_after(*moment))
        .collect();
    pauses.sort();
    let checked = report.checked;
    for fault in Fault::ALL {
        let count = happened.iter().filter(|(other, _)| *other == fault).count();
        println!("chaos: {fault:?}: {count} times");
    }
    println!(
        "chaos: {} operations acknowledged, {} unknown, {} refused, on {} keys: every history is linearizable",
        checked.done, checked.unknown, checked.refused, checked.keys
    );
    if let Some(longest) = pauses.last() {
        let reference = format!(
            "goal: at most 3 s; median of {}: {:.2?}",
            pauses.len(),
            pauses[pauses.len() / 2]
        );
        report_measurement("longest pause of writes after a leader is killed", longest, &reference);
    }
    report_measurement(
        "operations per second under faults",
        &(checked.done as u64 / seconds),
        "goal: above 20",
    );
    assert!(checked.done > 50 * happened.len(), "too few operations to mean anything");
}

/// Checks that partitions really affect the stores' traffic: an isolated leader is replaced.
#[test]
fn a_leader_that_is_cut_off_is_succeeded() {
    let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
    let ledger = Ledger::default();
    ledger.write(cluster.address(), 0..20, 100);
    let former = cluster.leader();
    cut_connections(&cluster, former, Fault::LeaderCutOff, 0);
    until("another store leads", || (cluster.leader() != former).then_some(()));
    ledger.write(cluster.address(), 10..30, 100);
    ledger.assert_no_lost_writes(cluster.address());
    cluster.heal_partitions();
    until("it has what it missed", || ledger.verify_at_store(&cluster, former));
    cluster.stop();
}
