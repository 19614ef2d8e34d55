//! The slow log and `/page/activity`: requests are made to wait in a known stage, and are reported in that stage.

use std::time::Duration;

use serde_json::Value;
use skerry_proto::kvrpcpb::{ApiVersion, Mutation, Op, PessimisticLockRequest, RawCasRequest};
use skerry_proto::pdpb::{GetStoreRequest, RequestHeader};
use skerry_tests::client::{self, RawClient, RegionLeader};
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::slow_disk::SlowDisk;
use skerry_tests::wait::{until, until_async};

const KEY: &str = "canary";
const SYNC: Duration = Duration::from_millis(700);

/// Starts a playground that logs JSON, with more settings.
fn start(env: &TestEnv, disk: &SlowDisk, more: &str) -> Process {
    let settings = format!(
        "[server]\nstore-heartbeat-interval = '500ms'\n[log]\nlevel = \"info\"\nformat = \"json\"\n{more}"
    );
    let launch = env.playground().flag("--config", env.write_file("skerry.toml", &settings));
    launch.environment(disk.environment()).start()
}

/// Waits for a line about `method` with at least `SYNC / 2` in `stage`, and checks that its stages add up.
#[track_caller]
fn logged(process: &Process, method: &str, stage: &str) -> Value {
    let line = until(&format!("{method} is logged as slow in {stage}"), || {
        let lines = process.stderr();
        let mut lines = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let least = Some(SYNC.as_millis() as f64 / 2.0);
        lines.find(|line| line["method"] == method && line[stage].as_f64() >= least)
    });
    let ms = |stage| line[format!("{stage}_ms")].as_f64().expect("every line has every stage");
    let sum: f64 = ["queue", "latch", "lock", "log", "apply", "other"].map(ms).iter().sum();
    assert!((ms("total") - sum).abs() < 1.0, "{line}");
    line
}

fn activity(process: &Process, query: &str) -> Value {
    let path = format!("/page/activity{query}");
    let (_, body) = client::http(process.addresses().scheduler, "GET", &path);
    serde_json::from_str(&body).expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_request_is_logged_with_the_stage_in_which_it_waited() {
    let env = TestEnv::new();
    let Some(disk) = SlowDisk::new(env.path("disk")) else { return };
    let process = start(&env, &disk, "[storage]\npending-writes-max = 2\n");
    let address = process.addresses().scheduler;
    let client = RawClient::connect_when_ready(address).await;

    // Of three writers of one key, the first syncs, the second waits for its latch, and the third for a permit.
    disk.set_sync_delay(SYNC);

    let swap = async || {
        let context = client.context();
        let key = client.key(KEY);
        let swap = RawCasRequest { context, key, previous_not_exist: true, ..Default::default() };
        client.store().raw_compare_and_swap(swap).await.expect("a response");
    };

    tokio::join!(swap(), swap(), swap());
    disk.set_sync_delay(Duration::ZERO);
    for stage in ["log_ms", "latch_ms", "queue_ms"] {
        assert_eq!(logged(&process, "RawCompareAndSwap", stage)["key"], "?");
    }

    // The second transaction waits for the lock of the first, until the store's time limit.
    let mut leader =
        RegionLeader::for_key(address, KEY.as_bytes(), ApiVersion::V1).await.expect("a leader");

    for _ in 0..2 {
        let now = ctl(address, "tso").stdout.lines().next().and_then(|line| line.parse().ok());
        let start_version = now.expect("a timestamp");
        let op = Op::PessimisticLock.into();
        let lock = PessimisticLockRequest {
            context: Some(leader.context.clone()),
            mutations: vec![Mutation { op, key: KEY.into(), ..Default::default() }],
            primary_lock: KEY.into(),
            start_version,
            for_update_ts: start_version,
            lock_ttl: 600_000,
            ..Default::default()
        };
        leader.store.kv_pessimistic_lock(lock).await.expect("a response");
    }

    logged(&process, "KvPessimisticLock", "lock_ms");
    let (_, metrics) = client::http(process.addresses().status, "GET", "/metrics");
    for line in
        ["skerry_txn_conflicts_total{kind=\"locked\"} 1", "skerry_lock_wait_seconds_count 1"]
    {
        assert!(metrics.lines().any(|shown| shown == line), "{line} is not in {metrics}");
    }

    until("the scheduler has learned of the lock wait", || {
        let slow = activity(&process, "?keys=show")["slow"].as_array()?.clone();
        slow.into_iter().find(|entry| entry["key"] == KEY && entry["lock_us"].as_u64() > Some(0))
    });

    assert!(!activity(&process, "").to_string().contains(KEY));
    assert!(!process.stop().stderr.contains(KEY));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_scheduler_learns_rates_and_hot_keys_and_hides_keys_from_clients() {
        let env = TestEnv::new();
        let Some(disk) = SlowDisk::new(env.path("disk")) else { return };
        let process = start(&env, &disk, "redact = false\n");
        let address = process.addresses().scheduler;
        let client = RawClient::connect_when_ready(address).await;
        disk.set_sync_delay(SYNC);
        client.put(KEY, "yellow").await.expect("it is written");
        disk.set_sync_delay(Duration::ZERO);
        assert_eq!(logged(&process, "RawPut", "log_ms")["key"], KEY);

        let seen = until_async("a step with reads is over, and the key is hot", async || {
            for _ in 0..100 {
                client.get(KEY).await.expect("it is read");
            }
            let seen = activity(&process, "?keys=show");
            let has_reads = seen["samples"].as_array()?.last()?["reads"].as_f64()? > 0.0;
            (has_reads && seen["hot_keys"][0]["key"] == KEY).then_some(seen)
        });
        let seen = seen.await;
        let sample = seen["samples"].as_array().and_then(|all| all.last()).expect("found above");
        let [p50, p99] = ["read_p50_us", "read_p99_us"].map(|name| sample[name].as_u64());
        assert!(p50.is_some() && p50 <= p99, "{sample}");

        let mut scheduler = client::scheduler(address);
        let cluster_id = client::cluster_id(&mut scheduler).await.expect("an id");
        let header = Some(RequestHeader { cluster_id, ..Default::default() });
        let store = scheduler.get_store(GetStoreRequest { header, store_id: 1 }).await;
        let stats = store.expect("a response").into_inner().stats.expect("it has sent heartbeats");
        assert_eq!(stats.activity, None);
        process.stop().assert_success();
    }
}
