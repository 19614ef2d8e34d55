//! Planned restarts, as in an upgrade.

use std::time::Duration;

use skerry_tests::chaos::{Cluster, WriteLoad, Writers};
use skerry_tests::wait::let_pass_async;

use crate::{TimeLimits, is_full_size};

/// A store that has just started can neither lead nor vote for about a second.
const BETWEEN_STORES: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_are_stopped_and_started_in_turn_and_no_client_notices() {
    let mut limits = TimeLimits::at_full_size();
    let mut cluster = Cluster::start(3, &[]).await;
    let habit =
        WriteLoad { clients: 4, keys: 100, value_size: 1_000, pause: Duration::from_millis(5) };
    let writers = Writers::start(cluster.scheduler(), habit, 18);
    let_pass_async(BETWEEN_STORES).await;
    writers.mark();
    let before = writers.acknowledged();
    let rounds = if is_full_size() { 10 } else { 1 };
    for _ in 0..rounds {
        for store in 0..3 {
            cluster.stop_store(store);
            cluster.revive(store);
            cluster.until_whole(3).await;
            let_pass_async(BETWEEN_STORES).await;
        }
    }
    let (count, slow) = (writers.acknowledged() - before, writers.slow());
    println!("drill: {rounds} rounds of restarts: {slow} of {count} writes took more than 200 ms");
    limits.check(slow * 1_000 <= count, format!("{slow} of {count} writes were slow"));
    limits.at_most("the longest write during restarts", writers.longest(), Duration::from_secs(1));
    let outcome = writers.stop().await;
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");
    cluster.stop();
}
