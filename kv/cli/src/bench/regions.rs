//! Pre-splits a Skerry cluster into regions that hold equal shares of the benchmark's keys.
//!
//! A new region is led where its parent was, and the scheduler moves only dozens of leaders a second. So a few regions
//! are made and spread first. Otherwise a benchmark of many regions would measure their leaders' moves.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_server::scheduler_client::SchedulerClient;

use super::keys::key_at;
use super::servers::check_replicated;
use crate::error::{Error, Result};
use crate::http::{WithJson, http_client};
use crate::load_client::LoadClient;
use crate::security::dialer;

/// Maximum split keys per scheduler request.
const SPLIT_KEYS_MAX: usize = 500;
/// About so many regions are made and spread first.
const INITIAL_REGIONS: usize = 200;
/// Leaders count as spread once none has moved for this long.
const LEADER_STABLE_TIME: Duration = Duration::from_secs(1);
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a cluster may take until every region has its replicas and a leader.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Splits at `count - 1` keys, and waits until every region has its `replicas` and a leader.
pub async fn pre_split(
    schedulers: &[String],
    cluster: &LoadClient,
    count: u64,
    replicas: usize,
) -> Result<()> {
    let clock = SystemClock;
    let began = clock.monotonic();
    let hexadecimal =
        |key: Vec<u8>| -> String { key.iter().map(|byte| format!("{byte:02X}")).collect() };
    let cuts = (1..count).map(|number| key_at(number as f64 / count as f64));
    let cuts: Vec<String> = cuts.map(|key| hexadecimal(cluster.boundary(&key))).collect();
    let step = cuts.len() / INITIAL_REGIONS;
    if step > 1 && replicas > 1 {
        let first: Vec<String> = cuts.iter().step_by(step).cloned().collect();
        split_at(schedulers, &first, began).await?;
        wait_for_leader_balance(schedulers, began).await?;
    }
    split_at(schedulers, &cuts, began).await?;
    loop {
        let Err(missing) = check_replicated(schedulers, replicas).await else { break };
        check_timeout(clock.monotonic() - began, &missing.to_string())?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let took = (clock.monotonic() - began).as_secs_f64();
    eprintln!("split into {count} regions in {took:.1} s");
    Ok(())
}

/// Splits at each of `cuts` that is no boundary yet.
async fn split_at(schedulers: &[String], cuts: &[String], began: Duration) -> Result<()> {
    let http = http_client(schedulers.to_vec());
    for part in cuts.chunks(SPLIT_KEYS_MAX) {
        loop {
            let WithJson { shape, json: done } = http.split_regions(part.to_vec()).await?;
            if shape.processed_percentage == 100 {
                break;
            }
            check_timeout(
                SystemClock.monotonic() - began,
                &format!("not all regions were split: {done}"),
            )?;
        }
    }
    Ok(())
}

async fn wait_for_leader_balance(schedulers: &[String], began: Duration) -> Result<()> {
    let scheduler = SchedulerClient::connect_with(schedulers, dialer()).await?;
    let mut before = BTreeMap::new();
    loop {
        let mut leaders = BTreeMap::<u64, usize>::new();
        for region in scheduler.scan_regions(b"", i32::MAX).await? {
            *leaders.entry(region.leader.unwrap_or_default().store_id).or_default() += 1;
        }
        if leaders == before {
            return Ok(());
        }
        before = leaders;
        check_timeout(SystemClock.monotonic() - began, "leaders are still moving")?;
        tokio::time::sleep(LEADER_STABLE_TIME).await;
    }
}

fn check_timeout(passed: Duration, missing: &str) -> Result<()> {
    if passed < TIMEOUT {
        Ok(())
    } else {
        Err(Error(format!("after {} s {missing}", TIMEOUT.as_secs())))
    }
}
