//! Stores with one region and fake replicas. Store 1 leads. The simulator covers real replicas under faults.

use bytes::Bytes;
use skerry_proto::metapb::PeerRole::{self, DemotingVoter, IncomingVoter, Learner, Voter};
use skerry_proto::metapb::{Peer, Region, RegionEpoch};

use super::*;
use crate::fixtures::FakeReplicas;
use crate::mvcc::{Changes, Key, Lock, LockKind};
use crate::storage::ApiVersion;

struct Cluster {
    region: Region,
    stores: BTreeMap<u64, (Arc<FakeReplicas>, Arc<ResolvedTs>)>,
}

impl Cluster {
    fn new(roles: &[PeerRole]) -> Cluster {
        let peer = |(id, role): (u64, &PeerRole)| Peer { id, store_id: id, role: (*role).into() };
        let region = Region {
            id: 9,
            end_key: encode_bound(b"x").into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: (1..).zip(roles).map(peer).collect(),
            ..Region::default()
        };
        let store = |peer: &Peer| {
            let store = FakeReplicas::new(&region, peer.id == 1);
            (
                peer.id,
                (store.clone(), ResolvedTs::new(peer.store(), store, ConcurrencyManager::new())),
            )
        };
        Cluster { stores: region.peers.iter().map(store).collect(), region }
    }

    fn replica(&self, store: u64) -> &FakeReplicas {
        &self.stores[&store].0
    }

    fn in_version(&self, version: u64) -> Region {
        Region { region_epoch: Some(RegionEpoch { conf_ver: 1, version }), ..self.region.clone() }
    }

    fn at(&self, store: u64) -> &ResolvedTs {
        &self.stores[&store].1
    }

    /// A round in which these stores answer. Returns the resolved timestamp of every store.
    fn round(&self, now: u64, answering: &[u64]) -> Vec<u64> {
        let round = self.at(1).begin_round(Ts::from(now)).unwrap();
        for (store, request) in &round.requests {
            if answering.contains(&store.get()) {
                self.at(1).on_response(request, self.at(store.get()).check_leader(request));
            }
        }
        self.at(1).finish_round(round);
        self.stores.keys().map(|store| self.at(*store).for_range(b"", b"").get()).collect()
    }

    fn serves(&self, store: u64, ts: u64) -> bool {
        let context =
            RequestContext::for_local_leader(&self.region, StoreId::new(store), ApiVersion::V1);
        self.at(store).view_at(&context, Ts::from(ts)).unwrap().is_some()
    }

    fn put_lock(&self, key: &str, lock: &Lock) {
        let mut changes = Changes::new();
        changes.put_lock(&Key::from_user_key(key.as_bytes()), lock);
        self.replica(1).apply(9, changes.into_batch());
    }
}

fn lock(kind: LockKind, start_ts: u64) -> Lock {
    Lock::new(kind, Bytes::from_static(b"a"), Ts::from(start_ts), 0)
}

#[test]
fn followers_and_learners_learn_a_confirmed_resolved_ts_one_round_later() {
    let cluster = Cluster::new(&[Voter, Voter, Voter, Learner]);
    assert_eq!(cluster.round(10, &[4]), [0, 0, 0, 0], "a learner has no vote");
    assert_eq!(cluster.round(20, &[2]), [20, 0, 0, 0]);
    assert_eq!(cluster.round(30, &[3, 4]), [30, 0, 20, 20]);
    assert!(cluster.serves(4, 20) && !cluster.serves(4, 21) && !cluster.serves(2, 20));
    assert_eq!(cluster.at(1).for_range(b"a", b"b"), Ts::from(30));
    assert_eq!(cluster.at(1).for_range(b"x", b""), Ts::ZERO, "no replica has these keys");
}

#[test]
fn while_voters_change_places_both_majorities_confirm() {
    let cluster = Cluster::new(&[Voter, DemotingVoter, IncomingVoter]);
    assert_eq!(cluster.round(10, &[2])[0], 0);
    assert_eq!(cluster.round(20, &[3])[0], 0);
    assert_eq!(cluster.round(30, &[2, 3])[0], 30);
}

#[test]
fn a_leader_that_an_election_or_a_split_has_overtaken_resolves_nothing() {
    let cluster = Cluster::new(&[Voter, Voter, Voter]);
    cluster.replica(2).set_term(9, 7, false);
    cluster.replica(3).restart(&cluster.in_version(2), 10);
    assert_eq!(cluster.round(10, &[2, 3]), [0, 0, 0]);
    cluster.replica(1).set_term(9, 7, false);
    assert_eq!(cluster.round(20, &[2, 3]), [0, 0, 0], "it does not lead in that term");
}

#[test]
fn a_follower_that_always_lags_advances_as_far_as_it_has_applied() {
    let cluster = Cluster::new(&[Voter, Voter]);
    let lagging = |step: u64| {
        cluster.replica(1).restart(&cluster.region, 12 + step);
        cluster.replica(2).restart(&cluster.region, 9 + step);
        cluster.round(10 * step, &[2])[1]
    };
    assert_eq!([1, 2, 3, 4, 5, 6].map(lagging), [0, 0, 0, 10, 10, 30]);
    assert!(cluster.serves(2, 30));
    cluster.replica(2).restart(&cluster.region, 14);
    assert!(!cluster.serves(2, 30), "an older replica has taken its place");
}

#[test]
fn a_read_for_another_range_or_store_goes_the_usual_way_and_a_replica_that_left_is_forgotten() {
    let cluster = Cluster::new(&[Voter]);
    cluster.round(10, &[]);
    let elsewhere =
        RequestContext::for_local_leader(&cluster.region, StoreId::new(2), ApiVersion::V1);
    assert!(cluster.at(1).view_at(&elsewhere, Ts::from(10)).unwrap().is_none());
    cluster.replica(1).restart(&cluster.in_version(2), 10);
    assert!(!cluster.serves(1, 10));
    cluster.replica(1).table().unregister(RegionId::new(9));
    cluster.round(20, &[]);
    assert!(cluster.at(1).followers.lock().is_empty());
}

#[test]
fn the_resolved_ts_stays_below_every_lock_that_may_change_data_and_never_falls() {
    let cluster = Cluster::new(&[Voter]);
    cluster.put_lock("a", &lock(LockKind::Pessimistic, 1));
    cluster.put_lock("y", &lock(LockKind::Put, 2));
    cluster.put_lock("b", &lock(LockKind::Delete, 5));
    assert_eq!(cluster.round(10, &[]), [5]);
    cluster.put_lock("b", &Lock { min_commit_ts: Ts::from(15), ..lock(LockKind::Delete, 5) });
    assert_eq!(cluster.round(20, &[]), [14]);
    cluster.put_lock("c", &lock(LockKind::Put, 3));
    assert_eq!(cluster.round(30, &[]), [14], "an old transaction that locks late commits late");
}

#[test]
fn a_one_phase_or_async_commit_lies_above_the_resolved_ts_and_holds_it_back_while_it_is_written() {
    let cluster = Cluster::new(&[Voter]);
    cluster.round(10, &[]);
    let locks = vec![(Key::from_user_key(b"a"), lock(LockKind::Put, 3))];
    let published = cluster.at(1).concurrency.publish(locks, Ts::from(4), Ts::ZERO).unwrap();
    assert_eq!(published.min_commit_ts(), Ts::from(11));
    assert_eq!(cluster.round(20, &[]), [10]);
    drop(published);
    assert_eq!(cluster.round(30, &[]), [30]);
}

#[test]
fn locks_from_before_the_election_count_and_too_many_stop_the_region_until_they_are_gone() {
    let cluster = Cluster::new(&[Voter]);
    cluster.put_lock("a", &lock(LockKind::Put, 50));
    assert_eq!(cluster.round(10, &[]), [10]);
    let long = "k".repeat(lock_table::BYTES_MAX);
    cluster.put_lock(&long, &lock(LockKind::Put, 90));
    assert_eq!(cluster.round(20, &[]), [10]);
    let mut changes = Changes::new();
    changes.delete_lock(&Key::from_user_key(long.as_bytes()), &lock(LockKind::Put, 90));
    cluster.replica(1).apply(9, changes.into_batch());
    assert_eq!(cluster.round(30, &[]), [10], "it is scanned once a second");
    assert_eq!(cluster.round(Ts::compose(1_000, 0).get(), &[]), [50]);
}

#[test]
fn an_etcd_tenant_is_resolved_without_a_leader_check() {
    let cluster = Cluster::new(&[Voter, Voter, Voter]);
    let [start_key, end_key] = [1, 2].map(|id| TenantId(id).start_key().to_vec().into());
    cluster.replica(1).restart(&Region { start_key, end_key, ..cluster.in_version(2) }, 10);
    assert!(cluster.at(1).begin_round(Ts::from(10)).unwrap().requests.is_empty());
    assert_eq!(cluster.at(1).for_range(b"", b"").get(), 10);
}

/// Returns a cluster whose region follows store 1, and so is in no request.
fn idle() -> Cluster {
    let cluster = Cluster::new(&[Voter, Voter, Learner]);
    cluster.round(10, &[2, 3]);
    cluster.round(20, &[2, 3]);
    assert!(
        cluster
            .at(1)
            .begin_round(25.into())
            .unwrap()
            .requests
            .values()
            .all(|request| request.regions.is_empty())
    );
    assert_eq!(cluster.round(30, &[2, 3]), [30, 20, 20]);
    cluster
}

#[test]
fn a_region_that_is_not_confirmed_stops_following_its_store() {
    let cluster = idle();
    assert_eq!(cluster.round(40, &[3]), [30, 20, 30]);
    assert_eq!(cluster.round(50, &[2, 3]), [50, 30, 30]);
    cluster.round(60, &[2, 3]);
    cluster.replica(2).set_term(9, 7, false);
    cluster.round(70, &[2, 3]);
    assert_eq!(cluster.round(80, &[2, 3]), [60, 60, 60]);
}

#[test]
fn a_store_that_has_restarted_confirms_nothing_until_it_has_the_whole_list() {
    let mut cluster = idle();
    let (replicas, resolved) = cluster.stores.get_mut(&2).unwrap();
    *resolved = ResolvedTs::new(StoreId::new(2), replicas.clone(), ConcurrencyManager::new());
    assert_eq!([40, 50].map(|now| cluster.round(now, &[2])[0]), [30, 50]);
}

#[test]
fn a_response_confirms_only_its_own_round() {
    let cluster = idle();
    let leader = cluster.at(1);
    let earlier = cluster.at(1).begin_round(40.into()).unwrap();
    let request = &earlier.requests[&StoreId::new(2)];
    let response = cluster.at(2).check_leader(request);
    let later = leader.begin_round(50.into()).unwrap();
    leader.on_response(request, response);
    leader.finish_round(earlier);
    leader.finish_round(later);
    assert_eq!(leader.for_range(b"", b"").get(), 30);
}

#[test]
fn a_follower_learns_of_a_removal_that_the_leader_has_forgotten() {
    let cluster = idle();
    cluster.replica(1).set_term(9, 7, false);
    let other =
        Region { id: 10, start_key: "y".into(), end_key: "z".into(), ..cluster.region.clone() };
    cluster.replica(1).restart(&other, 10);
    for term in 0..leaders::REMOVALS_MAX as u64 + 2 {
        cluster.replica(1).set_term(10, term, true);
        cluster.round(40, &[]);
    }
    assert_eq!(cluster.round(50, &[2])[1], 20);
}

#[test]
fn a_hold_keeps_only_its_own_range_back() {
    let cluster = idle();
    let _elsewhere = cluster.at(1).hold(KeyBounds::new(b"y", b""));
    let hold = cluster.at(1).hold(KeyBounds::new(b"a", b"b"));
    assert_eq!(cluster.round(40, &[2])[0], 30);
    drop(hold);
    assert_eq!(cluster.round(50, &[2])[0], 50);
}

#[test]
fn a_watch_is_woken_and_held_back_only_by_its_own_keys() {
    let cluster = idle();
    let range = KeyBounds::new(b"b", b"c");
    let ask = |request| cluster.at(1).region_states(Space::Transactional, range, &request, true);
    let RegionsResponse { session, sequence, .. } = ask(RegionsRequest::default()).0;
    let request = RegionsRequest { session, sequence, ..Default::default() };
    let mut wait = ask(request.clone()).1.expect("nothing has changed");

    for (key, now, lock_ts) in [("a", 40, None), ("b", 50, Some(45))] {
        cluster.put_lock(key, &lock(LockKind::Put, now - 5));
        assert!(futures_util::FutureExt::now_or_never(cluster.at(1).wait_for_demand()).is_some());
        cluster.round(now, &[2]);
        assert_eq!(wait.try_recv().is_err(), lock_ts.is_some());
        assert_eq!(ask(request.clone()).0.regions[0].lock_ts, lock_ts);
    }
}

#[test]
fn a_raw_write_is_sent_to_watches_but_not_to_followers() {
    let cluster = idle();
    let claims_after_round = |now: u64| {
        cluster.round(now, &[2, 3]);
        let next = cluster.at(1).begin_round(now.into()).unwrap();
        next.requests.values().map(|request| request.regions.len()).sum::<usize>()
    };
    let poll = |request| cluster.at(1).region_states(Space::Raw, KeyBounds::ALL, &request, false).0;
    let RegionsResponse { session, sequence, .. } = poll(RegionsRequest::default());

    cluster.replica(1).apply_raw_write(9);
    assert_eq!(claims_after_round(40), 0);
    let response = poll(RegionsRequest { session, sequence, ..Default::default() });
    assert_eq!(response.regions[0].written_index, 11);

    // This entry counts as a write to every space, and leaves no lock.
    cluster.replica(1).apply(9, Changes::new().into_batch());
    assert_eq!(claims_after_round(50), 2);
    assert_eq!(cluster.round(60, &[2, 3]), [60, 40, 40], "the followers lack that entry");
}

#[test]
fn a_watch_needs_only_a_majority_of_the_voters_that_responded_last_time() {
    let cluster = Cluster::new(&[Voter, Learner, Voter, Voter]);
    for (now, responding, expected) in [(10, [3, 4], 3), (20, [2, 4], 4)] {
        cluster.round(now, &responding);
        assert_eq!(cluster.at(1).quorum_stores(), BTreeSet::from([1, expected].map(StoreId::new)));
        assert_eq!(cluster.round(now + 1, &[expected])[0], now + 1);
    }
}

#[test]
fn a_lagging_replica_does_not_stop_the_timestamp_that_the_scheduler_gets() {
    let cluster = idle();
    cluster.replica(1).apply(9, Changes::new().into_batch());
    for now_ms in [60_000, 61_000] {
        cluster.round(Ts::compose(now_ms, 0).get(), &[2]);
    }
    assert_eq!(cluster.at(2).for_scheduler().physical_ms(), 60_000 - REPORTED_LAG_MS_MAX);
    assert_eq!(cluster.at(2).for_range(b"", b"").get(), 30);
    assert!(!cluster.serves(2, 31));
}

#[test]
fn a_lease_of_the_same_term_confirms_one_round_for_a_waiting_watch() {
    let cluster = Cluster::new(&[Voter, Voter, Voter]);
    let leader = cluster.at(1);
    let request = RegionsRequest { wanted_ts: u64::MAX, ..Default::default() };

    for (now, lease_term, expected) in
        [(10_u64, Some(6), 10), (20, None, 10), (30, Some(7), 10), (40, Some(6), 40)]
    {
        *cluster.replica(1).lease_term.lock() = lease_term;
        let _waiting = leader.region_states(Space::Raw, KeyBounds::ALL, &request, true);
        let round = leader.begin_round(Ts::from(now)).unwrap();
        leader.confirm_by_leases(Duration::from_millis(1));
        leader.finish_round(round);
        assert_eq!(leader.for_range(b"", b"").get(), expected);
    }
}
