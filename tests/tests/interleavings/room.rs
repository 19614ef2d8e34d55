//! Disk space tracking: every write sees the disk states that stores reported before it.

use std::sync::Arc;

use shuttle::thread;
use skerry_proto::metapb::{DiskRoom, Peer, Region};
use skerry_proto::types::StoreId;

use crate::in_any_order;
use crate::kv::storage::room::Room;

#[test]
fn a_full_disk_elsewhere_is_not_forgotten_because_another_has_room_again() {
    in_any_order(|| {
        let room = Room::new(StoreId::new(1));
        let peer = |store_id| Peer { store_id, ..Peer::default() };
        let region = Arc::new(Region { peers: vec![peer(1), peer(2)], ..Region::default() });
        room.on_report(StoreId::new(3), DiskRoom::Full);
        let admit = || room.admit(DiskRoom::Full, || Some(region.clone()));
        thread::scope(|scope| {
            scope.spawn(|| room.on_report(StoreId::new(2), DiskRoom::Full));
            scope.spawn(|| room.on_report(StoreId::new(3), DiskRoom::Enough));
            // A concurrent write also checks, and expires old reports.
            let _ = admit();
        });
        assert!(admit().is_err(), "store 2 has said that its disk is full");
    });
}
