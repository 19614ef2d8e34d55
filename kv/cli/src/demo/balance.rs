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
use super::cluster_view::ClusterView;
use super::runner::{DemoRunner, StopReason};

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

    let before = runner.view().placements();
    let new_store = runner.cluster.add_store()?;
    let new_address = runner.cluster.address(&new_store)?;
    runner.set_caption(format!(
        "a store joins at {new_address}: replicas move to it until the stores are balanced"
    ));
    let rebalance_time =
        runner.run_until_quiet(|view| view.is_healthy(stores + 1) && is_balanced(view)).await?;
    let moved_replicas = runner.view().placements().difference(&before).count();

    let view = runner.view();
    let before = view.placements();
    let victim_index = splitmix64(runner.seed()) as usize % view.stores.len();
    let victim = view.stores[victim_index].id;
    let victim_replicas = view.replica_count(victim);
    runner.set_caption(format!(
        "store {victim} is killed; after 4 s without a heartbeat its {victim_replicas} replicas are rebuilt elsewhere"
    ));
    runner.kill(&runner.store_address(victim))?;
    let repair_time = runner
        .run_until_quiet(|view| view.replica_count(victim) == 0 && view.is_healthy(stores))
        .await?;
    let rebuilt_replicas = runner.view().placements().difference(&before).count();

    let verification = runner.stop_and_verify().await?;
    runner.run_until_quiet(ClusterView::is_fully_replicated).await?;

    let regions = runner.view().regions.len();
    runner.record_result("regions", regions);
    runner.record_result("moved_to_newcomer", moved_replicas);
    runner.record_result("filling_seconds", rebalance_time.as_secs_f64());
    runner.record_result("killed_store", victim);
    runner.record_result("held_by_killed", victim_replicas);
    runner.record_result("healing_seconds", repair_time.as_secs_f64());
    Ok(format!(
        "A store joined: {moved_replicas} replicas of {regions} regions were moved in {:.1} s. Store {} was killed: \
         {rebuilt_replicas} replicas were rebuilt in {:.1} s, including the 4 s timeout. {} keys read back, lost: {}",
        rebalance_time.as_secs_f64(),
        victim,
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
    runner.split(split_keys).await?;

    runner
        .run_until_quiet(|view| {
            view.regions.len() >= regions && view.is_fully_replicated() && is_balanced(view)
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
    runner.run_until(|view, _| view.is_healthy(stores)).await?;
    Ok(())
}

fn is_balanced(view: &ClusterView) -> bool {
    view.imbalance(ClusterView::replica_count) <= REPLICA_IMBALANCE_MAX
}
