//! `skerry demo failover`: the store with the most leaders is killed while clients write.
//!
//! 1. The cluster starts with four regions per store, and clients write to all of them.
//! 2. The store with the most leaders is killed. Its regions elect new leaders, and clients find them. The demo
//!    measures the slowest write.
//! 3. The store restarts and catches up.
//! 4. Every acknowledged write is read back, and none is lost.

use std::time::Duration;

use super::balance::{begin, is_whole};
use super::cluster_view::{ClusterView, Store};
use super::crowd::ClientLoad;
use super::director::{Director, Stop};

/// Shows a silent store as disconnected quickly, but does not replace its replicas.
pub(super) const CONFIG: &str = "
[scheduler]
store-disconnected-ms = 1000
";

pub(super) const REGIONS_PER_STORE: usize = 4;

pub(super) const LOAD: ClientLoad =
    ClientLoad { clients: 16, keys: 100, value_size: 256, pause: Duration::from_millis(20) };

/// How long clients write before the kill, and after it.
pub(super) const WRITING: Duration = Duration::from_secs(3);

pub(super) async fn play(director: &mut Director, stores: u16) -> Result<String, Stop> {
    let stores = usize::from(stores);
    begin(director, stores, REGIONS_PER_STORE * stores).await?;
    director.act("clients write to all regions");
    director.start_clients(LOAD).await?;
    director.until(|_, count| count.acknowledged > 0).await?;
    director.mark();
    director.pass(WRITING).await?;
    let calm = director.count();

    let victim = leads_most(director.view(), director.seed());
    let led = director.view().leaders(victim.id);
    director.act(format!(
        "store {}, which leads {led} regions, is killed; the others elect new leaders",
        victim.id
    ));
    director.mark();
    director.stage().kill(&victim.address);
    let electing = director
        .until(|view, _| view.leaders(victim.id) == 0 && view.up().count() < stores)
        .await?;
    director.act("clients have found the new leaders and go on");
    director.pass(WRITING).await?;
    let gap = director.count();

    director.act(format!("store {} is started again and catches up", victim.id));
    director.stage().revive(&victim.address)?;
    let catching_up =
        director.until(|view, _| view.up().count() == stores && is_whole(view)).await?;
    director.act("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.act("the writing has stopped; the scheduler spreads the leaders again");
    director.until_quiet(is_whole).await?;

    director.note("killed_store", victim.id);
    director.note("regions_led_by_killed", led);
    director.note("longest_wait_before_ms", milliseconds(calm.longest));
    director.note("gap_ms", milliseconds(gap.longest));
    director.note("acknowledged_before", calm.acknowledged);
    director.note("acknowledged_after", director.count().acknowledged - calm.acknowledged);
    director.note("catching_up_seconds", catching_up.as_secs_f64());
    Ok(format!(
        "{} writes were acknowledged before store {} was killed, {} after. The unluckiest waited {} ms (before: \
         {} ms); the scheduler saw new leaders of its {led} regions after {:.1} s. {} keys read back, lost: {}",
        calm.acknowledged,
        victim.id,
        director.count().acknowledged - calm.acknowledged,
        milliseconds(gap.longest),
        milliseconds(calm.longest),
        electing.as_secs_f64(),
        check.keys,
        check.lost
    ))
}

/// Returns the store with the most leaders. The seed breaks ties.
fn leads_most(view: &ClusterView, seed: u64) -> Store {
    let most = view.stores.iter().map(|store| view.leaders(store.id)).max().unwrap_or(0);
    let mut candidates: Vec<_> =
        view.stores.iter().filter(|store| view.leaders(store.id) == most).collect();
    let place = seed as usize % candidates.len();
    candidates.swap_remove(place).clone()
}

pub(super) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
