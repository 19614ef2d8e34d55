//! How quickly a new replica catches up, and when a leader reports a replica as pending.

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

impl Cluster {
    /// Returns the pending replicas in each report that a store has sent since the last call.
    fn take_pending(&mut self, store: u64) -> Vec<Vec<PeerId>> {
        let reports = self.machine(store).store.take_reports();
        reports.into_iter().map(|report| report.pending).collect()
    }
}

/// Regression: it was reported as healthy at its first response, however much of the log it lacked.
#[test]
fn a_follower_that_misses_a_write_is_pending_until_it_has_it() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let away = leader % 3 + 1;
    let pending = vec![PeerId::new(10 + away)];
    cluster.take_pending(leader);

    cluster.machine(away).is_cut_off = true;
    done(cluster.put(1, "k", "v"));
    cluster.run(25);
    assert_eq!(cluster.take_pending(leader), [pending], "it is reported once, and unasked");

    // The follower responds to heartbeats again, but gets no entries.
    cluster.machine(away).is_cut_off = false;
    cluster.appends_lost_from = Some(leader);
    cluster.run(15);
    assert!(cluster.leader(1).1.absent.is_empty());
    assert!(cluster.take_pending(leader).iter().all(|pending| !pending.is_empty()));

    cluster.appends_lost_from = None;
    cluster.run(10);
    assert_eq!(cluster.take_pending(leader).pop(), Some(vec![]));
}

#[test]
fn a_follower_on_a_running_store_is_pending_only_after_it_has_lagged_for_seconds() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let slow = leader % 3 + 1;
    cluster.take_pending(leader);

    // At every tick the follower lacks the latest write, but it has the earlier ones a moment later.
    for _ in 0..20 {
        cluster.muted_to = Some((1, slow));
        done(cluster.put(1, "k", "v"));
        cluster.run(3);
        cluster.muted_to = None;
        done(cluster.put(1, "k", "v"));
    }
    assert!(cluster.take_pending(leader).iter().all(Vec::is_empty));

    cluster.muted_to = Some((1, slow));
    done(cluster.put(1, "k", "v"));
    cluster.run(40);
    assert_eq!(cluster.take_pending(leader).pop(), Some(vec![PeerId::new(10 + slow)]));
}
