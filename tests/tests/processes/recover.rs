//! Two stores of three are lost for good, and `skerry ctl recover` makes every region writable again.

use skerry_client::{Client, Event, WatchOptions};
use skerry_tests::cluster::{Cluster, Placement, split_evenly};
use skerry_tests::process::{ProcessOutput, ctl};
use skerry_tests::wait::{WAIT_TIMEOUT, until};
use skerry_tests::workload::{KeyPattern, Ledger, Workload};

const CONFIGURATION: &str = "[scheduler]\nstore-disconnect-timeout = '6s'\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_without_any_replica_stay_unavailable_until_they_are_recreated_empty() {
    let mut cluster = Cluster::builder()
        .separate_processes(1, 1)
        .config(&format!("{CONFIGURATION}max-replicas = 1\n"))
        .start();
    let scheduler = cluster.address();
    let lost = cluster.store_id(0);
    ctl(scheduler, "raw put old 1").assert_success();
    ctl(scheduler, "scheduler remove balance-region").assert_success();
    let client = Client::connect(&scheduler.to_string()).await.expect("it runs");
    let mut watch =
        client.with_deadline(10 * WAIT_TIMEOUT).watch(WatchOptions::key("k")).await.unwrap();
    cluster.add_store().start();
    cluster.store(0).kill();
    let recover = format!("recover --lost {lost} --yes");
    let is_early = |result: &ProcessOutput| result.stderr.contains("counts as lost after");
    let result = until("the store counts as lost", || {
        Some(ctl(scheduler, &recover)).filter(|output| !is_early(output))
    });
    assert!(result.stderr.contains("have no replica and stay unavailable"), "{result:#?}");

    println!("the lost store returns corrupted, and must not delete the last copy");
    let directory = cluster.store(0).directory();
    let marker = concat!("corrupted\t", r#"{"kind":"record","message":"text"}"#);
    std::fs::write(directory.join("DAMAGED"), marker).expect("a note");
    cluster
        .store(0)
        .try_start()
        .expect_err("it is refused")
        .assert_failed(&["was removed while regions"]);
    assert!(directory.join("data/CURRENT").exists());

    ctl(scheduler, &format!("{recover} --empty")).assert_success();
    ctl(scheduler, "raw put new 2").assert_success();
    assert_eq!(ctl(scheduler, "raw scan").stdout, "new\t2");
    println!("a watch learns that its keys are gone");
    while !matches!(watch.next().await.unwrap(), Event::Reload { .. }) {}
}

mod slow {
    use super::*;

    #[test]
    fn recovery_keeps_the_last_store_of_three_and_refuses_the_lost_ones() {
        let mut cluster = Cluster::builder().separate_processes(1, 3).config(CONFIGURATION).start();
        let scheduler = cluster.address();
        split_evenly(scheduler, 16);
        cluster.wait_until_replicated(3);
        let ledger = Ledger::default();
        ledger.write(cluster.address(), 0..100, 100);
        until("the survivor has caught up", || ledger.verify_at_store(&cluster, 0));
        let recover = format!("recover --lost {},{}", cluster.store_id(1), cluster.store_id(2));

        for store in 1..3 {
            cluster.store(store).kill();
        }
        let shown = ctl(scheduler, &recover);
        shown.assert_success();
        println!("{}", shown.stdout);
        let regions = Placement::fetch(scheduler).regions.len();
        assert_eq!(shown.stdout.matches("writes after entry").count(), regions);
        assert!(shown.stdout.contains("Nothing was changed"));

        ctl(scheduler, &format!("{recover} --yes")).assert_success();
        ledger.assert_no_lost_writes(cluster.address());
        let writers =
            Workload::builder(scheduler).keys(KeyPattern::PerWriter(50)).pause_ms(2).start();
        let again = ctl(scheduler, &format!("{recover} --yes"));
        assert!(again.stdout.contains("Every region has a majority"), "{again:#?}");

        println!("the lost stores return, with a majority of the old regions");
        for store in 1..3 {
            cluster
                .store(store)
                .try_start()
                .expect_err("it is refused")
                .assert_refused(&["removed"]);
        }
        for _ in 0..2 {
            cluster.add_store().start();
        }
        cluster.wait_until_replicated(3);
        writers.finish();
        until("a new store has everything", || ledger.verify_at_store(&cluster, 4));
        cluster.stop();
    }
}
