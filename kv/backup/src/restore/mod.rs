//! Restores the data of one point in time from a backup location into a running cluster.
//!
//! 1. Find the backup for the moment, and the part of the log that follows it (`source`).
//! 2. Read all of that without writing. Check that it fits the cluster, and that its destination is empty (`plan`).
//! 3. Record the restore in the scheduler, so that an interruption raises an alarm and can be resumed (`tracker`).
//! 4. Write etcd's tenants (`etcd`), the pairs of the backup (`pieces`), and the changes of the log (`log`).
//!
//! An empty cluster that gets all keys of another is that one's *successor*: it also takes over its timestamps and its
//! quotas (`prepare`).
//!
//! **Invariant.** A restore that reports success has written a state of one history. Checked by `disaster_seeds_hold`.

mod etcd;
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
