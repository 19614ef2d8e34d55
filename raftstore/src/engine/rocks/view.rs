//! RocksDB views and cursors, and the registry of open views.
//!
//! A view keeps the database open and pins one of its snapshots; both live in one self-referencing
//! cell, so that the snapshot cannot outlive the database. Cursors borrow the view.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{
    ColumnFamily as Handle, DB, DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot,
};
use self_cell::self_cell;
use skerry_base::time::fatal;

use super::{RocksEngine, read_check};
use crate::corruption::raise_alarm;
use crate::engine::empty_ranges::EmptyRangeView;
use crate::engine::{ColumnFamily, Cursor, KeyRange, View, cache_only};
use crate::{Error, Result};

/// The most tombstones that one cursor move may skip in [`cache_only`] mode. That takes a few hundred microseconds.
const CACHE_ONLY_SKIPS_MAX: u64 = 1_024;

thread_local!(static COUNTERS: PerfContext = {
    set_perf_stats(PerfStatsLevel::EnableCount);
    PerfContext::default()
});

/// Returns how many tombstones this thread's iterators have passed.
pub(super) fn tombstones_skipped() -> u64 {
    COUNTERS.with(|counters| counters.metric(PerfMetric::InternalDeleteSkippedCount))
}

/// Returns the options for a read on this thread.
fn read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    if cache_only::is_enabled() {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(CACHE_ONLY_SKIPS_MAX);
    }
    options
}

/// Reusable options for point reads. Creating options costs as much as a read from memory, so it is done only once.
#[derive(Default)]
pub(super) struct GetOptions {
    blocking: OnceLock<ReadOptions>,
    cache_only: OnceLock<ReadOptions>,
}

impl GetOptions {
    /// Returns the options for this thread's [`cache_only`] mode. `snapshot` must be the same in all calls.
    pub(super) fn for_snapshot(&self, snapshot: Option<&Snapshot<'_>>) -> &ReadOptions {
        let cell = if cache_only::is_enabled() { &self.cache_only } else { &self.blocking };
        cell.get_or_init(|| {
            let mut options = read_options();
            if let Some(snapshot) = snapshot {
                options.set_snapshot(snapshot);
            }
            options
        })
    }
}

/// Returns RocksDB's handle for `family`.
pub(super) fn family_handle(database: &DB, family: ColumnFamily) -> &Handle {
    database.cf_handle(family.name()).expect("every family was opened with the database")
}

/// What a read does when a block fails its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CorruptionPolicy {
    /// Return an error. Other keys stay readable.
    ReturnError,
    /// Terminate the process. Other replicas have the data, but clients do not use them while this store is the leader.
    Terminate,
}

impl CorruptionPolicy {
    /// Converts a RocksDB error, and records it if it is a [`cache_only`] miss or an I/O error. Does not return if the
    /// error is corruption and the policy is to terminate.
    pub(super) fn handle_error(
        self,
        operation: &'static str,
        path: &Path,
        error: rocksdb::Error,
    ) -> Error {
        if error.kind() == ErrorKind::Incomplete && cache_only::is_enabled() {
            return cache_only::record_miss();
        }

        let is_io_error = error.kind() == ErrorKind::IOError;
        let error = Error::engine(operation, path, error);
        if is_io_error && let Error::Engine { reason, .. } = &error {
            read_check::record_failure(path, reason.clone());
        }
        if self == CorruptionPolicy::Terminate && matches!(error, Error::Corrupted { .. }) {
            raise_alarm(&error);
            fatal(&format!("{error}; let the cluster replace this store with a new one"));
        }
        error
    }
}

/// Reads the value of `key`, copying it only once.
pub(super) fn get(
    database: &DB,
    family: ColumnFamily,
    key: &[u8],
    options: &ReadOptions,
    corruption: CorruptionPolicy,
) -> Result<Option<Bytes>> {
    let value = database
        .get_pinned_cf_opt(family_handle(database, family), key, options)
        .map_err(|error| corruption.handle_error("get", database.path(), error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

/// A RocksDB snapshot, with the options for reading from it.
struct SnapshotReader<'a> {
    /// Pins every value that was current when the snapshot was taken.
    snapshot: Snapshot<'a>,
    /// These options hold a raw pointer to the snapshot, so they must not outlive this struct.
    options: GetOptions,
}

self_cell!(
    struct Pinned {
        owner: Arc<DB>,
        #[covariant]
        dependent: SnapshotReader,
    }
);

/// A [`View`] that is backed by a RocksDB snapshot.
pub(super) struct RocksView {
    pinned: Pinned,
    empty_ranges: EmptyRangeView,
    /// The registry from which this view removes itself when it is dropped.
    open_views: Arc<OpenViews>,
    /// This view's id in the registry.
    view_id: u64,
    corruption: CorruptionPolicy,
}

impl RocksView {
    /// Takes a view. Registers it first, so that `close` cannot miss a view that is being created.
    pub(super) fn new(engine: &RocksEngine) -> RocksView {
        let empty_ranges = engine.empty_ranges.for_view();
        let open_views = engine.open_views.clone();
        let view_id = open_views.register();
        let pinned = Pinned::new(engine.database.clone(), |database| SnapshotReader {
            snapshot: database.snapshot(),
            options: GetOptions::default(),
        });
        RocksView {
            pinned,
            empty_ranges,
            open_views,
            view_id,
            corruption: engine.corruption_policy,
        }
    }
}

impl Drop for RocksView {
    fn drop(&mut self) {
        self.open_views.unregister(self.view_id);
    }
}

impl View for RocksView {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        let SnapshotReader { snapshot, options } = self.pinned.borrow_dependent();
        let options = options.for_snapshot(Some(snapshot));
        get(self.pinned.borrow_owner(), family, key, options, self.corruption)
    }

    fn empty_ranges(&self) -> Option<&EmptyRangeView> {
        Some(&self.empty_ranges)
    }

    fn cursor(&self, family: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        Ok(self.cursor_for(CursorMode::TotalOrder, family, range))
    }

    fn version_cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Result<Box<dyn Cursor + '_>> {
        Ok(self.cursor_for(CursorMode::Prefix, family, range))
    }

    fn uncached_cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Result<Box<dyn Cursor + '_>> {
        Ok(self.cursor_for(CursorMode::Uncached, family, range))
    }
}

/// The access pattern of a cursor, which determines its read options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorMode {
    /// A general scan across keys.
    TotalOrder,
    /// Reads the versions of one key, using the prefix bloom filters (`options::user_key`).
    Prefix,
    /// A one-off scan that does not fill the block cache.
    Uncached,
}

impl RocksView {
    fn cursor_for(
        &self,
        mode: CursorMode,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Box<dyn Cursor + '_> {
        let database: &DB = self.pinned.borrow_owner();
        let mut options = read_options();
        options.set_total_order_seek(mode != CursorMode::Prefix);
        options.fill_cache(mode != CursorMode::Uncached);

        // RocksDB does not accept reversed bounds.
        let end = if range.is_empty() { &range.start } else { &range.end };
        options.set_iterate_lower_bound(&range.start[..]);
        if !end.is_empty() {
            options.set_iterate_upper_bound(&end[..]);
        }

        let snapshot = &self.pinned.borrow_dependent().snapshot;
        let iterator = snapshot.raw_iterator_cf_opt(family_handle(database, family), options);
        Box::new(RocksCursor { iterator, path: database.path(), corruption: self.corruption })
    }
}

/// A [`Cursor`] over a RocksDB iterator. RocksDB enforces the bounds, which lets it skip files and blocks outside them.
struct RocksCursor<'a> {
    /// Owns its read options, and with them the bytes of the bounds.
    iterator: DBRawIterator<'a>,
    /// For error messages.
    path: &'a Path,
    corruption: CorruptionPolicy,
}

impl RocksCursor<'_> {
    /// Whether the last move ended on a pair. Returns an error if the iterator is invalid because a read failed.
    fn is_valid(&self) -> Result<bool> {
        if self.iterator.valid() {
            return Ok(true);
        }
        match self.iterator.status() {
            Ok(()) => Ok(false),
            Err(error) => Err(self.corruption.handle_error("scan", self.path, error)),
        }
    }

    /// Panics if the iterator is invalid. The `rocksdb` crate would silently ignore a move in that state.
    fn assert_valid(&self) {
        assert!(self.iterator.valid(), "the cursor is not positioned on a key");
    }
}

impl Cursor for RocksCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.iterator.seek(key);
        self.is_valid()
    }

    fn seek_for_previous(&mut self, key: &[u8]) -> Result<bool> {
        self.iterator.seek_for_prev(key);
        self.is_valid()
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.iterator.seek_to_first();
        self.is_valid()
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.iterator.seek_to_last();
        self.is_valid()
    }

    fn next(&mut self) -> Result<bool> {
        self.assert_valid();
        self.iterator.next();
        self.is_valid()
    }

    fn previous(&mut self) -> Result<bool> {
        self.assert_valid();
        self.iterator.prev();
        self.is_valid()
    }

    fn tombstones_skipped(&self) -> u64 {
        tombstones_skipped()
    }

    fn key(&self) -> &[u8] {
        self.iterator.key().expect("the cursor is not positioned on a key")
    }

    fn value(&self) -> &[u8] {
        self.iterator.value().expect("the cursor is not positioned on a key")
    }
}

/// Tracks the open views, so that a shutdown can wait for them. The mutex covers only a map operation, and is held
/// far more briefly than RocksDB's own mutex for the snapshot.
#[derive(Default)]
pub(super) struct OpenViews {
    registry: Mutex<ViewRegistry>,
    /// Notified when the last view is dropped.
    empty: Condvar,
}

#[derive(Default)]
struct ViewRegistry {
    /// The id of the most recently opened view.
    last_id: u64,
    /// The thread that took each open view. Storing its handle avoids copying its name.
    held: BTreeMap<u64, Thread>,
    /// Whether a thread has begun to wait for the views. Until then, no notification is sent.
    is_awaited: bool,
}

impl OpenViews {
    /// How many views are held.
    pub(super) fn count(&self) -> usize {
        self.registry.lock().held.len()
    }

    /// Waits until no view is held. After `timeout`, returns an error naming the threads that took the remaining ones.
    pub(super) fn wait_until_empty(&self, timeout: Duration) -> Result<()> {
        let mut registry = self.registry.lock();
        registry.is_awaited = true;
        self.empty.wait_while_for(&mut registry, |registry| !registry.held.is_empty(), timeout);
        if registry.held.is_empty() {
            return Ok(());
        }

        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for thread in registry.held.values() {
            *counts.entry(thread.name().unwrap_or("<unnamed>")).or_default() += 1;
        }
        let names: Vec<String> =
            counts.iter().map(|(thread, count)| format!("{count} by thread {thread}")).collect();
        let reason = format!("views are still held after {timeout:?}: {}", names.join(", "));
        Err(Error::Engine { operation: "closing the data engine", reason })
    }

    /// Records that the current thread takes a view, and returns the view's id.
    fn register(&self) -> u64 {
        let thread = std::thread::current();
        let mut registry = self.registry.lock();
        registry.last_id += 1;
        let view_id = registry.last_id;
        registry.held.insert(view_id, thread);
        view_id
    }

    fn unregister(&self, view_id: u64) {
        let mut registry = self.registry.lock();
        registry.held.remove(&view_id);
        if registry.is_awaited && registry.held.is_empty() {
            self.empty.notify_all();
        }
    }
}
