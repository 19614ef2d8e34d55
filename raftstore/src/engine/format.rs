//! Data format versions. A format covers everything that stores write to disk or replicate.
//!
//! A program reads all formats from [`OLDEST`] to [`NEWEST`], but writes only the one that its cluster uses. So
//! two releases can run in one cluster, and a downgrade is possible, until an operator finishes the upgrade
//! (`scheduler/src/cluster/upgrade.rs`). `docs/internals/data_layout.md` says how to add a format.

/// The oldest format that this program reads. Release 0.1.0 writes it.
pub const OLDEST: u32 = 5;

/// The newest format that this program reads.
pub const NEWEST: u32 = 6;

/// The placeholder for a format that has not been recorded. It appears in a scheduler's directory, in a store's until
/// its first heartbeat, and in a cluster that is not bootstrapped or whose scheduler was rebuilt by release 0.1.0.
pub const UNMARKED: u32 = 1;

/// An alias of format 5. A scheduler that was rebuilt by release 0.1.0 may record it, and pass it to new stores.
const MARKED_AFTER_REBUILD: u32 = 4;

/// Whether data that is marked with `format` is older than anything that a release has written.
pub fn is_too_old(format: u32) -> bool {
    format < OLDEST && format != UNMARKED && format != MARKED_AFTER_REBUILD
}

/// Returns the error text for a format that [`is_too_old`].
pub fn too_old_reason(format: u32) -> String {
    format!(
        "its data format {format} is older than any release; start it with skerry 0.1.0, and run \
         `skerry ctl upgrade finish`"
    )
}
