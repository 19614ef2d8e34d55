//! The raft log engine, which stores the entries and raft state of all regions. One write can cover many regions.
//!
//! [`raft_engine`] is the default, [`rocks`] is the alternative (`[raft-engine] enable = false`), and [`memory`] is for
//! simulations. All three run the same golden scripts, and a mirror test compares two of them side by side.
//!
//! # The contract
//!
//! 1. **A batch is atomic** across regions, and its operations take effect in the order they were added.
//! 2. **Append** adds entries with consecutive indexes to a region's log. If the first index already exists, the log is
//!    truncated from there first (a new leader's entries win).
//! 3. **Compact to** `index` deletes every entry below it. Those entries can no longer be read.
//! 4. **Clean** deletes a region's entries and state. Later operations in the same batch may recreate it.
//! 5. **Durability** works as in the data engine: [`Durability::Synced`] covers this batch and all earlier ones, and
//!    power loss drops only a suffix of the batches.
//!
//! **Invariant.** A log has no gaps: unless it is empty, the first appended index is at most last + 1. Asserted in
//! `PendingBounds::append`.
//!
//! The log engine does not know terms, votes or which entries are committed.

use std::fmt::Display;

use raft::eraftpb::Entry;
use skerry_proto::raft_serverpb::RaftLocalState;

use super::Durability;
use crate::{CorruptionKind, Error, Result};

pub mod memory;
mod pending_bounds;
pub mod raft_engine;
pub mod rocks;
#[cfg(test)]
mod tests;

/// One change to a region's log. The first field is the region id. A *batch* is a list of operations.
#[derive(Clone, Debug, PartialEq)]
pub enum LogOperation {
    /// Adds consecutive entries, after truncating the log from the index of the first one.
    Append(u64, Vec<Entry>),
    /// Replaces the raft state.
    State(u64, RaftLocalState),
    /// Deletes the entries below the given index.
    CompactTo(u64, u64),
    /// Deletes the region's entries and state.
    Clean(u64),
}

/// The index range of a region's stored entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogBounds {
    /// Index of the oldest entry.
    pub first: u64,
    /// Index of the newest entry.
    pub last: u64,
}

/// The log engine, read by all threads and written by one. Implementations must follow the [contract](self).
pub trait LogEngine: Send + Sync {
    /// Applies `batch` atomically. Returns the bytes written, for the write amplification in `/metrics`.
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64>;

    /// The raft state of a region, if it has one.
    fn state(&self, region: u64) -> Result<Option<RaftLocalState>>;

    /// Returns the indexes of a region's oldest and newest entry, or `None` if it has no entries.
    fn bounds(&self, region: u64) -> Result<Option<LogBounds>>;

    /// Returns the entry at `index`, or `None` if it was compacted or never existed.
    fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>>;

    /// Returns the entries in `low..high` that fit in `bytes_max`, but at least one. A range outside the bounds means
    /// corruption or misuse, and is an error.
    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>>;

    /// Every region with entries or state, ascending.
    fn regions(&self) -> Result<Vec<u64>>;

    /// Frees files of deleted entries. Slow, so run it in the background. Returns the regions whose old entries pin
    /// files, for the caller to compact.
    fn purge(&self) -> Result<Vec<u64>>;
}

/// Checks the range of [`LogEngine::entries`]. If it is not fully present, either the caller has requested compacted
/// entries, or acknowledged entries were lost.
fn check_present(region: u64, low: u64, high: u64, bounds: Option<LogBounds>) -> Result<()> {
    let present = match bounds {
        Some(LogBounds { first, last }) if low >= first && high <= last + 1 => return Ok(()),
        Some(LogBounds { first, last }) => format!("{first}..={last}"),
        None => "none".to_string(),
    };
    Err(corrupted(region, format!("entries {low}..{high} are needed and {present} are present")))
}

/// Returns the error for corruption in the log of `region`.
fn corrupted(region: u64, reason: impl Display) -> Error {
    let what = format!("the raft log of region {region}");
    Error::corrupted(CorruptionKind::RaftLog { region_id: region }, what, reason)
}
