//! Snapshots for followers that need truncated entries: their contents, and what must wait for them.

use super::*;
use crate::store::tests::overload::heartbeat_response;

fn with_short_logs() -> RaftConfig {
    RaftConfig { log_gc_count_max: 10, ..config() }
}

/// Writes to region 1 until its log has been checked for truncation.
fn keep_busy(cluster: &mut Cluster) {
    for number in 0..=config().log_gc_ticks {
        done(cluster.put(1, &format!("busy{number}"), "v"));
    }
}

/// The follower may be gone briefly or forever.
#[test]
fn a_log_waits_for_a_follower_until_it_has_too_many_entries() {
    for (is_short, config) in [(true, with_short_logs()), (false, config())] {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&config);
        let (leader, before) = cluster.leader(1);
        cluster.cut_off_only(&[leader % 3 + 1]);
        // The second check finds at least one entry per tick of the check interval.
        for _ in 0..2 {
            keep_busy(&mut cluster);
        }
        let truncated = cluster.leader(1).1.truncated;
        assert_eq!(truncated > before.last_index, is_short, "{truncated}: {before:?}");
    }
}

/// Otherwise every snapshot would be obsolete on arrival, for as long as the region takes writes.
#[test]
fn the_entries_behind_a_snapshot_stay_until_its_follower_has_it() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&with_short_logs());
    let leader = cluster.leader(1).0;
    let away = leader % 3 + 1;
    cluster.cut_off_only(&[away]);
    cluster.put_twenty("k");
    cluster.cut_log(1);
    // The snapshot is requested, and is slow to build.
    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.cut_off_only(&[]);
    cluster.run(5);
    let before = cluster.leader(1).1;
    keep_busy(&mut cluster);
    assert_eq!(cluster.leader(1).1.truncated, before.truncated, "while it is built");

    // Then it is slow to arrive: the follower can send but not receive.
    cluster.muted_to = Some((1, away));
    cluster.hanging = None;
    cluster.settle();
    let to_it = |sent: &&RaftMessage| sent.to_peer == Some(peer(10 + away, away));
    let response = cluster.sent_messages.iter().filter(to_it).find_map(heartbeat_response);
    cluster.machine(leader).store.receive(response.expect("its leader beats"));
    cluster.settle();
    assert!(cluster.sent_messages.iter().any(crate::snapshot::is_snapshot), "it was sent");
    keep_busy(&mut cluster);
    let built = cluster.snapshots(leader).concat();
    let index = built.rsplit('_').next().and_then(|index| index.parse::<u64>().ok());
    assert!(cluster.leader(1).1.truncated <= index.expect("its name ends with it"), "{built}");
}

/// Entries up to the snapshot's index are truncated and never sent again.
#[test]
fn a_snapshot_has_all_that_was_handed_to_apply_before_it_was_ordered() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let away = leader % 3 + 1;
    cluster.cut_off_only(&[away]);
    cluster.put_twenty("k");
    cluster.cut_log(1);

    // The snapshot request and the last writes are handled in one batch.
    cluster.stop_applying(leader, 1);
    let last = cluster.begin_put(1, "last", "v");
    cluster.settle();

    cluster.cut_off_only(&[]);
    cluster.run(5);
    cluster.hanging = None;
    cluster.run(10);

    done(last.try_recv().expect("it is applied"));
    assert!(cluster.machines[&away].store.peer_statuses()[0].truncated > 5, "it got a snapshot");
    assert_eq!(cluster.value_on(away, "last").as_deref(), Some("v"));
}

#[test]
fn a_snapshot_whose_files_did_not_arrive_is_made_again() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let away = leader % 3 + 1;
    cluster.cut_off_only(&[away]);
    cluster.put_twenty("k");
    cluster.cut_log(1);

    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.cut_off_only(&[]);
    cluster.run(5);
    cluster.cut_off_only(&[away]);
    cluster.hanging = None;
    cluster.settle();
    assert_eq!(cluster.snapshots(leader).len(), 1, "it waits to be sent");

    for file in std::fs::read_dir(cluster.machines[&leader].directory.path()).expect("it is there")
    {
        std::fs::remove_file(file.expect("an entry").path()).expect("it is there");
    }

    cluster.cut_off_only(&[]);
    cluster.run(20);
    assert_eq!(cluster.value_on(away, "k7").as_deref(), Some("v"));
}

/// A leaked reservation would block other regions from the range, and from the only snapshot slot.
#[test]
fn an_installed_snapshot_releases_its_range_and_its_slot() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.put_twenty("k");
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(30);
    assert_eq!(cluster.snapshots(4), Vec::<String>::new());

    cluster.split(1, "m", 2);
    cluster.change(2, &[(ConfChangeType::RemoveNode, peer(24, 4))]);
    cluster.run(10);
    assert_eq!(cluster.replicas(4).len(), 1, "{:?}", cluster.replicas(4));

    cluster.change(2, &[(ConfChangeType::AddLearnerNode, peer(29, 4))]);
    cluster.run(30);
    assert_eq!(cluster.replicas(4).len(), 2, "{:?}", cluster.replicas(4));
    assert_eq!(cluster.value_on(4, "k7").as_deref(), Some("v"));
}

#[test]
fn a_snapshot_has_low_priority_only_if_three_voters_or_more_are_all_well() {
    for (voters, is_one_away, expected) in [(3, false, true), (3, true, false), (2, false, false)] {
        let mut cluster = Cluster::with_leader(4, voters);
        let follower = cluster.leader(1).0 % voters + 1;
        cluster.cut_off_only(is_one_away.then_some(follower).as_slice());
        keep_busy(&mut cluster);
        cluster.put_twenty("k");

        cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(99, 4))]);
        cluster.run(20);

        let snapshot = cluster
            .sent_messages
            .iter()
            .find(|message| crate::snapshot::from_message(message).is_some());
        assert_eq!(
            snapshot.map(|message| message.is_low_priority),
            Some(expected),
            "{voters} voters"
        );
    }
}

/// The follower has not acknowledged the snapshot yet, so it seems to lag by the whole log.
#[test]
fn the_entries_behind_a_snapshot_stay_while_it_is_installed() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.put_twenty("k");
    let leader = cluster.leader(1).0;
    let _applying = cluster.occupy(4, Activity::Applying);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    let snapshot_index = cluster.leader(1).1.last_index;
    cluster.run(1);
    assert!(cluster.machines[&4].store.peer_statuses()[0].is_installing);

    // A log of this size is not kept for its low cost.
    done(cluster.put(1, "later", &"v".repeat(2 << 20)));
    for _ in 0..2 {
        let message = WorkerMessage::ForceCompactLog { region_id: RegionId::new(1) };
        let effects = Effects { workers: vec![message], ..Effects::default() };
        cluster.machine(leader).store.handle.router.dispatch(effects);
        cluster.settle();
    }
    assert_eq!(cluster.leader(1).1.truncated, snapshot_index);
}
