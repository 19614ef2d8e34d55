//! Hibernation: when replicas fall asleep, what wakes them, and that they miss nothing.

use std::sync::atomic::Ordering;

use super::*;
use crate::store::wake_queue::{ELECTIONS_MAX, WAKES_PER_TICK};

const NO_STORES: [u64; 0] = [];

impl Cluster {
    /// A region of three replicas that all sleep.
    fn asleep() -> Cluster {
        let mut cluster = Cluster::with_leader(3, 3);
        done(cluster.put(1, "k", "old"));
        cluster.run(30);
        assert_eq!(cluster.sleepers(), [1, 2, 3]);
        cluster
    }

    /// A hibernating region with one follower cut off. Also returns the stores of the leader and of that follower.
    fn with_absent_member() -> (Cluster, u64, u64) {
        let mut cluster = Cluster::asleep();
        let leader = cluster.leader(1).0;
        let lost = 1 + leader % 3;
        cluster.cut_off(lost, true);
        assert_eq!(cluster.sent_in(40).0, 0, "the silence wakes neither of the others");
        (cluster, leader, lost)
    }

    /// Requests a store's periodic reports, and returns the down members in the first.
    fn reported_down(&mut self, store: u64) -> Vec<(PeerId, u64)> {
        self.machine(store).store.take_reports();
        self.machine(store).store.handle().report_regions(false);
        self.settle();
        self.machine(store).store.take_reports().remove(0).down
    }

    /// The stores whose replica of region 1 sleeps.
    pub(super) fn sleepers(&self) -> Vec<u64> {
        let sleeps = |machine: &Machine| {
            machine
                .store
                .peer_statuses()
                .iter()
                .any(|status| status.region.id == 1 && status.is_hibernating)
        };
        self.machines
            .iter()
            .filter(|(_, machine)| sleeps(machine))
            .map(|(store, _)| *store)
            .collect()
    }

    /// Each store's metric of sleeping replicas.
    fn counted_asleep(&self) -> Vec<u64> {
        let counters =
            self.machines.values().map(|machine| &machine.store.store_context().counters);
        counters.map(|counters| counters.replicas_hibernating.load(Ordering::Relaxed)).collect()
    }

    /// Counts the region messages and the store liveness heartbeats sent during `ticks`.
    pub(super) fn sent_in(&mut self, ticks: usize) -> (usize, usize) {
        self.sent_messages.clear();
        self.run(ticks);
        let of_stores = self.sent_messages.iter().filter(|message| message.region_id == 0).count();
        (self.sent_messages.len() - of_stores, of_stores)
    }

    pub(super) fn cut_off(&mut self, store: u64, is_cut_off: bool) {
        self.machine(store).is_cut_off = is_cut_off;
    }

    /// Returns the ticks until a store other than `former` leads.
    fn ticks_without(&mut self, former: u64) -> usize {
        (0..100)
            .find(|_| {
                self.run(1);
                self.leader(1).0 != former
            })
            .expect("another one is elected")
    }
}

#[test]
fn an_idle_region_hibernates_and_only_stores_exchange_heartbeats() {
    let mut cluster = Cluster::asleep();
    assert_eq!(cluster.sent_in(40), (0, 3 * 2 * 40 / 2));
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
}

#[test]
fn a_write_wakes_all_replicas_and_they_hibernate_again_later() {
    let mut cluster = Cluster::asleep();
    let term = cluster.leader(1).1.term;
    let _write = cluster.begin_put(1, "k", "new");
    cluster.settle();
    assert_eq!((cluster.sleepers(), cluster.counted_asleep()), (NO_STORES.to_vec(), vec![0, 0, 0]));
    cluster.run(ELECTION_TICKS);
    for store in 1..=3 {
        assert_eq!(cluster.value_on(store, "k").as_deref(), Some("new"));
    }
    cluster.run(20);
    assert_eq!((cluster.sleepers(), cluster.counted_asleep()), (vec![1, 2, 3], vec![1, 1, 1]));
    assert_eq!(cluster.leader(1).1.term, term, "there was no election");
}

#[test]
fn reads_at_any_replica_are_served_after_long_sleep() {
    let mut cluster = Cluster::asleep();
    for (store, consistency) in [(1, Consistency::Replica), (2, Consistency::Replica)] {
        cluster.run(30);
        assert_eq!(cluster.get(store, 1, "k", consistency).as_deref(), Some("old"));
    }
    cluster.run(30);
    let leader = cluster.leader(1).0;
    assert_eq!(cluster.get(leader, 1, "k", Consistency::Leader).as_deref(), Some("old"));
}

#[test]
fn a_hibernating_leader_serves_reads_without_waking() {
    let mut cluster = Cluster::asleep();
    let store = cluster.leader(1).0;
    let context = cluster.context(1);
    for _ in 0..40 {
        let reader = cluster.machine(store).store.handle().reader();
        assert!(matches!(reader.get(&context, RAW, &data_key(b"k")), Some(Ok(Ok(Some(_))))));
        assert_eq!(cluster.get(store, 1, "k", Consistency::Leader).as_deref(), Some("old"));
        assert_eq!(cluster.sleepers(), [1, 2, 3]);
    }
}

#[test]
fn a_dead_leader_is_replaced_as_soon_as_if_no_replica_had_slept() {
    let mut cluster = Cluster::asleep();
    let former = cluster.leader(1).0;
    cluster.cut_off(former, true);
    let ticks = cluster.ticks_without(former);
    assert!((10..=2 * 10 + 5).contains(&ticks), "{ticks}");
    done(cluster.put(1, "k", "new"));
    cluster.cut_off(former, false);
    cluster.run(30);
    assert_eq!(cluster.value_on(former, "k").as_deref(), Some("new"));
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
}

#[test]
fn a_hibernating_leader_reports_for_how_long_a_member_has_been_down() {
    let (mut cluster, leader, lost) = Cluster::with_absent_member();
    let (member, ticks) = cluster.reported_down(leader)[0];
    assert_eq!(member, PeerId::new(10 + lost));
    assert_eq!(cluster.sent_in(50).0, 0);
    assert_eq!(cluster.reported_down(leader), [(member, ticks + 50)]);

    cluster.cut_off(lost, false);
    cluster.run(40);
    let reports = cluster.machine(leader).store.take_reports();
    assert!(reports.last().expect("the recovery is reported").down.is_empty());
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
}

#[test]
fn a_long_absence_is_reported_about_once_per_report_interval() {
    let (mut cluster, leader, _) = Cluster::with_absent_member();
    cluster.run(3_000);
    cluster.machine(leader).store.take_reports();

    // Two report intervals, with a request every ten seconds.
    for _ in 0..12 {
        cluster.machine(leader).store.handle().report_regions(false);
        cluster.run(100);
    }
    assert_eq!(cluster.machine(leader).store.take_reports().len(), 2);
}

#[test]
fn an_idle_region_sends_no_messages_while_a_store_is_down() {
    let (mut cluster, leader, lost) = Cluster::with_absent_member();
    assert_eq!(cluster.reported_down(leader).len(), 1);
    done(cluster.put(1, "k", "new"));
    cluster.run(40);

    let handle = cluster.machine(leader).store.handle();
    handle.report_unreachable(RegionId::new(1), PeerId::new(10 + lost));
    assert_eq!(cluster.sent_in(100).0, 0);
}

#[test]
fn a_member_catches_up_when_a_one_way_partition_heals() {
    let mut cluster = Cluster::asleep();
    let (leader, before) = cluster.leader(1);
    let lost = 1 + leader % 3;

    // The follower misses the write but still hears its leader's store, so it has no reason to wake.
    cluster.broken_link = Some((lost, leader));
    cluster.muted_to = Some((1, lost));
    done(cluster.put(1, "k", "new"));
    cluster.run(60);
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
    assert_eq!(cluster.value_on(lost, "k").as_deref(), Some("old"));

    cluster.broken_link = None;
    cluster.muted_to = None;
    cluster.run(60);
    assert_eq!(cluster.value_on(lost, "k").as_deref(), Some("new"));
    assert_eq!((cluster.sleepers(), cluster.leader(1).1.term), (vec![1, 2, 3], before.term));
}

#[test]
fn a_region_stays_awake_for_an_absent_member_whose_store_has_returned() {
    let (mut cluster, leader, lost) = Cluster::with_absent_member();

    cluster.muted = Some(1);
    cluster.cut_off(lost, false);
    cluster.run(60);
    assert!(!cluster.sleepers().contains(&leader));
    assert_eq!(cluster.reported_down(leader).len(), 1);
}

#[test]
fn a_hibernating_leader_steps_down_when_a_second_store_goes_silent() {
    let (mut cluster, leader, lost) = Cluster::with_absent_member();
    cluster.cut_off(1 + lost % 3, true);
    cluster.run(40);
    assert!(!cluster.machine(leader).store.peer_statuses()[0].is_leader);
}

#[test]
fn leadership_is_not_transferred_to_an_absent_member() {
    let (mut cluster, _, lost) = Cluster::with_absent_member();
    let request = TransferLeaderRequest { peer: Some(peer(10 + lost, lost)), ..Default::default() };
    let outcome = cluster.admin(1, admin_request::Command::TransferLeader(request));
    assert!(matches!(outcome, Outcome::Refused(Refusal::Admin(_))), "{outcome:?}");
}

#[test]
fn regions_wake_a_few_per_tick_when_a_store_returns() {
    const REGIONS: u64 = 201;
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { workers: 1, ..config() });
    for first in (100..100 + REGIONS - 1).step_by(10) {
        let keys = (first..first + 10).map(|number| format!("k{number}").into()).collect();
        cluster.split_at(1, keys, first);
    }
    cluster.run(60);

    let leader = cluster.leader(1).0;
    let lost = 1 + leader % 3;
    let hibernating = |cluster: &Cluster| {
        let statuses = cluster.machines[&leader].store.peer_statuses();
        statuses.iter().filter(|status| status.is_hibernating).count()
    };
    cluster.cut_off(lost, true);
    cluster.run(60);
    assert_eq!(hibernating(&cluster) as u64, REGIONS);

    cluster.cut_off(lost, false);
    for _ in 0..8 {
        let before = hibernating(&cluster);
        cluster.run(1);
        let woken = before.saturating_sub(hibernating(&cluster));
        assert!(woken <= WAKES_PER_TICK, "{woken}");
    }
    assert!(hibernating(&cluster) < WAKES_PER_TICK, "only the first are hibernating again");
    cluster.run(60);
    assert_eq!(cluster.counted_asleep(), [REGIONS; 3]);
}

#[test]
fn elections_wait_for_earlier_ones_to_finish() {
    const REGIONS: u64 = 601;
    let config = RaftConfig { workers: 1, hibernate_after_ticks: 1, ..config() };
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&config);
    for first in (100..100 + REGIONS - 1).step_by(10) {
        let keys = (first..first + 10).map(|number| format!("k{number}").into()).collect();
        cluster.split_at(1, keys, first);
    }
    let (former, [one, other]) = cluster.leader_and_followers();
    let awake = |cluster: &Cluster, store: u64| {
        let statuses = cluster.machines[&store].store.peer_statuses();
        statuses.iter().filter(|status| !status.is_hibernating).count()
    };
    let leaders = |cluster: &Cluster, stores: &[u64]| -> u64 {
        stores
            .iter()
            .map(|store| cluster.machines[store].store.handle().leader_count() as u64)
            .sum()
    };

    // No election can finish while the other voter's worker is stalled.
    cluster.cut_off(former, true);
    cluster.run(8);
    cluster.hanging = Some((other, 0));
    cluster.run(6);
    assert_eq!(awake(&cluster, one), ELECTIONS_MAX);
    cluster.hanging = None;
    cluster.run(40);
    assert_eq!(leaders(&cluster, &[one, other]), REGIONS);

    // A store starts its replicas in the same way. Its data engine must not lose the splits.
    cluster
        .machine(former)
        .engine
        .write(WriteBatch::new(), crate::engine::Durability::Synced)
        .unwrap();
    cluster.cut_off(former, false);
    cluster.reopen(former, config.clone());
    cluster.settle();
    assert!(awake(&cluster, former) as u64 <= REGIONS / 2);
    cluster.reopen_all(&config);
    assert_eq!(leaders(&cluster, &[1, 2, 3]), REGIONS);

    // Candidates do not pile up while there is no majority, and the elections resume when it returns.
    cluster.cut_off(former, true);
    cluster.cut_off(other, true);
    cluster.run(150);
    assert!(awake(&cluster, one) < ELECTIONS_MAX + 50, "only the sweep wakes a few more");
    cluster.cut_off(other, false);
    cluster.run(80);
    assert_eq!(leaders(&cluster, &[one, other]), REGIONS);
}

#[test]
fn a_store_that_restarts_learns_the_leader_at_once() {
    let mut cluster = Cluster::asleep();
    let (leader, before) = cluster.leader(1);
    let started = 1 + leader % 3;
    cluster.restart(started);
    cluster.run(6);
    let statuses = cluster.machine(started).store.peer_statuses();
    assert_eq!((statuses[0].leader, statuses[0].term), (before.peer.id, before.term));
}

#[test]
fn a_follower_checks_its_membership_without_waking_the_others() {
    let mut cluster = Cluster::asleep();
    let alone = 1 + cluster.leader(1).0 % 3;
    let wake = WorkerMessage::Wake { region_id: RegionId::new(1) };
    cluster.machine(alone).store.handle.router.workers[0].push([wake]);
    assert_eq!((cluster.sent_in(8).0, cluster.sleepers().len()), (2, 2));
    assert_eq!((cluster.sent_in(30).0, cluster.sleepers().len()), (0, 3));
}

#[test]
fn a_region_hibernates_without_a_store_that_was_never_heard_from() {
    let mut cluster = Cluster::new(3, 3);
    cluster.cut_off(3, true);
    cluster.run(40);
    done(cluster.put(1, "k", "v"));
    cluster.run(60);
    assert_eq!(cluster.sleepers(), [1, 2]);
    cluster.cut_off(3, false);
    cluster.run(10);
    assert_eq!(cluster.value_on(3, "k").as_deref(), Some("v"));
}

#[test]
fn a_replica_that_was_removed_in_its_sleep_does_not_stay() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    let removed = 1 + leader % 3;
    cluster.split(1, "m", 50);
    cluster.run(30);

    // It gets no messages for region 1, while region 50 keeps liveness heartbeats flowing between the stores.
    cluster.muted_to = Some((1, removed));
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + removed, removed))]);
    cluster.run(100);
    assert_eq!(cluster.sleepers(), [1, 2, 3], "it cannot know");

    cluster.muted_to = None;
    // The sweep visits it every minute, and lets it ask after ten.
    cluster.run(12 * 600);
    assert!(
        !cluster.replicas(removed).iter().any(|replica| replica.starts_with("r1 ")),
        "it is gone"
    );
}

#[test]
fn a_replica_that_misses_its_removal_while_it_stays_awake_is_destroyed() {
    for hibernate_after_ticks in [0, 1_000_000] {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&RaftConfig { hibernate_after_ticks, ..config() });
        cluster.run(60);
        let removed = 1 + cluster.leader(1).0 % 3;

        // Region 50 keeps liveness heartbeats flowing between the stores, so the replica's promise never ends.
        cluster.split(1, "m", 50);
        cluster.run(30);
        cluster.muted_to = Some((1, removed));
        cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + removed, removed))]);
        cluster.run(20);
        assert_eq!(cluster.replicas(removed).len(), 2);

        cluster.muted_to = None;
        cluster.run(60);
        let replicas = cluster.replicas(removed);
        assert!(replicas.len() == 1 && replicas[0].starts_with("r50 "), "{replicas:?}");
    }
}

/// Otherwise the other region would have to wait ten minutes for the replica's own membership check.
#[test]
fn a_replica_that_was_removed_in_its_sleep_makes_room_when_its_range_is_wanted() {
    let mut cluster = Cluster::asleep();
    let removed = 1 + cluster.leader(1).0 % 3;
    cluster.muted_to = Some((1, removed));
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + removed, removed))]);
    cluster.split(1, "m", 50);
    cluster.run(60);
    assert_eq!(cluster.sleepers(), [1, 2, 3], "it cannot know");
    cluster.muted_to = None;
    cluster.change(50, &[(ConfChangeType::AddLearnerNode, peer(599, removed))]);
    cluster.run(60);
    let replicas = cluster.replicas(removed);
    assert!(replicas.len() == 1 && replicas[0].starts_with("r50 "), "{replicas:?}");
}

#[test]
fn a_new_scheduler_gets_reports_of_sleeping_regions_and_the_same_one_only_of_awake_ones() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    cluster.machine(leader).store.take_reports();
    for (include_hibernating, reports) in [(false, 0), (true, 1)] {
        let order = WorkerMessage::Report { include_hibernating };
        cluster.machine(leader).store.handle.router.workers[0].push([order]);
        cluster.settle();
        assert_eq!(cluster.machine(leader).store.take_reports().len(), reports);
        assert_eq!(cluster.sleepers(), [1, 2, 3]);
    }
}

#[test]
fn a_sleeping_leader_reports_every_five_minutes_without_waking_a_replica() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    // The first report is followed by one with the measured size.
    cluster.run(5 * 600);
    cluster.machine(leader).store.take_reports();
    cluster.run(5 * 600);
    assert_eq!(cluster.machine(leader).store.take_reports().len(), 1);
    assert_eq!(cluster.sleepers(), [1, 2, 3]);
}

#[test]
fn a_region_that_stays_idle_stops_repeating_its_report() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    cluster.run(18 * 600);
    cluster.machine(leader).store.take_reports();
    cluster.run(6 * 600);
    assert_eq!(cluster.machine(leader).store.take_reports().len(), 0);

    done(cluster.put(1, "k", "new"));
    cluster.run(2 * 600);
    assert!(!cluster.machine(leader).store.take_reports().is_empty());
}

#[test]
fn a_store_is_silent_while_one_of_its_workers_hangs() {
    let mut cluster = Cluster::new(3, 3);
    let two_workers = || RaftConfig { workers: 2, ..config() };
    for store in 1..=3 {
        cluster.reopen(store, two_workers());
    }
    cluster.run(40);

    // The other worker shares this region with the same stores, and could keep sending them liveness heartbeats.
    let former = cluster.leader(1).0;
    let worker_of = |cluster: &Cluster, region_id: u64| {
        cluster.machines[&former].store.store_context().worker_of(RegionId::new(region_id))
    };
    let worker = worker_of(&cluster, 1);
    let other = (50..).find(|region_id| worker_of(&cluster, *region_id) != worker);
    cluster.split(1, "m", other.expect("it has regions"));
    cluster.run(30);
    assert_eq!(cluster.counted_asleep(), [2, 2, 2]);
    assert_eq!(cluster.leader(1).0, former);

    cluster.hanging = Some((former, worker));
    let led_by = |cluster: &Cluster| {
        let others = cluster.machines.iter().filter(|(store, _)| **store != former);
        let mut statuses = others.flat_map(|(_, machine)| machine.store.peer_statuses());
        statuses.any(|status| status.region.id == 1 && status.is_leader)
    };

    let ticks = (0..100).find(|_| {
        cluster.run(1);
        led_by(&cluster)
    });
    assert!(ticks.is_some_and(|ticks| (10..=2 * 10 + 10).contains(&ticks)), "{ticks:?}");

    cluster.hanging = None;
    cluster.run(40);
    assert_eq!(cluster.counted_asleep(), [2, 2, 2]);
}

#[test]
fn stores_that_no_longer_share_a_region_exchange_no_messages() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    let emptied = 1 + leader % 3;

    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + emptied, emptied))]);
    // The sweep refreshes the set of neighbouring stores within a minute.
    cluster.run(2 * 600);
    cluster.sent_in(40);

    let concerns = |store: u64| {
        let peers =
            cluster.sent_messages.iter().flat_map(|message| [message.from_peer, message.to_peer]);
        peers.flatten().any(|peer| peer.store_id == store)
    };
    assert!(concerns(leader) && !concerns(emptied));
}

#[test]
fn log_truncation_wakes_no_follower() {
    let mut cluster = Cluster::asleep();
    let leader = cluster.leader(1).0;
    let mut order = |store: u64| {
        let message = WorkerMessage::ForceCompactLog { region_id: RegionId::new(1) };
        cluster.machine(store).store.handle.router.workers[0].push([message]);
        cluster.settle();
        cluster.sleepers()
    };
    for follower in (1..=3).filter(|store| *store != leader) {
        assert_eq!(order(follower), [1, 2, 3]);
    }
    assert!(!order(leader).contains(&leader), "it has heard of it");
}

#[test]
fn a_region_falls_back_to_plain_raft_while_only_liveness_heartbeats_are_lost() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.muted = Some(0);
    cluster.run(60);
    let former = cluster.leader(1).0;
    for _ in 0..20 {
        done(cluster.put(1, "k", "v"));
    }
    cluster.run(100);
    assert_eq!((cluster.leader(1).0, cluster.sleepers()), (former, NO_STORES.to_vec()));
    assert_eq!(cluster.get(former, 1, "k", Consistency::Leader).as_deref(), Some("v"));
    cluster.cut_off(former, true);
    cluster.ticks_without(former);
}
