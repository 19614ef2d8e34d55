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
//! A replica never waits for a write, because many replicas share its thread. So a change takes effect in memory at
//! once, and returns the [`LogOperation`]s that make it durable. The caller has them written as one atomic, numbered
//! *task*, and calls [`persisted`] when that is done. Tasks complete in order. Until then, reads find the new entries
//! in a cache.
//!
//! If the disk falls too far behind, the replica stops appending for a while. It must still take part in elections, so
//! [`vote`] stores a new term or vote without any entries.
//!
//! # Example
//!
//! A follower gets four entries from the leader of term 1. While the last two are being written, the leader of term 2
//! overwrites entry 4. Tasks are numbered 1 to 3. The last column says whether the raft library may learn which tasks
//! are done, and count their entries as durable. A test replays this table.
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
//! is notified of task 2 only when task 3 is done too ([`may_notify_raft`]). Truncated entries are deleted from the
//! disk later, in the background.
//!
//! # Invariants
//!
//! The assertions name them by number. A violation stops the store before it reaches the disk.
//!
//! 1. The log holds every index from `truncated.index + 1` to `last_index`, and its beginning never moves back.
//! 2. The terms of entries never decrease, and never exceed the current term.
//! 3. A committed entry is never overwritten. The commit index never decreases, and never exceeds `last_index`.
//! 4. The current term never decreases, and a vote never changes within a term.
//! 5. Every entry of the log up to `durable` is on the disk, and every later one is in the cache. Only durable
//!    entries are applied.
//!
//! Asserted in `assert_may_append`, `set_hard_state`, `persisted`, `truncate`, `restore` and `evict`.
//!
//! Raft decides what to append and commit, and reads the log through [`super::peer_storage`]. At startup, [`recover`]
//! opens the log, or refuses one that has lost entries.
//!
//! [`append`]: ReplicaLog::append
//! [`vote`]: ReplicaLog::vote
//! [`persisted`]: ReplicaLog::persisted
//! [`truncate`]: ReplicaLog::truncate
//! [`restore`]: ReplicaLog::restore
//! [`may_notify_raft`]: ReplicaLog::may_notify_raft

mod recover;

use std::collections::VecDeque;
use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use skerry_proto::raft_serverpb::RaftTruncatedState;
use skerry_proto::types::RegionId;

use super::cache::EntryCache;
use crate::Result;
use crate::corruption::exit_on_error;
use crate::engine::log::{LogEngine, LogOperation};
use crate::planted::planted_bug;
use crate::region::state::{corrupted, local_state};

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
    /// Every entry of the log up to this index is on the disk. Never below `truncated.index`.
    durable: u64,
    /// The appends that are being written, oldest first.
    pending_appends: VecDeque<PendingAppend>,
    /// The newest entries, without gaps up to `last_index`.
    cache: EntryCache,
}

/// An append that is not durable yet.
struct PendingAppend {
    task: u64,
    /// The index up to which the log is durable once this task is done. An overwrite lowers it.
    last: u64,
    /// Whether it overwrites entries of an earlier append that was still being written.
    overwrites: bool,
}

impl ReplicaLog {
    /// Appends `entries`, which may be empty, and adopts the hard state that came with them. Any entries from their
    /// first index on are dropped, in the cache and on the disk. Returns the operations that `task` must write.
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
            planted_bug!(VoteNotPersisted, return Vec::new());
            planted_bug!(CommitForgotten if !must_write, return Vec::new());
            self.set_hard_state(state);
            return if must_write { vec![self.state_operation()] } else { Vec::new() };
        };
        self.assert_may_append(&entries, state.term);

        // Entries after `last_retained` are overwritten. Their old versions must not count as durable, whether they are
        // on the disk already or on their way there.
        let last_retained = first.index - 1;
        self.durable = self.durable.min(last_retained);
        let mut overwrites = false;
        for earlier in
            self.pending_appends.iter_mut().filter(|earlier| earlier.last > last_retained)
        {
            earlier.last = last_retained;
            overwrites = true;
        }

        self.pending_appends.push_back(PendingAppend { task, last: last.index, overwrites });
        self.cache.append(&entries);
        self.last_index = last.index;
        self.last_term = last.term;
        self.set_hard_state(state);
        vec![LogOperation::Append(self.region_id.get(), entries), self.state_operation()]
    }

    fn assert_may_append(&self, entries: &[Entry], current_term: u64) {
        let first = entries[0].index;
        assert!(first > self.hard_state.commit, "entry {first} is committed (invariant 3)");
        assert!(first <= self.last_index + 1, "a gap before entry {first} (invariant 1)");

        let mut index = first - 1;
        let mut term = self.term(first - 1);
        for entry in entries {
            assert_eq!(entry.index, index + 1, "a gap after entry {index} (invariant 1)");
            assert!(entry.term >= term, "the term decreases after entry {index} (invariant 2)");
            index = entry.index;
            term = entry.term;
        }
        assert!(term <= current_term, "entry {index} is of a future term (invariant 2)");
    }

    /// Adopts only the term and vote of `state`. Returns the operation to write, if they are new.
    ///
    /// The commit index must wait for its entries. If this log ends with 4@1, and a committed 4@2 is not appended yet,
    /// storing commit index 4 now would make a restart apply 4@1.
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
        assert!(state.commit <= self.last_index, "a missing entry is committed (invariant 3)");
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
        while let Some(done) = self.pending_appends.front().filter(|oldest| oldest.task <= task) {
            self.durable = self.durable.max(done.last);
            self.pending_appends.pop_front();
        }
        assert!(self.durable <= self.last_index, "an overwritten entry is durable (invariant 5)");
    }

    /// Whether raft may be notified of completed tasks: not while an overwrite is being written. The next notification
    /// covers the withheld ones. Raft would be misled by this sequence:
    ///
    /// 1. Task 7 writes 4@1. Task 8 overwrites it with 4@2. A third leader brings 4@1 back, in task 9.
    /// 2. Task 7 completes. Raft finds 4@1 in its log, counts it as durable, and may go on to commit and apply it.
    /// 3. Task 8 completes, and the store crashes. The disk has 4@2 in place of that entry.
    pub(super) fn may_notify_raft(&self) -> bool {
        !self.pending_appends.iter().any(|append| append.overwrites)
    }

    /// Drops the entries up to and including `last`, which are applied. Writes nothing: the apply worker has
    /// stored `last` together with their effects.
    pub(super) fn truncate(&mut self, last: RaftTruncatedState) {
        assert!(last.index >= self.truncated.index, "the beginning moves back (invariant 1)");
        assert!(last.index <= self.durable, "an applied entry is not durable (invariant 5)");
        self.truncated = last;
        self.cache.drop_up_to(last.index);
    }

    /// Empties the log, which then continues after the `last` entry that a snapshot includes. Returns the operations
    /// to write.
    ///
    /// They delete entries that this replica may have acknowledged. So [`super::snapshot`] has them written only once
    /// the snapshot is durable. No append may be in flight: [`super::ready`] holds a snapshot back until then.
    ///
    /// The commit index becomes that of `last`. If `state` has a higher one, pass it again to the `append` of the
    /// entries that follow the snapshot.
    pub(super) fn restore(
        &mut self,
        last: RaftTruncatedState,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        assert!(last.index >= self.hard_state.commit, "a commit is undone (invariant 3)");
        assert!(self.pending_appends.is_empty(), "a write would outlive its entries (invariant 5)");

        self.truncated = last;
        self.last_index = last.index;
        self.last_term = last.term;
        self.durable = last.index;
        self.cache.clear();

        let state = state.unwrap_or(&self.hard_state).clone();
        assert!(last.term <= state.term, "the snapshot is of a future term (invariant 2)");
        self.set_hard_state(HardState { commit: last.index, ..state });
        vec![LogOperation::Clean(self.region_id.get()), self.state_operation()]
    }

    /// Evicts the oldest cached entries until the rest fit in `bytes_max`. Keeps those that are not durable,
    /// and those after `evictable_up_to`, which the caller expects to be read soon.
    pub(super) fn evict(&mut self, evictable_up_to: u64, bytes_max: usize) {
        self.cache.shrink(evictable_up_to.min(self.durable), bytes_max);
        assert!(
            self.first_cached() <= self.durable + 1,
            "an entry is neither durable nor cached (invariant 5)"
        );
    }

    /// Returns the entries in `low..high` that fit in `bytes_max`; the first always does. A disk error is fatal.
    pub(super) fn entries(&self, low: u64, high: u64, bytes_max: usize) -> Vec<Entry> {
        let is_inside = self.truncated.index < low && low <= high && high <= self.last_index + 1;
        assert!(is_inside, "entries {low}..{high} are not in the log (invariant 1)");

        // The older part comes from the disk, and the rest from the cache.
        let first_cached = self.first_cached();
        let mut entries = Vec::new();
        if low < first_cached {
            let result =
                self.engine.entries(self.region_id.get(), low, high.min(first_cached), bytes_max);
            entries = result.unwrap_or_else(|error| exit_on_error(&error));
            if (entries.len() as u64) < high.min(first_cached) - low {
                // The entries from the disk already fill `bytes_max`.
                return entries;
            }
        }

        let mut bytes: usize = entries.iter().map(entry_bytes).sum();
        for index in low.max(first_cached)..high {
            let entry = self.cache.get(index).expect("the cache reaches the end (invariant 5)");
            bytes += entry_bytes(entry);
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    /// Returns the term of an entry, or of the last truncated one. Stops the store if the disk fails.
    pub(super) fn term(&self, index: u64) -> u64 {
        let is_inside = (self.truncated.index..=self.last_index).contains(&index);
        assert!(is_inside, "entry {index} is not in the log (invariant 1)");
        if index == self.last_index {
            return self.last_term;
        }
        self.look_up_term(index).unwrap_or_else(|error| exit_on_error(&error))
    }

    /// Reads an entry's term from the cache or the disk. Returns errors, because recovery must not stop the store.
    fn look_up_term(&self, index: u64) -> Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if let Some(entry) = self.cache.get(index) {
            return Ok(entry.term);
        }
        match self.engine.entry(self.region_id.get(), index)? {
            Some(entry) => Ok(entry.term),
            None => Err(corrupted(self.region_id, format!("entry {index} is missing"))),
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

    /// Returns the index and term of the last truncated entry.
    pub(super) fn truncated(&self) -> RaftTruncatedState {
        self.truncated
    }

    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns the index up to which every entry is on the disk.
    pub(super) fn durable_up_to(&self) -> u64 {
        self.durable
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    usize::try_from(entry.compute_size()).expect("the entry is in memory")
}

#[cfg(test)]
mod tests;
