//! Resolved timestamps. A replica has every commit up to its resolved timestamp, and serves such reads on its own.
//!
//! 1. A store begins a [`Round`] once a second, and whenever a watch waits for one. For each region that it leads it
//!    has a *read state*: a replica that has applied this index has all commits at or below this timestamp.
//! 2. It asks the other stores to confirm its leadership ([`ResolvedTs::check_leader`]). A majority validates the read state.
//! 3. The next round's request carries the read state to the followers. Each adopts it once it has applied the index.
//!    Watches get it at once ([`ResolvedTs::region_states`]).
//! 4. Any replica serves a stale read at once if its timestamp is resolved ([`ResolvedTs::view_at`]), ignoring all
//!    locks. A newer read goes through the leader as usual.
//!
//! A region without locks *follows* its store: one timestamp holds for all of them. Requests name only the regions that
//! have changed, and responses only those that are rejected. So an idle region costs nothing, and is not woken.
//!
//! | file | purpose |
//! | --- | --- |
//! | `leaders` | the regions that this store leads, and the proof of a round |
//! | `followers` | what other stores have said of the replicas here |
//! | `waiters` | the watches that wait for a round |
//!
//! **Invariant.** A read state counts only for the version of the region that it was computed for. After a merge the
//! region has keys whose locks it has not seen. Checked by
//! `a_read_for_another_range_or_store_goes_the_usual_way_and_a_replica_that_left_is_forgotten`.
//!
//! What it does not do: it persists nothing, so a restarted store has no resolved timestamp for two rounds, nor has a
//! region after a split or merge. It resolves no locks: an abandoned lock holds its region back until a reader, a watch
//! or garbage collection resolves it. It has no clock and no network (`skerry_server::tasks::resolved`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;

use bytes::Bytes;
use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_proto::backuppb::Space;
use skerry_proto::etcd::TenantId;
use skerry_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, ReadState};
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_proto::watchpb::{RegionsRequest, RegionsResponse};
use skerry_raftstore::engine::keys::data_range;
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::shared::lock_table::{self, Locks};
use skerry_raftstore::store::stored::StoredReplicas;

use self::followers::Followers;
use self::leaders::Leaders;
use self::waiters::Waiters;
use super::encode_bound;
use super::error::Result;
use super::timestamps::concurrency::ConcurrencyManager;
use crate::mvcc::{Key, Lock};
use crate::planted::planted;
use crate::storage::{RegionView, RequestContext};

mod followers;
mod leaders;
mod waiters;

/// The resolved timestamps of all replicas on a store.
pub struct ResolvedTs {
    store_id: StoreId,
    replicas: Arc<dyn StoredReplicas>,
    concurrency: Arc<ConcurrencyManager>,
    /// Never held while reading an engine. Taken before `followers`.
    state: Mutex<State>,
    followers: Mutex<Followers>,
}

#[derive(Default)]
struct State {
    leaders: Leaders,
    waiters: Waiters,
    holds: Vec<Weak<ResolvedTsHold>>,
    destructions: u64,
}

/// Keeps the resolved timestamps of a range from rising, for as long as it lives.
pub struct ResolvedTsHold {
    range: KeyRange,
    ts: Ts,
}

/// The result of [`ResolvedTs::oldest_lock`].
pub struct OldestLock {
    pub region_id: RegionId,
    /// As clients send it.
    pub key: Bytes,
    pub start_ts: Ts,
}

/// A round that awaits confirmation. Only the latest one can finish.
pub struct Round {
    /// The request to send to each other store.
    pub requests: BTreeMap<StoreId, CheckLeaderRequest>,
    /// The entries that were applied since the round before, if known.
    pub applied_entries: Option<usize>,
    sequence: u64,
}

impl ResolvedTs {
    pub fn new(
        store_id: StoreId,
        replicas: Arc<dyn StoredReplicas>,
        concurrency: Arc<ConcurrencyManager>,
    ) -> Arc<ResolvedTs> {
        let (state, followers) = Default::default();
        Arc::new(ResolvedTs { store_id, replicas, concurrency, state, followers })
    }

    /// Returns the timestamp of the latest round.
    pub fn round_ts(&self) -> Ts {
        self.state.lock().leaders.round_ts
    }

    pub fn replicas(&self) -> &Arc<dyn StoredReplicas> {
        &self.replicas
    }

    /// Step 1. `round_ts` is a timestamp that the scheduler gave before this call. Reads the engine for new leaders.
    pub fn begin_round(&self, now: Ts) -> Result<Round> {
        let table = self.replicas.table();
        let unscanned = self.state.lock().leaders.take_unscanned(table.take_changed_leaders(), now);
        for region_id in unscanned {
            table
                .track_locks(region_id, stored_resolved_ts_limit, || self.scan_locks(region_id))?;
        }
        self.concurrency.raise_max_ts(now);
        // Locks and holds leave memory only once their entries are in the table, so the table is read last.
        let in_memory = self.concurrency.locks_in(&KeyRange::default());
        let in_memory =
            in_memory.iter().filter_map(|(key, it)| Some((key.to_bytes(), resolved_ts_limit(it)?)));
        let State { leaders, waiters, holds, .. } = &mut *self.state.lock();
        holds.retain(|hold| hold.strong_count() > 0);
        let holds: Vec<_> = holds.iter().filter_map(Weak::upgrade).collect();
        let applied_entries = waiters.set_entries(table.take_entries());
        let sequence = leaders.begin_round(now, table.take_changed_leaders(), in_memory, &holds);
        let others = leaders.stores().into_iter().filter(|store| *store != self.store_id);
        let questions = others.map(|store| (store, leaders.build_request(self.store_id, store)));
        Ok(Round { requests: questions.collect(), applied_entries, sequence })
    }

    /// Returns `None` if there are too many.
    fn scan_locks(&self, region_id: RegionId) -> Result<Option<(u64, Locks)>> {
        let Some(replica) = self.replicas.replica(region_id)? else { return Ok(None) };
        let RegionView { view, region, .. } = &replica.view;
        let (start, end) = data_range(&region.start_key, &region.end_key);
        let mut cursor = view.cursor(ColumnFamily::Lock, &KeyRange { start, end })?;
        let mut is_valid = cursor.seek_to_first()?;
        let mut locks = Vec::new();
        let mut bytes = 0;
        while is_valid {
            bytes += lock_table::LOCK_BYTES + cursor.key().len();
            if bytes > lock_table::BYTES_MAX {
                return Ok(None);
            }
            locks.extend(
                stored_resolved_ts_limit(cursor.value())
                    .map(|ts| (Bytes::copy_from_slice(cursor.key()), ts)),
            );
            is_valid = cursor.next()?;
        }
        Ok(Some((replica.applied_index, locks)))
    }

    /// Returns the oldest lock that holds a region of this store's leaders below `ts`. Reads the engine only for
    /// regions that may have one.
    pub fn oldest_lock(&self, ts: Ts) -> Result<Option<OldestLock>> {
        let regions = self.state.lock().leaders.locked_below(ts);
        let mut oldest: Option<OldestLock> = None;
        for region_id in regions {
            let Some(replica) = self.replicas.replica(region_id)? else { continue };
            let RegionView { view, region, .. } = &replica.view;
            let (start, end) = data_range(&region.start_key, &region.end_key);
            let mut cursor = view.cursor(ColumnFamily::Lock, &KeyRange { start, end })?;
            let mut is_valid = cursor.seek_to_first()?;
            while is_valid {
                let lock = Lock::decode(cursor.value())?;
                let is_older = oldest.as_ref().is_none_or(|known| lock.start_ts < known.start_ts);
                if is_older && resolved_ts_limit(&lock).is_some_and(|limit| limit < ts) {
                    let key = Key::from_encoded(cursor.key()).user_key()?;
                    oldest = Some(OldestLock { region_id, key, start_ts: lock.start_ts });
                }
                is_valid = cursor.next()?;
            }
        }
        Ok(oldest)
    }

    /// Steps 2 and 3 at a follower.
    pub fn check_leader(&self, request: &CheckLeaderRequest) -> CheckLeaderResponse {
        self.followers.lock().check_leader(self.replicas.table(), request)
    }

    /// Records a response. One to an earlier round confirms nothing, but shortens the next request.
    pub fn on_response(&self, request: &CheckLeaderRequest, response: CheckLeaderResponse) {
        self.state.lock().leaders.on_response(request, response);
    }

    /// Whether the latest round needs no further responses.
    pub fn is_confirmed(&self) -> bool {
        self.state.lock().leaders.unconfirmed(self.store_id).next().is_none()
    }

    /// Ends a round, adopting the read states that a majority has confirmed.
    pub fn finish_round(&self, round: Round) {
        let State { leaders, waiters, .. } = &mut *self.state.lock();
        let Some(advanced) = leaders.finish_round(self.store_id, round.sequence) else { return };
        // The leaders' own replicas learn of it as followers do.
        let request = leaders.build_request(self.store_id, self.store_id);
        leaders.on_response(&request, self.check_leader(&request));
        waiters.wake(leaders.confirmed_ts, &advanced);
    }

    /// Resolves when a watch waits, and a round may end its wait. Wakes only its last caller.
    pub async fn wait_for_demand(&self) {
        poll_fn(|context| match self.state.lock().waiters.poll_demand(context) {
            Poll::Ready(true) => Poll::Ready(()),
            Poll::Ready(false) => self.replicas.table().poll_changed_leaders(context),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Resolves when a watch waits. Must be polled by the task of [`ResolvedTs::wait_for_demand`].
    pub async fn wait_for_watcher(&self) {
        poll_fn(|context| self.state.lock().waiters.poll_demand(context)).await;
    }

    /// Whether a region may advance in another round, although it has not changed.
    pub fn has_pending(&self) -> bool {
        self.state.lock().leaders.has_pending()
    }

    /// Returns the read states in `range` that have changed since the request's sequence. If there are none, also
    /// returns a future that resolves when it is time to ask again.
    pub fn region_states(
        &self,
        space: Space,
        range: KeyBounds<'_>,
        request: &RegionsRequest,
        may_wait: bool,
    ) -> (RegionsResponse, Option<oneshot::Receiver<()>>) {
        self.replicas.mark_watched();
        let State { leaders, waiters, destructions, .. } = &mut *self.state.lock();
        let it = RegionsResponse {
            destructions: *destructions,
            ..leaders.regions(space, range, request)
        };
        let is_urgent = it.ts < request.wanted_ts;
        let is_idle = request.wanted_ts == 0 && it.regions.is_empty() && it.removed.is_empty();
        let waits = may_wait && (is_urgent || is_idle);
        (it, waits.then(|| waiters.add(space, range, leaders.confirmed_ts, is_urgent)))
    }

    /// Holds `range` below every timestamp that is issued from now on.
    pub fn hold(&self, range: KeyBounds<'_>) -> Arc<ResolvedTsHold> {
        let mut state = self.state.lock();
        let hold = Arc::new(ResolvedTsHold { range: range.into(), ts: state.leaders.round_ts });
        state.holds.retain(|hold| hold.strong_count() > 0);
        state.holds.push(Arc::downgrade(&hold));
        hold
    }

    /// Notes that a range was destroyed without raft.
    pub fn on_range_destroyed(&self) {
        self.state.lock().destructions += 1;
        self.replicas.table().invalidate_locks();
    }

    /// Step 4: returns a view with all commits at or below `ts`. Returns `None` if the read must take the normal path,
    /// which also reports any error in the request's context.
    pub fn view_at(&self, context: &RequestContext, ts: Ts) -> Result<Option<RegionView>> {
        let state = self.read_state(context.region_id, context.epoch.version);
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
    pub fn for_region(&self, region: &Region) -> Ts {
        // No transaction can commit in an etcd tenant.
        if TenantId::from_region(region).is_some() {
            return self.state.lock().leaders.round_ts;
        }
        Ts::from(self.read_state(region.region_id(), region.epoch().version).safe_ts)
    }

    /// Returns the lowest resolved timestamp of the local replicas in a range of user keys, or 0 if there are none. An
    /// empty `end` is unbounded.
    pub fn for_range(&self, start: &[u8], end: &[u8]) -> Ts {
        if start.is_empty()
            && end.is_empty()
            && let Some(lowest) = self.followers.lock().min_resolved_ts(self.replicas.table())
        {
            return lowest;
        }
        let start = encode_bound(start);
        let end = encode_bound(end);
        let bounds = KeyBounds::new(&start, &end);
        let regions = self.replicas.stored_regions();
        let inside = regions.iter().filter(|region| region.bounds().overlaps(&bounds));
        inside.map(|region| self.for_region(region)).min().unwrap_or(Ts::ZERO)
    }

    fn read_state(&self, region_id: RegionId, version: u64) -> ReadState {
        let found = self.followers.lock().refresh(self.replicas.table(), region_id);
        found.filter(|(of, _)| *of == version).unwrap_or_default().1
    }
}

/// Returns the highest timestamp at which the lock's owner cannot commit a change, or `None` if it changes nothing.
pub(crate) fn resolved_ts_limit(lock: &Lock) -> Option<Ts> {
    lock.changes_data().then(|| lock.start_ts.next().max(lock.min_commit_ts).previous())
}

fn stored_resolved_ts_limit(lock: &[u8]) -> Option<Ts> {
    planted!(ResolvedPastLocks, return None);
    Lock::decode(lock).map_or(Some(Ts::ZERO), |lock| resolved_ts_limit(&lock))
}

#[cfg(test)]
mod tests;
