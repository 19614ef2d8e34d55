//! A watch cannot bypass roles, key range limits, revocations or fair sharing.

use skerry_client::{Error, WatchOptions};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::Process;

use super::roles::issue;
use super::*;

/// Starts a cluster with the least memory, in which the client `a` may use the keys below `a/`.
fn start(env: &TestEnv, write_timeout_ms: u32) -> (Certs, Process, SocketAddr) {
    let certs = Certs::create(env, "certs");
    let config = format!(
        "storage.memory-usage-limit = '512MiB'\n[security]\n\
         write-timeout = '{write_timeout_ms}ms'\nlimited-clients = [{{ name = 'a', start = 'a/', end = 'a0' }}]"
    );
    issue(&certs, "a");
    let launch = certs.secure(env.playground(), &config);
    (certs, launch.start(), launch.addresses().scheduler)
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_limited_client_watches_only_its_keys_without_a_name_until_it_is_revoked() {
        let env = TestEnv::new();
        let (certs, _process, at) = start(&env, 60_000);
        let open = async |name| HttpConnection::open(&certs.dialer(name), at).await.unwrap();
        let a = connect(at, certs.dialer("a")).await;
        let all = connect(at, certs.dialer("client")).await;
        let named = WatchOptions::prefix("a/").named("n");
        let wider = WatchOptions::prefix("a");
        all.watch(named.clone()).await.unwrap();
        for options in [named, wider.clone(), wider.raw()] {
            let refused = async { a.watch(options).await?.next().await }.await;
            assert!(matches!(refused, Err(Error::Invalid(_))), "{refused:?}");
        }
        assert!(matches!(a.remove_watch("n").await, Err(Error::Invalid(_))));
        open("a")
            .await
            .expect_status(403, "GET /kv/watch/txn?prefix=a/\nSkerry-Watch-Name: n", "")
            .await;
        open("metrics").await.expect_status(403, "GET /kv/watch/txn?prefix=a/", "").await;

        let mut streams = Vec::new();
        for kind in ["raw", "txn"] {
            let mut http = open("a").await;
            http.expect_status(403, &format!("GET /kv/watch/{kind}?prefix=a"), "").await;
            http.watch(&format!("GET /kv/watch/{kind}?prefix=a/")).await;
            streams.push(http);
        }
        let pairs = [("a", "foreign"), ("a/k", "own"), ("a0", "foreign")];
        all.raw().put_many(pairs).await.unwrap();
        all.transaction(async |txn| txn.put_many(pairs)).await.unwrap();
        for http in &mut streams {
            assert_eq!(
                http.receive_event().await.unwrap().1["changes"],
                serde_json::json!([{"key": "a/k", "value": "own"}])
            );
        }
        certs.authority.revoke(&certs.directory.cert("a")).unwrap();
        for http in &mut streams {
            assert_eq!(http.receive_event().await, None);
        }
    }

    #[tokio::test]
    async fn the_watches_of_one_client_leave_memory_for_its_requests_and_for_other_clients() {
        let env = TestEnv::new();
        let (certs, _process, at) = start(&env, 60_000);

        let open = async |name| HttpConnection::open(&certs.dialer(name), at).await.unwrap();
        let head = "GET /kv/watch/raw?key=a/k&timeout=60";
        let watch = async |name| {
            let mut http = open(name).await;
            http.send(head, b"").await.unwrap();
            (http.receive_head().await.unwrap().status == 200).then_some(http)
        };

        let mut streams = Vec::new();
        while let Some(http) = watch("a").await {
            streams.push(http);
            assert!(streams.len() < 100);
        }

        open("a").await.expect_status(429, head, "").await;
        let for_browser = open("a")
            .await
            .expect_status(200, &format!("{head}\nAccept: text/event-stream"), "")
            .await;
        assert!(for_browser.text().contains(r#""status":429"#));

        open("a").await.expect_status(204, "PUT /kv/raw/a/other", vec![0; 100_000]).await;
        assert!(watch("client").await.is_some());

        drop(streams);
        until_async("the memory is back", async || watch("a").await).await;
    }

    #[tokio::test]
    async fn a_stream_that_is_not_read_is_cut_and_holds_up_no_write() {
        let env = TestEnv::new();
        let (certs, _process, at) = start(&env, 2_000);
        let mut unread = HttpConnection::open(&certs.dialer("a"), at).await.unwrap();
        let client = connect(at, certs.dialer("a")).await;

        unread.watch("GET /kv/watch/raw?prefix=a/").await;
        // More than the buffers of a socket hold.
        for _ in 0..24 {
            client.raw().put("a/k", vec![b'\n'; 256 << 10]).await.unwrap();
        }

        let metrics = certs.dialer("metrics");
        until_async("it is cut", async || {
            skerry_tests::wait::sleep_for_async(std::time::Duration::from_millis(200)).await;
            (refusals(&metrics, at, "slow-reader").await > 0).then_some(())
        })
        .await;
    }
}
