//! The options of a restore, and the report of its result.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.

use crate::isolation::TenantFailures;
use crate::range::KeySelection;

/// The options of a restore. The default restores the newest state of all data.
#[derive(Clone, Debug, Default)]
pub struct RestoreRequest {
    /// The point in time to restore.
    pub at: Option<RestorePoint>,
    /// The number of a backup, which is then restored without the log.
    pub backup: Option<u64>,
    pub destination: Destination,
    /// Restores only this tenant of etcd's API, and no other keys.
    pub tenant: Option<TenantSelection>,
    /// Leaves out the keys of missing and corrupt files.
    pub skip_corrupted: bool,
    /// Leaves out the keys that a range deletion has made unknown at that moment.
    pub skip_deleted: bool,
    /// Restores from backups alone, without replaying the log.
    pub skip_log: bool,
    /// Also applies the online settings of the old cluster.
    pub with_settings: bool,
}

/// A point in time, in the form in which the user has given it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// An exact timestamp of the cluster.
    Timestamp(u64),
    /// A wall-clock time, as the first timestamp of its millisecond.
    Time(u64),
}

/// Which keys a restore or an import takes, and where it writes them.
#[derive(Clone, Debug, Default)]
pub struct Destination {
    /// The only keyspace to read. By default, all are read.
    pub keyspace: Option<String>,
    pub keys: KeySelection,
    /// The keyspace to write to. By default, keyspaces keep their names.
    pub into_keyspace: Option<String>,
    /// Writes even if there are keys already.
    pub overwrite: bool,
    /// Continues from where the same command was interrupted.
    pub resume: bool,
    /// Starts an interrupted command again from the beginning.
    pub restart: bool,
}

/// The etcd tenant to restore on its own.
#[derive(Clone, Debug)]
pub struct TenantSelection {
    /// The tenant's name in the backup.
    pub name: String,
    pub new_name: Option<String>,
    /// The exact revision to restore, which requires the log.
    pub revision: Option<i64>,
    /// Replaces an existing tenant of the same name, once the backup is completely loaded.
    pub replace: bool,
}

/// The result of a restore that has run to its end.
#[derive(Debug, Default)]
pub struct RestoreReport {
    /// The number of the backup.
    pub backup: u64,
    /// The timestamp at which the backup was read.
    pub backup_ts: u64,
    /// The transactional keys are as of this timestamp.
    pub ts: u64,
    /// The raw keys, which have no history, are as of this timestamp. `None` if the backup has no raw keys.
    pub raw_ts: Option<u64>,
    /// The number of the backup whose raw keys were written.
    pub raw_backup: u64,
    /// The number of pairs written from the backup, including the keys of etcd tenants.
    pub pairs: u64,
    /// The number of puts and deletes from the log, or `None` if it was not used.
    pub changes: Option<u64>,
    /// Descriptions of the data that was not restored.
    pub skipped: Vec<String>,
    /// The etcd tenants that could not be loaded, and stay closed.
    pub failed_tenants: TenantFailures,
    /// Other messages for the operator.
    pub notes: Vec<String>,
    /// The etcd tenants that were given another id, for which their certificates are not valid.
    pub renumbered_tenants: Vec<String>,
}

impl RestorePoint {
    pub(super) fn ts(self) -> u64 {
        let (RestorePoint::Timestamp(ts) | RestorePoint::Time(ts)) = self;
        ts
    }
}

impl Destination {
    /// Whether all keys of all keyspaces are taken as they are.
    pub(super) fn selects_all(&self) -> bool {
        self.keyspace.is_none() && self.keys == KeySelection::default()
    }
}
