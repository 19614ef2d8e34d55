//! `skerry demo split`: clients keep writing new keys, and a few regions become many.
//!
//! 1. The cluster starts with one region, plus one above all keys in use, each with three replicas.
//! 2. Clients write. When a region outgrows its size limit, its leader gets ids from the scheduler and splits it. The
//!    scheduler balances the new regions and their leaders.
//! 3. At eight regions per store the clients stop, every acknowledged write is read back, and the scheduler settles.

use std::time::Duration;

use super::cluster_view::ClusterView;
use super::crowd::ClientLoad;
use super::director::{Director, Stop};
use super::stage::REPLICAS;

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
    pause: Duration::from_millis(12),
};

pub(super) async fn play(director: &mut Director, stores: u16) -> Result<String, Stop> {
    let stores = usize::from(stores);
    director.act(format!("a scheduler and {stores} stores start, with a region or two"));
    director
        .until(|view, _| {
            view.up().count() == stores
                && !view.regions.is_empty()
                && view.whole(REPLICAS) == view.regions.len()
        })
        .await?;
    let first = director.view().regions.len();

    let wanted = REGIONS_PER_STORE * stores;
    director.act("clients write; a region that has grown beyond 448 KiB is split in two");
    director.start_clients(LOAD).await?;
    let took = director.until(|view, _| view.regions.len() >= wanted).await?;

    director.act("every key that was acknowledged is read back");
    let check = director.stop_and_verify().await?;
    director.act("the writing has stopped; the scheduler spreads the regions");
    director.until_quiet(|view| view.whole(REPLICAS) == view.regions.len()).await?;

    let regions = director.view().regions.len();
    director.note("regions_at_first", first);
    director.note("regions", regions);
    director.note("splitting_seconds", took.as_secs_f64());
    Ok(format!(
        "{first} regions became {regions} in {:.1} s of writing; leaders stand {} (stores lead {}). \
         {} keys read back, lost: {}",
        took.as_secs_f64(),
        evenly(director.view()),
        numbers(director.view()),
        check.keys,
        check.lost
    ))
}

fn evenly(view: &ClusterView) -> &'static str {
    if view.unevenness(ClusterView::leaders) <= 2 { "evenly" } else { "unevenly" }
}

fn numbers(view: &ClusterView) -> String {
    let leaders = view.stores.iter().map(|store| view.leaders(store.id).to_string());
    leaders.collect::<Vec<_>>().join(", ")
}
