//! Store replacement in scheduler-driven runs: one store leaves the cluster, and another one joins.
//!
//! In every other seed a store is drained amid the faults, and a new one with an empty disk joins some time before or
//! after. The scheduler does the rest: it moves every replica away, never removes a needed voter, and marks the store
//! as a tombstone only when it is empty. By the end of the run it must have done so.

use super::placement::STORE_DOWN_AFTER;
use super::*;
use crate::invariants::{InvariantViolation, TOMBSTONE_STORE_IS_EMPTY, ensure, region_digests};
use crate::node::Node;
use crate::queue::Event;
use crate::trace::SECOND;
use crate::world::World;

/// The schedule and progress of the replacement.
pub(super) struct StoreReplacement {
    leaves_at: Moment,
    joins_at: Moment,
    /// The store that is drained, once it has been chosen.
    leaving_store: Option<StoreId>,
    has_joined: bool,
    /// Whether the leaving store has become a tombstone.
    is_tombstone: bool,
    rng: Rng,
}

impl StoreReplacement {
    /// Plans a replacement at random times.
    pub(super) fn from_seed(seed: u64) -> StoreReplacement {
        let mut rng = Rng::for_purpose(seed, "turnover");
        StoreReplacement {
            leaves_at: rng.between(8 * SECOND, 35 * SECOND),
            joins_at: rng.between(8 * SECOND, 35 * SECOND),
            leaving_store: None,
            has_joined: false,
            is_tombstone: false,
            rng,
        }
    }
}

impl Scheduler {
    /// Starts to drain a random store once the scheduled time has come, and returns the store.
    fn maybe_drain_store(&mut self, now: Moment) -> Option<StoreId> {
        let replacement = self.replacement.as_mut()?;
        if replacement.leaving_store.is_some() || now < replacement.leaves_at {
            return None;
        }

        let store = replacement.rng.choose(&self.stores).expect("there are stores");
        replacement.leaving_store = Some(store);
        self.decide(|cluster| cluster.placement.remove_store(store, false, clock_reading(now)));
        Some(store)
    }

    /// Starts to drain `store` without adding another. Any earlier replacement must have finished.
    pub(super) fn drain(&mut self, store: StoreId, now: Moment) {
        self.replacement = Some(StoreReplacement {
            leaves_at: now,
            joins_at: Moment::MAX,
            leaving_store: Some(store),
            has_joined: false,
            is_tombstone: false,
            rng: Rng::for_purpose(now, "turnover"),
        });
        self.decide(|cluster| cluster.placement.remove_store(store, false, clock_reading(now)));
    }

    /// Registers the new store once the scheduled time has come, and returns its id.
    fn maybe_add_store(&mut self, now: Moment) -> Option<StoreId> {
        let replacement = self.replacement.as_mut()?;
        if replacement.has_joined || now < replacement.joins_at {
            return None;
        }

        replacement.has_joined = true;
        let id = self.decide(|cluster| cluster.placement.allocate_ids(1));
        self.decide(|cluster| cluster.put_store(Some(store_record(id)), clock_reading(now)));
        self.stores.push(StoreId::new(id));
        Some(StoreId::new(id))
    }

    /// Returns the store that has just become a tombstone, and whether it was still sending heartbeats.
    fn take_tombstoned_store(&mut self, now: Moment) -> Option<(StoreId, bool)> {
        let replacement =
            self.replacement.as_mut().filter(|replacement| !replacement.is_tombstone)?;
        let store = replacement.leaving_store?;
        let record = self.cluster.placement.store(store).expect("the store is registered");
        replacement.is_tombstone = record.is_tombstone();
        let is_up = record.heartbeat_age(clock_reading(now)) <= STORE_DOWN_AFTER;
        replacement.is_tombstone.then_some((store, is_up))
    }

    /// Describes the remaining work if the leaving store is not a tombstone yet.
    pub(crate) fn pending_drain(&self, now: Moment) -> Option<String> {
        let replacement =
            self.replacement.as_ref().filter(|replacement| !replacement.is_tombstone)?;
        let store = replacement.leaving_store?;
        let progress = self
            .cluster
            .placement
            .drain_progress(store, clock_reading(now))
            .expect("the store is registered");
        let progress = progress.expect("the store is being drained");
        Some(format!("{store} is not a tombstone yet: {progress}"))
    }
}

impl World {
    /// Lets a store leave and another one join, when it is time.
    pub(crate) fn tick_store_replacement(&mut self) {
        if let Some(store) = self.scheduler.maybe_drain_store(self.now) {
            self.trace.count("store leaves");
            self.trace.log(self.now, "operator", || format!("drains {store}"));
        }

        if let Some(store) = self.scheduler.maybe_add_store(self.now) {
            self.trace.count("store joins");
            self.trace.log(self.now, "operator", || format!("adds {store}"));
            if self.settings.zones {
                self.scheduler.set_zone(store, super::zones::NEW_ZONE);
            }

            let node = self.nodes.len();
            self.nodes.push(Node::new(node, store));
            self.network.add_store();
            self.invariants.add_store();
            self.add_txn_store(node);
            self.queue.schedule(self.now, Event::Start { node });
        }
    }

    /// Checks that a store that has just become a tombstone has no voters. A store that was down is exempt: it learns
    /// of its removal only when it restarts.
    pub(crate) fn check_tombstoned_store(&mut self) -> Result<(), InvariantViolation> {
        let Some((store, is_up)) = self.scheduler.take_tombstoned_store(self.now) else {
            return Ok(());
        };
        self.trace.count("store buried");
        self.trace.log(self.now, "scheduler", || format!("marks {store} as a tombstone"));
        if !is_up {
            return Ok(());
        }

        let number = self.node_of(store.get()).expect("all stores are known");
        let view = self.nodes[number].disk().engine().view();
        let mut regions = region_digests(&*view).into_iter().map(|(region, ..)| region);
        let region_with_voter = regions
            .find(|region| region.peer_on_store(store).is_some_and(|peer| !peer.is_learner()));
        ensure(region_with_voter.is_none(), TOMBSTONE_STORE_IS_EMPTY, || {
            format!("{store} still has a voter of {region_with_voter:?}")
        })
    }
}
