//! A replica whose log ends in uncommitted entries that a new leader overwrites.

use super::*;
use crate::engine::log::LogEngine;
use crate::message::{ApplyResult, PeerSerial, Persisted};

/// Asserts that every commit index handed to an apply worker is already in the log. Apply may outrun the log writer,
/// and recovery expects the log to reach the recorded index.
pub(super) fn assert_promises_are_kept(machine: &Machine) {
    let assert_task = |message: &ApplyMessage| {
        let ApplyMessage::Apply(task) = message else { return };
        let entry = machine.log.entry(task.region_id.get(), task.commit_index).expect("in memory");
        let term = entry.map(|entry| entry.term);
        let promised = (task.commit_index, Some(task.commit_term));
        assert_eq!((task.commit_index, term), promised, "the log has another entry still");
    };
    let appliers = &machine.store.handle.router.appliers;
    for queue in appliers.iter() {
        queue.inspect(|waiting| {
            for task in waiting {
                assert_task(task);
            }
        });
    }
}

#[test]
fn the_persisted_commit_index_never_exceeds_the_log() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let old = cluster.leader(1).0;

    // The first of two entries reaches all replicas, but the acks are lost. The second never leaves the leader.
    let _unknown = cluster.begin_put(1, "b", "2");
    let machine = cluster.machine(old);
    turn_all(&mut machine.store).expect("nothing fails");
    machine.is_cut_off = true;
    for message in machine.store.take_sent() {
        cluster.deliver(message);
    }

    let _lost = cluster.begin_put(1, "c", "3");
    cluster.run(60);
    assert_ne!(cluster.leader(1).0, old, "it does not lead any more");

    cluster.machine(old).is_cut_off = false;
    cluster.run(60);

    done(cluster.put(1, "d", "4"));
    cluster.restart(old);
    cluster.run(10);
}

/// Regression: a vote that overtook entries waiting for credit was stored with their commit index. After a crash, the
/// replica applied the entry that they would have overwritten, and its data differed from the others' for good.
#[test]
fn a_vote_that_overtakes_entries_does_not_commit_those_that_they_overwrite() {
    let mut cluster = Cluster::with_little_credit();
    let old = cluster.leader(1).0;
    let others = [old % 3 + 1, (old + 1) % 3 + 1];
    cluster.hang(old, |actor| matches!(actor, Actor::Applier(_)));

    // The leader stores two entries, and only the first leaves it.
    let _large = cluster.begin_put(1, "large", &"v".repeat(20_000));
    turn_all(&mut cluster.machine(old).store).expect("nothing fails");
    let appends = cluster.machine(old).store.take_sent();
    let _lost = cluster.begin_put(1, "lost", "v");
    turn_all(&mut cluster.machine(old).store).expect("nothing fails");
    drop(cluster.machine(old).store.take_sent());

    // The first is committed, and uses up the credit for the stalled apply worker.
    for message in appends {
        cluster.deliver(message);
    }
    for store in others {
        turn_all(&mut cluster.machine(store).store).expect("nothing fails");
        let acks = cluster.machine(store).store.take_sent();
        for message in acks {
            cluster.deliver(message);
        }
    }
    cluster.machine(old).is_cut_off = true;
    cluster.run(60);

    // A new leader commits another entry in place of the second. The old one hears of it, but cannot write it.
    cluster.machine(old).is_cut_off = false;
    cluster.run(10);

    let (new, leader) = cluster.leader(1);
    assert_eq!(cluster.machine(old).store.peer_statuses()[0].commit, leader.commit);
    let stored = cluster.machine(old).log.entry(1, leader.commit).expect("in memory");
    assert!(stored.expect("it has the lost entry").term < leader.term);

    // Then it votes in the next election, and loses power.
    cluster.hand_over(1, others[0] + others[1] - new);
    cluster.run(2);
    assert!(cluster.machine(old).store.peer_statuses()[0].term > leader.term);

    cluster.restart(old);
    cluster.hanging = None;
    cluster.run(20);

    assert!(cluster.value_on(old, "large").is_some());
    assert_eq!(cluster.value_on(old, "lost"), None);
}

/// The snapshot may include the proposal, so retrying it would be wrong.
#[test]
fn a_proposal_that_a_snapshot_has_overtaken_is_unknown() {
    let mut cluster = Cluster::with_leader(3, 3);
    let old = cluster.leader(1).0;

    let overtaken = cluster.begin_put(1, "a", "1");
    let machine = cluster.machine(old);
    turn_all(&mut machine.store).expect("nothing fails");
    machine.is_cut_off = true;
    for message in machine.store.take_sent() {
        cluster.deliver(message);
    }

    // Sooner than the proposal times out on the old leader.
    while cluster.leader(1).0 == old {
        cluster.run(1);
    }
    let new = cluster.leader(1).0;
    for key in ["b", "c", "d", "e", "f", "g"] {
        done(cluster.put(1, key, "v"));
    }
    assert_eq!(cluster.value_on(new, "a").as_deref(), Some("1"), "it is done");

    cluster.cut_log(1);
    let cut = cluster.leader(1).1.truncated;
    cluster.machine(old).is_cut_off = false;
    while cluster.machine(old).store.peer_statuses()[0].truncated < cut {
        cluster.run(1);
    }
    assert_eq!(cluster.value_on(old, "a").as_deref(), Some("1"), "a snapshot has brought it");

    done(cluster.put(1, "h", "v"));
    cluster.run(2);
    let outcome = overtaken.try_recv();
    assert!(matches!(outcome, Ok(Outcome::Unknown(_))), "{outcome:?}");
}

/// Late results for a destroyed replica must not affect its successor.
#[test]
fn results_for_a_former_replica_are_ignored_by_the_current_one() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    let (_, before) = cluster.leader(1);

    let responses = cluster.begin_put(1, "a", "1");
    let region_id = RegionId::new(1);
    let serial = PeerSerial(99);
    let store = &mut cluster.machine(1).store;
    let worker = store.store_context().worker_of(region_id);
    store.run_actor(worker).expect("its entry is on its way to the disk");

    let persisted = Persisted { region_id, serial, number: 1_000 };
    store.handle.router.workers[0].push([WorkerMessage::Persisted(vec![persisted])]);
    let applied = ApplyResult { region_id, serial, ..ApplyResult::default() };
    store.handle.router.workers[0].push([WorkerMessage::Applied(vec![applied])]);
    store.handle.router.workers[0].push([WorkerMessage::SnapshotInstalled { region_id, serial }]);
    store.run_actor(worker).expect("it works");

    let now = store.peer_statuses().remove(0);
    assert_eq!((now.commit, now.applied), (before.commit, before.applied));

    cluster.settle();
    done(responses.try_recv().expect("now it is durable"));
}
