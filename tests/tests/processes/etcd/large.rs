//! Tests responses that far exceed a store's response memory budget, on every request path through a cluster.

use bytes::Bytes;
use serde_json::Value;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::*;
use skerry_tests::client::http;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on};
use skerry_tests::http::HttpConnection;
use skerry_tests::wait::until;
use tonic::codec::CompressionEncoding;

use super::forwarding::{OUTSIDER, client, leader, start_with};

/// 31 MiB in all: more than the buffers of a socket, and than the 16 MiB for all responses of a store.
const PAIRS: usize = 160;
const VALUE_BYTES: usize = 200 << 10;
const SMALL_MEMORY: &str = "response-size-max = '1MiB'\n\
                            [security]\nwrite-timeout = '10m'\n\
                            [server]\nrequest-size-max = '16MiB'\nrequests-in-flight-size-max = '16MiB'";

fn value(number: usize) -> Bytes {
    vec![number as u8; VALUE_BYTES].into()
}

fn fill(etcd: &EtcdTestClient) {
    for number in 0..PAIRS {
        let put = PutRequest {
            key: format!("{number:03}").into(),
            value: value(number),
            ..Default::default()
        };
        until("the key is written", || block_on(etcd.kv().put(put.clone())).ok());
    }
}

#[track_caller]
fn assert_values(pairs: &[KeyValue], numbers: impl Iterator<Item = usize>) {
    assert!(
        pairs.iter().map(|pair| pair.value.clone()).eq(numbers.map(value)),
        "{} pairs",
        pairs.len()
    );
}

fn delete_everything(etcd: &EtcdTestClient) -> DeleteRangeResponse {
    let request = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    block_on(etcd.kv().delete_range(request)).expect("the tenant responds").into_inner()
}

/// Lists all keys through the JSON gateway, and leaves the body unread.
fn begin_list(store: &Instance) -> HttpConnection {
    block_on(async {
        let mut connection = HttpConnection::open_plaintext(store.etcd_address()).await;
        connection
            .send("POST /v3/kv/range", br#"{"key": "AA==", "range_end": "AA=="}"#)
            .await
            .expect("the request is sent");
        assert_eq!(connection.receive_head().await.expect("a response comes").status, 200);
        connection
    })
}

/// Returns the number of pairs in the list, or `None` if its body was aborted.
fn finish_list(mut connection: HttpConnection) -> Option<usize> {
    let mut text = Vec::new();
    loop {
        let chunk = block_on(connection.receive_chunk()).ok()?;
        if chunk.is_empty() {
            let response: Value = serde_json::from_slice(&text).expect("it is JSON");
            return Some(response["kvs"].as_array().expect("it has pairs").len());
        }
        text.extend(chunk);
    }
}

fn open_views(store: &Instance) -> usize {
    let (_, page) = http(store.addresses().status, "GET", "/metrics");
    let line = page
        .lines()
        .find(|line| line.starts_with("skerry_engine_views"))
        .expect("the metric exists");
    line.rsplit(' ').next().expect("it has a number").parse().expect("it has a number")
}

fn move_replica(cluster: &Cluster, from: usize, to: usize) {
    let [from, to] = [from, to].map(|store| cluster.store_id(store));
    until("the tenant's replica has moved", || {
        let mut regions = cluster.regions().ok()?.into_iter().flat_map(|found| found.region);
        let region = regions.find(|region| TenantId::from_region(region).is_some())?;
        if region.peers.iter().all(|peer| peer.store_id != from) {
            return Some(());
        }
        cluster.ctl(&format!("operator add transfer-peer {} {from} {to}", region.id));
        None
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_large_response_arrives_whole_from_any_store() {
        let cluster = start_with(SMALL_MEMORY);
        let leading = leader(&cluster, &client(cluster.store(OUTSIDER)));
        let follower = (leading + 1) % 3;
        fill(&client(cluster.store(leading)));

        for store in [leading, follower, OUTSIDER] {
            let etcd = client(cluster.store(store));
            let mut compressing = etcd
                .kv()
                .send_compressed(CompressionEncoding::Gzip)
                .accept_compressed(CompressionEncoding::Gzip);
            let listed = block_on(compressing.range(all_keys_request())).unwrap().into_inner();
            assert_values(&listed.kvs, 0..PAIRS);
            assert_eq!(listed.header.unwrap().member_id, cluster.store_id(store));

            let newest = RangeRequest {
                sort_order: range_request::SortOrder::Descend.into(),
                sort_target: range_request::SortTarget::Mod.into(),
                limit: 50,
                ..all_keys_request()
            };
            let put = PutRequest { key: "000".into(), value: value(0), ..Default::default() };
            let operations = [Op::RequestPut(put), Op::RequestRange(newest)];
            let success = operations.map(|operation| RequestOp { request: Some(operation) }).into();
            let written =
                block_on(etcd.kv().txn(TxnRequest { success, ..Default::default() })).unwrap();
            let Some(OpResponse::ResponseRange(sorted)) = &written.get_ref().responses[1].response
            else {
                panic!("the second operation is a Range")
            };
            assert_values(&sorted.kvs, [0].into_iter().chain((0..PAIRS).rev()).take(50));
            assert_eq!(sorted.kvs[0].version, listed.kvs[0].version + 1, "it was written once");
        }
        assert_eq!(finish_list(begin_list(cluster.store(OUTSIDER))), Some(PAIRS));

        let etcd = client(cluster.store(follower));
        let deleted = delete_everything(&etcd);
        assert_values(&deleted.prev_kvs, 0..PAIRS);
        assert_eq!(
            etcd.range(RangeRequest { serializable: true, ..all_keys_request() }).unwrap().count,
            0
        );
        let past =
            RangeRequest { revision: deleted.header.unwrap().revision - 1, ..all_keys_request() };
        std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| assert_values(&etcd.range(past.clone()).unwrap().kvs, 0..PAIRS));
            }
        });
    }

    #[test]
    fn an_unread_response_holds_up_no_other_and_outlasts_its_keys_and_its_replica() {
        let cluster = start_with(SMALL_MEMORY);
        let leading = leader(&cluster, &client(cluster.store(OUTSIDER)));
        let store = cluster.store(leading);
        let etcd = client(store);
        fill(&etcd);

        let unread: Vec<_> = [leading, OUTSIDER]
            .repeat(3)
            .into_iter()
            .map(|number| begin_list(cluster.store(number)))
            .collect();
        assert_values(&etcd.range(all_keys_request()).unwrap().kvs, 0..PAIRS);
        until("each list holds a view", || (open_views(store) >= unread.len()).then_some(()));
        drop(unread);
        until("the views are released", || (open_views(store) == 0).then_some(()));

        let slow = begin_list(store);
        let relayed = begin_list(cluster.store(OUTSIDER));
        let revision = delete_everything(&etcd).header.unwrap().revision;
        block_on(etcd.kv().compact(CompactionRequest { revision, physical: true })).unwrap();
        move_replica(&cluster, leading, OUTSIDER);
        assert_eq!(finish_list(slow), Some(PAIRS));

        // The store can close its engine although a client does not read, and that client sees a failure.
        store.stop();
        assert_eq!(finish_list(relayed), None);
    }
}
