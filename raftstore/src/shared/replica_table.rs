//! The state of every replica in memory, and which of them have changed. Resolved timestamps and watches are built on
//! it, so that their cost follows the changes and they wake no replica.
//!
//! * A raft worker publishes a replica's [`ReplicaRole`] at the end of its round.
//! * An apply worker publishes its entries after it has written them. They update a leader's [lock
//!   table](super::lock_table), and are cached while the store is watched.
//! * A split or a merge leaves a [`RegionTransition`], which leads from one log to the next.
//!
//! **Invariants.**
//!
//! 1. A term or an epoch is published before any message that depends on it leaves the store.
//! 2. An entry is published after views show it, and before its client gets a response.
//!
//! Checked by `transactional_seeds_hold`.
//!
//! The table persists nothing, and keeps nothing for a single watch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::backuppb::Space;
use skerry_proto::metapb::{Region, RegionEpoch};
use skerry_proto::raft_serverpb::{GcState, RaftApplyState};
use skerry_proto::types::RegionId;
use skerry_proto::watchpb::{Cursor, Position};

use super::lock_table::{self, LockDecoder, LockTable, Locks};
use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, KeyRange, Operation};
use crate::region_map::{RegionMap, sorted_ids};

/// A store counts as watched for this long after a request of a watch.
const WATCHED_SECONDS: u64 = 60;
/// The memory limit of the entry cache. With the cache, a watch that keeps up never reads the log engine, and an entry
/// is decoded only once for all watches.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// The memory of a cached operation, besides its key and value.
const OPERATION_BYTES: usize = 160;
/// The memory limit of all lock tables together.
const LOCKS_BYTES_MAX: usize = 16 << 20;
/// The most cursors to keep in all transitions together. A watch that needs an evicted transition has to scan.
const SUCCESSORS_MAX: usize = 8_192;

/// The writes of an entry.
pub type Operations = Arc<[Operation]>;
/// For each [`Space`], an index after which no entry has written to it. 0 means that no entry has.
pub type LastWriteIndexes = [u64; 4];

/// The state that a raft worker publishes for a replica. A replica has none while it is frozen for a merge, installing
/// a snapshot or being destroyed, or if its [policy](crate::region::policy) has `skips_change_feed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRole {
    pub epoch: RegionEpoch,
    pub term: u64,
    /// Whether the replica considers itself leader, and has applied all entries of earlier terms.
    pub is_leader: bool,
}

/// The state that an apply worker publishes for a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedState {
    pub region: Arc<Region>,
    pub index: u64,
    pub written: LastWriteIndexes,
    /// An upper bound of the commit timestamps in the region, if one is known.
    pub newest_commit: Option<u64>,
    pub gc: Option<GcState>,
}

/// A consistent copy of a leader's published state.
#[derive(Clone, Debug, PartialEq)]
pub struct PublishedLeader {
    pub applied: AppliedState,
    pub term: u64,
    /// The region's locks, or `None` if they have not been scanned yet or there are too many.
    pub locks: Option<Locks>,
}

/// Records that a split or a merge has ended one version of a region.
#[derive(Clone, Debug, Default)]
pub struct RegionTransition {
    pub written: LastWriteIndexes,
    /// The log positions at which the history of the region's keys continues.
    pub successors: Arc<[Cursor]>,
}

/// The information that an apply worker publishes about one applied entry.
#[derive(Default)]
pub struct ApplyUpdate {
    pub region: Arc<Region>,
    pub state: RaftApplyState,
    pub written: LastWriteIndexes,
    /// All operations of the entry if the store is watched, and otherwise only those on locks.
    pub operations: Vec<Operation>,
    /// The size of the entry, if the store is watched.
    pub cached_bytes: Option<usize>,
    /// The first log positions of the regions that the entry splits off.
    pub children: Vec<Cursor>,
    /// The region that the entry merges into this one.
    pub source: Option<RegionVersion>,
}

/// One version of a region, which a split or a merge ends.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegionVersion {
    pub region_id: u64,
    pub version: u64,
}

/// Identifies an entry among the logs of all regions.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    region_id: u64,
    index: u64,
}

/// Returns the space whose watches an operation concerns.
pub fn space_of(operation: &Operation) -> Option<Space> {
    let (Operation::Put(family, key, _)
    | Operation::Delete(family, key)
    | Operation::DeleteRange(family, KeyRange { start: key, .. })) = operation;
    match (family, DataSpace::from_key(key)?) {
        (_, DataSpace::Reserved) => None,
        (_, DataSpace::RawLock) => Some(Space::RawLock),
        (_, DataSpace::RawWrite) => Some(Space::RawWrite),
        (ColumnFamily::Raw, DataSpace::Main) => Some(Space::Raw),
        (_, DataSpace::Main) => Some(Space::Transactional),
    }
}

/// The published state of all replicas on a store.
#[derive(Default)]
pub struct ReplicaTable {
    state: Mutex<State>,
    /// When the store stops counting as watched, in seconds of the monotonic clock.
    watched_until: AtomicU64,
}

#[derive(Default)]
struct State {
    roles: RegionMap<ReplicaRole>,
    applied: RegionMap<AppliedState>,
    locks: RegionMap<LockTable>,
    /// The memory used by all lock tables.
    locks_bytes: usize,
    lock_tables_created: u64,
    /// The replicas whose term or epoch has changed.
    changed_roles: BTreeSet<RegionId>,
    /// Counts all such changes.
    role_changes: u64,
    /// The present and former leaders that have changed in any way.
    changed_leaders: BTreeSet<RegionId>,
    /// The task that waits in [`ReplicaTable::poll_changed_leaders`].
    waker: Option<Waker>,
    /// The entries that leaders have recently applied.
    cache: FifoCache<EntryId, Operations>,
    /// How many entries leaders have applied since the last [`ReplicaTable::take_entries`].
    unread_entries: usize,
    /// Recent splits and merges, by the version that they ended.
    transitions: FifoCache<RegionVersion, RegionTransition>,
}

impl ReplicaTable {
    /// Publishes a replica's role, or withdraws it.
    pub fn set_role(&self, region_id: RegionId, role: Option<ReplicaRole>) {
        let mut state = self.state.lock();
        match role {
            Some(role) => state.roles.insert(region_id, role),
            None => state.roles.remove(&region_id),
        };
        state.reset(region_id);
    }

    /// Publishes the applied state of a replica that has started, or has installed a snapshot.
    pub fn register(&self, region: Arc<Region>, apply_state: &RaftApplyState) {
        let RaftApplyState { applied_index: index, newest_commit, gc, .. } = *apply_state;
        let mut state = self.state.lock();
        let region_id = region.region_id();
        let applied = AppliedState { region, index, written: [index; 4], newest_commit, gc };
        state.applied.insert(region_id, applied);
        state.reset(region_id);
    }

    pub fn unregister(&self, region_id: RegionId) {
        let mut state = self.state.lock();
        state.applied.remove(&region_id);
        state.reset(region_id);
    }

    /// Publishes applied entries. Their writes must already be visible in the data engine.
    pub fn publish(&self, updates: impl IntoIterator<Item = ApplyUpdate>) {
        let mut state = self.state.lock();
        for update in updates {
            state.publish(update);
        }
    }

    pub fn mark_watched(&self, now: MonotonicTime) {
        self.watched_until.store(now.as_secs() + WATCHED_SECONDS, Ordering::Relaxed);
    }

    pub fn is_watched(&self, now: MonotonicTime) -> bool {
        now.as_secs() < self.watched_until.load(Ordering::Relaxed)
    }

    /// Returns a replica's applied state and its role. The role is omitted unless it belongs to the applied epoch.
    pub fn get(&self, region_id: RegionId) -> Option<(AppliedState, Option<ReplicaRole>)> {
        let state = self.state.lock();
        Some((state.applied.get(&region_id)?.clone(), state.role(region_id)))
    }

    /// Returns the transition that ended the region version of `position`, if there was one and it is still cached.
    pub fn transition(&self, position: &Position) -> Option<RegionTransition> {
        let ended = RegionVersion { region_id: position.region_id, version: position.version };
        self.state.lock().transitions.values.get(&ended).cloned()
    }

    /// Returns the operations of an applied entry, if it is in the cache.
    pub(crate) fn cached(&self, region_id: u64, index: u64) -> Option<Operations> {
        self.state.lock().cache.values.get(&EntryId { region_id, index }).cloned()
    }

    /// Returns the replicas whose term or epoch has changed since the last call.
    pub fn take_changed_roles(&self) -> BTreeSet<RegionId> {
        std::mem::take(&mut self.state.lock().changed_roles)
    }

    /// Returns a number that rises whenever a replica is added or removed, or its role or epoch changes.
    pub fn role_changes(&self) -> u64 {
        self.state.lock().role_changes
    }

    /// Returns the changed leaders as of one moment, and `None` for each replica that does not lead.
    pub fn take_changed_leaders(&self) -> BTreeMap<RegionId, Option<PublishedLeader>> {
        let mut state = self.state.lock();
        let changed = std::mem::take(&mut state.changed_leaders);
        changed.into_iter().map(|region_id| (region_id, state.leader(region_id))).collect()
    }

    /// Returns `Ready` while there are changed leaders to take. Only the most recent caller is woken.
    pub fn poll_changed_leaders(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if !state.changed_leaders.is_empty() {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns the entries that leaders have applied since the last call, or `None` if some are not cached.
    pub fn take_entries(&self) -> Option<Vec<Operations>> {
        let State { cache, unread_entries, .. } = &mut *self.state.lock();
        let first = cache.order.len().checked_sub(std::mem::take(unread_entries))?;
        cache.order.range(first..).map(|(key, _)| cache.values.get(key).cloned()).collect()
    }

    /// Gives a leader a lock table, unless it has one. `scan` takes a view, and returns its index and its locks.
    pub fn track_locks<E>(
        &self,
        region_id: RegionId,
        decode: LockDecoder,
        scan: impl FnOnce() -> Result<Option<(u64, Locks)>, E>,
    ) -> Result<(), E> {
        let mut state = self.state.lock();
        let is_leader = state.role(region_id).is_some_and(|role| role.is_leader);
        if !is_leader || state.locks.contains_key(&region_id) {
            return Ok(());
        }

        // Create the table before the scan, so that it sees every entry that the scan's view misses.
        state.lock_tables_created += 1;
        let table_id = state.lock_tables_created;
        state.locks.insert(region_id, LockTable::new(table_id, decode));
        drop(state);

        // An error is returned only at the end, because the unfilled table must be dropped first.
        let (scanned_locks, result) = match scan() {
            Ok(scanned_locks) => (scanned_locks, Ok(())),
            Err(error) => (None, Err(error)),
        };

        let mut state = self.state.lock();
        state.change_locks(region_id, |table| match scanned_locks {
            // The table may have been replaced during the scan.
            Some((index, locks)) if table.id == table_id => {
                table.add_scan(index, locks);
                true
            }
            _ => false,
        });
        state.mark_leader_changed(region_id);
        result
    }

    /// Drops the lock tables that may have a lock which was deleted without raft.
    pub fn invalidate_locks(&self) {
        let mut state = self.state.lock();
        for region_id in sorted_ids(&state.locks) {
            let table = &state.locks[&region_id];
            // An empty table is stale too if its scan is still running.
            if table.bytes > 0 || table.locks_at(u64::MAX).is_none() {
                state.reset(region_id);
            }
        }
    }
}

impl State {
    /// Returns a replica's role, if the raft worker and the apply worker have published the same epoch.
    fn role(&self, region_id: RegionId) -> Option<ReplicaRole> {
        let epoch = self.applied.get(&region_id)?.region.epoch();
        self.roles.get(&region_id).copied().filter(|role| role.epoch == epoch)
    }

    /// Returns a copy of a replica's state, if it leads its region.
    fn leader(&self, region_id: RegionId) -> Option<PublishedLeader> {
        let role = self.role(region_id).filter(|role| role.is_leader)?;
        let applied = &self.applied[&region_id];
        let locks = self.locks.get(&region_id).and_then(|table| table.locks_at(applied.index));
        Some(PublishedLeader { applied: applied.clone(), term: role.term, locks })
    }

    /// Drops a replica's lock table, and marks the replica as changed.
    fn reset(&mut self, region_id: RegionId) {
        self.change_locks(region_id, |_| false);
        self.changed_roles.insert(region_id);
        self.role_changes += 1;
        self.mark_leader_changed(region_id);
    }

    fn mark_leader_changed(&mut self, region_id: RegionId) {
        self.changed_leaders.insert(region_id);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Runs `change` on a region's lock table, if any. Drops the table if `change` returns `false` or makes it too big.
    fn change_locks(&mut self, region_id: RegionId, change: impl FnOnce(&mut LockTable) -> bool) {
        let Some(table) = self.locks.get_mut(&region_id) else { return };
        self.locks_bytes -= table.bytes;
        let bytes_max = lock_table::BYTES_MAX.min(LOCKS_BYTES_MAX - self.locks_bytes);
        if change(table) && table.bytes <= bytes_max {
            self.locks_bytes += table.bytes;
        } else {
            self.locks.remove(&region_id);
        }
    }

    /// Advances a replica by one applied entry. Does nothing if the replica is not registered.
    fn publish(&mut self, update: ApplyUpdate) {
        let ApplyUpdate { region, state, written, operations, cached_bytes, mut children, source } =
            update;
        let id = region.region_id();
        let RaftApplyState { applied_index: index, newest_commit, gc, .. } = state;
        let Some(applied) = self.applied.get_mut(&id) else { return };

        // After a split or a merge, watches need to know in which logs the history of the keys continues.
        let former_epoch = applied.region.epoch();
        let epoch = region.epoch();
        if former_epoch.version != epoch.version {
            children.push(Cursor::new(region.bounds(), Some(Position::new(&region, index))));
            let transition =
                RegionTransition { written: applied.written, successors: children.into() };
            let size = transition.successors.len();
            if let Some(source) = source {
                // The source of a merge is frozen, so its last version has no writes.
                let source_transition = RegionTransition { written: [0; 4], ..transition.clone() };
                self.transitions.push(source, size, source_transition, SUCCESSORS_MAX);
            }
            let ended = RegionVersion { region_id: region.id, version: former_epoch.version };
            self.transitions.push(ended, size, transition, SUCCESSORS_MAX);
        }

        let written = std::array::from_fn(|space| written[space].max(applied.written[space]));
        *applied = AppliedState { region, index, written, newest_commit, gc };
        if former_epoch != epoch {
            self.reset(id);
        }

        // Only leaders track locks and cache entries.
        if !self.roles.get(&id).is_some_and(|role| role.is_leader) {
            return;
        }
        self.change_locks(id, |table| operations.iter().all(|operation| table.apply(operation)));

        if let Some(entry_bytes) = cached_bytes {
            let bytes = entry_bytes + OPERATION_BYTES * (1 + operations.len());
            let entry = EntryId { region_id: id.get(), index };
            self.cache.push(entry, bytes, operations.into(), CACHE_BYTES_MAX);
        } else {
            // The store is not watched, so free the cache.
            self.cache = FifoCache::default();
        }
        self.unread_entries += 1;
        self.mark_leader_changed(id);
    }
}

/// A map of limited total size that evicts its oldest values first.
#[derive(Default)]
struct FifoCache<K, T> {
    values: BTreeMap<K, T>,
    /// The key and size of each value, oldest first.
    order: VecDeque<(K, usize)>,
    size: usize,
}

impl<K: Copy + Ord, T> FifoCache<K, T> {
    fn push(&mut self, key: K, size: usize, value: T, size_max: usize) {
        self.values.insert(key, value);
        self.order.push_back((key, size));
        self.size += size;

        while self.size > size_max
            && let Some((key, size)) = self.order.pop_front()
        {
            self.values.remove(&key);
            self.size -= size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lead(table: &ReplicaTable, id: u64) -> Arc<Region> {
        let region = Arc::new(Region { id, ..Region::default() });
        table.register(region.clone(), &RaftApplyState::default());
        table.set_role(
            region.region_id(),
            Some(ReplicaRole { epoch: region.epoch(), term: 6, is_leader: true }),
        );
        region
    }

    #[test]
    fn the_cache_is_bounded_and_goes_with_the_last_watch() {
        let table = ReplicaTable::default();
        let region = lead(&table, 1);
        let apply = |applied_index, cached_bytes| {
            let state = RaftApplyState { applied_index, ..Default::default() };
            table.publish([ApplyUpdate {
                region: region.clone(),
                state,
                cached_bytes,
                ..ApplyUpdate::default()
            }]);
            [1, 2].map(|index| table.cached(1, index).is_some())
        };

        assert_eq!(apply(1, Some(CACHE_BYTES_MAX / 2)), [true, false]);
        assert_eq!(apply(2, Some(CACHE_BYTES_MAX / 2)), [false, true]);

        assert_eq!([table.take_entries(), table.take_entries()], [None, Some(Vec::new())]);
        assert_eq!(apply(3, None), [false, false]);
    }

    #[test]
    fn lock_tables_are_bounded_together_and_go_with_a_destroyed_range() {
        let table = ReplicaTable::default();
        let key = bytes::Bytes::from(vec![0; lock_table::BYTES_MAX - lock_table::LOCK_BYTES]);
        for id in 0..20 {
            let scan = || Ok::<_, ()>(Some((0, vec![(key.clone(), 7.into())])));
            table.track_locks(lead(&table, id).region_id(), |_| None, scan).unwrap();
        }
        assert_eq!(
            table.take_changed_leaders().into_values().filter_map(|leader| leader?.locks).count(),
            16
        );
        table.invalidate_locks();
        assert_eq!((table.take_changed_leaders().len(), table.state.lock().locks_bytes), (16, 0));
    }
}
