//! Messages from and to unknown replicas: which of them create a replica, and what the store replies.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType};

use super::*;

/// A message to a replica of `region_id` that does not exist.
fn message(region_id: u64, to: metapb::Peer, kind: MessageType, term: u64) -> RaftMessage {
    let from = peer(99, 3);
    let mut message = Message { from: from.id, to: to.id, term, ..Message::default() };
    message.set_msg_type(kind);
    let message = message.write_to_bytes().expect("no required fields").into();
    let from_peer = Some(from);
    let to_peer = Some(to);
    RaftMessage { region_id, from_peer, to_peer, message, ..RaftMessage::default() }
}

/// Delivers a message and returns whether the replica exists afterwards.
fn begins(store: &mut Store, incoming: RaftMessage) -> bool {
    let region_id = incoming.region_id;
    store.receive(incoming);
    turn_all(store).expect("nothing fails");
    store.peer_statuses().iter().any(|replica| replica.region.id == region_id)
}

/// An empty replica would answer other messages wrongly.
#[test]
fn only_a_vote_request_or_the_first_heartbeat_of_a_leader_creates_a_replica() {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote, MsgSnapshot};
    let mut cluster = Cluster::new(1, 0);
    let store = &mut cluster.machine(1).store;
    let mut region_id = 100;

    let mut is_begun = |kind, term, change: fn(&mut RaftMessage)| {
        region_id += 1;
        let mut incoming = message(region_id, peer(98, 1), kind, term);
        change(&mut incoming);
        begins(store, incoming)
    };
    let as_it_is = |_: &mut RaftMessage| {};

    for kind in [MsgRequestVote, MsgRequestPreVote, MsgHeartbeat] {
        assert!(is_begun(kind, 6, as_it_is), "{kind:?}");
    }
    assert!(!is_begun(MsgRequestVote, 5, as_it_is), "no region has such a candidate");
    for kind in [MsgAppend, MsgSnapshot] {
        assert!(!is_begun(kind, 6, as_it_is), "{kind:?}");
    }

    let others: [fn(&mut RaftMessage); 4] = [
        |later| {
            let mut message = Message::parse_from_bytes(&later.message).expect("made above");
            message.commit = 7;
            later.message = message.write_to_bytes().expect("no required fields").into();
        },
        |for_another_store| for_another_store.to_peer = Some(peer(98, 2)),
        |of_an_end| of_an_end.is_tombstone = true,
        |beside_raft| {
            let r#type = ExtraMessageType::MsgCheckStalePeer.into();
            beside_raft.extra_msg = Some(ExtraMessage { r#type, ..ExtraMessage::default() });
        },
    ];

    for (number, change) in others.into_iter().enumerate() {
        assert!(!is_begun(MsgHeartbeat, 6, change), "number {number}");
    }
}

/// It would vote a second time.
#[test]
fn only_a_newer_replica_is_created_in_place_of_a_removed_one() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leaving = cluster.leader(1).0 % 3 + 1;
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + leaving, leaving))]);
    cluster.run(60);
    cluster.restart(leaving);
    let store = &mut cluster.machine(leaving).store;
    let vote = |id| message(1, peer(id, leaving), MessageType::MsgRequestVote, 99);
    let begun = [9, 10 + leaving, 20 + leaving].map(|id| begins(store, vote(id)));
    assert_eq!(begun, [false, false, true]);
}

/// It may have existed before the restart without persisting anything, and promised its leader not to vote.
#[test]
fn a_replica_created_right_after_its_store_starts_does_not_vote_for_a_while() {
    let mut cluster = Cluster::new(1, 0);
    cluster.clock.advance_ms(60_000);
    cluster.restart(1);

    let vote_in = |cluster: &mut Cluster, region_id: u64| {
        let store = &mut cluster.machine(1).store;
        let asked = message(region_id, peer(98, 1), MessageType::MsgRequestVote, 6);
        assert!(begins(store, asked));
        let replicas = store.peer_statuses();
        replicas.iter().find(|replica| replica.region.id == region_id).expect("it began").vote
    };

    assert_eq!(vote_in(&mut cluster, 101), 0);
    cluster.run(config().election_ticks);
    assert_eq!(vote_in(&mut cluster, 102), 99);
}

#[test]
fn a_response_to_a_non_member_does_not_reveal_the_conf_ver() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let non_member = peer(19, leader % 3 + 1);

    let mut vote = Message { from: 19, to: status.peer.id, ..Default::default() };
    vote.set_msg_type(MessageType::MsgRequestPreVote);
    (vote.term, vote.index, vote.log_term) = (status.term + 1, 0, 0);
    let message = RaftMessage {
        region_id: 1,
        from_peer: Some(non_member),
        to_peer: Some(status.peer),
        message: vote.write_to_bytes().expect("it has no required fields").into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 9, version: 1 }),
        ..RaftMessage::default()
    };

    // Long enough for the leader to forget its followers. It must still reply.
    let machine = cluster.machine(leader);
    machine.is_cut_off = true;
    cluster.run(40);

    let machine = cluster.machine(leader);
    machine.store.receive(message);
    for actor in 0..machine.store.actor_count() {
        machine.store.run_actor(actor).expect("it works");
    }

    let sent = machine.store.take_sent();
    let response =
        sent.iter().find(|message| message.to_peer == Some(non_member)).expect("a response");
    assert_eq!(response.region_epoch.map(|epoch| epoch.conf_ver), Some(0));
}
