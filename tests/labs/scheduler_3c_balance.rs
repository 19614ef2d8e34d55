//! Project 3C, moves for balance: which replica the scheduler moves, from where to where.
//!
//! The course tells its mock cluster how many regions of 10 MiB a store has. Here a store's size is the sum of its
//! regions, so each gets *ballast*: single-replica regions that are never moved, being under-replicated if more
//! replicas are wanted and too large otherwise. A source store has its ballast in one piece, others in many, because
//! the balancer samples only a few regions on each store.
//!
//! Repairs and the other balancers are off, and one move runs at a time. A move takes more steps than in the course:
//! a replica joins as a learner and is swapped for the old one through a joint configuration.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use skerry_proto::metapb::{self, Peer};
use skerry_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use skerry_proto::types::{RegionId, StoreId};
use skerry_scheduler::cluster::Cluster;
use skerry_scheduler::schedule::balance::BalancerName;
use skerry_scheduler::schedule::operator::{Operator, OperatorKind, Step, sorted_peers};
use skerry_scheduler::state::moment::Moment;

use crate::scheduler_3c::{CLUSTER, NOW, carry_out, cluster_of, region, register, report};

/// The size of the course's regions.
const USUAL: u64 = 10 << 20;

/// Enough rounds that a possible move is missed only once in a thousand runs.
const ROUNDS: usize = 20;

struct Balanced {
    cluster: Cluster,
    now: Moment,
    stores: BTreeSet<u64>,
    /// Stores that send no more heartbeats.
    silent: BTreeSet<u64>,
    reports: u64,
}

impl Balanced {
    fn new(replicas: u32) -> Balanced {
        let mut cluster = cluster_of(1);
        for balancer in [BalancerName::BalanceLeader, BalancerName::BalanceHotRegion] {
            carry_out(&mut cluster, NOW, |cluster| {
                cluster.placement.remove_balancer(balancer, None)
            });
        }
        let settings = json!({ "replica-schedule-limit": 0, "region-schedule-limit": 1 });
        let settings = settings.as_object().expect("written so a line above");
        carry_out(&mut cluster, NOW, |cluster| cluster.placement.change_settings(settings));
        let stores = BTreeSet::from([1]);
        let silent = BTreeSet::new();
        let mut lab = Balanced { cluster, now: NOW, stores, silent, reports: 0 };
        lab.set_replicas(replicas);
        lab
    }

    fn set_replicas(&mut self, replicas: u32) {
        let settings = metapb::Cluster { id: CLUSTER.get(), max_peer_count: replicas };
        carry_out(&mut self.cluster, self.now, |cluster| {
            cluster.placement.put_meta(Some(settings))
        });
    }

    /// Gives a store ballast worth `count` usual regions, as `pieces` regions of whole MiB.
    fn ballast(&mut self, store: u64, count: u64, pieces: u64) {
        if self.stores.insert(store) {
            register(&mut self.cluster, store);
        }
        for piece in 0..pieces {
            let id = store * 1_000 + piece;
            let key = |id: u64| format!("{id:08}").into_bytes();
            let region = region(id, (2, 2), (&key(id), &key(id + 1)), &[store]);
            let size = count * USUAL * (piece + 1) / pieces - count * USUAL * piece / pieces;
            self.hears(RegionHeartbeatRequest { approximate_size: size, ..report(region) });
        }
    }

    /// A store that moves come from.
    fn source(&mut self, store: u64, count: u64) {
        self.ballast(store, count, 1);
    }

    /// A store that no move needs to come from.
    fn other(&mut self, store: u64, count: u64) {
        self.ballast(store, count, count * 10);
    }

    /// A region of usual size on these stores, led from the first; one of its replicas may need a snapshot.
    fn region(&mut self, id: u64, stores: &[u64], pending: Option<u64>) {
        self.reports += 1;
        let key = |id: u64| format!("r{id}").into_bytes();
        let region = region(id, (2, self.reports), (&key(id), &key(id + 1)), stores);
        let pending = pending.and_then(|store| region.peer_on_store(StoreId::new(store)).copied());
        self.hears(RegionHeartbeatRequest {
            approximate_size: USUAL,
            pending_peers: pending.into_iter().collect(),
            ..report(region)
        });
    }

    fn hears(&mut self, report: RegionHeartbeatRequest) {
        self.cluster.placement.region_heartbeat(report, self.now).expect("the report is sound");
    }

    /// Stores stay silent until they count as down.
    fn take_down(&mut self, stores: &[u64]) {
        self.silent.extend(stores);
        let end = self.now.monotonic
            + self.cluster.placement.store_timeouts().down
            + Duration::from_secs(1);
        while self.now.monotonic < end {
            self.now.monotonic += Duration::from_secs(1);
            self.cluster.placement.detect_pause(self.now);
        }
    }

    /// Returns the move that the scheduler starts, if any, and cancels it for the next check.
    fn begun(&mut self) -> Option<Operator> {
        for _ in 0..ROUNDS {
            for store in self.stores.difference(&self.silent) {
                let stats = StoreStats { store_id: *store, ..StoreStats::default() };
                self.cluster.store_heartbeat(stats, self.now).expect("the store is registered");
            }

            let now = self.now;
            carry_out(&mut self.cluster, now, |cluster| cluster.tick(now));
            let begun = self.cluster.placement.operators().expect("bootstrapped").next().cloned();
            if let Some(operator) = begun {
                let ended = self.cluster.placement.cancel_operator(operator.region, "seen", now);
                ended.expect("it was running a line above");
                return Some(operator);
            }
        }

        None
    }

    /// Expects a move of a region's replica, and that its leader hands over first if it is the one that moves.
    fn moves(&mut self, id: u64, from: u64, to: u64) {
        let operator = self.begun().expect("the stores are uneven");
        assert_eq!((operator.name, operator.kind), ("balance-region", OperatorKind::Region));
        assert_eq!(operator.region, RegionId::new(id));
        let record = self.cluster.placement.region_by_id(operator.region).expect("bootstrapped");
        let record = record.expect("it was chosen just now");

        let before = sorted_peers(&record.region.peers);
        let stores = |peers: &[Peer]| peers.iter().map(|peer| peer.store_id).collect();
        let mut wanted: BTreeSet<u64> = stores(&before);
        assert!(wanted.remove(&from) && wanted.insert(to), "{operator}");
        let after = operator.steps.iter().fold(before, |peers, step| step.apply_to(&peers));
        assert_eq!(stores(&after), wanted, "{operator}");
        assert!(after.iter().all(|peer| !peer.is_learner()), "{operator}");

        let adds = |step: &Step| matches!(step, Step::AddLearner(new) if new.store_id == to);
        assert!(operator.steps.first().is_some_and(adds), "{operator}");
        let removes = |step: &Step| matches!(step, Step::RemovePeer(old) if old.store_id == from);
        assert!(operator.steps.last().is_some_and(removes), "{operator}");
        let hands_over =
            operator.steps.iter().position(|step| matches!(step, Step::TransferLeader(_)));
        let gives_vote_away =
            operator.steps.iter().position(|step| step.outgoing_voter().is_some());
        if record.has_leader_on(StoreId::new(from)) {
            assert!(hands_over.is_some() && hands_over < gives_vote_away, "{operator}")
        } else {
            assert_eq!(hands_over, None, "{operator}")
        }
    }

    fn stays(&mut self) {
        let begun = self.begun();
        assert!(begun.is_none(), "{}", begun.expect("checked on this line"));
    }
}

#[test]
fn test_replicas1_3c() {
    let mut lab = Balanced::new(1);
    lab.other(1, 6);
    lab.ballast(2, 8, 20);
    lab.other(3, 8);
    lab.source(4, 16);
    lab.region(2, &[4], None);
    lab.moves(2, 4, 1);

    // A store that is being drained is no target, so the second store is now the emptiest.
    let now = lab.now;
    carry_out(&mut lab.cluster, now, |cluster| {
        cluster.placement.remove_store(StoreId::new(1), false, now)
    });
    lab.ballast(2, 6, 20);
    lab.moves(2, 4, 2);

    // An under-replicated region is not moved for balance.
    lab.set_replicas(3);
    lab.stays();
    lab.set_replicas(1);
    lab.moves(2, 4, 2);
}

#[test]
fn test_replicas3_3c() {
    let mut lab = Balanced::new(3);
    lab.source(1, 16);
    lab.other(2, 15);
    lab.other(3, 14);
    lab.region(2, &[1, 2, 3], None);
    // Every store has a replica.
    lab.stays();
    lab.other(4, 2);
    lab.moves(2, 1, 4);
    lab.other(5, 1);
    lab.moves(2, 1, 5);
    lab.other(6, 0);
    lab.moves(2, 1, 6);

    lab.take_down(&[6]);
    lab.moves(2, 1, 5);
    lab.take_down(&[4, 5]);
    // Fuller than where the replicas are.
    lab.other(7, 20);
    lab.stays();
}

#[test]
fn test_replicas5_3c() {
    let mut lab = Balanced::new(5);
    for store in 1..=4 {
        lab.other(store, store + 3);
    }
    lab.source(5, 28);
    lab.region(2, &[1, 2, 3, 4, 5], None);
    lab.other(6, 1);
    lab.moves(2, 5, 6);
    // Not as empty as the sixth.
    lab.other(7, 5);
    lab.moves(2, 5, 6);

    lab.region(2, &[2, 3, 4, 5, 6], None);
    lab.moves(2, 5, 1);

    lab.source(11, 29);
    lab.other(12, 8);
    lab.other(13, 7);
    lab.region(2, &[2, 3, 11, 12, 13], None);
    lab.moves(2, 11, 6);
}

/// The balancer prefers a region whose replica on the source needs a snapshot anyway.
#[test]
fn test_replace_pending_region_3c() {
    let mut lab = Balanced::new(3);
    lab.source(1, 16);
    lab.other(2, 7);
    lab.other(3, 15);
    lab.other(4, 10);
    lab.region(2, &[1, 2, 3], None);
    lab.region(3, &[1, 2, 3], None);
    lab.region(4, &[2, 1, 3], Some(1));
    for _ in 0..ROUNDS {
        lab.moves(4, 1, 4);
    }
}
