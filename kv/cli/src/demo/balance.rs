//! `skerry demo balance`: a store joins, another dies, and replicas are rebalanced.
//!
//! 1. The cluster starts with twelve regions per store. A few clients write throughout.
//! 2. Another store joins, and the scheduler moves replicas to it until the stores are balanced.
//! 3. A store chosen by the seed is killed. After four seconds of silence it counts as down, and its replicas are
//!    rebuilt on the surviving stores.

use std::time::Duration;

use skerry_base::hex::to_hex;
use skerry_base::time::splitmix64;

use super::clients::ClientLoad;
use super::cluster_view::{ClusterView, Region};
use super::runner::{DemoRunner, StopReason};
use crate::bench::servers::REPLICAS;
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
/// The stores count as balanced when their replica counts differ by at most this much.
const REPLICA_IMBALANCE_MAX: usize = 3;

const LOAD: ClientLoad = ClientLoad {
    clients: 4,
    keys: 200,
    value_size: 1 << 10,
    write_interval: Duration::from_millis(25),
};

/// Runs the demo and returns its summary.
pub(super) async fn run(runner: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    prepare_cluster(runner, stores, REGIONS_PER_STORE * stores).await?;
    runner.start_clients(LOAD).await?;

    let before = runner.view().regions.clone();
    let new_store = runner.cluster().add_store()?;
    let new_address = runner.cluster().address(&new_store)?;
    runner.set_caption(format!(
        "a store joins at {new_address}: replicas move to it until the stores are balanced"
    ));
    let rebalance_time =
        runner.run_until_quiet(|view| is_healthy(view, stores + 1) && is_balanced(view)).await?;
    let moved_replicas = count_new_replicas(&before, runner.view());

    let view = runner.view();
    let before = view.regions.clone();
    let victim_index = splitmix64(runner.seed()) as usize % view.stores.len();
    let victim = view.stores[victim_index].clone();
    let victim_replicas = view.replica_count(victim.id);
    runner.set_caption(format!(
        "store {} is killed; after 4 s without a heartbeat its {victim_replicas} replicas are rebuilt elsewhere",
        victim.id
    ));
    runner.kill(&victim.address)?;
    let repair_time = runner
        .run_until_quiet(|view| view.replica_count(victim.id) == 0 && is_healthy(view, stores))
        .await?;
    let rebuilt_replicas = count_new_replicas(&before, runner.view());

    runner.set_caption("reading back every acknowledged write");
    let verification = runner.stop_and_verify().await?;
    runner.run_until_quiet(is_fully_replicated).await?;

    let regions = runner.view().regions.len();
    runner.record_result("regions", regions);
    runner.record_result("moved_to_newcomer", moved_replicas);
    runner.record_result("filling_seconds", rebalance_time.as_secs_f64());
    runner.record_result("killed_store", victim.id);
    runner.record_result("held_by_killed", victim_replicas);
    runner.record_result("healing_seconds", repair_time.as_secs_f64());
    Ok(format!(
        "A store joined: {moved_replicas} replicas of {regions} regions were moved in {:.1} s. Store {} was killed: \
         {rebuilt_replicas} replicas were rebuilt in {:.1} s, including the 4 s timeout. {} keys read back, lost: {}",
        rebalance_time.as_secs_f64(),
        victim.id,
        repair_time.as_secs_f64(),
        verification.keys,
        verification.lost
    ))
}

/// Waits for the cluster to start, splits the keys into `regions` regions, and waits until they are balanced.
pub(super) async fn prepare_cluster(
    runner: &mut DemoRunner,
    stores: usize,
    regions: usize,
) -> Result<(), StopReason> {
    wait_for_startup(runner, stores).await?;

    runner
        .set_caption(format!("the keys are split into {regions} regions, which are then balanced"));
    // Client keys consist of hex digits, so split that range evenly. The API takes each key hex-encoded once more.
    let split_key =
        |number: usize| to_hex(format!("{:04x}", number * 0x1_0000 / regions).as_bytes());
    let split_keys: Vec<String> = (1..regions).map(split_key).collect();
    let outcome = runner.split(split_keys).await?;
    if outcome.decoded.processed_percentage != 100 {
        return Err(StopReason::Failed(Error(format!(
            "the region was not split: {}",
            outcome.json
        ))));
    }

    runner
        .run_until_quiet(|view| {
            view.regions.len() >= regions && is_fully_replicated(view) && is_balanced(view)
        })
        .await?;
    Ok(())
}

/// Displays the cluster until all stores are up and the initial regions are replicated.
pub(super) async fn wait_for_startup(
    runner: &mut DemoRunner,
    stores: usize,
) -> Result<(), StopReason> {
    runner.set_caption(format!("a scheduler and {stores} stores start, with a region or two"));
    runner.run_until(|view, _| is_healthy(view, stores)).await?;
    Ok(())
}

/// Whether exactly `stores` stores are up and every region has all its replicas.
pub(super) fn is_healthy(view: &ClusterView, stores: usize) -> bool {
    view.up_stores().count() == stores && is_fully_replicated(view)
}

fn is_balanced(view: &ClusterView) -> bool {
    view.imbalance(ClusterView::replica_count) <= REPLICA_IMBALANCE_MAX
}

/// Whether every region has all its replicas.
pub(super) fn is_fully_replicated(view: &ClusterView) -> bool {
    !view.regions.is_empty() && view.healthy_region_count(REPLICAS) == view.regions.len()
}

/// Counts the replicas in `after` that are on a store where their region had none in `before`.
fn count_new_replicas(before: &[Region], after: &ClusterView) -> usize {
    let mut count = 0;
    for region in &after.regions {
        let old_region = before.iter().find(|old| old.id == region.id);
        for replica in &region.replicas {
            if old_region.is_none_or(|old| old.replica(replica.store).is_none()) {
                count += 1;
            }
        }
    }
    count
}
