//! Measures the resource usage of idle servers, and timestamp throughput.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::error::{Error, Result};
use tokio::task::JoinSet;

use super::scene::{Report, Scene};

/// Measuring starts once the servers have written almost nothing for this long. Until then, leaders and replicas are
/// still moving.
const SETTLE: Duration = Duration::from_secs(5);
/// Bytes an idle cluster may write in that time: stores fetch timestamps, so the scheduler persists its limit.
const SETTLED_BYTES: u64 = 40 << 10;
/// Maximum number of [`SETTLE`] periods to wait.
const SETTLE_MAX: usize = 36;
/// Connections shared by the timestamp clients.
const CONNECTIONS: usize = 4;

/// Waits until the servers have nearly stopped writing, or for [`SETTLE_MAX`] periods.
pub(super) async fn wait_until_settled(scene: &Scene<'_>) {
    for periods in 1..=SETTLE_MAX {
        let before = scene.servers.resource_usage();
        tokio::time::sleep(SETTLE).await;
        let written = scene.servers.resource_usage().since(&before).written_bytes;
        if written <= SETTLED_BYTES {
            break;
        }
        eprintln!(
            "not at rest yet: {} KiB were written ({periods} of {SETTLE_MAX})",
            written >> 10
        );
    }
}

pub(super) async fn idle(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    wait_until_settled(scene).await;

    let watched = scene.watched();
    let before = scene.servers.resource_usage();
    tokio::time::sleep(watched).await;
    let taken = scene.servers.resource_usage().since(&before);
    let cpu = 100.0 * taken.cpu_seconds / watched.as_secs_f64();
    report.add("processor, all servers", cpu, "% of a core");
    report.add("memory, all servers", taken.resident_bytes as f64 / f64::from(1 << 20), "MiB");
    report.add("written to disks", taken.written_bytes as f64 / watched.as_secs_f64(), "B/s");
    Ok(())
}

/// Runs closed-loop clients that request timestamps. Concurrent requests are batched.
pub(super) async fn timestamps(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();

    let mut lines = Vec::new();
    for _ in 0..CONNECTIONS {
        lines.push(scene.connect().await?);
    }

    let is_over = Arc::new(AtomicBool::new(false));
    let given = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();

    let before = scene.servers.resource_usage();
    let began = clock.monotonic();
    for number in 0..usize::from(scene.arguments.clients) {
        let line = lines[number % CONNECTIONS].clone();
        let is_over = is_over.clone();
        let given = given.clone();
        clients.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                line.as_skerry()?.timestamp().await?;
                given.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<(), Error>(())
        });
    }

    tokio::time::sleep(watched).await;
    let count = given.load(Ordering::Relaxed);
    let took = clock.monotonic() - began;
    let taken = scene.servers.resource_usage().since(&before);

    is_over.store(true, Ordering::Relaxed);
    while let Some(ended) = clients.join_next().await {
        ended.map_err(|error| Error(format!("a client failed: {error}")))??;
    }

    report.add("timestamps", count as f64 / took.as_secs_f64(), "/s");
    report.add(
        "processor of the servers",
        taken.cpu_seconds * 1e6 / count.max(1) as f64,
        "us each",
    );
    Ok(())
}
