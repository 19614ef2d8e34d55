//! Stale reads on real processes: a hibernating region's safe timestamp advances, and a follower serves reads when all
//! other replicas are down.

use skerry_proto::kvrpcpb::*;
use skerry_tests::client::{self, ApiVersion, RegionLeader, http};
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{WAIT_TIMEOUT, until, until_async};
use tikv_client::{Config, TimestampExt, TransactionClient};

async fn connect(cluster: &Cluster) -> TransactionClient {
    let address = cluster.address().to_string();
    let config = Config::default().with_timeout(WAIT_TIMEOUT);
    TransactionClient::new_with_config(vec![address], config).await.expect("a cluster")
}

async fn now(cluster: &Cluster) -> u64 {
    connect(cluster).await.current_timestamp().await.expect("a timestamp").version()
}

/// Commits `k`, and returns a timestamp after that.
async fn commit(cluster: &Cluster, value: &str) -> u64 {
    let client = connect(cluster).await;
    let mut txn = client.begin_optimistic().await.expect("a transaction");
    txn.put("k".to_string(), value.to_string()).await.expect("a put");
    txn.commit().await.expect("a commit");
    now(cluster).await
}

/// Waits until the scheduler says that the cluster is resolved beyond `ts`. Returns how far.
fn until_resolved_beyond(cluster: &Cluster, ts: u64) -> u64 {
    until("the resolved timestamp advances", || {
        let (_, page) = http(cluster.address(), "GET", "/pd/api/v1/min-resolved-ts");
        let page: serde_json::Value = serde_json::from_str(&page).expect("JSON");
        page["min_resolved_ts"].as_u64().filter(|resolved| *resolved > ts)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_follower_serves_stale_reads_only_up_to_the_resolved_timestamp() {
    let configuration = "[scheduler]\nleader-schedule-limit = 0\n\
        [raftstore]\nhibernate-after = \"1s\"\n\
        [storage]\ndisk-reserve-size = \"0B\"\nresolved-ts-interval = '100ms'\n";
    let cluster = Cluster::builder().separate_processes(1, 3).config(configuration).start();
    let written = commit(&cluster, "old").await;

    let follower = (cluster.leader() + 1) % 3;
    let addresses = cluster.store(follower).addresses();
    let mut store = client::store(addresses.store);

    // Rounds are more frequent than the hibernation delay: if they woke replicas, none would ever sleep.
    until("both replicas of the follower sleep", || {
        http(addresses.status, "GET", "/metrics").1.find("\nskerry_raft_sleeping_replicas 2")
    });

    let resolved = until_resolved_beyond(&cluster, until_resolved_beyond(&cluster, written));
    until_async("the follower reaches the resolved timestamp", async || {
        let response = store.get_store_safe_ts(StoreSafeTsRequest::default()).await.ok()?;
        (response.into_inner().safe_ts >= resolved).then_some(())
    })
    .await;

    // An old transaction locks the key now. It can only commit above the resolved timestamp.
    let mut leader =
        RegionLeader::for_key(cluster.address(), b"k", ApiVersion::V1).await.expect("a leader");
    let prewrite = PrewriteRequest {
        context: Some(leader.context.clone()),
        mutations: vec![Mutation { key: "k".into(), value: "new".into(), ..Default::default() }],
        primary_lock: "k".into(),
        start_version: written,
        lock_ttl: 600_000,
        ..Default::default()
    };
    let answer = leader.store.kv_prewrite(prewrite).await.expect("a response");
    assert_eq!(answer.into_inner(), PrewriteResponse::default());

    let store_id = cluster.store_id(follower);
    let region = cluster.regions().expect("regions").remove(0).region.expect("a region");
    let peer = region.peers.into_iter().find(|peer| peer.store_id == store_id);
    let context = Some(Context { peer, stale_read: true, ..leader.context });

    let get = async |version| {
        let get =
            GetRequest { context: context.clone(), key: "k".into(), version, ..Default::default() };
        store.clone().kv_get(get).await.expect("a response").into_inner()
    };

    let newer = now(&cluster).await;
    assert!(
        get(newer).await.error.is_some_and(|error| error.locked.is_some()),
        "the lock has arrived"
    );

    cluster.scheduler(0).kill();
    for other in (0..3).filter(|other| *other != follower) {
        cluster.store(other).kill();
    }

    assert_eq!(get(resolved).await, GetResponse { value: "old".into(), ..Default::default() });
    assert!(get(newer).await.region_error.is_some(), "only a leader can serve a newer timestamp");
}
