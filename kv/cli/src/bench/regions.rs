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
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::http::{WithJson, http_client};
use crate::security::dialer;

/// Maximum split keys per scheduler request.
const CUTS_MAX: usize = 500;
/// About so many regions are made and spread first.
const FIRST_REGIONS: usize = 200;
/// Leaders count as spread once none has moved for this long.
const SPREAD: Duration = Duration::from_secs(1);
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a cluster may take until every region has its replicas and a leader.
const TIME_MAX: Duration = Duration::from_secs(300);

/// Splits at `count - 1` keys, and waits until every region has its `replicas` and a leader.
pub async fn cut(
    schedulers: &[String],
    cluster: &Cluster,
    count: u64,
    replicas: usize,
) -> Result<()> {
    let clock = SystemClock;
    let began = clock.monotonic();
    let hexadecimal =
        |key: Vec<u8>| -> String { key.iter().map(|byte| format!("{byte:02X}")).collect() };
    let cuts = (1..count).map(|number| key_at(number as f64 / count as f64));
    let cuts: Vec<String> = cuts.map(|key| hexadecimal(cluster.boundary(&key))).collect();
    let step = cuts.len() / FIRST_REGIONS;
    if step > 1 && replicas > 1 {
        let first: Vec<String> = cuts.iter().step_by(step).cloned().collect();
        split_at(schedulers, &first, began).await?;
        wait_until_spread(schedulers, began).await?;
    }
    split_at(schedulers, &cuts, began).await?;
    loop {
        let Err(missing) = check_replicated(schedulers, replicas).await else { break };
        late(clock.monotonic() - began, &missing.to_string())?;
        tokio::time::sleep(PAUSE).await;
    }
    let took = (clock.monotonic() - began).as_secs_f64();
    eprintln!("split into {count} regions in {took:.1} s");
    Ok(())
}

/// Splits at each of `cuts` that is no boundary yet.
async fn split_at(schedulers: &[String], cuts: &[String], began: Duration) -> Result<()> {
    let http = http_client(schedulers.to_vec());
    for part in cuts.chunks(CUTS_MAX) {
        loop {
            let WithJson { shape, json: done } = http.split_regions(part.to_vec()).await?;
            if shape.processed_percentage == 100 {
                break;
            }
            late(SystemClock.monotonic() - began, &format!("not all regions were split: {done}"))?;
        }
    }
    Ok(())
}

async fn wait_until_spread(schedulers: &[String], began: Duration) -> Result<()> {
    let scheduler = SchedulerClient::connect_with(schedulers, dialer()).await?;
    let mut before = BTreeMap::new();
    loop {
        let mut leaders = BTreeMap::<u64, usize>::new();
        for region in scheduler.regions(b"", i32::MAX).await? {
            *leaders.entry(region.leader.unwrap_or_default().store_id).or_default() += 1;
        }
        if leaders == before {
            return Ok(());
        }
        before = leaders;
        late(SystemClock.monotonic() - began, "leaders are still moving")?;
        tokio::time::sleep(SPREAD).await;
    }
}

fn late(passed: Duration, missing: &str) -> Result<()> {
    match passed < TIME_MAX {
        true => Ok(()),
        false => Err(Error(format!("after {} s {missing}", TIME_MAX.as_secs()))),
    }
}
