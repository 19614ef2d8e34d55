//! Disks that cannot keep up with the load, and disks that hang.

use std::sync::atomic::Ordering;

use skerry_base::config::ByteSize;

use super::*;

/// A small limit on in-flight bytes.
const LIMIT: ByteSize = ByteSize::kib(16);

fn is_log_writer(actor: Actor) -> bool {
    matches!(actor, Actor::LogWriter)
}

fn is_applier(actor: Actor) -> bool {
    matches!(actor, Actor::Applier(_))
}

impl Cluster {
    /// Restarts all stores with a different configuration.
    pub(super) fn reopen_all(&mut self, config: &RaftConfig) {
        let stores: Vec<u64> = self.machines.keys().copied().collect();
        for store in stores {
            self.reopen(store, config.clone());
        }
        self.run(60);
    }

    /// Stalls the matching actor of this store.
    pub(super) fn hang(&mut self, store_id: u64, is_meant: impl Fn(Actor) -> bool) {
        let store = &self.machines[&store_id].store;
        let actor = (0..store.actor_count()).find(|actor| is_meant(store.actor_at(*actor)));
        self.hanging = Some((store_id, actor.expect("there is one")));
    }

    /// A cluster with small in-flight limits and no hang detection.
    pub(super) fn with_little_credit() -> Cluster {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&RaftConfig {
            workers: 1,
            apply_workers: 1,
            log_waiting_size_max: LIMIT,
            apply_waiting_size_max: LIMIT,
            message_size_max: ByteSize::kib(4),
            hang_ticks: 1_000,
            hang_ticks_max: 0,
            ..config()
        });
        cluster
    }

    /// Writes more than any credit allows for.
    pub(super) fn overload(&mut self) -> Vec<Receiver<Outcome<WriteReceipt>>> {
        let value = "v".repeat(LIMIT.as_usize() / 4);
        let mut responses = Vec::new();
        for number in 0..20 {
            responses.push(self.begin_put(1, &format!("k{number}"), &value));
            self.settle();
        }
        responses
    }
}

/// Regression: all of a replica's messages waited for the data engine. A write stall longer than an election timeout
/// cost a store all its leaders at once, which moved to stores under the same load.
#[test]
fn a_leader_keeps_leading_while_its_data_engine_stalls_and_writes_resume_afterwards() {
    let mut cluster = Cluster::with_little_credit();
    let (store, before) = cluster.leader(1);
    cluster.hang(store, is_applier);
    let responses = cluster.overload();
    cluster.run(40);
    let (leader, status) = cluster.leader(1);
    assert_eq!((leader, status.term), (store, before.term));
    cluster.hanging = None;
    cluster.run(10);
    for response in responses {
        assert!(matches!(response.try_recv(), Ok(Outcome::Done(_))));
    }
}

#[test]
fn a_store_with_a_slow_log_still_votes() {
    // One of the followers campaigns first, and cannot win if it is the slow one.
    for offset in [0, 1] {
        let mut cluster = Cluster::with_little_credit();
        let (store, before) = cluster.leader(1);
        let slow = (store + offset) % 3 + 1;
        cluster.hang(slow, is_applier);
        let _answers = cluster.overload();

        cluster.machine(store).is_cut_off = true;
        cluster.run(60);
        let (leader, status) = cluster.leader(1);
        assert!(status.term > before.term && ![store, slow].contains(&leader), "{status:?}");
    }
}

/// Regression: its heartbeats kept it the leader, while every write waited for the disk forever.
#[test]
fn a_leader_whose_disk_hangs_hands_over_and_writes_go_on() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.split(1, "m", 2);
    let (store, _) = cluster.leader(1);

    cluster.hang(store, is_log_writer);
    let unanswered = cluster.begin_put(1, "x", "1");
    cluster.run(config().hang_ticks as usize + 10);

    for (region_id, key) in [(1, "y"), (2, "b")] {
        assert_ne!(cluster.leader(region_id).0, store, "region {region_id}");
        done(cluster.put(region_id, key, "2"));
    }
    assert_eq!(cluster.value_on(cluster.leader(1).0, "x").as_deref(), Some("1"), "others had it");

    cluster.run(60);
    assert_ne!(cluster.leader(1).0, store, "and it does not seek to lead again");
    assert!(unanswered.try_recv().is_ok(), "in the end its client gets an outcome");

    cluster.hanging = None;
    cluster.run(60);
    assert_eq!(cluster.value_on(store, "y").as_deref(), Some("2"), "it follows when it can");
    cluster.hand_over(1, store);
}

#[test]
fn a_store_whose_worker_hangs_sends_clients_elsewhere() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { workers: 1, ..config() });
    let (store, _) = cluster.leader(1);
    let context = cluster.context(1);
    cluster.hang(store, |actor| matches!(actor, Actor::Worker(_)));
    cluster.run(4 * config().election_ticks);

    let (reply, outcomes) = cluster.reply::<RegionView>();
    cluster.send(store, context, CommandKind::Read { consistency: Consistency::Leader, reply });
    assert!(matches!(outcomes.try_recv(), Ok(Outcome::Refused(Refusal::NotLeader { .. }))));
}

/// Regression: accepting a snapshot wrote to the data engine on the log writer's thread, which all regions share.
#[test]
fn a_data_engine_that_stalls_does_not_hold_up_the_log() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.hang(4, is_applier);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(20);
    let store = &cluster.machines[&4].store;
    assert!(store.peer_statuses()[0].is_installing, "it waits for the data engine");
    assert_eq!(store.handle.router.log.take_now(1).len(), 0);
    cluster.hanging = None;
    cluster.run(20);
    assert!(!cluster.machines[&4].store.peer_statuses()[0].is_installing);
}

/// Found by simulator seed 22: stores that joined a region while it was awake exchanged no liveness heartbeats, so
/// their disks counted as no better than a hung one.
#[test]
fn a_leader_whose_disk_hangs_hands_over_to_recently_added_replicas() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};

    let mut cluster = Cluster::with_leader(5, 3);
    let (leader, status) = cluster.leader(1);
    for store in [4, 5] {
        cluster.change(1, &[(AddLearnerNode, peer(10 + store, store))]);
        cluster.run(5);
        cluster.change(1, &[(AddNode, peer(10 + store, store))]);
        // Keep the region awake, since falling asleep would start the liveness heartbeats anyway.
        done(cluster.put(1, "a", "1"));
    }
    for old in status.region.peers.iter().filter(|old| old.store_id != leader) {
        cluster.change(1, &[(RemoveNode, *old)]);
        done(cluster.put(1, "a", "2"));
    }
    cluster.hang(leader, is_log_writer);
    let _lost = cluster.begin_put(1, "a", "3");
    cluster.run(config().hang_ticks as usize + 20);
    assert_ne!(cluster.leader(1).0, leader);
}

/// The transfer target may still take over at any time, so this term can have no more leases.
#[test]
fn a_leader_regains_its_lease_in_a_new_term_after_a_failed_transfer() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, before) = cluster.leader(1);
    let transferee = leader % 3 + 1;

    cluster.muted_to = Some((1, transferee));
    let peer = Some(peer(10 + transferee, transferee));
    let request = TransferLeaderRequest { peer, ..TransferLeaderRequest::default() };
    done(cluster.admin(1, admin_request::Command::TransferLeader(request)));
    cluster.run(15);

    let (_, status) = cluster.leader(1);
    assert_eq!((status.term, status.lease), (before.term, None));

    cluster.muted_to = None;
    for _ in 0..60 {
        done(cluster.put(1, "a", "1"));
    }

    let (_, status) = cluster.leader(1);
    assert!(status.term > before.term && status.lease.is_some(), "{status:?}");
}

/// Regression: after one follower read, the leader's reads waited for all committed entries until the leader changed.
#[test]
fn a_follower_read_delays_leader_reads_only_for_a_while() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, _) = cluster.leader(1);
    done(cluster.put(1, "a", "1"));
    cluster.get(leader % 3 + 1, 1, "a", Consistency::Replica);

    let waits = |cluster: &mut Cluster| {
        cluster.hang(leader, is_applier);
        drop(cluster.begin_put(1, "b", "2"));
        cluster.settle();
        let (reply, answers) = cluster.reply::<RegionView>();
        let kind = CommandKind::Read { consistency: Consistency::Leader, reply };
        let context = cluster.context(1);
        cluster.send(leader, context, kind);
        cluster.settle();
        let waits = answers.try_recv().is_err();
        cluster.hanging = None;
        cluster.run(1);
        waits
    };

    assert!(waits(&mut cluster), "the follower may have served what the leader has not applied");

    for _ in 0..config().read_wait_ticks * 6 / 5 {
        done(cluster.put(1, "c", "3"));
    }
    assert!(!waits(&mut cluster));
}

impl Cluster {
    /// Records as many slow syncs on a store as occur between two ticks under load.
    fn was_slow(&self, store: u64) {
        let disk = &self.machines[&store].store.store_context().disk_health;
        for _ in 0..8 {
            disk.record_sync(Duration::from_millis(500));
        }
    }

    /// How often a store has handed a leadership over because of its disk.
    fn evicted(&self, store: u64) -> u64 {
        self.machines[&store].store.handle().counters().leaders_evicted.load(Ordering::Relaxed)
    }

    /// The leader of region 1 and both followers.
    pub(super) fn leader_and_followers(&self) -> (u64, [u64; 2]) {
        let leader = self.leader(1).0;
        let mut followers = (1..=3).filter(|store| *store != leader);
        (leader, std::array::from_fn(|_| followers.next().expect("two of three")))
    }
}

/// Every write would wait for its disk, which two of three do not need.
#[test]
fn a_leader_whose_disk_is_slow_hands_over_to_the_store_whose_disk_is_not() {
    let mut cluster = Cluster::with_leader(3, 3);
    // Of two eligible targets, it picks the last.
    let (leader, [fast, slow]) = cluster.leader_and_followers();
    for _ in 0..3 * config().election_ticks {
        for store in [leader, slow] {
            cluster.was_slow(store);
        }
        drop(cluster.begin_put(1, "k", "v"));
        cluster.run(1);
    }
    assert_eq!((cluster.leader(1).0, cluster.evicted(leader)), (fast, 1));
}

#[test]
fn a_leader_on_a_slow_disk_stays_there_rather_than_on_one_that_hangs() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, [slow, hanging]) = cluster.leader_and_followers();
    cluster.hang(hanging, is_log_writer);
    done(cluster.put(1, "k", "v"));
    cluster.run(config().hang_ticks as usize + 10);
    for _ in 0..3 * config().election_ticks {
        for store in [leader, slow] {
            cluster.was_slow(store);
        }
        cluster.run(1);
    }
    assert_eq!((cluster.leader(1).0, cluster.evicted(leader)), (leader, 0));
}
