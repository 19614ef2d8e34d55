//! Corrupted replicas, in scheduler-driven runs with merges. A store stops, requests that the scheduler release it from
//! one of its replicas, as `skerry server` does, and restarts without that replica. If the region cannot spare the
//! replica, the store restarts unchanged.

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
    /// The store's incarnation when it stopped, which shows whether it has since restarted for another reason.
    incarnation: u64,
    /// The regions whose replicas the store wants to drop.
    regions: Vec<Region>,
}

impl World {
    /// Retries the release request of the corrupted store. If there is no such store, sometimes corrupts a replica.
    pub(super) fn tick_corruption(&mut self) {
        match self.corrupted_store.take() {
            Some(corrupted) if self.nodes[corrupted.node].incarnation == corrupted.incarnation => {
                self.request_release(corrupted)
            }
            // The store has restarted with its replicas.
            Some(_) => {}
            None if self.rng.below(1_000) < CORRUPTION_PER_MILLE => self.inject_corruption(),
            None => {}
        }
    }

    /// Stops a random store as if it had found one of its replicas corrupted. No data is actually changed.
    fn inject_corruption(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let region_ids: Vec<u64> =
            self.invariants.statuses(node).map(|status| status.region.id).collect();
        let Some(region_id) = self.rng.choose(&region_ids) else { return };
        if !self.nodes[node].is_active(self.now)
            || !self.count_if_enabled("fault: corrupted replica")
        {
            return;
        }

        self.last_fault_at = self.now + RELEASE_TIMEOUT;
        self.kill_until(node, self.last_fault_at);
        let corrupted = &self.nodes[node];
        // Cancel any pending power loss, so that the repair can write.
        corrupted.disk().fail_after_writes(u64::MAX);

        let regions =
            repair::affected_regions(&*corrupted.disk().engine(), |region| region.id == region_id)
                .expect("in-memory reads succeed");
        for region in &regions {
            self.scheduler.invariants.corrupted(region, corrupted.id);
        }
        self.trace.log(self.now, corrupted.id, || format!("finds r{region_id} corrupted"));
        self.corrupted_store =
            Some(CorruptedStore { node, incarnation: corrupted.incarnation, regions });
    }

    /// Sends the release request. If the scheduler agrees, drops the replicas and restarts the store.
    fn request_release(&mut self, corrupted: CorruptedStore) {
        let store = self.nodes[corrupted.node].id;
        let now = clock_reading(self.now);
        let replicas = corrupted.regions.iter().map(|region| CorruptedReplica::new(region, store));
        let request = ReleaseRequest {
            cluster_id: 1,
            address: store_record(store.get()).address,
            what: "a table".to_string(),
            kind: None,
            replicas: Some(replicas.collect()),
        };

        let response = self
            .scheduler
            .decide(|cluster| cluster.release_corrupted_replicas(store, &request, now));
        if response != ReleaseResponse::Done {
            self.corrupted_store = Some(corrupted);
            return;
        }

        self.trace.count("corrupted replica given up");
        let engine = self.nodes[corrupted.node].disk().engine();
        repair::tombstone_replicas(&*engine, store, &corrupted.regions)
            .expect("in-memory writes succeed");
        self.queue.schedule(self.now, Event::Start { node: corrupted.node });
    }
}
