//! From the links in store heartbeats to findings and leader transfers.

use skerry_proto::nodepb::{LinkStats, StoreReport};
use skerry_proto::types::StoreId;

use super::world::World;
use crate::health::{FindingLevel, HealthInputs};
use crate::schedule::balance::BalancerName;

const GOOD: LinkStats =
    LinkStats { peer: 0, round_trip_us: Some(500), late_percent: 0, silent_ms: 0 };
const SLOW: LinkStats = LinkStats { round_trip_us: Some(150_000), ..GOOD };
const BROKEN: LinkStats = LinkStats { silent_ms: 5_000, ..GOOD };

/// Returns a cluster of three stores with balanced leaders.
fn balanced() -> World {
    let mut world = World::new();
    world.begin(3, 30, "1 2 3", 96, [false; 2]).unwrap();
    run(&mut world, 15, &[], GOOD);
    assert!(!leaders(&world).contains(&0));
    world
}

/// Lets time pass, while the links between these pairs of stores report `bad`.
fn run(world: &mut World, seconds: u64, pairs: &[[u64; 2]], bad: LinkStats) {
    for (&store, stats) in &mut world.stats {
        let link_to = |peer: u64| {
            let measured =
                if pairs.contains(&[store.min(peer), store.max(peer)]) { bad } else { GOOD };
            LinkStats { peer, ..measured }
        };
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
    run(&mut world, 12, &[[1, 3], [2, 3]], SLOW);
    assert_eq!(titles(&world), [format!("The network of store {} is slow", name(&world, 3))]);
    assert_eq!(leaders(&world)[2], 0);

    run(&mut world, 20, &[], GOOD);
    assert!(titles(&world).is_empty());
    assert_eq!(leaders(&world)[2], 0);

    run(&mut world, 40, &[], GOOD);
    assert_ne!(leaders(&world)[2], 0);
}

#[test]
fn leaders_gather_on_the_store_that_reaches_all_others() {
    let mut world = balanced();
    run(&mut world, 12, &[[1, 2]], BROKEN);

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

    run(&mut world, 12, &[[1, 3], [2, 3]], SLOW);
    assert_eq!(titles(&world).len(), 1);
    assert_ne!(leaders(&world)[2], 0);
    assert!(world.cluster.placement.view(world.now()).evicted_stores.is_empty());
}
