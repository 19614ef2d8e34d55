//! Data format versions. A format covers everything that stores write to disk or replicate.
//!
//! A program reads all formats from [`OLDEST`] to [`NEWEST`], but writes only the one that its cluster uses. So
//! two releases can run in one cluster, and a downgrade is possible, until an operator finishes the upgrade
//! (`scheduler/src/cluster/upgrade.rs`). `docs/internals/data_layout.md` says how to add a format.

/// The oldest format that this program reads. Release 0.2.0 writes it.
pub const OLDEST: u32 = 6;

/// The newest format that this program reads.
pub const NEWEST: u32 = 6;

/// The placeholder for a format that has not been recorded. It appears in the manifest of a scheduler, in that of a
/// store until its first heartbeat, and in a cluster that is not bootstrapped.
pub const UNMARKED: u32 = 1;

/// Whether data that is marked with `format` must be upgraded by an earlier release before this one can read it.
pub fn is_too_old(format: u32) -> bool {
    format < OLDEST && format != UNMARKED
}

/// Returns the error text for a format that [`is_too_old`].
pub fn too_old_reason(format: u32) -> String {
    format!(
        "its data format {format} is too old; start the cluster with Skerry 0.2.0, run `skerry ctl upgrade finish`, \
         and wait until `skerry ctl upgrade status` shows format {OLDEST} for every store. Start an embedded \
         database for this with `skerry playground --data-dir DIRECTORY --stores COUNT`"
    )
}
