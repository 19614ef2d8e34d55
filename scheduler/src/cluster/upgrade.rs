//! The data format that the cluster uses ([`skerry_raftstore::engine::format`]).
//!
//! 1. A new cluster uses the newest format that its first store and its scheduler read.
//! 2. During an upgrade the format stays, so any process may go back to the older release.
//! 3. Once every store reads a newer format, an operator *finishes* the upgrade, which raises the format permanently.
//! 4. Each store learns of it with its next heartbeat, marks its data directory, and reports the mark. Features of
//!    the new format are used only on stores that have done so.
//!
//! **Invariant.** Every store that is registered, or registers later, can read the cluster's format.
//! Checked by `no_store_reads_less_than_the_format_of_the_cluster`.

use skerry_proto::metapb::Store;
use skerry_raftstore::engine::format;

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::persist::Change;

/// Returns the newest format that a store can read. A store that reports none can read only the oldest.
pub(crate) fn newest_format(store: &Store) -> u32 {
    match store.newest_format {
        0 => format::OLDEST,
        newest => newest,
    }
}

impl Cluster {
    /// Returns the data format that the cluster uses.
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Raises the cluster's format to the newest of this release, and returns it. This cannot be undone.
    pub fn finish_upgrade(&self) -> Result<Decision<u32>> {
        self.finish_upgrade_to(format::NEWEST)
    }

    /// Raises the cluster's format to `target`. Fails unless every store can read that format.
    pub(super) fn finish_upgrade_to(&self, target: u32) -> Result<Decision<u32>> {
        let stores = self.placement.stores()?.filter(|record| !record.is_tombstone());
        let outdated = stores.filter(|record| newest_format(&record.store) < target);
        let outdated: Vec<String> = outdated.map(|record| record.store.id.to_string()).collect();
        if !outdated.is_empty() {
            let stores = outdated.join(", ");
            return Err(invalid(format!("these stores still run an older release: {stores}")));
        }

        let changes = if self.format < target { vec![Change::Format(target)] } else { vec![] };
        Ok(Decision { response: target, changes })
    }

    /// Rejects a store that cannot read the cluster's format.
    pub(super) fn check_format(&self, store: &Store) -> Result<()> {
        let required = self.format.max(format::OLDEST);
        let newest = newest_format(store);
        if newest < required {
            return Err(invalid(format!(
                "store {} reads only data format {newest}, and the cluster uses format {required}; start it with a \
                 newer release",
                store.id
            )));
        }
        Ok(())
    }
}
