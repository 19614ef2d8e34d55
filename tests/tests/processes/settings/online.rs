//! Settings that change while stores run. The raftstore's own tests show the effect of the rest of `[raftstore]`.

use skerry_proto::kvrpcpb::{ApiVersion, Mutation, Op, PessimisticLockRequest};
use skerry_tests::client::{RawClient, RegionLeader, http, http_with_body};
use skerry_tests::cluster::Cluster;
use skerry_tests::http::HttpConnection;
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait::{until, until_async};

use super::*;

const QUICK: &str = "server.store-heartbeat-interval = '100ms'\n";

fn configured(env: &TestEnv, launch: Launcher, more: &str) -> Launcher {
    let name = format!("{}.toml", launch.addresses().store.port());
    launch.flag("--config", env.write_file(&name, &format!("{QUICK}{more}")))
}

#[track_caller]
fn set(process: &Process, words: &str) -> String {
    ctl_ok(process.addresses().scheduler, &format!("config set {words}"))
}

fn metric(process: &Process, name: &str) -> u64 {
    let page = http(process.addresses().status, "GET", "/metrics").1;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

fn until_metric(process: &Process, name: &str, holds: impl Fn(u64) -> bool) {
    until(name, || holds(metric(process, name)).then_some(()));
}

fn until_logged(process: &Process, words: &str) {
    until(words, || process.stderr().contains(words).then_some(()));
}

fn api(process: &Process, path: &str) -> serde_json::Value {
    http(process.addresses().scheduler, "GET", &format!("/pd/api/v1/{path}"))
        .1
        .parse()
        .expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_and_the_wait_for_locks_change() {
    let env = TestEnv::new();
    let file = "server.slow-request-threshold = '0s'\nstorage.lock-wait-timeout = '1ms'";
    let process = configured(&env, env.playground(), file).start();
    let at = process.addresses().scheduler;

    for words in [
        "log.level error",
        "log.level info --store 1",
        "lock-wait-timeout 400ms",
        "slow-request-threshold 350ms",
    ] {
        set(&process, words);
    }

    let mut leader = RegionLeader::for_key(at, b"k", ApiVersion::V1).await.expect("a leader");
    for _ in 0..2 {
        let now = ctl_ok(at, "tso")
            .lines()
            .next()
            .and_then(|line| line.parse().ok())
            .expect("a timestamp");
        let lock = PessimisticLockRequest {
            context: Some(leader.context.clone()),
            mutations: vec![Mutation {
                op: Op::PessimisticLock.into(),
                key: "k".into(),
                ..Default::default()
            }],
            primary_lock: "k".into(),
            start_version: now,
            for_update_ts: now,
            lock_ttl: 600_000,
            ..Default::default()
        };
        leader.store.kv_pessimistic_lock(lock).await.expect("a response");
    }

    until_logged(&process, "slow request");
    ctl_ok(at, "config unset log.level --store 1");
    assert!(!process.stop().stderr.contains("store has stopped"));
}

mod slow {
    use super::*;

    /// `small_store` is the id of a store whose file sets `region-size-max` to 100 MiB.
    fn assert_invalid_changes_are_refused(scheduler: SocketAddr, small_store: u64) {
        for (words, reason) in [
            (
                "split-size 120MiB",
                &format!("on store {small_store}, raftstore.region-size-max is 100MiB")[..],
            ),
            ("block-cache-size 1KiB", "from 1MiB"),
            ("block-cache-size 1GB", "not a size"),
            ("log.level loud", "debug"),
            ("region-keys-max -1", r#"raftstore.region-keys-max: "-1" is not a whole number"#),
            ("lock-wait-ms 5", "did you mean storage.lock-wait-timeout?"),
            ("lock-wait-timeout 5", "5 has no unit"),
            ("log-level debug", "did you mean log.level?"),
            ("tick-interval 50ms", "needs a restart"),
            ("security.mode accept", "needs a restart"),
            ("gc-interval 5s", "needs a restart"),
            ("store-limit 5 --store 1", "leave out --store"),
            ("log.level debug --store 999", "no store 999"),
        ] {
            ctl(scheduler, &format!("config set {words}")).assert_failed(&[reason]);
        }
    }

    #[test]
    fn a_change_reaches_all_stores_or_one_and_those_that_were_down() {
        let env = TestEnv::new();
        let launch = configured(&env, env.scheduler(), "scheduler.store-disconnect-timeout = '6s'");
        let scheduler = launch.start();
        let at = launch.addresses().scheduler;
        let first =
            configured(&env, env.named_server(at, "a"), "storage.memory-usage-limit = '4GiB'")
                .start();
        let file = "storage.memory-usage-limit = '2GiB'\nraftstore.region-size-max = '100MiB'";
        let second_launch = configured(&env, env.named_server(at, "b"), file);
        let second = second_launch.start();
        let id = metric(&second, "skerry_store_id");

        assert!(set(&first, "block-cache-size 1024MiB").contains("is 1GiB on all stores"));
        set(&first, &format!("block-cache-size 64MiB --store {}", second.addresses().store));
        assert_eq!(
            ctl_ok(at, "config get block-cache-size"),
            format!("1GiB on store 1\n64MiB on store {id}")
        );

        let large = ctl(at, "config set block-cache-size 5GiB");
        assert!(
            large.stdout.contains("as set with --store") && large.stderr.contains("4GiB"),
            "{large:?}"
        );

        assert!(ctl_ok(at, "config unset block-cache-size").contains("1416MiB on store 1"));
        let shown = ctl_ok(at, "config show");
        assert!(
            shown.lines().any(|line| line.contains(" 64MiB") && line.ends_with("648MiB")),
            "{shown}"
        );

        assert_invalid_changes_are_refused(at, id);

        assert!(set(&first, "report-interval 30s").contains("is 30s on all stores"));
        assert_eq!(ctl_ok(at, "config get report-interval"), "30s");
        set(&first, "region-size-max 1GiB");
        second.kill();
        assert!(
            set(&first, "split-size 500MiB").contains(&format!("store {id} is not responding"))
        );
        ctl(at, "config unset region-size-max")
            .assert_failed(&["nothing was changed", "split-size"]);

        until("it is an event", || {
            ctl_ok(at, "events")
                .contains(&format!("of store {id} was changed to 64MiB"))
                .then_some(())
        });
        scheduler.kill();
        let _scheduler = launch.start();
        let second = second_launch.start();
        until("the store has its overrides again", || {
            let page = http(second.addresses().status, "GET", "/config").1;
            [r#""region-split-size":"500MiB""#, r#""block-cache-size":"64MiB""#]
                .iter()
                .all(|text| page.contains(text))
                .then_some(())
        });
    }

    #[test]
    fn a_store_refuses_overrides_that_ctl_has_not_checked() {
        let env = TestEnv::new();
        let process = configured(&env, env.playground(), "").start();
        let at = process.addresses().scheduler;
        let post = |body: &str| http_with_body(at, "POST", "/pd/api/v1/config/stores", body).0;
        assert_eq!(post(r#"{"store": 99, "values": {}}"#), 400);
        assert_eq!(post(&format!(r#"{{"values": {{"a": "{}"}}}}"#, "a".repeat(9_000))), 400);
        let body = r#"{"values": {"raftstore.split-size": "0", "storage.data-dir": "/x", "log.level": "[]",
        "storage.lock-wait-ms": "7", "raftstore.log-gc-ticks": "5"}}"#;
        assert_eq!(post(body), 200);
        until("it has refused", || {
            ctl_ok(at, "config show").contains("store 1 refuses log.level").then_some(())
        });
        let config: serde_json::Value =
            http(process.addresses().status, "GET", "/config").1.parse().expect("JSON");
        assert_eq!(config["raftstore"]["split-size"], "96MiB");
        assert_ne!(config["storage"]["data-dir"], "/x");
        assert_eq!(config["storage"]["lock-wait-ms"], 7);
        assert!(
            !ctl_ok(at, "config unset split-size data-dir log.level log-gc-interval")
                .contains("refuses")
        );
    }

    #[test]
    fn every_scheduler_follows_the_log_level() {
        let cluster = Cluster::builder().separate_processes(3, 0).build();
        for member in cluster.schedulers() {
            member.set_flag("--log-level", "error");
        }
        cluster.start();
        let follower = (cluster.scheduler_leader() + 1) % 3;
        cluster.scheduler(follower).kill();
        cluster.ctl("config set log.level debug").assert_success();
        cluster.scheduler(follower).spawn();
        for member in cluster.schedulers() {
            until("it logs the change", || {
                member.log().find("INFO the cluster's log.level is now debug")
            });
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_engine_and_the_regions_take_new_sizes() {
        const CACHE: &str = "skerry_engine_block_cache_bytes";
        let env = TestEnv::new();
        let process =
            configured(&env, env.playground(), "raftstore.report-interval = '10000s'").start();
        set(&process, "write-buffer-size 1MiB");
        let files = std::fs::read_dir(env.path("data/store-1/data")).expect("the engine").flatten();
        let newest = files
            .map(|entry| entry.path())
            .filter(|path| path.to_string_lossy().contains("OPTIONS-"))
            .max();
        let written = std::fs::read_to_string(newest.expect("RocksDB writes one")).expect("text");
        assert!(
            written.lines().filter(|line| line.trim() == "write_buffer_size=1048576").count() >= 3
        );

        let client = RawClient::connect_when_ready(process.addresses().scheduler).await;
        for key in 0..30 {
            ctl_ok(
                process.addresses().scheduler,
                &format!("txn put t{key} {}", "v".repeat(100_000)),
            );
        }
        for key in 0..60 {
            client.put(key.to_string(), vec![key; 100_000]).await.expect("a put");
        }
        until_async("tables are read", async || {
            ctl_ok(process.addresses().scheduler, "txn scan --limit 0");
            ctl_ok(process.addresses().scheduler, "raw scan --limit 0");
            (metric(&process, CACHE) > 2 << 20).then_some(())
        })
        .await;
        set(&process, "block-cache-size 1MiB");
        until_metric(&process, CACHE, |bytes| bytes <= 1 << 20);

        set(&process, "split-size 1MiB");
        assert_eq!(metric(&process, "skerry_raft_replicas"), 2);
        set(&process, "region-size-max 2MiB");
        until_metric(&process, "skerry_raft_replicas", |count| count > 4);
    }

    #[test]
    fn background_work_starts_and_changes_its_pace() {
        let env = TestEnv::new();
        let file = "log.level = 'info'\nstorage = { scrub-interval = '0s', resolved-ts-interval = '0s' }\n\
        raftstore.report-interval = '500ms'\n\
        gc = { io-bytes-per-second = '1B', poll-interval = '15s' }\n\
        scheduler = { gc-life-time = '1s', gc-interval = '500ms' }";
        let process = configured(&env, env.playground(), file).start();
        let at = process.addresses().scheduler;
        for _ in 0..2 {
            ctl_ok(at, &format!("txn put {} v", "k".repeat(4_000)));
        }
        until_metric(&process, "skerry_raft_sleeping_replicas", |count| count == 2);
        set(&process, "hibernate-after 0s");
        until_metric(&process, "skerry_raft_sleeping_replicas", |count| count == 0);
        set(&process, "scrub-interval 1s");
        until_logged(&process, "the background check has found no corruption");
        ctl_ok(at, "config unset scrub-interval");
        set(&process, "disk-reserve-size 1MiB");
        until_metric(&process, "skerry_disk_reserve_bytes", |bytes| bytes == 1 << 20);

        let resolved =
            || api(&process, "min-resolved-ts")["min_resolved_ts"].as_u64().filter(|ts| *ts > 0);
        assert_eq!(resolved(), None);
        set(&process, "resolved-ts-interval 200ms");
        until("a timestamp is resolved", resolved);

        // With the old values, these reports would take minutes, and a pass over the long key hours.
        set(&process, "poll-interval 50ms");
        let gc = |name: &str| api(&process, "gc/status")["stores"][0][name].as_u64();
        until("a pass has begun", || gc("regions_left").filter(|count| *count > 0));
        let reports = r#"skerry_scheduler_requests_total{kind="gc_report",result="ok"}"#;
        let before = metric(&process, reports);
        until_metric(&process, reports, |count| count > before + 20);
        assert_eq!(metric(&process, "skerry_gc_dropped_records_total"), 0);
        set(&process, "io-bytes-per-second 0");
        until_metric(&process, "skerry_gc_dropped_records_total", |count| count > 0);
    }

    #[tokio::test]
    async fn a_disk_counts_as_full_by_the_new_limit_and_http_says_507() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }

        let env = TestEnv::new();
        let Some(disk) = SmallDisk::mount(env.path("disk"), "128m") else {
            return skerry_tests::report_skipped("disk-free-min", "no tmpfs can be mounted");
        };
        let launch = env.playground().flag("--data-dir", disk.path().join("data"));
        let process = configured(&env, launch, "storage.disk-free-min = 0").start();

        let filler = metric(&process, "skerry_disk_free_bytes") - (15 << 20);
        std::fs::write(disk.path().join("filler"), vec![0; filler as usize]).expect("it fits");

        let mut http = HttpConnection::open_plaintext(process.addresses().scheduler).await;
        for (size, state, status) in [("20MiB", 2, 507), ("1MiB", 0, 204)] {
            set(&process, &format!("disk-free-min {size}"));
            until_metric(&process, "skerry_disk_space_state", |value| value == state);
            for mode in ["raw", "txn"] {
                let put = format!("PUT /kv/{mode}/k?timeout=1");
                until_async(&put, async || {
                    (http.request_with_long_timeout(&put, b"v").await.status == status)
                        .then_some(())
                })
                .await;
                http.expect_status(204, &format!("DELETE /kv/{mode}/k"), "").await;
            }
        }
    }
}
