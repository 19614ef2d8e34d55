//! The HTTP key-value API cannot bypass roles, key range limits, quotas or fair sharing.

use std::time::Duration;

use serde_json::json;
use skerry_tests::http::HttpConnection;
use skerry_tests::process::Process;

use super::roles::issue;
use super::*;

/// Starts a cluster in which the limited clients `a` and `b` may use the keys below `a/`.
fn start(env: &TestEnv, mode: &str) -> (Certs, Process) {
    let certs = Certs::create(env, "certs");
    let config = format!(
        "server.store-heartbeat-interval = '300ms'\n[security]\nmode = '{mode}'\nwrite-timeout = '10m'\n\
         limited-clients = [{{ name = 'a', start = 'a/', end = 'a0' }}, {{ name = 'b', start = 'a/', end = 'c' }}]"
    );
    drop(["a", "b"].map(|name| issue(&certs, name)));
    let process = certs.secure(env.playground(), &config).start();
    (certs, process)
}

/// Checks `read` for the client `a`. A conflict would tell it when the keys of others change.
async fn assert_reads_are_limited(http: &mut HttpConnection) {
    let page = http.expect_status(200, "GET /kv/txn?prefix=a/", "").await;
    let commit = format!("POST /kv/txn?at={}", page.header("skerry-timestamp"));
    let body = |read| json!({"read": [read], "then": [{"op": "add", "key": "a/n", "delta": 1}]});

    for read in [json!({"key": "b"}), json!({"prefix": "a"}), json!({"start": "a/"}), json!({})] {
        let refused = http.expect_status(403, &commit, body(read).to_string()).await;
        assert!(refused.text().contains("limited to other keys"));
    }

    // The write lies in the range that was read, so the validation meets the transaction's own lock.
    let own_range = body(json!({"prefix": "a/"})).to_string();
    http.expect_status(200, &commit, &own_range).await;
    http.expect_status(409, &commit, &own_range).await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn roles_ranges_and_quotas_hold_over_http() {
        for mode in ["require", "accept"] {
            let env = TestEnv::new();
            let (certs, process) = start(&env, mode);
            let scheduler = process.addresses().scheduler;

            let open =
                async |name| HttpConnection::open(&certs.dialer(name), scheduler).await.unwrap();
            let mut a = open("a").await;
            let mut b = open("b").await;

            open("metrics").await.expect_status(403, "GET /kv/raw/a/k", "").await;
            a.expect_status(403, "GET /kv/raw/b\nSkerry-Caller: 127.0.0.1:0 cn=62", "").await;

            for kind in ["raw", "txn"] {
                b.expect_status(204, &format!("PUT /kv/{kind}/b"), "foreign").await;
                a.expect_status(204, &format!("PUT /kv/{kind}/a/k"), vec![b'v'; 300_000]).await;
                a.expect_status(200, &format!("GET /kv/{kind}?prefix=a/&reverse=true"), "").await;
                for request in
                    ["GET @/b", "PUT @/", "DELETE @/?key=b", "GET @", "GET @?start=a/&end=c"]
                {
                    let refused = a
                        .expect_status(403, &request.replace('@', &format!("/kv/{kind}")), "")
                        .await;
                    assert!(refused.text().contains("limited to other keys"));
                }
            }

            let get = json!([{"op": "get", "key": "b"}]);
            for body in [
                json!({"if": [{"key": "b", "exists": true}]}),
                json!({"then": get}),
                json!({"else": get}),
            ] {
                a.expect_status(403, "POST /kv/txn", body.to_string()).await;
            }

            assert_reads_are_limited(&mut a).await;

            // Only a store enforces a quota, and both callers write the same key: so it knows which one calls.
            let set = async || {
                certs.ctl(scheduler, "quota set client/a 100KiB").status.success().then_some(())
            };
            until_async("the tenant is known", set).await;

            for put in
                ["PUT /kv/raw/a/more", "PUT /kv/txn/a/more", "PUT /kv/raw/a/more\nIf-Match: *"]
            {
                until_async("the store knows", async || {
                    (a.request_with_long_timeout(put, b"v").await.status == 507).then_some(())
                })
                .await;
                b.expect_status(204, put, "v").await;
            }

            a.expect_status(204, "DELETE /kv/raw/a/k", "").await;
        }
    }

    #[tokio::test]
    async fn a_caller_that_neither_sends_nor_reads_holds_up_no_other_and_no_timestamp() {
        let env = TestEnv::new();
        let (certs, process) = start(&env, "require");
        let scheduler = process.addresses().scheduler;
        let open = async |name| HttpConnection::open(&certs.dialer(name), scheduler).await.unwrap();
        let value = vec![0; 4 << 20];
        let mut stalled = Vec::new();
        open("a").await.expect_status(204, "PUT /kv/txn/a/k", &value).await;

        // Responses that are too large for the buffers of a socket.
        let gets = json!({"then": vec![json!({"op": "get", "key": "a/k"}); 2]}).to_string();
        until_async("unread responses fill the share", async || {
            let mut http = open("a").await;
            http.send("POST /kv/txn?timeout=3", gets.as_bytes()).await.unwrap();
            let status = http.receive_head().await.unwrap().status;
            stalled.push(http);
            (status == 429).then_some(())
        })
        .await;
        // More than the whole budget is announced, and never sent.
        for _ in 0..40 {
            let mut http = open("a").await;
            http.send("PUT /kv/raw/a/k\nContent-Length: 4194304", b"").await.unwrap();
            stalled.push(http);
        }
        let put = async |name| {
            open(name).await.expect_status(204, "PUT /kv/raw/a/k", &value[..300_000]).await
        };
        until_async("a body waits", async || {
            tokio::time::timeout(Duration::from_secs(1), put("a")).await.err()
        })
        .await;

        put("b").await;
        assert!(open("b").await.expect_status(200, "GET /kv/txn/a/k", "").await.body == value);
        open("a").await.expect_status(204, "PUT /kv/raw/a/small", "v").await;
        connect(scheduler, certs.dialer("a")).await.timestamp().await.unwrap();
        drop(stalled);
        put("a").await;
        open("a").await.expect_status(200, "POST /kv/txn", gets).await;
    }

    #[tokio::test]
    async fn a_limited_certificate_inspects_only_its_own_keys() {
        let env = TestEnv::new();
        let (certs, process) = start(&env, "require");
        let scheduler = process.addresses().scheduler;
        let open = async |name| HttpConnection::open(&certs.dialer(name), scheduler).await.unwrap();
        let mut a = open("a").await;

        let ranges = a.expect_status(200, "GET /kv/ranges/txn", "").await.json();
        assert_eq!(ranges["ranges"], json!([{"start": "a/", "end": "a0"}]));
        a.expect_status(403, "GET /kv/inspect/raw?key=b", "").await;
        a.expect_status(403, "GET /kv/inspect/txn?key=b", "").await;

        // The value exceeds the first read limit. The first locked key becomes the primary.
        a.expect_status(204, "PUT /kv/txn/a/k", vec![b'v'; 2_000_000]).await;
        let client = connect(scheduler, certs.dialer("b")).await;
        let mut txn = client.begin().await.unwrap();
        txn.get_for_update("b").await.unwrap();
        txn.get_for_update("a/k").await.unwrap();

        for (name, primary) in [("a", json!(null)), ("b", json!("b"))] {
            let found =
                open(name).await.expect_status(200, "GET /kv/inspect/txn?key=a/k", "").await.json();
            assert_eq!(found["lock"]["kind"], "pessimistic");
            assert_eq!(found["lock"]["primary"], primary);
            assert_eq!(found["versions"][0]["value"], "v".repeat(1_024));
            assert_eq!(found["versions"][0]["value_bytes"], 2_000_000);
        }
    }
}
