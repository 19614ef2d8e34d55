//! Keeps large transactional values in RocksDB's blob files, so that compactions move only references to them.
//!
//! RocksDB neither knows the size of the blobs in a key range, nor frees them without further writes. So:
//!
//! 1. For each large value, the column family [`SIZES_FAMILY`] has the same key with padding: a fixed part of the value's
//!    length. RocksDB's size of a range there, multiplied, is the size of the range's blobs.
//! 2. Deletes add up the bytes of the blobs that they hit. Once these are many, a *pass* compacts all tables of the
//!    family in steps. That drops the references, and so tells RocksDB of the garbage.
//! 3. Only while a quarter of all bytes is such garbage is RocksDB's blob garbage collection on, and passes repeat.
//!    Each compaction then moves the live values out of the oldest blob files.
//!
//! **Invariant.** No read depends on [`SIZES_FAMILY`]: a wrong entry only makes an estimate wrong. Checked by
//! `wrong_sizes_change_no_read`.
//!
//! What it does not do: raw values stay in the tables, because the filter for expiry would read every blob in every
//! compaction. After corruption in a blob file or in either family, the store heals as a whole.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::ColumnFamily as Handle;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use super::RocksEngine;
use super::view::{family_handle, int_property};
use crate::engine::{ColumnFamily, Engine, KEYS_END, KeyRange, Operation, WriteBatch};
use crate::planted::planted;
use crate::{Error, Result};

/// Its keys have a timestamp, so a short value does not replace a long one.
pub(super) const FAMILY: ColumnFamily = ColumnFamily::Default;
/// Exists from the first start with blob files on. Once it is complete, [`KEYS_END`] has the count of step 2.
pub(super) const SIZES_FAMILY: &str = "blob-sizes";
pub(super) const BLOB_BYTES_MIN: usize = 32 << 10;
/// The bytes of a value for one byte of padding.
pub(super) const SCALE: usize = 128;
/// Garbage is collected when it is one part in this many; and the same on a full disk.
const GARBAGE_DIVISOR: u64 = 4;
const GARBAGE_DIVISOR_WHEN_FULL: u64 = 32;
/// The size of the writes that record existing values.
const BATCH_BYTES: usize = 1 << 20;
/// The RocksDB property for the total size of a family's blob files, including their garbage.
pub(super) const LIVE_BLOB_FILES_SIZE: &str = "rocksdb.live-blob-file-size";

#[derive(Default)]
pub(super) struct BlobState {
    /// The bytes that were deleted and that no finished pass has seen.
    deleted_bytes: AtomicU64,
    gc: Mutex<BlobGc>,
}

#[derive(Default)]
struct BlobGc {
    /// The share of the blob files, oldest first, that compactions empty.
    age_cutoff: f64,
    /// Where the running pass goes on, and the deleted bytes when it began.
    pass: Option<(Bytes, u64)>,
}

impl RocksEngine {
    /// Returns [`SIZES_FAMILY`] if `family` may have blobs.
    pub(super) fn blob_sizes(&self, family: ColumnFamily) -> Option<&Handle> {
        (family == FAMILY).then(|| self.database.cf_handle(SIZES_FAMILY)).flatten()
    }

    /// Loads the count. The first start reads all values, because compactions will turn the old ones into blobs too.
    pub(super) fn open_blobs(&self) -> Result<()> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(()) };
        let stored = self
            .database
            .get_cf(sizes, KEYS_END)
            .map_err(|error| self.engine_error("get", error))?;
        planted!(DeletedBlobsForgotten if stored.is_some(), return Ok(()));
        match stored.as_ref().and_then(|bytes| bytes.first_chunk()) {
            Some(count) => self.blobs.deleted_bytes.store(u64::from_be_bytes(*count), Relaxed),
            None => self.record_range_blobs(FAMILY, &KeyRange::default())?,
        }
        Ok(())
    }

    pub(super) fn blob_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        let Some(sizes) = self.blob_sizes(family) else { return Ok(0) };
        Ok(SCALE as u64
            * (self.size_in_tables(sizes, range) + self.size_in_memtables(sizes, range)?))
    }

    /// Steps 1 and 2 for `batch`. The changes go into `target`, to be written with it.
    pub(super) fn record_batch_blobs(
        &self,
        batch: &WriteBatch,
        target: &mut rocksdb::WriteBatch,
    ) -> Result<()> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(()) };
        let mut added = BTreeSet::new();
        let mut deleted = 0;
        for operation in batch.operations() {
            match operation {
                Operation::Put(FAMILY, key, value) if value.len() >= BLOB_BYTES_MIN => {
                    target.put_cf(sizes, key, padding(value));
                    added.insert(key);
                }
                Operation::Delete(FAMILY, key) => {
                    // Tombstones for short values would count as padding.
                    let found = self
                        .database
                        .get_pinned_cf(sizes, key)
                        .map_err(|error| self.engine_error("get", error))?;
                    if found.is_some() || added.contains(key) {
                        target.delete_cf(sizes, key);
                        deleted += found.map_or(0, |padding| (SCALE * padding.len()) as u64);
                    }
                }
                Operation::DeleteRange(FAMILY, range) if !range.is_empty() => {
                    target.delete_range_cf(sizes, &range.start[..], range.end_or_max());
                    deleted += self.blob_size(FAMILY, range)?;
                }
                _ => {}
            }
        }
        if deleted > 0 {
            self.count_deleted(sizes, deleted, target);
        }
        Ok(())
    }

    /// Steps 1 and 2 for a range whose values came in no batch. Durable.
    pub(super) fn record_range_blobs(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
        let Some(sizes) = self.blob_sizes(family) else { return Ok(()) };
        let mut batch = rocksdb::WriteBatch::default();
        let replaced = self.blob_size(family, range)?;
        if replaced > 0 {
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
        self.count_deleted(sizes, replaced, &mut batch);
        write(batch)
    }

    fn count_deleted(&self, sizes: &Handle, bytes: u64, target: &mut rocksdb::WriteBatch) {
        target.put_cf(
            sizes,
            KEYS_END,
            (self.blobs.deleted_bytes.fetch_add(bytes, Relaxed) + bytes).to_be_bytes(),
        );
    }

    /// Runs one step of a pass if one is due, blocking until it is done. Returns the bytes that it has freed.
    pub fn gc_blobs(&self, is_disk_full: bool) -> Result<u64> {
        let Some(sizes) = self.blob_sizes(FAMILY) else { return Ok(0) };
        let mut collection = self.blobs.gc.lock();
        let property = |name: &str| int_property(&self.database, FAMILY, name);
        let tables = property(LIVE_SST_FILES_SIZE.as_str())?;
        let blobs = property(LIVE_BLOB_FILES_SIZE)?;
        let garbage = property("rocksdb.live-blob-file-garbage-size")?;
        let part = if is_disk_full { GARBAGE_DIVISOR_WHEN_FULL } else { GARBAGE_DIVISOR };

        // A pass rewrites all tables, so it moves as many bytes of blobs too. Those need as much free space.
        let live = blobs.saturating_sub(garbage);
        let moved = tables.min(live / part).max(self.config.level_base_size.bytes());
        let has_garbage = garbage > (tables + blobs) / part;
        planted!(LiveBlobsNeverMoved, let has_garbage = false);
        let age_cutoff =
            if has_garbage { age_cutoff_for(self.database.path(), moved)? } else { 0.0 };
        let values = family_handle(&self.database, FAMILY);
        if age_cutoff != collection.age_cutoff {
            let option = ("blob_garbage_collection_age_cutoff", &*age_cutoff.to_string());
            self.database
                .set_options_cf(values, &[option])
                .map_err(|error| self.engine_error("an option", error))?;
            collection.age_cutoff = age_cutoff;
        }

        // Without moves, a pass costs only the tables. So it is due long before the deleted blobs are worth moves.
        let deleted = self.blobs.deleted_bytes.load(Relaxed);
        let is_due = has_garbage || deleted > (tables + blobs / 4) / part;
        let Some((start, seen)) =
            collection.pass.take().or(is_due.then(|| (Bytes::new(), deleted)))
        else {
            return Ok(0);
        };
        let range = self.spans.compaction_range_from(FAMILY, start);
        self.compact(values, &range.start, range.end_or_max());
        if seen > 0 {
            self.compact(sizes, &range.start, range.end_or_max());
        }
        if range.end.is_empty() {
            let left = self.blobs.deleted_bytes.fetch_sub(seen, Relaxed) - seen;
            // A compaction returns no error. If it has met corruption, the next write fails.
            self.database.put_cf(sizes, KEYS_END, left.to_be_bytes()).map_err(|error| {
                self.corruption_policy.handle_error("write", self.database.path(), error)
            })?;
        } else {
            collection.pass = Some((range.end, seen));
        }
        Ok(blobs.saturating_sub(property(LIVE_BLOB_FILES_SIZE)?))
    }
}

/// Returns the share of the blob files, by their number, that takes in the oldest `bytes` and at least one file.
pub(super) fn age_cutoff_for(directory: &Path, bytes: u64) -> Result<f64> {
    let entries =
        std::fs::read_dir(directory).map_err(|error| Error::directory(directory, error))?;
    let files: BTreeSet<_> = entries
        .flatten()
        .filter_map(|entry| {
            let number: u64 = entry.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?;
            Some((number, entry.metadata().ok()?.len()))
        })
        .collect();
    let fitting = files
        .iter()
        .scan(bytes, |left, (_, size)| left.checked_sub(*size).map(|rest| *left = rest));
    // RocksDB rounds down.
    Ok(((fitting.count().max(1) as f64 + 0.5) / files.len() as f64).min(1.0))
}

fn padding(value: &[u8]) -> Vec<u8> {
    vec![0; value.len() / SCALE]
}
