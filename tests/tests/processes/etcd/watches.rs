//! Tests watches whose client stops reading, and revisions that exceed the memory budget for watches. Covers gRPC and
//! JSON, both direct and relayed.

use serde_json::{Value, json};
use skerry_proto::etcdserverpb::watch_client::WatchClient;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::etcd::{all_keys_request, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::wait::until;
use tonic::Streaming;

use super::forwarding::client;

/// Starts a store with the only replica, and one without. Each has 4 MiB for the responses of watches, and no write
/// timeout frees any of that during a test.
fn start(keys: usize, value_bytes: usize) -> Cluster {
    let config = "[scheduler]\nreplicas-max = 1\nleader-schedule-limit = 0\nregion-schedule-limit = 0\n\
                  [security]\nwrite-timeout = '10m'\n\
                  [storage]\ndisk-reserve-size = 0\ndisk-free-min = 0\n\
                  [server]\nrequest-size-max = '16MiB'\nrequests-in-flight-size-max = '16MiB'";
    let mut cluster = Cluster::builder().separate_processes(1, 1).config(config).start();

    let etcd = client(cluster.store(0));
    until("the tenant serves", || etcd.get("a").ok());
    for number in 0..keys {
        etcd.put(&format!("k{number}"), &"v".repeat(value_bytes)).expect("the tenant responds");
    }

    cluster.add_store().start();
    until("the second store serves", || client(cluster.store(1)).get("a").ok());
    cluster
}

/// Watches the prefix `k`, on a connection of its own.
fn watch_by_grpc(store: &Instance, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watches =
        WatchClient::new(client(store).channel()).max_decoding_message_size(usize::MAX);
    block_on(watches.watch(tokio_stream::once(request))).expect("the watch opens").into_inner()
}

fn watch_by_json(store: &Instance, start_revision: i64) -> HttpConnection {
    let create = json!({"key": "aw==", "range_end": "bA==", "start_revision": start_revision, "prev_kv": true});
    let body = json!({ "create_request": create }).to_string();
    let mut http = block_on(HttpConnection::open_plaintext(store.etcd_address()));
    block_on(http.send("POST /v3/watch", body.as_bytes())).expect("the request is sent");
    http
}

/// Returns the number of events in the first response after `created`, and the number of its chunks.
async fn first_json_response(mut http: HttpConnection) -> (usize, usize) {
    http.receive_head().await.expect("a response comes");
    http.receive_chunk().await.expect("the watch is created");
    let mut chunks: Vec<Vec<u8>> = Vec::new();
    while !chunks.last().is_some_and(|chunk| chunk.ends_with(b"\n")) {
        chunks.push(http.receive_chunk().await.expect("the stream goes on"));
    }
    let line: Value = serde_json::from_slice(&chunks.concat()).expect("it is JSON");
    (line["result"]["events"].as_array().expect("it has events").len(), chunks.len())
}

#[test]
fn a_revision_beyond_the_memory_for_watches_arrives_as_one_response() {
    let cluster = start(200, 40_000);
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    block_on(client(cluster.store(0)).kv().delete_range(delete)).unwrap();

    for store in cluster.stores() {
        let mut watch = watch_by_grpc(store, 202);
        assert!(next_response(&mut watch).unwrap().created);
        assert_eq!(next_response(&mut watch).unwrap().events.len(), 200);
        assert_eq!(block_on(first_json_response(watch_by_json(store, 202))).0, 200);
    }

    // A response of a few parts stays one chunk.
    for number in 0..10 {
        client(cluster.store(0)).put(&format!("k{number}"), &"v".repeat(40_000)).unwrap();
    }
    for store in cluster.stores() {
        assert_eq!(block_on(first_json_response(watch_by_json(store, 203))), (10, 1));
    }
}

mod slow {
    use super::*;

    #[test]
    fn unread_watches_fail_no_list_and_starve_no_watcher() {
        let cluster = start(40, 300_000);
        let mut unread = Vec::new();
        for store in cluster.stores() {
            unread.extend((0..5).map(|_| (watch_by_grpc(store, 2), watch_by_json(store, 2))));
        }

        for store in cluster.stores() {
            // A relayed watch shares its connection with the unread ones, so it may have to resume.
            let mut revision = 2;
            until("a watcher gets all events", || {
                let mut watch = watch_by_grpc(store, revision);
                while revision < 42 {
                    revision += next_response(&mut watch).ok()?.events.len() as i64;
                }
                Some(())
            });
            let list =
                client(store).range(RangeRequest { limit: 16, ..all_keys_request() }).unwrap();
            assert_eq!(list.kvs.len(), 16);
        }
    }
}
