//! Snapshots that are built, refused, sent again, installed and collected.

use std::collections::BTreeSet;

use super::*;

#[test]
fn a_snapshot_that_cannot_be_built_now_is_asked_for_again_and_one_that_cannot_be_installed_waits() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.put_twenty("k");
    let leader = cluster.leader(1).0;
    let generating = cluster.occupy(leader, Activity::Generating);
    let applying = cluster.occupy(4, Activity::Applying);

    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(30);
    assert_eq!(cluster.snapshots(leader), Vec::<String>::new(), "too many are being built");

    drop(generating);
    cluster.run(100);
    let [waiting] = &cluster.machines[&4].store.peer_statuses()[..] else { panic!("one replica") };
    assert!(waiting.is_installing, "too many are being installed");
    assert_eq!(cluster.snapshots(4).len(), 1, "what is accepted is kept, for however long");

    drop(applying);
    cluster.run(20);
    assert_eq!(cluster.value_on(4, "k7").as_deref(), Some("v"));
    assert_eq!(cluster.snapshots(4), Vec::<String>::new(), "what is installed goes");
}

/// Regression: a store kept all that it had sent in the last ten minutes, and balancing filled its disk.
#[test]
fn a_built_snapshot_is_kept_while_a_follower_waits_for_it_and_no_longer() {
    for is_deposed in [false, true] {
        let mut cluster = Cluster::with_leader(4, 3);
        let leader = cluster.leader(1).0;

        cluster.muted_to = Some((1, 4));
        cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
        (cluster.refusals, cluster.muted_to) = (usize::MAX, None);

        for _ in 0..4 {
            cluster.run(4);
            assert_eq!(cluster.snapshots(leader).len(), 1);
        }

        if is_deposed {
            cluster.hand_over(1, leader % 3 + 1);
        } else {
            cluster.refusals = 0;
        }
        cluster.run(10);

        assert_eq!(cluster.snapshots(leader), Vec::<String>::new(), "deposed: {is_deposed}");
    }
}

#[test]
fn only_the_newest_snapshot_of_a_region_is_kept_on_each_side_and_not_for_ever() {
    let mut cluster = Cluster::new(1, 1);
    for name in ["gen_1_6_7", "gen_1_6_8", "rev_1_6_9", "rev_1_7_5", "rev_2_6_6"] {
        let path = cluster.machines[&1].directory.path().join(format!("{name}.meta"));
        std::fs::write(path, "x").expect("write");
    }
    cluster.run(50);
    assert_eq!(cluster.snapshots(1), ["Sender 1_6_8", "Receiver 1_7_5", "Receiver 2_6_6"]);
    cluster.run(50);
    assert_eq!(cluster.snapshots(1), Vec::<String>::new());
}

#[test]
fn files_that_a_former_process_has_left_are_gone_after_a_start() {
    let mut cluster = Cluster::new(1, 1);
    for name in ["gen_1_6_9.meta", "rev_1_6_8_raw.sst.tmp", "rev_7_6_8.meta", "gen_8_6_7.meta"] {
        std::fs::write(cluster.machines[&1].directory.path().join(name), "x").expect("write");
    }
    cluster.run(50);
    let left = ["Sender 1_6_9", "Receiver 1_6_8", "Receiver 7_6_8"];
    let mut found = cluster.snapshots(1);
    found.sort_by_key(|name| left.iter().position(|other| name == other));
    assert_eq!(found, left, "a region that is not here offers nothing");
    cluster.restart(1);
    assert_eq!(cluster.snapshots(1), Vec::<String>::new());
}

/// Regression: each refusal left its files for ten minutes, just when a dead store had made disk space scarce.
#[test]
fn a_snapshot_that_was_refused_is_sent_again_a_few_times_and_only_then_rebuilt() {
    for (refusals, built) in [(3, 1), (7, 2)] {
        let mut cluster = Cluster::with_leader(4, 3);
        cluster.put_twenty("k");
        cluster.refusals = refusals;
        cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);

        let mut files = BTreeSet::new();
        while cluster.value_on(4, "k7").is_none() {
            // Advance the index, so that a rebuilt snapshot can be recognised.
            done(cluster.put(1, "more", "v"));
            cluster.run(1);
            let sent = cluster.sent_messages.iter().filter_map(crate::snapshot::from_message);
            files.extend(sent.map(|(id, _)| id));
        }

        assert_eq!((cluster.refusals, files.len()), (0, built), "{files:?}");
    }
}

/// If the follower gets another leader's snapshot instead, the unused one must not block log truncation forever.
#[test]
fn a_snapshot_that_is_no_longer_needed_does_not_hold_the_log() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let away = leader % 3 + 1;
    cluster.machine(away).is_cut_off = true;
    for number in 0..20 {
        done(cluster.put(1, &format!("a{number:02}"), "v"));
    }
    cluster.cut_log(1);
    // The follower reappears, then disconnects again before its snapshot is built.
    let background = cluster.machine(leader).store.actor_count() - 1;
    cluster.hanging = Some((leader, background));
    cluster.machine(away).is_cut_off = false;
    cluster.run(8);
    cluster.machine(away).is_cut_off = true;
    cluster.hanging = None;
    cluster.settle();
    assert_eq!(cluster.snapshots(leader).len(), 1);
    assert_eq!(cluster.value_on(away, "a00"), None);
    cluster.machine(leader).is_cut_off = true;
    cluster.machine(away).is_cut_off = false;
    cluster.run(80);
    assert_eq!(cluster.value_on(away, "a00").as_deref(), Some("v"));

    cluster.machine(leader).is_cut_off = false;
    cluster.run(20);
    cluster.hand_over(1, leader);
    for number in 0..20 {
        done(cluster.put(1, &format!("b{number:02}"), "v"));
    }
    cluster.run(100);
    let (_, status) = cluster.leader(1);
    assert!(status.applied - status.truncated < 10, "{status:?}");
}
