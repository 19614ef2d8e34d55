//! Replicated clusters of real processes: they start, keep acknowledged writes, and refuse messages meant for others.
//! Stores are killed in `chaos.rs`.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_sim::checker::{Action, Ending};
use skerry_tests::chaos::{Cluster, RoutingClient, SettledClient};
use skerry_tests::client::{ApiVersion, RawClient, http};
use skerry_tests::process::{Ground, Launch};
use skerry_tests::wait::{let_pass_async, until_async};

fn status(launch: &Launch) -> serde_json::Value {
    let (code, body) = http(launch.addresses().status, "GET", "/status");
    assert_eq!(code, 200, "{body}");
    serde_json::from_str(&body).expect("the status is JSON")
}

async fn connect(launch: &Launch) -> RawClient {
    let connected = RawClient::connect(launch.addresses().scheduler, ApiVersion::V1).await;
    connected.expect("a ready cluster is found")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_of_three_stores_has_three_replicas_and_keeps_its_data() {
    let ground = Ground::new();
    let launch = ground.replicated_playground();
    let process = launch.start();
    let shown = status(&launch);
    let regions = shown["regions"].as_array().expect("a list");
    assert_eq!(regions.len(), 2, "{shown}");
    for region in regions {
        let peers = region["peers"].as_array().expect("a list");
        assert_eq!(peers.len(), 3, "{shown}");
        assert!(peers.iter().all(|peer| peer["role"] == "Voter"), "{shown}");
    }
    connect(&launch).await.put("kept", "by three").await.expect("a put");
    process.kill();
    let process = launch.start();
    let kept = connect(&launch).await.get("kept").await.expect("a get");
    assert_eq!(kept, Some(Bytes::from("by three")));
    let said = process.stderr();
    let ended = process.stop();
    ended.assert_clean();
    // Its stores stop one after the other, and do not complain of each other.
    assert_eq!(ended.stderr, said);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_of_one_replicated_store_grows_no_replicas() {
    let ground = Ground::new();
    let launch = ground.replicated_playground().with("--stores", "1");
    let process = launch.start();
    connect(&launch).await.put("k", "v").await.expect("a put");
    process.stop().assert_clean();
}

#[test]
fn the_raft_log_moves_to_the_other_engine_and_back() {
    let ground = Ground::new();
    let rocks = ground.file("rocks.toml", "[raft-engine]\nenable = false\n");
    let launch = ground.replicated_playground();
    launch.start().stop().assert_clean();
    launch.clone().with("--config", rocks).start().stop().assert_clean();
    launch.start().stop().assert_clean();
}

/// Puts one pair and returns whether it succeeded.
async fn put(client: &mut RoutingClient, key: &str, value: &str) -> bool {
    let action = Action::Put(Bytes::from(value.to_string()));
    client.attempt(Bytes::from(key.to_string()), &action).await == Ending::Written
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_serves_while_the_scheduler_or_one_store_is_away() {
    let mut cluster = Cluster::start(3, &[]).await;
    let mut client = RoutingClient::new(cluster.scheduler());
    assert!(put(&mut client, "a", "1").await);
    cluster.kill_scheduler();
    for number in 0..50 {
        assert!(put(&mut client, &format!("k{number}"), "v").await, "without a scheduler");
    }
    cluster.revive_scheduler();
    let leader = until_async("a leader is known", async || cluster.leader().await).await;
    cluster.kill(leader);
    until_async("two of three stores take a write", async || {
        put(&mut client, "b", "2").await.then_some(())
    })
    .await;
    cluster.revive(leader);
    cluster.until_whole(3).await;
    let read = client.attempt(Bytes::from("a"), &Action::Get).await;
    assert_eq!(read, Ending::Found(Some(Bytes::from("1"))));
    cluster.stop();
}

/// Regression: a store that lost a connection forgot the other store's address and had to ask the scheduler.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_find_each_other_again_while_the_scheduler_is_away() {
    let mut cluster = Cluster::start_with_proxies(3, "").await;
    let mut client = SettledClient::new(cluster.scheduler(), "k").await;
    let mut written = 0;
    let mut until_written = async || {
        written += 1;
        let value = Action::Put(Bytes::from(written.to_string()));
        until_async("a write is done", async || client.attempt("k", &value).await).await;
        assert_eq!(
            client.attempt("k", &Action::Get).await,
            Some(Ending::Found(Some(written.to_string().into())))
        );
    };
    until_written().await;
    cluster.kill_scheduler();
    // One by one, as in an upgrade.
    for store in 0..3 {
        cluster.kill(store);
        cluster.revive(store);
        until_written().await;
    }
    // All at once, as when a site has lost power.
    (0..3).for_each(|store| cluster.kill(store));
    (0..3).for_each(|store| cluster.revive(store));
    until_written().await;
    // A partition long enough for all connections to time out.
    let all = (0..3).flat_map(|from| (0..3).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to).for_each(|(from, to)| cluster.cut(from, to));
    let_pass_async(Duration::from_secs(6)).await;
    cluster.repair();
    until_written().await;
    cluster.revive_scheduler();
    cluster.until_whole(3).await;
    cluster.stop();
}

/// Regression: the regions of a stopped store had no leader for a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_stopped_lets_others_lead_first() {
    let mut cluster = Cluster::start(3, &[]).await;
    for store in 0..3 {
        let mut client = SettledClient::new(cluster.scheduler(), "k").await;
        cluster.stop_store(store);
        // Every replica is asked once, and nothing is waited for.
        let value = Action::Put(Bytes::from(store.to_string()));
        assert_eq!(client.attempt("k", &value).await, Some(Ending::Written), "store {store}");
        cluster.revive(store);
        cluster.until_whole(3).await;
        // The scheduler's information may be stale, and a restarted store does not vote for a second.
        let_pass_async(Duration::from_secs(2)).await;
    }
    cluster.stop();
}

/// A new store gets replicas only when regions lack some, and then serves them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_joins_later_gets_its_replicas_by_snapshot() {
    let mut cluster = Cluster::start(2, &[]).await;
    let mut client = RoutingClient::new(cluster.scheduler());
    for number in 0..100 {
        assert!(put(&mut client, &format!("k{number}"), "v").await);
    }
    cluster.add_store();
    cluster.until_whole(3).await;
    // The two that are left must include the one that came last.
    cluster.kill(0);
    until_async("the newcomer helps to take a write", async || {
        put(&mut client, "late", "v").await.then_some(())
    })
    .await;
    let read = client.attempt(Bytes::from("k42"), &Action::Get).await;
    assert_eq!(read, Ending::Found(Some(Bytes::from("v"))));
    cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_messages_of_strangers_are_refused() {
    let ground = Ground::new();
    let launch = ground.replicated_playground();
    let process = launch.start();
    let message = RaftMessage { region_id: 2, message: Bytes::from("x"), ..Default::default() };
    let batch = BatchRaftMessage { msgs: vec![message], ..Default::default() }.encode_to_vec();
    let header = [batch.len() as u32, crc32c::crc32c(&batch)].map(u32::to_be_bytes).concat();
    let answers = |cluster: String| {
        let handshake = format!("skerry raft messages v1\n{cluster} 1 a:1\n");
        let mut connection = TcpStream::connect(launch.addresses().store).expect("it listens");
        connection.write_all(&[handshake.as_bytes(), &header, &batch].concat()).expect("it reads");
        std::io::read_to_string(connection).expect("it is closed in order")
    };
    assert!(answers(String::new()).starts_with("refused: raft messages must name their cluster"));
    assert!(answers("7".to_string()).starts_with("refused: this store belongs to cluster"));
    // For another store: counted, and the connection is ended, so that its sender looks for the right one.
    let own_cluster = answers(status(&launch)["cluster_id"].to_string());
    assert!(own_cluster.starts_with("ok\nrefused: this is s"), "{own_cluster}");
    let (_, metrics) = http(launch.addresses().status, "GET", "/metrics");
    let counted = metrics.lines().find(|line| line.starts_with("skerry_raft_misdirected"));
    assert!(counted.is_some_and(|line| line.ends_with(" 1")), "{counted:?}");
    connect(&launch).await.put("k", "v").await.expect("it serves on");
    process.stop().assert_clean();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_grows_is_cut_and_its_clients_go_on() {
    let ground = Ground::new();
    let small = ground.file(
        "small.toml",
        "[raftstore]\nsplit-check-size = \"64KiB\"\nsplit-size = \"256KiB\"\nregion-size-max = \"384KiB\"\n",
    );
    let launch = ground.replicated_playground().with("--config", small);
    let process = launch.start();
    let mut client = RoutingClient::new(launch.addresses().scheduler);
    let value = "v".repeat(4_000);
    for number in 0..400 {
        let key = format!("key {number:04}");
        until_async("a put is done", async || put(&mut client, &key, &value).await.then_some(()))
            .await;
    }
    until_async("the region was cut", async || {
        let regions = status(&launch)["regions"].as_array().map_or(0, Vec::len);
        (regions > 3).then_some(())
    })
    .await;
    for number in (0..400).step_by(37) {
        let key = Bytes::from(format!("key {number:04}"));
        let read = until_async("a read is served", async || {
            match client.attempt(key.clone(), &Action::Get).await {
                Ending::Found(found) => Some(found),
                _ => None,
            }
        });
        assert_eq!(read.await.map(|found| found.len()), Some(value.len()));
    }
    assert!(process.start_time() < Duration::from_secs(30));
    process.stop().assert_clean();
}
