//! Store liveness: promises, leases, and the repairs that raft heartbeats would otherwise make.

use std::sync::atomic::Ordering;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;
use crate::shared::disk_health::DiskHealth;
use crate::shared::disk_space::SnapshotSpace;
use crate::shared::store_check::StoreChecks;

impl Cluster {
    /// A hibernating region under the default settings, with the stores of its leader and its followers.
    fn idle() -> (Cluster, u64, [u64; 2]) {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&RaftConfig::default());
        let (leader, followers) = cluster.leader_and_followers();
        assert_eq!(cluster.sleepers(), [1, 2, 3]);
        cluster.sent_messages.clear();
        (cluster, leader, followers)
    }

    /// Counts the messages of region 1 that were sent_messages, including those of the next two seconds.
    fn region_messages(&mut self) -> usize {
        self.run(20);
        self.sent_messages.drain(..).filter(|message| message.region_id == 1).count()
    }

    /// Delivers a raft message from a replica whose log is as long as can be.
    fn inject(&mut self, from: u64, to: u64, msg_type: MessageType, term: u64) -> PeerStatus {
        let message = Message {
            msg_type,
            from: 10 + from,
            to: 10 + to,
            term,
            log_term: term,
            ..Message::default()
        };
        let store = &mut self.machine(to).store;
        store.receive(RaftMessage {
            region_id: 1,
            from_peer: Some(peer(10 + from, from)),
            to_peer: Some(peer(10 + to, to)),
            message: message.write_to_bytes().unwrap().into(),
            ..RaftMessage::default()
        });
        turn_all(store).unwrap();
        store.peer_statuses().remove(0)
    }
}

#[test]
fn requests_to_an_idle_region_send_only_what_they_need() {
    let (mut cluster, leader, [follower, _]) = Cluster::idle();
    cluster.get(leader, 1, "k", Consistency::Leader);
    assert_eq!(cluster.region_messages(), 0);
    cluster.get(follower, 1, "k", Consistency::Replica);
    assert_eq!(cluster.region_messages(), 2);
    done(cluster.put(1, "k", "v"));
    assert_eq!(cluster.region_messages(), 6);
    assert_eq!(cluster.value_on(follower, "k").as_deref(), Some("v"));
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
}

#[test]
fn a_region_with_a_learner_hibernates() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(80);
    assert_eq!(cluster.sleepers(), [1, 2, 3, 4]);
}

#[test]
fn a_lost_append_is_repaired_without_another_write() {
    let (mut cluster, _, [follower, _]) = Cluster::idle();
    cluster.muted_to = Some((1, follower));
    done(cluster.put(1, "k", "v"));
    cluster.muted_to = None;
    cluster.run(6);
    assert_eq!(cluster.value_on(follower, "k").as_deref(), Some("v"));
}

#[test]
fn a_follower_asks_for_a_lost_commit_index() {
    let (mut cluster, _, [follower, _]) = Cluster::idle();
    let _write = cluster.begin_put(1, "k", "v");
    cluster.settle();
    cluster.muted_to = Some((1, follower));
    cluster.run(20);
    assert_eq!(cluster.value_on(follower, "k"), None);
    cluster.muted_to = None;
    cluster.run(2 * ELECTION_TICKS);
    assert_eq!(cluster.value_on(follower, "k").as_deref(), Some("v"));
}

#[test]
fn a_bound_follower_does_not_vote_even_after_it_has_learned_of_a_later_term() {
    let (mut cluster, _, [voter, candidate]) = Cluster::idle();
    let term = cluster.leader(1).1.term + 1;
    cluster.inject(candidate, voter, MessageType::MsgAppendResponse, term);
    let status = cluster.inject(candidate, voter, MessageType::MsgRequestVote, term);
    assert_eq!((status.term, status.vote), (term, 0));

    cluster.run(60);
    assert!(cluster.leader(1).1.term >= term, "the region recovers");
}

#[test]
fn a_leader_is_replaced_if_only_its_liveness_heartbeats_arrive() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    cluster.split(1, "b", 2);
    cluster.run(30);
    cluster.muted = Some(1);
    let _write = cluster.begin_put(1, "k", "v");

    // Another region on the same stores works all the time, and must keep its leader.
    let other_term = cluster.leader(2).1.term;
    for _ in 0..60 {
        done(cluster.put(2, "a", "v"));
    }
    assert_eq!(cluster.leader(2).1.term, other_term);
    assert!(cluster.sleepers().is_empty(), "the followers are no longer bound");

    cluster.muted = None;
    cluster.muted_to = Some((1, leader));
    cluster.run(40);
    assert_ne!(cluster.leader(1).0, leader);
}

#[test]
fn a_leader_is_replaced_if_its_heartbeats_arrive_but_its_entries_cannot_be_sent() {
    let (mut cluster, leader, followers) = Cluster::idle();
    cluster.appends_lost_from = Some(leader);
    let _write = cluster.begin_put(1, "k", "v");
    cluster.run(60);
    assert_eq!(cluster.leader(1).0, leader, "the link may merely be slow");

    for follower in followers {
        let handle = cluster.machine(leader).store.handle();
        handle.report_unreachable(RegionId::new(1), PeerId::new(10 + follower));
    }
    cluster.run(10);
    assert_ne!(cluster.leader(1).0, leader);
}

#[test]
fn a_cut_link_keeps_no_replica_awake() {
    let (mut cluster, leader, [follower, _]) = Cluster::idle();
    cluster.broken_link = Some((leader, follower));
    assert!(cluster.region_messages() + cluster.region_messages() <= 4);
    assert_eq!(cluster.region_messages(), 0);
    assert_eq!((cluster.leader(1).0, cluster.sleepers()), (leader, vec![1, 2, 3]));
}

#[test]
fn a_dismissed_candidate_gets_the_commit_index_when_its_link_heals() {
    let (mut cluster, leader, [follower, _]) = Cluster::idle();
    let _write = cluster.begin_put(1, "k", "v");
    cluster.settle();
    cluster.broken_link = Some((leader, follower));
    cluster.run(40);
    let status = cluster.machine(follower).store.peer_statuses().remove(0);
    assert_eq!((status.leader, status.commit + 1), (0, status.last_index));
    assert_eq!(cluster.sleepers(), [1, 2, 3]);

    cluster.broken_link = None;
    cluster.run(8);
    assert_eq!(cluster.value_on(follower, "k").as_deref(), Some("v"));
}

#[test]
fn restarts_with_a_shorter_election_timeout_wait_for_the_longer_one_once() {
    let mut cluster = Cluster::new(1, 1);
    let ticks_without_votes = |cluster: &mut Cluster| {
        (1..100).find(|_| {
            cluster.run(1);
            cluster.machines[&1].store.store_context().liveness.is_restart_wait_over()
        })
    };
    cluster.reopen(1, RaftConfig { election_ticks: 50, ..config() });
    cluster.restart(1);
    cluster.restart(1);
    assert_eq!(ticks_without_votes(&mut cluster), Some(50));

    cluster.restart(1);
    cluster.clock.advance_ms(60_000);
    assert_eq!(ticks_without_votes(&mut cluster), Some(10), "a jump of the clock does not count");
}

#[test]
fn a_store_with_a_different_election_timeout_is_counted_once() {
    let (mut cluster, leader, [follower, _]) = Cluster::idle();
    cluster.reopen(follower, RaftConfig { election_ticks: 12, ..config() });
    cluster.run(20);
    let counters = cluster.machine(leader).store.handle().counters();
    assert_eq!(counters.election_timeout_mismatches.load(Ordering::Relaxed), 1);
}

#[test]
fn a_lease_has_no_gaps_on_a_slow_link() {
    const DELAY_TICKS: usize = 3;
    let config = RaftConfig::default();
    let region = metapb::Region { peers: vec![peer(11, 1), peer(12, 2)], ..Default::default() };
    let stores = [1, 2]
        .map(|id| StoreLiveness::new(StoreId::new(id), 1, &config, Duration::ZERO, Duration::ZERO));
    // The other store knows of no shared region, and responds all the same.
    stores[0].track(0, &region);

    let mut in_flight = VecDeque::from(vec![Vec::new(); DELAY_TICKS]);
    let mut lease = crate::lease::Lease::default();
    for tick in 1..100 {
        let now = Duration::from_millis(tick * config.tick_ms);
        if tick == 30 {
            lease.on_promise(PeerId::new(12), stores[0].status(StoreId::new(2)).granted.unwrap());
        }
        assert!(tick < 30 || stores[0].lease_expiry(&lease, &region, PeerId::new(11)) > Some(now));

        in_flight.push_back(
            stores
                .iter()
                .flat_map(|store| store.tick(now, &DiskHealth::new(1), SnapshotSpace::UNLIMITED))
                .collect(),
        );
        for heartbeat in in_flight.pop_front().unwrap() {
            for store in &stores {
                store.receive(&heartbeat, now);
            }
        }
    }
    let links = stores[0].link_stats(&StoreChecks::new(StoreId::new(1)), Duration::ZERO);
    assert_eq!(links[0].round_trip, Some(Duration::from_millis(600)));
}
