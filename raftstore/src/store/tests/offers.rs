//! Snapshots that a store need not receive.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// A leader's offer of a snapshot at this index.
fn offer(from: metapb::Peer, to: metapb::Peer, term: u64, index: u64) -> RaftMessage {
    let mut message = Message { from: from.id, to: to.id, term, ..Default::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    let region = metapb::Region { id: 1, peers: vec![to], ..metapb::Region::default() };
    let data = skerry_proto::raft_serverpb::RaftSnapshotData {
        region: Some(region),
        ..Default::default()
    };
    message.mut_snapshot().data = prost::Message::encode_to_vec(&data).into();
    RaftMessage {
        region_id: 1,
        from_peer: Some(from),
        to_peer: Some(to),
        message: message.write_to_bytes().expect("no required fields").into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        ..RaftMessage::default()
    }
}

#[test]
fn an_unneeded_snapshot_is_recognized_before_its_data_arrives() {
    let mut cluster = Cluster::with_leader(3, 3);
    for number in 0..9 {
        let _ = cluster.put(1, &format!("k{number}"), "v");
    }
    cluster.run(5);
    let (leader, status) = cluster.leader(1);
    let follower = leader % 3 + 1;
    let machine = cluster.machine(follower);
    let replica = machine.store.peer_statuses().pop().expect("one replica");
    let term = replica.term;
    let applied = replica.applied;
    let judged = |machine: &Machine, to, term, index| {
        let offered = offer(status.peer, to, term, index);
        snapshot_precheck::precheck(machine.store.store_context(), &offered).expect("it reads")
    };
    let own = replica.peer;
    assert_eq!(judged(machine, own, term, applied + 9), SnapshotPrecheck::Needed);
    assert_eq!(judged(machine, own, term, applied), SnapshotPrecheck::AlreadyApplied);
    assert_eq!(judged(machine, own, term - 1, applied + 9), SnapshotPrecheck::StaleTerm);
    let newer = peer(99, follower);
    assert_eq!(
        judged(machine, newer, term, applied),
        SnapshotPrecheck::Needed,
        "another replica is meant"
    );

    // The replica reports its position to the leader at once, although no files arrived.
    machine.store.receive(offer(status.peer, own, term, applied));
    for actor in 0..machine.store.actor_count() {
        machine.store.run_actor(actor).expect("it works");
    }
    let sent = machine.store.take_sent();
    let responses =
        sent.iter().map(|sent| Message::parse_from_bytes(&sent.message).expect("raft's"));
    let mut acks =
        responses.filter(|message| message.get_msg_type() == MessageType::MsgAppendResponse);
    assert!(acks.any(|ack| ack.index >= applied && !ack.reject), "{sent:?}");
}
