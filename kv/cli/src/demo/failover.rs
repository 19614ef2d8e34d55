//! `skerry demo failover`: the store with the most leaders is killed while clients write.
//!
//! 1. The cluster starts with four regions per store, and clients write to all of them.
//! 2. The store with the most leaders is killed. Its regions elect new leaders, and clients find them. The demo
//!    measures the slowest write.
//! 3. The store restarts and catches up.
//! 4. Every acknowledged write is read back, and none is lost.

use std::time::Duration;

use super::balance::{is_fully_replicated, prepare_cluster};
use super::clients::ClientLoad;
use super::cluster_view::{ClusterView, Store};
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

pub(super) async fn run(director: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    prepare_cluster(director, stores, REGIONS_PER_STORE * stores).await?;
    director.set_caption("clients write to all regions");
    director.start_clients(LOAD).await?;
    director.run_until(|_, count| count.acknowledged > 0).await?;
    director.reset_latency_max();
    director.run_for(WRITE_DURATION).await?;
    let calm = director.client_stats();

    let victim = store_with_most_leaders(director.view(), director.seed());
    let led = director.view().leader_count(victim.id);
    director.set_caption(format!(
        "store {}, which leads {led} regions, is killed; the others elect new leaders",
        victim.id
    ));
    director.reset_latency_max();
    director.cluster().kill(&victim.address);
    let electing = director
        .run_until(|view, _| view.leader_count(victim.id) == 0 && view.up_stores().count() < stores)
        .await?;
    director.set_caption("clients have found the new leaders and go on");
    director.run_for(WRITE_DURATION).await?;
    let gap = director.client_stats();

    director.set_caption(format!("store {} is started again and catches up", victim.id));
    director.cluster().start_server(&victim.address)?;
    let catching_up = director
        .run_until(|view, _| view.up_stores().count() == stores && is_fully_replicated(view))
        .await?;
    director.set_caption("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.set_caption("the writing has stopped; the scheduler spreads the leaders again");
    director.run_until_quiet(is_fully_replicated).await?;

    director.record_result("killed_store", victim.id);
    director.record_result("regions_led_by_killed", led);
    director.record_result("longest_wait_before_ms", milliseconds(calm.latency_max));
    director.record_result("gap_ms", milliseconds(gap.latency_max));
    director.record_result("acknowledged_before", calm.acknowledged);
    director.record_result(
        "acknowledged_after",
        director.client_stats().acknowledged - calm.acknowledged,
    );
    director.record_result("catching_up_seconds", catching_up.as_secs_f64());
    Ok(format!(
        "{} writes were acknowledged before store {} was killed, {} after. The unluckiest waited {} ms (before: \
         {} ms); the scheduler saw new leaders of its {led} regions after {:.1} s. {} keys read back, lost: {}",
        calm.acknowledged,
        victim.id,
        director.client_stats().acknowledged - calm.acknowledged,
        milliseconds(gap.latency_max),
        milliseconds(calm.latency_max),
        electing.as_secs_f64(),
        check.keys,
        check.lost
    ))
}

/// Returns the store with the most leaders. The seed breaks ties.
fn store_with_most_leaders(view: &ClusterView, seed: u64) -> Store {
    let most = view.stores.iter().map(|store| view.leader_count(store.id)).max().unwrap_or(0);
    let mut candidates: Vec<_> =
        view.stores.iter().filter(|store| view.leader_count(store.id) == most).collect();
    let place = seed as usize % candidates.len();
    candidates.swap_remove(place).clone()
}

pub(super) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
