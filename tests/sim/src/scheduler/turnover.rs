//! A store leaves a governed cluster, and another one joins.
//!
//! In every other seed a store is drained amid the faults, and a new one with an empty disk joins some time before or
//! after. The scheduler does the rest: it moves every replica away, never removes a needed voter, and *buries*
//! (tombstones) the store only when it is empty. By the end of the run it must have done so.

use super::governor::STORE_DOWN;
use super::*;
use crate::invariants::{Broken, EMPTY_WHEN_BURIED, hold, regions_of};
use crate::node::Node;
use crate::queue::Event;
use crate::trace::SECOND;
use crate::world::World;

/// The schedule and progress of the replacement.
pub(super) struct Turnover {
    leaves_at: Moment,
    joins_at: Moment,
    leaver: Option<StoreId>,
    has_joined: bool,
    is_buried: bool,
    rng: Rng,
}

impl Turnover {
    /// Returns `None` for odd seeds.
    pub(super) fn of_seed(seed: u64) -> Option<Turnover> {
        let mut rng = Rng::for_purpose(seed, "turnover");
        let mut some_time = || rng.between(8 * SECOND, 35 * SECOND);
        let (leaves_at, joins_at) = (some_time(), some_time());
        let (leaver, has_joined, is_buried) = (None, false, false);
        let turnover = Turnover { leaves_at, joins_at, leaver, has_joined, is_buried, rng };
        seed.is_multiple_of(2).then_some(turnover)
    }
}

impl Scheduler {
    /// Begins to empty a store, if it is time.
    fn send_off(&mut self, now: Moment) -> Option<StoreId> {
        let turnover = self.turnover.as_mut()?;
        if turnover.leaver.is_some() || now < turnover.leaves_at {
            return None;
        }
        let leaver = turnover.rng.pick(&self.stores).expect("there are stores");
        turnover.leaver = Some(leaver);
        self.decide(|cluster| cluster.remove_store(leaver, false, reading(now)));
        Some(leaver)
    }

    /// Begins to empty `leaver`, for which no store joins. An earlier turnover must be over.
    pub(super) fn drain(&mut self, leaver: StoreId, now: Moment) {
        self.turnover = Some(Turnover {
            leaves_at: now,
            joins_at: Moment::MAX,
            leaver: Some(leaver),
            has_joined: false,
            is_buried: false,
            rng: Rng::for_purpose(now, "turnover"),
        });
        self.decide(|cluster| cluster.remove_store(leaver, false, reading(now)));
    }

    /// Registers a new store, if it is time.
    fn take_in(&mut self, now: Moment) -> Option<StoreId> {
        let turnover = self.turnover.as_mut()?;
        if turnover.has_joined || now < turnover.joins_at {
            return None;
        }
        turnover.has_joined = true;
        let id = self.decide(|cluster| cluster.allocate_ids(1));
        self.register(StoreId::new(id), skerry_raftstore::engine::format::NEWEST, now);
        self.stores.push(StoreId::new(id));
        Some(StoreId::new(id))
    }

    /// Returns the store that has just been buried, and whether it was still sending heartbeats.
    fn burial(&mut self, now: Moment) -> Option<(StoreId, bool)> {
        let turnover = self.turnover.as_mut().filter(|turnover| !turnover.is_buried)?;
        let leaver = turnover.leaver?;
        let record = self.cluster.store(leaver).expect("it has registered");
        turnover.is_buried = record.is_tombstone();
        let is_heard = record.silence(reading(now)) <= STORE_DOWN;
        turnover.is_buried.then_some((leaver, is_heard))
    }

    /// Describes the remaining work if the leaving store is not buried yet.
    pub(crate) fn still_leaves(&self, now: Moment) -> Option<String> {
        let turnover = self.turnover.as_ref().filter(|turnover| !turnover.is_buried)?;
        let leaver = turnover.leaver?;
        let leaving = self.cluster.leaving(leaver, reading(now)).expect("it has registered");
        Some(format!("{leaver} is not buried: {}", leaving.expect("it is being emptied")))
    }
}

impl World {
    /// Lets a store leave and another one join, when it is time.
    pub(crate) fn turn_over(&mut self) {
        if let Some(leaver) = self.scheduler.send_off(self.now) {
            self.trace.count("store leaves");
            self.trace.tell(self.now, "operator", || format!("has {leaver} emptied"));
        }
        if let Some(newcomer) = self.scheduler.take_in(self.now) {
            self.trace.count("store joins");
            self.trace.tell(self.now, "operator", || format!("has {newcomer} join"));
            if self.settings.zones {
                self.scheduler.set_zone(newcomer, super::zones::NEW_ZONE);
            }
            let node = self.nodes.len();
            self.nodes.push(Node::new(node, newcomer));
            self.network.join();
            self.invariants.join();
            self.queue.plan(self.now, Event::Start { node });
        }
    }

    /// Checks that a store that has just been buried has no voters. A store that was down is exempt: it learns of its
    /// removal only when it comes back.
    pub(crate) fn check_buried_store(&mut self) -> Result<(), Broken> {
        let Some((store, is_heard)) = self.scheduler.burial(self.now) else { return Ok(()) };
        self.trace.count("store buried");
        self.trace.tell(self.now, "scheduler", || format!("buries {store}"));
        let number = self.node_of(store.get()).expect("all stores are known");
        let view = self.nodes[number].disk().engine().view();
        let regions = regions_of(&*view).into_iter().map(|(region, ..)| region);
        let votes = |region: &Region| {
            let own = region.peer_on_store(store);
            own.is_some_and(|peer| !peer.is_learner())
        };
        let left = regions.filter(votes).find(|_| is_heard);
        hold(left.is_none(), EMPTY_WHEN_BURIED, || format!("{store} votes in {left:?}"))
    }
}
