//! `skerry demo failover`: the store with the most leaders is killed while clients write.
//!
//! 1. The cluster starts with four regions per store, and clients write to all of them.
//! 2. The store with the most leaders is killed. Its regions elect new leaders, and clients find them. The demo
//!    measures the slowest write.
//! 3. The store restarts and catches up.
//! 4. Every acknowledged write is read back, and none is lost.

use std::time::Duration;

use super::balance::prepare_cluster;
use super::clients::ClientLoad;
use super::cluster_view::ClusterView;
use super::runner::{DemoRunner, StopReason};

/// Shows a silent store as disconnected quickly, but does not replace its replicas.
pub(super) const CONFIG: &str = "
[scheduler]
store-disconnect-timeout = '1s'
";

pub(super) const REGIONS_PER_STORE: usize = 4;

pub(super) const LOAD: ClientLoad = ClientLoad {
    clients: 16,
    keys: 100,
    value_size: 256,
    write_interval: Duration::from_millis(20),
};

/// How long clients write before the kill, and after it.
pub(super) const WRITE_DURATION: Duration = Duration::from_secs(3);

/// Runs the demo and returns its summary.
pub(super) async fn run(runner: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    prepare_cluster(runner, stores, REGIONS_PER_STORE * stores).await?;

    runner.set_caption("clients write to all regions");
    runner.start_clients(LOAD).await?;
    runner.run_until(|_, stats| stats.acknowledged > 0).await?;
    // The baseline latency should not include the clients' start.
    runner.reset_latency_max();
    runner.run_for(WRITE_DURATION).await?;
    let stats_before = runner.client_stats();

    let victim = store_with_most_leaders(runner.view(), runner.seed());
    let address = runner.store_address(victim);
    let victim_leaders = runner.view().leader_count(victim);
    runner.set_caption(format!(
        "store {victim}, which leads {victim_leaders} regions, is killed; the others elect new leaders"
    ));
    runner.reset_latency_max();
    runner.kill(&address)?;
    let election_time = runner
        .run_until(|view, _| view.leader_count(victim) == 0 && view.up_stores().count() < stores)
        .await?;
    runner.set_caption("clients have found the new leaders and continue");
    runner.run_for(WRITE_DURATION).await?;
    let stats_after = runner.client_stats();

    runner.set_caption(format!("store {victim} is started again and catches up"));
    runner.restart(&address)?;
    let catch_up_time = runner.run_until(|view, _| view.is_healthy(stores)).await?;

    let verification = runner.stop_and_verify().await?;
    runner.set_caption("writes have stopped; the scheduler rebalances the leaders");
    runner.run_until_quiet(ClusterView::is_fully_replicated).await?;

    let acknowledged_after = runner.client_stats().acknowledged - stats_before.acknowledged;
    runner.record_result("killed_store", victim);
    runner.record_result("regions_led_by_killed", victim_leaders);
    runner.record_result("longest_wait_before_ms", milliseconds(stats_before.latency_max));
    runner.record_result("gap_ms", milliseconds(stats_after.latency_max));
    runner.record_result("acknowledged_before", stats_before.acknowledged);
    runner.record_result("acknowledged_after", acknowledged_after);
    runner.record_result("catching_up_seconds", catch_up_time.as_secs_f64());

    Ok(format!(
        "{} writes were acknowledged before store {} was killed, {acknowledged_after} after. The slowest took {} ms \
         (before: {} ms); the scheduler saw new leaders of its {victim_leaders} regions after {:.1} s. \
         {} keys read back, lost: {}",
        stats_before.acknowledged,
        victim,
        milliseconds(stats_after.latency_max),
        milliseconds(stats_before.latency_max),
        election_time.as_secs_f64(),
        verification.keys,
        verification.lost
    ))
}

/// Returns the id of the store with the most leaders. The seed breaks ties.
fn store_with_most_leaders(view: &ClusterView, seed: u64) -> u64 {
    let ids = view.stores.iter().map(|store| store.id);
    let leaders_max = ids.clone().map(|id| view.leader_count(id)).max().unwrap_or(0);
    let candidates: Vec<_> = ids.filter(|id| view.leader_count(*id) == leaders_max).collect();
    candidates[seed as usize % candidates.len()]
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
