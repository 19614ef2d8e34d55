//! Raft snapshot files: all data of one region at one log index, as table files that any store with the same engine can
//! load. The accompanying raft messages and state are handled elsewhere.
//!
//! The life of a snapshot:
//!
//! 1. [`build`] writes a table for each non-empty part of the region from a view, then a list of the files with sizes
//!    and checksums (`format`). An unfinished or corrupted snapshot is rebuilt; a complete one is reused.
//! 2. [`SnapshotReader`] splits the files into chunks, and [`SnapshotWriter`] reassembles and verifies them on another
//!    store. Only then does raft get the message. [`copy`] does both within one process.
//! 3. [`install`] verifies again, clears the parts that have no table, and loads one family at a time. Every table
//!    starts with a deletion of its own range, so the engine clears and loads atomically.
//! 4. [`SnapManager`] tracks these activities, limits their concurrency and removes unneeded files. [`RateLimits`]
//!    throttles disk and network use.
//!
//! A large snapshot has many tables. It is built ([`SnapshotBuild`]) and installed ([`install_step`]) one table
//! at a time, so that other work can run in between.
//!
//! ```text
//!   sender                                              receiver
//!   view -> gen_7_6_120_default.sst ... .meta -> chunks -> rev_7_6_120_default.sst ... .meta -> engine
//!           (generating)                 (sending)  (receiving)                     (applying)
//! ```
//!
//! **Invariants.**
//! * A snapshot is complete once its `.meta` file, written last, exists. It is valid if all sizes and checksums match.
//!   Files are trusted only after that check, on each side and after each restart.
//! * The ranges deleted by a family's tables do not overlap. Together with the parts that have no table, they cover
//!   exactly the region's data in that family. Reinstalling after a crash at any point gives the same result.
//! * Two snapshots with the same [`SnapshotId`] hold the same data, though not the same bytes.
//!
//! Checked by `a_build_that_was_stopped_anywhere_is_repaired_by_the_next`,
//! `a_bit_that_flipped_on_disk_is_found_before_anything_is_installed`,
//! `any_region_arrives_on_rocksdb_and_nothing_else_changes`,
//! `an_installation_that_was_stopped_between_two_families_is_done_again` and
//! `a_snapshot_contains_its_view_and_no_later_writes`.
//!
//! This module does not decide when a snapshot is needed or may be accepted. It starts no thread, uses no
//! network, and reads only the clock given to a rate limit. Only [`SnapManager::open`] creates the directory.

use std::fmt;

pub use self::build::{SnapshotBuild, build};
pub(crate) use self::disk::{check_space, large_bytes_max};
pub use self::error::{BuildError, InsufficientSpace};
pub use self::format::VERSION;
pub use self::install::{install, install_step};
pub use self::message::{from_message, is_snapshot};
pub use self::rate::{RateLimits, SLOWDOWN_FACTOR};
pub use self::snap_manager::{Activity, ActivityGuard, ActivityLimits, Busy, SnapManager};
pub use self::transfer::{CHUNK_BYTES_MAX, SnapshotReader, SnapshotWriter, copy};

mod build;
mod disk;
mod error;
pub(crate) mod format;
mod install;
mod message;
mod rate;
mod snap_manager;
#[cfg(test)]
mod tests;
mod transfer;

/// Identifies a region's data as of one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    pub region_id: u64,
    /// The term of the last entry whose effect is in the snapshot.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
}

/// Formats the id as it appears in file names, such as `7_6_120`.
impl fmt::Display for SnapshotId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}_{}", self.region_id, self.term, self.index)
    }
}

/// Which end of a transfer a file belongs to. A store may have the same snapshot as both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// The snapshot was built on this store. Its file names start with `gen`.
    Sender,
    /// The snapshot was received from another store. Its file names start with `rev`.
    Receiver,
}

impl Side {
    /// The file name prefix.
    const fn prefix(self) -> &'static str {
        match self {
            Side::Sender => "gen",
            Side::Receiver => "rev",
        }
    }
}
