//! The numbers of the data formats. A format covers everything that stores write to disk or replicate.
//!
//! A program reads all formats from [`OLDEST`] to [`NEWEST`], but writes only the one that its cluster uses. So
//! programs of two releases can serve together, and the older one can come back, until an operator finishes the upgrade
//! (`scheduler/src/cluster/upgrade.rs`). `docs/internals/data_layout.md` says how to add a format.

/// The oldest format that this program reads: that of release 0.1.0.
pub const OLDEST: u32 = 5;

/// The newest format that this program reads.
pub const NEWEST: u32 = 5;

/// Stands where no format has been recorded: in a scheduler's directory, in a store's until its first heartbeat, and in
/// a cluster that is not bootstrapped, or whose scheduler was rebuilt by release 0.1.0.
pub const UNMARKED: u32 = 1;

/// What a scheduler that was rebuilt by release 0.1.0 may record, and pass to new stores, for data of format 5.
const MARKED_AFTER_REBUILD: u32 = 4;

/// Whether data that is marked with `format` is older than anything that a release has written.
pub fn is_too_old(format: u32) -> bool {
    format < OLDEST && format != UNMARKED && format != MARKED_AFTER_REBUILD
}

/// Tells an operator why data for which [`is_too_old`] holds is refused.
pub fn too_old_reason(format: u32) -> String {
    format!(
        "its data format {format} is older than any release; start it with skerry 0.1.0, and run \
         `skerry ctl upgrade finish`"
    )
}
