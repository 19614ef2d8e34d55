//! A leader's reports to the scheduler, apart from read and write traffic.

use skerry_base::config::ByteSize;
use skerry_proto::mergepb::{Step, step};

use super::*;

impl Cluster {
    fn put_32_kib(&mut self) {
        for number in 0..32 {
            done(self.put(1, &format!("k{number}"), &"v".repeat(1 << 10)));
        }
        self.run(3);
    }

    /// Returns the regions and their KiB that a store has reported since the last call.
    fn reported_kib(&mut self, store: u64) -> Vec<(u64, Option<u64>)> {
        let reports = self.machine(store).store.take_reports().into_iter();
        let mut sizes: Vec<_> = reports
            .map(|report| (report.region.id, report.size.map(|size| size.region_size.bytes >> 10)))
            .collect();
        sizes.dedup();
        sizes
    }
}

#[test]
fn a_new_leader_reports_no_size_that_it_does_not_know() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.put_32_kib();
    let former = cluster.leader(1).0;
    let transferee = former % 3 + 1;
    cluster.hand_over(1, transferee);
    assert_eq!(cluster.reported_kib(transferee), [(1, None), (1, Some(32))]);

    // One that has measured before knows it, and the parts of a split share it.
    cluster.reported_kib(former);
    cluster.hand_over(1, former);
    assert_eq!(cluster.reported_kib(former), [(1, Some(32))]);
    cluster.split(1, "m", 2);
    assert_eq!(cluster.reported_kib(former), [(1, Some(16)), (2, Some(16))]);

    // A follower's share may be hours old, and all keys are in one part.
    cluster.hand_over(1, transferee);
    assert_eq!(cluster.reported_kib(transferee), [(1, None), (1, Some(0))]);
}

#[test]
fn a_new_leader_does_not_report_the_sum_of_overwrites() {
    let mut cluster = Cluster::with_leader(3, 3);
    let split_size = ByteSize(40 << 10);
    let region_size_max = ByteSize(60 << 10);
    cluster.reopen_all(&RaftConfig { split_size, region_size_max, ..RaftConfig::default() });
    let former = cluster.leader(1).0;
    cluster.hand_over(1, former % 3 + 1);
    for _ in 0..3 {
        cluster.put_32_kib();
    }
    cluster.reported_kib(former);
    cluster.hand_over(1, former);
    assert_eq!(cluster.reported_kib(former), [(1, None), (1, Some(32))]);
}

#[test]
fn a_merged_region_does_not_report_the_size_of_one_part() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.put_32_kib();
    cluster.split(1, "k2", 2);
    let (leader, target) = cluster.leader(1);
    cluster.reported_kib(leader);
    let freeze = Step::new(step::Kind::Freeze, (*target.region).clone());
    done(cluster.admin(2, admin_request::Command::Merge(freeze)));
    cluster.run(10);
    let mut reported = cluster.reported_kib(leader);
    reported.retain(|(region_id, _)| *region_id == 1);
    assert_eq!(reported, [(1, None), (1, Some(32))]);
}

#[test]
fn a_late_size_measurement_is_not_distorted_by_overwrites_or_split_checks() {
    let mut cluster = Cluster::with_leader(3, 3);
    let transferee = cluster.leader(1).0 % 3 + 1;
    cluster.reopen(transferee, RaftConfig { split_check_size: ByteSize::kib(8), ..config() });
    cluster.run(60);

    cluster.hang(transferee, |actor| matches!(actor, Actor::Background));
    cluster.hand_over(1, transferee);
    for _ in 0..3 {
        cluster.put_32_kib();
    }

    cluster.hanging = None;
    cluster.settle();

    let order = WorkerMessage::Report { include_hibernating: true };
    cluster.machine(transferee).store.handle.router.workers[0].push([order]);
    cluster.settle();

    assert_eq!(cluster.reported_kib(transferee), [(1, None), (1, Some(32))]);
}

/// The scheduler waits for each step of a move, so reporting once a minute would make moves very slow.
#[test]
fn a_region_whose_members_change_is_reported_every_second() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let reports = |cluster: &mut Cluster| {
        cluster.machine(leader).store.take_reports();
        for number in 0..50 {
            done(cluster.put(1, &format!("k{number}"), "v"));
        }
        cluster.machine(leader).store.take_reports().len()
    };

    let settled = reports(&mut cluster);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    let unsettled = reports(&mut cluster);

    assert!(settled <= 1 && (4..=8).contains(&unsettled), "{settled}, then {unsettled}");
}

/// A follower hears only from its leader. Once elected, it must give the others time to reply, because the scheduler
/// replaces replicas that are reported silent.
#[test]
fn a_new_leader_does_not_report_replicas_as_silent_before_they_can_reply() {
    let mut cluster = Cluster::with_leader(3, 3);
    let former = cluster.leader(1).0;
    let transferee = former % 3 + 1;
    cluster.hand_over(1, transferee);
    cluster.hand_over(1, former);
    for number in 0..60 {
        done(cluster.put(1, &format!("k{number}"), "v"));
    }
    cluster.machine(transferee).store.take_reports();
    cluster.hand_over(1, transferee);
    let reports = cluster.machine(transferee).store.take_reports();
    assert!(!reports.is_empty() && reports.iter().all(|report| report.down.is_empty()));
}
