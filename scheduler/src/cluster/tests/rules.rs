//! Rule commands for the placement scripts, and tests with random rules.

use proptest::prelude::*;
use serde_json::json;
use skerry_base::hex::hexadecimal;
use skerry_proto::codec::encode_bytes;

use super::world::World;
use super::*;
use crate::schedule::rules::{Edit, Role, Rule};

/// `app/near` and `2 voter zone=a,b disk!=hdd from:k to:m apart:zone isolated:zone index:1 override`, or `delete`.
pub(super) fn parse_edit(name: &str, text: &str) -> Edit {
    let (group, id) = name.split_once('/').expect("a group and an id");
    let words: Vec<&str> = text.split_whitespace().collect();
    let [count, role, rest @ ..] = &words[..] else {
        assert_eq!(text, "delete");
        return Edit::Delete { group: group.into(), id: id.into(), is_prefix: false };
    };
    let number = |text: &str| text.parse::<u32>().expect("a number");
    let boundary = |key: &str| hexadecimal(&encode_bytes(key.as_bytes())).into();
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
    Edit::Put(serde_json::from_value(rule).expect("a rule"))
}

impl World {
    /// Puts store 1 into the first of these zones, store 2 into the second, and so on.
    pub(super) fn zones(&mut self, zones: &[String]) -> Outcome {
        for (id, zone) in (1..).zip(zones) {
            let labels = [parse_label(&format!("zone-{zone}"))];
            let decision = self.cluster.set_labels(StoreId::new(id), &labels);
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

/// Sets the rules, lets time pass, and compares the regions with them without the help of a fit.
fn assert_obeyed(world: &mut World, texts: &[String]) {
    let edits = texts.iter().enumerate().map(|(id, text)| parse_edit(&format!("g/{id}"), text));
    let decision = world.cluster.edit_rules([Edit::Clear].into_iter().chain(edits).collect());
    world.take(decision).expect("these rules are allowed");
    world.run_for(10);
    assert_eq!(world.run_for(3), "", "the cluster comes to rest");
    let rules = world.cluster.rules.book().rules();
    let slots: Vec<&Rule> = rules.flat_map(|it| vec![it; it.count as usize]).collect();
    let admits =
        |rule: &Rule, id| rule.admits(world.cluster.store(StoreId::new(id)).expect("known"));
    if !can_be_assigned(&slots, &[1, 2, 3, 4, 5, 6, 7], &admits) {
        return;
    }
    for record in world.cluster.regions.scan(KeyBounds::ALL, usize::MAX) {
        let serves = |rule: &Rule, id| {
            let votes = record.voters().any(|peer| peer.store_id == id);
            let leads = record.is_led_from(StoreId::new(id));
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
        assert!(is_obeyed, "{:#?}", world.cluster.explain(record.id(), world.now()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn rules_that_can_be_obeyed_are_and_the_cluster_comes_to_rest(
        books in prop::collection::vec(
            (
                any_rule(&["leader", "voter"]),
                prop::collection::vec(any_rule(&["voter", "follower", "learner"]), 0..=2),
            ),
            2,
        ),
    ) {
        let mut world = World::new();
        world.begin(7, 5, "1 4 6", 1, [true, false]).expect("a cluster");
        world.zones(&ZONES.map(String::from)).expect("labels");
        let fast = [("store-limit".to_string(), json!(100_000))].into_iter().collect();
        let decision = world.cluster.change_settings(&fast);
        world.take(decision).expect("a limit");
        for (first, others) in books {
            assert_obeyed(&mut world, &[vec![first], others].concat());
        }
    }
}
