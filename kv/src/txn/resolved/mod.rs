//! Resolved timestamps: up to which timestamp a replica has every commit, so that it can be read without its leader.
//!
//! 1. From time to time a store begins a [`Round`] for the regions that it leads. For each it finds a *read state*: a
//!    replica that has applied this index has all commits at or below this timestamp.
//! 2. It asks the other stores whether it still leads ([`ResolvedTs::check`]). A majority makes the read state true.
//! 3. The question of the next round carries it to the other replicas. Each takes it when it has applied the index.
//! 4. A stale read is served at once, by any replica, if its timestamp is resolved ([`ResolvedTs::view_at`]). It
//!    passes all locks. A newer one asks the leader, as it would without all this.
//!
//! Everything is read from the engines ([`StoredReplicas`]): writes pay nothing for it, and quiet regions advance
//! without being woken.
//!
//! **Invariant.** A read state that was true stays true for every replica of its region, because a region only ever
//! loses keys. (A merge of regions would have to forget it.)
//!
//! What it does not do: it keeps nothing on disk, so a store that starts and a region that was split off have no
//! resolved timestamp for two rounds. It ends no locks: one that its client has left holds its region back until a
//! reader or garbage collection resolves it. It has no clock and no network ([`crate::net::resolved`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skerry_proto::kvrpcpb::{LeaderInfo, ReadState};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::stored::StoredReplicas;

use super::concurrency::Concurrency;
use super::encode_bound;
use super::error::Result;
use super::planted::Planted;
use crate::storage::{RegionView, RequestContext};

mod round;

pub use round::Round;

/// See the module. One for a store.
pub struct ResolvedTs {
    store_id: StoreId,
    replicas: Arc<dyn StoredReplicas>,
    concurrency: Arc<Concurrency>,
    /// No engine is read under it.
    progress: Mutex<BTreeMap<RegionId, Progress>>,
}

/// The read states of one replica.
#[derive(Default)]
struct Progress {
    /// The newest whose index it has applied.
    reached: ReadState,
    /// The oldest whose index it has not. A replica that always lags a little would never reach the newest.
    awaited: Option<ReadState>,
}

impl Progress {
    fn learn(&mut self, state: ReadState, applied_index: u64) {
        for state in self.awaited.take().into_iter().chain([state]) {
            if state.applied_index > applied_index {
                self.awaited.get_or_insert(state);
            } else if state.safe_ts > self.reached.safe_ts {
                self.reached = state;
            }
        }
    }
}

impl ResolvedTs {
    /// Nothing is resolved yet.
    pub fn new(
        store_id: StoreId,
        replicas: Arc<dyn StoredReplicas>,
        concurrency: Arc<Concurrency>,
    ) -> Arc<ResolvedTs> {
        Arc::new(ResolvedTs { store_id, replicas, concurrency, progress: Mutex::default() })
    }

    /// Step 1. `now` is a timestamp that the scheduler gave before this call. Reads the engines.
    pub fn begin(&self, now: Ts) -> Result<Round> {
        let regions = self.replicas.stored_regions();
        let here: BTreeSet<RegionId> = regions.iter().map(|region| region.region_id()).collect();
        self.progress().retain(|region_id, _| here.contains(region_id));
        Round::begin(self, &regions, now)
    }

    /// Steps 2 and 3 at a follower. Returns the regions whose leader it confirms. Reads the engines.
    pub fn check(&self, leaders: &[LeaderInfo]) -> Result<Vec<u64>> {
        let mut confirmed = Vec::new();
        for leader in leaders {
            let region_id = RegionId::new(leader.region_id);
            let Some(replica) = self.replicas.replica(region_id)? else { continue };
            let mut state = leader.read_state.unwrap_or_default();
            if self.has(Planted::ResolvedUnapplied) {
                state.applied_index = 0;
            }
            self.progress().entry(region_id).or_default().learn(state, replica.applied_index);
            // The epoch too: keys that were split off may have another leader while the term stays.
            let known = (replica.view.term.get(), replica.view.region.region_epoch);
            if known == (leader.term, leader.region_epoch) {
                confirmed.push(leader.region_id);
            }
        }
        Ok(confirmed)
    }

    /// Ends a round: what a majority has confirmed is resolved.
    pub fn finish(&self, round: Round) {
        for (region_id, state) in round.confirmed(self.has(Planted::ResolvedUnconfirmed)) {
            self.progress().entry(region_id).or_default().learn(state, state.applied_index);
        }
    }

    /// Step 4: a view with all commits at or below `ts`. Returns nothing if the read has to go the usual way, which
    /// also tells the client what is wrong with its context.
    pub fn view_at(&self, context: &RequestContext, ts: Ts) -> Result<Option<RegionView>> {
        let state = self.reached(context.region_id);
        if ts.get() > state.safe_ts || context.store_id != self.store_id {
            return Ok(None);
        }
        let replica = self.replicas.replica(context.region_id)?.filter(|replica| {
            // The replica that had reached the index may have been replaced by one with an older snapshot.
            replica.applied_index >= state.applied_index
                && replica.view.region.epoch().version == context.epoch.version
        });
        Ok(replica.map(|replica| replica.view.into()))
    }

    /// The resolved timestamp of the replica of a region; 0 if it has none.
    pub fn of_region(&self, region_id: RegionId) -> Ts {
        Ts::from(self.reached(region_id).safe_ts)
    }

    /// The lowest resolved timestamp of the replicas here between two user keys; 0 if there are none. An empty `end` is
    /// no bound.
    pub fn of_range(&self, start: &[u8], end: &[u8]) -> Ts {
        let (start, end) = (encode_bound(start), encode_bound(end));
        let (bounds, regions) = (KeyBounds::new(&start, &end), self.replicas.stored_regions());
        let inside = regions.iter().filter(|region| region.bounds().overlaps(&bounds));
        inside.map(|region| self.of_region(region.region_id())).min().unwrap_or(Ts::ZERO)
    }

    fn reached(&self, region_id: RegionId) -> ReadState {
        self.progress().get(&region_id).map(|progress| progress.reached).unwrap_or_default()
    }

    fn has(&self, bug: Planted) -> bool {
        self.concurrency.planted() == Some(bug)
    }

    fn progress(&self) -> MutexGuard<'_, BTreeMap<RegionId, Progress>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
