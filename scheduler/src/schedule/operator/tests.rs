//! Tests of operators: mainly of the steps built for arbitrary goals.

use proptest::prelude::*;
use skerry_proto::metapb::{PeerRole, Region};

use super::build::{TargetPlacement, build_steps};
use super::*;

/// A region with replicas on some of six stores, led by one of its voters.
fn records() -> impl Strategy<Value = RegionRecord> {
    let role = prop::sample::select(vec![PeerRole::Voter, PeerRole::Voter, PeerRole::Learner]);
    prop::collection::vec((1..=6_u64, role), 1..=5).prop_map(|drawn| {
        let mut record = RegionRecord::without_leader(Region { id: 2, ..Region::default() });
        for (id, (store_id, role)) in (10..).zip(drawn) {
            let peer = Peer { id, store_id, role: role.into() };
            if record.region.peer_on_store(peer.store()).is_none() {
                record.region.peers.push(peer);
            }
        }
        record.region.peers[0].set_role(PeerRole::Voter);
        record.leader = Some(record.region.peers[0]);
        record
    })
}

/// Voters on some of the stores; every current voter may lead.
fn goals() -> impl Strategy<Value = TargetPlacement> {
    prop::collection::btree_set(1..=6_u64, 1..=5).prop_map(|stores| TargetPlacement {
        voters: stores.into_iter().map(StoreId::new).collect(),
        transferees: (1..=6).map(StoreId::new).collect(),
        ..TargetPlacement::default()
    })
}

fn voters(peers: &[Peer]) -> usize {
    let roles = peers.iter().map(Peer::role);
    roles.filter(|role| matches!(role, PeerRole::Voter | PeerRole::IncomingVoter)).count()
}

/// The report of a split changes a record without advancing its operator.
#[test]
fn a_learner_is_ordered_only_at_the_conf_ver_at_which_its_step_began() {
    let peers = vec![Peer { id: 3, store_id: 1, ..Peer::default() }];
    let mut record = RegionRecord::without_leader(Region { id: 2, peers, ..Region::default() });
    let step = Step::AddLearner(Peer { id: 4, store_id: 2, role: PeerRole::Learner.into() });
    let kind = OperatorKind::Admin;
    let priority = Priority::Admin;
    let task = OperatorTask::Step(step.clone());
    let plan = Plan { region: record.id(), name: "add", kind, priority, task };
    let operator = Operator::new(plan, vec![step.clone()], &record, Moment::default());
    assert_eq!(operator.command(&record), Some(step.command()));
    record.region.region_epoch.get_or_insert_default().conf_ver += 2;
    assert_eq!(operator.command(&record), None);
}

proptest! {
    #[test]
    fn every_goal_is_reached_without_dropping_below_the_minimum_of_voters(
        record in records(),
        goal in goals(),
    ) {
        let steps = build_steps(&record, &goal, 100..).expect("there is always a transferee");
        let voters_min = voters(&record.region.peers).min(goal.voters.len());
        let mut peers = sorted_peers(&record.region.peers);
        let mut leader = record.leader.expect("the region has a leader");
        let mut is_joint = false;

        for step in &steps {
            if let Some(leaving) = step.outgoing_voter() {
                prop_assert_ne!(leaving.id, leader.id, "{:?}", steps);
            }
            if let Step::TransferLeader(transferee) = step {
                let transferee = peers.iter().find(|peer| peer.id == transferee.id).expect("a peer");
                prop_assert_eq!(transferee.role(), PeerRole::Voter);
                leader = *transferee;
            }

            // A joint configuration is left before anything else.
            prop_assert!(!is_joint || *step == Step::LeaveJoint);
            is_joint = matches!(step, Step::EnterJoint { .. });

            let after = step.apply_to(&peers);
            prop_assert!(voters(&after) >= voters_min, "{:?}", steps);
            peers = after;
        }

        let mut reached: Vec<StoreId> = peers.iter().map(Peer::store).collect();
        reached.sort_unstable();
        prop_assert_eq!(reached, goal.voters);
        prop_assert!(peers.iter().all(|peer| peer.role() == PeerRole::Voter));
    }

    #[test]
    fn heartbeats_after_each_step_lead_an_operator_to_its_end(
        record in records(),
        goal in goals(),
    ) {
        let steps = build_steps(&record, &goal, 100..).expect("there is always a transferee");
        prop_assume!(!steps.is_empty());
        let plan = Plan {
            region: record.id(),
            name: "test",
            kind: OperatorKind::Region,
            priority: Priority::Balance,
            task: OperatorTask::Placement(goal),
        };
        let now = Moment::default();
        let mut operators = OperatorController::default();
        operators.start(plan, 100.., &record, now).expect("there are steps");

        let mut record = record;
        for (index, step) in steps.iter().enumerate() {
            let running = operators.get(record.id()).expect("the operator is running");
            prop_assert_eq!((running.steps_done, running.current_step()), (index, Some(step)));

            // Nothing has changed, so the same step is sent again.
            operators.on_heartbeat(&record, now);
            prop_assert_eq!(operators.get(record.id()).expect("the operator is running").steps_done, index);

            record.region.peers = step.apply_to(&record.region.peers);
            if let Step::TransferLeader(transferee) = step {
                record.leader = Some(*transferee);
            }
            operators.on_heartbeat(&record, now);
        }

        let ended = operators.history().next().expect("the operator has finished");
        prop_assert_eq!(&ended.status, &EndStatus::Done);

        // Nothing is counted any more.
        for store in (1..=6).map(StoreId::new) {
            prop_assert_eq!(operators.influence_on(store), StoreInfluence::default());
        }
        prop_assert_eq!(operators.count(OperatorKind::Region), 0);
    }
}
