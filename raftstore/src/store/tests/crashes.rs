//! Power loss between any two actor turns, while a replica is being added or removed.

use super::*;

/// Enough turns for one store to finish the operation.
const TURNS: usize = 32;

#[test]
fn a_new_replica_gets_all_data_whenever_its_store_loses_power() {
    let mut installed = 0;

    for turns in 0..TURNS {
        let mut cluster = Cluster::with_leader(2, 1);
        for number in 0..9 {
            done(cluster.put(1, &format!("k{number}"), "v"));
        }

        cluster.turns_left = Some((2, turns));
        cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(12, 2))]);
        installed += usize::from(cluster.value_on(2, "k7").is_some());

        cluster.turns_left = None;
        cluster.restart(2);
        cluster.run(60);
        assert_eq!(cluster.value_on(2, "k7").as_deref(), Some("v"), "after {turns} turns");
    }

    assert!((1..TURNS).contains(&installed), "{installed}: before and after are tried");
}

#[test]
fn a_removed_replica_leaves_nothing_whenever_its_store_loses_power() {
    let mut gone = 0;

    for turns in 0..TURNS {
        let mut cluster = Cluster::with_leader(3, 3);
        done(cluster.put(1, "k", "v"));
        cluster.run(3);
        let leaving = cluster.leader(1).0 % 3 + 1;

        cluster.turns_left = Some((leaving, turns));
        cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + leaving, leaving))]);
        cluster.run(4);
        gone += usize::from(cluster.value_on(leaving, "k").is_none());

        cluster.turns_left = None;
        cluster.restart(leaving);
        cluster.run(100);

        assert_eq!(cluster.replicas(leaving), Vec::<String>::new(), "after {turns} turns");
        assert_eq!(cluster.value_on(leaving, "k"), None, "after {turns} turns");
        let logs = cluster.machines[&leaving].log.regions().expect("it reads");
        assert_eq!(logs, [0; 0], "after {turns} turns");
    }

    assert!((1..TURNS).contains(&gone), "{gone}: before and after are tried");
}

/// This replica was the leader. Its log extends past the snapshot, with entries that no other replica has.
#[test]
fn a_log_replaced_by_a_snapshot_is_discarded_whenever_its_store_loses_power() {
    let mut installed = 0;

    for turns in 0..TURNS {
        let mut cluster = Cluster::with_leader(3, 3);
        let old = cluster.leader(1).0;
        cluster.machine(old).is_cut_off = true;

        // Entries that no other replica receives, and that the snapshot will replace.
        for number in 0..30 {
            drop(cluster.begin_put(1, &format!("lost{number}"), "v"));
            cluster.settle();
        }

        cluster.run(60);
        for key in ["a", "b", "c", "d", "e", "f"] {
            done(cluster.put(1, key, "v"));
        }
        cluster.cut_log(1);

        cluster.machine(old).is_cut_off = false;
        cluster.turns_left = Some((old, turns));
        cluster.run(8);
        installed += usize::from(cluster.value_on(old, "a").is_some());

        cluster.turns_left = None;
        cluster.restart(old);
        cluster.run(60);

        assert_eq!(cluster.value_on(old, "a").as_deref(), Some("v"), "after {turns} turns");
        assert_eq!(cluster.value_on(old, "lost7"), None, "after {turns} turns");
    }

    assert!((1..TURNS).contains(&installed), "{installed}: before and after are tried");
}

/// Read contexts rely on this to be unique.
#[test]
fn every_start_of_a_store_has_a_new_incarnation() {
    let mut cluster = Cluster::new(1, 1);
    let lives = [(); 3].map(|()| {
        cluster.restart(1);
        cluster.machine(1).store.store_context().incarnation
    });
    assert!(lives[0] < lives[1] && lives[1] < lives[2], "{lives:?}");
}
