//! A store that was away while much was written, or that never comes back.

use std::time::Duration;

use skerry_tests::chaos::{Cluster, WriteLoad, Writers};
use skerry_tests::wait::{Stopwatch, let_pass_async, until_async};

use crate::{TimeLimits, is_full_size};

/// How soon the store must have caught up.
const CAUGHT_UP: Duration = Duration::from_secs(20);
/// How much a process's memory may grow.
const MORE_MEMORY: u64 = 300 << 20;
/// Bytes per value.
const VALUE: usize = 200 << 10;
/// The minimum number of bytes written within one wait timeout.
const STEP: u64 = 128 << 20;

/// Waits in steps, so that a stall fails the test, but a busy machine does not.
async fn until_written(writers: &Writers, bytes: u64) {
    let written = || writers.acknowledged() * VALUE as u64;
    while written() < bytes {
        let next = bytes.min(written() + STEP);
        until_async("more is written", async || (written() >= next).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_away_while_much_was_written_catches_up_and_no_write_fails() {
    let mut limits = TimeLimits::at_full_size();
    let mut cluster = Cluster::start(3, &[]).await;
    let small =
        WriteLoad { clients: 2, keys: 100, value_size: 100, pause: Duration::from_millis(10) };
    let others = Writers::start(cluster.scheduler(), small, 1);
    let_pass_async(Duration::from_secs(3)).await;
    let leader = until_async("a leader is known", async || cluster.leader().await).await;
    let away = (leader + 1) % 3;
    cluster.kill(away);
    // These keys are adjacent, so they are in one region until it splits.
    let large = WriteLoad { clients: 4, keys: 50, value_size: VALUE, pause: Duration::ZERO };
    let bytes = if is_full_size() { 1 << 30 } else { 64 << 20 };
    let writers = Writers::start_below(cluster.scheduler(), "big/", large, 2);
    until_written(&writers, bytes).await;
    assert!(writers.stop().await.lost.is_empty());
    if is_full_size() {
        // Writes are slow for some seconds after that load, and an inflated baseline would accept a slow catch-up.
        let_pass_async(CAUGHT_UP).await;
    }
    others.mark();
    let_pass_async(CAUGHT_UP / 2).await;
    let before = others.p99();
    let running: Vec<usize> = (0..3).filter(|store| *store != away).collect();
    let memory = |cluster: &Cluster| {
        running.iter().map(|store| cluster.resident_bytes(*store)).max().unwrap_or(0)
    };
    let memory_before = memory(&cluster);
    others.mark();
    assert!(cluster.replicas_behind() > 0, "it is seen that a store lacks much");
    let watch = Stopwatch::start();
    cluster.revive(away);
    let mut most = 0;
    until_async("it has caught up", async || {
        most = most.max(memory(&cluster));
        (cluster.replicas_behind() == 0).then_some(())
    })
    .await;
    cluster.until_whole(3).await;
    let (took, p99, longest) = (watch.elapsed(), others.p99(), others.longest());
    let more = most.saturating_sub(memory_before);
    println!("drill: no process took more than {} MiB more meanwhile", more >> 20);
    assert!(more <= MORE_MEMORY, "{} MiB more", more >> 20);
    let outcome = others.stop().await;
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");
    cluster.stop();
    println!("drill: the p99 of other writes was {before:.2?} before the catch-up");
    println!("drill: the longest write during it took {longest:.2?}");
    limits.at_most("a store with much to catch up on", took, CAUGHT_UP);
    limits.at_most("the p99 of other writes while a store catches up", p99, 2 * before);
}

/// The limit on a store's directory size. It allows for old values, logs kept for the absent store, and files not yet
/// compacted.
const DIRECTORY: u64 = 3 << 29;

/// The same few values are written again and again, until a disk of several times that size would be full if each write
/// were kept for the store that is away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_never_comes_back_fills_neither_memory_nor_disk_of_the_others() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = until_async("a leader is known", async || cluster.leader().await).await;
    let away = (leader + 1) % 3;
    let running: Vec<usize> = (0..3).filter(|store| *store != away).collect();
    cluster.kill(away);
    let large = WriteLoad { clients: 4, keys: 50, value_size: VALUE, pause: Duration::ZERO };
    let writers = Writers::start(cluster.scheduler(), large, 3);
    let total = if is_full_size() { 3 << 30 } else { 96 << 20 };
    // By then caches and write buffers are as full as they get.
    until_written(&writers, total / 3).await;
    let most = |of: &dyn Fn(usize) -> u64| running.iter().map(|it| of(*it)).max().unwrap_or(0);
    let memory_before = most(&|store| cluster.resident_bytes(store));
    until_written(&writers, total).await;
    let memory = most(&|store| cluster.resident_bytes(store));
    let disk = most(&|store| cluster.disk_bytes(store));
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
    let outcome = writers.stop().await;
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");
    cluster.stop();
}
