//! Drops a corrupted table file without reading it, for a store that gives up the replicas with keys in it.
//!
//! RocksDB can drop only whole key ranges, and only below level 0. A file on level 0 usually has keys of all regions
//! anyway.

use rocksdb::LiveFile;
use skerry_proto::metapb::Region;

use super::RocksEngine;
use crate::engine::ColumnFamily;
use crate::engine::keys::DataSpace;
use crate::{Error, Result};

/// A table of user data that can be dropped.
#[derive(Debug)]
pub struct CorruptedTable {
    name: String,
    family: ColumnFamily,
    /// The smallest key in the table.
    first: Vec<u8>,
    /// The largest key in the table.
    last: Vec<u8>,
}

impl CorruptedTable {
    /// Returns the table's file name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether dropping the table may change the region's data.
    pub fn overlaps(&self, region: &Region) -> bool {
        DataSpace::ALL.into_iter().any(|space| {
            let range = space.range(&region.start_key, &region.end_key);
            range.start <= self.last && range.end > self.first
        })
    }
}

impl RocksEngine {
    /// Returns the table at `path`, if it belongs to this engine and can be dropped.
    pub fn corrupted_table(&self, path: &str) -> Result<Option<CorruptedTable>> {
        let directory = self.database.path().display().to_string();
        let file =
            self.live_files()?.into_iter().find(|file| path == format!("{directory}{}", file.name));
        Ok(file.and_then(|file| self.droppable_table(file)))
    }

    /// Describes `file` if it can be dropped: it is below level 0, and in a family of user data without blob files.
    fn droppable_table(&self, file: LiveFile) -> Option<CorruptedTable> {
        let family = ColumnFamily::DATA
            .into_iter()
            .find(|family| family.name() == file.column_family_name)?;

        // RocksDB would not count the blobs of a dropped table as garbage.
        if file.level <= 0 || self.blob_sizes(family).is_some() {
            return None;
        }

        Some(CorruptedTable {
            name: file.name.trim_start_matches('/').to_string(),
            family,
            first: file.start_key?,
            last: file.end_key?,
        })
    }

    /// Whether the table at `path` belonged to this engine, which no longer has it.
    pub fn has_dropped(&self, path: &str) -> Result<bool> {
        let files = self.live_files()?;
        let directory = format!("{}/", self.database.path().display());
        Ok(path.starts_with(&directory) && !files.iter().any(|file| path.ends_with(&file.name)))
    }

    /// Drops `table`. Older values of its keys may reappear, so the store must have given up all its replicas that
    /// overlap the table.
    pub fn drop_table(&self, table: &CorruptedTable) -> Result<()> {
        let handle = self.handle(table.family);
        self.database
            .delete_file_in_range_cf(handle, &table.first, &table.last)
            .map_err(|error| self.engine_error("dropping a table", error))?;

        // RocksDB keeps a file that a compaction is reading. That compaction is bound to fail.
        if self.live_files()?.iter().any(|file| file.name.ends_with(&table.name)) {
            let path = self.database.path().join(&table.name);
            return Err(Error::corrupted_file(&path, "it cannot be dropped"));
        }
        Ok(())
    }
}
