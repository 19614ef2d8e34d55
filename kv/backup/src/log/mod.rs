//! Continuous backup for point-in-time recovery: a *log* of all changes, stored beside the backups of a repository.
//!
//! A *space* is one kind of keys: transactional keys, or the raw keys of one column family. A *tenant* is one virtual
//! etcd cluster.
//!
//! 1. [`record`] watches each space, and reads the logs of etcd's tenants. Every three seconds it stores the changes as
//!    a numbered *segment*, with the checkpoints that they reach and all that it needs to resume.
//! 2. It then moves a GC barrier to the checkpoint. If the barrier has expired and changes are lost, it begins a new
//!    *run*: a sequence of segments with no changes missing between them.
//! 3. A [`Replay`] brings a restored backup to a later moment of the run in which that backup was made.
//! 4. A standby replays the log repeatedly, each time from the [`LogPosition`] that it has reached.
//!
//! | module | purpose |
//! | --- | --- |
//! | `segment` | the contents of a segment |
//! | `files` | stores, finds, verifies and deletes segments |
//! | `tenants` | records and selects the changes of etcd tenants |
//! | `tokens` | stores the positions at which the watches of raw keys resume |
//! | `recorder` | writes the log |
//! | `replay` | turns a part of the log into writes |
//!
//! # Invariants
//!
//! 1. The segments of a run, up to any one, have every commit from the run's start to that segment's checkpoint.
//! 2. The barrier never passes the checkpoint of the last stored segment.
//! 3. A number is written once, and a segment names the one before it. So a deposed scheduler cannot fork the log, and
//!    no replay passes a segment that is lost or replaced.
//! 4. A segment is written only while the previous one is unchanged, and only by the [owner](crate::owner).
//! 5. A replay that was interrupted may be repeated, to the same moment or a later one.
//!
//! Checked by `backup_seeds_hold`, `no_replay_passes_a_lost_or_foreign_segment`,
//! `no_segment_follows_one_that_is_gone_or_replaced` and
//! `replay_reaches_every_moment_with_any_memory_limit_and_is_idempotent`.
//!
//! The recorder does not spread the work. One process carries all changes.

mod files;
mod recorder;
mod replay;
mod segment;
mod tenants;
#[cfg(test)]
mod tests;
mod tokens;

pub use self::files::SearchResult;
pub use self::recorder::{FlushPolicy, LOG_BARRIER, record};
pub use self::replay::{LogPosition, REPLAY_MEMORY_BYTES, Replay, ReplayOutput, ReplayWrite};
pub use self::segment::{
    DeletedRange, SegmentHeader, TenantChange, TenantEntry, TenantProgress, TokenDeltas,
};
pub(crate) use self::segment::{SegmentEntry, referenced_files};
pub use self::tenants::{TenantFilter, TenantRevision};
