//! How quickly a new replica catches up.

use super::*;

/// Regression: it waited one heartbeat to be created, another for its snapshot, and a tick to be reported. That was
/// most of the second that a new three-store cluster took to start.
#[test]
fn a_new_replica_is_caught_up_and_reported_before_the_next_tick() {
    let mut cluster = Cluster::new(2, 1);
    cluster.run(3);
    done(cluster.put(1, "a", "1"));
    cluster.machine(1).store.take_reports();

    let context = cluster.context(1);
    let (reply, _answers) = cluster.reply();
    let kind = ConfChangeType::AddLearnerNode.into();
    let peer = Some(peer(12, 2));
    let change = ChangePeerRequest { change_type: kind, peer };
    let request =
        admin_request::Command::ChangePeerV2(ChangePeerV2Request { changes: vec![change] });
    cluster.send(1, context, CommandKind::Admin { request, reply });

    cluster.settle();
    assert_eq!(cluster.value_on(2, "a").as_deref(), Some("1"));

    let reports = cluster.machine(1).store.take_reports();
    let pending: Vec<_> = reports.into_iter().map(|report| report.pending).collect();
    assert_eq!(pending, [vec![PeerId::new(12)], vec![]]);
}

/// Regression: a move removed the old voter while the new one could not yet vote.
#[test]
fn a_new_replica_is_pending_until_its_snapshot_is_installed() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.put_twenty("k");
    let leader = cluster.leader(1).0;
    let last_pending = |cluster: &mut Cluster| {
        cluster.machine(leader).store.handle.report_regions(true);
        cluster.settle();
        cluster.machine(leader).store.take_reports().pop().expect("the leader reports").pending
    };

    let applying = cluster.occupy(4, Activity::Applying);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(5);
    assert!(cluster.machines[&4].store.peer_statuses()[0].is_installing);
    assert_eq!(last_pending(&mut cluster), [PeerId::new(14)]);

    drop(applying);
    cluster.run(20);
    assert_eq!(last_pending(&mut cluster), []);
}
