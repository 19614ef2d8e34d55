//! Checks the invariants of module headers that no golden script shows.

use skerry_proto::codec::{V1_LAST_SPLIT_KEY, encode_bytes};
use skerry_raftstore::engine::format;

use super::rules::parse_edit;
use super::world::World;
use super::*;
use crate::schedule::checkers::merge;
use crate::schedule::location::{Crowding, Topology, isolation_violation};
use crate::schedule::rules::Rules;
use crate::schedule::rules::{FitReplica, RegionFit, RuleConfig};
use crate::state::keyspace::VERSION_LABEL;

fn three_stores() -> World {
    let mut world = World::new();
    world.begin(3, 1, "1 2 3", 1, [false, false]).expect("a cluster");
    world
}

fn rule_config(edits: &[(&str, &str)]) -> RuleConfig {
    let edits = edits.iter().map(|(name, text)| parse_edit(name, text));
    RuleConfig::default().with_edits(edits.collect()).expect("each rule is valid")
}

#[test]
fn no_store_reads_less_than_the_format_of_the_cluster() {
    let mut world = three_stores();
    let next = format::NEWEST + 1;
    let store = |id, newest_format| Store { newest_format, ..new_store(id, None, None) };
    let assert_refused = |world: &World, store: Store| {
        let refused = world.cluster.put_store(Some(store), world.now()).unwrap_err();
        assert!(refused.to_string().contains("reads only data format"), "{refused}");
    };
    assert_refused(&world, store(4, format::OLDEST - 1));

    // Until the upgrade is finished, a store may go back.
    for id in 1..=3 {
        world.register(store(id, next)).unwrap();
    }
    world.register(store(3, format::NEWEST)).unwrap();
    let refused = world.cluster.finish_upgrade_to(next).unwrap_err();
    assert!(refused.to_string().contains("older release: 3"), "{refused}");

    world.register(store(3, next)).unwrap();
    let changes = world.cluster.finish_upgrade_to(next).unwrap().changes;
    let now = world.now();
    world.cluster.install(changes, now);
    assert_eq!(world.cluster.format(), next);
    for id in [3, 4] {
        assert_refused(&world, store(id, format::NEWEST));
    }
}

#[test]
fn no_merge_crosses_a_boundary_of_the_api_version_or_a_keyspace() {
    let cases: [(&str, &[u8], bool); 4] = [
        ("1", &V1_LAST_SPLIT_KEY, true),
        ("1", b"x\0\0\x07", false),
        ("2", b"x\0\0\x07", true),
        ("2", b"x\0\0\x07a", false),
    ];

    for (version, key, is_fixed) in cases {
        let mut world = three_stores();
        let labels = vec![StoreLabel { key: VERSION_LABEL.into(), value: version.into() }];
        world.register(Store { labels, ..new_store(1, None, None) }).unwrap();

        let [mut left, mut right] = ["r1 c1v1 [,) p3@s1", "r2 c1v1 [,) p4@s1"]
            .map(|text| RegionRecord::without_leader(parse_region(text)));
        left.region.end_key = encode_bytes(key).into();
        right.region.start_key = left.region.end_key.clone();

        // Neither has a leader, but the boundary is checked first.
        let obstacle = merge::build_task(&world.cluster.placement.view(world.now()), &left, &right)
            .unwrap_err();
        let is_across_boundary = matches!(
            obstacle,
            merge::BlockReason::FixedBoundary(_) | merge::BlockReason::TenantBoundary(_)
        );
        assert_eq!(is_across_boundary, is_fixed, "{key:?}: {obstacle}");
    }
}

#[test]
fn without_location_labels_no_store_is_closer_than_another() {
    let mut world = three_stores();
    world.zones(&["a", "a", "b"].map(String::from)).unwrap();
    let stores: Vec<_> = world.cluster.placement.store_records().iter().collect();
    let places = Topology { labels: &[], isolation_level: "" };
    for store in &stores {
        assert_eq!(Crowding::new(store, &stores, places), Crowding::new(store, &[], places));
        assert_eq!(isolation_violation(store, &stores, places), None);
    }
}

#[test]
fn a_fit_does_not_depend_on_the_order_of_its_replicas() {
    let world = three_stores();
    let config = rule_config(&[("pd/more", "1 follower")]);
    let stores: Vec<_> = world.cluster.placement.store_records().iter().collect();
    let served = |order: [usize; 3]| {
        let replicas = order.map(|index| FitReplica { store: stores[index], is_voter: true });
        let fit = RegionFit::new(config.rules().collect(), replicas.to_vec());
        fit.assignments().map(|(_, stores)| stores[0].id()).collect::<Vec<_>>()
    };
    for order in [[0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        assert_eq!(served(order), served([0, 1, 2]));
    }
}

#[test]
fn every_key_needs_a_rule_that_may_lead_and_at_most_one_that_must() {
    let is_valid = |edits: &[(&str, &str)]| Rules::new(rule_config(edits)).is_ok();
    assert!(!is_valid(&[("pd/default", "3 voter from:k")]));
    assert!(!is_valid(&[("pd/a", "3 follower from:k index:1 override")]));
    assert!(!is_valid(&[("pd/a", "1 leader to:m"), ("pd/b", "1 leader from:k")]));
    assert!(is_valid(&[("pd/a", "1 leader to:k"), ("pd/b", "1 leader from:k")]));
}

#[test]
fn edits_leave_the_rules_sorted_and_no_group_empty() {
    let config = rule_config(&[("a/x", "1 voter index:1"), ("a/y", "1 voter"), ("b/z", "delete")]);
    let ids: Vec<_> = config.rules().map(|rule| &rule.id[..]).collect();
    assert_eq!(ids, ["y", "x", "default"]);
    assert_eq!(config.bundles().len(), 2);
}
