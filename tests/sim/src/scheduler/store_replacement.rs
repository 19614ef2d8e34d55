//! A store leaves a governed cluster, and another one joins.
//!
//! In every other seed a store is drained amid the faults, and a new one with an empty disk joins some time before or
//! after. The scheduler does the rest: it moves every replica away, never removes a needed voter, and *buries*
//! (tombstones) the store only when it is empty. By the end of the run it must have done so.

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
    leaving_store: Option<StoreId>,
    has_joined: bool,
    is_tombstone: bool,
    rng: Rng,
}

impl StoreReplacement {
    /// Returns `None` for odd seeds.
    pub(super) fn from_seed(seed: u64) -> Option<StoreReplacement> {
        let mut rng = Rng::for_purpose(seed, "turnover");
        let mut some_time = || rng.between(8 * SECOND, 35 * SECOND);
        let leaves_at = some_time();
        let joins_at = some_time();
        let leaving_store = None;
        let has_joined = false;
        let is_tombstone = false;
        let turnover =
            StoreReplacement { leaves_at, joins_at, leaving_store, has_joined, is_tombstone, rng };
        seed.is_multiple_of(2).then_some(turnover)
    }
}

impl Scheduler {
    /// Begins to empty a store, if it is time.
    fn maybe_drain_store(&mut self, now: Moment) -> Option<StoreId> {
        let turnover = self.replacement.as_mut()?;
        if turnover.leaving_store.is_some() || now < turnover.leaves_at {
            return None;
        }
        let leaver = turnover.rng.choose(&self.stores).expect("there are stores");
        turnover.leaving_store = Some(leaver);
        self.decide(|cluster| cluster.remove_store(leaver, false, clock_reading(now)));
        Some(leaver)
    }

    /// Begins to empty `leaving_store`, for which no store joins. An earlier turnover must be over.
    pub(super) fn drain(&mut self, leaver: StoreId, now: Moment) {
        self.replacement = Some(StoreReplacement {
            leaves_at: now,
            joins_at: Moment::MAX,
            leaving_store: Some(leaver),
            has_joined: false,
            is_tombstone: false,
            rng: Rng::for_purpose(now, "turnover"),
        });
        self.decide(|cluster| cluster.remove_store(leaver, false, clock_reading(now)));
    }

    /// Registers a new store, if it is time.
    fn maybe_add_store(&mut self, now: Moment) -> Option<StoreId> {
        let turnover = self.replacement.as_mut()?;
        if turnover.has_joined || now < turnover.joins_at {
            return None;
        }
        turnover.has_joined = true;
        let id = self.decide(|cluster| cluster.allocate_ids(1));
        self.decide(|cluster| cluster.put_store(Some(store_record(id)), clock_reading(now)));
        self.stores.push(StoreId::new(id));
        Some(StoreId::new(id))
    }

    /// Returns the store that has just been buried, and whether it was still sending heartbeats.
    fn take_tombstoned_store(&mut self, now: Moment) -> Option<(StoreId, bool)> {
        let turnover = self.replacement.as_mut().filter(|turnover| !turnover.is_tombstone)?;
        let leaver = turnover.leaving_store?;
        let record = self.cluster.store(leaver).expect("it has registered");
        turnover.is_tombstone = record.is_tombstone();
        let is_heard = record.heartbeat_age(clock_reading(now)) <= STORE_DOWN_AFTER;
        turnover.is_tombstone.then_some((leaver, is_heard))
    }

    /// Describes the remaining work if the leaving store is not buried yet.
    pub(crate) fn pending_drain(&self, now: Moment) -> Option<String> {
        let turnover = self.replacement.as_ref().filter(|turnover| !turnover.is_tombstone)?;
        let leaver = turnover.leaving_store?;
        let leaving =
            self.cluster.drain_progress(leaver, clock_reading(now)).expect("it has registered");
        Some(format!("{leaver} is not buried: {}", leaving.expect("it is being emptied")))
    }
}

impl World {
    /// Lets a store leave and another one join, when it is time.
    pub(crate) fn tick_store_replacement(&mut self) {
        if let Some(leaver) = self.scheduler.maybe_drain_store(self.now) {
            self.trace.count("store leaves");
            self.trace.log(self.now, "operator", || format!("has {leaver} emptied"));
        }
        if let Some(newcomer) = self.scheduler.maybe_add_store(self.now) {
            self.trace.count("store joins");
            self.trace.log(self.now, "operator", || format!("has {newcomer} join"));
            if self.settings.zones {
                self.scheduler.set_zone(newcomer, super::zones::NEW_ZONE);
            }
            let node = self.nodes.len();
            self.nodes.push(Node::new(node, newcomer));
            self.network.add_store();
            self.invariants.add_store();
            self.queue.schedule(self.now, Event::Start { node });
        }
    }

    /// Checks that a store that has just been buried has no voters. A store that was down is exempt: it learns of its
    /// removal only when it comes back.
    pub(crate) fn check_tombstoned_store(&mut self) -> Result<(), InvariantViolation> {
        let Some((store, is_heard)) = self.scheduler.take_tombstoned_store(self.now) else {
            return Ok(());
        };
        self.trace.count("store buried");
        self.trace.log(self.now, "scheduler", || format!("buries {store}"));
        let number = self.node_of(store.get()).expect("all stores are known");
        let view = self.nodes[number].disk().engine().view();
        let regions = region_digests(&*view).into_iter().map(|(region, ..)| region);
        let votes = |region: &Region| {
            let own = region.peer_on_store(store);
            own.is_some_and(|peer| !peer.is_learner())
        };
        let left = regions.filter(votes).find(|_| is_heard);
        ensure(left.is_none(), TOMBSTONE_STORE_IS_EMPTY, || format!("{store} votes in {left:?}"))
    }
}
