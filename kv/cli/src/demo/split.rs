//! `skerry demo split`: clients keep writing new keys, and a few regions become many.
//!
//! 1. The cluster starts with one region, plus one above all keys in use, each with three replicas.
//! 2. Clients write. When a region outgrows its size limit, its leader gets ids from the scheduler and splits it. The
//!    scheduler balances the new regions and their leaders.
//! 3. At eight regions per store the clients stop, every acknowledged write is read back, and the scheduler settles.

use std::time::Duration;

use super::clients::ClientLoad;
use super::cluster::REPLICAS;
use super::cluster_view::ClusterView;
use super::runner::{DemoRunner, StopReason};

/// Regions split at a two-hundredth of their usual size.
pub(super) const CONFIG: &str = r#"
[raftstore]
split-check-size = "64KiB"
split-size = "320KiB"
region-size-max = "448KiB"
"#;

/// The clients stop at this count.
const REGIONS_PER_STORE: usize = 8;

const LOAD: ClientLoad = ClientLoad {
    clients: 8,
    keys: u64::MAX,
    value_size: 6 << 10,
    write_interval: Duration::from_millis(12),
};

pub(super) async fn run(director: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    director.set_caption(format!("a scheduler and {stores} stores start, with a region or two"));
    director
        .run_until(|view, _| {
            view.up_stores().count() == stores
                && !view.regions.is_empty()
                && view.healthy_region_count(REPLICAS) == view.regions.len()
        })
        .await?;
    let first = director.view().regions.len();

    let wanted = REGIONS_PER_STORE * stores;
    director.set_caption("clients write; a region that has grown beyond 448 KiB is split in two");
    director.start_clients(LOAD).await?;
    let took = director.run_until(|view, _| view.regions.len() >= wanted).await?;

    director.set_caption("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.set_caption("the writing has stopped; the scheduler spreads the regions");
    director
        .run_until_quiet(|view| view.healthy_region_count(REPLICAS) == view.regions.len())
        .await?;

    let regions = director.view().regions.len();
    director.record_result("regions_at_first", first);
    director.record_result("regions", regions);
    director.record_result("splitting_seconds", took.as_secs_f64());
    Ok(format!(
        "{first} regions became {regions} in {:.1} s of writing; leaders stand {} (stores lead {}). \
         {} keys read back, lost: {}",
        took.as_secs_f64(),
        describe_balance(director.view()),
        format_leader_counts(director.view()),
        check.keys,
        check.lost
    ))
}

fn describe_balance(view: &ClusterView) -> &'static str {
    if view.imbalance(ClusterView::leader_count) <= 2 { "evenly" } else { "unevenly" }
}

fn format_leader_counts(view: &ClusterView) -> String {
    let leaders = view.stores.iter().map(|store| view.leader_count(store.id).to_string());
    leaders.collect::<Vec<_>>().join(", ")
}
