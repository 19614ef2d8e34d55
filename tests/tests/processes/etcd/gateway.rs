//! Tests etcd's JSON gateway, and uses it to test watches, locks and elections.

use std::net::SocketAddr;

use serde_json::{Value, json};
use skerry_tests::client::http;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{TestEnv, free_ports};
use skerry_tests::wait::{WAIT_TIMEOUT, until};

/// Pairs of lines: a path and the body, if any; the status, and a part of the response without its headers.
const DIALOGUE: &str = r#"/version
200 "etcdcluster":"3.7.0"
/health
200 {"health":"true","reason":""}
/livez
200 ok
/readyz?verbose
200 [+]linearizable_read ok
/v3/nope {}
404 "code":5
/v3/kv/range
501 Method Not Allowed
/v3/kv/put {"key": "YQ==", "value": "Yg"}
200 {}
/v3/kv/put {"key": "-_8=", "value": null, "unknown": [{}]}
200 {}
/v3beta/kv/range {"key": "AA==", "rangeEnd": "AA==", "sort_order": "DESCEND", "limit": 1.0}
200 {"count":"2","kvs":[{"create_revision":"3","key":"+/8=","mod_revision":"3","version":"1"}],"more":true}
/v3/kv/txn {"compare": [{"key": "YQ==", "target": 2, "mod_revision": "2"}], "success": [{"request_txn": {}}]}
200 {"responses":[{"response_txn":{"header":{},"succeeded":true}}],"succeeded":true}
/v3/kv/put {}
400 {"code":3,"error":"etcdserver: key is not provided","message":"etcdserver: key is not provided"}
/v3/kv/put {"key": "YQ==", "lease": "5e0"}
404 etcdserver: requested lease not found
/v3/kv/put {"key": "!"}
400 invalid value for the field key
/v3/kv/put {"lease": 1.5}
400 invalid value for the field lease
/v3/kv/put {"lease": 9223372036854775808}
400 invalid value for the field lease
/v3/kv/put {"prev_kv": "true"}
400 invalid value for the field prev_kv
/v3/kv/txn {"compare": {}}
400 invalid value for the field compare
/v3/kv/txn {"compare": [null]}
400 invalid value for the field compare
/v3/kv/txn {"success": [{"request_put": {}, "request_range": {}}]}
400 request_range conflicts with an earlier field
/v3/lease/grant {"TTL": 1000, "ID": 7}
200 {"ID":"7","TTL":"1000"}
/v3/kv/lease/timetolive {"ID": 8}
200 {"ID":"8","TTL":"-1"}
/v3/lock/lock {"name": "bA==", "lease": 8}
500 etcdserver: requested lease not found
/v3/election/campaign {"name": "bA==", "lease": 7}
200 {"leader":{"key":"bC83","lease":"7","name":"bA==","rev":"4"}}
/v3/election/proclaim {"leader": {"key": "bC83", "lease": 7, "rev": 4}, "value": "Yg=="}
200 {}
/v3/election/leader {"name": "bA=="}
200 "value":"Yg=="
/v3/election/resign {"leader": {"key": "bC83", "rev": 4}}
200 {}
/v3/election/leader {"name": "bA=="}
500 election: no leader
/v3/kv/deleterange {"key": "YQ=="}
200 {"deleted":"1"}
/v3/kv/compaction {"revision": 2}
200 {}
/v3/lease/leases {}
200 {"leases":[{"ID":"7"}]}
/v3/lease/revoke {"ID": 8}
404 etcdserver: requested lease not found
/v3/cluster/member/list {}
200 "name":"store-1"
/v3/maintenance/status {}
200 "dbSizeQuota":"8589934592"
/v3/maintenance/defragment {}
200 {}
/v3/maintenance/hash {}
200 {"hash":
/v3/maintenance/hashkv {}
200 "compact_revision":"2"
/v3/maintenance/transfer-leadership {"targetID": 99}
400 etcdserver: bad leader transferee
/v3/auth/status {}
200 {"authRevision":"1"}
/v3/auth/authenticate {"name": "a", "password": "b"}
400 etcdserver: authentication is not enabled
/v3/auth/user/add {}
400 etcdserver: user name is empty
/v3/maintenance/alarm {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1}
200 {"alarms":[{"alarm":"NOSPACE","memberID":"1"}]}
/health
503 {"health":"false","reason":"ALARM NOSPACE"}
/health?exclude=NOSPACE
200 "true"
/v3/kv/put {"key": "YQ=="}
429 etcdserver: mvcc: database space exceeded
/v3/auth/disable {}
200 {}
/v3/maintenance/alarm {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": 1}
200 CORRUPT
/health?exclude=NOSPACE
503 ALARM CORRUPT"#;

fn in_time<T>(future: impl Future<Output = std::io::Result<T>>) -> T {
    block_on(async { tokio::time::timeout(WAIT_TIMEOUT, future).await })
        .expect("in time")
        .expect("it serves")
}

fn ask(address: SocketAddr, head: &str, body: &str) -> (u16, String) {
    let response = in_time(async {
        HttpConnection::open_plaintext(address).await.request(head, body.as_bytes()).await
    });
    let Ok(Value::Object(mut fields)) = serde_json::from_slice(&response.body) else {
        return (response.status, response.text());
    };
    fields.remove("header");
    (response.status, Value::Object(fields).to_string())
}

fn send(address: SocketAddr, head: &str, body: &str) -> HttpConnection {
    let mut connection = block_on(HttpConnection::open_plaintext(address));
    in_time(connection.send(head, body.as_bytes()));
    connection
}

fn stream(address: SocketAddr, head: &str, body: &str) -> HttpConnection {
    let mut connection = send(address, head, body);
    assert_eq!(in_time(connection.receive_head()).status, 200);
    connection
}

/// Returns null at the end.
fn line(stream: &mut HttpConnection) -> Value {
    let chunk = in_time(stream.receive_chunk());
    chunk
        .strip_suffix(b"\n")
        .map_or(Value::Null, |line| serde_json::from_slice(line).expect("one value"))
}

#[test]
fn as_in_etcd_two_maintenance_responses_have_no_header() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let address = process.etcd_address();
    let leader = until("the tenant serves", || EtcdTestClient::new(address).status().ok()).leader;

    for (path, body) in [
        ("defragment", "{}".to_string()),
        ("transfer-leadership", format!(r#"{{"targetID": {leader}}}"#)),
    ] {
        let head = format!("POST /v3/maintenance/{path}");
        let response = in_time(async {
            HttpConnection::open_plaintext(address).await.request(&head, body.as_bytes()).await
        });
        assert_eq!(response.text().trim(), "{}", "{path}");
    }
}

#[test]
fn the_json_gateway_has_etcds_formats_statuses_and_limits() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let address = process.etcd_address();
    until("the tenant serves", || EtcdTestClient::new(address).get("a").ok());

    let large = |bytes| format!(r#"{{"key": "YQ==", "value": "{}"}}"#, "A".repeat(bytes));
    for (head, body, status, words) in [
        ("POST /v3/kv/put", large(2_200_000), 400, "etcdserver: request is too large"),
        ("POST /v3/kv/put", large(3_000_000), 429, "larger than max"),
        (
            "POST /v3/kv/txn",
            r#"{"success": [{"request_txn": "#.repeat(1_000),
            400,
            "recursion limit",
        ),
        ("POST /v3/kv/put\nHost: shop.localhost", large(0), 404, "shop"),
    ] {
        let response = ask(address, head, &body);
        assert!(response.0 == status && response.1.contains(words), "{words}: {response:?}");
    }

    for pair in DIALOGUE.lines().collect::<Vec<_>>().chunks(2) {
        let (status, text) = match pair[0].split_once(' ') {
            Some((path, body)) => ask(address, &format!("POST {path}"), body),
            None => ask(address, &format!("GET {}", pair[0]), ""),
        };
        assert!(
            status.to_string() == pair[1][..3] && text.contains(&pair[1][4..]),
            "{pair:?}: {status} {text}"
        );
    }
}

#[test]
fn a_json_stream_takes_requests_as_they_arrive_and_ends_with_its_error() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let address = process.etcd_address();
    until("the tenant serves", || EtcdTestClient::new(address).get("a").ok());
    let create = r#"{"create_request": {"key": "YQ==", "prev_kv": true, "filters": ["NOPUT"]}}"#;
    let mut whole = stream(address, "POST /v3/watch", &create.repeat(2));
    assert_eq!(
        [(); 2].map(|()| line(&mut whole)["result"]["watch_id"].take()),
        [Value::Null, "1".into()]
    );
    let metrics = http(process.addresses().status, "GET", "/metrics").1;
    assert!(metrics.contains("skerry_etcd_watchers{tenant=\"default\"} 2\n"));

    let mut open = send(address, "POST /v3/watch\nTransfer-Encoding: chunked", "");
    for part in [&create[..9], &create[9..]].iter() {
        in_time(open.send_chunk(part));
    }
    in_time(open.receive_head());
    assert_eq!(line(&mut open)["result"]["created"], true);
    for head in ["POST /v3/kv/put", "POST /v3/kv/deleterange"] {
        ask(address, head, r#"{"key": "YQ=="}"#);
    }
    let before =
        json!({"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1"});
    let events =
        json!([{"type": "DELETE", "kv": {"key": "YQ==", "mod_revision": "3"}, "prev_kv": before}]);
    for response in [line(&mut open), line(&mut whole), line(&mut whole)] {
        assert_eq!(response["result"]["events"], events);
    }
    in_time(open.send_chunk(&format!("{{{:5000}", "")));
    assert_eq!([line(&mut open)["error"]["code"].take(), line(&mut open)], [3.into(), Value::Null]);

    let mut renewals = stream(address, "POST /v3/lease/keepalive", r#"{"ID": 7} {"ID": 8} "#);
    let ids = [(); 3].map(|()| line(&mut renewals)["result"]["ID"].take());
    assert_eq!(json!(ids), json!(["7", "8", null]));
    assert_eq!(in_time(send(address, "POST /v3/watch", "{").receive_head()).status, 400);

    process.stop().assert_success();
    let stopped = json!({"code": 14, "grpc_code": 14, "http_code": 503, "message": "etcdserver: server stopped"});
    assert_eq!(line(&mut whole)["error"], stopped);
}

#[test]
fn a_waiter_that_hangs_up_leaves_the_queue_of_a_lock_also_at_a_store_without_a_replica() {
    let env = TestEnv::new();
    let config =
        env.write_file("one.toml", "scheduler = { max-replicas = 1, region-schedule-limit = 0 }");
    let port = free_ports(2);
    let addresses = [port, port + 1].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let launch = env.replicated_playground().flag("--stores", "2").flag("--config", config);
    let _process = launch.flag("--etcd-addr", addresses[0].to_string()).start();

    for address in addresses {
        let etcd = EtcdTestClient::new(address);
        let lock = "POST /v3/lock/lock";
        until("the tenant serves", || etcd.get("a").ok());
        let is_queued = |lease| etcd.get(&format!("l/{lease}")).unwrap().is_some();

        let [mut owner, leaving, mut next] = [7, 8, 9].map(|lease| {
            ask(address, "POST /v3/lease/grant", &json!({"TTL": 1000, "ID": lease}).to_string());
            let call = send(address, lock, &json!({"name": "bA==", "lease": lease}).to_string());
            until("it has its key", || is_queued(lease).then_some(()));
            call
        });

        let mut observer = stream(address, "POST /v3/election/observe", r#"{"name": "bA=="}"#);
        drop(leaving);
        until("its key is gone", || (!is_queued(8)).then_some(()));

        for (call, lease) in [(&mut owner, "7"), (&mut next, "9")] {
            assert_eq!(in_time(call.receive_head()).status, 200);
            let held = line(&mut observer)["result"]["kv"].take();
            assert_eq!(held["lease"], lease);
            assert_eq!(ask(address, "POST /v3/lock/unlock", &held.to_string()).0, 200);
        }
    }
}
