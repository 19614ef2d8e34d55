//! Hibernation beside a store that is alive but takes no entries.

use skerry_proto::metapb::DiskUsage::{self, Enough, Exhausted, Full};

use super::*;

impl Cluster {
    /// A cluster in which store 1 leads, and no sweep comes within a test.
    fn without_sweeps() -> Cluster {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&RaftConfig { report_ticks: 100_000, ..config() });
        if cluster.leader(1).0 != 1 {
            cluster.hand_over(1, 1);
        }
        done(cluster.put(1, "old", &"v".repeat(10_000)));
        cluster
    }

    /// A hibernating region whose replica on store 3 lacks the key `new`, because of its disk.
    fn beside_full_store(usage: DiskUsage) -> Cluster {
        let mut cluster = Cluster::without_sweeps();
        cluster.set_disk(3, usage);
        done(cluster.put(1, "new", "v"));
        cluster.run(40);
        cluster
    }

    #[track_caller]
    fn assert_idle_with_third_pending(&mut self) {
        assert_eq!(self.sent_in(40).0, 0, "{:?}", self.sent_messages);
        assert_eq!(self.sleepers(), [1, 2, 3]);
        assert_eq!(self.last_reported_pending(), [PeerId::new(13)]);
    }

    fn last_reported_pending(&mut self) -> Vec<PeerId> {
        let leader = self.leader(1).0;
        self.machine(leader).store.take_reports().pop().expect("it has reported").pending
    }
}

#[test]
fn a_region_hibernates_beside_a_full_store_and_wakes_when_it_has_space() {
    for usage in [Full, Exhausted] {
        let mut cluster = Cluster::beside_full_store(usage);
        cluster.assert_idle_with_third_pending();

        // Further writes cost the full store nothing.
        cluster.sent_messages.clear();
        done(cluster.put(1, "newer", "v"));
        cluster.run(15);
        let is_for_third =
            |message: &RaftMessage| message.to_peer.is_some_and(|peer| peer.id == 13);
        assert!(cluster.sent_messages.iter().filter(|message| is_for_third(message)).count() <= 1);

        cluster.set_disk(3, Enough);
        cluster.run(30);
        assert!(cluster.value_on(3, "newer").is_some());
        assert_eq!(cluster.last_reported_pending(), []);
        cluster.run(2 * ELECTION_TICKS);
        assert_eq!(cluster.sleepers(), [1, 2, 3]);
    }
}

#[test]
fn a_paused_follower_that_has_missed_nothing_stops_being_pending_when_it_has_space() {
    let mut cluster = Cluster::without_sweeps();
    cluster.set_disk(3, Exhausted);
    cluster.run(40);
    cluster.assert_idle_with_third_pending();

    cluster.set_disk(3, Enough);
    assert_eq!(cluster.last_reported_pending(), []);
}

#[test]
fn a_full_follower_catches_up_without_a_request_once_the_quorum_needs_it() {
    for dead in [1, 2] {
        let mut cluster = Cluster::beside_full_store(Full);
        cluster.assert_idle_with_third_pending();
        cluster.machine(dead).is_cut_off = true;
        cluster.run(50);
        assert!(cluster.value_on(3, "new").is_some(), "store {dead} is dead");
    }
}

#[test]
fn a_restarted_full_follower_hibernates_under_a_leader_that_cannot_commit_its_entries() {
    let mut cluster = Cluster::beside_full_store(Exhausted);
    // The restart loses the last commit index, and the new leader does not know where this log ends.
    cluster.machine(3).is_cut_off = true;
    cluster.restart(3);
    cluster.set_disk(3, Exhausted);
    cluster.hand_over(1, 2);
    cluster.machine(3).is_cut_off = false;
    cluster.run(80);

    let follower = cluster.machine(3).store.peer_statuses().remove(0);
    assert!(follower.commit < follower.last_index, "{follower:?}");
    cluster.assert_idle_with_third_pending();
}

#[test]
fn a_delete_in_a_hibernating_region_still_frees_the_space_of_a_full_follower() {
    let mut cluster = Cluster::beside_full_store(Full);
    done(cluster.try_delete_key(1, "old"));
    assert_eq!(cluster.stores_with("old"), Vec::<u64>::new());
}

#[test]
fn a_region_that_was_split_off_meanwhile_hibernates_and_reaches_the_store_when_it_has_space() {
    let mut cluster = Cluster::beside_full_store(Full);
    cluster.split(1, "a", 2);
    done(cluster.put(2, "A", "v"));
    cluster.run(60);
    assert_eq!(cluster.sent_in(40).0, 0, "{:?}", cluster.sent_messages);
    assert!(cluster.leader(2).1.is_hibernating);

    cluster.set_disk(3, Enough);
    assert_eq!(cluster.stores_with("A"), [1, 2, 3]);
}

#[test]
fn a_region_hibernates_while_its_snapshot_is_queued() {
    let mut cluster = Cluster::beside_full_store(Full);
    cluster.put_twenty("k");
    cluster.cut_log(1);
    cluster.holds_snapshots = true;
    cluster.set_disk(3, Enough);
    cluster.run(60);
    cluster.assert_idle_with_third_pending();

    cluster.holds_snapshots = false;
    let arrived = false;
    let sender = cluster.machine(1).store.handle();
    sender.report_snapshot_sent(RegionId::new(1), PeerId::new(13), arrived);
    assert_eq!(cluster.stores_with("k19"), [1, 2, 3]);
}

#[test]
fn a_follower_that_makes_no_progress_is_reported_and_tried_again_at_each_sweep() {
    type Fault = fn(&mut Cluster, bool);
    let refuse_snapshots: Fault =
        |cluster, is_on| cluster.refusals = if is_on { usize::MAX } else { 0 };
    let drop_messages: Fault = |cluster, is_on| cluster.muted_to = is_on.then_some((1, 3));

    for (fault, needs_snapshot) in [(refuse_snapshots, true), (drop_messages, false)] {
        let mut cluster = Cluster::with_leader(3, 3);
        if cluster.leader(1).0 != 1 {
            cluster.hand_over(1, 1);
        }
        cluster.machine(3).is_cut_off = needs_snapshot;
        fault(&mut cluster, true);
        cluster.put_twenty("k");
        if needs_snapshot {
            cluster.cut_log(1);
        }
        cluster.machine(3).is_cut_off = false;

        cluster.run(400);
        let mut awake_ticks = 0;
        for _ in 0..600 {
            cluster.run(1);
            awake_ticks += usize::from(!cluster.leader(1).1.is_hibernating);
        }
        assert!(awake_ticks < 60, "{awake_ticks} ticks, snapshot: {needs_snapshot}");
        assert_eq!(cluster.last_reported_pending(), [PeerId::new(13)]);

        fault(&mut cluster, false);
        cluster.run(600);
        assert_eq!(cluster.stores_with("k19"), [1, 2, 3]);
        assert_eq!(cluster.last_reported_pending(), []);
    }
}
