//! Measures the raft messages and the servers' CPU time per get, per put and per idle second: first with all stores up,
//! and then with one dead. Requests go to random keys, both at a fixed rate and as fast as possible. Also measures
//! how the store's death and its return affect puts. [`elections`] measures only the kill, several times.
//!
//! Message counts include the stores' liveness heartbeats. They are omitted for a build that does not export them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::dataset::load;
use skerry_cli::bench::keys::key_bytes;
use skerry_cli::bench::resource_usage::counter_total;
use skerry_cli::bench::run::WorkloadRun;
use skerry_cli::bench::target::{System, Target};
use skerry_cli::bench::workload::{RunParams, Workload};
use skerry_cli::error::{Error, Result};

use super::clients::put_everywhere;
use super::dead_store::leading;
use super::paced::measure_during;
use super::quiet::wait_until_settled;
use super::scene::{Report, Scene};
use crate::etcd;

const VALUE_BYTES: usize = 100;
/// Keys are placed at random. With this many on average, nearly every region has one.
const KEYS_PER_REGION: u64 = 4;
const KEYS_MIN: u64 = 10_000;
/// Long enough for the regions that the previous workload woke to hibernate again.
const WARM_UP: Duration = Duration::from_secs(2);
/// Puts per second while a store dies or returns.
const FAULT_RATE: u64 = 300;
/// A returned store catches up a few regions at a time, so it is observed this much longer for each region.
const RETURN_TIME_PER_REGION: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The thread counts that a store chooses on a machine with 64 cores.
const POOLS_OF_64_CORES: &str = "[raftstore]\nworkers = 16\n[server]\nworker-threads = 32\n";

/// The servers' CPU time in one phase.
struct CpuTimes {
    idle_percent: f64,
    /// Per unpaced get.
    get_us: f64,
    /// Per unpaced put.
    put_us: f64,
}

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    check_store_count(scene)?;

    let params = load_keys(scene).await?;
    let all_up = measure_all(scene, report, "all stores up", &params).await?;
    if scene.arguments.compare_etcd {
        compare_with_etcd(scene, report, &all_up).await?;
    }

    let store = leading(scene).await?;
    let leaderless = measure_kill(scene, report, &store).await?;
    report.add("store killed: until all regions have leaders", leaderless.as_secs_f64(), "s");
    // Once every region has taken a write, the client knows the new leaders.
    put_everywhere(&scene.target, scene.arguments.regions).await?;
    let one_down = measure_all(scene, report, "one store down", &params).await?;
    report.add_ratio(
        "idle CPU time, one store down relative to all up",
        one_down.idle_percent,
        all_up.idle_percent,
    );

    measure_return(scene, report, &store).await
}

/// Measures only the kill. Each trial has a new cluster, because leaders return slowly to a restarted store.
pub(super) async fn elections(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    check_store_count(scene)?;

    let mut seconds = Vec::new();
    for trial in 0..scene.arguments.trials {
        if trial > 0 {
            *scene = scene.start_another(System::Skerry, &scene.spec.settings).await?;
        }

        // The scenario `failover` reports what clients see meanwhile.
        let store = leading(scene).await?;
        seconds.push(measure_kill(scene, &mut Report::default(), &store).await?.as_secs_f64());
    }

    report.add_trials("from the kill until all regions are led", seconds, "s");
    Ok(())
}

fn check_store_count(scene: &Scene<'_>) -> Result<()> {
    if scene.servers.stores().len() < 3 {
        let name = scene.arguments.name.name();
        return Err(Error(format!("{name}: one store is killed, so --stores must be 3 or more")));
    }
    Ok(())
}

/// Compares the cost of a put under this machine's thread pools with that under the pools of 64 cores.
pub(super) async fn pools(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let params = load_keys(scene).await?;
    wait_until_settled(scene).await;
    let default_us =
        measure_workload(scene, report, "default pools: put", Workload::Put, &params).await?;

    let mut large = scene.start_another(System::Skerry, POOLS_OF_64_CORES).await?;
    load_keys(&large).await?;
    wait_until_settled(&large).await;
    let large_us =
        measure_workload(&mut large, report, "pools of 64 cores: put", Workload::Put, &params)
            .await?;

    report.add_ratio("CPU time per put, relative to the default pools", large_us, default_us);
    Ok(())
}

/// Loads the keys, and returns the parameters of an unpaced workload on them.
async fn load_keys(scene: &Scene<'_>) -> Result<RunParams> {
    let params = RunParams {
        clients: scene.arguments.clients.into(),
        keys: KEYS_MIN.max(KEYS_PER_REGION * scene.arguments.regions),
        ..scene.params(0, VALUE_BYTES)
    };
    let never_interrupted = Arc::new(AtomicBool::new(false));
    load(&params, 0, &scene.target, &never_interrupted).await?;
    Ok(params)
}

/// Runs the unpaced workloads on etcd, while Skerry is idle.
async fn compare_with_etcd(
    scene: &Scene<'_>,
    report: &mut Report,
    skerry: &CpuTimes,
) -> Result<()> {
    let mut etcd_scene = scene.start_another(etcd::FOR_LOAD, "").await?;
    let params = load_keys(&etcd_scene).await?;

    for (workload, skerry_us) in [(Workload::Get, skerry.get_us), (Workload::Put, skerry.put_us)] {
        let name = workload.name();
        let label = format!("etcd: unpaced {name}");
        let etcd_us = measure_workload(&mut etcd_scene, report, &label, workload, &params).await?;
        report.add_ratio(&format!("CPU time per {name}, relative to etcd"), skerry_us, etcd_us);
    }

    Ok(())
}

/// Kills a store under paced puts, and returns how long the others take to lead all regions.
async fn measure_kill(scene: &mut Scene<'_>, report: &mut Report, store: &str) -> Result<Duration> {
    let target = scene.target.clone();
    let failover = async {
        tokio::time::sleep(WARM_UP).await;
        let regions = wait_for_leaders(scene, scene.arguments.regions).await?;
        let killed_at = SystemClock.monotonic();
        scene.servers.kill(store)?;
        wait_for_leaders(scene, regions).await?;
        Ok(SystemClock.monotonic() - killed_at)
    };

    let request = |number| put(target.clone(), number);
    measure_during(report, "store killed: put", FAULT_RATE, request, failover).await
}

/// Restarts the killed store under paced puts. Every one of its replicas has missed a write.
async fn measure_return(scene: &mut Scene<'_>, report: &mut Report, store: &str) -> Result<()> {
    let target = scene.target.clone();
    let regions = scene.arguments.regions;
    let recovery = async {
        tokio::time::sleep(WARM_UP).await;
        scene.servers.restart(store)?;
        wait_for_leaders(scene, regions).await?;
        tokio::time::sleep(scene.watched() + RETURN_TIME_PER_REGION.mul_f64(regions as f64)).await;
        scene.servers.check_running()
    };

    let request = |number| put(target.clone(), number);
    measure_during(report, "store returns: put", FAULT_RATE, request, recovery).await
}

/// Writes pair `number` to a random region, and returns whether that succeeded.
async fn put(target: Arc<Target>, number: u64) -> bool {
    target.put(&key_bytes(number, 0), crate::value(number, VALUE_BYTES).into()).await.is_ok()
}

/// Waits until all running stores respond and lead at least `count` regions together. Returns how many they lead.
async fn wait_for_leaders(scene: &Scene<'_>, count: u64) -> Result<u64> {
    let addresses = scene.servers.status_addresses();
    let deadline = SystemClock.monotonic() + RECOVERY_TIMEOUT;
    while SystemClock.monotonic() < deadline {
        match counter_total(&addresses, "skerry_raft_leaders").await {
            Some(leaders) if leaders >= count => return Ok(leaders),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Err(Error(format!("timed out waiting for the leaders of {count} regions")))
}

/// Measures the idle cluster and every workload. The label of each figure begins with `phase`.
async fn measure_all(
    scene: &mut Scene<'_>,
    report: &mut Report,
    phase: &str,
    params: &RunParams,
) -> Result<CpuTimes> {
    wait_until_settled(scene).await;
    let idle_percent = measure_idle(scene, report, phase).await;

    let paced = RunParams { rate: Some(scene.arguments.rate), ..params.clone() };
    let label = |workload: &str| format!("{phase}: {workload}");
    measure_workload(scene, report, &label("paced get"), Workload::Get, &paced).await?;
    measure_workload(scene, report, &label("paced put"), Workload::Put, &paced).await?;

    let get_us =
        measure_workload(scene, report, &label("unpaced get"), Workload::Get, params).await?;
    let put_us =
        measure_workload(scene, report, &label("unpaced put"), Workload::Put, params).await?;
    Ok(CpuTimes { idle_percent, get_us, put_us })
}

/// Reports the cost of the idle cluster, and returns its CPU time in percent of a core.
async fn measure_idle(scene: &Scene<'_>, report: &mut Report, phase: &str) -> f64 {
    eprintln!("measuring {phase}: idle");
    let messages_before = sent_messages(scene).await;
    let usage_before = scene.servers.resource_usage();
    let started_at = SystemClock.monotonic();
    tokio::time::sleep(scene.watched()).await;
    let seconds = (SystemClock.monotonic() - started_at).as_secs_f64();
    let usage = scene.servers.resource_usage().since(&usage_before);

    if let Some(messages) = sent_messages_since(scene, messages_before).await {
        report.add(format!("{phase}: idle, raft messages"), messages / seconds, "/s");
    }
    let cpu_percent = 100.0 * usage.cpu_seconds / seconds;
    report.add(format!("{phase}: idle, server CPU time"), cpu_percent, "% of a core");
    cpu_percent
}

/// Reports the cost of a workload, and returns the servers' CPU time per request in microseconds.
async fn measure_workload(
    scene: &mut Scene<'_>,
    report: &mut Report,
    label: &str,
    workload: Workload,
    params: &RunParams,
) -> Result<f64> {
    eprintln!("measuring {label}");
    let never_interrupted = Arc::new(AtomicBool::new(false));

    // The warm-up is a separate run, so that its messages are not counted. It has its own seed, because the same keys
    // again would find their regions awake.
    let warm_up = RunParams {
        duration: WARM_UP.min(params.duration),
        seed: params.seed + 1,
        ..params.clone()
    };
    WorkloadRun::new(workload, &warm_up, &scene.target, None, &never_interrupted)
        .measure(None)
        .await;

    let messages_before = sent_messages(scene).await;
    let run = WorkloadRun::new(workload, params, &scene.target, None, &never_interrupted);
    let outcome = run.measure(Some(&mut scene.servers)).await.json();
    let messages = sent_messages_since(scene, messages_before).await;
    scene.servers.check_running()?;

    let requests = outcome["operations"].as_u64().unwrap_or_default();
    if requests == 0 {
        return Err(Error(format!("{label}: no request succeeded")));
    }
    if let Some(messages) = messages {
        report.add(format!("{label}, raft messages"), messages / requests as f64, "each");
    }
    for (field, what, unit) in [
        ("servers_cpu_us_per_operation", "server CPU time", "us each"),
        ("per_second", "rate", "/s"),
        ("p99_ms", "p99", "ms"),
        ("failed", "failed", ""),
    ] {
        report.add(format!("{label}, {what}"), outcome[field].as_f64().unwrap_or_default(), unit);
    }
    Ok(outcome["servers_cpu_us_per_operation"].as_f64().unwrap_or_default())
}

/// Returns how many raft messages the running stores have sent, or `None` if one of them does not report it.
async fn sent_messages(scene: &Scene<'_>) -> Option<u64> {
    counter_total(&scene.servers.status_addresses(), "skerry_raft_sent_messages_total").await
}

async fn sent_messages_since(scene: &Scene<'_>, before: Option<u64>) -> Option<f64> {
    Some((sent_messages(scene).await? - before?) as f64)
}
