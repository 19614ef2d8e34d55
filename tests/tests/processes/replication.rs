//! Replicated clusters of real processes: they start, keep acknowledged writes, and refuse messages meant for others.
//! Stores are killed in `chaos.rs`.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use skerry_client_core::blocking::block_on;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_tests::client::{ApiVersion, RawClient, Router, http};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, TestEnv};
use skerry_tests::wait::{sleep_for, until, until_ok};
use skerry_tests::workload::Ledger;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

fn status(launch: &Launcher) -> serde_json::Value {
    let (code, body) = http(launch.addresses().status, "GET", "/status");
    assert_eq!(code, 200, "{body}");
    serde_json::from_str(&body).expect("the status is JSON")
}

async fn connect(launch: &Launcher) -> RawClient {
    let connected = RawClient::connect(launch.addresses().scheduler, ApiVersion::V1).await;
    connected.expect("a ready cluster is found")
}

#[test]
fn a_cluster_serves_while_the_scheduler_or_one_store_is_away() {
    let cluster = Cluster::builder().separate_processes(1, 3).start();
    let mut client = Router::new(cluster.address(), ATTEMPT_TIMEOUT);
    client.put("a", "1").expect("a put");

    cluster.scheduler(0).kill();
    for number in 0..50 {
        client.put(&format!("k{number}"), "v").expect("without a scheduler");
    }
    cluster.scheduler(0).start();

    let leader = cluster.leader();
    cluster.store(leader).kill();
    until_ok("two of three stores take a write", || client.put("b", "2"));
    cluster.store(leader).start();
    cluster.wait_until_replicated(3);

    assert_eq!(client.get("a").expect("a get"), Some(Bytes::from("1")));
    cluster.stop();
}

#[test]
fn a_growing_region_splits_and_loses_no_write() {
    let env = TestEnv::new();
    let small = env.write_file(
        "small.toml",
        "[raftstore]\nsplit-size = \"256KiB\"\nregion-size-max = \"384KiB\"\n",
    );
    let launch = env.replicated_playground().flag("--config", small);
    let process = launch.start();

    let ledger = Ledger::default();
    ledger.write(launch.addresses().scheduler, 0..400, 4_000);

    until("the region was cut", || {
        let regions = status(&launch)["regions"].as_array().map_or(0, Vec::len);
        (regions > 3).then_some(())
    });

    ledger.assert_no_lost_writes(launch.addresses().scheduler);
    process.stop().assert_success();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_playground_of_three_stores_has_three_replicas_and_keeps_its_data() {
        let env = TestEnv::new();
        let launch = env.replicated_playground();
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

        let log = process.stderr();
        let output = process.stop();
        output.assert_success();
        // Its stores stop one after the other, and do not complain of each other.
        assert_eq!(output.stderr, log);
    }

    #[test]
    fn a_store_keeps_its_log_engine_and_warns_if_the_setting_names_the_other() {
        let env = TestEnv::new();
        let rocks = env.write_file("rocks.toml", "[raft-engine]\nenable = false\n");
        let launch = env.playground();
        launch.clone().flag("--config", rocks).start().stop().assert_success();

        let ended = launch.start().stop();
        ended.assert_success();
        assert!(
            ended.stderr.contains("raft-engine.enable applies only to a new store"),
            "{ended:#?}"
        );
        assert!(env.path("data/store-1/raft/rocksdb").exists());
        assert!(!env.path("data/store-1/raft/raft-engine").exists());
    }

    /// Regression: a store that lost a connection forgot the other store's address and had to ask the scheduler.
    #[test]
    fn stores_find_each_other_again_while_the_scheduler_is_away() {
        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        let mut client = Router::new(cluster.address(), ATTEMPT_TIMEOUT);
        let mut written = 0;

        let mut until_written = || {
            written += 1;
            let value = written.to_string();
            until_ok("a write is done", || client.put("k", &value));
            assert_eq!(until_ok("a read is served", || client.get("k")), Some(value.into()));
        };

        until_written();
        cluster.scheduler(0).kill();

        // One by one, as in an upgrade.
        for store in 0..3 {
            cluster.store(store).kill();
            cluster.store(store).start();
            until_written();
        }

        // All at once, as when a site has lost power.
        for store in cluster.stores() {
            store.kill();
        }
        for store in cluster.stores() {
            store.start();
        }
        until_written();

        // A partition long enough for all connections to time out.
        for store in 0..3 {
            cluster.isolate(store);
        }
        sleep_for(Duration::from_secs(6));
        cluster.heal_partitions();
        until_written();

        cluster.scheduler(0).start();
        cluster.wait_until_replicated(3);
        cluster.stop();
    }

    /// Regression: the regions of a stopped store had no leader for a second.
    #[test]
    fn a_stopping_store_transfers_its_leaders_first() {
        let cluster = Cluster::builder().separate_processes(1, 3).start();

        for store in 0..3 {
            let mut client = Router::new(cluster.address(), ATTEMPT_TIMEOUT);
            let replicas = client.route(b"k").expect("the scheduler answers").replicas.clone();

            cluster.store(store).stop();
            // Every replica is asked once, and nothing is waited for.
            let is_written = replicas.iter().any(|replica| block_on(replica.put("k", "v")).is_ok());
            assert!(is_written, "store {store}");

            cluster.store(store).start();
            cluster.wait_until_replicated(3);
            // The scheduler's information may be stale, and a restarted store does not vote for a second.
            sleep_for(Duration::from_secs(2));
        }

        cluster.stop();
    }

    /// A new store gets replicas only when regions lack some, and then serves them.
    #[test]
    fn a_store_that_joins_later_gets_its_replicas_by_snapshot() {
        let mut cluster = Cluster::builder().separate_processes(1, 2).start();
        let mut client = Router::new(cluster.address(), ATTEMPT_TIMEOUT);
        for number in 0..100 {
            client.put(&format!("k{number}"), "v").expect("a put");
        }
        cluster.add_store().start();
        cluster.wait_until_replicated(3);
        // The two that are left must include the one that came last.
        cluster.store(0).kill();
        until_ok("the newcomer helps to take a write", || client.put("late", "v"));
        assert_eq!(client.get("k42").expect("a get"), Some(Bytes::from("v")));
        cluster.stop();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raft_messages_for_another_cluster_or_store_are_refused() {
        let env = TestEnv::new();
        let launch = env.replicated_playground();
        let process = launch.start();

        let message = RaftMessage { region_id: 2, message: Bytes::from("x"), ..Default::default() };
        let batch = BatchRaftMessage { msgs: vec![message], ..Default::default() }.encode_to_vec();
        let header = [batch.len() as u32, crc32c::crc32c(&batch)].map(u32::to_be_bytes).concat();

        let answers = |cluster: String| {
            let handshake = format!("skerry raft messages v1\n{cluster} 1 a:1\n");
            let mut connection = TcpStream::connect(launch.addresses().store).expect("it listens");
            connection
                .write_all(&[handshake.as_bytes(), &header, &batch].concat())
                .expect("it reads");
            std::io::read_to_string(connection).expect("it is closed in order")
        };

        assert!(
            answers(String::new()).starts_with("refused: raft messages must name their cluster")
        );
        assert!(answers("7".to_string()).starts_with("refused: this store belongs to cluster"));

        // For another store: counted, and the connection is ended, so that its sender looks for the right one.
        let own_cluster = answers(status(&launch)["cluster_id"].to_string());
        assert!(own_cluster.starts_with("ok\nrefused: this is s"), "{own_cluster}");
        let (_, metrics) = http(launch.addresses().status, "GET", "/metrics");
        let counted = metrics.lines().find(|line| line.starts_with("skerry_raft_misdirected"));
        assert!(counted.is_some_and(|line| line.ends_with(" 1")), "{counted:?}");

        connect(&launch).await.put("k", "v").await.expect("it serves on");
        process.stop().assert_success();
    }
}
