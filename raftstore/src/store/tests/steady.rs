//! Steady replicas: rare ticks save messages, and delay neither a failover nor periodic work.

use skerry_proto::raft_serverpb::ExtraMessageType;

use super::*;

impl Cluster {
    /// Writes to region 1 at every second tick, for `ticks` in all.
    fn write_steadily(&mut self, ticks: usize) {
        for round in 0..ticks / 2 {
            // The put takes the other tick.
            self.run(1);
            done(self.put(1, "k", &round.to_string()));
        }
    }
}

#[test]
fn the_commit_index_is_announced_once_per_election_timeout() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.write_steadily(20);
    cluster.sent_messages.clear();

    cluster.write_steadily(10 * ELECTION_TICKS);
    let extras = cluster.sent_messages.iter().filter_map(|message| message.extra_msg.as_ref());
    let count = |kind| extras.clone().filter(|extra| extra.r#type() == kind).count();
    assert_eq!(count(ExtraMessageType::MsgCommit), 2 * 10, "for 50 writes");
    assert_eq!(count(ExtraMessageType::MsgCheckLeader), 0);

    done(cluster.put(1, "k", "last"));
    cluster.run(ELECTION_TICKS);
    for store in 1..=3 {
        assert_eq!(cluster.value_on(store, "k").as_deref(), Some("last"));
    }
}

#[test]
fn a_dead_leader_is_replaced_at_once_in_a_busy_region() {
    let mut cluster = Cluster::with_leader(3, 3);

    // Each round has another order of candidates, and loses the leader at another stage on the way to hibernation.
    for round in 0..2 * ELECTION_TICKS {
        cluster.write_steadily(30);
        cluster.run(round);
        let former = cluster.leader(1).0;

        cluster.cut_off(former, true);
        cluster.run(ELECTION_TICKS + 2);
        assert_ne!(cluster.leader(1).0, former, "in round {round}");

        cluster.cut_off(former, false);
        cluster.run(30);
    }
}

#[test]
fn a_steady_leader_keeps_its_report_interval() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let interval = cluster.machine(leader).store.store_context().config.report_ticks as usize;
    cluster.write_steadily(20);
    cluster.machine(leader).store.take_reports();

    cluster.write_steadily(3 * interval);
    assert!(cluster.machine(leader).store.take_reports().len() >= 3);
}
