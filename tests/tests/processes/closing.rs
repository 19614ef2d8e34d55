//! Commands and servers finish their background commits before they end.

use std::net::SocketAddr;

use futures_util::future::join_all;
use serde_json::json;
use skerry_client::Dialer;
use skerry_tests::client::split_at_keys;
use skerry_tests::cluster::Cluster;
use skerry_tests::http::HttpConnection;
use skerry_tests::wait;

use crate::shell::run_script;

/// Starts a cluster whose keys `a` and `z` are in different regions.
async fn start_cluster() -> Cluster {
    let cluster = Cluster::builder().separate_processes(1, 1).start();
    split_at_keys(cluster.address(), &["m"]).await.expect("two regions");
    cluster
}

#[track_caller]
fn assert_no_locks(cluster: &Cluster) {
    assert_eq!(cluster.ctl_json("txn locks")["transactions"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_has_ended_leaves_no_lock() {
    let cluster = start_cluster().await;
    let shell = |script| run_script(cluster.env(), cluster.address(), script);

    cluster.ctl_ok("txn put a 1 z 1");
    assert_no_locks(&cluster);

    shell("begin\nput a 2 z 2\ncommit").assert_success();
    assert_no_locks(&cluster);

    shell("put a 3 z 3\nmistake").assert_failed(&["line 2"]);
    assert_no_locks(&cluster);

    shell("begin\nget a --for-update").assert_failed(&["rolled back"]);
    assert_no_locks(&cluster);
}

/// Commits new keys in both regions over HTTP, until the server is gone.
async fn keep_committing(address: SocketAddr, writer: usize) {
    let Ok(mut http) = HttpConnection::open(&Dialer::default(), address).await else { return };
    for number in 0.. {
        let put = |prefix| json!({"op": "put", "key": format!("{prefix}/{writer}/{number}"), "value": "v"});
        let body = json!({"then": [put("a"), put("z")]}).to_string();
        if http.request("POST /kv/txn", body.as_bytes()).await.is_err() {
            return;
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_http_server_that_has_stopped_leaves_no_lock() {
        let cluster = start_cluster().await;
        let address = cluster.address();
        let writers =
            tokio::spawn(join_all((0..16).map(|writer| keep_committing(address, writer))));
        wait::until("the writers are busy", || {
            cluster.ctl("txn get z/0/10").status.success().then_some(())
        });

        cluster.scheduler(0).stop();
        writers.await.expect("the writers do not panic");
        cluster.scheduler(0).start();
        assert_no_locks(&cluster);
    }
}
