//! A replica's raft log and hard state (term, vote, commit index): [`raft::Storage`] on top of the log engine.
//!
//! Nothing here writes to disk. [`PeerStorage::append`] updates the state in memory and returns [`LogOperation`]s. The
//! caller sends them to the log writer as a numbered task, and calls [`PeerStorage::persisted`] when the task is done.
//! Raft may read entries back as soon as it has handed them out, so they are cached at least until they are durable.
//!
//! # Example
//!
//! A follower's log is truncated up to index 5 and durable up to 8. Task 1 is writing entries 9 and 10:
//!
//! | index | term | durable     | read from   | note                                  |
//! | ----- | ---- | ----------- | ----------- | ------------------------------------- |
//! | 5     | 5    | (truncated) | `truncated` | only its index and term are kept      |
//! | 6     | 6    | yes         | log engine  | `first_index()`                       |
//! | 7     | 6    | yes         | log engine  | applied, and evicted from the cache   |
//! | 8     | 6    | yes         | cache       | `persisted`                           |
//! | 9     | 6    | no: task 1  | cache       |                                       |
//! | 10    | 6    | no: task 1  | cache       | `last_index`                          |
//!
//! Before task 1 is done, the leader of term 7 overwrites entry 10 and adds 11 (`10@7` is index 10 of term 7):
//!
//! | call                      | tail in memory | tail on disk  | `persisted` | may notify raft |
//! | ------------------------- | -------------- | ------------- | ----------- | --------------- |
//! | `append(1, [9@6, 10@6])`  | 9@6 10@6       |               | 8           | yes             |
//! | `append(2, [10@7, 11@7])` | 9@6 10@7 11@7  |               | 8           | no              |
//! | `persisted(1)`            | 9@6 10@7 11@7  | 9@6 10@6      | 9           | no              |
//! | `persisted(2)`            | 9@6 10@7 11@7  | 9@6 10@7 11@7 | 11          | yes             |
//!
//! Task 1 advances `persisted` only to 9, because the entry 10 that it wrote is no longer the log's entry 10. Raft is
//! not notified until task 2 is done; [`PeerStorage::may_notify_raft`] explains why.
//!
//! # Invariants
//!
//! [`check_log`] checks the first three at startup, against what the apply worker recorded in the data engine.
//!
//! 1. `truncated <= applied <= last_index`. Asserted by `apply::admin::compact_log` and `compacted`.
//! 2. The log holds every index in `truncated + 1..=last_index`. Asserted in `append`.
//! 3. Committed entries never change. Raft asserts this, and `append` does for truncated entries.
//! 4. The cache is a suffix of the log. Asserted in `read_entries`.
//! 5. Raft never reads entries past `last_index`. Asserted in `entries`.
//! 6. Up to `persisted`, the disk holds the same entries as the log, and the cache holds all later ones. Asserted in
//!    `persisted` and `trim_cache`.
//! 7. The commit index is written with every append. [`local_state`] caps it at the stored `last_index`.
//! 8. The term never decreases, and a vote never changes within a term. Asserted in `set_hard_state`.
//!
//! # Deferred requests
//!
//! Raft gets "temporarily unavailable" in two cases:
//!
//! * It wants a snapshot, which must first be built in the background ([`OutgoingSnapshot`]).
//! * It wants uncached entries for a lagging follower, but the worker's byte budget (*credit*) for such reads is used
//!   up. The request is retried when credit is released ([`CatchUpReads`]).

mod catch_up;
mod outgoing;

use std::collections::VecDeque;
use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{RaftApplyState, RaftTruncatedState};
use skerry_proto::types::RegionId;

use self::catch_up::CatchUpReads;
use self::outgoing::OutgoingSnapshot;
use super::cache::EntryCache;
use super::log_size::LogSize;
use crate::Result;
use crate::credits::Credits;
use crate::engine::log::{LogEngine, LogOperation};
use crate::state::{conf_state, damaged, hard_state, local_state};

/// An append that is not durable yet.
#[derive(Debug)]
struct Appending {
    /// The number of its log task.
    task: u64,
    /// The index of its last entry that has not been overwritten since.
    last: u64,
    /// Whether it overwrites entries of an earlier append that was still in flight.
    replaces: bool,
}

/// The raft log and hard state of one replica.
pub(super) struct PeerStorage {
    region: Arc<metapb::Region>,
    log: Arc<dyn LogEngine>,
    hard_state: HardState,
    last_index: u64,
    last_term: u64,
    truncated: RaftTruncatedState,
    /// The index of the last durable entry, or of an accepted snapshot.
    persisted: u64,
    /// Appends in flight, oldest first.
    appending: VecDeque<Appending>,
    cache: EntryCache,
    size: LogSize,
    pub(super) outgoing: OutgoingSnapshot,
    pub(super) catch_up: CatchUpReads,
}

impl PeerStorage {
    /// Loads a replica's state from the engines. Fails if the log has lost acknowledged entries.
    pub(super) fn load(
        region: Arc<metapb::Region>,
        log: Arc<dyn LogEngine>,
        applied: &RaftApplyState,
        (credits, cache): (Arc<Credits>, EntryCache),
    ) -> Result<PeerStorage> {
        let region_id = region.region_id();
        let stored = log.state(region_id.get())?;
        let truncated = applied.truncated_state.unwrap_or_default();
        let (mut hard_state, last_index) = match &stored {
            Some(state) => (hard_state(region_id, state)?, state.last_index.max(truncated.index)),
            None => (HardState::default(), truncated.index),
        };
        check_log(region_id, log.as_ref(), applied, stored.is_some(), last_index)?;
        // The stored commit index may be stale, since it is never written on its own. Applied implies committed.
        hard_state.commit = hard_state.commit.max(applied.commit_index).max(applied.applied_index);
        if applied.applied_index > 0 {
            hard_state.term = hard_state.term.max(applied.commit_term);
        }
        let mut storage = PeerStorage {
            region,
            log,
            hard_state,
            last_index,
            last_term: truncated.term,
            truncated,
            persisted: last_index,
            appending: VecDeque::new(),
            cache,
            size: LogSize::of_log_up_to(last_index),
            outgoing: OutgoingSnapshot::default(),
            catch_up: CatchUpReads::new(credits),
        };
        storage.last_term = storage.term_of(last_index)?;
        Ok(storage)
    }

    /// Sets the initial hard state of a replica created by a split. That state is still being written.
    pub(super) fn begin_with(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// The region as of the applied index.
    pub(super) fn region(&self) -> &Arc<metapb::Region> {
        &self.region
    }

    pub(super) fn set_region(&mut self, region: Arc<metapb::Region>) {
        self.region = region;
    }

    /// Whether the region's range and peers are known.
    pub(super) fn is_initialised(&self) -> bool {
        !self.region.peers.is_empty()
    }

    /// The latest hard state. Its term and vote have been submitted for writing, but may not be durable yet.
    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// The index and term of the last truncated entry.
    pub(super) fn truncated(&self) -> RaftTruncatedState {
        self.truncated
    }

    /// Index of the newest entry that is durable.
    pub(super) fn durable_up_to(&self) -> u64 {
        self.persisted
    }

    /// Appends entries, overwriting the log from their first index on, and updates the hard state. Returns the
    /// operations that `task` must write. A change of only the commit index is deferred to the next write.
    pub(super) fn append(
        &mut self,
        task: u64,
        entries: Vec<Entry>,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        let region_id = self.region.id;
        let mut operations = Vec::new();
        if let Some(last) = entries.last() {
            let first = entries[0].index;
            let is_contiguous =
                entries.iter().zip(first..).all(|(entry, index)| entry.index == index);
            assert!(
                is_contiguous && first <= self.last_index + 1,
                "a gap in the log (invariant 2)"
            );
            assert!(
                first > self.truncated.index,
                "entry {first} overwrites a truncated entry (invariant 3)"
            );
            (self.last_index, self.last_term) = (last.index, last.term);
            // Entries after `kept` are overwritten, so earlier writes of them no longer count (invariant 6).
            let kept = first - 1;
            self.persisted = self.persisted.min(kept);
            let replaces = self.appending.iter().any(|before| before.last > kept);
            self.appending.iter_mut().for_each(|before| before.last = before.last.min(kept));
            self.appending.push_back(Appending { task, last: last.index, replaces });
            self.cache.append(&entries);
            self.size.append(&entries);
            operations.push(LogOperation::Append(region_id, entries));
        }
        let is_vote_new = state.is_some_and(|state| self.is_vote_new(state));
        if let Some(state) = state {
            self.set_hard_state(state.clone());
        }
        if !operations.is_empty() || is_vote_new {
            let state = local_state(&self.hard_state, self.last_index);
            operations.push(LogOperation::State(region_id, state));
        }
        operations
    }

    fn set_hard_state(&mut self, state: HardState) {
        let old = &self.hard_state;
        assert!(state.term >= old.term, "the term has decreased (invariant 8)");
        let may_vote = state.term > old.term || old.vote == raft::INVALID_ID;
        assert!(may_vote || state.vote == old.vote, "two votes in one term (invariant 8)");
        self.hard_state = state;
    }

    /// Whether `state` has a term or vote that has not been submitted for writing.
    pub(super) fn is_vote_new(&self, state: &HardState) -> bool {
        (state.term, state.vote) != (self.hard_state.term, self.hard_state.vote)
    }

    /// Returns the operation that stores a new term or vote, without any entries that arrived with it.
    pub(super) fn vote(&mut self, state: &HardState) -> Option<LogOperation> {
        if !self.is_vote_new(state) {
            return None;
        }
        // The new commit index may cover an entry that is about to be overwritten, so it waits for the entries.
        let commit = self.hard_state.commit;
        self.set_hard_state(HardState { commit, ..state.clone() });
        let stored = local_state(&self.hard_state, self.last_index);
        Some(LogOperation::State(self.region.id, stored))
    }

    /// Records that all log tasks up to `task` are durable.
    pub(super) fn persisted(&mut self, task: u64) {
        while self.appending.front().is_some_and(|first| first.task <= task) {
            let done = self.appending.pop_front().map_or(0, |first| first.last);
            self.persisted = self.persisted.max(done);
        }
        assert!(
            self.persisted <= self.last_index,
            "an overwritten entry counts as durable (invariant 6)"
        );
    }

    /// Evicts durable entries, oldest first. Those up to `handed`, which the apply worker already has, are evicted
    /// until the cache fits `bytes_max`; later ones only until it fits `waiting_bytes_max`.
    pub(super) fn trim_cache(&mut self, handed: u64, bytes_max: usize, waiting_bytes_max: usize) {
        self.cache.shrink(handed.min(self.persisted), bytes_max);
        self.cache.shrink(self.persisted, waiting_bytes_max);
        let cached = self.cache.first().unwrap_or(self.last_index + 1);
        assert!(
            cached <= self.persisted.max(self.truncated.index) + 1,
            "an entry is neither durable nor cached (invariant 6)"
        );
    }

    /// Estimates the size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let (log, region_id) = (&self.log, self.region.id);
        self.size.after(index.max(self.truncated.index), |index| {
            let entry = log.entry(region_id, index);
            let entry = entry.unwrap_or_else(|error| crate::time::fatal(&error.to_string()));
            entry.map_or(0, |entry| entry.data.len() as u64)
        })
    }

    /// Whether raft may be notified of completed tasks: not while an overwrite is in flight. Raft identifies entries by
    /// index and term, and an overwritten entry can come back (10@6, then 10@7, then 10@6 again). Raft would count it
    /// as durable after the first write, although the second is about to remove it from the disk.
    pub(super) fn may_notify_raft(&self) -> bool {
        !self.appending.iter().any(|appending| appending.replaces)
    }

    /// Replaces the log and the region with an accepted snapshot. Returns the operations to write.
    pub(super) fn accept_snapshot(
        &mut self,
        region: Arc<metapb::Region>,
        snapshot: &Snapshot,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        let metadata = snapshot.get_metadata();
        self.truncated = RaftTruncatedState { index: metadata.index, term: metadata.term };
        (self.last_index, self.last_term) = (metadata.index, metadata.term);
        self.persisted = metadata.index;
        self.appending.clear();
        self.cache.clear();
        self.size = LogSize::of_log_up_to(metadata.index);
        self.region = region;
        if let Some(state) = state {
            self.set_hard_state(state.clone());
        }
        self.hard_state.commit = self.hard_state.commit.max(metadata.index);
        let state = local_state(&self.hard_state, self.last_index);
        vec![LogOperation::Clean(self.region.id), LogOperation::State(self.region.id, state)]
    }

    /// Records that the log now starts after `truncated`.
    pub(super) fn compacted(&mut self, truncated: RaftTruncatedState) {
        assert!(truncated.index <= self.last_index, "truncated past the end (invariant 1)");
        self.truncated = truncated;
        self.cache.shrink(truncated.index, 0);
        self.size.truncate(truncated.index);
    }

    /// A snapshot is usable if the log continues right after it and the membership has not changed.
    pub(super) fn can_send(&self, snapshot: &Snapshot) -> bool {
        let metadata = snapshot.get_metadata();
        metadata.index >= self.truncated.index
            && *metadata.get_conf_state() == conf_state(&self.region)
    }

    fn term_of(&self, index: u64) -> Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if let Some(entry) = self.cache.get(index) {
            return Ok(entry.term);
        }
        let entry = self.log.entry(self.region.id, index)?;
        let region_id = self.region.region_id();
        let missing = || damaged(region_id, format!("entry {index} is missing"));
        entry.map(|entry| entry.term).ok_or_else(missing)
    }

    fn read_entries(&self, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        // Read the older part from the log engine and the rest from the cache.
        let cached = self.cache.first().unwrap_or(u64::MAX);
        let mut entries = match low < cached {
            true => self.log.entries(self.region.id, low, high.min(cached), bytes_max)?,
            false => Vec::new(),
        };
        let mut bytes: usize = entries.iter().map(entry_bytes).sum();
        for index in low.max(cached)..high {
            // If `bytes_max` ended the engine's part early, adding cached entries would leave a gap.
            if entries.last().is_some_and(|last| last.index + 1 != index) {
                break;
            }
            let entry = self.cache.get(index).expect("the cache reaches to the last entry");
            bytes += entry_bytes(entry);
            // Always return at least one entry, however large.
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    usize::try_from(entry.compute_size()).expect("in memory")
}

impl raft::Storage for PeerStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), conf_state(&self.region)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last_index + 1, "entries up to {high} of {} asked", self.last_index);
        // Only uncached reads for a follower cost credit. Raft cannot defer its other reads.
        let is_old = self.cache.first().is_none_or(|cached| low < cached);
        let feeds = context.can_async() && is_old;
        if feeds && !self.catch_up.admit(context) {
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        let bytes_max = max_size.into().and_then(|size| usize::try_from(size).ok());
        let entries = self.read_entries(low, high, bytes_max.unwrap_or(usize::MAX));
        let entries = entries.unwrap_or_else(|error| crate::time::fatal(&error.to_string()));
        if feeds {
            self.catch_up.charge(&entries);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.truncated.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last_index {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        if index == self.last_index {
            return Ok(self.last_term);
        }
        let term = self.term_of(index);
        Ok(term.unwrap_or_else(|error| crate::time::fatal(&error.to_string())))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    fn snapshot(&self, request_index: u64, _: u64) -> raft::Result<Snapshot> {
        let fits = |it: &Snapshot| self.can_send(it) && it.get_metadata().index >= request_index;
        self.outgoing
            .take(fits)
            .ok_or(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

/// Checks invariants 1 to 3 at startup, against the apply state in the data engine.
fn check_log(
    region_id: RegionId,
    log: &dyn LogEngine,
    applied: &RaftApplyState,
    has_state: bool,
    last_index: u64,
) -> Result<()> {
    let truncated = applied.truncated_state.unwrap_or_default();
    if applied.applied_index < truncated.index {
        return Err(damaged(
            region_id,
            "entries were truncated before they were applied".to_string(),
        ));
    }
    // The raft state may be missing only if no entry of the log has been applied.
    if !has_state && applied.applied_index != truncated.index {
        return Err(damaged(region_id, "its raft state is missing".to_string()));
    }
    // The log must reach the last entry known to be committed...
    let known = applied.commit_index.max(applied.applied_index);
    if last_index < known {
        let reason = format!("it ends with entry {last_index}, entry {known} was committed");
        return Err(damaged(region_id, reason));
    }
    // ...and hold that very entry, not one from another term.
    if applied.commit_index > truncated.index
        && let Some(entry) = log.entry(region_id.get(), applied.commit_index)?
        && entry.term != applied.commit_term
    {
        let (index, term) = (entry.index, applied.commit_term);
        let reason = format!(
            "entry {index} has term {}, but the committed entry has term {term}",
            entry.term
        );
        return Err(damaged(region_id, reason));
    }
    // The engine must really have the range that the states describe.
    let bounds = log.bounds(region_id.get())?;
    let (first, last) =
        bounds.map_or((u64::MAX, truncated.index), |bounds| (bounds.first, bounds.last));
    if first > truncated.index + 1 && last_index > truncated.index || last < last_index {
        let reason = format!(
            "entries {}..={last_index} are needed, {first}..={last} are present",
            truncated.index + 1
        );
        return Err(damaged(region_id, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
