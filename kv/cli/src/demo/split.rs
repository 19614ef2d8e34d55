//! `skerry demo split`: clients keep writing new keys, and a few regions become many.
//!
//! 1. The cluster starts with one region, plus one above all keys in use, each with three replicas.
//! 2. Clients write. When a region outgrows its size limit, its leader gets ids from the scheduler and splits it. The
//!    scheduler balances the new regions and their leaders.
//! 3. At eight regions per store the clients stop, every acknowledged write is read back, and the scheduler settles.

use std::time::Duration;

use super::balance::wait_for_startup;
use super::clients::ClientLoad;
use super::cluster_view::ClusterView;
use super::runner::{DemoRunner, StopReason};

/// Regions split at a tiny size, so that a short demo writes enough for many splits.
pub(super) const CONFIG: &str = r#"
[raftstore]
split-size = "320KiB"
region-size-max = "448KiB"
"#;

/// The clients stop once there are this many regions per store.
const REGIONS_PER_STORE: usize = 8;
/// Leaders count as balanced when the stores' leader counts differ by at most this much.
const LEADER_IMBALANCE_MAX: usize = 2;

const LOAD: ClientLoad = ClientLoad {
    clients: 8,
    keys: u64::MAX,
    value_size: 6 << 10,
    write_interval: Duration::from_millis(12),
};

/// Runs the demo and returns its summary.
pub(super) async fn run(runner: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    wait_for_startup(runner, stores).await?;
    let initial_regions = runner.view().regions.len();

    let target_regions = REGIONS_PER_STORE * stores;
    runner.set_caption("clients write; a region that has grown beyond 448 KiB is split in two");
    runner.start_clients(LOAD).await?;
    let split_time = runner.run_until(|view, _| view.regions.len() >= target_regions).await?;

    let verification = runner.stop_and_verify().await?;
    runner.set_caption("writes have stopped; the scheduler balances the regions");
    runner.run_until_quiet(ClusterView::is_fully_replicated).await?;

    let regions = runner.view().regions.len();
    let is_even = runner.view().imbalance(ClusterView::leader_count) <= LEADER_IMBALANCE_MAX;
    runner.record_result("regions_at_first", initial_regions);
    runner.record_result("regions", regions);
    runner.record_result("splitting_seconds", split_time.as_secs_f64());
    Ok(format!(
        "{initial_regions} regions became {regions} in {:.1} s of writing; leaders are spread {} (per store: {}). \
         {} keys read back, lost: {}",
        split_time.as_secs_f64(),
        if is_even { "evenly" } else { "unevenly" },
        format_leader_counts(runner.view()),
        verification.keys,
        verification.lost
    ))
}

fn format_leader_counts(view: &ClusterView) -> String {
    let leaders = view.stores.iter().map(|store| view.leader_count(store.id).to_string());
    leaders.collect::<Vec<_>>().join(", ")
}
