//! What a scheduler with many regions serves while it loads or schedules them.

use std::sync::Arc;
use std::time::Duration;

use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};
use tokio::time::timeout;

use super::harness::{region, store};
use super::*;
use crate::leader_state::loading::{INLINE_REGIONS_MAX, SavedRegions};
use crate::persist::{Change, Layout, Storage};
use crate::server::relay::query_regions;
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

/// Lets the scheduler load its regions, and save their index.
async fn wait_until_saved(served: &Served) {
    served.leader_state.wait_for_regions().await.expect("it leads");
    served.leader_state.save_regions().await.expect("it leads");
}

/// Makes the scheduler begin loading its regions again. The test decides when that finishes.
fn reload(served: &Served) {
    let leader_state = &served.leader_state;
    leader_state.cluster().placement.replace_regions(RegionTree::default());
    let saved = SavedRegions { layout: Layout::Single, view: served.engine.view() };
    leader_state.begin_loading(saved).expect("the rows are valid");
}

#[tokio::test]
async fn routes_are_served_from_the_index_before_the_regions_are_loaded() {
    let served = start_with_many_regions().await;
    wait_until_saved(&served).await;
    reload(&served);
    let mut client = served.client().await;

    assert_eq!(served.region("00007a").await.region.expect("it is saved").id, 107);

    let request = GetRegionRequest { header: served.header(), region_key: "00020".into() };
    let response = client.get_prev_region(request).await.expect("GetPrevRegion").into_inner();
    assert_eq!(response.region.expect("it is saved").id, 119);

    let request = ScanRegionsRequest {
        header: served.header(),
        start_key: "00030".into(),
        limit: 3,
        ..ScanRegionsRequest::default()
    };
    let response = client.scan_regions(request).await.expect("ScanRegions").into_inner();
    let ids: Vec<u64> = response.region_metas.iter().map(|region| region.id).collect();
    assert_eq!(ids, [130, 131, 132]);

    // The last entry of the index leads to a region that ends before this key.
    assert!(timeout(Duration::from_millis(50), served.region("z")).await.is_err());
    assert!(!served.leader_state.has_loaded_regions());
}

#[tokio::test]
async fn timestamps_are_served_before_the_regions_are_loaded() {
    let served = start_with_many_regions().await;
    wait_until_saved(&served).await;

    // Without the index, lookups have to wait.
    let mut batch = WriteBatch::new();
    batch.delete_range(ColumnFamily::Raft, KeyRange { start: "q".into(), end: "r".into() });
    served.engine.write(batch, Durability::Synced).expect("write");
    reload(&served);

    let mut client = served.client().await;
    let register = |id| PutStoreRequest { header: served.header(), store: Some(store(id)) };
    client.put_store(register(1)).await.expect("a known store registers");
    served.store_beat(1).await;
    let request = TsoRequest { header: served.header(), count: 1 };
    let mut responses = client.tso(tokio_stream::iter([request])).await.expect("Tso").into_inner();
    assert!(responses.message().await.expect("no error").is_some());

    let wait = Duration::from_millis(50);
    assert!(timeout(wait, client.put_store(register(9))).await.is_err());
    let report =
        ReportBatchSplitRequest { header: served.header(), ..ReportBatchSplitRequest::default() };
    assert!(timeout(wait, client.report_batch_split(report)).await.is_err());
    let mut lookup = std::pin::pin!(served.region("00007"));
    assert!(timeout(wait, &mut lookup).await.is_err());

    served.leader_state.finish_loading().await;
    assert_eq!(lookup.await.region.expect("it was loaded").id, 107);
}

#[test]
fn routes_are_served_while_the_cluster_is_locked() {
    let runtime = tokio::runtime::Runtime::new().expect("threads");
    let served = runtime.block_on(start_with_many_regions());
    runtime.block_on(served.leader_state.wait_for_regions()).expect("it leads");

    let _cluster = served.leader_state.cluster();
    let request = QueryRegionRequest {
        header: served.header(),
        keys: vec!["00007a".into()],
        ..QueryRegionRequest::default()
    };
    let response = query_regions(&served.leader_state, &request).expect("the request is valid");
    assert_eq!(response.key_id_map, [107]);
}
