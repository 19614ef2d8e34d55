//! Disks that are slow or hang.

use std::time::Duration;

use skerry_tests::chaos::{Cluster, Steady, WriteLoad, Writers};
use skerry_tests::wait::{Stopwatch, let_pass_async, until_async};

use crate::{TimeLimits, is_full_size};

/// How soon others must lead.
const HANDED_OVER: Duration = Duration::from_secs(5);
/// How soon the process must have ended.
const ENDED: Duration = Duration::from_secs(90);
/// How long clients may notice a slow disk.
const NOTICED: Duration = Duration::from_secs(10);
/// The fraction of the previous rate that clients must keep.
const KEPT: f64 = 0.7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_disk_hangs_for_ever_is_succeeded_and_ends_by_itself() {
    let mut limits = TimeLimits::at_full_size();
    // A minute at full size, less in the smoke test.
    let soon = if is_full_size() { "" } else { "[raftstore]\nhang-ticks-max = 100\n" };
    let Some(mut cluster) = Cluster::start_on_slow_disks(3, soon).await else { return };
    let client = Steady::start(cluster.scheduler()).await;
    client.pause().await;
    let leader = until_async("a leader is known", async || cluster.leader().await).await;
    client.mark();
    let watch = Stopwatch::start();
    cluster.disk(leader).hangs();
    let_pass_async(Duration::from_secs(1)).await;
    limits.at_most("a pause while the leader's disk hangs", client.pause().await, HANDED_OVER);
    let ended = loop {
        if let Some(ended) = cluster.ended(leader) {
            break ended;
        }
        assert!(watch.elapsed() < 2 * ENDED, "the process does not end");
        let_pass_async(Duration::from_millis(100)).await;
    };
    ended.assert_failed(&["hang-ticks-max"]);
    limits.at_most("the end of a process whose disk hangs", watch.elapsed(), ENDED);
    cluster.disk(leader).takes(Duration::ZERO);
    cluster.revive(leader);
    cluster.until_whole(3).await;
    println!("drill: {} writes by one client, none lost", client.stop().await);
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_keep_their_rate_while_one_disk_is_slow() {
    let mut limits = TimeLimits::at_full_size();
    let Some(cluster) = Cluster::start_on_slow_disks(3, "").await else { return };
    let habit = WriteLoad { clients: 8, keys: 100, value_size: 1_000, pause: Duration::ZERO };
    let writers = Writers::start(cluster.scheduler(), habit, 18);
    let measured = Duration::from_secs(if is_full_size() { 10 } else { 2 });
    let_pass_async(measured / 2).await;
    let before = writers.rate_over(measured).await;
    let leader = until_async("a leader is known", async || cluster.leader().await).await;
    for delay in [500, 4_000].map(Duration::from_millis) {
        cluster.disk(leader).takes(delay);
        let_pass_async(NOTICED).await;
        let rate = writers.rate_over(measured).await;
        println!(
            "drill: {rate:.0} writes a second while one disk takes {delay:?} for a sync, {before:.0} before"
        );
        limits.check(rate > KEPT * before, format!("{rate} of {before}"));
    }
    cluster.disk(leader).takes(Duration::ZERO);
    let outcome = writers.stop().await;
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");
    cluster.stop();
}
