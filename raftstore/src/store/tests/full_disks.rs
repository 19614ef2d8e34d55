//! Replicas on full disks: when they are paused, and when they catch up.

use skerry_proto::metapb::DiskUsage::{self, Enough, Exhausted, Full};

use super::*;
use crate::shared::disk_space::{AppendLimits, NoSpace, SnapshotSpace};

impl Cluster {
    /// A cluster in which store 1 leads, and regions are measured soon after deletes.
    pub(super) fn led_by_first(stores: u64, replicas: u64) -> Cluster {
        let mut cluster = Cluster::new(stores, replicas);
        cluster.reopen_all(&RaftConfig { report_ticks: 20, ..config() });
        if cluster.leader(1).0 != 1 {
            cluster.hand_over(1, 1);
        }
        cluster
    }

    pub(super) fn set_disk(&mut self, store: u64, usage: DiskUsage) {
        self.machines[&store].store.handle().disk_space().set_local_usage(usage);
        self.run(5);
    }

    /// Sets the space that a store has for the snapshots that it builds or receives.
    pub(super) fn set_free_bytes(&mut self, store: u64, free_bytes: u64) {
        let space = self.machines[&store].store.handle().disk_space().clone();
        space.set_build_bytes_max(free_bytes);
        space.set_snapshot_space(SnapshotSpace { free_bytes, compaction_bytes: 200_000 });
    }

    /// Deletes a key. Like a client, it tries again if a replica has yet to catch up.
    fn delete_key(&mut self, region_id: u64, key: &str) {
        let mut outcome = self.try_delete_key(region_id, key);
        if matches!(outcome, Outcome::Refused(Refusal::DiskFull { .. })) {
            self.run(200);
            outcome = self.try_delete_key(region_id, key);
        }
        done(outcome);
    }

    pub(super) fn try_delete_key(&mut self, region_id: u64, key: &str) -> Outcome<WriteReceipt> {
        let mut batch = WriteBatch::new();
        batch.delete(RAW, data_key(key.as_bytes()));
        let (reply, answers) = self.reply();
        let leader = self.leader(region_id).0;
        self.send(leader, self.context(region_id), CommandKind::Write { batch, reply });
        self.wait(&answers)
    }

    /// Returns the stores that have `key` once replication has had time to finish.
    pub(super) fn stores_with(&mut self, key: &str) -> Vec<u64> {
        self.run(200);
        self.machines.keys().copied().filter(|store| self.value_on(*store, key).is_some()).collect()
    }
}

#[test]
fn a_full_follower_gets_no_entries_and_no_snapshot_until_it_has_space() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.set_disk(3, Full);
    cluster.put_twenty("k");
    let report = cluster.machine(1).store.take_reports().pop().expect("it has reported");
    assert_eq!(report.pending, [PeerId::new(13)]);
    assert_eq!(cluster.stores_with("k0"), [1, 2]);

    // A new leader does not know where the follower is, and the log no longer reaches there.
    cluster.cut_log(1);
    cluster.hand_over(1, 2);
    assert_eq!(cluster.snapshots(2), Vec::<String>::new());
    assert_eq!(cluster.stores_with("k0"), [1, 2]);

    cluster.set_disk(3, Enough);
    assert_eq!(cluster.stores_with("k19"), [1, 2, 3]);
}

#[test]
fn a_short_pause_across_a_change_of_leader_costs_no_snapshot() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.refusals = usize::MAX;
    cluster.set_disk(3, Exhausted);
    done(cluster.put(1, "a", "v"));
    cluster.hand_over(1, 2);
    cluster.set_disk(3, Enough);
    assert_eq!(cluster.stores_with("a"), [1, 2, 3]);
}

#[test]
fn a_sleeping_leader_leaves_a_full_disk_for_good_and_its_region_sleeps_again() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.run(60);
    assert!(cluster.leader(1).1.is_hibernating);

    cluster.set_disk(1, Full);
    assert_ne!(cluster.leader(1).0, 1);
    cluster.run(60);
    assert!(cluster.leader(1).1.is_hibernating);

    let back = TransferLeaderRequest { peer: Some(peer(11, 1)), ..Default::default() };
    let outcome = cluster.admin(1, admin_request::Command::TransferLeader(back));
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

#[test]
fn a_full_follower_sends_its_readers_to_the_leader() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.set_disk(3, Full);
    done(cluster.put(1, "a", "v"));

    let (reply, answers) = cluster.reply();
    let read = CommandKind::Read { consistency: Consistency::Replica, reply };
    cluster.send(3, cluster.context(1), read);
    let outcome = cluster.wait(&answers);
    assert!(matches!(outcome, Outcome::Refused(Refusal::NotLeader { leader: Some(_), .. })));
}

#[test]
fn a_full_follower_catches_up_to_commit_deletes_when_another_store_dies() {
    for dead in [1, 2] {
        let mut cluster = Cluster::led_by_first(3, 3);
        cluster.set_disk(3, Full);
        cluster.put_twenty("k");
        cluster.split(1, "k5", 2);
        cluster.cut_log(1);

        cluster.machine(dead).is_cut_off = true;
        cluster.run(150);
        cluster.delete_key(2, "k0");
        assert_eq!(cluster.stores_with("k0"), [dead]);
        assert_eq!(cluster.stores_with("k1"), [1, 2, 3]);
    }
}

#[test]
fn a_full_follower_drops_a_backlog_beyond_its_budget_and_takes_the_deletes_of_other_regions() {
    let mut cluster = Cluster::led_by_first(3, 3);
    done(cluster.put(1, "a", "v"));
    cluster.split(1, "b", 2);
    cluster.run(30);
    let space = cluster.machine(3).store.handle().disk_space().clone();
    space.set_append_limits(Some(AppendLimits { general: 0, caught_up: 1 << 20 }));
    cluster.set_disk(3, Full);
    done(cluster.put(1, "large", &"v".repeat(100_000)));
    assert_eq!(cluster.stores_with("large"), [1, 2]);

    cluster.machine(2).is_cut_off = true;
    cluster.run(150);
    cluster.delete_key(2, "a");
    assert_eq!(cluster.stores_with("a"), [2]);
    assert_eq!(cluster.stores_with("large"), [1, 2]);

    space.set_append_limits(Some(AppendLimits { general: 1 << 20, caught_up: 0 }));
    assert_eq!(cluster.stores_with("large"), [1, 2, 3]);
}

#[test]
fn an_exhausted_follower_gets_no_backlog_even_if_the_majority_needs_it() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.set_disk(3, Exhausted);
    done(cluster.put(1, "a", &"v".repeat(1 << 20)));
    cluster.machine(2).is_cut_off = true;
    assert!(!cluster.stores_with("a").contains(&3));
    assert!(cluster.get(1, 1, "a", Consistency::Leader).is_some());
}

#[test]
fn exhausted_stores_still_elect_a_leader_that_serves_reads() {
    let mut cluster = Cluster::led_by_first(3, 3);
    done(cluster.put(1, "a", "v"));
    for store in [3, 2, 1] {
        cluster.set_disk(store, Exhausted);
    }
    cluster.machine(1).is_cut_off = true;
    cluster.run(80);
    assert!(cluster.get(cluster.leader(1).0, 1, "a", Consistency::Leader).is_some());
}

#[test]
fn two_full_followers_of_five_lag_and_a_third_goes_on_for_deletes() {
    let mut cluster = Cluster::led_by_first(5, 5);
    cluster.set_disk(2, Full);
    cluster.set_disk(3, Full);
    cluster.put_twenty("k");

    cluster.set_disk(5, Full);
    cluster.delete_key(1, "k0");
    assert_eq!(cluster.stores_with("k1"), [1, 4, 5]);
}

#[test]
fn a_paused_follower_catches_up_once_deletes_have_made_the_region_smaller_than_its_copy() {
    for has_split in [false, true] {
        let mut cluster = Cluster::led_by_first(3, 3);
        done(cluster.put(1, "old", &"v".repeat(10_000)));
        cluster.set_disk(3, Full);
        done(cluster.put(1, "new", "v"));
        if has_split {
            done(cluster.put(1, "a", &"v".repeat(50_000)));
            cluster.split(1, "b", 2);
        }
        assert_eq!(cluster.stores_with("new"), [1, 2]);

        cluster.delete_key(1, "old");
        assert_eq!(cluster.stores_with("new"), [1, 2, 3]);
        assert_eq!(cluster.value_on(3, "old"), None);
        assert_eq!(cluster.value_on(3, "a"), None);

        done(cluster.put(1, "newer", "v"));
        assert_eq!(cluster.stores_with("newer"), [1, 2]);
    }
}

#[test]
fn a_paused_learner_is_not_promoted_and_a_paused_voter_can_be_replaced() {
    let mut cluster = Cluster::led_by_first(4, 3);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    done(cluster.put(1, "old", "v"));
    cluster.run(30);
    cluster.set_disk(3, Full);
    cluster.set_disk(4, Full);
    done(cluster.put(1, "new", "v"));

    let change_type = ConfChangeType::AddNode.into();
    let changes = vec![ChangePeerRequest { change_type, peer: Some(peer(14, 4)) }];
    let promotion = admin_request::Command::ChangePeerV2(ChangePeerV2Request { changes });
    assert!(matches!(cluster.admin(1, promotion), Outcome::Refused(_)));

    cluster.set_disk(4, Enough);
    let swap =
        [(ConfChangeType::AddNode, peer(14, 4)), (ConfChangeType::AddLearnerNode, peer(13, 3))];
    cluster.change(1, &swap);
    done(cluster.put(1, "joint", "v"));
    cluster.change(1, &[]);
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(13, 3))]);
    assert_eq!(cluster.stores_with("old"), [1, 2, 4]);
}

/// Returns a cluster whose store 2 is dead, and whose store 3 has no space for the key `large`.
fn cluster_with_stalled_follower(usage: DiskUsage) -> Cluster {
    let mut cluster = Cluster::led_by_first(3, 3);
    let limits = AppendLimits { general: 0, caught_up: 0 };
    cluster.machine(3).store.handle().disk_space().set_append_limits(Some(limits));
    cluster.set_disk(3, usage);
    done(cluster.put(1, "large", &"v".repeat(100_000)));
    cluster.machine(2).is_cut_off = true;
    cluster.run(150);
    cluster
}

#[test]
fn a_delete_is_refused_while_it_needs_a_follower_whose_backlog_does_not_fit() {
    for usage in [Full, Exhausted] {
        let mut cluster = cluster_with_stalled_follower(usage);
        // Long enough to include the moments at which the leader tries again.
        for _ in 0..50 {
            let outcome = cluster.try_delete_key(1, "large");
            let Outcome::Refused(refusal) = outcome else { panic!("{outcome:?}") };
            assert_eq!(refusal, Refusal::DiskFull { full: vec![3], silent: vec![2] });
            cluster.run(1);
        }

        cluster.set_disk(3, Enough);
        done(cluster.try_delete_key(1, "large"));
    }
}

#[test]
fn a_leader_backs_off_after_a_dropped_append() {
    let mut cluster = Cluster::led_by_first(3, 3);
    done(cluster.put(1, "a", "v"));
    let space = cluster.machine(3).store.handle().disk_space().clone();
    space.set_append_limits(Some(AppendLimits { general: 0, caught_up: 0 }));
    cluster.set_disk(3, Full);
    cluster.delete_key(1, "a");

    // The follower would accept the delete now, but the leader does not send it yet.
    space.set_append_limits(None);
    cluster.run(config().election_ticks);
    assert!(cluster.value_on(3, "a").is_some());
    assert_eq!(cluster.stores_with("a"), Vec::<u64>::new());
}

/// Returns a cluster whose store 3 needs a snapshot with the key `large`. No disk is full, but that of `small_store`
/// has no space for the snapshot.
fn cluster_with_oversized_snapshot(small_store: u64) -> Cluster {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.set_disk(3, Full);
    done(cluster.put(1, "large", &"v".repeat(100_000)));
    cluster.put_twenty("k");
    cluster.cut_log(1);

    cluster.set_free_bytes(small_store, 50_000);
    cluster.run(5);
    cluster.set_disk(3, Enough);
    cluster
}

#[test]
fn a_snapshot_is_not_built_until_it_fits_on_both_disks() {
    for small_store in [1, 3] {
        let mut cluster = cluster_with_oversized_snapshot(small_store);
        for _ in 0..100 {
            cluster.run(1);
            assert_eq!(cluster.snapshots(1), Vec::<String>::new());
        }
        assert_eq!(cluster.stores_with("large"), [1, 2]);

        // One copy is enough.
        cluster.set_free_bytes(small_store, 120_000);
        assert_eq!(cluster.stores_with("large"), [1, 2, 3]);
    }
}

#[test]
fn a_snapshot_waits_for_the_space_to_compact_only_while_the_quorum_can_do_without_it() {
    let mut cluster = cluster_with_oversized_snapshot(3);
    let space = SnapshotSpace { free_bytes: 120_000, compaction_bytes: 0 };
    cluster.machine(3).store.handle().disk_space().set_snapshot_space(space);
    assert_eq!(cluster.stores_with("large"), [1, 2]);

    cluster.machine(2).is_cut_off = true;
    cluster.run(150);
    done(cluster.put(1, "next", "v"));
}

#[test]
fn overwrites_do_not_make_a_snapshot_seem_too_large() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.set_disk(3, Full);
    for _ in 0..3 {
        done(cluster.put(1, "large", &"v".repeat(100_000)));
    }
    cluster.cut_log(1);

    // By its tables alone, the snapshot would need an eighth more.
    cluster.set_free_bytes(3, 105_000);
    cluster.run(5);
    cluster.set_disk(3, Enough);
    assert_eq!(cluster.stores_with("large"), [1, 2, 3]);
}

#[test]
fn a_follower_without_space_for_its_snapshot_counts_as_full() {
    let mut cluster = cluster_with_oversized_snapshot(3);
    cluster.set_disk(2, Full);
    let space = cluster.machine(1).store.handle().disk_space().clone();
    let region = cluster.leader(1).1.region;
    let admit_put = || space.admit(Full, || Some(region.clone()));
    assert_eq!(admit_put(), Err(NoSpace::InMajority { full: vec![2, 3], silent: vec![] }));

    // A put that was admitted earlier must not block the delete behind it.
    done(cluster.put(1, "admitted", "v"));
    done(cluster.try_delete_key(1, "large"));
    assert_eq!(cluster.stores_with("admitted"), [1, 2, 3]);
    assert_eq!(admit_put(), Ok(()));
}

#[test]
fn a_write_is_refused_while_it_needs_a_follower_whose_snapshot_does_not_fit() {
    let mut cluster = cluster_with_oversized_snapshot(3);
    cluster.machine(2).is_cut_off = true;
    cluster.run(150);

    let outcome = cluster.try_delete_key(1, "large");
    let Outcome::Refused(refusal) = outcome else { panic!("{outcome:?}") };
    assert_eq!(refusal, Refusal::DiskFull { full: vec![3], silent: vec![2] });

    cluster.set_free_bytes(3, 120_000);
    cluster.run(200);
    done(cluster.try_delete_key(1, "large"));
}

#[test]
fn a_paused_follower_does_not_wait_for_the_periodic_report_after_deletes() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (_, [follower, _]) = cluster.leader_and_followers();
    done(cluster.put(1, "old", &"v".repeat(10_000)));
    cluster.set_disk(follower, Full);
    done(cluster.put(1, "new", "v"));

    cluster.delete_key(1, "old");
    assert_eq!(cluster.stores_with("new"), [1, 2, 3]);
}

#[test]
fn a_follower_whose_backlog_does_not_fit_gets_a_snapshot_of_the_emptied_region() {
    let mut cluster = Cluster::led_by_first(3, 3);
    done(cluster.put(1, "old", &"v".repeat(10_000)));
    let limits = AppendLimits { general: 0, caught_up: 10_000 };
    cluster.machine(3).store.handle().disk_space().set_append_limits(Some(limits));
    cluster.set_disk(3, Full);
    done(cluster.put(1, "large", &"v".repeat(100_000)));

    cluster.delete_key(1, "large");
    cluster.delete_key(1, "old");
    cluster.run(200);
    assert_eq!(cluster.stores_with("old"), Vec::<u64>::new());
}
