//! Invalid and badly timed messages.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;
use crate::CorruptionKind;

/// A heartbeat from the leader of region 1 to the replica on `store`.
pub(super) fn heartbeat_to(cluster: &Cluster, store: u64) -> (RaftMessage, Message) {
    let (_, leader) = cluster.leader(1);
    let follower = peer(10 + store, store);
    let heartbeat = Message {
        msg_type: MessageType::MsgHeartbeat,
        from: leader.peer.id,
        to: follower.id,
        term: leader.term,
        commit: leader.commit,
        ..Message::default()
    };
    let envelope = RaftMessage {
        region_id: 1,
        from_peer: Some(leader.peer),
        to_peer: Some(follower),
        region_epoch: leader.region.region_epoch,
        message: heartbeat.write_to_bytes().expect("no required fields").into(),
        ..RaftMessage::default()
    };
    (envelope, heartbeat)
}

#[test]
fn a_store_that_has_lost_acknowledged_entries_stops_and_reports_them() {
    for has_restarted in [false, true] {
        let mut cluster = Cluster::with_leader(3, 3);
        let leader = cluster.leader(1).0;
        let follower = if leader == 1 { 2 } else { 1 };
        let (envelope, mut beat) = heartbeat_to(&cluster, follower);
        if has_restarted {
            cluster.reopen(follower, config());
        }

        beat.commit = 1_000;
        let message = beat.write_to_bytes().expect("no required fields").into();
        let store = &mut cluster.machine(follower).store;
        store.receive(RaftMessage { message, ..envelope });

        let error = turn_all(store).expect_err("it has lost what it had acknowledged");
        assert_eq!(error.corruption_kind(), Some(&CorruptionKind::LostEntries { region_id: 1 }));
    }
}

#[test]
fn a_store_ends_if_a_new_leader_contradicts_a_committed_entry() {
    // How far the sender's term and that of its entry are from the present one.
    for (sender, entry, is_fatal) in [(1, 1, true), (1, -1, true), (1, 0, false), (-1, -1, false)] {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.run(5);
        let follower = if cluster.leader(1).0 == 1 { 2 } else { 1 };
        let (envelope, mut append) = heartbeat_to(&cluster, follower);
        let store = &mut cluster.machine(follower).store;
        let own = store.peer_statuses().remove(0);

        append.set_msg_type(MessageType::MsgAppend);
        [append.term, append.log_term] =
            [sender, entry].map(|offset| own.term.wrapping_add_signed(offset));
        append.index = own.commit;
        let message = append.write_to_bytes().expect("no required fields").into();
        store.receive(RaftMessage { message, ..envelope });

        let diverged = CorruptionKind::Diverged { region_id: 1 };
        let has_ended =
            turn_all(store).is_err_and(|error| error.corruption_kind() == Some(&diverged));
        assert_eq!(has_ended, is_fatal, "{sender} {entry}");
    }
}

#[test]
fn the_commit_index_of_a_heartbeat_from_an_old_term_is_ignored() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let follower = if leader == 1 { 2 } else { 1 };
    let (envelope, mut beat) = heartbeat_to(&cluster, follower);
    (beat.commit, beat.term) = (1_000, beat.term - 1);
    let message = beat.write_to_bytes().expect("no required fields").into();
    let store = &mut cluster.machine(follower).store;
    store.receive(RaftMessage { message, ..envelope });
    turn_all(store).expect("it goes on");
    cluster.settle();
    done(cluster.put(1, "a", "1"));
}

/// Runs only a store's raft workers.
fn turn_workers(store: &mut Store) {
    for worker in 0..store.workers.len() {
        while store.has_work(worker) {
            store.run_actor(worker).expect("nothing fails");
        }
    }
}

#[test]
fn timeout_now_waits_until_the_log_of_the_follower_is_durable() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let follower = if leader == 1 { 2 } else { 1 };
    let (envelope, mut invitation) = heartbeat_to(&cluster, follower);
    invitation.set_msg_type(MessageType::MsgTimeoutNow);
    let message = invitation.write_to_bytes().expect("no required fields").into();

    // The follower is still persisting an entry when leadership is transferred to it.
    let (reply, _answers) = cluster.reply();
    let mut batch = WriteBatch::new();
    batch.put(RAW, data_key(b"a"), "1");
    cluster.send(leader, cluster.context(1), CommandKind::Write { batch, reply });
    turn_workers(&mut cluster.machine(leader).store);
    let sent = cluster.machine(leader).store.take_sent();
    let to_follower =
        |message: &RaftMessage| message.to_peer.is_some_and(|to| to.store_id == follower);

    let store = &mut cluster.machine(follower).store;
    for entry in sent.into_iter().filter(to_follower) {
        store.receive(entry);
    }
    turn_workers(store);

    store.receive(RaftMessage { message, ..envelope });
    turn_workers(store);
    let now = &store.peer_statuses()[0];
    assert_eq!((now.is_leader, now.term), (false, status.term), "its log is not durable");

    cluster.settle();
    let (leads, now) = cluster.leader(1);
    assert_eq!((leads, now.term), (follower, status.term + 1), "one request is enough");
    assert_eq!(cluster.value_on(follower, "a"), Some("1".to_string()));
}

/// Regression: it forgot its leader, and so its promise not to vote while that leader may still serve lease reads.
#[test]
fn a_refusal_that_comes_late_does_not_make_a_follower_forget_its_leader() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let follower = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;

    let (envelope, mut refusal) = heartbeat_to(&cluster, follower);
    refusal.set_msg_type(MessageType::MsgRequestPreVoteResponse);
    (refusal.from, refusal.term, refusal.reject) = (10 + other, status.term + 1, true);
    let message = refusal.write_to_bytes().expect("no required fields").into();

    let store = &mut cluster.machine(follower).store;
    store.receive(RaftMessage { message, from_peer: Some(peer(10 + other, other)), ..envelope });
    turn_workers(store);

    let now = &store.peer_statuses()[0];
    assert_eq!((now.term, now.leader), (status.term, status.peer.id));
}
