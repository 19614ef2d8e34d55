//! Measures the raft messages and the servers' CPU time per get, per put and per idle second: first with all stores up,
//! and then with one dead. Requests go to random keys, both at a fixed rate and as fast as possible.
//!
//! Message counts include the stores' liveness heartbeats. They are omitted for a build that does not export them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::dataset::load;
use skerry_cli::bench::resource_usage::counter_total;
use skerry_cli::bench::run::WorkloadRun;
use skerry_cli::bench::workload::{RunParams, Workload};
use skerry_cli::error::{Error, Result};

use super::clients::put_everywhere;
use super::dead_store::leading;
use super::quiet::wait_until_settled;
use super::scene::{Report, Scene};

const VALUE_BYTES: usize = 100;
/// Keys are placed at random. With this many on average, nearly every region has one.
const KEYS_PER_REGION: u64 = 4;
const KEYS_MIN: u64 = 10_000;
/// Long enough for the regions that the previous workload woke to hibernate again.
const WARM_UP: Duration = Duration::from_secs(2);

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    if scene.servers.stores().len() < 3 {
        return Err(Error(
            "requests: one store is killed, so --stores must be 3 or more".to_string(),
        ));
    }

    let regions = scene.arguments.regions;
    let params = RunParams {
        clients: scene.arguments.clients.into(),
        keys: KEYS_MIN.max(KEYS_PER_REGION * regions),
        ..scene.params(0, VALUE_BYTES)
    };
    let never_interrupted = Arc::new(AtomicBool::new(false));
    load(&params, 0, &scene.target, &never_interrupted).await?;
    measure_all(scene, report, "all stores up", &params).await?;

    let store = leading(scene).await?;
    scene.servers.kill(&store)?;
    // Once every region has taken a write, the elections are over and the client knows the new leaders.
    put_everywhere(&scene.target, regions).await?;
    measure_all(scene, report, "one store down", &params).await
}

/// Measures the idle cluster and every workload. The label of each figure begins with `phase`.
async fn measure_all(
    scene: &mut Scene<'_>,
    report: &mut Report,
    phase: &str,
    params: &RunParams,
) -> Result<()> {
    wait_until_settled(scene).await;
    measure_idle(scene, report, phase).await;

    for (pace, rate) in [("paced", Some(scene.arguments.rate)), ("unpaced", None)] {
        let params = RunParams { rate, ..params.clone() };
        for workload in [Workload::Get, Workload::Put] {
            let label = format!("{phase}: {pace} {}", workload.name());
            measure_workload(scene, report, &label, workload, &params).await?;
        }
    }
    Ok(())
}

async fn measure_idle(scene: &Scene<'_>, report: &mut Report, phase: &str) {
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
}

async fn measure_workload(
    scene: &mut Scene<'_>,
    report: &mut Report,
    label: &str,
    workload: Workload,
    params: &RunParams,
) -> Result<()> {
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
    Ok(())
}

/// Returns how many raft messages the running stores have sent, or `None` if one of them does not report it.
async fn sent_messages(scene: &Scene<'_>) -> Option<u64> {
    counter_total(&scene.servers.status_addresses(), "skerry_raft_sent_messages_total").await
}

async fn sent_messages_since(scene: &Scene<'_>, before: Option<u64>) -> Option<f64> {
    Some((sent_messages(scene).await? - before?) as f64)
}
