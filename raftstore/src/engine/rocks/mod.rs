//! The data engine on RocksDB.
//!
//! How calls map to RocksDB:
//!
//! 1. A batch becomes one RocksDB batch, which is atomic across families. Keys and values are copied once. A synced
//!    write syncs the write-ahead log (WAL), which orders the writes of all families.
//! 2. A get copies the value once, out of its block or memtable.
//! 3. A view is a RocksDB snapshot that keeps the database open (`view`).
//! 4. Destroying a range drops whole files, then covers the rest with a range deletion.
//! 5. Ingest syncs the WAL, then hands RocksDB hard links to the tables (`table`).
//! 6. Ranges with much deleted or expired data are compacted (`compaction_check`), and all tombstones when the disk is
//!    nearly full (`reclaim`).
//! 7. Large values may lie in blob files (`blobs`).
//!
//! **Invariant.** Power loss drops only a suffix of the batches, across all families (contract, 4): there is one WAL,
//! RocksDB syncs all but its newest file before a flush, and ingest syncs it first. The only exception is the dropped
//! files of a destroyed range. Checked by `the_data_engine_keeps_what_it_acknowledged` and
//! `a_log_cut_anywhere_loses_a_suffix_of_batches`.
//!
//! The engine uses none of RocksDB's transactions, merge operators or user timestamps. It adds no lock
//! against other processes; `engine::directory` does.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rocksdb::properties::{ESTIMATE_PENDING_COMPACTION_BYTES, num_files_at_level};
use rocksdb::{
    BottommostLevelCompaction, CStrLike, ColumnFamily as Handle, ColumnFamilyDescriptor,
    CompactOptions, DB, ErrorKind, FlushOptions, LiveFile, Options, Range, ReadOptions, ReadTier,
    WriteOptions,
};

pub use self::corrupted_table::CorruptedTable;
pub use self::expiry::RawExpiry;
pub use self::read_only::ReadOnlyEngine;
pub use self::statistics::{FamilyStatistics, Statistics};
use self::view::{CorruptionPolicy, OpenViews, RocksView, family_handle, get};
use super::empty_ranges::EmptyRangeCache;
use super::{
    ColumnFamily, Durability, Engine, KeyRange, Operation, TableWriter, View, WriteBatch,
    torn_manifest, torn_wal,
};
use crate::config::RocksConfig;
use crate::engine::disk::DiskStats;
use crate::planted::planted_bug;
use crate::{Error, Result};

mod blobs;
mod compaction_check;
mod corrupted_table;
mod expiry;
pub(super) mod options;
mod read_check;
mod read_only;
mod reclaim;
mod statistics;
mod table;
#[cfg(test)]
mod tests;
mod view;

/// RocksDB's maximum overhead per batch operation: its kind, its family and two lengths.
const OPERATION_OVERHEAD_BYTES: usize = 16;

/// Runs of up to this many dead keys are not cached: stepping over them costs about as much as a few seeks.
const EMPTY_RANGE_STEPS_MIN: u64 = 64;

/// The data engine on RocksDB.
pub struct RocksEngine {
    database: Arc<DB>,
    /// The configuration at the time of opening, scaled for the size of the disk.
    config: RocksConfig,
    shared: options::SharedMemory,
    open_views: Arc<OpenViews>,
    empty_ranges: Arc<EmptyRangeCache>,
    /// Tracks which key ranges have enough garbage to be compacted.
    spans: compaction_check::Spans,
    blobs: blobs::BlobState,
    raw_expiry: Option<RawExpiry>,
    get_options: view::GetOptions,
    /// The options for writes with [`Durability::Buffered`].
    buffered: WriteOptions,
    /// The options for writes with [`Durability::Synced`].
    synced: WriteOptions,
    corruption_policy: CorruptionPolicy,
}

impl RocksEngine {
    /// Opens the engine in `directory`, creating it if needed. With `raw_expiry`, compaction drops expired pairs of
    /// family `raw`. A directory that is corrupted, in use, unreadable or from another engine gives a specific error
    /// and is left unchanged. Writes torn by power loss do not count as corruption.
    pub fn open(
        directory: &Path,
        config: &RocksConfig,
        raw_expiry: Option<RawExpiry>,
    ) -> Result<RocksEngine> {
        config.validate()?;
        std::fs::create_dir_all(directory).map_err(|error| Error::directory(directory, error))?;
        let disk =
            DiskStats::for_path(directory).map_err(|error| Error::directory(directory, error))?;
        let config = &config.clone().scaled_for_disk(disk.capacity);

        // Repair the effects of a power loss before RocksDB reads the files.
        let is_new = is_fresh(directory)?;
        torn_manifest::truncate_torn_tail(directory)?;
        torn_wal::truncate_at_first_hole(directory)?;

        let shared = options::SharedMemory::new(config);
        let database_options = options::database(config, &shared, is_new);
        let existing =
            if is_new { Vec::new() } else { existing_families(directory, &database_options)? };

        // Blobs remain after blob files are disabled, so their sizes must still be tracked.
        let has_blobs =
            config.enable_blob_files || existing.iter().any(|name| name == blobs::SIZES_FAMILY);
        let sizes_family = has_blobs.then(|| {
            ColumnFamilyDescriptor::new(blobs::SIZES_FAMILY, options::blob_sizes(config, &shared))
        });
        let families = ColumnFamily::ALL.into_iter().map(|family| {
            let options = options::family(config, family, Some(&shared), raw_expiry.as_ref());
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        let database =
            DB::open_cf_descriptors(&database_options, directory, families.chain(sizes_family))
                .map_err(|error| open_error(directory, &error))?;

        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let engine = RocksEngine {
            database: Arc::new(database),
            config: config.clone(),
            shared,
            open_views: Arc::default(),
            empty_ranges: EmptyRangeCache::new(EMPTY_RANGE_STEPS_MIN),
            spans: compaction_check::Spans::new(),
            blobs: blobs::BlobState::default(),
            raw_expiry,
            get_options: view::GetOptions::default(),
            buffered: WriteOptions::default(),
            synced,
            corruption_policy: CorruptionPolicy::ReturnError,
        };
        engine.open_blobs()?;
        Ok(engine)
    }

    /// Makes reading a corrupted block terminate the process. For stores whose data is replicated.
    pub fn with_exit_on_corruption(self) -> RocksEngine {
        RocksEngine { corruption_policy: CorruptionPolicy::Terminate, ..self }
    }

    /// Shuts down cleanly: waits for all views to be dropped, syncs, flushes so that the next start has no WAL to
    /// replay, and stops background work. No writes may follow. The files close when the last reference is dropped. If
    /// views remain after `timeout`, does nothing and returns an error naming the threads that took them.
    pub fn close(&self, timeout: Duration) -> Result<()> {
        self.open_views.wait_until_empty(timeout)?;
        self.sync()?;

        let handles = ColumnFamily::ALL.map(|family| self.handle(family));
        let handles: Vec<_> = handles.into_iter().chain(self.blob_sizes(blobs::FAMILY)).collect();
        self.database
            .flush_cfs_opt(&handles, &FlushOptions::default())
            .map_err(|error| self.engine_error("flush", error))?;

        let wait_until_stopped = true;
        self.database.cancel_all_background_work(wait_until_stopped);
        Ok(())
    }

    /// Applies the settings that can change online: the sizes of the block cache and the write buffers. Blocks on disk
    /// I/O.
    pub fn reconfigure(&self, config: &RocksConfig) -> Result<()> {
        let directory = self.database.path();
        let disk =
            DiskStats::for_path(directory).map_err(|error| Error::directory(directory, error))?;
        let config = config.clone().scaled_for_disk(disk.capacity);

        self.shared.block_cache.clone().set_capacity(config.block_cache_size.as_usize());
        self.shared.write_buffers.set_buffer_size(config.write_buffers_total_size.as_usize());

        for family in ColumnFamily::ALL {
            let options = options::online(&config, family);
            let options = options.each_ref().map(|(name, value)| (*name, value.as_str()));
            self.database
                .set_options_cf(self.handle(family), &options)
                .map_err(|error| self.engine_error("changing options", error))?;
        }
        Ok(())
    }

    /// Flushes a family's memtables to level 0.
    #[cfg(test)]
    pub(crate) fn flush(&self, family: ColumnFamily) {
        self.database.flush_cf(self.handle(family)).expect("flush");
    }

    /// Compacts a whole family into the last level.
    #[cfg(test)]
    pub(crate) fn compact_fully(&self, family: ColumnFamily) {
        let handle = self.handle(family);
        let unbounded = None::<&[u8]>;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.database.compact_range_cf_opt(handle, unbounded, unbounded, &options);
    }

    /// Syncs the WAL, which makes all earlier writes durable.
    fn sync(&self) -> Result<()> {
        let must_sync = true;
        self.database.flush_wal(must_sync).map_err(|error| self.engine_error("sync", error))
    }

    /// Writes `batch`, and updates the blob sizes, the cache of empty ranges and the delete counts to match.
    fn write_batch(&self, batch: &WriteBatch, options: &WriteOptions) -> Result<()> {
        let overhead = batch.operations().len() * OPERATION_OVERHEAD_BYTES;
        let mut target = rocksdb::WriteBatch::with_capacity_bytes(batch.byte_size() + overhead);
        for operation in batch.operations() {
            match operation {
                Operation::Put(family, key, value) => {
                    target.put_cf(self.handle(*family), key, value);
                }
                Operation::Delete(family, key) => {
                    target.delete_cf(self.handle(*family), key);
                }
                Operation::DeleteRange(family, range) if !range.is_empty() => {
                    target.delete_range_cf(
                        self.handle(*family),
                        &range.start[..],
                        range.end_or_max(),
                    );
                }
                // RocksDB refuses a reversed range.
                Operation::DeleteRange(..) => {}
            }
        }
        self.record_batch_blobs(batch, &mut target)?;

        let _write_guard = self.empty_ranges.begin_write(batch);
        self.database
            .write_opt(target, options)
            .map_err(|error| self.engine_error("write", error))?;
        self.spans.count_deletes(batch);
        Ok(())
    }

    /// Estimates the size of `range` in table files, without memtables. RocksDB uses the index of files that straddle
    /// an end of the range, and counts the files inside it in full.
    fn size_in_tables(&self, family: &Handle, range: &KeyRange) -> u64 {
        if range.is_empty() {
            return 0;
        }
        let ranges = [Range::new(&range.start, range.end_or_max())];
        let sizes = self.database.get_approximate_sizes_cf(family, &ranges);
        sizes.iter().sum()
    }

    /// Measures the size of `range` in the memtables by scanning them. Their size bounds the cost.
    fn size_in_memtables(&self, family: &Handle, range: &KeyRange) -> Result<u64> {
        if range.is_empty() {
            return Ok(0);
        }

        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        options.set_total_order_seek(true);
        options.set_iterate_lower_bound(&range.start[..]);
        options.set_iterate_upper_bound(range.end_or_max());
        let mut iterator = self.database.raw_iterator_cf_opt(family, options);

        let mut size = 0;
        iterator.seek_to_first();
        while let Some((key, value)) = iterator.item() {
            size += (key.len() + value.len()) as u64;
            iterator.next();
        }
        iterator.status().map_err(|error| self.engine_error("scanning the memtables", error))?;
        Ok(size)
    }

    /// Compacts the files with keys from `first` to `last` down to the last level.
    fn compact(&self, family: &Handle, first: &[u8], last: &[u8]) {
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        // Don't block automatic compactions.
        options.set_exclusive_manual_compaction(false);
        self.database.compact_range_cf_opt(family, Some(first), Some(last), &options);
    }

    fn handle(&self, family: ColumnFamily) -> &Handle {
        family_handle(&self.database, family)
    }

    /// Reads an integer property of `family`. Returns 0 if RocksDB has no value for it.
    fn property(&self, family: ColumnFamily, name: impl CStrLike) -> Result<u64> {
        let value = self.database.property_int_value_cf(self.handle(family), name);
        Ok(value.map_err(|error| self.engine_error("reading a property", error))?.unwrap_or(0))
    }

    /// Lists the table files of all families.
    fn live_files(&self) -> Result<Vec<LiveFile>> {
        self.database.live_files().map_err(|error| self.engine_error("listing table files", error))
    }

    fn engine_error(&self, operation: &'static str, error: rocksdb::Error) -> Error {
        Error::engine(operation, self.database.path(), error)
    }
}

impl Engine for RocksEngine {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        let options = self.get_options.for_snapshot(None);
        get(&self.database, family, key, options, self.corruption_policy)
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(RocksView::new(self))
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        match (batch.is_empty(), durability) {
            (true, Durability::Buffered) => Ok(()),
            // RocksDB does not sync for an empty batch.
            (true, Durability::Synced) => self.sync(),
            (false, Durability::Buffered) => self.write_batch(&batch, &self.buffered),
            (false, Durability::Synced) => self.write_batch(&batch, &self.synced),
        }
    }

    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }

        let last = key_below(range.end_or_max());
        // RocksDB would not count the blobs of a dropped table as garbage.
        let has_blobs = self.blob_sizes(family).is_some();
        planted_bug!(TableWithBlobsDropped, let has_blobs = false);
        if range.start[..] <= last[..] && !has_blobs {
            let handle = self.handle(family);
            self.database
                .delete_file_in_range_cf(handle, &range.start[..], &last[..])
                .map_err(|error| self.engine_error("dropping files of a range", error))?;
        }

        // Cover the rest: files that extend beyond the range, level 0 and memtables. This must come after dropping
        // files, because the tombstone must outlive everything it hides.
        let mut batch = WriteBatch::new();
        batch.delete_range(family, range.clone());
        self.write_batch(&batch, &self.buffered)
    }

    fn table_writer(&self, family: ColumnFamily, path: &Path) -> Result<Box<dyn TableWriter>> {
        let options = options::family(&self.config, family, None, None);
        Ok(Box::new(table::RocksTableWriter::create(options, path)?))
    }

    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> Result<()> {
        self.ingest_within(family, tables, &[KeyRange::default()])
    }

    fn ingest_within(
        &self,
        family: ColumnFamily,
        tables: &[PathBuf],
        ranges: &[KeyRange],
    ) -> Result<()> {
        // Ingested tables are durable at once, so earlier writes must not be lost after them.
        self.sync()?;
        if tables.is_empty() {
            return Ok(());
        }

        let _write_guard = self.empty_ranges.begin_ingest(family, ranges);
        table::ingest(self, family, tables)?;

        planted_bug!(IngestedBlobsNotSized, return Ok(()));
        for range in ranges {
            self.record_range_blobs(family, range)?;
        }
        Ok(())
    }

    fn is_behind_with_compaction(&self, family: ColumnFamily) -> Result<bool> {
        // The limits are half of those at which RocksDB slows writes down. The file limit is still high enough to
        // trigger a compaction, or the engine would never catch up.
        let files_max = options::LEVEL0_SLOWDOWN_FILES.unsigned_abs() / 2;
        let pending_bytes_max = options::PENDING_COMPACTION_SLOWDOWN_SIZE.bytes() / 2;
        Ok(self.property(family, num_files_at_level(0))? >= u64::from(files_max)
            || self.property(family, ESTIMATE_PENDING_COMPACTION_BYTES)? > pending_bytes_max)
    }

    fn read_sample(&self) -> Result<()> {
        read_check::check(self.database.path())
    }

    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        Ok(self.size_without_blobs(family, range) + self.blob_size(family, range)?)
    }

    fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.size_in_memtables(self.handle(family), range)
    }
}

/// Returns a key just below `end`. RocksDB drops files up to and *including* the given key, but `end` is exclusive.
fn key_below(end: &[u8]) -> Vec<u8> {
    let mut key = end.to_vec();
    match key.pop() {
        // Removing a trailing zero gives the direct predecessor.
        Some(0) | None => {}
        // There is no direct predecessor. The range deletion covers the keys between this one and `end`.
        Some(last) => key.extend_from_slice(&[last - 1, 0xFF, 0xFF, 0xFF, 0xFF]),
    }
    key
}

/// Whether `directory` has never held an engine. RocksDB checks only for CURRENT, and would create an empty database
/// over a store that lost that file.
fn is_fresh(directory: &Path) -> Result<bool> {
    let entries =
        std::fs::read_dir(directory).map_err(|error| Error::directory(directory, error))?;

    let mut engine_file = None;
    for entry in entries {
        let name = entry.map_err(|error| Error::directory(directory, error))?.file_name();
        let name = name.to_string_lossy().into_owned();
        if name == "CURRENT" {
            return Ok(false);
        }
        if name.starts_with("MANIFEST-") || name.ends_with(".sst") || name.ends_with(".log") {
            engine_file = Some(name);
        }
    }

    match engine_file {
        None => Ok(true),
        Some(name) => Err(Error::corrupted_file(
            directory,
            format!("the file CURRENT is missing although {name} exists"),
        )),
    }
}

/// Lists the column families in `directory`. Fails if this version does not know one of them, because it would be left
/// out of every write and every view.
fn existing_families(directory: &Path, options: &Options) -> Result<Vec<String>> {
    let names = DB::list_cf(options, directory).map_err(|error| open_error(directory, &error))?;
    let is_known = |name: &String| {
        name == blobs::SIZES_FAMILY || ColumnFamily::ALL.iter().any(|family| family.name() == name)
    };

    match names.iter().find(|name| !is_known(name)) {
        None => Ok(names),
        Some(name) => Err(Error::DirectoryMismatch {
            path: directory.to_path_buf(),
            reason: format!(
                "it holds a column family {name:?}, which this version does not know; \
                 open it with the version that created it"
            ),
        }),
    }
}

/// Classifies a failure to open `directory`: locked, unusable, corrupted or other.
fn open_error(directory: &Path, error: &rocksdb::Error) -> Error {
    let reason = error.to_string();
    let mentions = |part: &str| reason.contains(part);

    if mentions("lock file") || mentions("lock hold by current process") {
        return Error::DirectoryLocked(directory.to_path_buf());
    }
    if mentions("Permission denied")
        || mentions("Read-only file system")
        || mentions("Too many open files")
    {
        return Error::DirectoryUnusable { path: directory.to_path_buf(), reason };
    }

    // All required files existed when CURRENT was written, so a missing one is corruption.
    let is_file_missing = mentions("No such file or directory") || mentions("does not exist");
    if is_file_missing || error.kind() == ErrorKind::Corruption {
        return Error::corrupted_engine(directory, &reason);
    }
    Error::engine("opening the data engine", directory, reason)
}
