//! A reserved range that is much larger than other regions: its snapshots and its log.

use super::*;
use crate::engine::memory::SimulatedCondition;
use crate::snapshot::Activity;

impl Cluster {
    /// Gives the hanging actor so many turns.
    fn step(&mut self, turns: usize) {
        let (store, actor) = self.hanging.unwrap();
        for _ in 0..turns {
            self.machine(store).store.run_actor(actor).unwrap();
            self.settle();
        }
    }

    fn snapshot_files(&self, store: u64) -> usize {
        std::fs::read_dir(self.machines[&store].directory.path()).unwrap().count()
    }

    fn is_pending(&mut self, leader: u64) -> bool {
        self.handle(leader).report_regions(true);
        self.settle();
        let reports = self.machine(leader).store.take_reports();
        !reports.iter().rfind(|report| report.region.id == REGION).unwrap().pending.is_empty()
    }

    /// Adds the reserved range and then a small region to store 4, and lets the hanging actor do a part of the work.
    fn overtake(&mut self) {
        self.put_rows(0..40);
        done(self.put(2, "a", "1"));
        for region_id in [REGION, 2] {
            self.change(
                region_id,
                &[(ConfChangeType::AddLearnerNode, peer(10 * region_id + 4, 4))],
            );
            self.run(5);
            self.step(5);
        }
        assert!(self.value_on(4, "a").is_some());
        assert!(self.machines[&4].engine.get(RAW, &row(39)).unwrap().is_none());
    }

    fn promote(&mut self) {
        self.hanging = None;
        self.run(10);
        assert!(!self.is_pending(self.leader(REGION).0));
        self.change(REGION, &[(ConfChangeType::AddNode, peer(34, 4))]);
        assert_eq!(rows(self.handle(4)), Some(40));
    }
}

#[test]
fn other_snapshots_are_built_during_a_large_one_whose_files_are_removed_in_portions() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.overtake();
    cluster.promote();
    assert_eq!(cluster.snapshot_files(4), 40 - 2 * 16);
    cluster.run(10);
    assert_eq!(cluster.snapshot_files(4), 0);
}

#[test]
fn a_build_first_removes_the_earlier_snapshots_of_its_region_and_no_others() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.put_rows(0..40);
    for name in [format!("gen_{REGION}_1_1"), format!("rev_{REGION}_1_1"), "gen_2_1_1".into()] {
        let path = cluster.machines[&leader].directory.path().join(format!("{name}.meta"));
        std::fs::write(path, "x").unwrap();
    }

    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.change(REGION, &[(ConfChangeType::AddLearnerNode, peer(34, 4))]);
    cluster.run(5);
    cluster.step(2);

    let mut earlier = cluster.snapshots(leader);
    earlier.retain(|name| name.ends_with("_1_1"));
    assert_eq!(earlier, ["Sender 2_1_1".to_string(), format!("Receiver {REGION}_1_1")]);
}

#[test]
fn a_former_leader_stops_building() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.overtake();
    cluster.cut_off_only(&[leader]);
    cluster.run(25);
    assert_eq!(cluster.handle(leader).snapshots().count(Activity::Generating), 1);
    cluster.step(1);
    assert_eq!(cluster.handle(leader).snapshots().count(Activity::Generating), 0);
}

#[test]
fn other_work_goes_on_while_a_large_snapshot_is_installed() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.hang(4, |actor| matches!(actor, Actor::Background));
    cluster.overtake();
    assert!(cluster.is_pending(leader), "it must not be promoted yet");

    cluster.reopen(4, small());
    cluster.run(5);
    let installing =
        cluster.machines[&4].store.peer_statuses().into_iter().map(|status| status.is_installing);
    assert_eq!(installing.collect::<Vec<_>>(), [false, true], "nor does a start wait for it");

    // A step that has to wait is taken up again.
    cluster.step(5);
    let applying = cluster.occupy(4, Activity::Applying);
    cluster.step(2);
    drop(applying);
    cluster.run(10);

    cluster.promote();
}

#[test]
fn a_snapshot_waits_for_the_disk_of_its_sender_and_the_compactions_of_its_receiver() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.put_rows(0..40);
    cluster.machines[&leader].engine.simulate(Some(SimulatedCondition::LargerThanAnyDisk));
    cluster.machines[&4].engine.simulate(Some(SimulatedCondition::BehindWithCompaction));

    cluster.change(REGION, &[(ConfChangeType::AddLearnerNode, peer(34, 4))]);
    for (store, installed) in [(leader, 0), (4, 1)] {
        cluster.run(40);
        let has =
            |number: &u64| cluster.machines[&4].engine.get(RAW, &row(*number)).unwrap().is_some();
        assert_eq!((0..40).filter(has).count(), installed);
        cluster.machines[&store].engine.simulate(None);
    }

    cluster.promote();
}

#[test]
fn a_large_snapshot_is_not_built_again_for_a_busy_receiver() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.refusals = 7;
    cluster.leave_without_log(leader % 3 + 1);
    cluster.run(4);
    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.run(30);
    assert_eq!((cluster.refusals, rows(cluster.handle(leader % 3 + 1))), (0, Some(40)));
}

#[test]
fn log_limits_grow_with_the_size_of_the_region() {
    // The size of a log is known to within 256 rows.
    let by_size =
        RaftConfig { log_gc_count_max: 9_999, log_gc_size_max: ByteSize::kib(100), ..small() };
    for (config, within, beyond) in [(small(), 50, 100), (by_size, 550, 1_000)] {
        let (mut cluster, _) = Cluster::with_reserved_range();
        cluster.put_rows(0..100);
        cluster.run(10);
        cluster.reopen_all(&RaftConfig { report_ticks: 9_999, ..config });

        let (leader, before) = cluster.leader(REGION);
        let reports = cluster.machine(leader).store.take_reports();
        assert!(
            reports
                .iter()
                .flat_map(|report| report.size)
                .any(|size| size.region_size.bytes > 100_000),
            "a new leader measures it"
        );

        cluster.cut_off_only(&[leader % 3 + 1]);
        let mut is_cut_after = |entries| {
            for _ in 0..entries {
                cluster.put_rows(0..1);
            }

            // Overwrites have raised the estimate.
            cluster.handle(leader).reconfigure(&RaftConfig { report_ticks: 1, ..config });
            for _ in 0..2 {
                let workers =
                    vec![WorkerMessage::ForceCompactLog { region_id: RegionId::new(REGION) }];
                cluster.handle(leader).router.dispatch(Effects { workers, ..Effects::default() });
                cluster.run(5);
            }
            cluster.leader(REGION).1.truncated > before.last_index
        };

        assert!(!is_cut_after(within));
        assert!(is_cut_after(beyond));
        assert!(cluster.is_pending(leader));
    }
}

#[test]
fn the_log_waits_for_an_installation_twice_as_long_as_the_snapshot_took() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    let _applying = cluster.occupy(leader % 3 + 1, Activity::Applying);
    cluster.hang(leader, |actor| matches!(actor, Actor::Builder));
    cluster.leave_without_log(leader % 3 + 1);
    cluster.run(40);

    cluster.hanging = None;
    cluster.run(2);
    let index = cluster.leader(REGION).1.applied;

    for _ in 0..3 {
        cluster.put_rows(0..40);
    }

    cluster.run(60);
    assert!(cluster.leader(REGION).1.truncated <= index);

    cluster.run(30);
    assert!(cluster.leader(REGION).1.truncated > index);
}
