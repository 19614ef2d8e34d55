//! Ordered local storage: the contract of every engine, and the traits that express it.
//!
//! A store has two engines. The **data engine** ([`Engine`], this file) holds user data and the
//! state of regions, in column families. The **log engine** ([`log::LogEngine`]) holds raft entries.
//! [`memory`] and [`rocks`] implement the first; the same golden scripts run on both, and a mirror test
//! drives both with one random sequence of operations.
//!
//! # The contract
//!
//! 1. **Families** are separate ordered maps from bytes to bytes, compared as unsigned bytes. An empty
//!    value is a value. Keys that begin with [`KEYS_END`] are reserved; writing one panics.
//! 2. **A batch is atomic**: readers and a restart see all of it or nothing, over all families, and its
//!    operations take effect in the order they were added.
//! 3. **Order**: batches become visible in the order in which `write` calls return; concurrent calls are serialised in
//!    some order. Once `write` has returned, every later `get`, `view` and write sees it.
//! 4. **Durability**: once a [`Durability::Synced`] write returns, it and all earlier batches survive power loss. A
//!    [`Durability::Buffered`] write survives a process crash, but is only sure to survive power loss after a later
//!    sync. Only a suffix of the batches can be lost, across all families: never a batch whose successor survives.
//! 5. **A view** shows all families at one point in time for as long as it is held, and costs a few microseconds. It
//!    pins disk space, so it must not be held while waiting for a client.
//! 6. **Errors are fatal**: there is no partial success. After an error from `write`, `sync` or `ingest`, the caller
//!    terminates the process.
//!
//! **Invariant.** Range ends are exclusive everywhere; an empty end means *no upper bound*. Checked by
//! `every_engine_gives_the_same_results` and `the_last_possible_key_lies_inside_a_range_without_end`.
//!
//! An engine knows no regions, no timestamps and no expiry; it never retries.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::region::KeyBounds;

use crate::{Error, Result};

pub mod cache_only;
pub mod directory;
pub mod disk;
pub mod empty_ranges;
pub mod files;
pub mod format;
pub mod keys;
pub mod log;
pub mod memory;
pub mod rocks;
#[cfg(test)]
mod tests;
mod torn_manifest;
mod torn_wal;

/// Sorts after every key, and stands for *no upper bound* where RocksDB needs a real key. All stored keys begin with a
/// prefix from [`keys`] or a letter, so no client key can reach it.
pub const KEYS_END: &[u8] = &[0xFF; 8];

/// The length of the timestamp at the end of each key of family `write`.
const TIMESTAMP_BYTES: usize = 8;

/// One ordered map of the data engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ColumnFamily {
    /// Transactional values too long to inline in their commit record.
    Default,
    /// Locks of unfinished transactions.
    Lock,
    /// Commit and rollback records.
    Write,
    /// Pairs of the raw API, with their expiry.
    Raw,
    /// Local keys: identity of the store, states of regions. Never user data.
    Raft,
}

impl ColumnFamily {
    /// Every family, in the order in which they are opened and listed.
    pub const ALL: [ColumnFamily; 5] = [
        ColumnFamily::Default,
        ColumnFamily::Lock,
        ColumnFamily::Write,
        ColumnFamily::Raw,
        ColumnFamily::Raft,
    ];

    /// The families that hold user data. Snapshots, splits and region cleanup cover these.
    pub const DATA: [ColumnFamily; 4] =
        [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write, ColumnFamily::Raw];

    /// The name on disk, in metrics and in file names.
    pub const fn name(self) -> &'static str {
        match self {
            ColumnFamily::Default => "default",
            ColumnFamily::Lock => "lock",
            ColumnFamily::Write => "write",
            ColumnFamily::Raw => "raw",
            ColumnFamily::Raft => "raft",
        }
    }
}

impl std::fmt::Display for ColumnFamily {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.name())
    }
}

/// A half-open range of keys. An empty `end` means that there is no upper bound.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound, or empty if there is none.
    pub end: Bytes,
}

impl KeyRange {
    /// The range `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// The exclusive end, or [`KEYS_END`] if unbounded.
    pub fn end_or_max(&self) -> &[u8] {
        if self.end.is_empty() { KEYS_END } else { &self.end }
    }

    /// Whether the range contains no possible key.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }
}

impl From<KeyBounds<'_>> for KeyRange {
    fn from(bounds: KeyBounds<'_>) -> KeyRange {
        KeyRange {
            start: Bytes::copy_from_slice(bounds.start),
            end: Bytes::copy_from_slice(bounds.end),
        }
    }
}

/// The failures that a write survives once it has returned (rule 4 of the [contract](self)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// In the engine and the operating system: survives `kill -9`.
    Buffered,
    /// On disk: survives power loss.
    Synced,
}

/// One change of a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key.
    Put(ColumnFamily, Bytes, Bytes),
    /// Removes a key, if it exists.
    Delete(ColumnFamily, Bytes),
    /// Removes every key of a range.
    DeleteRange(ColumnFamily, KeyRange),
}

/// A list of changes that are applied atomically and in order. Keys and values are reference-counted, so bytes from the
/// network are copied only once, into the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    operations: Vec<Operation>,
    /// The total size of the keys and values in `operations`.
    bytes: usize,
}

impl WriteBatch {
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, family: ColumnFamily, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        assert!(!key.starts_with(KEYS_END), "key {key:?} must sort before KEYS_END");
        self.push(Operation::Put(family, key, value.into()));
    }

    /// Removes `key`.
    pub fn delete(&mut self, family: ColumnFamily, key: impl Into<Bytes>) {
        self.push(Operation::Delete(family, key.into()));
    }

    /// Removes every key of `range`.
    pub fn delete_range(&mut self, family: ColumnFamily, range: KeyRange) {
        self.push(Operation::DeleteRange(family, range));
    }

    /// Appends all changes of `other`.
    pub fn append(&mut self, other: WriteBatch) {
        self.bytes += other.bytes;
        self.operations.extend(other.operations);
    }

    /// The changes, in order.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    pub fn into_operations(self) -> Vec<Operation> {
        self.operations
    }

    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the total size of all keys and values. Callers use it to limit how much they merge into one write.
    pub fn byte_size(&self) -> usize {
        self.bytes
    }

    /// Appends one change.
    pub fn push(&mut self, operation: Operation) {
        self.bytes += match &operation {
            Operation::Put(_, key, value) => key.len() + value.len(),
            Operation::Delete(_, key) => key.len(),
            Operation::DeleteRange(_, range) => range.start.len() + range.end.len(),
        };
        self.operations.push(operation);
    }
}

/// The data engine, shared by all threads. Implementations must follow the [contract](self).
pub trait Engine: Send + Sync {
    /// The newest value of `key`, without taking a view.
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns a consistent view of the current state.
    fn view(&self) -> Arc<dyn View>;

    /// Applies `batch` atomically. An empty batch with [`Durability::Synced`] still makes everything
    /// written before durable.
    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()>;

    /// Permanently removes `range` from one family and frees its space soon, dropping whole files where possible. Older
    /// views may or may not still see the keys, so the range must have no readers left. Idempotent, and durable only
    /// after a later synced write.
    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> Result<()>;

    /// Starts a table file at `path` for [`Engine::ingest`], to be filled in ascending key order.
    fn table_writer(&self, family: ColumnFamily, path: &Path) -> Result<Box<dyn TableWriter>>;

    /// Adds finished table files to one family, overwriting existing keys. Counts as a synced write. The files are
    /// hard-linked or copied; the originals stay.
    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> Result<()>;

    /// Like [`Engine::ingest`], for tables whose keys all lie in `ranges`. Scans elsewhere keep their [`empty_ranges`].
    fn ingest_within(
        &self,
        family: ColumnFamily,
        tables: &[PathBuf],
        _ranges: &[KeyRange],
    ) -> Result<()> {
        self.ingest(family, tables)
    }

    /// Whether many more ingested tables would make the engine slow down all writes.
    fn is_behind_with_compaction(&self, _family: ColumnFamily) -> Result<bool> {
        Ok(false)
    }

    /// Reads a random block of the stored data from the disk, past all caches, to show that the disk still works.
    /// Also fails if another read has failed lately.
    fn read_sample(&self) -> Result<()> {
        Ok(())
    }

    /// Roughly how many bytes `range` occupies, keys and values, within a factor of two for large ranges.
    fn approximate_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        Ok(self.table_size(family, range)? + self.memtable_size(family, range)?)
    }

    /// The approximate size of `range` in table files: compressed, and including overwritten and deleted pairs. Reads
    /// no pairs. The resolution is a few blocks per file. Blobs count uncompressed, as soon as they are written.
    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64>;

    /// The size of the pairs in `range` that are still in memtables. Scans them all.
    fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64>;
}

/// A read-only snapshot of all families at one point in time (rule 5 of the [contract](self)).
pub trait View: Send + Sync {
    /// Returns the value that `key` had when the view was taken.
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns a cursor bounded to `range`. It is invalid until the first seek.
    fn cursor(&self, family: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Cursor + '_>>;

    /// Like [`View::cursor`], for the versions of one key: all keys in `range` must equal its start except for their
    /// last eight bytes. Bloom filters can then rule the key out without a search.
    fn version_cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Result<Box<dyn Cursor + '_>> {
        self.cursor(family, range)
    }

    /// Returns the ranges that scans of this view may skip, if the engine keeps any.
    fn empty_ranges(&self) -> Option<&empty_ranges::EmptyRangeView> {
        None
    }

    /// Like [`View::cursor`], for large one-off scans. It does not fill the block cache.
    fn uncached_cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Result<Box<dyn Cursor + '_>> {
        self.cursor(family, range)
    }
}

/// Iterates over a range of one family. Every move returns whether the cursor is on a pair. After `false` the cursor is
/// invalid, and only a seek may move it.
pub trait Cursor {
    /// Moves to the first key at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<bool>;

    /// Moves to the last key at or before `key`.
    fn seek_for_previous(&mut self, key: &[u8]) -> Result<bool>;

    /// Moves to the first key of the range.
    fn seek_to_first(&mut self) -> Result<bool>;

    /// Moves to the last key of the range.
    fn seek_to_last(&mut self) -> Result<bool>;

    /// Moves to the next key. Panics if the cursor is invalid.
    fn next(&mut self) -> Result<bool>;

    /// Moves to the previous key. Panics if the cursor is invalid.
    fn previous(&mut self) -> Result<bool>;

    /// The current key. Panics if the cursor is invalid.
    fn key(&self) -> &[u8];

    /// The current value. Panics if the cursor is invalid.
    fn value(&self) -> &[u8];

    /// Returns a counter of skipped tombstones. Only the difference between before and after a move is meaningful.
    fn tombstones_skipped(&self) -> u64 {
        0
    }
}

/// Fills one table file for [`Engine::ingest`].
pub trait TableWriter: Send {
    /// Deletes the existing keys in `range` on ingestion, but not the table's own pairs. Call at most once, before the
    /// first pair.
    fn delete_range(&mut self, range: &KeyRange) -> Result<()>;

    /// Adds a pair. Keys must be in strictly ascending order.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;

    /// Syncs and closes the file. Returns its size in bytes.
    fn finish(self: Box<Self>) -> Result<u64>;
}

/// Converts a failure to read or write the table file at `path`.
fn table_error(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::engine("accessing a table file", path, error)
}
