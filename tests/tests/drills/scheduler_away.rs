//! The scheduler stays down while stores restart and connections break.

use std::time::Duration;

use skerry_tests::chaos::{Cluster, Steady};
use skerry_tests::wait::let_pass_async;

use crate::TimeLimits;

const ACCEPTED: Duration = Duration::from_secs(3);
/// A restarted store has to hear from its leaders before the next one stops.
const BETWEEN_STORES: Duration = Duration::from_secs(3);
/// Long enough for connections to time out at both ends.
const SILENCE: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_are_started_anew_and_connections_break_while_the_scheduler_is_dead() {
    let mut limits = TimeLimits::at_full_size();
    let mut cluster = Cluster::start_with_proxies(3, "").await;
    let client = Steady::start(cluster.scheduler()).await;
    client.pause().await;
    cluster.kill_scheduler();
    for store in 0..3 {
        client.mark();
        cluster.kill(store);
        cluster.revive(store);
        let_pass_async(BETWEEN_STORES).await;
        let pause = client.pause().await;
        limits.at_most(
            &format!("a pause while store {} was started anew", store + 1),
            pause,
            ACCEPTED,
        );
    }
    let all = (0..3).flat_map(|from| (0..3).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to).for_each(|(from, to)| cluster.cut(from, to));
    let_pass_async(SILENCE).await;
    cluster.repair();
    client.mark();
    limits.at_most("a pause after the connections were back", client.pause().await, ACCEPTED);
    println!("drill: {} writes by one client, none lost", client.stop().await);
    cluster.stop();
}
