//! Restores the data of one point in time from a backup location into a running cluster. [`restore`], in `plan`, drives
//! all of these steps:
//!
//! 1. Find the backup for the requested time, and the part of the [change log](crate::log) after it (`source`).
//! 2. Read both without writing. Check that the data fits the cluster, that its destination is empty, and that no
//!    client gains access to it (`grants`).
//! 3. Record the restore in the scheduler, so that an interruption raises an alarm and can be resumed (`tracker`).
//! 4. Write etcd's tenants (`etcd`), the pairs of the backup (`pieces`), and the changes of the log (`log`).
//!
//! An empty cluster that receives all keys of another cluster becomes its *successor*: it also takes over the old
//! cluster's timestamps and quotas (`prepare`).
//!
//! **Invariant.** A restore that reports success has not mixed the backups or logs of different clusters, or of copies
//! of a cluster that have diverged. Checked by `disaster_seeds_hold`.

pub(crate) mod etcd;
pub(crate) mod grants;
mod log;
pub(crate) mod pieces;
mod plan;
pub(crate) mod prepare;
mod request;
mod source;
mod tracker;

pub use self::plan::restore;
pub use self::prepare::{keyspace_client, refuse_if_standby};
pub use self::request::{
    Destination, RestorePoint, RestoreReport, RestoreRequest, TenantSelection,
};
pub use self::tracker::RestoreTracker;
