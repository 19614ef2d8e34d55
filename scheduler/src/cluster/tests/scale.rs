//! The work of a tick is bounded, and is spent where it changes something.

use serde_json::json;

use super::world::World;
use super::*;
use crate::schedule::balance::BalancerName;

/// Returns a cluster whose regions are all on stores 1 to 3. Stores are assigned to the zones in turn.
fn cluster(stores: u64, zones: u64, regions: u64) -> World {
    let mut world = World::new();
    world.begin(stores, regions, "1 2 3", 96, [true, false]).unwrap();
    let labels: Vec<String> = (0..stores).map(|index| format!("z{}", index % zones)).collect();
    world.zones(&labels).unwrap();
    world.set("location-labels", json!(["zone"]));
    world
}

#[test]
fn evenly_spread_regions_are_checked_without_comparing_stores() {
    for zones in 1..=4 {
        let mut world = cluster(60, zones, 200);
        world.cluster.placement.patrol(world.now()).unwrap();

        world.cluster.placement.view(world.now()).budget.begin_stage();
        for record in world.cluster.placement.region_tree().scan(KeyBounds::ALL, usize::MAX) {
            world.cluster.placement.run_checkers(&record, world.now());
        }
        assert!(!world.cluster.placement.view(world.now()).budget.is_exhausted(), "{zones} zones");
    }
}

#[test]
fn checks_that_exceed_the_budget_continue_in_later_ticks() {
    let mut world = cluster(60, 2, 200);
    world.set("isolation-level", json!("zone"));

    world.cluster.placement.patrol(world.now()).unwrap();
    assert!((1..100).contains(&world.cluster.placement.stuck_repairs(world.now()).count));

    for _ in 0..10 {
        world.cluster.placement.patrol(world.now()).unwrap();
    }
    assert_eq!(world.cluster.placement.stuck_repairs(world.now()).count, 200);
}

#[test]
fn the_regions_of_a_drained_store_do_not_wait_for_the_whole_pass() {
    let mut world = cluster(6, 3, 1_100);
    let (last_id, truth) = world.regions.pop_last().unwrap();
    let mut report = truth.report;
    let region = report.region.as_mut().unwrap();
    region.peers[2].store_id = 6;
    report.leader = Some(region.peers[0]);
    world.cluster.placement.region_heartbeat(report, world.now()).unwrap();

    world.drain(6);
    world.cluster.placement.patrol(world.now()).unwrap();
    assert!(world.cluster.placement.operator(last_id).unwrap().is_some());
}

#[test]
fn empty_regions_do_not_move_for_size() {
    let mut world = World::new();
    world.begin(4, 40, "1 2 3 4", 1, [true, true]).unwrap();
    let decision = world.cluster.placement.remove_balancer(BalancerName::BalanceLeader, None);
    world.take(decision).unwrap();

    // Three stores are now much fuller than the fourth, but moving the large region would only swap their roles.
    world.regions.get_mut(&RegionId::new(100)).unwrap().report.approximate_size = 96 << 20;
    world.all_report();
    for _ in 0..30 {
        world.pass_second();
    }
    assert_eq!([1, 2, 3, 4].map(|store| world.replicas_on(store)), [30; 4]);
}

#[test]
fn the_parts_of_a_split_move_only_once_they_are_measured() {
    let mut world = World::new();
    world.begin(4, 12, "1 2 3", 96, [true, false]).unwrap();
    let parts = world.regions.values().filter_map(|truth| truth.report.region.clone()).collect();
    world.cluster.placement.report_split(parts, world.now()).unwrap();

    for is_measured in [false, true] {
        for truth in world.regions.values_mut() {
            truth.report.is_size_bound = is_measured;
        }
        world.all_report();
        for _ in 0..5 {
            world.pass_second();
        }
        assert_eq!(world.replicas_on(4) > 0, is_measured);
    }
}

#[test]
fn a_new_store_gets_a_share_of_many_empty_regions_beside_a_few_large_ones() {
    let mut world = World::new();
    world.begin(4, 1_000, "1 2 3", 1, [true, false]).unwrap();
    for truth in world.regions.values_mut().take(8) {
        truth.report.approximate_size = 96 << 20;
    }
    world.all_report();

    for _ in 0..200 {
        world.pass_second();
    }
    // An even share is 750. Each large replica beyond the store's share takes the place of 96 empty ones.
    assert!(world.replicas_on(4) > 500, "{}", world.replicas_on(4));
}
