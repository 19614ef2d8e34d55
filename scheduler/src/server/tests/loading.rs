//! What a scheduler with many regions serves while it loads them.

use std::sync::Arc;
use std::time::Duration;

use skerry_raftstore::engine::{Durability, Engine};
use tokio::time::timeout;

use super::harness::{region, store};
use super::*;
use crate::leader_state::loading::{INLINE_REGIONS_MAX, SavedRegions};
use crate::persist::{Change, Layout, Storage};
use crate::state::region_tree::RegionTree;

/// Starts a scheduler whose disk has too many regions to load inline. Region 100 + n starts at key n.
async fn start_with_many_regions() -> Served {
    let served = Served::start().await;
    served.bootstrap().await;

    let row = |number: u64| {
        let start = format!("{number:05}");
        let end = format!("{:05}", number + 1);
        Change::Region(region(100 + number, 2, &start, &end))
    };
    let rows: Vec<Change> = (0..=INLINE_REGIONS_MAX as u64).map(row).collect();
    Storage::new(Arc::clone(&served.engine) as Arc<_>)
        .write(&rows, Durability::Synced)
        .expect("write");
    served.lose_power().await
}

#[tokio::test]
async fn timestamps_are_served_before_the_regions_are_loaded() {
    let served = start_with_many_regions().await;
    assert_eq!(served.region("00007").await.region.expect("it was loaded").id, 107);

    // Begin again, so that the test decides when loading finishes.
    let leader_state = &served.leader_state;
    leader_state.cluster().replace_regions(RegionTree::default());
    let saved = SavedRegions { layout: Layout::Single, view: served.engine.view() };
    leader_state.begin_loading(saved).expect("the rows are valid");

    let mut client = served.client().await;
    let register = |id| PutStoreRequest { header: served.header(), store: Some(store(id)) };
    client.put_store(register(1)).await.expect("a known store registers");
    served.store_beat(1).await;
    let request = TsoRequest { header: served.header(), count: 1 };
    let mut responses = client.tso(tokio_stream::iter([request])).await.expect("Tso").into_inner();
    assert!(responses.message().await.expect("no error").is_some());

    let wait = Duration::from_millis(50);
    assert!(timeout(wait, client.put_store(register(9))).await.is_err());
    let mut lookup = std::pin::pin!(served.region("00007"));
    assert!(timeout(wait, &mut lookup).await.is_err());

    leader_state.finish_loading().await;
    assert_eq!(lookup.await.region.expect("it was loaded").id, 107);
}
