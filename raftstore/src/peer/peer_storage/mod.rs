//! [`raft::Storage`] for one replica: raft's view of the log ([`super::log`]), the membership and snapshots.
//!
//! Raft calls it on the worker's thread, which must not do slow work. So raft gets "temporarily unavailable", and asks
//! again later, in two cases:
//!
//! * It wants a snapshot, which must first be built in the background ([`OutgoingSnapshot`]).
//! * It wants entries from the disk for a lagging follower, but the worker's byte budget (*credit*) for such reads is
//!   used up ([`CatchUpReads`]).
//!
//! Appends, truncations and snapshot restores pass through here, to keep the estimate of the log's size current.

mod catch_up;
mod outgoing;

use std::sync::Arc;

use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftTruncatedState;

use self::catch_up::CatchUpReads;
use self::outgoing::OutgoingSnapshot;
use super::log::ReplicaLog;
use super::log_size::LogSize;
use crate::engine::log::LogOperation;
use crate::message::credits::Credits;
use crate::region::state::conf_state;

/// The state that raft reads: a replica's log, its region, and its snapshot for followers.
pub(super) struct PeerStorage {
    region: Arc<metapb::Region>,
    pub(super) log: ReplicaLog,
    size: LogSize,
    pub(super) outgoing: OutgoingSnapshot,
    pub(super) catch_up: CatchUpReads,
}

impl PeerStorage {
    pub(super) fn new(region: Arc<metapb::Region>, log: ReplicaLog, credits: Arc<Credits>) -> Self {
        PeerStorage {
            region,
            size: LogSize::new(log.last_index()),
            log,
            outgoing: OutgoingSnapshot::default(),
            catch_up: CatchUpReads::new(credits),
        }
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

    /// Appends entries, and returns the operations that `task` must write. See [`ReplicaLog::append`].
    pub(super) fn append(
        &mut self,
        task: u64,
        entries: Vec<Entry>,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        self.size.append(&entries);
        self.log.append(task, entries, state)
    }

    /// Drops the entries up to and including `last`. See [`ReplicaLog::truncate`].
    pub(super) fn truncate(&mut self, last: RaftTruncatedState) {
        self.size.truncate(last.index);
        self.log.truncate(last);
    }

    /// Adopts the region of a snapshot. For the log, see [`ReplicaLog::restore`].
    pub(super) fn restore(
        &mut self,
        region: Arc<metapb::Region>,
        last: RaftTruncatedState,
        state: Option<&HardState>,
    ) -> Vec<LogOperation> {
        self.region = region;
        self.size = LogSize::new(last.index);
        self.log.restore(last, state)
    }

    /// Estimates the size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let bytes_of = |index| self.log.entries(index, index + 1, 0)[0].data.len() as u64;
        self.size.bytes_after(index.max(self.log.truncated().index), bytes_of)
    }

    /// A snapshot is usable if the log continues right after it and the membership has not changed.
    pub(super) fn can_send(&self, snapshot: &Snapshot) -> bool {
        let metadata = snapshot.get_metadata();
        metadata.index >= self.log.truncated().index
            && *metadata.get_conf_state() == conf_state(&self.region)
    }
}

impl raft::Storage for PeerStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.log.hard_state().clone(), conf_state(&self.region)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.log.truncated().index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }

        // Only reads from the disk for a follower cost credit. Raft cannot defer its other reads.
        let needs_credit = context.can_async() && low < self.log.first_cached();
        if needs_credit && !self.catch_up.admit(context) {
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }

        let bytes_max = max_size.into().and_then(|size| usize::try_from(size).ok());
        let entries = self.log.entries(low, high, bytes_max.unwrap_or(usize::MAX));
        if needs_credit {
            self.catch_up.charge(&entries);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.log.truncated().index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.log.last_index() {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        Ok(self.log.term(index))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.truncated().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index())
    }

    fn snapshot(&self, request_index: u64, _: u64) -> raft::Result<Snapshot> {
        let is_usable = |snapshot: &Snapshot| {
            self.can_send(snapshot) && snapshot.get_metadata().index >= request_index
        };
        self.outgoing
            .take(is_usable)
            .ok_or(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

#[cfg(test)]
mod tests;
