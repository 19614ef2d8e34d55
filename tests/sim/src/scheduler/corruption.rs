//! Corrupted replicas, in governed runs with merges: a store stops, asks to be released from one of its replicas as
//! `skerry server` does, and starts without it. If the region cannot do without the replica, it starts as it was.

use skerry_raftstore::store::repair;
use skerry_scheduler::cluster::corruption::{CorruptedReplica, Release, Request};

use super::*;
use crate::queue::Event;
use crate::trace::SECOND;
use crate::world::World;

/// How often corruption is found, per thousand scheduler ticks.
const CORRUPTIONS: u64 = 10;

/// How long a store waits to be released.
const PATIENCE: Moment = 5 * SECOND;

/// A stopped store that waits to be released.
pub(crate) struct Healing {
    node: usize,
    /// Its life when it stopped. It may start again for other reasons.
    life: u64,
    regions: Vec<Region>,
}

impl World {
    pub(super) fn step_healing(&mut self) {
        match self.healing.take() {
            Some(healing) if self.nodes[healing.node].life == healing.life => {
                self.ask_for_release(healing)
            }
            Some(_) => {}
            None if self.rng.below(1_000) < CORRUPTIONS => self.find_corruption(),
            None => {}
        }
    }

    fn find_corruption(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let ids: Vec<u64> = self.invariants.shown(node).map(|status| status.region.id).collect();
        let Some(id) = self.rng.pick(&ids).filter(|_| self.nodes[node].is_awake(self.now)) else {
            return;
        };
        self.troubled_at = self.now + PATIENCE;
        self.kill_until(node, self.troubled_at);
        let corrupted = &self.nodes[node];
        corrupted.disk().pull_plug_after(u64::MAX);
        let regions = repair::concerned(&*corrupted.disk().engine(), |it| it.id == id)
            .expect("memory is read");
        regions.iter().for_each(|region| self.scheduler.overseer.corrupted(region, corrupted.id));
        self.trace.tell(self.now, corrupted.id, || format!("finds r{id} corrupted"));
        self.healing = Some(Healing { node, life: corrupted.life, regions });
    }

    fn ask_for_release(&mut self, healing: Healing) {
        let (store, now) = (self.nodes[healing.node].id, reading(self.now));
        let replicas = Some(
            healing.regions.iter().map(|region| CorruptedReplica::of(region, store)).collect(),
        );
        let address = store_record(store.get()).address;
        let request = Request { cluster_id: 1, address, what: "a table".to_string(), replicas };
        if self.scheduler.decide(|cluster| cluster.release(store, &request, now)) != Release::Done {
            self.healing = Some(healing);
            return;
        }
        self.trace.count("corrupted replica given up");
        let engine = self.nodes[healing.node].disk().engine();
        repair::give_up(&*engine, store, &healing.regions).expect("memory takes everything");
        self.queue.plan(self.now, Event::Start { node: healing.node });
    }
}
