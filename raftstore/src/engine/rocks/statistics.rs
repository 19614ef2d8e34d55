//! RocksDB statistics, for `/metrics` and for diagnosing slow writes.

use rocksdb::DB;
use rocksdb::properties::{
    ACTUAL_DELAYED_WRITE_RATE, BACKGROUND_ERRORS, CUR_SIZE_ALL_MEM_TABLES, ESTIMATE_NUM_KEYS,
    ESTIMATE_PENDING_COMPACTION_BYTES, IS_WRITE_STOPPED, NUM_RUNNING_COMPACTIONS,
    NUM_RUNNING_FLUSHES, PropName, TOTAL_SST_FILES_SIZE, num_files_at_level,
};

use super::blobs::LIVE_BLOB_FILES_SIZE;
use super::options::SharedMemory;
use super::view::int_property;
use crate::Result;
use crate::engine::ColumnFamily;

/// The engine at one moment. Cheap enough for every scrape: counters that RocksDB keeps anyway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statistics {
    /// One for each column family, in the order of [`ColumnFamily::ALL`].
    pub families: Vec<FamilyStatistics>,
    /// Blocks, indexes and filters in memory.
    pub block_cache_bytes: u64,
    /// Write buffers of all families in memory.
    pub write_buffers_bytes: u64,
    /// Views that are held now; each keeps old values from being dropped.
    pub views: u64,
    pub running_flushes: u64,
    pub running_compactions: u64,
    /// Flushes and compactions that have failed since startup.
    pub background_errors: u64,
    /// The rate to which writes are throttled, or 0 if they are not.
    pub delayed_write_bytes_per_second: u64,
    pub write_stopped: bool,
}

/// One column family at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyStatistics {
    pub family: ColumnFamily,
    pub memtable_bytes: u64,
    /// Includes blob files, and tables that only a view still needs.
    pub table_bytes: u64,
    /// Too many of these slow writes down.
    pub level0_files: u64,
    /// A large backlog slows writes down.
    pub pending_compaction_bytes: u64,
    pub estimated_keys: u64,
}

pub(super) fn collect(database: &DB, shared: &SharedMemory, views: usize) -> Result<Statistics> {
    let families = ColumnFamily::ALL.into_iter().map(|family| family_statistics(database, family));
    let whole = |name: &PropName| int_property(database, ColumnFamily::Default, name);
    Ok(Statistics {
        families: families.collect::<Result<_>>()?,
        block_cache_bytes: shared.block_cache.get_usage() as u64,
        write_buffers_bytes: shared.write_buffers.get_usage() as u64,
        views: views as u64,
        running_flushes: whole(NUM_RUNNING_FLUSHES)?,
        running_compactions: whole(NUM_RUNNING_COMPACTIONS)?,
        background_errors: whole(BACKGROUND_ERRORS)?,
        delayed_write_bytes_per_second: whole(ACTUAL_DELAYED_WRITE_RATE)?,
        write_stopped: whole(IS_WRITE_STOPPED)? != 0,
    })
}

fn family_statistics(database: &DB, family: ColumnFamily) -> Result<FamilyStatistics> {
    let blob_bytes = int_property(database, family, LIVE_BLOB_FILES_SIZE)?;
    let number = |name: &PropName| int_property(database, family, name);
    Ok(FamilyStatistics {
        family,
        memtable_bytes: number(CUR_SIZE_ALL_MEM_TABLES)?,
        table_bytes: number(TOTAL_SST_FILES_SIZE)? + blob_bytes,
        level0_files: number(&num_files_at_level(0))?,
        pending_compaction_bytes: number(ESTIMATE_PENDING_COMPACTION_BYTES)?,
        estimated_keys: number(ESTIMATE_NUM_KEYS)?,
    })
}
