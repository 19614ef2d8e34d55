//! Drills in which a store is down while a lot of data is written, and returns late or never.

use std::time::Duration;

use skerry_tests::client::http;
use skerry_tests::cluster::Cluster;
use skerry_tests::report_measurement;
use skerry_tests::wait::{Stopwatch, sleep_for, until, until_within};
use skerry_tests::workload::{KeyPattern, Workload, WorkloadBuilder};

use crate::is_full_size;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How much a process's memory may grow.
const MORE_MEMORY: u64 = 300 << 20;
/// Bytes per value.
const VALUE: usize = 200 << 10;
/// The minimum number of bytes written within one wait timeout.
const STEP: u64 = 128 << 20;

fn large_writers(cluster: &Cluster) -> WorkloadBuilder {
    Workload::builder(cluster.address())
        .keys(KeyPattern::PerWriter(50))
        .value_size(VALUE)
        .pause_ms(0)
}

/// Returns how many replicas the running stores report as far behind.
fn replicas_behind(cluster: &Cluster) -> usize {
    let mut behind = 0;
    for store in cluster.stores().filter(|store| store.is_started()) {
        let (code, page) = http(store.addresses().status, "GET", "/status");
        assert_eq!(code, 200, "{page}");
        let status: serde_json::Value = serde_json::from_str(&page).expect("the page is JSON");
        behind += status["replicas_behind"].as_array().map_or(0, Vec::len);
    }
    behind
}

/// Waits in steps, so that a stall fails the test, but a busy machine does not.
fn until_written(writers: &Workload, bytes: u64) {
    let written = || writers.acknowledged() * VALUE as u64;
    while written() < bytes {
        let next = bytes.min(written() + STEP);
        until("more is written", || (written() >= next).then_some(()));
    }
}

/// The limit on a store's directory size. It allows for old values, logs kept for the absent store, and files not yet
/// compacted.
const DIRECTORY: u64 = 3 << 29;

mod slow {
    use super::*;

    #[test]
    fn a_store_that_was_away_while_much_was_written_catches_up_and_no_write_fails() {
        let cluster = Cluster::builder().separate_processes(1, 3).start();
        let others = Workload::builder(cluster.address()).writers(2).pause_ms(10).start();
        sleep_for(Duration::from_secs(3));

        let leader = cluster.leader();
        let away = (leader + 1) % 3;
        cluster.store(away).kill();

        // These keys are adjacent, so they are in one region until it splits.
        let bytes = if is_full_size() { 1 << 30 } else { 64 << 20 };
        let writers = large_writers(&cluster).prefix("big/").start();
        until_written(&writers, bytes);
        writers.finish();

        if is_full_size() {
            // Writes are slow for some seconds after that load, and an inflated baseline would hide a slow catch-up.
            sleep_for(Duration::from_secs(20));
        }
        others.reset_measurements();
        sleep_for(Duration::from_secs(if is_full_size() { 10 } else { 1 }));
        let before = others.latency(0.99);

        let running: Vec<usize> = (0..3).filter(|store| *store != away).collect();
        let memory = |cluster: &Cluster| {
            running.iter().map(|store| cluster.store(*store).resident_bytes()).max().unwrap_or(0)
        };
        let memory_before = memory(&cluster);
        others.reset_measurements();
        assert!(replicas_behind(&cluster) > 0, "it is seen that a store lacks much");

        let watch = Stopwatch::start();
        cluster.store(away).start();
        let mut most = 0;
        until_within(CATCH_UP_TIMEOUT, "it has caught up", || {
            most = most.max(memory(&cluster));
            (replicas_behind(&cluster) == 0).then_some(())
        });
        cluster.wait_until_replicated(3);

        report_measurement("time for a store to catch up", &watch.elapsed(), "goal: at most 20 s");
        let goal = format!("goal: at most twice the {before:.2?} before");
        report_measurement("p99 of writes while a store catches up", &others.latency(0.99), &goal);
        println!("drill: the longest write meanwhile took {:.2?}", others.latency(1.0));

        let more = most.saturating_sub(memory_before);
        println!("drill: meanwhile no process grew by more than {} MiB", more >> 20);
        assert!(more <= MORE_MEMORY, "{} MiB more", more >> 20);

        others.finish();
        cluster.stop();
    }

    /// The same few values are written again and again, until a disk of several times that size would be full if each
    /// write were kept for the store that is away.
    #[test]
    fn a_store_that_never_comes_back_fills_neither_memory_nor_disk_of_the_others() {
        let cluster = Cluster::builder().separate_processes(1, 3).start();
        let leader = cluster.leader();
        let away = (leader + 1) % 3;
        let running: Vec<usize> = (0..3).filter(|store| *store != away).collect();

        cluster.store(away).kill();
        let writers = large_writers(&cluster).start();
        let total = if is_full_size() { 3 << 30 } else { 96 << 20 };

        // By then caches and write buffers are as full as they get.
        until_written(&writers, total / 3);
        let most =
            |of: &dyn Fn(usize) -> u64| running.iter().map(|store| of(*store)).max().unwrap_or(0);
        let memory_before = most(&|store| cluster.store(store).resident_bytes());

        until_written(&writers, total);
        let memory = most(&|store| cluster.store(store).resident_bytes());
        let disk = most(&|store| cluster.store(store).disk_bytes());

        println!(
            "drill: {} MiB were written while a store was away: the largest directory has {} MiB, the largest process \
         {} MiB, {} MiB after a third",
            total >> 20,
            disk >> 20,
            memory >> 20,
            memory_before >> 20
        );
        assert!(disk <= DIRECTORY, "{} MiB on disk", disk >> 20);
        assert!(memory <= memory_before + MORE_MEMORY, "{} MiB in memory", memory >> 20);

        writers.finish();
        cluster.stop();
    }
}
