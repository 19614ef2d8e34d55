//! Reads that need confirmation from the leader or from a quorum.

use std::collections::BTreeSet;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;

/// The leader maintains its read floor for a follower read only for a limited time.
#[test]
fn a_follower_that_can_serve_a_read_only_much_later_asks_again() {
    for (waits_ms, is_served) in [(4_000, true), (6_000, false)] {
        let mut cluster = Cluster::with_slow_steps();
        let follower = cluster.leader(1).0 % 3 + 1;
        cluster.stop_applying(follower, 1);
        done(cluster.put(1, "a", "1"));

        let read = cluster.begin_get(follower, Consistency::Replica);
        cluster.settle();
        assert!(read.try_recv().is_err(), "it has not applied what the leader has named");

        // The machine was suspended: time passed without ticks.
        cluster.clock.advance_ms(waits_ms);
        cluster.hanging = None;
        turn_all(&mut cluster.machine(follower).store).expect("it works");
        assert_eq!(read.try_recv().is_ok(), is_served, "after {waits_ms} ms");

        cluster.settle();
        assert!(is_served || matches!(read.try_recv(), Ok(Outcome::Done(_))));
    }
}

/// A late reply to an earlier round must not confirm a later one.
#[test]
fn read_index_contexts_are_unique_even_across_restarts() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let follower = cluster.leader(1).0 % 3 + 1;
    let mut contexts = BTreeSet::new();
    let mut rounds = 0;

    for _ in 0..2 {
        cluster.sent_messages.clear();
        for _ in 0..3 {
            assert!(cluster.get(follower, 1, "a", Consistency::Replica).is_some());
        }

        for sent in &cluster.sent_messages {
            let message = Message::parse_from_bytes(&sent.message).expect("raft has made it");
            if message.get_msg_type() == MessageType::MsgReadIndex {
                contexts.insert(message.entries[0].data.clone());
                rounds += 1;
            }
        }

        cluster.restart(follower);
        cluster.run(20);
    }

    assert!(rounds >= 6 && contexts.len() == rounds, "{} of {rounds}", contexts.len());
}

#[test]
fn a_lost_read_index_request_is_retried_and_an_unanswered_one_times_out() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let leader = cluster.leader(1).0;
    let follower = leader % 3 + 1;
    cluster.muted_to = Some((1, leader));
    let read = cluster.begin_get(follower, Consistency::Replica);
    cluster.settle();
    cluster.muted_to = None;
    cluster.run(config().election_ticks + 5);
    assert!(matches!(read.try_recv(), Ok(Outcome::Done(_))), "long before it gives up");

    cluster.cut_off_only(&[follower]);
    let read = cluster.begin_get(follower, Consistency::Replica);
    let timeout = usize::try_from(config().read_wait_ticks).expect("a small number");
    cluster.run(timeout - 5);
    assert!(read.try_recv().is_err(), "the leader may be back in a moment");
    cluster.run(10);
    let outcome = read.try_recv();
    assert!(matches!(outcome, Ok(Outcome::Refused(Refusal::Busy(_)))), "{outcome:?}");
}
