//! Store processes are repeatedly killed, frozen, partitioned and restarted while clients work: no acknowledged write
//! is lost, every history is linearizable, a watch misses nothing, and writes resume.
//!
//! The same faults hit many mostly idle regions, whose leases rest on store liveness alone, also during an upgrade.
//! `chaos/serializability/mod.rs` judges whole transactions under some of them.
//!
//! `make test-all` runs a test for half a minute, `make nightly` for ten minutes.

use std::path::PathBuf;
use std::time::Duration;

use skerry_base::time::splitmix64;
use skerry_raftstore::engine::format;
use skerry_tests::cluster::{Cluster, Placement};
use skerry_tests::process::binary;
use skerry_tests::wait::{Stopwatch, sleep_for, sleep_for_async, until};
use skerry_tests::workload::{HistoryLoad, Ledger, WatchedBank};
use skerry_tests::{
    is_full_size, number_from_environment, report_measurement, report_skipped,
    text_from_environment,
};

mod chaos {
    mod serializability;
}

const CLIENTS: usize = 8;

/// The faults for idle regions, in the order in which they rotate.
const LEASE_FAULTS: [Fault; 6] = [
    Fault::LeaderFrozen,
    Fault::LeaderHalfCutOff,
    Fault::LeaderKilled,
    Fault::LeaderCutOff,
    Fault::PairParted,
    Fault::LeaderHalfCutOff,
];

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
    /// The same in one direction only: the leader can send but not receive, or the other way round.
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

fn chaos_seconds() -> u64 {
    number_from_environment("CHAOS_SECONDS").unwrap_or(if is_full_size() { 600 } else { 30 })
}

fn chaos_seed() -> u64 {
    number_from_environment("CHAOS_SEED").unwrap_or(2026)
}

/// Injects a fault, runs `meanwhile`, and ends the fault. `leader` is the store that the fault treats as the leader.
fn with_fault(cluster: &Cluster, leader: usize, fault: Fault, draw: u64, meanwhile: impl FnOnce()) {
    let stores = cluster.stores().count();
    let any = (draw >> 8) as usize % stores;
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

    meanwhile();

    if fault == Fault::LeaderFrozen {
        cluster.store(leader).thaw();
    }
    cluster.heal_partitions();
    for store in cluster.stores() {
        store.start();
    }
    cluster.scheduler(0).start();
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

/// A cluster with many mostly idle regions, and the clients that record its history.
struct IdleRegions {
    load: HistoryLoad,
    cluster: Cluster,
    /// The number of faults so far.
    faults: usize,
}

impl IdleRegions {
    fn start(cluster: Cluster) -> IdleRegions {
        let load = HistoryLoad::start_on_idle_regions(cluster.address(), CLIENTS, chaos_seed());
        cluster.wait_until_replicated(3);
        IdleRegions { load, cluster, faults: 0 }
    }

    /// Injects the next fault at the store with the most leaders. It lasts until clients have written without it.
    fn inject_next_fault(&mut self) {
        let fault = LEASE_FAULTS[self.faults % LEASE_FAULTS.len()];
        self.faults += 1;
        let draw = splitmix64(chaos_seed() + self.faults as u64);
        let store = self.store_with_most_leaders();
        println!("chaos: {fault:?} at store {store}");

        with_fault(&self.cluster, store, fault, draw, || self.wait_for_writes());
        self.wait_for_writes();
        self.cluster.assert_alive();
    }

    fn store_with_most_leaders(&self) -> usize {
        let regions = Placement::fetch(self.cluster.address()).regions;
        let leader_count = |store: &usize| {
            let id = self.cluster.store_id(*store);
            regions.iter().filter(|region| region.leader == Some(id)).count()
        };
        (0..self.cluster.stores().count()).max_by_key(leader_count).expect("there are stores")
    }

    /// Waits for several writes per client. A client stays with an unavailable region, so this needs new leaders.
    fn wait_for_writes(&self) {
        let goal = self.load.acknowledged_writes() + 5 * CLIENTS;
        until("clients write", || (self.load.acknowledged_writes() >= goal).then_some(()));
    }

    /// Checks that the history is linearizable, and that all replicas catch up.
    fn finish(self) {
        let checked = self.load.finish(self.cluster.address()).checked;
        println!(
            "chaos: {} operations under {} faults are linearizable",
            checked.done, self.faults
        );
        self.cluster.wait_until_replicated(3);
        self.cluster.stop();
    }
}

#[test]
#[ignore = "nightly"]
fn idle_regions_stay_linearizable_during_an_upgrade() {
    let Some(before) = text_from_environment("SKERRY_BEFORE").map(PathBuf::from) else {
        return report_skipped("an upgrade", "SKERRY_BEFORE does not name an older binary");
    };
    let builder = Cluster::builder().separate_processes(1, 3).proxies().program(&before);
    let mut run = IdleRegions::start(builder.start());

    // The scheduler comes first. Each mix of old and new stores then gets a pause, a partition or a kill.
    for number in 0..run.cluster.instances().len() {
        let instance = &run.cluster.instances()[number];
        instance.stop();
        instance.set_launch(instance.launch().program(&binary()));
        instance.start();
        run.cluster.wait_until_replicated(3);
        if number > 0 {
            run.inject_next_fault();
            run.inject_next_fault();
        }
    }

    // The upgrade is finished while a store is isolated, and still believes that it leads.
    with_fault(&run.cluster, run.store_with_most_leaders(), Fault::LeaderCutOff, 0, || {
        run.cluster.ctl_ok("upgrade finish");
        run.wait_for_writes();
    });
    let status = run.cluster.ctl_ok("upgrade status");
    assert!(status.contains(&format!("uses data format {}", format::NEWEST)), "{status}");

    for _ in LEASE_FAULTS {
        run.inject_next_fault();
    }
    run.finish();
}

/// Checks that partitions really affect the stores' traffic: an isolated leader is replaced.
#[test]
fn an_isolated_leader_is_replaced() {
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

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn killed_stores_lose_nothing_and_histories_stay_linearizable() {
        let seconds = chaos_seconds();
        let seed = chaos_seed();

        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        let bank = WatchedBank::start(cluster.address(), seed).await;
        let load = HistoryLoad::start(cluster.address(), CLIENTS, seed);

        let watch = Stopwatch::start();
        let mut draw = seed;
        let mut happened: Vec<(Fault, u64)> = Vec::new();
        while watch.elapsed() < Duration::from_secs(seconds) {
            draw = splitmix64(draw);
            let fault = Fault::after(happened.len());
            with_fault(&cluster, cluster.leader(), fault, draw, || {
                happened.push((fault, load.now()));
                sleep_for(Duration::from_millis(200 + (draw >> 16) % 2_500));
            });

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
            report_measurement(
                "longest pause of writes after a leader is killed",
                longest,
                &reference,
            );
        }
        report_measurement(
            "operations per second under faults",
            &(checked.done as u64 / seconds),
            "goal: above 20",
        );

        assert!(checked.done > 50 * happened.len(), "too few operations to mean anything");
    }

    #[test]
    fn idle_regions_stay_linearizable_under_pauses_partitions_and_kills() {
        let mut run =
            IdleRegions::start(Cluster::builder().separate_processes(1, 3).proxies().start());
        let watch = Stopwatch::start();
        while run.faults < LEASE_FAULTS.len() || watch.elapsed().as_secs() < chaos_seconds() {
            run.inject_next_fault();
        }
        run.finish();
    }
}
