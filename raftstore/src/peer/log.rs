//! A replica's raft log: its entries, and its term, vote and commit index (the *hard state*).
//!
//! The log is the sequence of commands that every replica of a region applies. An entry is identified by its index and
//! by the term of the leader that created it; `4@2` below is index 4 of term 2. Four things happen to a log:
//!
//! * It grows at the end ([`append`]). Once a majority has an entry of the leader's term, all up to it are *committed*.
//! * Its uncommitted end is overwritten, when a new leader has other entries there (also [`append`]).
//! * It loses its beginning, after those entries were applied ([`truncate`]).
//! * A snapshot replaces all of it, when the leader no longer has the entries that this replica lacks ([`restore`]).
//!
//! # Writes are asynchronous
//!
//! A replica never waits for the disk, because many replicas share its thread. So a change takes effect in memory at
//! once, and returns the [`LogOperation`]s that make it durable. The caller has them written as one atomic, numbered
//! *task*, and calls [`persisted`] when that is done. Tasks complete in order. Until then, reads find the new entries
//! in a cache.
//!
//! # Example
//!
//! A follower gets four entries from the leader of term 1. While the last two are being written, the leader of term 2
//! overwrites entry 4. A test replays this table.
//!
//! | call                    | the log             | on disk             | durable up to | may notify raft |
//! | ----------------------- | ------------------- | ------------------- | ------------- | --------------- |
//! | `append(1, [1@1, 2@1])` | 1@1 2@1             |                     | 0             | yes             |
//! | `persisted(1)`          | 1@1 2@1             | 1@1 2@1             | 2             | yes             |
//! | `append(2, [3@1, 4@1])` | 1@1 2@1 3@1 4@1     | 1@1 2@1             | 2             | yes             |
//! | `append(3, [4@2, 5@2])` | 1@1 2@1 3@1 4@2 5@2 | 1@1 2@1             | 2             | no              |
//! | `persisted(2)`          | 1@1 2@1 3@1 4@2 5@2 | 1@1 2@1 3@1 4@1     | 3             | no              |
//! | `persisted(3)`          | 1@1 2@1 3@1 4@2 5@2 | 1@1 2@1 3@1 4@2 5@2 | 5             | yes             |
//! | `truncate(3@1)`         | 4@2 5@2             | 1@1 2@1 3@1 4@2 5@2 | 5             | yes             |
//!
//! Task 2 makes the log durable only up to 3, because the entry 4 that it wrote is no longer the log's entry 4. Raft
//! hears of task 2 only when task 3 is done too ([`may_notify_raft`]). Truncated entries are deleted from the disk
//! later, in the background.
//!
//! # Where a log begins
//!
//! The region's data is in another engine than the log. With the data, every write stores the *apply state*: the
//! truncated, commit and applied indexes. [`open`] combines it with what the log engine has:
//!
//! | the replica is          | the log engine has       | so the log holds                              |
//! | ----------------------- | ------------------------ | --------------------------------------------- |
//! | restarted               | entries and a hard state | the entries after the last truncated one      |
//! | new, for a new region   | nothing yet              | nothing; it continues after 5@5 on all stores |
//! | new, for an old region  | nothing                  | nothing, at index 0, until a snapshot arrives |
//!
//! A region made by a split starts with data that no entry contains, so a replica added later needs a snapshot. Any
//! truncated index above 0 forces that; 5 is TiKV's choice.
//!
//! # Invariants
//!
//! They are asserted by number, 5 as far as indexes show it. A violation stops the store before it reaches the disk.
//!
//! 1. The log holds every index from `truncated.index + 1` to `last_index`, and its beginning never moves back.
//! 2. The terms of entries never decrease, and never exceed the current term.
//! 3. A committed entry is never overwritten, and the commit index never decreases.
//! 4. The current term never decreases, and a vote never changes within a term.
//! 5. Up to `durable`, the disk holds the same entries as the log. The cache holds all later ones.
//!
//! Raft decides what to append and commit, and reads the log through [`super::storage`].
//!
//! [`open`]: ReplicaLog::open
//! [`append`]: ReplicaLog::append
//! [`persisted`]: ReplicaLog::persisted
//! [`truncate`]: ReplicaLog::truncate
//! [`restore`]: ReplicaLog::restore
//! [`may_notify_raft`]: ReplicaLog::may_notify_raft

mod damage;

use std::collections::VecDeque;
use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use skerry_proto::raft_serverpb::{RaftApplyState, RaftTruncatedState};
use skerry_proto::types::RegionId;

use super::cache::EntryCache;
use crate::Result;
use crate::damage::fail;
use crate::engine::log::{LogEngine, LogOperation};
use crate::state::{damaged, hard_state, local_state};

/// The raft log and hard state of one replica.
pub(super) struct ReplicaLog {
    region_id: RegionId,
    /// Holds the logs of all regions. This file only reads from it.
    engine: Arc<dyn LogEngine>,
    hard_state: HardState,
    /// The index and term of the entry before the first. A leader names the entry before those that it sends, and
    /// raft compares its term.
    truncated: RaftTruncatedState,
    /// The index and term of the last entry, or of `truncated` if the log is empty.
    last_index: u64,
    last_term: u64,
    /// The index up to which the disk agrees with the log.
    durable: u64,
    /// The appends that are being written, oldest first.
    appending: VecDeque<Appending>,
    /// The newest entries, without gaps up to `last_index`.
    cache: EntryCache,
}

/// An append that is not durable yet.
struct Appending {
    task: u64,
    /// The index of its last entry that has not been overwritten since.
    last: u64,
    /// Whether it overwrites entries of an earlier append that was still being written.
    overwrites: bool,
}

impl ReplicaLog {
    /// Opens the log of a region. Fails if it has lost entries that the apply state relies on.
    ///
    /// `unwritten` is the hard state of a region that a split has just made. It is still being written.
    pub(super) fn open(
        region_id: RegionId,
        engine: Arc<dyn LogEngine>,
        apply_state: &RaftApplyState,
        unwritten: Option<HardState>,
        cache: EntryCache,
    ) -> Result<ReplicaLog> {
        let stored = engine.state(region_id.get())?;
        let truncated = apply_state.truncated_state.unwrap_or_default();
        let (hard_state, last_index) = match &stored {
            Some(state) => (hard_state(region_id, state)?, state.last_index.max(truncated.index)),
            None => (HardState::default(), truncated.index),
        };
        damage::check(region_id, engine.as_ref(), apply_state, stored.is_some(), last_index)?;
        let mut hard_state = unwritten.unwrap_or(hard_state);
        // A new commit index alone triggers no write, so the apply state may know a higher one.
        hard_state.commit =
            hard_state.commit.max(apply_state.commit_index).max(apply_state.applied_index);
        // The term is at least that of the last committed entry (invariant 2), if the replica has any data yet.
        if apply_state.applied_index > 0 {
            hard_state.term = hard_state.term.max(apply_state.commit_term);
        }
        let mut log = ReplicaLog {
            region_id,
            engine,
            hard_state,
            truncated,
            last_index,
            last_term: truncated.term,
            durable: last_index,
            appending: VecDeque::new(),
            cache,
        };
        log.last_term = log.look_up_term(last_index)?;
        Ok(log)
    }

    /// Appends `entries`, which may be empty, and adopts the hard state that came with them. Any entries from their
    /// first index on are overwritten. Returns the operations that `task` must write.
    pub(super) fn append(
        &mut self,
        task: u64,
        entries: Vec<Entry>,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        let state = state.unwrap_or(&self.hard_state).clone();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            // A new commit index alone is not worth a write: after a crash, the leader repeats it.
            let must_write = self.changes_term_or_vote(&state);
            self.set_hard_state(state);
            return if must_write { vec![self.state_operation()] } else { Vec::new() };
        };
        self.assert_may_append(&entries, state.term);

        // Entries after `kept` are overwritten, so no earlier write of them counts any more.
        let kept = first.index - 1;
        let overwrites = self.appending.iter().any(|earlier| earlier.last > kept);
        self.appending.iter_mut().for_each(|earlier| earlier.last = earlier.last.min(kept));
        self.durable = self.durable.min(kept);

        self.appending.push_back(Appending { task, last: last.index, overwrites });
        self.cache.append(&entries);
        (self.last_index, self.last_term) = (last.index, last.term);
        self.set_hard_state(state);
        vec![LogOperation::Append(self.region_id.get(), entries), self.state_operation()]
    }

    fn assert_may_append(&self, entries: &[Entry], current_term: u64) {
        let kept = entries[0].index - 1;
        assert!(kept <= self.last_index, "a gap after entry {} (invariant 1)", self.last_index);
        // After `restore`, the commit index can be beyond the end. That is safe: it covers no stale entry.
        let committed = self.hard_state.commit.min(self.last_index).max(self.truncated.index);
        assert!(kept >= committed, "committed entry {committed} is overwritten (invariant 3)");
        let (mut index, mut term) = (kept, self.term(kept));
        for entry in entries {
            assert_eq!(entry.index, index + 1, "a gap after entry {index} (invariant 1)");
            assert!(entry.term >= term, "the term decreases after entry {index} (invariant 2)");
            (index, term) = (entry.index, entry.term);
        }
        assert!(term <= current_term, "entry {index} is of a future term (invariant 2)");
    }

    /// Adopts only the term and vote of `state`. Returns the operation to write, if they are new. A replica whose disk
    /// is behind takes no entries from raft for a while, but must still vote.
    ///
    /// The commit index must wait for those entries. Suppose that the log ends with 4@1, raft still has 4@2, and 4 is
    /// committed. If the commit index were stored now, a restart would apply 4@1.
    pub(super) fn vote(&mut self, state: &HardState) -> Option<LogOperation> {
        if !self.changes_term_or_vote(state) {
            return None;
        }
        self.set_hard_state(HardState { commit: self.hard_state.commit, ..state.clone() });
        Some(self.state_operation())
    }

    /// Whether `state` has another term or vote than the log.
    pub(super) fn changes_term_or_vote(&self, state: &HardState) -> bool {
        (state.term, state.vote) != (self.hard_state.term, self.hard_state.vote)
    }

    fn set_hard_state(&mut self, state: HardState) {
        let old = &self.hard_state;
        assert!(state.commit >= old.commit, "the commit index decreases (invariant 3)");
        assert!(state.term >= old.term, "the term decreases (invariant 4)");
        let may_vote = state.term > old.term || old.vote == raft::INVALID_ID;
        assert!(may_vote || state.vote == old.vote, "two votes in one term (invariant 4)");
        self.hard_state = state;
    }

    /// Returns the operation that stores the hard state and the last index.
    fn state_operation(&self) -> LogOperation {
        LogOperation::State(self.region_id.get(), local_state(&self.hard_state, self.last_index))
    }

    /// Records that all tasks up to `task` are written.
    pub(super) fn persisted(&mut self, task: u64) {
        while let Some(done) = self.appending.front().filter(|oldest| oldest.task <= task) {
            self.durable = self.durable.max(done.last);
            self.appending.pop_front();
        }
        assert!(self.durable <= self.last_index, "an overwritten entry is durable (invariant 5)");
    }

    /// Whether raft may be notified of completed tasks: not while an overwrite is being written.
    ///
    /// Suppose that task 1 writes 4@1, task 2 overwrites it with 4@2, and a third leader brings 4@1 back in task 3.
    /// Told of task 1, raft would find 4@1 in its log and count it as durable. But a crash after task 2 leaves 4@2.
    pub(super) fn may_notify_raft(&self) -> bool {
        !self.appending.iter().any(|append| append.overwrites)
    }

    /// Drops the entries up to and including `last`. Writes nothing: `last` comes from the stored apply state. Only
    /// durable, committed entries are applied, and the apply worker asserts that it truncates no others.
    pub(super) fn truncate(&mut self, last: RaftTruncatedState) {
        assert!(last.index >= self.truncated.index, "the beginning moves back (invariant 1)");
        assert!(last.index <= self.last_index, "truncated past the end (invariant 1)");
        self.truncated = last;
        self.cache.shrink(last.index, 0);
    }

    /// Empties the log, which then continues after the `last` entry that a snapshot includes. Returns the operations
    /// to write.
    ///
    /// They delete entries that this replica may have acknowledged. So the caller first records the snapshot durably in
    /// the data engine, and a restart finishes its installation before it opens the log. The caller also waits until no
    /// append is being written.
    pub(super) fn restore(
        &mut self,
        last: RaftTruncatedState,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        assert!(last.index >= self.truncated.index, "the beginning moves back (invariant 1)");
        let state = state.unwrap_or(&self.hard_state).clone();
        self.set_hard_state(HardState { commit: state.commit.max(last.index), ..state });
        self.truncated = last;
        (self.last_index, self.last_term, self.durable) = (last.index, last.term, last.index);
        self.appending.clear();
        self.cache.clear();
        vec![LogOperation::Clean(self.region_id.get()), self.state_operation()]
    }

    /// Evicts the oldest cached entries until the rest fit in `bytes_max`. Keeps those that are after
    /// `evictable_up_to` or not durable.
    pub(super) fn evict(&mut self, evictable_up_to: u64, bytes_max: usize) {
        self.cache.shrink(evictable_up_to.min(self.durable), bytes_max);
        assert!(
            self.first_cached() <= self.durable.max(self.truncated.index) + 1,
            "an entry is neither durable nor cached (invariant 5)"
        );
    }

    /// Returns the entries in `low..high` that fit in `bytes_max`, but at least one. Stops the store if the disk fails.
    pub(super) fn entries(&self, low: u64, high: u64, bytes_max: usize) -> Vec<Entry> {
        let is_inside = self.truncated.index < low && high <= self.last_index + 1;
        assert!(is_inside, "entries {low}..{high} are not in the log (invariant 1)");
        // The older part comes from the disk, and the rest from the cache.
        let cached = self.first_cached();
        let mut entries = Vec::new();
        if low < cached {
            let read = self.engine.entries(self.region_id.get(), low, high.min(cached), bytes_max);
            entries = read.unwrap_or_else(|error| fail(&error));
        }
        let mut bytes: usize = entries.iter().map(entry_bytes).sum();
        for index in low.max(cached)..high {
            let entry = self.cache.get(index).expect("the cache reaches the end (invariant 5)");
            bytes += entry_bytes(entry);
            let is_over_budget = bytes > bytes_max && !entries.is_empty();
            // There is a gap if `bytes_max` has already ended the part from the disk.
            let is_after_gap = entries.last().is_some_and(|last| last.index + 1 != index);
            if is_over_budget || is_after_gap {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    /// Returns the term of an entry, or of the last truncated one. Stops the store if the disk fails.
    pub(super) fn term(&self, index: u64) -> u64 {
        if index == self.last_index {
            return self.last_term;
        }
        self.look_up_term(index).unwrap_or_else(|error| fail(&error))
    }

    fn look_up_term(&self, index: u64) -> Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if let Some(entry) = self.cache.get(index) {
            return Ok(entry.term);
        }
        match self.engine.entry(self.region_id.get(), index)? {
            Some(entry) => Ok(entry.term),
            None => Err(damaged(self.region_id, format!("entry {index} is missing"))),
        }
    }

    /// Returns the index from which reads need no disk.
    pub(super) fn first_cached(&self) -> u64 {
        self.cache.first().unwrap_or(self.last_index + 1)
    }

    /// Returns the latest hard state, which may not be durable yet.
    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(super) fn truncated(&self) -> RaftTruncatedState {
        self.truncated
    }

    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    pub(super) fn durable_up_to(&self) -> u64 {
        self.durable
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    usize::try_from(entry.compute_size()).expect("the entry is in memory")
}

#[cfg(test)]
mod tests;
