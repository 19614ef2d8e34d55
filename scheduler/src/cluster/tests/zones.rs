//! Voters stay in different zones after every step of every operator, with and without placement rules.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use skerry_proto::metapb::{DiskUsage, PeerRole};

use super::rules::parse_edit;
use super::world::World;
use super::*;
use crate::health::{HealthInputs, RegionClassifier};
use crate::schedule::balance::BalancerName;
use crate::schedule::checkers::merge;
use crate::schedule::operator::{Step, StepCommand};

/// The zones of stores 1 to 7. Pairing stores by their order would mix the zones.
const ZONES: [&str; 7] = ["a", "b", "c", "c", "a", "b", "b"];
const REGIONS: u64 = 8;

/// No rule, a rule with location labels, and one without.
const RULES: [Option<&str>; 3] =
    [None, Some("3 voter zone apart:zone index:1 override"), Some("3 voter zone index:1 override")];

/// Returns a cluster without balancers, whose regions are all on the stores `store_totals`.
fn cluster(on: &str, rule: Option<&str>) -> World {
    let mut world = World::new();
    world.begin(ZONES.len() as u64, REGIONS, on, 96, [false; 2]).unwrap();
    world.zones(&ZONES.map(String::from)).unwrap();
    world.set("location-labels", json!(["zone"]));
    world.set("max-store-down-time-ms", json!(60_000));

    for name in ["balance-region", "balance-leader"] {
        let decision =
            world.cluster.placement.remove_balancer(BalancerName::parse(name).unwrap(), None);
        world.take(decision).unwrap();
    }
    if let Some(rule) = rule {
        let decision = world.cluster.placement.edit_rules(vec![parse_edit("pd/own", rule)]);
        world.take(decision).unwrap();
    }
    world
}

impl World {
    pub(super) fn set(&mut self, name: &str, value: Value) {
        let change: Map<_, _> = [(name.to_string(), value)].into_iter().collect();
        let decision = self.cluster.placement.change_settings(&change);
        self.take(decision).unwrap();
    }

    pub(super) fn drain(&mut self, store: u64) {
        let decision = self.cluster.placement.remove_store(StoreId::new(store), false, self.now());
        self.take(decision).unwrap();
    }

    fn silence(&mut self, store: u64) {
        self.silent.insert(store);
        self.miss(&[store], true);
    }

    pub(super) fn replicas_on(&self, store: u64) -> u64 {
        self.cluster.placement.region_tree().store_totals(StoreId::new(store)).replicas.len() as u64
    }

    /// Reports region 100 with other replicas. The first one leads.
    fn place(&mut self, peers: &str) {
        let region = parse_region(&format!("r100 c9v2 [,0001) {peers}"));
        let report = &mut self.regions.get_mut(&RegionId::new(100)).unwrap().report;
        report.leader = Some(region.peers[0]);
        report.region = Some(region);
        let report = report.clone();
        self.cluster.placement.region_heartbeat(report, self.now()).unwrap();
    }

    /// Advances by a second with a single tick, in which each operator gets one snapshot further.
    pub(super) fn pass_second(&mut self) {
        self.clock.advance_ms(1_000);
        self.tenths += 10;
        self.send_store_heartbeats();
        self.work(false);
    }

    /// Lets time pass, and asserts after each tick that the voters of every region are in as many zones as can be.
    #[track_caller]
    fn run_spread(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.pass_second();
            for record in self.cluster.placement.region_tree().scan(KeyBounds::ALL, usize::MAX) {
                let voters = record.voters().filter(|peer| peer.role() != PeerRole::DemotingVoter);
                let zones: Vec<_> = voters.map(|peer| ZONES[peer.store_id as usize - 1]).collect();
                assert_eq!(
                    zones.iter().collect::<BTreeSet<_>>().len(),
                    zones.len().min(3),
                    "{}",
                    record.region
                );
            }
        }
    }

    /// Returns the titles of the check `zones`, with a scheduler beside each of these stores.
    fn warnings(&self, schedulers: &[u64]) -> Vec<String> {
        let regions = self.cluster.placement.region_tree().scan(KeyBounds::ALL, usize::MAX);
        let survey = RegionClassifier::new(&self.cluster, self.now()).unwrap();
        let mut facts = HealthInputs::new(&self.cluster, survey.classify_all(regions), self.now());
        facts.colocated_stores = schedulers.iter().map(|id| vec![StoreId::new(*id)]).collect();

        let findings = facts.evaluate().findings.into_iter();
        findings.filter(|finding| finding.check == "zones").map(|finding| finding.title).collect()
    }
}

#[test]
fn drains_and_repairs_wait_for_a_rate_limited_store() {
    let faults: [fn(&mut World); 3] = [
        |world| world.drain(3),
        |world| world.silence(3),
        |world| {
            world.drain(2);
            world.drain(3);
        },
    ];

    for rule in RULES {
        for fault in faults {
            let mut world = cluster("1 2 3", rule);
            world.set("store-limit", json!(6));

            fault(&mut world);
            world.run_spread(180);
            assert_eq!(world.replicas_on(4), REGIONS, "{rule:?}");
        }
    }
}

#[test]
fn a_drain_waits_for_any_store_and_a_missing_replica_only_for_one_that_will_recover() {
    type Obstacle = fn(&mut World);
    let obstacles: [(Obstacle, bool); 5] = [
        (|world| world.stats.get_mut(&4).unwrap().is_busy = true, true),
        (|world| world.stats.get_mut(&4).unwrap().slow_score = 100, true),
        (|world| world.stats.get_mut(&4).unwrap().is_stopping = true, true),
        (
            |world| {
                let stats = world.stats.get_mut(&4).unwrap();
                stats.capacity = 1 << 40;
                stats.set_disk_usage(DiskUsage::Full);
            },
            false,
        ),
        (|world| world.silence(4), false),
    ];
    for rule in RULES {
        for (obstacle, is_temporary) in obstacles {
            let mut world = cluster("1 2 3", rule);
            obstacle(&mut world);
            world.run_spread(25);
            world.drain(3);
            world.run_spread(60);
            assert_eq!(world.replicas_on(3), REGIONS, "{rule:?}");

            world.silence(3);
            for _ in 0..90 {
                world.pass_second();
            }
            assert_eq!(world.replicas_on(3), if is_temporary { REGIONS } else { 0 }, "{rule:?}");
        }
    }
}

#[test]
fn a_whole_zone_can_be_drained() {
    for rule in RULES {
        let mut world = cluster("1 2 3", rule);
        world.drain(3);
        world.drain(4);
        for _ in 0..30 {
            world.pass_second();
        }
        assert_eq!(world.replicas_on(3) + world.replicas_on(4), 0);
        assert!(!world.warnings(&[]).is_empty());
    }
}

#[test]
fn a_learner_in_the_zone_of_another_voter_is_not_promoted() {
    for rule in RULES {
        for peers in ["p1@s1 p2@s2 p3@s3 p4@s5(learner)", "p1@s1 p2@s2 p4@s5(learner)"] {
            let mut world = cluster("1 2 3", rule);
            world.drain(3);
            world.place(peers);
            world.run_spread(30);
            assert_eq!([4, 5].map(|store| world.replicas_on(store)), [REGIONS, 0]);
        }
    }
}

#[test]
fn the_only_voter_of_a_zone_is_not_removed_as_surplus() {
    let faults: [fn(&mut World, u64); 2] = [World::silence, World::drain];
    for rule in RULES {
        for fault in faults {
            let mut world = cluster("1 2 3 5", rule);
            fault(&mut world, 3);
            world.run_spread(30);

            world.silent.clear();
            world.miss(&[3], false);
            world.run_spread(30);
            assert_eq!(world.replicas_on(1) + world.replicas_on(5), REGIONS);
        }
    }
}

#[test]
fn a_scatter_keeps_the_zones() {
    for rule in RULES {
        let mut world = cluster("1 2 3", rule);
        let regions: Vec<_> = world.regions.keys().copied().collect();
        let decision = world.cluster.placement.scatter("", &regions, world.now());
        world.take(decision).unwrap();
        world.run_spread(30);
        assert!((1..=7).all(|store| world.replicas_on(store) > 0));
    }
}

#[test]
fn balancers_keep_the_zones() {
    for rule in RULES {
        for name in ["balance-region", "shuffle-region"] {
            let mut world = cluster("1 2 3", rule);
            let decision =
                world.cluster.placement.add_balancer(BalancerName::parse(name).unwrap(), None);
            world.take(decision).unwrap();
            world.run_spread(60);
            assert!((4..=7).any(|store| world.replicas_on(store) > 0), "{name}");
        }
    }
}

#[test]
fn balancing_snapshots_stay_in_their_zone_unless_its_replica_must_not_lead() {
    let evicted = StoreId::new(3);
    let zone = |store_id: u64| ZONES[store_id as usize - 1];
    for rule in RULES {
        let mut world = cluster("1 2 3", rule);
        for (name, store) in
            [(BalancerName::EvictLeader, Some(evicted)), (BalancerName::BalanceRegion, None)]
        {
            let decision = world.cluster.placement.add_balancer(name, store);
            world.take(decision).unwrap();
        }

        let mut transfers = 0;
        for _ in 0..30 {
            world.clock.advance_ms(1_000);
            world.send_store_heartbeats();
            let instructions = world.tick();
            for instruction in instructions {
                let id = instruction.region_id;
                let leader = instruction.leader;
                match world.cluster.placement.operator(id).unwrap().unwrap().steps[..] {
                    [
                        Step::TransferLeader(sender),
                        Step::AddLearner(learner),
                        Step::TransferLeader(last),
                        ..,
                    ] => {
                        assert_eq!(zone(sender.store_id), zone(learner.store_id));
                        assert_ne!(sender.store(), evicted);
                        assert_eq!(last.id, leader.id);
                        transfers += 1;
                    }
                    [Step::AddLearner(learner), ..] => {
                        assert!(
                            [zone(leader.store_id), zone(evicted.get())]
                                .contains(&zone(learner.store_id))
                        );
                    }
                    ref steps => panic!("unexpected steps: {steps:?}"),
                }
                world.carry_out(instruction);
            }
            world.run_spread(1);
        }
        assert!(transfers > 0, "{rule:?}");
    }
}

#[test]
fn a_drain_takes_its_snapshots_from_a_voter_in_the_zone_of_the_target() {
    let zone = |store_id: u64| ZONES[store_id as usize - 1];
    let mut world = cluster("1 2 3 5 6", None);
    let mut meta = world.cluster.placement.meta().unwrap();
    meta.max_peer_count = 5;
    let decision = world.cluster.placement.put_meta(Some(meta));
    world.take(decision).unwrap();

    world.drain(6);
    world.clock.advance_ms(1_000);
    world.send_store_heartbeats();

    let instructions = world.tick();
    let operator = world.cluster.placement.operator(instructions[0].region_id).unwrap().unwrap();
    let [Step::TransferLeader(sender), Step::AddLearner(learner), ..] = operator.steps[..] else {
        panic!("unexpected steps: {:?}", operator.steps);
    };
    assert_eq!(zone(sender.store_id), zone(learner.store_id));
}

/// Runs for two minutes. Returns the number of snapshots within a zone, and the number between zones.
fn count_snapshots(world: &mut World, can_transfer_leaders: bool) -> [u64; 2] {
    let zone = |peer: &Peer| ZONES[peer.store_id as usize - 1];
    let mut counts = [0; 2];
    for _ in 0..120 {
        world.clock.advance_ms(1_000);
        world.send_store_heartbeats();
        for instruction in world.tick() {
            if can_transfer_leaders
                || !matches!(instruction.command, StepCommand::TransferLeader(_))
            {
                world.carry_out(instruction);
            }
        }

        for truth in world.regions.values_mut() {
            for learner in std::mem::take(&mut truth.report.pending_peers) {
                counts[usize::from(zone(&learner) != zone(&truth.report.leader.unwrap()))] += 1;
            }
        }
        let regions: Vec<RegionId> = world.regions.keys().copied().collect();
        for id in regions {
            let has_arrived =
                !std::mem::take(&mut world.regions.get_mut(&id).unwrap().empty).is_empty();
            if has_arrived && let Some(instruction) = world.report(id) {
                world.carry_out(instruction);
            }
        }
    }
    counts
}

#[test]
fn a_drained_store_sends_its_own_replicas_unless_it_must_not_lead() {
    for rule in RULES {
        for (is_evicted, expected) in [(false, [REGIONS, 0]), (true, [0, REGIONS])] {
            let mut world = cluster("1 2 3", rule);
            world.set("max-snapshot-count", json!(1));
            if is_evicted {
                let decision = world
                    .cluster
                    .placement
                    .add_balancer(BalancerName::EvictLeader, Some(StoreId::new(2)));
                world.take(decision).unwrap();
            }

            world.drain(2);
            assert_eq!(count_snapshots(&mut world, true), expected, "{rule:?}");
            assert_eq!(world.replicas_on(2), 0);
        }
    }
}

#[test]
fn a_repair_prefers_a_sender_in_the_zone_but_does_not_depend_on_it() {
    for (can_transfer_leaders, expected) in [(true, [REGIONS, 0]), (false, [0, REGIONS])] {
        // Only zone b has spare stores left, and the leaders are in zone a.
        let mut world = cluster("1 2 3", None);
        for store in [3, 4, 5] {
            world.silence(store);
        }

        assert_eq!(count_snapshots(&mut world, can_transfer_leaders), expected);
        assert_eq!(world.replicas_on(3), 0);
    }
}

#[test]
fn a_region_is_not_merged_into_one_that_is_spread_worse() {
    for rule in RULES {
        let mut world = cluster("1 2 3", rule);
        world.send_store_heartbeats();
        world.place("p1@s1 p2@s2 p3@s5");

        let view = world.cluster.placement.view(world.now());
        let region = |id| view.regions.get(RegionId::new(id)).unwrap();
        assert!(merge::build_task(&view, region(100), region(101)).is_ok());
        assert!(merge::build_task(&view, region(101), region(100)).is_err());
    }
}

#[test]
fn health_names_the_zone_that_regions_or_schedulers_depend_on() {
    let mut world = cluster("1 2 3", None);
    world.place("p1@s1 p2@s2 p3@s3 p4@s5(learner)");
    assert!(world.warnings(&[1, 2, 3]).is_empty());
    assert_eq!(world.warnings(&[1, 2, 6]), ["The loss of zone b would stop the schedulers"]);

    let mut world = cluster("1 2 5", None);
    for labels in [json!([]), json!(["continent", "zone"]), json!(["zone"])] {
        world.set("location-labels", labels);
        assert_eq!(world.warnings(&[]), ["The loss of zone a would stop 8 regions"]);
    }

    world.zones(&ZONES.map(|_| "a".to_string())).unwrap();
    assert!(world.warnings(&[1]).is_empty(), "a cluster of one zone is not meant to survive it");
}
