//! Reclaims the space of deleted data when the disk is nearly full. RocksDB compacts when there are too many files, not
//! when space is low, so with few writes deleted data could stay for days.
//!
//! Each step takes the file with the highest share of tombstones and compacts it down at a single key. The step's time
//! and temporary space are thus bounded by the data below one file. The remaining tombstones end up in files on lower
//! levels, for later steps.
//!
//! Data that is still visible to a view stays, along with its tombstone.

use rocksdb::LiveFile;
use rocksdb::properties::NUM_DELETES_ACTIVE_MEM_TABLE;

use super::RocksEngine;
use crate::Result;
use crate::engine::ColumnFamily;

impl RocksEngine {
    /// Compacts the file with the highest share of tombstones, or flushes tombstones from the memtables if no file has
    /// any. Blocks until that is done, and returns whether there was any work.
    pub fn reclaim(&self) -> Result<bool> {
        let files = self.live_files()?;
        let mut candidates = Vec::new();
        for family in ColumnFamily::DATA {
            for file in &files {
                if file.column_family_name == family.name() && file.num_deletions > 0 {
                    candidates.push((family, file));
                }
            }
        }

        let densest = candidates.into_iter().max_by_key(|(_, file)| tombstone_density(file));
        let Some((family, file)) = densest else { return self.flush_deletions() };

        let key = file.start_key.as_deref().unwrap_or_default();
        self.compact(self.handle(family), key, key);
        Ok(true)
    }

    /// Flushes the memtables that contain tombstones. Returns whether there were any.
    fn flush_deletions(&self) -> Result<bool> {
        let mut has_flushed = false;
        for family in ColumnFamily::DATA {
            if self.property(family, NUM_DELETES_ACTIVE_MEM_TABLE)? > 0 {
                self.database
                    .flush_cf(self.handle(family))
                    .map_err(|error| self.engine_error("flush", error))?;
                has_flushed = true;
            }
        }
        Ok(has_flushed)
    }
}

/// Returns the number of tombstones per million entries of `file`.
fn tombstone_density(file: &LiveFile) -> u64 {
    file.num_deletions.saturating_mul(1_000_000) / file.num_entries.max(1)
}
