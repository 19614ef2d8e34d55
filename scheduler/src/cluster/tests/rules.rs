//! Rule commands for the placement scripts, and tests with random rules.

use proptest::prelude::*;
use serde_json::json;
use skerry_base::hex::to_hex;
use skerry_proto::codec::encode_bytes;

use super::world::World;
use super::*;
use crate::schedule::checkers::{CheckResult, rule};
use crate::schedule::operator::{OperatorTask, Plan};
use crate::schedule::rules::{FitReplica, Role, Rule, RuleEdit};

/// `app/near` and `2 voter zone=a,b disk!=hdd from:k to:m apart:zone isolated:zone index:1 override`, or `delete`.
pub(super) fn parse_edit(name: &str, text: &str) -> RuleEdit {
    let (group, id) = name.split_once('/').expect("a group and an id");
    let words: Vec<&str> = text.split_whitespace().collect();
    let [count, role, rest @ ..] = &words[..] else {
        assert_eq!(text, "delete");
        return RuleEdit::Delete { group: group.into(), id: id.into(), is_prefix: false };
    };
    let number = |text: &str| text.parse::<u32>().expect("a number");
    let boundary = |key: &str| to_hex(&encode_bytes(key.as_bytes())).into();
    let mut rule = json!({ "group_id": group, "id": id, "role": role, "count": number(count) });
    let mut constraints = Vec::new();
    for word in rest {
        match word.split_once([':', '=']).unwrap_or((word, "")) {
            ("override", _) => rule["override"] = true.into(),
            ("index", index) => rule["index"] = number(index).into(),
            ("from", key) => rule["start_key"] = boundary(key),
            ("to", key) => rule["end_key"] = boundary(key),
            ("apart", labels) => rule["location_labels"] = labels.split(',').collect(),
            ("isolated", label) => rule["isolation_level"] = label.into(),
            (key, values) => {
                let tests = [["in", "notIn"], ["exists", "notExists"]];
                let op = tests[usize::from(values.is_empty())][usize::from(key.ends_with('!'))];
                let values: Vec<&str> = values.split_terminator(',').collect();
                constraints
                    .push(json!({ "key": key.trim_end_matches('!'), "op": op, "values": values }));
            }
        }
    }
    rule["label_constraints"] = constraints.into();
    RuleEdit::Put(serde_json::from_value(rule).expect("a rule"))
}

impl World {
    /// Puts store 1 into the first of these zones, store 2 into the second, and so on.
    pub(super) fn zones(&mut self, zones: &[String]) -> Outcome {
        for (id, zone) in (1..).zip(zones) {
            let labels = [parse_label(&format!("zone-{zone}"))];
            let decision = self.cluster.placement.set_labels(StoreId::new(id), &labels);
            self.take(decision)?;
        }
        Ok(String::new())
    }
}

const ZONES: [&str; 7] = ["a", "a", "a", "b", "b", "c", "c"];

/// Whether each slot can have its own store, by brute force.
fn can_be_assigned(slots: &[&Rule], stores: &[u64], suits: &dyn Fn(&Rule, u64) -> bool) -> bool {
    let Some((first, rest)) = slots.split_first() else { return true };
    stores.iter().filter(|store| suits(first, **store)).any(|taken| {
        let left: Vec<u64> = stores.iter().copied().filter(|store| store != taken).collect();
        can_be_assigned(rest, &left, suits)
    })
}

fn any_rule(roles: &'static [&'static str]) -> impl Strategy<Value = String> {
    let labels =
        prop::sample::select(&["", "zone=a", "zone=b", "zone=c", "zone!=a", "zone!=c"][..]);
    let apart = prop::sample::select(&["", "apart:zone"][..]);
    (prop::sample::select(roles), 1..=2, labels, apart).prop_map(|(role, count, labels, apart)| {
        format!("{} {role} {labels} {apart}", if role == "leader" { 1 } else { count })
    })
}

fn seven_stores(regions: u64) -> World {
    let mut world = World::new();
    world.begin(7, regions, "1 4 6", 1, [true, false]).expect("a cluster");
    world.zones(&ZONES.map(String::from)).expect("labels");
    let fast = [("store-limit".to_string(), json!(100_000))].into_iter().collect();
    let decision = world.cluster.placement.change_settings(&fast);
    world.take(decision).expect("a limit");
    world
}

fn set_rules(world: &mut World, texts: &[String]) {
    let edits = texts.iter().enumerate().map(|(id, text)| parse_edit(&format!("g/{id}"), text));
    let decision =
        world.cluster.placement.edit_rules([RuleEdit::Clear].into_iter().chain(edits).collect());
    world.take(decision).expect("these rules are allowed");
}

/// Whether a region breaks rules that could be obeyed. It is compared with them without the help of a fit.
fn is_misplaced(world: &World, record: &RegionRecord) -> bool {
    let rules = world.cluster.placement.rules().unwrap().config().rules();
    let slots: Vec<&Rule> = rules.flat_map(|rule| vec![rule; rule.count as usize]).collect();
    let admits = |rule: &Rule, id| {
        rule.matches_store(world.cluster.placement.store(StoreId::new(id)).expect("known"))
    };
    let serves = |rule: &Rule, id| {
        let votes = record.voters().any(|peer| peer.store_id == id);
        let leads = record.has_leader_on(StoreId::new(id));
        let has_role = match rule.role {
            Role::Leader => leads,
            Role::Voter => votes,
            Role::Follower => votes && !leads,
            Role::Learner => !votes,
        };
        has_role && admits(rule, id)
    };
    let stores: Vec<u64> = record.region.peers.iter().map(|peer| peer.store_id).collect();
    let is_obeyed = stores.len() == slots.len() && can_be_assigned(&slots, &stores, &serves);
    !is_obeyed && can_be_assigned(&slots, &[1, 2, 3, 4, 5, 6, 7], &admits)
}

/// Starts a region from every placement of voters and learners. The checker's plans must fill slots at no vote's cost,
/// and may end only where the rules are obeyed.
fn assert_never_stuck(texts: &[String]) {
    let mut world = seven_stores(1);
    set_rules(&mut world, texts);
    let view = world.cluster.placement.view(world.now());
    let mut record = RegionRecord::clone(view.regions.by_key(b"").expect("one region"));

    for placement in 0..3_u64.pow(7) {
        let peer = |id: u64| {
            let digit = placement / 3_u64.pow(id as u32 - 1) % 3;
            let role = *[PeerRole::Voter, PeerRole::Learner].get(digit as usize)?;
            Some(Peer { id, store_id: id, role: role.into() })
        };
        record.region.peers = (1..=7).filter_map(peer).collect();
        let Some(leader) = record.voters().next().copied() else { continue };
        record.leader = Some(leader);

        let CheckResult::Schedule(Plan { name, task: OperatorTask::Placement(goal), .. }) =
            rule::check(&view, &record)
        else {
            assert!(!is_misplaced(&world, &record), "{} is stuck", record.region);
            continue;
        };

        let needed = record.voters().count().min(view.rules.voters_at(b""));
        assert!(goal.voters.len() >= needed, "{} loses a vote: {goal:?}", record.region);
        if name == "change-role-by-rule" && goal.new_replica_count(&record) > 0 {
            let before = view.fit(&record).expect("it has rules");
            let after = goal.voters.iter().chain(&goal.learners).fold(before.clone(), |fit, id| {
                let store = view.stores.get(*id).expect("known");
                fit.with_replica(FitReplica { store, is_voter: goal.voters.contains(id) })
            });
            assert!(
                after.assigned_count() > before.assigned_count(),
                "{}: {goal:?}",
                record.region
            );
        }
    }
}

/// Under these rules, some placements need several role changes for one slot. The last cannot be obeyed.
#[test]
fn no_placement_is_stuck_if_role_changes_would_fill_a_slot() {
    for rules in [
        "2 voter zone!=a; 2 learner zone=c; 1 learner",
        "1 voter zone!=c; 1 voter zone=c; 3 learner zone=a; 2 learner zone!=a",
        "2 voter zone!=a; 2 learner zone=c; 2 learner zone=b; 1 learner",
    ] {
        assert_never_stuck(&rules.split("; ").map(String::from).collect::<Vec<_>>());
    }
}

mod slow {
    use super::*;

    proptest! {
        // A case takes a second, and is small enough to read as it is.
        #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 0, ..ProptestConfig::default() })]

        #[test]
        #[ignore = "slow"]
        fn satisfiable_rules_are_satisfied_and_scheduling_comes_to_rest(
            rule_sets in prop::collection::vec(
                (
                    any_rule(&["leader", "voter"]),
                    prop::collection::vec(any_rule(&["voter", "follower", "learner"]), 0..=2),
                ),
                2,
            ),
        ) {
            let mut world = seven_stores(5);

            for (first, others) in rule_sets {
                set_rules(&mut world, &[vec![first], others].concat());
                world.run_for(10);

                assert_eq!(world.run_for(3), "", "the cluster comes to rest");
                for record in world.cluster.placement.region_tree().scan(KeyBounds::ALL, usize::MAX) {
                    let explained = || world.cluster.placement.explain(record.id(), world.now());
                    assert!(!is_misplaced(&world, &record), "{:#?}", explained());
                }
            }
        }
    }
}
