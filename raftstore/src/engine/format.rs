//! The numbers of the data formats. A format covers everything that stores write to disk or replicate.
//!
//! A program reads all formats up to [`NEWEST`], but writes only the one that its cluster uses. So programs of two
//! releases can serve together, and the older one can come back, until an operator finishes the upgrade
//! (`scheduler/src/cluster/upgrade.rs`). `docs/internals/data_layout.md` says how to add a format.

/// Everything up to backups. Programs of that time do not name their format.
pub const FIRST: u32 = 1;

/// Adds region merges: their log entries, and their steps in region states and snapshots.
pub const MERGES: u32 = 2;

/// Adds the scheduler's records of range deletions, and of timestamps that were ahead of the clock.
pub const HISTORY: u32 = 3;

/// Adds the tenants of etcd's API: their rows, and the scheduler's records of them.
pub const ETCD: u32 = 4;

/// Adds continuous backups and standbys: the scheduler's records of them, and the steps that replay a tenant's log.
pub const LOG: u32 = 5;

/// The newest format that this program reads.
pub const NEWEST: u32 = LOG;
