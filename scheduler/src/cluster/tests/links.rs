//! From the links in store heartbeats to findings and leader transfers.

use skerry_proto::nodepb::{LinkStats, StoreReport};
use skerry_proto::raft_serverpb::CheckState;
use skerry_proto::types::StoreId;

use super::world::World;
use crate::health::{FindingLevel, HealthInputs};
use crate::schedule::balance::BalancerName;

fn good() -> LinkStats {
    LinkStats { round_trip_us: Some(500), ..LinkStats::default() }
}

fn slow() -> LinkStats {
    LinkStats { round_trip_us: Some(150_000), ..good() }
}

fn broken() -> LinkStats {
    LinkStats { silent_ms: 5_000, ..good() }
}

fn failed_check(state: CheckState) -> LinkStats {
    LinkStats { check_state: state.into(), check_failure: Some("reads hang".into()), ..good() }
}

/// Returns a cluster of three stores with balanced leaders.
fn balanced() -> World {
    let mut world = World::new();
    world.begin(3, 30, "1 2 3", 96, [false; 2]).unwrap();
    run(&mut world, 15, &[], good());
    assert!(!leaders(&world).contains(&0));
    world
}

/// Lets time pass, while the links between these pairs of stores report `bad`.
fn run(world: &mut World, seconds: u64, pairs: &[[u64; 2]], bad: LinkStats) {
    let is_bad = |store: u64, peer: u64| pairs.contains(&[store.min(peer), store.max(peer)]);
    run_with(world, seconds, |store, peer| if is_bad(store, peer) { bad.clone() } else { good() });
}

/// Lets time pass. `measure` returns what a store reports about a peer.
fn run_with(world: &mut World, seconds: u64, measure: impl Fn(u64, u64) -> LinkStats) {
    for (&store, stats) in &mut world.stats {
        let link_to = |peer: u64| LinkStats { peer, ..measure(store, peer) };
        stats.report = Some(StoreReport {
            links: (1..=3).filter(|peer| *peer != store).map(link_to).collect(),
            led_regions: world.regions.keys().map(|id| id.get()).collect(),
            ..StoreReport::default()
        });
    }
    for _ in 0..10 * seconds {
        world.pass(false);
    }
}

fn leaders(world: &World) -> [usize; 3] {
    [1, 2, 3].map(|id| {
        world.cluster.placement.region_tree().store_totals(StoreId::new(id)).leaders.len()
    })
}

/// Returns the titles of the findings about links that make the cluster unhealthy.
fn titles(world: &World) -> Vec<String> {
    let report = HealthInputs::new(&world.cluster, Vec::new(), world.now()).evaluate();
    let findings = report
        .findings
        .into_iter()
        .filter(|finding| finding.check == "links" && finding.level == FindingLevel::Fault);
    findings.map(|finding| finding.title).collect()
}

fn name(world: &World, store: u64) -> String {
    world.cluster.placement.store(StoreId::new(store)).unwrap().display_name()
}

#[test]
fn leaders_leave_a_store_with_a_slow_network_and_return_later() {
    let mut world = balanced();
    run(&mut world, 12, &[[1, 3], [2, 3]], slow());
    assert_eq!(titles(&world), [format!("The network of store {} is slow", name(&world, 3))]);
    assert_eq!(leaders(&world)[2], 0);

    run(&mut world, 20, &[], good());
    assert!(titles(&world).is_empty());
    assert_eq!(leaders(&world)[2], 0);

    run(&mut world, 40, &[], good());
    assert_ne!(leaders(&world)[2], 0);
}

#[test]
fn leaders_gather_on_the_store_that_reaches_all_others() {
    let mut world = balanced();
    run(&mut world, 12, &[[1, 2]], broken());

    let [one, other] = [1, 2].map(|store| name(&world, store));
    assert_eq!(
        titles(&world),
        [format!("The link between store {one} and store {other} is broken")]
    );
    assert_eq!(leaders(&world), [0, 0, 30]);
}

#[test]
fn without_the_balancer_a_bad_network_is_only_reported() {
    let mut world = balanced();
    let decision = world.cluster.placement.remove_balancer(BalancerName::EvictSlowStore, None);
    world.take(decision).unwrap();

    run(&mut world, 12, &[[1, 3], [2, 3]], slow());
    assert_eq!(titles(&world).len(), 1);
    assert_ne!(leaders(&world)[2], 0);
    assert!(world.cluster.placement.view(world.now()).evicted_stores.is_empty());
}

#[test]
fn a_failed_check_is_a_fault_but_moves_leaders_only_if_the_store_gives_them_up() {
    let mut world = balanced();
    let title = format!("The check of store {} fails", name(&world, 3));

    for (state, leads) in [(CheckState::Failing, true), (CheckState::Evicted, false)] {
        run_with(&mut world, 12, |_, peer| if peer == 3 { failed_check(state) } else { good() });
        assert_eq!(titles(&world), std::slice::from_ref(&title));
        assert_eq!(leaders(&world)[2] > 0, leads);
    }

    run(&mut world, 120, &[], good());
    assert!(titles(&world).is_empty());
    assert_eq!(leaders(&world)[2], 0, "it may pass only because it has no clients");
}

#[test]
fn a_store_that_cannot_call_any_other_has_a_bad_network() {
    let mut world = balanced();
    let measure = |store, _| if store == 3 { failed_check(CheckState::Passing) } else { good() };
    run_with(&mut world, 12, measure);

    assert_eq!(titles(&world), [format!("The network of store {} is one-way", name(&world, 3))]);
    assert_eq!(leaders(&world)[2], 0);
}
