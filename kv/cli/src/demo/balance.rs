//! `skerry demo balance`: a store joins, another dies, and replicas are rebalanced.
//!
//! 1. The cluster starts with twelve regions per store. A few clients write throughout.
//! 2. Another store joins, and the scheduler moves replicas to it until the stores are balanced.
//! 3. A store chosen by the seed is killed. After four seconds of silence it counts as down, and its replicas are
//!    rebuilt on the surviving stores.

use std::time::Duration;

use skerry_base::time::splitmix64;

use super::clients::ClientLoad;
use super::cluster::REPLICAS;
use super::cluster_view::{ClusterView, Region};
use super::runner::{DemoRunner, StopReason};
use crate::error::Error;

/// Declares stores down much sooner than in production, and moves few replicas at a time so that they can be watched.
pub(super) const CONFIG: &str = "
[scheduler]
store-disconnect-timeout = '2s'
max-store-down-time = '4s'
region-schedule-limit = 2
replica-schedule-limit = 2
leader-schedule-limit = 2
";

const REGIONS_PER_STORE: usize = 12;

const LOAD: ClientLoad = ClientLoad {
    clients: 4,
    keys: 200,
    value_size: 1 << 10,
    write_interval: Duration::from_millis(25),
};

pub(super) async fn run(director: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    prepare_cluster(director, stores, REGIONS_PER_STORE * stores).await?;
    director.start_clients(LOAD).await?;

    let before = director.view().clone();
    let newcomer = director.cluster().add_store()?;
    director.set_caption(format!(
        "a store joins at {newcomer}: replicas move to it until stores are even"
    ));
    let joined = |view: &ClusterView| view.up_stores().count() == stores + 1;
    let filling = director
        .run_until_quiet(|view| {
            joined(view)
                && is_fully_replicated(view)
                && view.imbalance(ClusterView::replica_count) <= 3
        })
        .await?;
    let moved = count_new_replicas(&before, director.view());

    let before = director.view().clone();
    let place = splitmix64(director.seed()) as usize % before.stores.len();
    let victim = before.stores[place].clone();
    let held = before.replica_count(victim.id);
    director.set_caption(format!(
        "store {} is killed; after 4 s without a heartbeat its {held} replicas are rebuilt elsewhere",
        victim.id
    ));
    director.cluster().kill(&victim.address);
    let healing = director
        .run_until_quiet(|view| {
            let is_left = view.replica_count(victim.id) > 0;
            !is_left && view.up_stores().count() == stores && is_fully_replicated(view)
        })
        .await?;
    let renewed = count_new_replicas(&before, director.view());

    director.set_caption("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.run_until_quiet(is_fully_replicated).await?;
    let regions = director.view().regions.len();
    director.record_result("regions", regions);
    director.record_result("moved_to_newcomer", moved);
    director.record_result("filling_seconds", filling.as_secs_f64());
    director.record_result("killed_store", victim.id);
    director.record_result("held_by_killed", held);
    director.record_result("healing_seconds", healing.as_secs_f64());
    Ok(format!(
        "A store joined: {moved} replicas of {regions} regions were moved in {:.1} s. Store {} was killed: \
         {renewed} replicas were rebuilt in {:.1} s, including the 4 s timeout. {} keys read back, lost: {}",
        filling.as_secs_f64(),
        victim.id,
        healing.as_secs_f64(),
        check.keys,
        check.lost
    ))
}

/// Waits for the cluster to start, splits the keys into `regions` regions, and waits until they are balanced.
pub(super) async fn prepare_cluster(
    director: &mut DemoRunner,
    stores: usize,
    regions: usize,
) -> Result<(), StopReason> {
    director.set_caption(format!("a scheduler and {stores} stores start, with a region or two"));
    director
        .run_until(|view, _| view.up_stores().count() == stores && is_fully_replicated(view))
        .await?;
    director
        .set_caption(format!("the keys are split into {regions} regions, and these are spread"));
    // Client keys are hex digits, so split that range evenly.
    let cut = |number: usize| {
        let digits = format!("{:04x}", number * 0x1_0000 / regions);
        digits.bytes().map(|byte| format!("{byte:02X}")).collect::<String>()
    };
    let cuts: Vec<String> = (1..regions).map(cut).collect();
    let done = director.split(cuts).await?;
    if done.shape.processed_percentage != 100 {
        return Err(StopReason::Failed(Error(format!("the region was not split: {}", done.json))));
    }
    director
        .run_until_quiet(|view| {
            view.regions.len() >= regions
                && is_fully_replicated(view)
                && view.imbalance(ClusterView::replica_count) <= 3
        })
        .await?;
    Ok(())
}

/// Whether every region has all its replicas.
pub(super) fn is_fully_replicated(view: &ClusterView) -> bool {
    !view.regions.is_empty() && view.healthy_region_count(REPLICAS) == view.regions.len()
}

/// Replicas on stores where their regions had none before.
fn count_new_replicas(before: &ClusterView, after: &ClusterView) -> usize {
    let known = |region: &Region, store: u64| {
        let former = before.regions.iter().find(|it| it.id == region.id);
        former.is_some_and(|former| former.replica(store).is_some())
    };
    let new = |region: &Region| {
        region.replicas.iter().filter(|replica| !known(region, replica.store)).count()
    };
    after.regions.iter().map(new).sum()
}
