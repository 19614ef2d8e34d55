//! The pure rules of a group. `tests/sim/src/members/` runs them together, under faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{Clock, ManualClock};
use skerry_proto::memberpb::HelloMessage;
use skerry_proto::metapb::{self, Peer, PeerRole, Region};
use skerry_proto::nodepb::NodeReport;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::types::{ClusterId, PeerId, StoreId};
use skerry_raftstore::engine::Durability;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::message::effects::RegionReport;

use super::clock::MajorityClock;
use super::discovery::{DiscoveryDecision, KnownSchedulers};
use crate::cluster::Cluster;
use crate::config::SchedulerConfig;
use crate::persist::{Change, Storage};
use crate::state::member_list::MemberList;
use crate::state::moment::Moment;

fn hello(address: &str, process: u64) -> HelloMessage {
    HelloMessage {
        address: address.to_string(),
        name: "scheduler-1".to_string(),
        process,
        ..HelloMessage::default()
    }
}

/// One letter per member, from 1 on: `V` is a voter and `L` a learner, in lowercase if it lags. Member 1 leads.
fn group(letters: &str) -> (MemberList, RegionReport) {
    let mut member_list = MemberList::default();
    let mut peers = Vec::new();
    let mut pending = Vec::new();
    for (letter, number) in letters.chars().zip(1..) {
        let id = member_list.admit(&hello(&format!("host{number}"), number));
        let role = if "Ll".contains(letter) { PeerRole::Learner } else { PeerRole::Voter };
        peers.push(Peer { id, store_id: id, role: role.into() });
        pending.extend(letter.is_lowercase().then_some(PeerId::new(id)));
    }
    let leader = peers[0];
    let region = Region { peers, ..Region::default() };
    let (down, size, written, read, interval) = Default::default();
    (
        member_list,
        RegionReport { region, leader, term: 6, pending, down, size, written, read, interval },
    )
}

fn shown(step: Option<Command>) -> String {
    match step {
        Some(Command::ChangePeerV2(request)) => request
            .changes
            .iter()
            .map(|change| format!("{:?} {};", change.change_type(), change.peer.unwrap().id))
            .collect(),
        Some(Command::TransferLeader(request)) => {
            request.peers.iter().map(|peer| format!("to {};", peer.id)).collect()
        }
        _ => String::new(),
    }
}

#[test]
fn a_group_grows_to_an_odd_number_of_at_most_five_voters() {
    let cases = [
        ("VL", ""),
        ("VLl", ""),
        ("VLLL", "AddNode 2;AddNode 3;"),
        ("VVlL", "AddNode 4;"),
        ("VVVL", ""),
        ("VVVLL", "AddNode 4;AddNode 5;"),
        ("VVVVVLL", ""),
    ];

    for (letters, expected) in cases {
        let (member_list, report) = group(letters);
        assert_eq!(shown(member_list.next_step(&report)), expected, "{letters}");
    }
}

#[test]
fn a_wiped_member_keeps_its_name_but_not_its_id() {
    let (mut member_list, report) = group("VVv");
    assert_eq!([(); 2].map(|()| member_list.admit(&hello("host3", 99))), [4, 4]);
    assert_eq!(member_list.find_id("scheduler-3").unwrap(), 4);
    assert_eq!(shown(member_list.next_step(&report)), "RemoveNode 3;");
}

#[test]
fn a_removal_must_leave_a_healthy_majority_and_a_removed_leader_hands_over() {
    for (letters, id, is_allowed) in
        [("VVv", 2, false), ("VVv", 3, true), ("VL", 1, false), ("VL", 2, true)]
    {
        let (mut member_list, report) = group(letters);
        assert_eq!(member_list.remove(id, &report).is_ok(), is_allowed, "{id} of {letters}");
    }
    let (mut member_list, report) = group("VVV");
    member_list.member_mut(3).unwrap().priority = 1;
    member_list.remove(1, &report).unwrap();
    assert_eq!(shown(member_list.next_step(&report)), "to 3;");
}

#[test]
fn only_the_lowest_address_bootstraps_and_only_once_all_have_responded() {
    let founds = |own: &str, known_to_c: &[&str]| {
        let known = known_to_c.iter().map(ToString::to_string).collect();
        let response = HelloMessage { known, ..hello("c", 1) };
        let responses =
            BTreeMap::from(["alias", "c"].map(|dialled| (dialled.to_string(), response.clone())));
        KnownSchedulers::default().decide(&hello(own, 2), &responses)
            == DiscoveryDecision::Bootstrap
    };
    assert_eq!([founds("b", &["b"]), founds("d", &[]), founds("b", &["e"])], [true, false, false]);
}

#[test]
fn a_mistyped_address_is_forgotten_once_corrected_and_a_shared_address_does_not_bootstrap() {
    let mut known = KnownSchedulers::new(["b".to_string()]);
    known.learn(&HelloMessage { known: vec!["typo".to_string()], ..hello("b", 1) });
    assert_eq!(known.direct_addresses(), ["b"]);
    let corrected = BTreeMap::from([("b".to_string(), hello("b", 2))]);
    assert_eq!(known.decide(&hello("a", 3), &corrected), DiscoveryDecision::Bootstrap);
    assert_ne!(known.decide(&hello("b", 3), &corrected), DiscoveryDecision::Bootstrap);
}

#[test]
fn a_member_whose_clock_is_ahead_of_most_others_does_not_bootstrap() {
    let at = |address: &str, wall_ms| HelloMessage { wall_ms, ..hello(address, 1) };
    let responses = BTreeMap::from([("b".into(), at("b", 0)), ("c".into(), at("c", 60_000))]);
    assert_eq!(
        KnownSchedulers::default().decide(&at("a", 61_000), &responses),
        DiscoveryDecision::Bootstrap
    );
    assert_ne!(
        KnownSchedulers::default().decide(&at("a", 63_000), &responses),
        DiscoveryDecision::Bootstrap
    );
}

fn hello_with_clock(address: &str, wall_ms: u64) -> HelloMessage {
    let node = NodeReport { process: 2, wall_ms, steady_ms: wall_ms, ..NodeReport::default() };
    HelloMessage { wall_ms, node: Some(node), ..hello(address, 2) }
}

#[test]
fn one_wrong_clock_is_outvoted() {
    const RIGHT: u64 = 1_000_000;
    const AHEAD: u64 = 9_000_000;

    // The own clock, those that report, and the cluster's time: at once, and when the voting is over.
    for (own, others, expected) in [
        (RIGHT, &[][..], [None, None]),
        (RIGHT, &[("b:1", RIGHT)], [Some(RIGHT); 2]),
        (AHEAD, &[("a:2", AHEAD)], [None, None]),
        (AHEAD, &[("a:2", AHEAD), ("b:1", RIGHT)], [None, Some(RIGHT)]),
        (AHEAD, &[("a:2", AHEAD), ("b:1", RIGHT), ("c:1", RIGHT)], [Some(RIGHT); 2]),
        (0, &[("b:1", RIGHT)], [None, Some(RIGHT)]),
        (RIGHT, &[("b:1", 0), ("b:2", 0)], [None, Some(RIGHT)]),
        // Reports that have waited in a queue, while this scheduler was paused.
        (RIGHT, &[("b:1", RIGHT), ("c:1", RIGHT), ("b:1", 0), ("c:1", 0)], [Some(RIGHT); 2]),
    ] {
        let machine = ManualClock::at(own);
        let clock = MajorityClock::new(Arc::new(machine.clone()), "a:1", 1);

        for &(address, wall_ms) in others {
            clock.on_hello(&hello_with_clock(address, wall_ms));
        }

        let found = [0, 5_000].map(|passed| {
            machine.advance_ms(passed);
            clock.settle(&["a:1", "a:2", "b:1", "c:1"], RIGHT);
            clock.is_settled().then(|| clock.wall_ms() - passed)
        });
        assert_eq!(found, expected, "{own} {others:?}");
    }
}

#[test]
fn a_tie_is_disputed_until_a_third_clock_breaks_it() {
    let machine = ManualClock::at(9_000_000);
    let clock = MajorityClock::new(Arc::new(machine.clone()), "a:1", 1);

    let found = [("b:1", 1_000_000), ("c:1", 9_000_000)].map(|(address, wall_ms)| {
        clock.on_hello(&hello_with_clock(address, wall_ms));
        clock.settle(&["b:1"], 0);
        (
            clock.wall_ms(),
            clock.conflict().is_some(),
            clock.has_jumped_within(Duration::from_secs(1)),
        )
    });
    assert_eq!(found, [(1_000_000, true, false), (9_000_000, false, true)]);

    machine.advance_ms(1_000);
    assert!(!clock.has_jumped_within(Duration::from_secs(1)));
}

#[test]
fn the_silence_of_a_store_adds_up_over_failovers() {
    let clock = ManualClock::at(1_000_000);
    let storage = Storage::new(Arc::new(MemoryEngine::new()));
    let save = |changes: &[Change]| storage.write(changes, Durability::Synced).unwrap();
    let take_over = || {
        Cluster::restore(
            ClusterId::new(7),
            &SchedulerConfig::default(),
            storage.load().unwrap(),
            Moment::now(&clock),
        )
    };
    let silence =
        || take_over().placement.store(StoreId::new(1)).unwrap().heartbeat_age(Moment::now(&clock));
    let settings = metapb::Cluster { id: 7, max_peer_count: 3 };
    let store = metapb::Store { id: 1, ..Default::default() };
    save(&[Change::Cluster(settings), Change::Store(store), Change::MemberList(group("VVV").0)]);

    let mut cluster = take_over();
    for _ in 0..30 {
        clock.advance_ms(1_000);
        save(&cluster.tick(Moment::now(&clock)).unwrap().changes);
    }
    assert_eq!(silence(), Duration::from_secs(30));

    let mut cluster = take_over();
    cluster
        .store_heartbeat(StoreStats { store_id: 1, ..Default::default() }, Moment::now(&clock))
        .unwrap();
    save(&cluster.tick(Moment::now(&clock)).unwrap().changes);
    assert_eq!(silence(), Duration::ZERO);
}

#[test]
fn only_a_name_from_the_host_moves_with_the_address_and_names_stay_distinct() {
    let mut member_list = MemberList::default();
    for (name, address) in [("db1", "db1:1"), ("db2", "db2:1"), ("own", "db3:1")] {
        member_list.admit(&HelloMessage {
            name: name.into(),
            address: address.into(),
            ..HelloMessage::default()
        });
    }

    for (id, address) in [(1, "db4:1"), (2, "db4:2"), (3, "db5:1")] {
        member_list.set_address(id, address.into());
    }

    assert_eq!(
        member_list.members.values().map(|member| &member.name).collect::<Vec<_>>(),
        ["db4", "db2", "own"]
    );
}
