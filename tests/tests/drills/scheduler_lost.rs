//! The scheduler's disk is lost, and a new scheduler recovers from the stores.

use std::time::Duration;

use skerry_tests::client::{cluster_id, scheduler};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::ProcessOutput;
use skerry_tests::workload::{Ledger, RequestMode, Workload};

/// Starts the scheduler once with `--recover` and the running stores.
fn recover_scheduler(cluster: &Cluster) -> Result<(), ProcessOutput> {
    let running = cluster.stores().filter(|store| store.is_started());
    let statuses: Vec<String> = running.map(|store| store.addresses().status.to_string()).collect();

    let scheduler = cluster.scheduler(0);
    let usual = scheduler.launch();
    scheduler.set_flag("--recover", &statuses.join(","));
    let result = scheduler.try_start();
    scheduler.set_launch(usual);
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_scheduler_is_rebuilt_from_the_stores() {
    let mut cluster = Cluster::builder().separate_processes(1, 3).start();
    let ledger = Ledger::default();
    ledger.write(cluster.address(), 0..20, 100);
    let known = cluster_id(&mut scheduler(cluster.address())).await.expect("it is there");
    let before = cluster.timestamp();
    let writer = Workload::builder(cluster.address())
        .writers(1)
        .requests(RequestMode::WithoutRetries { timeout: Duration::from_secs(3) })
        .start();
    writer.wait_for_writes(1);
    cluster.scheduler(0).wipe();

    // One store might know ids that the others do not.
    cluster.store(2).kill();
    let output = recover_scheduler(&cluster).expect_err("it refuses");
    output.assert_failed(&["regions refer to stores that were not queried", "lost"]);
    cluster.store(2).start();

    recover_scheduler(&cluster).expect("all stores are there");
    let again = cluster_id(&mut scheduler(cluster.address())).await.expect("it is there");
    assert_eq!(again, known, "the stores would refuse another cluster");
    assert!(cluster.timestamp() > before);
    assert!(cluster.ctl_ok("alarm list").contains("rebuilt from the stores"));
    cluster.ctl_ok("alarm disarm");
    cluster.wait_until_replicated(3);
    let status = cluster.ctl("upgrade status").stdout;
    assert!(status.contains("No upgrade is under way"), "the stores know the format: {status}");
    writer.finish();
    ledger.write(cluster.address(), 10..40, 100);
    ledger.assert_no_lost_writes(cluster.address());

    // Now it has data of its own.
    cluster.scheduler(0).kill();
    let output = recover_scheduler(&cluster).expect_err("it refuses");
    output.assert_failed(&["data already"]);
    cluster.scheduler(0).start();
    // A new store needs an unused id.
    cluster.add_store().start();
    cluster.wait_until_replicated(3);
    cluster.stop();
}
