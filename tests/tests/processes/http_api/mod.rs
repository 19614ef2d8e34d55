//! Tests the HTTP key-value API. `security/http_api.rs` covers its roles, quotas and fair sharing.

mod documents;
mod failures;
mod transactions;

use std::net::SocketAddr;

use futures_util::future::join_all;
use serde_json::{Value, json};
use skerry_client::{Client, KeyspaceId};
use skerry_client_core::ClientExt as _;
use skerry_tests::client::{http_with_body, split_at_keys};
use skerry_tests::cluster::get_pd_json;
use skerry_tests::http::{HttpConnection, percent_encode};
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::wait::{sleep_for_async, until, until_async};

const MIB: usize = 1 << 20;
/// The configuration for [`collect_garbage`].
const COLLECT_ON_REQUEST: &str = "scheduler.gc-life-time = '0s'\ngc.poll-interval = '100ms'";

/// Runs garbage collection until it has passed `timestamp`.
fn collect_garbage(scheduler: SocketAddr, timestamp: u64) {
    ctl(scheduler, "gc run").assert_success();
    until("the round has ended", || {
        let status = get_pd_json(scheduler, "/gc/status");
        (status["last_round"]["safe_point"].as_u64() > Some(timestamp)).then_some(())
    });
}

async fn connect(cluster: &Process) -> (HttpConnection, Client) {
    let scheduler = cluster.addresses().scheduler;
    let client = async || Client::connect(&scheduler.to_string()).await.ok();
    let client = until_async("the cluster is ready", client).await;
    (HttpConnection::open_plaintext(scheduler).await, client)
}

/// Returns the keys of each page.
async fn pages(http: &mut HttpConnection, target: &str) -> Value {
    let mut pages = Vec::new();
    let mut cursor = String::new();
    loop {
        let page =
            http.expect_status(200, &format!("GET {target}&cursor={cursor}"), "").await.json();
        let items = page["items"].as_array().expect("a list");
        pages.push(items.iter().map(|item| item["key"].clone()).collect::<Value>());
        let Some(next) = page["cursor"].as_str() else { return pages.into() };
        cursor = next.to_string();
    }
}

#[tokio::test]
async fn any_bytes_are_keys_and_values_that_other_clients_see() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut http, client) = connect(&cluster).await;

    let all: Vec<_> = (0..=255).collect();
    let keys: [(&str, &[u8]); 6] = [
        ("", b""),
        ("..", b".."),
        ("../../metrics", b"../../metrics"),
        ("/a//b+c%2F/", b"/a//b+c//"),
        ("?key=a+b%2B", b"a b+"),
        (&percent_encode(&all), &all),
    ];

    for (mode, (path, key)) in ["raw", "txn"].iter().flat_map(|mode| keys.map(|case| (*mode, case)))
    {
        let get = format!("GET /kv/{mode}/?key={}", percent_encode(key));
        http.expect_status(204, &format!("PUT /kv/{mode}/{path}"), key).await;
        assert_eq!(http.expect_status(200, &get, "").await.body, key);
        let seen = [client.raw().get(key).await, client.begin().await.unwrap().get(key).await];
        assert_eq!(
            seen,
            ["raw", "txn"].map(|read_mode| Ok((read_mode == mode).then(|| key.to_vec())))
        );

        for _ in 0..2 {
            http.expect_status(204, &format!("DELETE /kv/{mode}/{path}"), "").await;
            http.expect_status(404, &get, "").await;
        }
    }

    http.expect_status(
        204,
        "PUT /kv/raw/k\nTransfer-Encoding: chunked",
        "1\r\na\r\n2\r\nbc\r\n0\r\n\r\n",
    )
    .await;
    assert_eq!(http.expect_status(200, "HEAD /kv/raw/k", "").await.header("content-length"), "3");

    let key = json!({"base64": "/w=="});
    let steps = json!([{"op": "get", "key": key}, {"op": "put", "key": key, "value": "\0"}, {"op": "get", "key": key}]);
    let body = json!({"if": [{"key": key, "value": ""}], "else": steps});
    let outcome = http.expect_status(200, "POST /kv/txn", body.to_string()).await.json();
    assert_eq!(outcome, json!({"succeeded": false, "values": [null, {"base64": "AA=="}]}));
    assert_eq!(http.expect_status(200, "GET /kv/txn/%FF", "").await.body, [0]);

    let metrics = http.request("GET /metrics", b"").await.unwrap().text();
    assert!(
        metrics
            .contains("skerry_http_request_seconds_count{code=\"404\",operation=\"txn_get\"} 12\n")
    );

    drop((http, client));
    tokio::task::spawn_blocking(|| cluster.stop()).await.unwrap().assert_success();
}

#[tokio::test]
async fn one_swap_wins_and_none_overwrites_a_plain_put() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let mut callers =
        join_all((0..4).map(|_| HttpConnection::open_plaintext(cluster.addresses().scheduler)))
            .await;

    for round in 0..100 {
        let path = if round % 5 == 0 { "/kv/txn/k" } else { "/kv/raw/k" };
        let put = format!("PUT {path}");
        let tag = callers[0].expect_status(204, &put, "old").await;
        let swap = format!("{put}\nIf-Match: {}", tag.header("etag"));

        let writes = [(&swap, "swapped"), (&swap, "swapped"), (&swap, "swapped"), (&put, "put")];
        let racing = callers.iter_mut().zip(writes).take(3 + round % 2);
        let responses =
            join_all(racing.map(|(http, (head, value))| {
                http.request_with_long_timeout(head, value.as_bytes())
            }))
            .await;

        assert!(responses[..3].iter().filter(|response| response.status != 412).count() <= 1);
        let value = callers[0].expect_status(200, &format!("GET {path}"), "").await.text();
        assert_eq!(value, ["swapped", "put"][round % 2]);
    }
}

/// Sends each head and body, and expects the status and one short sentence with the words.
async fn assert_refused(cluster: &Process, cases: &[(u16, &str, &str, &str)]) {
    for &(status, head, body, words) in cases {
        let error = HttpConnection::open_plaintext(cluster.addresses().scheduler)
            .await
            .expect_status(status, head, body)
            .await
            .json();
        let sentence = error["error"].as_str().expect("a message");
        assert!(
            sentence.contains(words) && sentence.len() < 120 && !sentence.contains(". "),
            "{sentence}"
        );
    }
}

#[tokio::test]
async fn bad_input_gets_a_4xx_with_one_sentence() {
    let env = TestEnv::new();
    let cluster = env.playground().start();

    let huge = "x".repeat(4 * MIB + 1);
    let chunked = "PUT /kv/raw/k\nTransfer-Encoding: chunked";
    #[rustfmt::skip]
    let cases = [
        (404, "GET /kv/hello", "", "keys are at /kv/raw/KEY"),
        (405, "POST /kv/raw/k", "v", "this path takes only GET, HEAD, PUT, DELETE"),
        (405, "DELETE /kv/raw?prefix=a", "", "takes only GET, HEAD"),
        (405, "PUT /kv/raw?key=k", "v", "add /KEY or /?key=KEY"),
        (405, "DELETE /kv/txn?key=k", "", "add /KEY or /?key=KEY"),
        (400, "GET /kv/raw?key=k", "", "add /KEY or /?key=KEY"),
        (400, "PUT /kv/raw/k\nIf-None-Match: junk", "v", "If-None-Match must be *, or the ETag"),
        (400, "PUT /kv/raw/100%", "", "% needs two hexadecimal digits"),
        (400, "PUT /kv/raw/k?tll=1", "", "no parameter 'tll', only ttl, timeout, keyspace"),
        (400, "PUT /kv/raw/k?key=k", "", "no parameter 'key'"),
        (400, "PUT /kv/raw/k?ttl=1&ttl=2", "", "'ttl' is given twice"),
        (400, "PUT /kv/raw/k?ttl=10m", "", "ttl must be a whole number"),
        (400, "PUT /kv/txn/k?ttl=1", "", "only raw keys can expire"),
        (400, "PUT /kv/raw/k\nContent-Range: bytes 1-1/2", "v", "put the whole value"),
        (400, "POST /kv/txn\nIf-Match: *", "{}", "only for a single key"),
        (403, "PUT /kv/raw/k?keyspace=shop", "", "API version 2"),
        (400, "DELETE /kv/raw/k", "v", "only PUT and POST take a body"),
        (400, "GET /kv/raw?limit=1001", "", "from 1 to 1000"),
        (400, "GET /kv/raw?timeout=61", "", "from 1 to 60"),
        (400, "GET /kv/raw?reverse=1", "", "true or false"),
        (400, "GET /kv/raw?cursor=x", "", "invalid scan cursor"),
        (413, &format!("PUT /kv/raw/{huge:.9000}"), "", "over the limit of 8192 bytes"),
        (413, &format!("PUT /kv/txn/{huge:.9000}"), "", "over the limit of 8192 bytes"),
        (413, "PUT /kv/raw/k", &huge, "over the limit of 4194304 bytes"),
        (413, "PUT /kv/raw/k\nContent-Length: 99999999999\nExpect: 100-continue", "", "over the limit"),
        (413, chunked, &format!("400001\r\n{huge}\r\n0\r\n\r\n"), "over the limit"),
        (400, chunked, "x\r\n", "chunks are malformed"),
    ];
    assert_refused(&cluster, &cases).await;

    let (mut http, _) = connect(&cluster).await;
    assert_eq!(pages(&mut http, "/kv/raw?").await, json!([[]]));
}

#[tokio::test]
async fn a_bad_transaction_gets_a_4xx_with_one_sentence() {
    let env = TestEnv::new();
    let cluster = env.playground().start();

    let gets = |count| json!({"then": vec![json!({"op": "get", "key": ""}); count]}).to_string();
    let post = "POST /kv/txn";
    #[rustfmt::skip]
    let cases = [
        (400, post, "{", "the body is not JSON"),
        (400, post, "[]", "the body must be an object"),
        (400, post, r#"{"when": []}"#, "cannot have the field 'when'"),
        (400, post, r#"{"if": [{"key": "k"}]}"#, "if[0] needs either 'value', or 'exists'"),
        (400, post, r#"{"else": [{"key": "k", "op": "set"}]}"#, "else[0] needs 'op' as get, put, delete or add"),
        (400, post, r#"{"then": [{"key": "k", "op": "put", "value": 1}]}"#, "needs 'value' as a string"),
        (400, post, r#"{"then": [{"key": {"base64": "?"}}]}"#, "then[0].key needs 'base64'"),
        (400, post, r#"{"then": {}}"#, "the body needs 'then' as a list"),
        (400, post, r#"{"then": [{"key": "k", "op": "add", "delta": "1"}]}"#, "needs 'delta' as a signed"),
        (400, post, r#"{"then": [{"key": "k", "op": "add", "delta": 9223372036854775808}]}"#, "needs 'delta'"),
        (400, post, r#"{"read": [{"key": "k"}]}"#, "'read' needs the parameter at"),
        (400, post, r#"{"read": [{}]}"#, "'read' needs the parameter at"),
        (400, post, r#"{"read": [{"key": "k", "end": "l"}]}"#, "read[0] cannot have the field 'end'"),
        (400, post, r#"{"read": [{"keys_only": 1}]}"#, "'keys_only' as true or false"),
        (400, "GET /kv/txn/k?at=now", "", "at must be a whole number"),
        (400, "GET /kv/txn?at=1&stale=1", "", "either at or stale"),
        (400, "GET /kv/raw/k?at=1", "", "no parameter 'at'"),
        (400, "PUT /kv/txn/k?at=1", "", "no parameter 'at'"),
        (413, post, &gets(10_001), "at most 10000 entries"),
        (413, post, &format!(r#"{{"then": [{}0]}}"#, "0,".repeat(MIB)), "at most 10000 entries"),
    ];
    assert_refused(&cluster, &cases).await;

    let (mut http, _) = connect(&cluster).await;
    http.expect_status(200, post, gets(10_000)).await;
    http.expect_status(
        200,
        post,
        json!({"if": [{"key": "", "value": "\",{".repeat(90_000)}]}).to_string(),
    )
    .await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn scans_are_paged_by_count_and_by_size_across_regions() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, _) = connect(&cluster).await;

        for (mode, boundary) in [("raw", "b1"), ("txn", "b2")] {
            for key in ["", "a", "b1", "b2", "b3", "c"] {
                http.expect_status(204, &format!("PUT /kv/{mode}/{key}"), key).await;
            }
            until_async("it splits", async || {
                split_at_keys(cluster.addresses().scheduler, &[boundary]).await.ok()
            })
            .await;

            for (query, expected) in [
                ("limit=3", json!([["", "a", "b1"], ["b2", "b3", "c"]])),
                ("limit=1&end=b", json!([[""], ["a"]])),
                ("limit=5&reverse=true", json!([["c", "b3", "b2", "b1", "a"], [""]])),
                ("prefix=b&start=b2&end=z", json!([["b2", "b3"]])),
                ("prefix=b&start=a&end=b2", json!([["b1"]])),
                ("start=c&end=a", json!([[]])),
            ] {
                assert_eq!(
                    pages(&mut http, &format!("/kv/{mode}?{query}")).await,
                    expected,
                    "{query}"
                );
            }

            for (key, bytes) in [("x1", MIB / 2), ("x2", MIB / 2), ("x3", 1), ("x4", 2 * MIB)] {
                http.expect_status(204, &format!("PUT /kv/{mode}/{key}"), vec![b'v'; bytes]).await;
                assert_eq!(
                    http.expect_status(200, &format!("GET /kv/{mode}/{key}"), "").await.body.len(),
                    bytes
                );
            }
            let large = format!("/kv/{mode}?prefix=x");
            assert_eq!(pages(&mut http, &large).await, json!([["x1"], ["x2", "x3"], ["x4"]]));
            let keys =
                http.expect_status(200, &format!("GET {large}&keys_only=true"), "").await.json();
            assert_eq!(keys["items"][3], json!({"key": "x4"}));
        }

        let mut steps = vec![json!({"op": "get", "key": "x4"}); 10];
        steps[0] = json!({"op": "delete", "key": "a"});
        http.expect_status(413, "POST /kv/txn", json!({"then": steps}).to_string()).await;
        http.expect_status(200, "GET /kv/txn/a", "").await;

        // The limit holds at the store, before a value takes the memory of this node.
        let client = connect(&cluster).await.1.with_response_limit(MIB as u32);
        assert!(client.raw().get("x1").await.is_ok() && client.raw().get("x4").await.is_err());
        assert!(client.begin().await.unwrap().get("x4").await.is_err());
    }

    #[tokio::test]
    async fn conditional_requests_are_enforced_and_raw_keys_expire() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, _) = connect(&cluster).await;

        for mode in ["raw", "txn"] {
            let value = vec![1; 20_000];
            let tag = http
                .expect_status(204, &format!("PUT /kv/{mode}/k\nIf-None-Match: *"), value)
                .await;
            for (status, method, header) in [
                (412, "PUT", "If-None-Match: *"),
                (412, "PUT", "If-Match: W/TAG"),
                (400, "PUT", "If-Match: "),
                (400, "PUT", "If-None-Match: "),
                (400, "PUT", "If-None-Match: TAG, junk"),
                (200, "GET", "If-Match: BARE"),
                (412, "DELETE", "If-Match: \"other\""),
                (412, "GET", "If-Match: \"other\""),
                (304, "GET", "If-None-Match: W/TAG"),
                (204, "PUT", "If-Match: \"other\", TAG"),
                (412, "PUT", "If-Match: TAG"),
                (200, "GET", "If-None-Match: TAG"),
                (204, "DELETE", "If-Match: *"),
                (412, "PUT", "If-Match: *"),
            ] {
                let header = header.replace("TAG", tag.header("etag"));
                let header = header.replace("BARE", tag.header("etag").trim_matches('"'));
                http.expect_status(status, &format!("{method} /kv/{mode}/k\n{header}"), "").await;
            }
        }

        http.expect_status(204, "PUT /kv/raw/k?ttl=9000\nIf-None-Match: *", "").await;
        http.expect_status(204, "PUT /kv/raw/k\nIf-Match: *", "keeps the expiry").await;
        let left = http.expect_status(200, "GET /kv/raw/k?with_ttl=true", "").await;
        assert!((8_000..=9_001).contains(&left.header("skerry-ttl").parse::<u32>().unwrap()));

        http.expect_status(204, "PUT /kv/raw/k?ttl=1", "").await;
        let is_gone = async || {
            let response = http.request_with_long_timeout("GET /kv/raw/k", b"").await;
            (response.status == 404).then_some(())
        };
        until_async("it expires", is_gone).await;
    }

    #[tokio::test]
    async fn a_transaction_validates_the_keys_that_it_only_reads() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, client) = connect(&cluster).await;
        let mut other = HttpConnection::open_plaintext(cluster.addresses().scheduler).await;

        // Write skew: each writes its own key and reads the other's, so only one may find that missing.
        for round in 0..20 {
            let [one, two] = [("a", "b"), ("b", "a")].map(|(own, read)| {
                let put = json!({"op": "put", "key": format!("{own}{round}"), "value": ""});
                let key = format!("{read}{round}");
                match round % 2 {
                    0 => json!({"if": [{"key": key, "exists": false}], "then": [put]}).to_string(),
                    _ => json!({"then": [{"op": "get", "key": key}, put]}).to_string(),
                }
            });

            let both = tokio::join!(
                http.expect_status(200, "POST /kv/txn", one),
                other.expect_status(200, "POST /kv/txn", two)
            );
            assert_ne!(both.0.json(), both.1.json());
        }

        // Testing a locked key succeeds, and writing it times out. Repeated, because a slow machine may let the lock
        // expire.
        until_async("a transaction loses", async || {
            let mut holder = client.begin().await.ok()?;
            holder.get_for_update("held").await.ok()?;

            let delete = |key| {
                let condition = json!({"key": "held", "exists": false});
                json!({"if": [condition], "then": [{"op": "delete", "key": key}]}).to_string()
            };
            http.expect_status(200, "POST /kv/txn", delete("free")).await;

            let body = delete("held");
            let response =
                http.request_with_long_timeout("POST /kv/txn?timeout=1", body.as_bytes()).await;
            (response.status == 409 && response.json()["key"] == "held").then_some(())
        })
        .await;
    }

    #[tokio::test]
    async fn a_write_outlives_its_caller_but_half_a_body_writes_nothing() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, client) = connect(&cluster).await;

        let send_and_disconnect = async |head| {
            let mut caller = HttpConnection::open_plaintext(cluster.addresses().scheduler).await;
            caller.send(head, b"value").await.unwrap();
            sleep_for_async(std::time::Duration::from_millis(200)).await;
        };

        until_async("the write is done", async || {
            let mut holder = client.begin().await.ok()?;
            holder.get_for_update("whole").await.ok()?;
            send_and_disconnect("PUT /kv/txn/whole?timeout=60").await;
            send_and_disconnect("PUT /kv/raw/half\nContent-Length: 10").await;
            holder.rollback().await;
            sleep_for_async(std::time::Duration::from_millis(300)).await;
            client.begin().await.ok()?.get("whole").await.ok()?
        })
        .await;

        http.expect_status(404, "GET /kv/raw/half", "").await;
    }

    #[tokio::test]
    async fn the_smallest_memory_budget_holds_seven_of_the_largest_bodies() {
        let env = TestEnv::new();
        let file = env.write_file("small.toml", "storage.memory-usage-limit = '512MiB'");
        let cluster = env.playground().flag("--config", file).start();

        let announce = async || {
            let mut http = HttpConnection::open_plaintext(cluster.addresses().scheduler).await;
            http.send("PUT /kv/raw/k\nContent-Length: 4194304\nExpect: 100-continue", b"")
                .await
                .unwrap();
            assert_eq!(http.receive_head().await.unwrap().status, 100);
            http
        };

        let stalled = join_all((0..7).map(|_| announce())).await;
        let put = async || {
            connect(&cluster).await.0.expect_status(204, "PUT /kv/raw/k", vec![7; 4 * MIB]).await
        };
        let waits =
            async || tokio::time::timeout(std::time::Duration::from_secs(2), put()).await.err();
        until_async("the eighth waits", waits).await;

        drop(stalled);
        put().await;
        let (mut http, _) = connect(&cluster).await;
        assert_eq!(http.expect_status(200, "GET /kv/raw/k", "").await.body.len(), 4 * MIB);
    }

    #[tokio::test]
    async fn keyspaces_are_chosen_by_name_while_they_are_enabled() {
        let env = TestEnv::new();
        let cluster = env.playground().flag("--api-version", "2").start();
        let (mut http, client) = connect(&cluster).await;

        let admin = |method, path: &str, body| {
            let path = format!("/pd/api/v2/keyspaces{path}");
            assert_eq!(http_with_body(cluster.addresses().scheduler, method, &path, body).0, 200);
        };

        http.expect_status(403, "GET /kv/raw/k?keyspace=shop", "").await;
        admin("POST", "", r#"{"name": "shop"}"#);

        for mode in ["raw", "txn"] {
            http.expect_status(204, &format!("PUT /kv/{mode}/default"), "").await;
            http.expect_status(204, &format!("PUT /kv/{mode}/?keyspace=shop"), "mine").await;
            assert_eq!(
                pages(&mut http, &format!("/kv/{mode}?keyspace=DEFAULT")).await,
                json!([["default"]])
            );
            assert_eq!(
                pages(&mut http, &format!("/kv/{mode}?keyspace=shop&reverse=true")).await,
                json!([[""]])
            );
        }
        assert_eq!(
            client.in_keyspace(KeyspaceId::try_from(1).ok()).raw().get("").await,
            Ok(Some("mine".into()))
        );

        admin("PUT", "/shop/state", r#"{"state": "DISABLED"}"#);
        let is_refused = async || {
            let response = http.request_with_long_timeout("GET /kv/raw?keyspace=shop", b"").await;
            (response.status == 403).then_some(())
        };
        until_async("it is disabled", is_refused).await;
    }

    #[tokio::test]
    async fn browsers_cannot_execute_values_and_other_sites_cannot_read_them() {
        let env = TestEnv::new();
        let cluster = env.playground().start();

        let request = async |status, head: &str, body| {
            HttpConnection::open_plaintext(cluster.addresses().scheduler)
                .await
                .expect_status(status, head, body)
                .await
        };
        request(204, "PUT /kv/txn/a.html\nContent-Type: text/html", "<script>alert(1)</script>")
            .await;

        for headers in [
            "Origin: https://evil.example",
            "Origin: null",
            "Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: script",
            // DNS rebinding.
            "Host: evil.example\nOrigin: http://evil.example",
            "Host: evil.example\nUser-Agent: node\nAccept-Language: *",
        ] {
            for line in
                ["GET /kv/txn/a.html", "DELETE /kv/txn/a.html", "POST /kv/txn", "OPTIONS /kv/txn"]
            {
                request(403, &format!("{line}\n{headers}"), "").await;
            }
        }

        let value =
            request(200, "GET /kv/txn/a.html\nAccept: text/html\nOrigin: http://localhost", "")
                .await;
        assert_eq!(
            ["content-type", "x-content-type-options", "content-security-policy"]
                .map(|name| value.header(name)),
            ["application/octet-stream", "nosniff", "default-src 'none'; sandbox"]
        );

        // What Node's `fetch` sends to a service of Kubernetes.
        request(
            200,
            "GET /kv/txn\nHost: skerry.default.svc\nAccept-Language: *\nSec-Fetch-Mode: cors",
            "",
        )
        .await;
    }
}
