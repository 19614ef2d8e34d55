//! The last part of the scenario `data`: kills the store under writes, times its recovery, and verifies all data.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::keys::{key_at, key_bytes};
use skerry_cli::bench::workload::RunParams;
use skerry_cli::error::{Error, Result};

use super::scene::{Report, Scene};

/// Pairs per request of a full scan.
const SCAN_PAIRS: usize = 2_048;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Runs the trials on a cluster that holds the data set of `params`.
pub(super) async fn play(
    scene: &mut Scene<'_>,
    report: &mut Report,
    params: &RunParams,
) -> Result<()> {
    let scan_started_at = SystemClock.monotonic();
    let checksum_before = checksum(scene, params).await?;
    let scan_seconds = (SystemClock.monotonic() - scan_started_at).as_secs_f64();
    report.add("full scan, one client", scene.arguments.data as f64 / scan_seconds, "MiB/s");

    let store = scene.servers.stores().remove(0);
    let mut acknowledged = Vec::new();
    let mut recovery_seconds = Vec::new();
    for trial in 0..scene.arguments.trials {
        // Each trial has its own keys, so that it cannot rewrite what an earlier kill has lost.
        let first_number = u64::from(trial) << 32;
        let killed_at =
            kill_under_writes(scene, params, &store, first_number, &mut acknowledged).await?;
        scene.servers.restart(&store)?;
        wait_for_read(scene, &key_bytes(0, params.key_size)).await?;
        recovery_seconds.push((SystemClock.monotonic() - killed_at).as_secs_f64());
        scene.servers.wait_until_ready().await?;
    }
    report.add_trials("from the kill to the first read", recovery_seconds, "s");

    for &number in &acknowledged {
        let (key, value) = new_pair(params, number);
        if scene.target.as_skerry()?.raw().get(&key).await? != Some(value) {
            return Err(Error(format!("the acknowledged put of {} was lost", key.escape_ascii())));
        }
    }
    report.add("acknowledged puts verified", acknowledged.len() as f64, "");

    if checksum(scene, params).await? != checksum_before {
        return Err(Error("the loaded pairs differ after the restart".to_string()));
    }
    report.add("loaded pairs verified", params.keys as f64, "");
    Ok(())
}

/// Returns a pair to write before a kill. Its key lies among the loaded keys, and is one byte longer.
fn new_pair(params: &RunParams, number: u64) -> (Vec<u8>, Vec<u8>) {
    (key_bytes(number, params.key_size + 1), crate::value(number, params.value_size))
}

/// Writes new pairs for a while, and kills `store` with puts in flight. Appends the numbers of the successful puts to
/// `acknowledged`, and returns the time of the kill.
async fn kill_under_writes(
    scene: &mut Scene<'_>,
    params: &RunParams,
    store: &str,
    first_number: u64,
    acknowledged: &mut Vec<u64>,
) -> Result<Duration> {
    let target = &scene.target;
    let put = |number: u64| async move {
        let (key, value) = new_pair(params, number);
        target.put(&key, value.into()).await.map(|()| number)
    };
    let mut puts =
        stream::iter(first_number..).map(put).buffer_unordered(scene.arguments.clients.into());

    let deadline = SystemClock.monotonic() + params.duration;
    while SystemClock.monotonic() < deadline {
        acknowledged.extend(puts.try_next().await?);
    }

    let killed_at = SystemClock.monotonic();
    scene.servers.kill(store)?;
    Ok(killed_at)
}

/// Waits until a get of `key` returns a value. Recovery may take longer than the client's own retries.
async fn wait_for_read(scene: &mut Scene<'_>, key: &[u8]) -> Result<()> {
    let deadline = SystemClock.monotonic() + RECOVERY_TIMEOUT;
    loop {
        scene.servers.check_running()?;
        match scene.target.as_skerry()?.raw().get(key).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => return Err(Error(format!("the key {} was lost", key.escape_ascii()))),
            Err(error) if SystemClock.monotonic() >= deadline => return Err(error.into()),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns a checksum of all loaded pairs, without those of [`new_pair`]. Fails if their number is wrong.
async fn checksum(scene: &Scene<'_>, params: &RunParams) -> Result<u64> {
    eprintln!("reading all {} keys", params.keys);
    let client = scene.target.as_skerry()?;
    let mut hasher = DefaultHasher::new();
    let mut count = 0;
    let mut start = key_at(0.0);
    loop {
        let pairs = client.raw().scan(start.as_slice().., SCAN_PAIRS).await?;
        let Some((last_key, _)) = pairs.last() else { break };
        start.clone_from(last_key);
        start.push(0);

        for pair in pairs.iter().filter(|(key, _)| key.len() == params.key_size) {
            pair.hash(&mut hasher);
            count += 1;
        }
    }

    if count != params.keys {
        return Err(Error(format!("a full scan found {count} of {} loaded keys", params.keys)));
    }
    Ok(hasher.finish())
}
