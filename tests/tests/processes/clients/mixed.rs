//! Where `raw-boundaries` allows it, raw keys with a long prefix are split, beside the keys of a transactional client.

use futures_util::TryStreamExt as _;
use skerry_client::{Client, Scan};
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::is_decodable;
use skerry_tests::process::ctl;

use super::*;

const PAIRS: usize = 2_000;
/// On both sides of the raw keys, and with their prefix.
const NEIGHBOURS: [&str; 5] = ["a", "session.", "session/", "session/7", "t"];
const CONFIGURATION: &str = r#"
scheduler = { replicas-max = 1, split-merge-interval = '0s', gc-life-time = '2s', gc-interval = '500ms' }
[raftstore]
raw-boundaries = "allow"
split-size = "200KiB"
region-size-max = "300KiB"
report-interval = '1s'
"#;

/// Waits until the number of boundaries at raw keys is as wanted.
async fn until_raw_boundaries(address: &str, is_wanted: fn(usize) -> bool) {
    let scheduler = SchedulerClient::connect_with(&[address.into()], Default::default())
        .await
        .expect("a scheduler");
    wait::until_async("the regions follow the data", async || {
        let regions =
            scheduler.scan_regions(b"", 100).await.ok()?.into_iter().flat_map(|route| route.region);
        is_wanted(regions.filter(|region| !is_decodable(&region.start_key)).count()).then_some(())
    })
    .await;
}

/// Writes and reads with the crate `tikv-client`, which decodes every boundary that it meets.
async fn use_neighbours(address: &str) -> TransactionClient {
    let config = config(ApiVersion::V1);
    let client = TransactionClient::new_with_config(vec![address], config).await.expect("a client");
    let mut txn = client.begin_optimistic().await.expect("a transaction");
    for name in NEIGHBOURS {
        txn.put(key(name), name).await.expect("a put");
    }
    txn.commit().await.expect("a commit");
    let mut txn = client.begin_optimistic().await.expect("a transaction");
    let found = txn.scan_keys(key("session/")..key("u"), 9).await.expect("a scan");
    assert_eq!(key_texts(found.collect()), NEIGHBOURS[2..]);
    txn.rollback().await.expect("it wrote nothing");
    client
}

/// Skerry's own client also reads across raw boundaries.
async fn count_pairs(address: &str) -> (usize, usize) {
    let client = Client::connect(address).await.expect("a cluster");
    let all = Scan::default();
    let raw: Vec<_> = client.raw().stream(&all).try_collect().await.expect("a scan");
    let txn = client.begin().await.expect("a timestamp");
    (raw.len(), txn.stream(&all).try_collect::<Vec<_>>().await.expect("a scan").len())
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raw_keys_with_one_prefix_are_split_restored_and_merged_beside_transactions() {
        let env = TestEnv::new();
        let config = env.write_file("small.toml", CONFIGURATION);
        let [source, copy] = ["source", "copy"].map(|name| {
            env.playground().flag("--config", &config).flag("--data-dir", env.path(name)).start()
        });
        let [from, to] = [&source, &copy].map(|cluster| cluster.addresses().scheduler);
        let lines = (0..PAIRS).map(|number| format!("session/{number}\t{number:01000}\n"));
        let pairs = env.write_file("pairs", &lines.collect::<String>());
        let backups = env.path("b");
        ctl(from, &format!("raw load {}", pairs.display())).assert_success();
        until_raw_boundaries(&from.to_string(), |count| count >= 5).await;
        use_neighbours(&from.to_string()).await;

        ctl(from, &format!("backup create {}", backups.display())).assert_success();
        ctl(to, &format!("backup restore {}", backups.display())).assert_success();
        let address = to.to_string();
        until_raw_boundaries(&address, |count| count >= 5).await;
        assert_eq!(count_pairs(&address).await, (PAIRS, NEIGHBOURS.len()));
        use_neighbours(&address).await;

        let keys: Vec<_> = (0..PAIRS).map(|number| format!("session/{number}")).collect();
        ctl(to, &format!("raw delete {}", keys.join(" "))).assert_success();
        until_raw_boundaries(&address, |count| count == 0).await;
        let mut txn =
            use_neighbours(&address).await.begin_optimistic().await.expect("a transaction");
        let found = txn.scan_keys(key("a")..key("u"), 9).await.expect("a scan across them");
        assert_eq!(key_texts(found.collect()), NEIGHBOURS);
        txn.rollback().await.expect("it wrote nothing");
    }
}
