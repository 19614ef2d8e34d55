//! RocksDB statistics, for `/metrics` and for diagnosing slow writes.

use rocksdb::properties::{
    ACTUAL_DELAYED_WRITE_RATE, BACKGROUND_ERRORS, CUR_SIZE_ALL_MEM_TABLES, ESTIMATE_NUM_KEYS,
    ESTIMATE_PENDING_COMPACTION_BYTES, IS_WRITE_STOPPED, NUM_RUNNING_COMPACTIONS,
    NUM_RUNNING_FLUSHES, PropName, TOTAL_SST_FILES_SIZE, num_files_at_level,
};

use super::RocksEngine;
use super::blobs::LIVE_BLOB_FILES_SIZE;
use crate::Result;
use crate::engine::ColumnFamily;

/// The engine's current statistics. RocksDB keeps these counters anyway, so they are cheap enough for every scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statistics {
    /// One for each column family, in the order of [`ColumnFamily::ALL`].
    pub families: Vec<FamilyStatistics>,
    /// The memory used by cached data blocks, indexes and filters.
    pub block_cache_bytes: u64,
    /// The memory used by the memtables of all families.
    pub write_buffers_bytes: u64,
    /// The number of open views. Each one keeps old values from being dropped.
    pub views: u64,
    pub running_flushes: u64,
    pub running_compactions: u64,
    /// Flushes and compactions that have failed since startup.
    pub background_errors: u64,
    /// The rate to which writes are throttled, or 0 if they are not.
    pub delayed_write_bytes_per_second: u64,
    /// Whether RocksDB is blocking all writes until flushes or compactions catch up.
    pub write_stopped: bool,
}

/// The current statistics of one column family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyStatistics {
    pub family: ColumnFamily,
    pub memtable_bytes: u64,
    /// The size on disk, including blob files and tables that only a view still needs.
    pub table_bytes: u64,
    /// The number of files on level 0. Too many of them slow writes down.
    pub level0_files: u64,
    /// The estimated compaction backlog. A large one slows writes down.
    pub pending_compaction_bytes: u64,
    pub estimated_keys: u64,
}

impl RocksEngine {
    /// Returns the engine's current statistics, for `/metrics`.
    pub fn statistics(&self) -> Result<Statistics> {
        let families = ColumnFamily::ALL.into_iter().map(|family| self.family_statistics(family));
        // These properties describe the whole database, so any family returns them.
        let property = |name: &PropName| self.property(ColumnFamily::Default, name);

        Ok(Statistics {
            families: families.collect::<Result<_>>()?,
            block_cache_bytes: self.shared.block_cache.get_usage() as u64,
            write_buffers_bytes: self.shared.write_buffers.get_usage() as u64,
            views: self.open_views.count() as u64,
            running_flushes: property(NUM_RUNNING_FLUSHES)?,
            running_compactions: property(NUM_RUNNING_COMPACTIONS)?,
            background_errors: property(BACKGROUND_ERRORS)?,
            delayed_write_bytes_per_second: property(ACTUAL_DELAYED_WRITE_RATE)?,
            write_stopped: property(IS_WRITE_STOPPED)? != 0,
        })
    }

    fn family_statistics(&self, family: ColumnFamily) -> Result<FamilyStatistics> {
        let blob_bytes = self.property(family, LIVE_BLOB_FILES_SIZE)?;
        let property = |name: &PropName| self.property(family, name);

        Ok(FamilyStatistics {
            family,
            memtable_bytes: property(CUR_SIZE_ALL_MEM_TABLES)?,
            table_bytes: property(TOTAL_SST_FILES_SIZE)? + blob_bytes,
            level0_files: property(&num_files_at_level(0))?,
            pending_compaction_bytes: property(ESTIMATE_PENDING_COMPACTION_BYTES)?,
            estimated_keys: property(ESTIMATE_NUM_KEYS)?,
        })
    }
}
