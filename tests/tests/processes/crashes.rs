//! Durability under killed processes, power loss and full disks.
//!
//! In every case an acknowledged write must be there after the restart. An unacknowledged write may be there or not,
//! but never half of it.

use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_base::time::splitmix64;
use skerry_client_core::blocking::block_on;
use skerry_tests::client::{ApiVersion, RawClient, Router};
use skerry_tests::power_loss::{PowerCut, crash_points};
use skerry_tests::process::{Launcher, Process, TestEnv};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::workload::{KeyPattern, Ledger, RequestMode, Workload, WorkloadBuilder};
use skerry_tests::{report_measurement, wait};

/// How often the process is killed.
const KILLS: u64 = 50;
/// How often its power is cut, unless the environment says otherwise.
const POWER_CUTS: u64 = 50;
/// The same for three stores at once, which take longer to start.
const CLUSTER_POWER_CUTS: u64 = 10;
/// A process kills itself within this many file operations: sometimes during startup, sometimes later.
const OPERATIONS_MAX: u64 = 1_500;

/// A failed write is not repeated, so that half of one stays visible.
fn writers(process: &Process, ledger: &Ledger) -> WorkloadBuilder {
    Workload::builder(process.addresses().scheduler)
        .requests(RequestMode::WithoutRetries { timeout: wait::WAIT_TIMEOUT })
        .ledger(ledger)
        .pause_ms(0)
}

/// Every write sets a new key. Every second one is a batch that also overwrites a key of its writer.
fn write_pairs(process: &Process, ledger: &Ledger) -> Workload {
    fn keys(writer: usize, unique: u64) -> Vec<Bytes> {
        let mut keys = vec![format!("fresh/{writer}/{unique:08}").into()];
        if splitmix64(unique).is_multiple_of(2) {
            keys.push(format!("counter/{writer}").into());
        }
        keys
    }
    writers(process, ledger).keys(KeyPattern::Custom(keys)).start()
}

/// Writes batches that are large enough for stores to ingest them as tables.
fn write_tables(process: &Process, ledger: &Ledger) -> Workload {
    let keys = |_, _| (0..9).map(|number| format!("fresh-table/{number}").into()).collect();
    writers(process, ledger).writers(1).keys(KeyPattern::Custom(keys)).value_size(256 << 10).start()
}

/// Waits until `count` writes were acknowledged or the process has died.
fn wait_for(workload: &Workload, process: &mut Process, count: u64) {
    wait::until("enough writes are acknowledged", || {
        (workload.acknowledged() >= count || !process.is_running()).then_some(())
    });
}

/// Starts a playground of one store, which must serve as soon as it is ready, and checks its data.
fn start_and_check(launch: &Launcher, ledger: &Ledger) -> Process {
    let process = launch.start();
    let scheduler = process.addresses().scheduler;
    Router::new(scheduler, wait::WAIT_TIMEOUT).get("any").expect("a ready store answers");
    ledger.assert_no_lost_writes(scheduler);
    process
}

/// Writes until the process kills itself, or kills it after a few dozen writes.
fn write_for_a_while(mut process: Process, round: u64, ledger: &Ledger) {
    let pairs = write_pairs(&process, ledger);
    let tables = (round % 4 == 1).then(|| write_tables(&process, ledger));
    match &tables {
        Some(tables) => wait_for(tables, &mut process, 1 + splitmix64(round) % 2),
        None => wait_for(&pairs, &mut process, 1 + splitmix64(round) % 120),
    }

    process.kill();
    pairs.stop();
    if let Some(tables) = tables {
        tables.stop();
    }
}

/// All three stores lose power at once, in the middle of writes to their logs and data.
#[test]
fn power_cuts_of_all_stores_lose_no_acknowledged_write() {
    let env = TestEnv::new();
    let launch = env.replicated_playground();
    cut_power(&env, &launch, crash_points(CLUSTER_POWER_CUTS));
}

/// Recording for a power cut makes all stores take turns at the disk, so on a busy machine there are elections.
#[test]
fn writes_across_a_change_of_leader_are_acknowledged_and_kept() {
    let env = TestEnv::new();
    let launch = env.replicated_playground();
    let mut process = launch.start();
    let scheduler = process.addresses().scheduler;
    let ledger = Ledger::default();
    let pairs = write_pairs(&process, &ledger);
    pairs.wait_for_writes(10);

    let client = block_on(RawClient::connect(scheduler, ApiVersion::V1)).expect("a leader");
    block_on(client.transfer_leader(scheduler));
    pairs.wait_for_writes(10);
    let tables = write_tables(&process, &ledger);
    tables.wait_for_writes(1);

    assert!(process.is_running(), "it died by itself: {}", process.stderr());
    process.kill();
    pairs.stop();
    tables.stop();
    let _restarted = launch.start();
    ledger.assert_no_lost_writes(scheduler);
}

/// Starts the process and cuts its power, `cuts` times.
fn cut_power(env: &TestEnv, launch: &Launcher, cuts: u64) {
    let data = env.path("data");
    std::fs::create_dir(&data).expect("a directory below the temporary one can be made");

    let ledger = Ledger::default();
    let mut rng = Rng::new(2026);

    for round in 0..cuts {
        let Some(cut) = PowerCut::record(&data) else { return };
        let dies_itself = rng.below(3) == 0;
        let operation = if dies_itself { rng.below(OPERATIONS_MAX) } else { u64::MAX >> 1 };
        let recorded = launch.clone().environment(cut.environment_crashing_at(operation));

        match recorded.try_start() {
            Ok(process) if dies_itself => write_for_a_while(process, round, &ledger),
            Ok(process) => {
                ledger.assert_no_lost_writes(process.addresses().scheduler);
                write_for_a_while(process, round, &ledger);
            }
            Err(output) => assert!(dies_itself && output.was_killed(), "{output:#?}"),
        }

        println!("{round}: {}", cut.cut(rng.below(u64::MAX)));
    }

    let process = launch.start();
    ledger.assert_no_lost_writes(process.addresses().scheduler);
    process.stop().assert_success();

    let writes = ledger.acknowledged_keys().len() as u64;
    println!("{cuts} power cuts, {writes} acknowledged writes kept");
    assert!(writes > cuts * 10, "too few writes to mean anything");
}

#[test]
fn stopping_under_load_answers_every_request_and_keeps_acknowledged_writes() {
    let env = TestEnv::new();
    let launch = env.playground();
    let mut process = launch.start();
    let ledger = Ledger::default();
    let load = write_pairs(&process, &ledger);
    wait_for(&load, &mut process, 100);
    process.stop().assert_success();
    load.stop();

    start_and_check(&launch, &ledger).stop().assert_success();
}

/// Usually clients are refused long before (`drills/full_disks.rs`).
#[test]
fn a_full_disk_ends_the_process_with_a_clear_error_and_loses_no_write() {
    if !skerry_tests::root::enter_root_namespaces() {
        return;
    }

    let env = TestEnv::new();
    let Some(disk) = SmallDisk::mount(env.path("disk"), "24m") else {
        skerry_tests::report_skipped("full disk", "mounting is not allowed");
        return;
    };

    let careless = env.write_file("careless.toml", "[storage]\ndisk-free-min = 0\n");
    let data = disk.path().join("data");
    let launch = env.playground().flag("--config", careless).flag("--data-dir", data);
    let process = launch.start();
    let scheduler = process.addresses().scheduler;

    let mut router = Router::new(scheduler, wait::WAIT_TIMEOUT);
    let ledger = Ledger::default();
    for number in 1.. {
        let write = ledger.begin_put(vec![format!("fresh/{number:06}").into()], 16 << 10);
        if write.send(&mut router).is_err() {
            break;
        }
        ledger.acknowledge(&write);
        assert!(number < 4096, "64 MB were written to a disk of 24 MB");
    }

    process.wait_for_exit().assert_failed(&["full"]);
    let writes = ledger.acknowledged_keys().len();
    assert!(writes > 100, "the disk was full after {writes} writes");

    disk.resize("256m");
    let process = start_and_check(&launch, &ledger);
    Router::new(scheduler, wait::WAIT_TIMEOUT).put("after", "space").expect("there is space again");
    process.stop().assert_success();
}

mod slow {
    use super::*;

    #[test]
    fn fifty_kills_lose_no_acknowledged_write() {
        let env = TestEnv::new();
        let launch = env.playground();
        let ledger = Ledger::default();
        let mut slowest = Duration::ZERO;

        for round in 0..KILLS {
            println!("round {round}");
            let mut process = start_and_check(&launch, &ledger);
            slowest = slowest.max(process.startup_time());

            let load = write_pairs(&process, &ledger);
            // Some rounds die among their first writes, others after a hundred.
            wait_for(&load, &mut process, 1 + splitmix64(round) % 120);

            assert!(process.is_running(), "it died by itself: {}", process.stderr());
            process.kill();
            load.stop();
        }

        start_and_check(&launch, &ledger).stop().assert_success();
        let writes = ledger.acknowledged_keys().len() as u64;
        println!("{KILLS} kills, {writes} acknowledged writes kept");

        assert!(writes > KILLS * 20, "too few writes to mean anything");
        report_measurement("slowest start after a kill", &slowest, "goal: at most 10 s");
    }

    /// The same with unsynced bytes lost. The process may kill itself between two file operations, often during
    /// startup: recovery must survive being interrupted.
    #[test]
    fn fifty_power_cuts_lose_no_acknowledged_write() {
        let env = TestEnv::new();
        let launch = env.playground();
        cut_power(&env, &launch, crash_points(POWER_CUTS));
    }

    #[test]
    fn power_cuts_lose_no_write_with_rocksdb_log() {
        let env = TestEnv::new();
        let rocks = env.write_file("rocks.toml", "[raft-engine]\nenable = false\n");
        let launch = env.replicated_playground().flag("--config", rocks);
        cut_power(&env, &launch, crash_points(CLUSTER_POWER_CUTS));
    }
}
