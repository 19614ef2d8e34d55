//! Disk space tracking: every write sees the disk states that stores reported before it.

use std::sync::Arc;

use shuttle::thread;
use skerry_proto::metapb::{DiskUsage, Peer, Region};
use skerry_proto::types::StoreId;

use crate::in_any_order;
use crate::raftstore::shared::disk_space::DiskSpace;

#[test]
fn concurrent_disk_reports_lose_no_full_disk() {
    in_any_order(|| {
        let space = DiskSpace::new(StoreId::new(1));
        let peer = |store_id| Peer { store_id, ..Peer::default() };
        let region = Arc::new(Region { peers: vec![peer(1), peer(2)], ..Region::default() });
        space.on_report(StoreId::new(3), DiskUsage::Full);
        let admit = || space.admit(DiskUsage::Full, || Some(region.clone()));

        thread::scope(|scope| {
            scope.spawn(|| space.on_report(StoreId::new(2), DiskUsage::Full));
            scope.spawn(|| space.on_report(StoreId::new(3), DiskUsage::Enough));
            // A concurrent write also checks.
            let _ = admit();
        });

        assert!(space.is_any_other_full(), "store 2 has said that its disk is full");
    });
}
