//! The harness itself: its options take effect, and its workload notices lost and failed writes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use skerry_client::blocking::Client;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{WAIT_TIMEOUT, until};
use skerry_tests::workload::{KeyPattern, Ledger, RequestMode, Workload, retrying_client};

/// Returns the message with which the workload's check fails.
fn failure_of(workload: Workload) -> String {
    let panic = catch_unwind(AssertUnwindSafe(|| workload.finish())).expect_err("the check fails");
    *panic.downcast().expect("the panic has a message")
}

#[test]
fn the_workload_notices_a_lost_write_and_a_failed_one() {
    let cluster = Cluster::builder().nodes(1).start();
    let client = retrying_client(cluster.address());

    let without_retries = RequestMode::WithoutRetries { timeout: WAIT_TIMEOUT };
    for requests in
        [RequestMode::Raw, RequestMode::Transactions, RequestMode::Mixed, without_retries]
    {
        let ledger = Ledger::default();
        // No key is written twice, so no later write hides the loss.
        let workload = Workload::builder(cluster.address())
            .requests(requests)
            .keys(KeyPattern::PerWriter(u64::MAX))
            .ledger(&ledger)
            .start();
        workload.wait_for_writes(5);

        let key = ledger.acknowledged_keys().remove(0);
        client.raw().delete_many([&key]).unwrap();
        client.transaction(|txn| txn.delete(&key)).unwrap();
        let failure = failure_of(workload);
        assert!(failure.ends_with(&format!("[Lost({key:?})]")), "{failure}");
    }

    let too_large = Workload::builder(cluster.address()).writers(1).value_size(9 << 20).start();
    let failure = failure_of(too_large);
    assert!(failure.starts_with("writes have failed"), "{failure}");
}

#[test]
fn nodes_in_namespaces_have_their_labels_and_can_be_isolated() {
    if !skerry_tests::root::enter_root_namespaces() {
        return;
    }
    let labels = ["zone=a", "zone=b", "zone=c"];
    let builder = Cluster::builder()
        .namespaces()
        .labels(&labels)
        .config("scheduler.leader-schedule-limit = 0");
    let Some(cluster) = builder.try_start() else { return };
    let listed = cluster.ctl_ok("store list");
    for (store, label) in cluster.stores().zip(labels) {
        let address = store.store_address().to_string();
        assert!(
            listed.lines().any(|line| line.contains(&address) && line.contains(label)),
            "{listed}"
        );
    }

    let client = Client::connect_with(&cluster.endpoints(), cluster.dialer("client")).unwrap();
    let workload = Workload::builder(cluster.address()).client(client).allow_failures().start();
    cluster.transfer_all_leaders(0);
    cluster.isolate(0);
    until("another store leads", || (cluster.leader() != 0).then_some(()));
    workload.wait_for_writes(10);

    cluster.heal_partitions();
    cluster.wait_until_schedulers_healthy();
    workload.finish();
}

/// The example in `docs/internals/testing.md`.
#[test]
fn writes_continue_while_the_leader_is_isolated() {
    let cluster = Cluster::builder().proxies().start();
    let workload = Workload::builder(cluster.address()).start();
    cluster.isolate(cluster.leader());
    workload.wait_for_writes(100);
    cluster.heal_partitions();
    workload.finish();
}
