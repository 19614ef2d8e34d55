//! Two stores of three are lost for good, and `skerry ctl recover` makes every region writable again.

use std::time::Duration;

use skerry_client::{Client, Event, WatchOptions};
use skerry_tests::chaos::{Cluster, Ledger, Placement, WriteLoad, Writers, cut};
use skerry_tests::process::{Ended, ctl};
use skerry_tests::wait::{PATIENCE, until, until_async};

const CONFIGURATION: &str = "[scheduler]\nstore-disconnected-ms = 6000\n";
const LOAD: WriteLoad =
    WriteLoad { clients: 4, keys: 50, value_size: 64, pause: Duration::from_millis(2) };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_store_of_three_carries_on_and_the_lost_ones_are_refused() {
    let mut cluster = Cluster::start_configured(3, CONFIGURATION).await;
    let scheduler = cluster.scheduler();
    cut(scheduler, 16);
    cluster.until_whole(3).await;
    let mut ledger = Ledger::default();
    ledger.write(&cluster, 0..100, 100).await;
    until_async("the survivor has caught up", async || ledger.read_through(&cluster, 0).await)
        .await;
    let id = async |number| cluster.store_id(number).await.expect("it has joined");
    let recover = format!("recover --lost {},{}", id(1).await, id(2).await);

    (1..3).for_each(|store| cluster.kill(store));
    let shown = ctl(scheduler, &recover);
    shown.assert_clean();
    println!("{}", shown.stdout);
    let regions = Placement::of(scheduler).regions.len();
    assert_eq!(shown.stdout.matches("writes after entry").count(), regions);
    assert!(shown.stdout.contains("Nothing was changed"));

    ctl(scheduler, &format!("{recover} --yes")).assert_clean();
    ledger.assert_kept(&cluster).await;
    let writers = Writers::start(scheduler, LOAD, 1);
    let again = ctl(scheduler, &format!("{recover} --yes"));
    assert!(again.stdout.contains("Every region has a majority"), "{again:#?}");

    println!("the lost stores turn up, with a majority of the old regions");
    for store in 1..3 {
        cluster.try_revive(store).expect("it is refused").assert_refused(&["removed"]);
    }
    (0..2).for_each(|_| cluster.add_store());
    cluster.until_whole(3).await;
    let outcome = writers.stop().await;
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");
    until_async("a new store has everything", async || ledger.read_through(&cluster, 4).await)
        .await;
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_without_any_replica_stay_unavailable_until_they_are_wanted_empty() {
    let mut cluster =
        Cluster::start_configured(1, &format!("{CONFIGURATION}max-replicas = 1\n")).await;
    let scheduler = cluster.scheduler();
    let lost = cluster.store_id(0).await.expect("it has joined");
    ctl(scheduler, "raw put old 1").assert_clean();
    ctl(scheduler, "scheduler remove balance-region").assert_clean();
    let client = Client::connect(&scheduler.to_string()).await.expect("it runs");
    let mut watch =
        client.with_deadline(10 * PATIENCE).watch(WatchOptions::key("k")).await.unwrap();
    cluster.add_store();
    cluster.kill(0);
    let recover = format!("recover --lost {lost} --yes");
    let is_early = |ended: &Ended| ended.stderr.contains("counts as lost after");
    let ended = until("the store counts as lost", || {
        Some(ctl(scheduler, &recover)).filter(|it| !is_early(it))
    });
    assert!(ended.stderr.contains("have no replica and stay unavailable"), "{ended:#?}");

    println!("the lost store turns up corrupted, and must not delete the last copy");
    let directory = cluster.directory(0);
    std::fs::write(directory.join("DAMAGED"), "the raft log is corrupted").expect("a note");
    cluster.try_revive(0).expect("it is refused").assert_failed(&["was removed while regions"]);
    assert!(directory.join("data/CURRENT").exists());

    ctl(scheduler, &format!("{recover} --empty")).assert_clean();
    ctl(scheduler, "raw put new 2").assert_clean();
    assert_eq!(ctl(scheduler, "raw scan").stdout, "new\t2");
    println!("a watch learns that its keys are gone");
    while !matches!(watch.next().await.unwrap(), Event::Reload { .. }) {}
}
