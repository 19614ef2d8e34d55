//! What a round of garbage collection costs when little has changed since the last one.
//!
//! 1. Transactions load the data, and a first round passes over it.
//! 2. A second round follows without any write, which shows the cost of a round itself.
//! 3. Before each further round, 0.02 % of the keys are overwritten.
//!
//! The rounds are scheduled ones, because a requested round may scan more. They are due every second, but a barrier
//! holds them back. Each move of the barrier lets exactly one run, so its reads are not mixed with those of the writes.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::keys::{Rng, key_at, value_bytes};
use skerry_cli::bench::resource_usage::ResourceUsage;
use skerry_cli::error::{Error, Result};
use skerry_cli::http::http_client;
use skerry_raftstore::engine::disk::DiskStats;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::NewBarrier;
use skerry_scheduler::api::responses::GcStatusResponse;

use super::growth::check_disk_space;
use super::scene::{Report, Scene};

/// Short enough to be stored inside the commit records, which a round scans.
const VALUE_BYTES: usize = 200;
/// One key in this many changes between two rounds.
const CHANGED_ONE_IN: u64 = 5_000;
const KEYS_IN_A_WRITE: usize = 1_000;
/// Longer than the life time and the interval of this scenario's settings.
const LIFE_TIME_WAIT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a round, or the compactions before it, may take.
const TIMEOUT: Duration = Duration::from_secs(1_800);

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let replicas = u64::from(scene.spec.stores.min(3));
    let disk = DiskStats::for_path(scene.servers.directory())?;
    check_disk_space(replicas * scene.arguments.data, disk.free >> 20)?;

    let keys = scene.params(scene.arguments.data, VALUE_BYTES).keys;
    let key = |number: u64| key_at(number as f64 / keys as f64);
    let mut rng = Rng::new(1);

    set_barrier(scene, scene.target.as_skerry()?.timestamp().await?.get()).await?;
    write(scene, (0..keys).map(key), &mut rng).await?;
    let first = run_round(scene).await?;
    let unchanged = run_round(scene).await?;

    let table_bytes = scene.metric("skerry_engine_table_bytes").await? as f64;
    if table_bytes == 0.0 {
        return Err(Error("gc: all data is still in memory; raise --data".to_string()));
    }
    report.add("tables", table_bytes / f64::from(1 << 20), "MiB");
    report.add("regions", scene.metric("skerry_raft_leaders").await? as f64, "");

    let share = |round: &ResourceUsage| round.read_bytes as f64 / table_bytes;
    let cpu_ms = |round: &ResourceUsage| round.cpu_seconds * 1e3;
    for (label, round) in [("the first round", &first), ("a round without changes", &unchanged)] {
        report.add(format!("{label}: share of the tables read"), share(round), "");
        report.add(format!("{label}: CPU time"), cpu_ms(round), "ms");
    }

    let mut rounds = Vec::new();
    for _ in 0..scene.arguments.trials {
        let changed: Vec<u64> =
            (0..keys.div_ceil(CHANGED_ONE_IN)).map(|_| rng.below(keys)).collect();
        write(scene, changed.into_iter().map(key), &mut rng).await?;
        rounds.push(run_round(scene).await?);
    }

    let label = "a round after 0.02 % changed";
    let shares = rounds.iter().map(share).collect();
    report.add_trials(&format!("{label}: share of the tables read"), shares, "");
    report.add_trials(&format!("{label}: CPU time"), rounds.iter().map(cpu_ms).collect(), "ms");
    Ok(())
}

/// Gives the keys new values that cannot be compressed.
async fn write(
    scene: &Scene<'_>,
    keys: impl Iterator<Item = Vec<u8>>,
    rng: &mut Rng,
) -> Result<()> {
    let client = scene.target.as_skerry()?;
    let mut pairs = keys.map(|key| (key, value_bytes(rng, VALUE_BYTES))).peekable();
    while pairs.peek().is_some() {
        let mut transaction = client.begin().await?;
        transaction.put_many(pairs.by_ref().take(KEYS_IN_A_WRITE))?;
        transaction.commit().await?;
    }
    Ok(())
}

/// Lets one round collect all that has been written. Returns what the servers have used for it.
async fn run_round(scene: &mut Scene<'_>) -> Result<ResourceUsage> {
    let client = scene.target.as_skerry()?;
    let written_ts = client.timestamp().await?.get();
    let barrier_ts = client.timestamp().await?.get();

    // If the life time still held the safe point below the barrier, a second round would follow.
    tokio::time::sleep(LIFE_TIME_WAIT).await;
    wait_until("compactions", async || {
        let flushes = scene.metric("skerry_engine_running_flushes").await?;
        Ok(flushes + scene.metric("skerry_engine_running_compactions").await? == 0)
    })
    .await?;

    // A usage that the kernel does not report is 0, which would pass for a round that reads nothing.
    let before = scene.servers.resource_usage();
    if before.read_bytes == 0 {
        return Err(Error("gc: this system does not report what a process reads".to_string()));
    }

    set_barrier(scene, barrier_ts).await?;
    let http = http_client(scene.servers.addresses());
    wait_until("a round of garbage collection", async || {
        scene.servers.check_running()?;
        let status: GcStatusResponse = http.get(paths::GC_STATUS).await?;
        Ok(status.last_round.is_some_and(|round| round.safe_point >= written_ts))
    })
    .await?;
    Ok(scene.servers.resource_usage().since(&before))
}

async fn set_barrier(scene: &Scene<'_>, ts: u64) -> Result<()> {
    let path = paths::with_parameter(paths::GC_BARRIER, "bench");
    let barrier = NewBarrier { ts, ttl_seconds: None };
    http_client(scene.servers.addresses()).post(&path, &barrier).await?;
    Ok(())
}

async fn wait_until(what: &str, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let deadline = SystemClock.monotonic() + TIMEOUT;
    while !is_done().await? {
        if SystemClock.monotonic() > deadline {
            return Err(Error(format!("timed out waiting for the end of {what}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
