//! Reclaims the space of deleted data when the disk is nearly full. RocksDB compacts when there are too many files, not
//! when space is low, so with few writes deleted data could stay for days.
//!
//! Each step takes the file with the highest share of tombstones and compacts it down at a single key. The step's time
//! and temporary space are thus bounded by the data below one file. The remaining tombstones end up in files on lower
//! levels, for later steps.
//!
//! What it does not do: data that is still visible to a view stays, along with its tombstone.

use rocksdb::LiveFile;
use rocksdb::properties::NUM_DELETES_ACTIVE_MEM_TABLE;

use super::RocksEngine;
use super::view::family_handle;
use crate::Result;
use crate::engine::ColumnFamily;

impl RocksEngine {
    /// Runs one step, blocking until it is done. Returns whether there was any work.
    pub fn reclaim(&self) -> Result<bool> {
        let files = self.database.live_files().map_err(|error| self.engine_error("list", error))?;
        let with_deletions = |family: ColumnFamily| {
            let name = family.name();
            let of_it = files.iter().filter(move |file| file.column_family_name == name);
            of_it.filter(|file| file.num_deletions > 0).map(move |file| (family, file))
        };
        let all = ColumnFamily::DATA.into_iter().flat_map(with_deletions);
        let densest = all.max_by_key(|(_, file)| tombstone_density(file));
        if let Some((family, file)) = densest {
            let key = file.start_key.as_deref().unwrap_or_default();
            self.compact(family_handle(&self.database, family), key, key);
            return Ok(true);
        }
        self.flush_deletions()
    }

    /// Flushes the memtables that contain tombstones. Returns whether there were any.
    fn flush_deletions(&self) -> Result<bool> {
        let mut any = false;
        for family in ColumnFamily::DATA {
            let handle = family_handle(&self.database, family);
            let deletions =
                self.database.property_int_value_cf(handle, NUM_DELETES_ACTIVE_MEM_TABLE);
            if deletions.map_err(|error| self.engine_error("a property", error))?.unwrap_or(0) > 0 {
                self.database
                    .flush_cf(handle)
                    .map_err(|error| self.engine_error("flush", error))?;
                any = true;
            }
        }
        Ok(any)
    }
}

/// Tombstones per million entries.
fn tombstone_density(file: &LiveFile) -> u64 {
    file.num_deletions.saturating_mul(1_000_000) / file.num_entries.max(1)
}
