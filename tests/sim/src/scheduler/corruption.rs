//! Corrupted replicas, in governed runs with merges: a store stops, asks to be released from one of its replicas as
//! `skerry server` does, and starts without it. If the region cannot do without the replica, it starts as it was.

use skerry_raftstore::store::repair;
use skerry_scheduler::cluster::corruption::{CorruptedReplica, ReleaseRequest, ReleaseResponse};

use super::*;
use crate::queue::Event;
use crate::trace::SECOND;
use crate::world::World;

/// How often corruption is found, per thousand scheduler ticks.
const CORRUPTION_PER_MILLE: u64 = 10;

/// How long a store waits to be released.
const RELEASE_TIMEOUT: Moment = 5 * SECOND;

/// A stopped store that waits to be released.
pub(crate) struct CorruptedStore {
    node: usize,
    /// Its life when it stopped. It may start again for other reasons.
    incarnation: u64,
    regions: Vec<Region>,
}

impl World {
    pub(super) fn tick_corruption(&mut self) {
        match self.corrupted_store.take() {
            Some(healing) if self.nodes[healing.node].incarnation == healing.incarnation => {
                self.request_release(healing)
            }
            Some(_) => {}
            None if self.rng.below(1_000) < CORRUPTION_PER_MILLE => self.inject_corruption(),
            None => {}
        }
    }

    fn inject_corruption(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let ids: Vec<u64> = self.invariants.statuses(node).map(|status| status.region.id).collect();
        let Some(id) = self.rng.choose(&ids).filter(|_| self.nodes[node].is_active(self.now))
        else {
            return;
        };
        self.last_fault_at = self.now + RELEASE_TIMEOUT;
        self.kill_until(node, self.last_fault_at);
        let corrupted = &self.nodes[node];
        corrupted.disk().fail_after_writes(u64::MAX);
        let regions = repair::affected_regions(&*corrupted.disk().engine(), |it| it.id == id)
            .expect("memory is read");
        for region in regions.iter() {
            self.scheduler.invariants.corrupted(region, corrupted.id);
        }
        self.trace.log(self.now, corrupted.id, || format!("finds r{id} corrupted"));
        self.corrupted_store =
            Some(CorruptedStore { node, incarnation: corrupted.incarnation, regions });
    }

    fn request_release(&mut self, healing: CorruptedStore) {
        let store = self.nodes[healing.node].id;
        let now = clock_reading(self.now);
        let replicas = Some(
            healing.regions.iter().map(|region| CorruptedReplica::new(region, store)).collect(),
        );
        let address = store_record(store.get()).address;
        let request = ReleaseRequest {
            cluster_id: 1,
            address,
            what: "a table".to_string(),
            kind: None,
            replicas,
        };
        if self.scheduler.decide(|cluster| cluster.release_corrupted_replicas(store, &request, now))
            != ReleaseResponse::Done
        {
            self.corrupted_store = Some(healing);
            return;
        }
        self.trace.count("corrupted replica given up");
        let engine = self.nodes[healing.node].disk().engine();
        repair::tombstone_replicas(&*engine, store, &healing.regions)
            .expect("memory takes everything");
        self.queue.schedule(self.now, Event::Start { node: healing.node });
    }
}
