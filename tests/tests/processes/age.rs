//! Tests stores with aged data: data that is no longer cached, has been deleted, or no longer changes.

use std::ops::Range;

use skerry_base::time::splitmix64;
use skerry_client::Client;
use skerry_tests::client::http;
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::slow_disk::{DiskCall, DiskFault, SlowDisk};
use skerry_tests::wait;
use tokio::task::JoinSet;

const SHORT_LIFE: &str = "scheduler.gc-life-time = '1s'\nscheduler.gc-interval = '1s'\n\
    gc.poll-interval = '100ms'\nstorage.resolved-ts-interval = '100ms'\nrocksdb.write-buffer-size = '1MiB'";

fn key(number: u64) -> String {
    format!("k{number:06}")
}

async fn connect(process: &Process) -> Client {
    let client =
        Client::connect(&process.addresses().scheduler.to_string()).await.expect("it is ready");
    client.with_options(client.options().with_timeout(wait::WAIT_TIMEOUT))
}

/// Writes raw and transactional pairs that do not compress.
async fn load(client: &Client, keys: Range<u64>, bytes: u64) {
    for first in keys.step_by(500) {
        let value = |number: u64| {
            (0..bytes / 8)
                .flat_map(|word| splitmix64(number * bytes + word).to_le_bytes())
                .collect::<Vec<_>>()
        };
        let pairs: Vec<_> =
            (first..first + 500).map(|number| (key(number), value(number))).collect();

        client.raw().put_many(pairs.clone()).await.expect("raw puts");

        // A busy machine may take longer than the life time.
        let write = async || client.transaction(async |txn| txn.put_many(pairs.clone())).await.ok();
        wait::until_async("a commit", write).await;
    }
}

fn metric(process: &Process, name: &str) -> f64 {
    let (_, page) = http(process.addresses().status, "GET", "/metrics");
    let lines = page.lines().filter(|line| line.starts_with(name));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// One of the requests that read a key.
async fn request(client: Client, kind: u64, key: String) -> skerry_client::Result<bool> {
    let mut txn = client.begin().await?;

    Ok(match kind % 8 {
        0 => client.raw().get(key).await?.is_some(),
        1 => client.raw().get_many([key]).await?.len() == 1,
        2 => client.raw().scan(key.., 2).await?.len() == 2,
        3 => client.raw().update(key, "new").await?,
        4 => txn.get(key).await?.is_some(),
        5 => txn.scan(key.., 2).await?.len() == 2,
        6 => txn.get_for_update(key).await?.is_some(),
        _ => {
            txn.put(key, "new")?;
            txn.commit().await.is_ok()
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_wait_for_the_disk_together_while_the_only_network_thread_serves_cached_ones() {
    let env = TestEnv::new();
    let Some(disk) = SlowDisk::new(env.path("disk")) else { return };
    let config = env.write_file("one.toml", "server.worker-threads = 1");
    let launch = env.playground().flag("--config", config).environment(disk.environment());

    let process = launch.start();
    load(&connect(&process).await, 0..7_000, 200).await;

    // Restart, so that the first pairs are only on disk.
    process.stop();

    let process = launch.start();
    let client = connect(&process).await;
    // These are in the memtable. Blocks would not stay cached, because RocksDB rewrites files after a start.
    load(&client, 9_000..9_500, 8).await;

    disk.inject(DiskCall::TableRead, DiskFault::Hang);
    let cold: JoinSet<_> =
        (1..=32).map(|number| request(client.clone(), number, key(200 * number))).collect();
    wait::until("all of them read at once", || (disk.affected_calls() >= 32).then_some(()));

    for kind in 0..8 {
        assert!(request(client.clone(), kind, key(9_020 - 2 * kind)).await.expect("a response"));
    }

    disk.repair();
    assert!(cold.join_all().await.into_iter().all(|result| result.expect("a response")));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deleted_data_leaves_the_disk_and_later_gc_rounds_let_its_region_hibernate() {
        let env = TestEnv::new();
        let process = env
            .replicated_playground()
            .flag("--config", env.write_file("gc.toml", SHORT_LIFE))
            .start();
        let client = connect(&process).await;
        let tables = || metric(&process, "skerry_engine_table_bytes");
        load(&client, 0..1_000, 4_000).await;
        wait::until("the data is in tables", || (tables() > 3e6).then_some(()));
        client.raw().delete_range(key(50)..).await.expect("a deletion");
        let delete = async || {
            client
                .transaction(async |txn| (50..1_000).try_for_each(|number| txn.delete(key(number))))
                .await
                .ok()
        };
        wait::until_async("a commit", delete).await;
        wait::until("the space has returned", || (tables() < 1e6).then_some(()));

        let scheduler = process.addresses().scheduler;
        let number = |path: &str, field: &str| {
            let page: serde_json::Value =
                serde_json::from_str(&http(scheduler, "GET", path).1).ok()?;
            page.pointer(field)?.as_u64()
        };
        let sleeps = || metric(&process, "skerry_raft_sleeping_replicas") > 0.0;
        // With a life time of one second, only a barrier keeps the safe point below the resolved timestamp.
        let hold_at = |ts: u64| ctl(scheduler, &format!("gc barrier set test {ts} --ttl 600"));
        wait::until_async("the region sleeps through a round", async || {
            hold_at(client.timestamp().await.ok()?.get());
            let ts = client.timestamp().await.ok()?.get();
            let is_resolved =
                || number("/pd/api/v1/min-resolved-ts", "/min_resolved_ts") >= Some(ts);
            wait::poll(wait::WAIT_TIMEOUT / 3, || (is_resolved() && sleeps()).then_some(()))?;
            hold_at(ts);
            let has_ended = || number("/pd/api/v1/gc/status", "/last_round/safe_point") >= Some(ts);
            wait::until("a round ends", || has_ended().then(sleeps)).then_some(())
        })
        .await;
    }
}
