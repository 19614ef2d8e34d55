//! Absurd input from clients, stores and clocks fails no assertion, and overflows no sum.

use skerry_proto::nodepb::{StoreReport, Watermark};

use super::world::World;
use super::*;
use crate::schedule::balance::BalancerName;

fn cluster() -> (Cluster, Moment) {
    let mut world = World::new();
    world.begin(4, 20, "1 2 3", 1, [false, false]).expect("a cluster");
    let now = world.now();
    (world.cluster, now)
}

#[test]
fn a_balancer_can_be_paused_for_ever() {
    let (mut cluster, now) = cluster();
    cluster
        .placement
        .pause_balancer(BalancerName::BalanceLeader, Duration::from_secs(u64::MAX), now)
        .unwrap();
    assert!(cluster.placement.save_temporary_settings(now).changes.is_empty());
}

#[test]
fn impossible_ids_and_times_are_not_believed() {
    let (cluster, _) = cluster();
    let watermark = Some(Watermark { timestamp_limit_ms: u64::MAX, ..Default::default() });
    assert!(!cluster.is_stale_copy(&StoreReport { watermark, ..Default::default() }));
    assert!(!cluster.is_stale_copy(&StoreReport { id_max: u64::MAX, ..Default::default() }));
    cluster.gc_status(Moment::now(&ManualClock::at(1 << 50))).unwrap();
}

#[test]
fn the_largest_statistics_overflow_no_sum() {
    let (mut cluster, mut now) = cluster();
    let receiving_snap_count = u32::MAX;
    let applying_snap_count = u32::MAX;
    let stats =
        StoreStats { store_id: 4, receiving_snap_count, applying_snap_count, ..Default::default() };
    cluster.store_heartbeat(stats, now).unwrap();

    for _ in 0..3 {
        now.monotonic += Duration::from_secs(1);
        for record in cluster.placement.scan(KeyBounds::ALL, usize::MAX).unwrap() {
            let report = RegionHeartbeatRequest {
                region: Some(record.region.clone()),
                leader: record.leader,
                approximate_size: u64::MAX,
                keys_written: u64::MAX,
                keys_read: u64::MAX,
                ..Default::default()
            };
            cluster.placement.region_heartbeat(report, now).unwrap();
        }
        let changes = cluster.tick(now).unwrap().changes;
        cluster.install(changes, now);
    }
}

#[test]
fn a_peer_id_that_changes_its_store_is_tallied_there() {
    let (mut cluster, now) = cluster();
    let report = |region: Region| RegionHeartbeatRequest {
        leader: Some(region.peers[0]),
        region: Some(region),
        ..Default::default()
    };
    cluster.placement.region_heartbeat(report(parse_region("r9 c9v8 [,) p1@s1")), now).unwrap();
    let moved = parse_region("r9 c9v9 [,) p1@s2");
    cluster.placement.report_split(vec![moved.clone()], now).unwrap();
    cluster.placement.region_heartbeat(report(moved), now).unwrap();
    assert_eq!(
        [1, 2].map(|id| cluster
            .placement
            .region_tree()
            .store_totals(StoreId::new(id))
            .leaders
            .len()),
        [0, 1]
    );
}
