//! Two empty stores join one that has data, and receive every region through snapshots. The baseline is the disk's rate
//! when the same number of bytes is simply written and synced.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use serde_json::Value;
use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::dataset::load;
use skerry_cli::bench::keys::{Rng, value_bytes};
use skerry_cli::bench::servers::check_replicated;
use skerry_cli::error::{Error, Result};
use skerry_cli::http::get_body;

use super::clients::Background;
use super::scene::{Report, Scene};

const VALUE_BYTES: usize = 4 << 10;
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(25);
/// Timeout for filling the stores.
const TIME_MAX: Duration = Duration::from_secs(600);
/// Size of each write of the baseline.
const CHUNK: usize = 1 << 20;

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();
    let bytes = scene.arguments.data << 20;
    let params = scene.params(scene.arguments.data, VALUE_BYTES);

    load(&params, 0, &scene.target, &Arc::new(AtomicBool::new(false))).await?;
    let disk = disk_rate(scene, bytes)?;

    let background = Background::start(&scene.target, 1);
    tokio::time::sleep(watched).await;

    let began = clock.monotonic();
    let flowing = fill(scene).await?;
    let ended = clock.monotonic();
    let history = background.stop().await;

    let rate = |time: Duration| 2.0 * scene.arguments.data as f64 / time.as_secs_f64();
    report.add("into two empty stores, together", rate(ended - began), "MiB/s");
    if let Some(time) = flowing {
        report.add("between the first byte and the last", rate(time), "MiB/s");
    }
    report.add("the same bytes written and synced once", disk, "MiB/s");
    report.add("until every region has its replicas", (ended - began).as_secs_f64(), "s");
    report.add("longest operation", history.worst_ms(began, ended), "ms");
    let before = history.worst_ms(began.saturating_sub(watched), began);
    report.add("longest operation before", before, "ms");
    report.add("failed operations", history.failed() as f64, "");
    Ok(())
}

/// Adds two stores and waits until they have all regions. Returns for how long snapshots were flowing, unless that was
/// too short to be seen.
async fn fill(scene: &mut Scene<'_>) -> Result<Option<Duration>> {
    let clock = SystemClock;
    let began = clock.monotonic();
    let sender = scene.servers.status_addresses().remove(0);

    scene.servers.add_store()?;
    scene.servers.add_store()?;
    let schedulers = scene.servers.addresses();

    let mut flowing = None;
    while let Err(missing) = check_replicated(&schedulers, 3).await {
        scene.servers.check_running()?;
        let now = clock.monotonic();
        if now - began > TIME_MAX {
            return Err(Error(format!("after {} s {missing}", TIME_MAX.as_secs())));
        }
        if is_sending(&sender).await {
            flowing.get_or_insert(now..now).end = now;
        }
        tokio::time::sleep(PAUSE).await;
    }

    // On average, the first byte has left half a pause before it was seen, and the last one half a pause after.
    Ok(flowing.map(|seen| seen.end - seen.start + PAUSE))
}

/// Whether the store with this status address is sending a snapshot.
async fn is_sending(address: &str) -> bool {
    let status = get_body(address, "/status").await.unwrap_or_default();
    let status: Value = serde_json::from_str(&status).unwrap_or_default();
    let active = status["snapshots"]["active"].as_array();
    active.is_some_and(|active| active.iter().any(|snapshot| snapshot["state"] == "sending"))
}

/// Returns the rate of writing and syncing one file, in MiB/s.
fn disk_rate(scene: &Scene<'_>, bytes: u64) -> Result<f64> {
    let clock = SystemClock;
    let path = scene.servers.directory().join("reference");
    let mut chunk = value_bytes(&mut Rng::new(1), CHUNK);

    let mut written = || -> std::io::Result<()> {
        let mut file = std::fs::File::create(&path)?;
        for number in 0..bytes / CHUNK as u64 {
            // Make each chunk unique, so the storage cannot deduplicate them.
            chunk[..8].copy_from_slice(&number.to_le_bytes());
            file.write_all(&chunk)?;
        }
        file.sync_data()
    };

    let began = clock.monotonic();
    written().map_err(|error| Error(format!("cannot write a file to the disk: {error}")))?;
    let took = (clock.monotonic() - began).as_secs_f64();

    // If this fails, the file is removed with the directory.
    let _ = std::fs::remove_file(&path);
    Ok(bytes as f64 / took / f64::from(1 << 20))
}
