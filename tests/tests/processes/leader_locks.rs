//! Pessimistic locks in the leader's memory: what they survive, and what happens when they are lost.

use std::net::SocketAddr;

use skerry_client::{Client, Error, Transaction};
use skerry_proto::kvrpcpb::{
    PessimisticRollbackRequest, ScanLockRequest, UnsafeDestroyRangeRequest,
};
use skerry_tests::chaos::Cluster;
use skerry_tests::client::{ApiVersion, Leader, cut, http, store};
use skerry_tests::process::ctl;
use skerry_tests::wait::until_async;

const CONFIGURATION: &str = "[storage]\nleader-locks-size-max = \"1MiB\"\n\
    [scheduler]\nleader-schedule-limit = 0\n";

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start_configured(3, CONFIGURATION).await;
    cluster.until_whole(3).await;
    let client = Client::connect(&cluster.scheduler().to_string()).await.expect("it serves");
    (cluster, client)
}

async fn leader(scheduler: SocketAddr, key: &str) -> Leader {
    let found = async || Leader::of(scheduler, key.as_bytes(), ApiVersion::V1).await.ok();
    until_async("the region has a leader", found).await
}

async fn put(client: &Client, key: &str) {
    client.transaction(async move |it| it.put(key, "other")).await.expect("it is committed");
}

/// Returns a transaction that commits only while it holds its lock on `key`, because the key was written after its
/// start. Its primary key is another one, so that heartbeats do not replicate that lock.
async fn holding(client: &Client, key: &str) -> Transaction {
    let mut transaction = client.begin().await.expect("a timestamp");
    put(client, key).await;
    for key in [&format!("primary of {key}"), key] {
        transaction.get_for_update(key).await.expect("it is free");
        transaction.put(key, "mine").expect("it is small");
    }
    transaction
}

/// Returns the number of the store that leads the region of `key`.
async fn leading(cluster: &Cluster, key: &str) -> usize {
    let id = leader(cluster.scheduler(), key).await.store_id();
    for number in 0..3 {
        if cluster.store_id(number).await == Some(id) {
            return number;
        }
    }
    panic!("store {id} is none of the three")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_a_transfer_a_split_and_a_stop() {
    let (mut cluster, client) = start().await;
    let scheduler = cluster.scheduler();

    let transaction = holding(&client, "moved").await;
    let before = leader(scheduler, "moved").await;
    let heir = cluster.store_id((leading(&cluster, "moved").await + 1) % 3).await.expect("it runs");
    until_async("another store leads", async || {
        // Refused while it is under way.
        ctl(
            scheduler,
            &format!("operator add transfer-leader {} {heir}", before.context.region_id),
        );
        (leader(scheduler, "moved").await.store_id() == heir).then_some(())
    })
    .await;
    transaction.commit().await.expect("the locks have moved along");

    let transaction = holding(&client, "cut").await;
    cut(scheduler, &["d"]).await.expect("two regions");
    transaction.commit().await.expect("the same store leads both parts");

    let transaction = holding(&client, "stopped").await;
    let store = leading(&cluster, "stopped").await;
    cluster.stop_store(store);
    transaction.commit().await.expect("the store has handed them over");
}

/// In a cluster of its own, because a store that has lately handed a region over replicates its new locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_do_not_survive_a_kill() {
    let (mut cluster, client) = start().await;
    let transaction = holding(&client, "killed").await;
    cluster.kill(leading(&cluster, "killed").await);
    assert!(matches!(transaction.commit().await, Err(Error::Conflict(_))));
    let found = client.begin().await.expect("a timestamp").get("killed").await;
    assert_eq!(found.expect("it is served"), Some(b"other".to_vec()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_of_a_region_find_locks_in_memory() {
    let (cluster, client) = start().await;
    let (released, listed) = (holding(&client, "a").await, holding(&client, "b").await);
    let Leader { mut store, context } = leader(cluster.scheduler(), "a").await;
    let release_all = PessimisticRollbackRequest {
        context: Some(context.clone()),
        start_version: released.start_ts().get(),
        for_update_ts: u64::MAX,
        keys: Vec::new(),
    };
    store.kv_pessimistic_rollback(release_all).await.expect("an answer");
    let max_version = listed.start_ts().get();
    let scan = ScanLockRequest { context: Some(context), max_version, ..Default::default() };
    let locks = store.kv_scan_lock(scan).await.expect("an answer").into_inner().locks;
    assert_eq!(locks.iter().map(|lock| &lock.key).collect::<Vec<_>>(), ["b", "primary of b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destroyed_range_keeps_no_locks_in_memory() {
    let (cluster, client) = start().await;
    let _transaction = holding(&client, "b").await;
    let addresses = cluster.launch(leading(&cluster, "b").await).addresses();
    let is_empty = || {
        let (_, page) = http(addresses.status, "GET", "/metrics");
        let bytes = page.lines().find_map(|line| line.strip_prefix("skerry_leader_locks_bytes "));
        bytes.expect("it is a metric") == "0"
    };
    assert!(!is_empty());
    let request =
        UnsafeDestroyRangeRequest { context: None, start_key: "a".into(), end_key: "z".into() };
    let answer = store(addresses.store).unsafe_destroy_range(request).await.expect("an answer");
    assert_eq!(answer.into_inner().error, "");
    assert!(is_empty());
}
