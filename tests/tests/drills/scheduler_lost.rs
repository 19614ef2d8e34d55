//! The scheduler's disk is lost, and a new scheduler recovers from the stores.

use std::net::SocketAddr;

use skerry_tests::chaos::{Cluster, Ledger, Steady};
use skerry_tests::client::{cluster_id, scheduler};
use skerry_tests::process::ctl;

fn timestamp(scheduler: SocketAddr) -> u64 {
    let text = ctl(scheduler, "tso").stdout;
    let number = text.split(|letter: char| !letter.is_ascii_digit()).next();
    number.and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("no timestamp: {text}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduler_whose_data_is_lost_is_put_together_again_from_what_the_stores_know() {
    let mut cluster = Cluster::start(3, &[]).await;
    let mut ledger = Ledger::default();
    ledger.write(&cluster, 0..20, 100).await;
    let known = cluster_id(&mut scheduler(cluster.scheduler())).await.expect("it is there");
    let before = timestamp(cluster.scheduler());
    let client = Steady::start(cluster.scheduler()).await;
    cluster.lose_scheduler();

    // One store might know ids that the others do not.
    cluster.kill(2);
    let ended = cluster.recover_scheduler(&[]).expect("it refuses");
    ended.assert_failed(&["regions name stores that were not asked", "lost"]);
    cluster.revive(2);

    assert!(cluster.recover_scheduler(&[]).is_none(), "all stores are there");
    let again = cluster_id(&mut scheduler(cluster.scheduler())).await.expect("it is there");
    assert_eq!(again, known, "the stores would refuse another cluster");
    assert!(timestamp(cluster.scheduler()) > before);
    cluster.until_whole(3).await;
    let status = skerry_tests::process::ctl(cluster.scheduler(), "upgrade status").stdout;
    assert!(status.contains("uses data format 1"), "it cannot know more: {status}");
    client.stop().await;
    ledger.write(&cluster, 10..40, 100).await;
    ledger.assert_kept(&cluster).await;

    // Now it has data of its own.
    cluster.kill_scheduler();
    let ended = cluster.recover_scheduler(&[]).expect("it refuses");
    ended.assert_failed(&["data already"]);
    cluster.revive_scheduler();
    // A new store needs an unused id.
    cluster.add_store();
    cluster.until_whole(3).await;
    cluster.stop();
}
