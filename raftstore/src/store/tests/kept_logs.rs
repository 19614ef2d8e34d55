//! The logs that leaders keep for absent followers, under pressure from the log engine, the disks and memory.

use super::*;

const KIB: usize = 1 << 10;

impl Cluster {
    /// Asks every replica of region 1 to compact, as the log engine does when its entries pin old files.
    fn request_compactions(&mut self) {
        for _ in 0..3 {
            for machine in self.machines.values() {
                let workers = vec![WorkerMessage::ForceCompactLog { region_id: RegionId::new(1) }];
                machine.store.handle.router.dispatch(Effects { workers, ..Effects::default() });
            }
            self.run(2);
        }
    }

    /// Writes one key `count` times.
    fn overwrite(&mut self, region_id: u64, key: &str, count: usize, bytes: usize) {
        for _ in 0..count {
            done(self.put(region_id, key, &"v".repeat(bytes)));
        }
    }

    /// Whether the leader's log still has all that the replica on `store` lacks.
    fn keeps_log_for(&self, region_id: u64, store: u64) -> bool {
        let statuses = self.machines[&store].store.peer_statuses();
        let follower = statuses.iter().find(|status| status.region.id == region_id).unwrap();
        self.leader(region_id).1.truncated <= follower.last_index
    }
}

#[test]
fn a_short_outage_costs_no_snapshot_under_purge_pressure_whichever_replica_leads() {
    for last_leader in [1, 2] {
        let mut cluster = Cluster::led_by_first(3, 3);
        cluster.refusals = usize::MAX;
        cluster.machine(3).is_cut_off = true;
        cluster.put_twenty("k");
        cluster.request_compactions();

        if last_leader != 1 {
            cluster.hand_over(1, last_leader);
        }
        cluster.run(250);
        cluster.request_compactions();
        assert_eq!(cluster.sleepers().iter().filter(|store| **store != 3).count(), 2);

        cluster.machine(3).is_cut_off = false;
        assert_eq!(cluster.stores_with("k19"), [1, 2, 3]);
    }
}

#[test]
fn a_log_that_pins_old_files_is_kept_only_while_it_is_cheaper_than_the_snapshot() {
    let mut cluster = Cluster::led_by_first(3, 3);
    cluster.overwrite(1, "large", 1, 3_000 * KIB);
    cluster.run(5);
    cluster.machine(3).is_cut_off = true;

    cluster.overwrite(1, "k", 4, 500 * KIB);
    cluster.request_compactions();
    assert!(cluster.keeps_log_for(1, 3));

    cluster.overwrite(1, "k", 4, 500 * KIB);
    cluster.request_compactions();
    assert!(!cluster.keeps_log_for(1, 3));
}

#[test]
fn the_largest_kept_logs_give_way_when_a_disk_or_the_index_runs_short() {
    for small_store in [Some(1), Some(2), None] {
        let mut cluster = Cluster::with_leader(3, 3);
        let kept_entries_max = if small_store.is_some() { 1_000 } else { 12 };
        cluster.reopen_all(&RaftConfig { workers: 1, kept_entries_max, ..config() });
        if cluster.leader(1).0 != 1 {
            cluster.hand_over(1, 1);
        }
        cluster.split(1, "m", 2);
        cluster.run(30);
        assert_eq!(cluster.leader(2).0, 1);

        // The disk of the absent store does not hold the logs, and so does not count.
        cluster.set_free_bytes(3, 0);
        cluster.run(5);
        cluster.machine(3).is_cut_off = true;
        cluster.overwrite(2, "a", 4, 500 * KIB);
        cluster.overwrite(1, "x", 6, 500 * KIB);
        cluster.run(250);
        assert!(cluster.keeps_log_for(1, 3) && cluster.keeps_log_for(2, 3));

        match small_store {
            Some(store) => cluster.set_free_bytes(store, 32 << 20),
            None => cluster.overwrite(1, "x", 4, 1),
        }
        cluster.run(250);
        assert!(!cluster.keeps_log_for(1, 3), "{small_store:?}");
        assert!(cluster.keeps_log_for(2, 3) && cluster.keeps_log_for(1, 2), "{small_store:?}");
    }
}
