//! Stores with one region and fake replicas. Store 1 leads. The simulator covers real replicas under faults.

use bytes::Bytes;
use skerry_proto::metapb::PeerRole::{self, DemotingVoter, IncomingVoter, Learner, Voter};
use skerry_proto::metapb::{Peer, Region, RegionEpoch};
use skerry_proto::types::Term;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{Durability, Engine};
use skerry_raftstore::store::stored::StoredReplica;

use super::*;
use crate::mvcc::{Changes, Key, Lock, LockKind};
use crate::storage::ApiVersion;

struct Replica {
    engine: MemoryEngine,
    region: Region,
    term: u64,
    applied_index: u64,
    is_here: bool,
}

struct Store(Mutex<Replica>);

impl StoredReplicas for Store {
    fn stored_regions(&self) -> Vec<Arc<Region>> {
        let replica = self.0.lock().unwrap();
        Vec::from_iter(replica.is_here.then(|| Arc::new(replica.region.clone())))
    }

    fn leads(&self, _: RegionId) -> bool {
        true
    }

    fn replica(&self, _: RegionId) -> skerry_raftstore::Result<Option<StoredReplica>> {
        let it = self.0.lock().unwrap();
        let (view, region, term) =
            (it.engine.view(), Arc::new(it.region.clone()), Term::new(it.term));
        let view = RegionView { view, region, term, reads: Arc::default() };
        Ok(Some(StoredReplica { view, applied_index: it.applied_index, leads: it.term == 6 }))
    }
}

struct Cluster {
    region: Region,
    stores: BTreeMap<u64, (Arc<Store>, Arc<ResolvedTs>)>,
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
            let (engine, region) = (MemoryEngine::new(), region.clone());
            let replica = Replica { engine, region, term: 6, applied_index: 10, is_here: true };
            let store = Arc::new(Store(Mutex::new(replica)));
            (peer.id, (store.clone(), ResolvedTs::new(peer.store(), store, Concurrency::new())))
        };
        Cluster { stores: region.peers.iter().map(store).collect(), region }
    }

    fn replica(&self, store: u64) -> MutexGuard<'_, Replica> {
        self.stores[&store].0.0.lock().unwrap()
    }

    fn at(&self, store: u64) -> &ResolvedTs {
        &self.stores[&store].1
    }

    /// A round in which these stores answer. Returns the resolved timestamp of every store.
    fn round(&self, now: u64, answering: &[u64]) -> Vec<u64> {
        let mut round = self.at(1).begin(Ts::from(now)).unwrap();
        for (store, leaders) in round.questions.clone() {
            if answering.contains(&store.get()) {
                round.answered(store, &self.at(store.get()).check(&leaders).unwrap());
            }
        }
        self.at(1).finish(round);
        self.stores.keys().map(|store| self.at(*store).of_range(b"", b"").get()).collect()
    }

    fn serves(&self, store: u64, ts: u64) -> bool {
        let context = RequestContext::inside(&self.region, StoreId::new(store), ApiVersion::V1);
        self.at(store).view_at(&context, Ts::from(ts)).unwrap().is_some()
    }

    fn put_lock(&self, key: &str, lock: &Lock) {
        let mut changes = Changes::new();
        changes.put_lock(&Key::of(key.as_bytes()), lock);
        self.replica(1).engine.write(changes.into_batch(), Durability::Buffered).unwrap();
    }
}

fn lock(kind: LockKind, start_ts: u64) -> Lock {
    Lock::new(kind, Bytes::from_static(b"a"), Ts::from(start_ts), 0)
}

#[test]
fn followers_and_learners_learn_a_round_later_what_a_majority_has_confirmed() {
    let cluster = Cluster::new(&[Voter, Voter, Voter, Learner]);
    assert_eq!(cluster.round(10, &[4]), [0, 0, 0, 0], "a learner has no vote");
    assert_eq!(cluster.round(20, &[2]), [20, 0, 0, 0]);
    assert_eq!(cluster.round(30, &[3, 4]), [30, 0, 20, 20]);
    assert!(cluster.serves(4, 20) && !cluster.serves(4, 21) && !cluster.serves(2, 20));
    assert_eq!(cluster.at(1).of_range(b"a", b"b"), Ts::from(30));
    assert_eq!(cluster.at(1).of_range(b"x", b""), Ts::ZERO, "no replica has these keys");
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
    cluster.replica(2).term = 7;
    cluster.replica(3).region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
    assert_eq!(cluster.round(10, &[2, 3]), [0, 0, 0]);
    cluster.replica(1).term = 7;
    assert_eq!(cluster.round(20, &[2, 3]), [0, 0, 0], "it does not lead in that term");
}

#[test]
fn a_follower_that_always_lags_advances_as_far_as_it_has_applied() {
    let cluster = Cluster::new(&[Voter, Voter]);
    let lagging = |step: u64| {
        cluster.replica(1).applied_index = 12 + step;
        cluster.replica(2).applied_index = 9 + step;
        cluster.round(10 * step, &[2])[1]
    };
    assert_eq!([1, 2, 3, 4, 5, 6].map(lagging), [0, 0, 0, 10, 10, 30]);
    assert!(cluster.serves(2, 30));
    cluster.replica(2).applied_index -= 1;
    assert!(!cluster.serves(2, 30), "an older replica has taken its place");
}

#[test]
fn a_read_for_another_range_or_store_goes_the_usual_way_and_a_replica_that_left_is_forgotten() {
    let cluster = Cluster::new(&[Voter]);
    cluster.round(10, &[]);
    let elsewhere = RequestContext::inside(&cluster.region, StoreId::new(2), ApiVersion::V1);
    assert!(cluster.at(1).view_at(&elsewhere, Ts::from(10)).unwrap().is_none());
    cluster.replica(1).region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
    assert!(!cluster.serves(1, 10));
    cluster.replica(1).is_here = false;
    cluster.round(20, &[]);
    assert!(cluster.at(1).progress().is_empty());
}

#[test]
fn it_stays_below_every_lock_that_may_change_data_and_never_falls() {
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
fn a_shortcut_commits_above_it_and_holds_it_back_while_it_is_written() {
    let cluster = Cluster::new(&[Voter]);
    cluster.round(10, &[]);
    let locks = vec![(Key::of(b"a"), lock(LockKind::Put, 3))];
    let published = cluster.at(1).concurrency.publish(locks, Ts::from(4), Ts::ZERO).unwrap();
    assert_eq!(published.min_commit_ts(), Ts::from(11));
    assert_eq!(cluster.round(20, &[]), [10]);
    drop(published);
    assert_eq!(cluster.round(30, &[]), [30]);
}

#[test]
fn a_region_with_more_locks_than_a_round_looks_at_does_not_advance() {
    let cluster = Cluster::new(&[Voter]);
    (0..round::LOCKS_MAX)
        .for_each(|key| cluster.put_lock(&key.to_string(), &lock(LockKind::Lock, 1)));
    assert_eq!(cluster.round(10, &[]), [10]);
    cluster.put_lock("last", &lock(LockKind::Lock, 1));
    assert_eq!(cluster.round(20, &[]), [10]);
}

#[test]
fn an_etcd_tenant_is_resolved_without_a_question() {
    let cluster = Cluster::new(&[Voter, Voter, Voter]);
    cluster.replica(1).region.start_key = TenantId(1).start_key().to_vec().into();
    cluster.replica(1).region.end_key = TenantId(1).end_key().to_vec().into();
    assert!(cluster.at(1).begin(Ts::from(10)).unwrap().questions.is_empty());
    assert_eq!(cluster.at(1).of_range(b"", b"").get(), 10);
}
