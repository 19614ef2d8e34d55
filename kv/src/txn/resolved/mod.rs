//! Resolved timestamps. A replica has every commit up to its resolved timestamp, and serves such reads on its own.
//!
//! 1. A store periodically starts a [`Round`] for the regions it leads. For each it computes a *read state*: any
//!    replica that has applied this index has all commits at or below this timestamp.
//! 2. It asks the other stores to confirm its leadership ([`ResolvedTs::check`]). A majority validates the read state.
//! 3. The next round's request carries the read state to the followers. Each adopts it once it has applied the index.
//! 4. Any replica serves a stale read at once if its timestamp is resolved ([`ResolvedTs::view_at`]), ignoring all
//!    locks. A newer read goes through the leader as usual.
//!
//! Everything is read from the engines ([`StoredReplicas`]): writes pay nothing for it, and quiet regions advance
//! without being woken.
//!
//! **Invariant.** A read state counts only for the version of the region that it was computed for. After a merge the
//! region has keys whose locks it has not seen. Checked by
//! `a_read_for_another_range_or_store_goes_the_usual_way_and_a_replica_that_left_is_forgotten`.
//!
//! What it does not do: it persists nothing, so a restarted store has no resolved timestamp for two rounds, nor has a
//! region after a split or merge. It resolves no locks: an abandoned lock holds its region back until a reader or
//! garbage collection resolves it. It has no clock and no network ([`crate::tasks::resolved`]).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skerry_proto::etcd::TenantId;
use skerry_proto::kvrpcpb::{LeaderInfo, ReadState};
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::store::stored::StoredReplicas;

use super::encode_bound;
use super::error::Result;
use super::timestamps::concurrency::Concurrency;
use crate::planted::planted;
use crate::storage::{RegionView, RequestContext};

mod round;

pub use round::Round;

/// The resolved timestamps of all replicas on a store.
pub struct ResolvedTs {
    store_id: StoreId,
    replicas: Arc<dyn StoredReplicas>,
    concurrency: Arc<Concurrency>,
    /// The timestamp of the latest round. It holds for etcd's tenants, where no transaction can commit.
    began_at: AtomicU64,
    /// Never held while reading an engine.
    progress: Mutex<BTreeMap<RegionId, Progress>>,
}

/// The read states of one replica.
#[derive(Default)]
struct Progress {
    /// The version of the region that the states are for.
    version: u64,
    /// The newest state whose index is applied.
    reached: ReadState,
    /// The oldest state whose index is not applied yet. A replica that always lags would never reach the newest.
    awaited: Option<ReadState>,
}

impl Progress {
    fn learn(&mut self, version: u64, state: ReadState, applied_index: u64) {
        planted!(ResolvedAcrossMerge, self.version = version);
        match version.cmp(&self.version) {
            Ordering::Less => return,
            Ordering::Equal => {}
            Ordering::Greater => *self = Progress { version, ..Progress::default() },
        }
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
    pub fn new(
        store_id: StoreId,
        replicas: Arc<dyn StoredReplicas>,
        concurrency: Arc<Concurrency>,
    ) -> Arc<ResolvedTs> {
        Arc::new(ResolvedTs {
            store_id,
            replicas,
            concurrency,
            began_at: 0.into(),
            progress: Mutex::default(),
        })
    }

    pub fn replicas(&self) -> &Arc<dyn StoredReplicas> {
        &self.replicas
    }

    /// Step 1. `now` is a timestamp that the scheduler gave before this call. Reads the engines.
    pub fn begin(&self, now: Ts) -> Result<Round> {
        let mut regions = self.replicas.stored_regions();
        regions.retain(|region| TenantId::of_region(region).is_none());
        self.began_at.fetch_max(now.get(), Relaxed);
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
            let state = leader.read_state.unwrap_or_default();
            planted!(ResolvedUnapplied, let state = ReadState { applied_index: 0, ..state });
            let version = leader.region_epoch.unwrap_or_default().version;
            self.progress().entry(region_id).or_default().learn(
                version,
                state,
                replica.applied_index,
            );
            // The epoch too: keys that were split off may have another leader while the term stays.
            let known = (replica.view.term.get(), replica.view.region.region_epoch);
            if known == (leader.term, leader.region_epoch) {
                confirmed.push(leader.region_id);
            }
        }
        Ok(confirmed)
    }

    /// Ends a round, adopting the read states that a majority has confirmed.
    pub fn finish(&self, round: Round) {
        for (region, state) in round.confirmed() {
            let (region_id, version) = (region.region_id(), region.epoch().version);
            self.progress().entry(region_id).or_default().learn(
                version,
                state,
                state.applied_index,
            );
        }
    }

    /// Step 4: returns a view with all commits at or below `ts`. Returns `None` if the read must take the normal path,
    /// which also reports any error in the request's context.
    pub fn view_at(&self, context: &RequestContext, ts: Ts) -> Result<Option<RegionView>> {
        let state = self.reached(context.region_id, context.epoch.version);
        if ts.get() > state.safe_ts || context.store_id != self.store_id {
            return Ok(None);
        }
        let replica = self.replicas.replica(context.region_id)?.filter(|replica| {
            // The replica that had reached the index may have been replaced by one with an older snapshot.
            replica.applied_index >= state.applied_index
                && replica.view.region.epoch().version == context.epoch.version
        });
        Ok(replica.map(|replica| replica.view))
    }

    /// The resolved timestamp of the replica of a region; 0 if it has none.
    pub fn of_region(&self, region: &Region) -> Ts {
        if TenantId::of_region(region).is_some() {
            return Ts::from(self.began_at.load(Relaxed));
        }
        Ts::from(self.reached(region.region_id(), region.epoch().version).safe_ts)
    }

    /// Returns the lowest resolved timestamp of the local replicas in a range of user keys, or 0 if there are none. An
    /// empty `end` is unbounded.
    pub fn of_range(&self, start: &[u8], end: &[u8]) -> Ts {
        let (start, end) = (encode_bound(start), encode_bound(end));
        let (bounds, regions) = (KeyBounds::new(&start, &end), self.replicas.stored_regions());
        let inside = regions.iter().filter(|region| region.bounds().overlaps(&bounds));
        inside.map(|region| self.of_region(region)).min().unwrap_or(Ts::ZERO)
    }

    fn reached(&self, region_id: RegionId, version: u64) -> ReadState {
        let all = self.progress();
        let progress = all.get(&region_id).filter(|progress| progress.version == version);
        planted!(ResolvedAcrossMerge, let progress = all.get(&region_id));
        progress.map(|progress| progress.reached).unwrap_or_default()
    }

    fn progress(&self) -> MutexGuard<'_, BTreeMap<RegionId, Progress>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
