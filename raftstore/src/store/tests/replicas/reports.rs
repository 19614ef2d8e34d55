//! A leader's reports to the scheduler, apart from read and write traffic.

use super::*;

/// The size determines placement and splits, so a new leader must know it too.
#[test]
fn every_replica_knows_how_large_its_region_is_and_parts_share_it() {
    let mut cluster = Cluster::led(3, 3);
    for number in 0..32 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(1 << 10)));
    }
    let heir = cluster.leader(1).0 % 3 + 1;
    cluster.run(3);
    cluster.machine(heir).store.take_reports();
    cluster.hand_over(1, heir);
    let all: u64 = 32 << 10;
    let size = cluster.machine(heir).store.take_reports()[0].size.region_size;
    assert!((all..all + (1 << 10)).contains(&size.bytes) && size.keys == 32, "{size:?}");
    cluster.split(1, "m", 2);
    let reports = cluster.machine(heir).store.take_reports();
    for region_id in [1, 2] {
        let of_region = reports.iter().rfind(|report| report.region.id == region_id);
        let bytes = of_region.expect("it leads both").size.region_size.bytes;
        assert!((all / 2..all / 2 + (1 << 10)).contains(&bytes), "region {region_id}: {bytes}");
    }
}

/// The scheduler waits for each step of a move, so reporting once a minute would make moves very slow.
#[test]
fn a_region_whose_members_change_is_reported_every_second() {
    let mut cluster = Cluster::led(3, 3);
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
    let mut cluster = Cluster::led(3, 3);
    let former = cluster.leader(1).0;
    let heir = former % 3 + 1;
    cluster.hand_over(1, heir);
    cluster.hand_over(1, former);
    for number in 0..60 {
        done(cluster.put(1, &format!("k{number}"), "v"));
    }
    cluster.machine(heir).store.take_reports();
    cluster.hand_over(1, heir);
    let reports = cluster.machine(heir).store.take_reports();
    assert!(!reports.is_empty() && reports.iter().all(|report| report.down.is_empty()));
}
