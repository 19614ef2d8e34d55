//! The data format that the cluster uses ([`skerry_raftstore::engine::format`]).
//!
//! 1. A new cluster uses the newest format that its first store and its scheduler read.
//! 2. During an upgrade the format stays, so any process may go back to the older release.
//! 3. Once every store reads a newer format, an operator *finishes* the upgrade, which raises the format for good.
//! 4. Each store hears of that with its next heartbeat, marks its data directory, and reports the mark. Features of
//!    the new format are used only on stores that have done so.
//!
//! **Invariant.** No store that is registered, or registers later, reads less than the cluster's format.
//! Checked by `no_store_reads_less_than_the_format_of_the_cluster`.

use serde_json::{Map, Value};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::Store;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::format;

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::persist::Change;

/// The newest format that a store's program reads.
pub(crate) fn newest_format(store: &Store) -> u32 {
    store.newest_format.max(format::FIRST)
}

/// Step 1. The first format has no row, because programs of its time do not know the row.
pub(super) fn first_format(store: &Store) -> Option<Change> {
    let first = newest_format(store).min(format::NEWEST);
    (first > format::FIRST).then_some(Change::Format(first))
}

impl Cluster {
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Step 3. Returns the new format.
    pub fn finish_upgrade(&self) -> Result<Decision<u32>> {
        let stores = self.stores()?.filter(|record| !record.is_tombstone());
        let behind = stores.filter(|record| newest_format(&record.store) < format::NEWEST);
        let behind: Vec<String> = behind.map(|record| record.store.id.to_string()).collect();
        if !behind.is_empty() {
            let stores = behind.join(", ");
            return Err(invalid(format!("these stores still run an older release: {stores}")));
        }
        Ok(Decision { response: format::NEWEST, changes: self.raise_format(format::NEWEST) })
    }

    pub(super) fn raise_format(&self, to: u32) -> Vec<Change> {
        let change = (self.format < to).then_some(Change::Format(to));
        // Until now, range deletions were recorded only in memory.
        let newest = self.range_deletions.keys().last().filter(|_| self.format < format::HISTORY);
        let unsaved =
            newest.map(|ts| Change::RangeDeletion(RangeDeletion::new(KeyBounds::ALL, *ts)));
        change.into_iter().chain(unsaved).collect()
    }

    pub(super) fn check_format(&self, store: &Store) -> Result<()> {
        match newest_format(store) {
            newest if newest >= self.format => Ok(()),
            newest => Err(invalid(format!(
                "store {} reads only data format {newest}, and the cluster uses format {}; start it with a newer \
                 release",
                store.id, self.format
            ))),
        }
    }

    /// An older scheduler would ignore all stored settings if it did not know one of them.
    pub(super) fn check_settings_are_known(&self, settings: &Map<String, Value>) -> Result<()> {
        match settings.keys().find(|name| name.contains("merge") && self.format < format::MERGES) {
            Some(name) => {
                Err(invalid(format!("{name} can be set after `skerry ctl upgrade finish`")))
            }
            None => Ok(()),
        }
    }
}
