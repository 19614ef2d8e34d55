//! Which reads a leader may still serve when others may have changed the region.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// A split's child may accept writes elsewhere while this leader still considers the range its own.
#[test]
fn a_leader_that_lags_behind_a_split_serves_no_key_of_the_new_region() {
    let mut cluster = Cluster::with_slow_steps();
    done(cluster.put(1, "a", "old"));
    let parent = cluster.leader(1).0;
    let context = cluster.context(1);
    assert_eq!(cluster.read_by_lease(parent, &context, "a").as_deref(), Some("old"));

    cluster.stop_applying(parent, 1);
    let _split = cluster.begin_admin(1, split_command("m", 2));

    let leads = |cluster: &Cluster| {
        let statuses = cluster.machines.values().flat_map(|machine| machine.store.peer_statuses());
        statuses.into_iter().any(|status| status.region.id == 2 && status.is_leader)
    };
    while !leads(&cluster) {
        // Some of these reads use the remaining lease; the others confirm leadership first.
        drop(cluster.begin_get(parent, Consistency::Leader));
        cluster.run(1);
    }
    done(cluster.put(2, "a", "new"));

    let mut reads = Vec::new();
    for _ in 0..5 {
        reads.push(cluster.begin_get(parent, Consistency::Leader));
        cluster.run(1);
        assert_eq!(cluster.read_by_lease(parent, &context, "a"), None);
    }
    assert_eq!(cluster.leader(1).0, parent, "it leads what is left");

    cluster.hanging = None;
    cluster.run(5);

    for read in reads {
        let outcome = read.try_recv();
        assert!(matches!(outcome, Ok(Outcome::Refused(_))), "{outcome:?}");
    }
}

#[test]
fn a_leader_that_learns_of_a_later_term_serves_no_lease_read() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let (leader, status) = cluster.leader(1);
    let context = cluster.context(1);
    assert_eq!(cluster.read_by_lease(leader, &context, "a").as_deref(), Some("1"));

    let follower = peer(10 + leader % 3 + 1, leader % 3 + 1);
    let mut response = Message { from: follower.id, to: status.peer.id, ..Default::default() };
    response.set_msg_type(MessageType::MsgAppendResponse);
    response.term = status.term + 1;
    let store = &mut cluster.machine(leader).store;
    store.receive(RaftMessage {
        region_id: 1,
        from_peer: Some(follower),
        to_peer: Some(status.peer),
        message: response.write_to_bytes().expect("no required fields").into(),
        region_epoch: status.region.region_epoch,
        ..RaftMessage::default()
    });
    turn_all(store).expect("it works");

    let now = store.peer_statuses().remove(0);
    assert_eq!((now.is_leader, now.lease), (false, None));
    assert_eq!(cluster.read_by_lease(leader, &context, "a"), None);
}

/// The transfer target may win at any moment, without this leader knowing.
#[test]
fn a_leader_that_transfers_leadership_serves_no_lease_read() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let leader = cluster.leader(1).0;
    let context = cluster.context(1);
    assert_eq!(cluster.read_by_lease(leader, &context, "a").as_deref(), Some("1"));
    let transferee = leader % 3 + 1;
    cluster.muted_to = Some((1, transferee));
    let peer = Some(peer(10 + transferee, transferee));
    let request = TransferLeaderRequest { peer, ..TransferLeaderRequest::default() };
    done(cluster.admin(1, admin_request::Command::TransferLeader(request)));
    assert_eq!(cluster.leader(1).0, leader);
    assert_eq!(cluster.read_by_lease(leader, &context, "a"), None);
}

/// With hibernation disabled, a leader always has its lease.
#[test]
fn without_hibernation_no_replica_falls_asleep() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { hibernate_after_ticks: 0, ..config() });
    cluster.run(100);
    let mut replicas = cluster.machines.values().flat_map(|machine| machine.store.peer_statuses());
    assert!(replicas.all(|replica| !replica.is_hibernating));
}
