//! Kills the store with the most leaders, then retries a put in every region until it succeeds. The slowest put gives
//! the failover time. Background clients record throughput for the chart.
//!
//! Between trials the store is restarted and the cluster recovers fully. [`restart`] measures that restart.

use std::collections::BTreeMap;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::keys::key_at;
use skerry_cli::bench::target::System;
use skerry_cli::error::{Error, Result};
use skerry_cli::load_client::LoadClient;
use skerry_cli::security::dialer;
use skerry_server::scheduler_client::SchedulerClient;

use super::clients::{Background, put_everywhere};
use super::scene::{Report, Scene};

/// High enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();

    let mut all_back = Vec::new();
    let mut half_back = Vec::new();
    let mut worst = Vec::new();

    for trial in 0..scene.arguments.trials {
        let leader = leading(scene).await?;
        let target = scene.connect().await?;
        let background = Background::start(&target, scene.arguments.clients);
        tokio::time::sleep(watched).await;

        let killed = clock.monotonic();
        scene.servers.kill(&leader)?;
        let mut times = put_everywhere(&target, scene.arguments.regions).await?;
        times.sort();
        let took = |index: usize| times[index].as_secs_f64();
        all_back.push(took(times.len() - 1));
        half_back.push(took(times.len() / 2));

        tokio::time::sleep(watched).await;
        let history = background.stop().await;
        worst.push(history.worst_ms(killed, clock.monotonic()));
        if trial == 0 {
            report.rates = history.rates(killed);
        }
        eprintln!("{leader} killed: all regions took writes after {:.2} s", took(times.len() - 1));

        scene.servers.restart(&leader)?;
        scene.servers.wait_until_ready().await?;
    }

    report.add_trials("until every region takes writes", all_back, "s");
    report.add_trials("until half of the regions take writes", half_back, "s");
    report.add_trials("longest operation of other clients", worst, "ms");
    Ok(())
}

/// Returns the name of the server with the most leaders.
pub(super) async fn leading(scene: &Scene<'_>) -> Result<String> {
    let addresses = scene.servers.addresses();
    if let System::Other(other) = scene.arguments.system() {
        let index = other.leader(&addresses).await?;
        return Ok(scene.servers.stores().swap_remove(index));
    }
    let address = leading_store(&addresses, scene.target.as_skerry()?).await?.1;
    let here =
        |name: &String| scene.servers.address(name).is_ok_and(|candidate| candidate == address);
    let found = scene.servers.stores().into_iter().find(here);
    found.ok_or_else(|| Error(format!("the store at {address} was not started here")))
}

/// Returns the id and address of the store that leads the most regions with benchmark keys.
pub(super) async fn leading_store(
    schedulers: &[String],
    cluster: &LoadClient,
) -> Result<(u64, String)> {
    let first = cluster.boundary(&key_at(0.0));
    let last = cluster.boundary(&key_at(1.0));
    let is_written = |region: &skerry_proto::metapb::Region| {
        region.start_key <= last && (region.end_key.is_empty() || region.end_key > first)
    };

    let scheduler = SchedulerClient::connect_with(schedulers, dialer()).await?;

    let mut led: BTreeMap<u64, u64> = BTreeMap::new();
    for region in scheduler.scan_regions(b"", REGIONS_MAX).await? {
        if !region.region.as_ref().is_some_and(is_written) {
            continue;
        }
        let leader = region.leader.map_or(0, |leader| leader.store_id);
        *led.entry(leader).or_default() += 1;
    }

    let most = led.into_iter().filter(|(store, _)| *store != 0).max_by_key(|(_, count)| *count);
    let (leader, _) = most.ok_or_else(|| Error("no store leads anything".to_string()))?;

    let store = scheduler.stores().await?.into_iter().find(|store| store.id == leader);
    let address = store.map(|store| store.address).unwrap_or_default();
    Ok((leader, address))
}

/// Maximum number of regions written to, spread evenly over the key space.
const PLACES_MAX: u64 = 1_000;

/// Kills and restarts a store, and measures the time until it reports ready and until its regions accept writes.
pub(super) async fn restart(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let places = scene.arguments.regions.min(PLACES_MAX);
    put_everywhere(&scene.target, places).await?;

    let mut ready = Vec::new();
    let mut written = Vec::new();

    for _ in 0..scene.arguments.trials {
        let store = scene.servers.stores().remove(0);
        scene.servers.kill(&store)?;

        let target = scene.target.clone();
        let began = clock.monotonic();
        scene.servers.restart(&store)?;
        let puts = tokio::spawn(async move { put_everywhere(&target, places).await });
        scene.servers.wait_until_ready().await?;
        ready.push((clock.monotonic() - began).as_secs_f64());

        let joined = puts.await.map_err(|error| Error(format!("a client failed: {error}")));
        let longest = joined??.into_iter().max().unwrap_or_default();
        written.push(longest.as_secs_f64());
    }

    report.add_trials(&format!("until {places} regions took a write"), written, "s");
    report.add_trials("until it says that it is ready", ready, "s");
    let taken = scene.servers.resource_usage_of(&scene.servers.stores()[0])?;
    report.add("memory", taken.resident_bytes as f64 / f64::from(1 << 20), "MiB");
    Ok(())
}
