//! Replica behaviour while a local or remote disk is slow.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_base::config::ByteSize;

use super::*;

fn is_log_writer(actor: Actor) -> bool {
    matches!(actor, Actor::LogWriter)
}

/// Its followers have its entries, and hold no election while its heartbeats continue.
#[test]
fn a_leader_with_a_slow_log_keeps_sending_heartbeats() {
    let mut cluster = Cluster::with_slow_steps();
    let (leader, before) = cluster.leader(1);
    cluster.hang(leader, is_log_writer);
    let written = cluster.begin_put(1, "a", "1");
    cluster.run(60);
    let (now, status) = cluster.leader(1);
    assert_eq!((now, status.term), (leader, before.term));
    cluster.hanging = None;
    cluster.settle();
    done(written.try_recv().expect("it is applied"));
}

#[test]
fn a_follower_that_acknowledges_nothing_is_not_sent_more_and_more() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { inflight_messages_max: 4, ..config() });
    let leader = cluster.leader(1).0;
    let slow = peer(10 + leader % 3 + 1, leader % 3 + 1);
    done(cluster.put(1, "a", "1"));

    cluster.hang(slow.store_id, is_log_writer);
    cluster.sent_messages.clear();
    for number in 0..20 {
        drop(cluster.begin_put(1, &format!("k{number}"), "v"));
        cluster.settle();
    }

    let brings_entries = |sent: &&RaftMessage| {
        let message = Message::parse_from_bytes(&sent.message).expect("raft has made it");
        message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty()
    };
    let to_it = cluster.sent_messages.iter().filter(|sent| sent.to_peer == Some(slow));
    assert_eq!(to_it.filter(brings_entries).count(), 4);
}

#[test]
fn a_follower_whose_data_engine_is_slow_takes_no_more_than_it_has_space_for() {
    let mut cluster = Cluster::with_little_credit();
    let slow = cluster.leader(1).0 % 3 + 1;
    cluster.stop_applying(slow, 1);
    let before = cluster.leader(1).1.last_index;
    let written = cluster.overload();
    let all = cluster.leader(1).1.last_index;
    let taken = cluster.machines[&slow].store.peer_statuses()[0].last_index;
    assert!(taken > before && taken < all - 5, "{taken} of {before} to {all}");
    cluster.hanging = None;
    cluster.run(20);
    assert!(cluster.value_on(slow, "k19").is_some(), "it has caught up");
    assert!(written.iter().all(|response| matches!(response.try_recv(), Ok(Outcome::Done(_)))));
}

/// Readers wait for the whole batch, and it is held in memory twice.
#[test]
fn a_large_apply_backlog_is_written_in_several_batches() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    cluster.stop_applying(1, 1);

    // Each entry is too small to be ingested, which would end a batch too.
    let value = "v".repeat(1 << 20);
    let mut written = Vec::new();
    for number in 0..20 {
        written.push(cluster.begin_put(1, &format!("k{number}"), &value));
        cluster.settle();
    }

    let batches = |cluster: &Cluster| cluster.machines[&1].engine.unsynced_batches();
    let before = batches(&cluster);
    let (_, applier) = cluster.hanging.take().expect("set above");
    cluster.machine(1).store.run_actor(applier).expect("it works");
    assert_eq!(batches(&cluster) - before, 2);

    cluster.settle();
    assert!(written.iter().all(|response| matches!(response.try_recv(), Ok(Outcome::Done(_)))));
}

/// A follower that never acknowledges entries must not keep the others from catching up.
#[test]
fn a_follower_that_answers_nothing_does_not_starve_another_one() {
    let mut cluster = Cluster::with_leader(5, 5);
    let message_size_max = ByteSize::kib(16);
    cluster.reopen_all(&RaftConfig {
        workers: 1,
        apply_workers: 1,
        message_size_max,
        catch_up_size_max: ByteSize(6 * message_size_max.0),
        entry_cache_size: ByteSize(0),
        log_gc_size_max: ByteSize::mib(64),
        ..config()
    });
    let leader = cluster.leader(1).0;
    let [stalled, lagging] = [leader % 5 + 1, (leader + 1) % 5 + 1];

    cluster.cut_off_only(&[stalled, lagging]);
    for number in 0..40 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(4 << 10)));
    }

    cluster.hang(stalled, |actor| matches!(actor, Actor::LogWriter));
    cluster.cut_off_only(&[lagging]);
    cluster.run(20);

    cluster.cut_off_only(&[]);
    cluster.run(40);

    assert!(cluster.value_on(lagging, "k39").is_some(), "it has caught up");
    assert!(cluster.value_on(stalled, "k39").is_none());
}
