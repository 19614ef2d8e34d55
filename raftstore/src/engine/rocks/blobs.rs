//! Keeps large transactional values in RocksDB's blob files, so that compactions move only references to them.
//!
//! RocksDB neither knows the size of the blobs in a key range, nor frees them without further writes. So:
//!
//! 1. For each large value, the column family [`SIZES_FAMILY`] has the same key with padding that is [`SCALE`] times
//!    shorter than the value. RocksDB's size of a range there, times [`SCALE`], is the size of the range's blobs.
//! 2. A counter adds up the bytes of deleted blobs. Once it is high, a *pass* compacts all tables of the family in
//!    steps. That drops the references to those blobs, so RocksDB counts them as garbage.
//! 3. While more than a quarter of all bytes is such garbage, RocksDB's blob garbage collection
//!    is enabled and passes repeat. Each compaction then moves the live values out of the oldest blob files.
//!
//! **Invariant.** No read depends on [`SIZES_FAMILY`]: a wrong entry only makes an estimate wrong. Checked by
//! `wrong_sizes_change_no_read`.
//!
//! Raw values stay in the tables, because the filter for expiry would read every blob in every
//! compaction. After corruption in a blob file or in either family, the store heals as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::ColumnFamily as Handle;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use super::RocksEngine;
use crate::engine::{ColumnFamily, Engine, KEYS_END, KeyRange, Operation, WriteBatch};
use crate::planted::planted_bug;
use crate::{Error, Result};

/// The only family with blob files. Its keys have a timestamp, so a short value never overwrites a long one.
pub(super) const FAMILY: ColumnFamily = ColumnFamily::Default;
/// The family that tracks blob sizes. It is created at the first start with blob files enabled. Once it covers all
/// existing values, the key [`KEYS_END`] holds the counter of deleted blob bytes.
pub(super) const SIZES_FAMILY: &str = "blob-sizes";
/// Values of at least this size are stored as blobs.
pub(super) const BLOB_BYTES_MIN: usize = 32 << 10;
/// The number of value bytes that one byte of padding represents.
pub(super) const SCALE: usize = 128;
/// The batch size for recording the sizes of existing values.
const BATCH_BYTES: usize = 1 << 20;
/// The RocksDB property for the total size of a family's blob files, including their garbage.
pub(super) const LIVE_BLOB_FILES_SIZE: &str = "rocksdb.live-blob-file-size";

/// The in-memory state of blob garbage collection.
#[derive(Default)]
pub(super) struct BlobState {
    /// The bytes of deleted blobs that no finished pass has covered yet.
    deleted_bytes: AtomicU64,
    gc: Mutex<BlobGc>,
}

#[derive(Default)]
struct BlobGc {
    /// The fraction of the blob files, oldest first, out of which compactions move the live values. 0 moves none.
    age_cutoff: f64,
    pass: Option<Pass>,
}

/// A pass over the family's tables that is in progress.
struct Pass {
    /// The key at which the next step starts.
    next_key: Bytes,
    /// The value of [`BlobState::deleted_bytes`] when the pass began.
    deleted_bytes: u64,
}

impl RocksEngine {
    /// Returns [`SIZES_FAMILY`] if `family` may have blobs.
    pub(super) fn blob_sizes(&self, family: ColumnFamily) -> Option<&Handle> {
        if family == FAMILY { self.database.cf_handle(SIZES_FAMILY) } else { None }
    }

    /// Loads the counter of deleted blob bytes. If there is none yet, records the sizes of all existing values, because
    /// compactions will turn those into blobs too.
    pub(super) fn open_blobs(&self) -> Result<()> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(()) };
        let stored = self
            .database
            .get_cf(sizes, KEYS_END)
            .map_err(|error| self.engine_error("get", error))?;
        planted_bug!(DeletedBlobsForgotten if stored.is_some(), return Ok(()));

        match stored.as_ref().and_then(|bytes| bytes.first_chunk()) {
            Some(count) => self.blobs.deleted_bytes.store(u64::from_be_bytes(*count), Relaxed),
            None => self.record_range_blobs(FAMILY, &KeyRange::default())?,
        }
        Ok(())
    }

    /// Estimates the uncompressed size of the blobs in `range`.
    pub(super) fn blob_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        let Some(sizes) = self.blob_sizes(family) else { return Ok(0) };
        let padding_bytes =
            self.size_in_tables(sizes, range) + self.size_in_memtables(sizes, range)?;
        Ok(SCALE as u64 * padding_bytes)
    }

    /// Records the sizes of the blobs that `batch` adds, and counts the bytes that it deletes. The changes are added to
    /// `target`, so that they are written atomically with the batch.
    pub(super) fn record_batch_blobs(
        &self,
        batch: &WriteBatch,
        target: &mut rocksdb::WriteBatch,
    ) -> Result<()> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(()) };

        let mut added_keys = BTreeSet::new();
        let mut deleted_bytes = 0;
        for operation in batch.operations() {
            match operation {
                Operation::Put(FAMILY, key, value) if value.len() >= BLOB_BYTES_MIN => {
                    target.put_cf(sizes, key, padding(value));
                    added_keys.insert(key);
                }
                Operation::Delete(FAMILY, key) => {
                    // Delete only entries that exist. Tombstones for short values would count as padding.
                    let stored_padding = self
                        .database
                        .get_pinned_cf(sizes, key)
                        .map_err(|error| self.engine_error("get", error))?;
                    if stored_padding.is_some() || added_keys.contains(key) {
                        target.delete_cf(sizes, key);
                        deleted_bytes +=
                            stored_padding.map_or(0, |padding| (SCALE * padding.len()) as u64);
                    }
                }
                Operation::DeleteRange(FAMILY, range) if !range.is_empty() => {
                    target.delete_range_cf(sizes, &range.start[..], range.end_or_max());
                    deleted_bytes += self.blob_size(FAMILY, range)?;
                }
                _ => {}
            }
        }

        if deleted_bytes > 0 {
            self.count_deleted(sizes, deleted_bytes, target);
        }
        Ok(())
    }

    /// Durably rebuilds the size entries of `range` by scanning it, for values that were ingested or that predate blob
    /// files. The blobs previously recorded there count as deleted.
    pub(super) fn record_range_blobs(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
        let Some(sizes) = self.blob_sizes(family) else { return Ok(()) };

        let mut batch = rocksdb::WriteBatch::default();
        let replaced_bytes = self.blob_size(family, range)?;
        if replaced_bytes > 0 {
            batch.delete_range_cf(sizes, &range.start[..], range.end_or_max());
        }

        let write = |batch| {
            self.database
                .write_opt(batch, &self.synced)
                .map_err(|error| self.engine_error("write", error))
        };
        let view = self.view();
        let mut cursor = view.uncached_cursor(family, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid {
            if cursor.value().len() >= BLOB_BYTES_MIN {
                batch.put_cf(sizes, cursor.key(), padding(cursor.value()));
            }
            if batch.size_in_bytes() >= BATCH_BYTES {
                write(std::mem::take(&mut batch))?;
            }
            is_valid = cursor.next()?;
        }

        self.count_deleted(sizes, replaced_bytes, &mut batch);
        write(batch)
    }

    /// Adds `bytes` to the counter of deleted blob bytes, and puts its new value into `target`.
    fn count_deleted(&self, sizes: &Handle, bytes: u64, target: &mut rocksdb::WriteBatch) {
        let total = self.blobs.deleted_bytes.fetch_add(bytes, Relaxed) + bytes;
        target.put_cf(sizes, KEYS_END, total.to_be_bytes());
    }

    /// Runs one step of a pass if one is due, blocking until it is done. Returns the bytes that it has freed.
    pub fn gc_blobs(&self, is_disk_full: bool) -> Result<u64> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(0) };
        let mut gc = self.blobs.gc.lock();

        let property = |name: &str| self.property(FAMILY, name);
        let table_bytes = property(LIVE_SST_FILES_SIZE.as_str())?;
        let blob_bytes = property(LIVE_BLOB_FILES_SIZE)?;
        let garbage_bytes = property("rocksdb.live-blob-file-garbage-size")?;
        // A quarter of the family may be garbage, but much less while the disk is full.
        let divisor = if is_disk_full { 32 } else { 4 };

        // A pass rewrites all tables anyway, so let it move as many bytes of blobs. The amount is capped, because the
        // moved blobs need free space.
        let live_bytes = blob_bytes.saturating_sub(garbage_bytes);
        let bytes_to_move =
            table_bytes.min(live_bytes / divisor).max(self.config.level_base_size.bytes());
        let has_garbage = garbage_bytes > (table_bytes + blob_bytes) / divisor;
        planted_bug!(LiveBlobsNeverMoved, let has_garbage = false);
        let age_cutoff =
            if has_garbage { age_cutoff_for(self.database.path(), bytes_to_move)? } else { 0.0 };

        let values = self.handle(FAMILY);
        if age_cutoff != gc.age_cutoff {
            let option = ("blob_garbage_collection_age_cutoff", &*age_cutoff.to_string());
            self.database
                .set_options_cf(values, &[option])
                .map_err(|error| self.engine_error("changing options", error))?;
            gc.age_cutoff = age_cutoff;
        }

        // A pass that moves no blobs only rewrites the tables. So it is due long before enough has been deleted to
        // justify moving blobs: they count with only a quarter of their size.
        let deleted_bytes = self.blobs.deleted_bytes.load(Relaxed);
        let is_due = has_garbage || deleted_bytes > (table_bytes + blob_bytes / 4) / divisor;
        let pass = match gc.pass.take() {
            Some(pass) => pass,
            None if is_due => Pass { next_key: Bytes::new(), deleted_bytes },
            None => return Ok(0),
        };

        let range = self.spans.compaction_range_from(FAMILY, pass.next_key);
        self.compact(values, &range.start, range.end_or_max());
        if pass.deleted_bytes > 0 {
            self.compact(sizes, &range.start, range.end_or_max());
        }

        if range.end.is_empty() {
            // The pass is finished. It may have missed the deletes since its start, so those stay in the counter.
            let total = self.blobs.deleted_bytes.fetch_sub(pass.deleted_bytes, Relaxed);
            let remaining = total - pass.deleted_bytes;
            // A compaction returns no error. If it has found corruption, the next write fails.
            self.database.put_cf(sizes, KEYS_END, remaining.to_be_bytes()).map_err(|error| {
                self.corruption_policy.handle_error("write", self.database.path(), error)
            })?;
        } else {
            gc.pass = Some(Pass { next_key: range.end, deleted_bytes: pass.deleted_bytes });
        }

        Ok(blob_bytes.saturating_sub(property(LIVE_BLOB_FILES_SIZE)?))
    }
}

/// Returns the age cutoff that selects the oldest blob files up to a total size of `bytes`, but at least one file.
/// RocksDB defines the cutoff as a fraction of the number of files.
pub(super) fn age_cutoff_for(directory: &Path, bytes: u64) -> Result<f64> {
    let entries =
        std::fs::read_dir(directory).map_err(|error| Error::directory(directory, error))?;
    let file_sizes: BTreeMap<u64, u64> = entries
        .flatten()
        .filter_map(|entry| {
            let number: u64 = entry.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?;
            let size = entry.metadata().ok()?.len();
            Some((number, size))
        })
        .collect();

    let mut remaining_bytes = bytes;
    let mut selected_files: usize = 0;
    for &size in file_sizes.values() {
        if size > remaining_bytes {
            break;
        }
        remaining_bytes -= size;
        selected_files += 1;
    }

    // Add half a file, because RocksDB rounds down.
    let cutoff = (selected_files.max(1) as f64 + 0.5) / file_sizes.len() as f64;
    Ok(cutoff.min(1.0))
}

/// Returns the value that represents `value` in [`SIZES_FAMILY`].
fn padding(value: &[u8]) -> Vec<u8> {
    vec![0; value.len() / SCALE]
}
