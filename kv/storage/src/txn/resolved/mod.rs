//! Resolved timestamps. A replica has every commit up to its resolved timestamp, and serves such reads on its own.
//!
//! 1. A store begins a [`Round`] once a second, and whenever a watch waits for one. For each region that it leads it
//!    has a *read state*: a replica that has applied this index has all commits at or below this timestamp.
//! 2. It asks the other stores to confirm its leadership ([`ResolvedTs::check_leader`]). A majority validates the read
//!    state. If a watch is waiting, leases can do so sooner ([`ResolvedTs::confirm_by_leases`]).
//! 3. The next round's request carries the read state to the followers. Each adopts it once it has applied the index.
//!    Watches get it at once ([`ResolvedTs::region_states`]).
//! 4. Any replica serves a stale read at once if its timestamp is resolved ([`ResolvedTs::view_at`]), ignoring all
//!    locks. A newer read goes through the leader as usual.
//!
//! A region without locks *follows* its store: all such regions share one timestamp. Requests name only regions that
//! have changed, and responses only those that are rejected. So an idle region costs nothing, and is not woken.
//!
//! | file | purpose |
//! | --- | --- |
//! | `leaders` | the regions that this store leads, and the proof of a round |
//! | `followers` | the read states that leaders have sent for the local replicas |
//! | `waiters` | the watches that wait for a round |
//!
//! **Invariant.** A read state counts only for the version of the region that it was computed for. After a merge the
//! region has keys whose locks it has not seen. Checked by
//! `a_read_for_another_range_or_store_goes_the_usual_way_and_a_replica_that_left_is_forgotten`.
//!
//! Nothing is persisted, so a restarted store has no resolved timestamp for two rounds. The same holds for a region
//! after a split or merge. This module resolves no locks: an abandoned lock holds its region back until a reader, a
//! watch or garbage collection resolves it. The caller supplies the clock and the network
//! (`skerry_server::tasks::resolved`).

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};
use std::time::Duration;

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
use skerry_raftstore::shared::replica_table::AppliedState;
use skerry_raftstore::store::stored::StoredReplicas;

use self::followers::Followers;
use self::leaders::Leaders;
use self::waiters::Waiters;
use super::encode_bound;
use super::error::Result;
use super::timestamps::concurrency::ConcurrencyManager;
use crate::mvcc::{Key, Lock};
use crate::planted::planted_bug;
use crate::storage::{RegionView, RequestContext};

mod followers;
mod leaders;
mod waiters;

/// How far a replica that lags behind its leader can hold back the timestamp that is reported to the scheduler.
const REPORTED_LAG_MS_MAX: u64 = 20_000;

/// A generous estimate of the time to check one lease, and the most that a round spends on such checks.
const LEASE_CHECK_TIME: Duration = Duration::from_micros(1);
const LEASE_CHECKS_TIME_MAX: Duration = Duration::from_millis(5);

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
    /// The holds in order of creation, which is also the order of their timestamps.
    holds: Vec<Weak<ResolvedTsHold>>,
    /// The number of ranges that were destroyed without raft. Reported to watches.
    destructions: u64,
}

/// Keeps the resolved timestamps of a range from rising, for as long as it lives.
pub struct ResolvedTsHold {
    range: KeyRange,
    ts: Ts,
}

/// The oldest lock that holds back a resolved timestamp on this store.
pub struct OldestLock {
    pub region_id: RegionId,
    /// The locked user key.
    pub key: Bytes,
    pub start_ts: Ts,
}

/// A round that awaits confirmation. Only the latest one can finish.
pub struct Round {
    /// The request to send to each other store.
    pub requests: BTreeMap<StoreId, CheckLeaderRequest>,
    /// The number of entries applied since the previous round, if known.
    pub applied_entries: Option<usize>,
    sequence: u64,
}

impl ResolvedTs {
    pub fn new(
        store_id: StoreId,
        replicas: Arc<dyn StoredReplicas>,
        concurrency: Arc<ConcurrencyManager>,
    ) -> Arc<ResolvedTs> {
        Arc::new(ResolvedTs {
            store_id,
            replicas,
            concurrency,
            state: Mutex::default(),
            followers: Mutex::default(),
        })
    }

    /// Returns the timestamp of the latest round.
    pub fn round_ts(&self) -> Ts {
        self.state.lock().leaders.round_ts
    }

    pub fn replicas(&self) -> &Arc<dyn StoredReplicas> {
        &self.replicas
    }

    /// Begins a round at `now`, a timestamp that the scheduler issued before this call. Reads the engine for leaders
    /// whose locks are not tracked yet.
    pub fn begin_round(&self, now: Ts) -> Result<Round> {
        let table = self.replicas.table();
        let unscanned = self.state.lock().leaders.take_unscanned(table.take_changed_leaders(), now);
        for region_id in unscanned {
            table
                .track_locks(region_id, stored_resolved_ts_limit, || self.scan_locks(region_id))?;
        }

        // As for any read, raise `max_ts` before looking at locks: one that is published later commits above `now`.
        self.concurrency.raise_max_ts(now);

        // Locks and holds leave memory only once their entries are in the table, so the table is read last.
        let memory_locks = self.concurrency.locks_in(&KeyRange::default());
        let memory_locks = memory_locks
            .iter()
            .filter_map(|(key, lock)| Some((key.to_bytes(), resolved_ts_limit(lock)?)));

        let State { leaders, waiters, holds, .. } = &mut *self.state.lock();
        holds.retain(|hold| hold.strong_count() > 0);
        let holds: Vec<_> = holds.iter().filter_map(Weak::upgrade).collect();
        let applied_entries = waiters.set_entries(table.take_entries());
        let sequence = leaders.begin_round(now, table.take_changed_leaders(), memory_locks, &holds);

        let other_stores = leaders.stores().into_iter().filter(|store| *store != self.store_id);
        let requests =
            other_stores.map(|store| (store, leaders.build_request(self.store_id, store)));
        Ok(Round { requests: requests.collect(), applied_entries, sequence })
    }

    /// Reads a region's locks from the engine, and returns them with the applied index of that view. Returns `None` if
    /// the replica is gone, or has too many locks to track.
    fn scan_locks(&self, region_id: RegionId) -> Result<Option<(u64, Locks)>> {
        let Some(replica) = self.replicas.replica(region_id)? else { return Ok(None) };
        let RegionView { data: view, region, .. } = &replica.view;
        let range = data_range(&region.start_key, &region.end_key);

        let mut cursor = view.cursor(ColumnFamily::Lock, &range)?;
        let mut is_valid = cursor.seek_to_first()?;
        let mut locks = Vec::new();
        let mut bytes = 0;
        while is_valid {
            bytes += lock_table::LOCK_BYTES + cursor.key().len();
            if bytes > lock_table::BYTES_MAX {
                return Ok(None);
            }
            if let Some(limit) = stored_resolved_ts_limit(cursor.value()) {
                locks.push((Bytes::copy_from_slice(cursor.key()), limit));
            }
            is_valid = cursor.next()?;
        }
        Ok(Some((replica.applied_index, locks)))
    }

    /// Returns the oldest lock that keeps the resolved timestamp of a region led by this store below `ts`. Reads the
    /// engine only for regions that may have such a lock.
    pub fn oldest_lock(&self, ts: Ts) -> Result<Option<OldestLock>> {
        let regions = self.state.lock().leaders.locked_below(ts);
        let mut oldest: Option<OldestLock> = None;
        for region_id in regions {
            let Some(replica) = self.replicas.replica(region_id)? else { continue };
            let RegionView { data: view, region, .. } = &replica.view;
            let range = data_range(&region.start_key, &region.end_key);

            let mut cursor = view.cursor(ColumnFamily::Lock, &range)?;
            let mut is_valid = cursor.seek_to_first()?;
            while is_valid {
                let lock = Lock::decode(cursor.value())?;
                let is_older = oldest.as_ref().is_none_or(|oldest| lock.start_ts < oldest.start_ts);
                if is_older && resolved_ts_limit(&lock).is_some_and(|limit| limit < ts) {
                    let key = Key::from_encoded(cursor.key()).user_key()?;
                    oldest = Some(OldestLock { region_id, key, start_ts: lock.start_ts });
                }
                is_valid = cursor.next()?;
            }
        }
        Ok(oldest)
    }

    /// Handles a leading store's request: confirms or rejects its leaderships, and records their read states.
    pub fn check_leader(&self, request: &CheckLeaderRequest) -> CheckLeaderResponse {
        self.followers.lock().check_leader(self.replicas.table(), request)
    }

    /// Records another store's response. A response to an earlier round confirms nothing, but shortens the next
    /// request.
    pub fn on_response(&self, request: &CheckLeaderRequest, response: CheckLeaderResponse) {
        self.state.lock().leaders.on_response(request, response);
    }

    /// Returns a few stores whose responses are likely to confirm the latest round. A round that only serves a watch
    /// need not contact the others, because watches get read states from leaders.
    pub fn quorum_stores(&self) -> BTreeSet<StoreId> {
        self.state.lock().leaders.quorum_stores(self.store_id)
    }

    /// Confirms the latest round at once if every leader has a lease, as it would serve any other read. This visits all
    /// leaders, so it is done only for a waiting watch, and only if it is faster than the `round_trip` to other stores.
    pub fn confirm_by_leases(&self, round_trip: Duration) {
        let State { leaders, waiters, .. } = &mut *self.state.lock();
        let cost = LEASE_CHECK_TIME.mul_f64(leaders.region_count() as f64);
        if !waiters.is_empty() && cost <= round_trip.min(LEASE_CHECKS_TIME_MAX) {
            leaders.confirm_by_leases(|region, term| self.replicas.has_lease(region, term));
        }
    }

    /// Whether the latest round needs no further responses.
    pub fn is_confirmed(&self) -> bool {
        self.state.lock().leaders.unconfirmed(self.store_id).next().is_none()
    }

    /// Ends a round, adopting the read states that a majority has confirmed.
    pub fn finish_round(&self, round: Round) {
        let State { leaders, waiters, .. } = &mut *self.state.lock();
        let Some(advanced) = leaders.finish_round(self.store_id, round.sequence) else { return };

        // The leaders' own replicas receive the new read states in the same way as followers, but at once.
        let request = leaders.build_request(self.store_id, self.store_id);
        leaders.on_response(&request, self.check_leader(&request));
        waiters.wake(leaders.confirmed_ts, &advanced);
    }

    /// Waits until a watch is waiting and a new round could end its wait. Only the most recent caller is woken.
    pub async fn wait_for_demand(&self) {
        poll_fn(|context| {
            let mut state = self.state.lock();
            let is_urgent = ready!(state.waiters.poll_demand(context));
            if is_urgent {
                return Poll::Ready(());
            }
            self.replicas.table().poll_changed_leaders(context)
        })
        .await
    }

    /// Waits until any watch is waiting. Must be polled by the same task as [`ResolvedTs::wait_for_demand`].
    pub async fn wait_for_watcher(&self) {
        poll_fn(|context| self.state.lock().waiters.poll_demand(context)).await;
    }

    /// Whether a region may advance in another round, although it has not changed.
    pub fn has_pending(&self) -> bool {
        self.state.lock().leaders.has_pending()
    }

    /// Returns the read states in `range` that have changed since the request's sequence number.
    ///
    /// If `may_wait` is set and the response is of no use yet, because nothing has changed or the requested timestamp
    /// is not resolved, also returns a future that completes when the call should be repeated.
    pub fn region_states(
        &self,
        space: Space,
        range: KeyBounds<'_>,
        request: &RegionsRequest,
        may_wait: bool,
    ) -> (RegionsResponse, Option<oneshot::Receiver<()>>) {
        self.replicas.mark_watched();
        let State { leaders, waiters, destructions, .. } = &mut *self.state.lock();
        let response = RegionsResponse {
            destructions: *destructions,
            ..leaders.regions(space, range, request)
        };

        let is_urgent = response.ts < request.wanted_ts;
        let is_idle =
            request.wanted_ts == 0 && response.regions.is_empty() && response.removed.is_empty();
        if may_wait && (is_urgent || is_idle) {
            let wakeup = waiters.add(space, range, leaders.confirmed_ts, is_urgent);
            return (response, Some(wakeup));
        }
        (response, None)
    }

    /// Keeps the resolved timestamps of `range` below every timestamp issued from now on, until the hold is dropped.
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

    /// Returns a local view with all commits at or below `ts`. Returns `None` if the read must take the normal path,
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

    /// Like [`ResolvedTs::view_at`], but returns the replica's state in memory, and reads no engine.
    pub(crate) fn applied_at(&self, context: &RequestContext, ts: Ts) -> Option<AppliedState> {
        let state = self.read_state(context.region_id, context.epoch.version);
        let (applied, _) = self.replicas.table().get(context.region_id)?;
        let has_all_commits = ts.get() <= state.safe_ts
            && applied.index >= state.applied_index
            && applied.region.epoch().version == context.epoch.version;
        has_all_commits.then_some(applied)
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
        // The minimum over all keys is available without visiting every region.
        if start.is_empty()
            && end.is_empty()
            && let Some(lowest) =
                self.followers.lock().min_resolved_ts(self.replicas.table(), Ts::MAX)
        {
            return lowest;
        }

        let start = encode_bound(start);
        let end = encode_bound(end);
        let bounds = KeyBounds::new(&start, &end);
        let regions = self.replicas.stored_regions(bounds);
        regions.iter().map(|region| self.for_region(region)).min().unwrap_or(Ts::ZERO)
    }

    /// Returns the store's part of the cluster's `min-resolved-ts`. One lagging replica does not stop it: the region's
    /// other replicas serve such reads locally, and the lagging one falls back to a read index.
    pub fn for_scheduler(&self) -> Ts {
        let lag_max = Ts::compose(REPORTED_LAG_MS_MAX, 0);
        let lowest = self.followers.lock().min_resolved_ts(self.replicas.table(), lag_max);
        lowest.unwrap_or_else(|| self.for_range(b"", b""))
    }

    /// Returns the read state of a local replica, or a zero state if it has none for this `version` of the region.
    fn read_state(&self, region_id: RegionId, version: u64) -> ReadState {
        match self.followers.lock().refresh(self.replicas.table(), region_id) {
            Some((replica_version, state)) if replica_version == version => state,
            _ => ReadState::default(),
        }
    }
}

/// Returns the highest timestamp at which the lock's owner cannot commit a change, or `None` if it changes nothing.
pub(crate) fn resolved_ts_limit(lock: &Lock) -> Option<Ts> {
    if !lock.changes_data() {
        return None;
    }
    let earliest_commit_ts = lock.start_ts.next().max(lock.min_commit_ts);
    Some(earliest_commit_ts.previous())
}

/// Returns the [`resolved_ts_limit`] of an encoded lock. A lock that cannot be decoded holds the timestamp at 0.
fn stored_resolved_ts_limit(lock: &[u8]) -> Option<Ts> {
    planted_bug!(ResolvedPastLocks, return None);
    Lock::decode(lock).map_or(Some(Ts::ZERO), |lock| resolved_ts_limit(&lock))
}

#[cfg(test)]
mod tests;
