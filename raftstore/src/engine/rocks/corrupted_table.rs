//! Drops a corrupted table file without reading it, for a store that gives up the replicas with keys in it.
//!
//! RocksDB can drop only whole key ranges, and only below level 0. A file on level 0 usually has keys of all regions
//! anyway.

use skerry_proto::metapb::Region;

use super::RocksEngine;
use super::view::family_handle;
use crate::engine::ColumnFamily;
use crate::engine::keys::DataSpace;
use crate::{Error, Result};

/// A table of user data that can be dropped.
#[derive(Debug)]
pub struct CorruptedTable {
    name: String,
    family: ColumnFamily,
    /// Its first and last key.
    first: Vec<u8>,
    last: Vec<u8>,
}

impl CorruptedTable {
    /// The name of its file.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether dropping the table may change the region's data.
    pub fn overlaps(&self, region: &Region) -> bool {
        DataSpace::ALL.into_iter().any(|space| {
            let (start, end) = space.range(&region.start_key, &region.end_key);
            start <= self.last && end > self.first
        })
    }
}

impl RocksEngine {
    /// Returns the table at `path`, if it belongs to this engine and can be dropped.
    pub fn corrupted_table(&self, path: &str) -> Result<Option<CorruptedTable>> {
        let files = self.database.live_files().map_err(|error| self.engine_error("list", error))?;
        let directory = self.database.path().display().to_string();
        let named = files.into_iter().find(|file| path == format!("{directory}{}", file.name));
        Ok(named.filter(|file| file.level > 0).and_then(|file| {
            // RocksDB would not count the blobs of a dropped table as garbage.
            let mut families =
                ColumnFamily::DATA.into_iter().filter(|family| self.blob_sizes(*family).is_none());
            let family = families.find(|family| family.name() == file.column_family_name)?;
            let name = file.name.trim_start_matches('/').to_string();
            Some(CorruptedTable { name, family, first: file.start_key?, last: file.end_key? })
        }))
    }

    /// Whether the table at `path` belonged to this engine, which no longer has it.
    pub fn has_dropped(&self, path: &str) -> Result<bool> {
        let files = self.database.live_files().map_err(|error| self.engine_error("list", error))?;
        let directory = format!("{}/", self.database.path().display());
        Ok(path.starts_with(&directory) && !files.iter().any(|file| path.ends_with(&file.name)))
    }

    /// Older values of the table's keys may show again, so all regions that it touches must have been given up.
    pub fn drop_table(&self, table: &CorruptedTable) -> Result<()> {
        let handle = family_handle(&self.database, table.family);
        let dropped = self.database.delete_file_in_range_cf(handle, &table.first, &table.last);
        dropped.map_err(|error| self.engine_error("dropping a table", error))?;
        let files = self.database.live_files().map_err(|error| self.engine_error("list", error))?;
        if files.iter().any(|file| file.name.ends_with(&table.name)) {
            // A compaction is reading it, and is bound to fail.
            Err(Error::corrupted_file(
                &self.database.path().join(&table.name),
                "it cannot be dropped",
            ))
        } else {
            Ok(())
        }
    }
}
