//! Watches as server-sent events.

use serde_json::json;
use skerry_client::KeyspaceId;
use skerry_tests::browser::Browser;
use skerry_tests::client::http_with_body;
use skerry_tests::http::HttpConnection;
use skerry_tests::{report_skipped, snippets};

use super::*;

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_stream_has_only_its_keyspace_resumes_by_its_id_and_ends_with_the_keyspace() {
        let env = TestEnv::new();
        let process = env.playground().flag("--api-version", "2").start();
        let at = process.addresses().scheduler;

        let admin = |method, path: &str, body| {
            assert_eq!(
                http_with_body(at, method, &format!("/pd/api/v2/keyspaces{path}"), body).0,
                200
            );
        };
        admin("POST", "", r#"{"name": "shop"}"#);
        let default = connect(at);
        let shop = Client::from(default.as_async().in_keyspace(KeyspaceId::try_from(1).ok()));

        let mut streams = Vec::new();
        for kind in ["raw", "txn"] {
            let head = format!("GET /kv/watch/{kind}?keyspace=shop&from=now");
            let id = HttpConnection::open_plaintext(at).await.watch(&head).await.unwrap();
            put(&default, "k", "foreign");
            put(&shop, "k", kind);

            let mut http = HttpConnection::open_plaintext(at).await;
            http.expect_status(400, &format!("{head}\nLast-Event-ID: nonsense"), "").await;
            http.expect_status(400, &format!("{head}&start=b&end=a"), "").await;
            let long =
                http.expect_status(400, &format!("{head}\nLast-Event-ID: {id:0>6001}"), "").await;
            assert!(long.text().contains("too long"));
            http.expect_status(405, &head.replace("GET", "PUT"), "").await;

            http.watch(&format!("{head}\nLast-Event-ID: {id}")).await;
            assert_eq!(
                http.receive_event().await.unwrap().1["changes"],
                json!([{"key": "k", "value": kind}])
            );
            streams.push(http);
        }
        assert!(
            run(at, "txn watch k --keyspace shop --from snapshot --limit 1")
                .ends_with("put\tk\ttxn")
        );

        admin("PUT", "/shop/state", r#"{"state": "DISABLED"}"#);
        assert_eq!(streams[1].receive_event().await.unwrap().1["status"], 403);
        assert_eq!(streams[1].receive_event().await, None);
        ctl(at, "txn watch k --keyspace shop").assert_failed(&["not enabled"]);
    }

    #[tokio::test]
    async fn a_stream_reloads_a_huge_transaction_and_ends_when_the_node_stops() {
        let env = TestEnv::new();
        let (process, at, client) = start(&env, "");

        let mut all = HttpConnection::open_plaintext(at).await;
        let mut one = HttpConnection::open_plaintext(at).await;
        all.watch("GET /kv/watch/txn?prefix=k").await;
        one.watch("GET /kv/watch/txn?key=k").await;

        let pairs = || (1..10).map(|length| ("k".repeat(length), vec![b'v'; 1 << 20]));
        client.transaction(|txn| txn.put_many(pairs())).unwrap();
        put(&client, "k/after", "1");

        let mut reloaded = 0;
        let after = loop {
            let (_, event) = all.receive_event().await.unwrap();
            let Some(pairs) = event["pairs"].as_array() else { break event };
            reloaded += pairs.len();
        };
        assert_eq!((reloaded, &after["changes"]), (9, &json!([{"key": "k/after", "value": "1"}])));
        assert_eq!(one.receive_event().await.unwrap().1["changes"].as_array().unwrap().len(), 1);

        process.stop().assert_success();
        while !one.receive_chunk().await.expect("the stream is ended, not cut").is_empty() {}
    }

    #[test]
    fn a_browser_resumes_after_a_restart_and_the_page_shows_named_watches() {
        let env = TestEnv::new();
        let mut browser = match Browser::start(&env) {
            Ok(browser) => browser,
            Err(reason) => return report_skipped("EventSource", &reason),
        };

        let launch = env.playground();
        let process = launch.start();
        let at = launch.addresses().scheduler;

        connect(at).watch(WatchOptions::prefix("").named("mirror")).unwrap();
        browser.open(&format!("http://{at}/"));
        browser.wait_until(
            "/Watch mirror is .* behind/.test(document.querySelector('#collection')?.textContent)",
        );

        browser.evaluate("seen = []; console.log = (key, value) => seen.push(`${key}=${value}`)");
        browser.evaluate(&snippets::blocks("docs/use/watch.md", "js")[0]);
        browser.wait_until("source.readyState === EventSource.OPEN");

        put(&connect(at), "user/a", "1");
        browser.wait_until("seen.join() === 'user/a=1'");

        process.kill();
        let _process = launch.start();
        put(&connect(at), "user/a", "2");
        browser.wait_until("seen.join() === 'user/a=1,user/a=2'");
    }
}
