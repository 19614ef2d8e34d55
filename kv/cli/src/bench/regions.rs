//! Pre-splits a Skerry cluster into regions that hold equal shares of the benchmark's keys.
//!
//! A new region's leader is on the same store as its parent's, and the scheduler moves only dozens of leaders a second.
//! So a few regions are created and balanced first. Otherwise a benchmark of many regions would measure leader
//! transfers.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_base::hex::to_hex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};

use super::keys::key_at;
use super::servers::check_replicated;
use crate::error::{Error, Result};
use crate::http::{WithJson, connect_scheduler, http_client};
use crate::load_client::LoadClient;

/// Maximum split keys per scheduler request.
const SPLIT_KEYS_MAX: usize = 500;
/// The approximate number of regions that are created and balanced before the remaining splits.
const INITIAL_REGIONS: usize = 200;
/// Leaders count as balanced once none has moved for this long.
const LEADER_STABLE_TIME: Duration = Duration::from_secs(1);
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a cluster may take until every region has its replicas and a leader.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the smallest number of replicas that any region has. In a running cluster, it depends on the stores and the
/// settings.
pub(super) async fn fewest_replicas(schedulers: &[String]) -> Result<usize> {
    let scheduler = connect_scheduler(schedulers).await?;
    let routes = scheduler.scan_regions(b"", i32::MAX).await?;
    let regions = routes.into_iter().filter_map(|route| route.region);
    Ok(regions.map(|region| region.peers.len()).min().unwrap_or(1))
}

/// Splits at `count - 1` keys, and waits until every region has its `replicas` and a leader.
pub async fn pre_split(
    schedulers: &[String],
    cluster: &LoadClient,
    count: u64,
    replicas: usize,
) -> Result<()> {
    let started_at = SystemClock.monotonic();
    let split_keys: Vec<String> = (1..count)
        .map(|number| key_at(number as f64 / count as f64))
        .map(|key| to_hex(&cluster.boundary(&key)))
        .collect();

    // Balance the leaders while there are few. The regions that split off later inherit that balance.
    let step = split_keys.len() / INITIAL_REGIONS;
    if step > 1 && replicas > 1 {
        let initial_keys: Vec<String> = split_keys.iter().step_by(step).cloned().collect();
        split_at(schedulers, &initial_keys, started_at).await?;
        wait_for_leader_balance(schedulers, initial_keys.len() as u64 + 1).await?;
    }

    split_at(schedulers, &split_keys, started_at).await?;
    while let Err(problem) = check_replicated(schedulers, replicas).await {
        check_timeout(started_at, &problem.to_string())?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let seconds = (SystemClock.monotonic() - started_at).as_secs_f64();
    eprintln!("split into {count} regions in {seconds:.1} s");
    Ok(())
}

/// Splits at each of the hexadecimal `split_keys` that is not a region boundary yet.
async fn split_at(
    schedulers: &[String],
    split_keys: &[String],
    started_at: MonotonicTime,
) -> Result<()> {
    let http = http_client(schedulers.to_vec());
    for chunk in split_keys.chunks(SPLIT_KEYS_MAX) {
        loop {
            let WithJson { decoded, json } = http.split_regions(chunk.to_vec()).await?;
            if decoded.processed_percentage == 100 {
                break;
            }
            check_timeout(started_at, &format!("not all regions were split: {json}"))?;
        }
    }
    Ok(())
}

/// Waits until the scheduler lists at least `count` regions, and each store's leader count is the same in two polls,
/// [`LEADER_STABLE_TIME`] apart.
pub async fn wait_for_leader_balance(schedulers: &[String], count: u64) -> Result<()> {
    let started_at = SystemClock.monotonic();
    let scheduler = connect_scheduler(schedulers).await?;
    let mut previous_counts = BTreeMap::new();
    loop {
        let mut leader_counts = BTreeMap::<u64, u64>::new();
        for region in scheduler.scan_regions(b"", i32::MAX).await? {
            *leader_counts.entry(region.leader.unwrap_or_default().store_id).or_default() += 1;
        }
        let listed: u64 = leader_counts.values().sum();
        if listed >= count && leader_counts == previous_counts {
            return Ok(());
        }

        previous_counts = leader_counts;
        check_timeout(
            started_at,
            &format!("leaders have not settled, with {listed} of {count} regions"),
        )?;
        tokio::time::sleep(LEADER_STABLE_TIME).await;
    }
}

/// Fails with `problem` once [`TIMEOUT`] has passed since `started_at`.
fn check_timeout(started_at: MonotonicTime, problem: &str) -> Result<()> {
    if SystemClock.monotonic() - started_at >= TIMEOUT {
        return Err(Error(format!("timed out after {} s: {problem}", TIMEOUT.as_secs())));
    }
    Ok(())
}
