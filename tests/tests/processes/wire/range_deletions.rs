//! Range deletions run concurrently with transactions that also have keys outside the range.

use skerry_client::Client;
use skerry_proto::kvrpcpb::*;
use skerry_tests::client::RegionLeader;
use skerry_tests::process::ctl;
use skerry_tests::wait::until;

use super::*;

impl Cluster {
    async fn leader_of(&self, key: &str) -> RegionLeader {
        let boundary = skerry_proto::codec::encode_bytes(key.as_bytes());
        RegionLeader::for_key(self.process.addresses().scheduler, &boundary, ApiVersion::V1)
            .await
            .expect("a leader")
    }

    async fn shipped_client(&self) -> Client {
        Client::connect(&self.process.addresses().scheduler.to_string()).await.expect("it connects")
    }

    /// Deletes the keys under `inbox/`.
    async fn delete_inbox(&self, is_unsafe: bool) {
        let RegionLeader { mut store, context, .. } = self.leader_of("inbox/").await;
        let start_key = "inbox/".into();
        let end_key = "inbox0".into();
        if !is_unsafe {
            let request = DeleteRangeRequest {
                context: Some(context),
                start_key,
                end_key,
                notify_only: false,
            };
            let response = store.kv_delete_range(request).await.expect("a response");
            return assert_eq!(response.into_inner(), Default::default());
        }

        let request = UnsafeDestroyRangeRequest { context: None, start_key, end_key };
        for peer in self.replicas().await.0 {
            let response =
                self.store(peer.store_id).await.unsafe_destroy_range(request.clone()).await;
            assert_eq!(response.expect("a response").into_inner(), Default::default());
        }
    }

    /// Prewrites `key` for a transaction of two keys, the first of which is its primary. Returns the response.
    async fn prewrite(
        &self,
        key: &str,
        keys: [&str; 2],
        start_version: u64,
        use_async_commit: bool,
    ) -> PrewriteResponse {
        until_async("the region has a leader", async || {
            let RegionLeader { mut store, context, .. } = self.leader_of(key).await;
            let put = Mutation {
                key: key.to_string().into(),
                value: "paid".into(),
                ..Default::default()
            };
            let request = PrewriteRequest {
                context: Some(context),
                mutations: vec![put],
                primary_lock: keys[0].to_string().into(),
                secondaries: vec![keys[1].to_string().into()],
                start_version,
                use_async_commit,
                ..Default::default()
            };

            let response = store.kv_prewrite(request).await.expect("a response").into_inner();
            response.region_error.is_none().then_some(response)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_deletion_changes_no_outcome_outside_its_range() {
    let cluster = Cluster::start().await;
    let split = SplitRegionRequest {
        context: cluster.client.context(),
        split_keys: vec!["m".into()],
        ..Default::default()
    };
    let split = cluster.client.store().split_region(split).await.expect("a response");
    assert_eq!(split.into_inner().regions.len(), 2);
    let client = cluster.shipped_client().await;
    let now = async || client.timestamp().await.expect("a timestamp").get();
    let get = async |key: &str| client.begin().await.unwrap().get(key).await.unwrap();

    for is_unsafe in [false, true] {
        for (is_async, is_primary_inside) in
            [(false, true), (false, false), (true, true), (true, false)]
        {
            let start_version = now().await;
            let outside = &format!("orders/{start_version}")[..];
            let keys = if is_primary_inside { ["inbox/1", outside] } else { [outside, "inbox/1"] };
            for key in keys {
                assert_eq!(cluster.prewrite(key, keys, start_version, is_async).await.errors, []);
            }
            if !is_async {
                let RegionLeader { mut store, context, .. } = cluster.leader_of(keys[0]).await;
                let request = CommitRequest {
                    context: Some(context),
                    keys: vec![keys[0].to_string().into()],
                    start_version,
                    commit_version: now().await,
                    ..Default::default()
                };
                assert_ne!(store.kv_commit(request).await.unwrap().into_inner().commit_version, 0);
            }

            cluster.delete_inbox(is_unsafe).await;
            let case = format!("{keys:?}, async: {is_async}, unsafe: {is_unsafe}");
            assert_eq!(get(outside).await, Some(b"paid".to_vec()), "{case}");
            assert_eq!(get("inbox/1").await, None, "{case}");
        }

        // A reader rolls back a transaction whose primary lock is delayed. It must not commit without its other key.
        let keys = ["inbox/2", "orders/late"];
        let start_version = now().await;
        assert_eq!(cluster.prewrite(keys[1], keys, start_version, false).await.errors, []);
        assert_eq!(get(keys[1]).await, None);
        cluster.delete_inbox(is_unsafe).await;
        assert_ne!(cluster.prewrite(keys[0], keys, start_version, false).await.errors, []);
    }
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_with_more_outcomes_than_fit_into_a_log_entry_is_deleted() {
    let env = TestEnv::new();
    let config = env.write_file("skerry.toml", "storage.entry-size-max = '1MiB'");
    let process = env.playground().flag("--config", config).start();
    let cluster = Cluster { client: connect(&process).await, process, _env: env };
    let client = cluster.shipped_client().await;
    for batch in 0..20 {
        let mut txn = client.begin().await.unwrap();
        for number in 0..20 {
            txn.put(format!("inbox/{batch}/{number:05000}"), "mail").unwrap();
        }
        txn.put("orders", "paid").unwrap();
        txn.commit().await.unwrap();
    }

    cluster.delete_inbox(false).await;
    assert_eq!(ctl(cluster.process.addresses().scheduler, "txn scan").stdout, "orders\tpaid");
    cluster.stop();
}

/// Starts two stores, of which the first has the only replica of some raw and transactional keys under `inbox/`.
async fn cluster_with_one_replica() -> skerry_tests::cluster::Cluster {
    let config = "scheduler.replicas-max = 1\nraftstore.snapshot-bytes-per-second = '256KiB'\n";
    let mut cluster =
        skerry_tests::cluster::Cluster::builder().separate_processes(1, 1).config(config).start();
    cluster.ctl_ok("config set region-schedule-limit 0");

    // The value does not compress, so that a snapshot of it takes seconds.
    let value: Vec<u8> =
        (0..100_000).flat_map(|word| skerry_base::time::splitmix64(word).to_le_bytes()).collect();
    let client = Client::connect(&cluster.endpoints()).await.expect("it connects");
    client.raw().put("inbox/raw", value).await.expect("a put");
    cluster.ctl_ok("txn put inbox/txn 1");
    cluster.add_store().start();
    cluster
}

async fn destroy_inbox(store: &skerry_tests::cluster::Instance) {
    let request = UnsafeDestroyRangeRequest {
        context: None,
        start_key: "inbox/".into(),
        end_key: "inbox0".into(),
    };
    let response = client::store(store.addresses().store).unsafe_destroy_range(request).await;
    assert_eq!(response.expect("a response").into_inner(), Default::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_without_a_replica_destroys_the_range_because_one_may_move_there() {
    let cluster = cluster_with_one_replica().await;
    destroy_inbox(cluster.store(1)).await;

    assert_eq!([cluster.ctl_ok("raw count"), cluster.ctl_ok("txn count")], ["0", "0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_from_before_a_range_was_destroyed_brings_no_key_back() {
    let cluster = cluster_with_one_replica().await;
    let region = || cluster.ctl_json("region key inbox/")[0].take();
    let [from, to] = [0, 1].map(|store| cluster.store_id(store));
    let transfer = format!("operator add transfer-peer {} {from} {to}", region()["id"]);
    until("the move begins", || cluster.ctl(&transfer).status.success().then_some(()));
    until("the snapshot arrives", || {
        std::fs::read_dir(cluster.store(1).directory().join("snapshots")).ok()?.next()
    })
    .unwrap();

    for store in cluster.stores() {
        destroy_inbox(store).await;
    }
    until("the new replica leads", || (region()["leader_store"] == to).then_some(()));
    assert_eq!([cluster.ctl_ok("raw count"), cluster.ctl_ok("txn count")], ["0", "0"]);
}
