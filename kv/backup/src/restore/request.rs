//! What a restore is asked to do, and what it has done.

use crate::range::KeySelection;

/// The default restores the newest moment of all data.
#[derive(Clone, Debug, Default)]
pub struct RestoreRequest {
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
    pub skip_log: bool,
    /// Also applies the online settings of the old cluster.
    pub with_settings: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    Timestamp(u64),
    /// The first timestamp of a millisecond.
    Time(u64),
}

/// Which keys a restore or an import takes, and where it writes them.
#[derive(Clone, Debug, Default)]
pub struct Destination {
    pub keyspace: Option<String>,
    pub keys: KeySelection,
    pub into_keyspace: Option<String>,
    /// Writes even if there are keys already.
    pub overwrite: bool,
    /// Goes on where the same command was interrupted.
    pub resume: bool,
    /// Begins that command again.
    pub restart: bool,
}

#[derive(Clone, Debug)]
pub struct TenantSelection {
    pub name: String,
    pub new_name: Option<String>,
    pub revision: Option<i64>,
    /// Deletes a tenant that has the name, once the backup is verified.
    pub replace: bool,
}

#[derive(Debug, Default)]
pub struct RestoreReport {
    /// The number of the backup, and the timestamp at which it was read.
    pub backup: u64,
    pub backup_ts: u64,
    /// The moment of the transactional keys.
    pub ts: u64,
    /// The moment of the raw keys, which have no history, unless the backup has none.
    pub raw_ts: Option<u64>,
    /// The number of the backup whose raw keys were written.
    pub raw_backup: u64,
    pub pairs: u64,
    /// The puts and deletes from the log, if that was used.
    pub changes: Option<u64>,
    pub skipped: Vec<String>,
    pub notes: Vec<String>,
    /// The etcd tenants that have got another id, for which their certificates are not valid.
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
