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
    CStrLike, ColumnFamily as Handle, DB, DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot,
};
use self_cell::self_cell;
use skerry_base::time::fatal;

use crate::corruption::raise_alarm;
use crate::engine::empty_ranges::EmptyRangeView;
use crate::engine::{ColumnFamily, Cursor, KeyRange, View, cache_only};
use crate::{Error, Result};

/// The tombstones that a move may pass on a thread that must not wait: a few hundred microseconds.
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

/// The options of gets, with and without [`cache_only`]. Made once, which costs as much as a read from memory.
#[derive(Default)]
pub(super) struct GetOptions([OnceLock<ReadOptions>; 2]);

impl GetOptions {
    /// `snapshot` must be the same in all calls.
    pub(super) fn for_snapshot(&self, snapshot: Option<&Snapshot<'_>>) -> &ReadOptions {
        self.0[usize::from(cache_only::is_enabled())].get_or_init(|| {
            let mut options = read_options();
            for snapshot in snapshot {
                options.set_snapshot(snapshot);
            }
            options
        })
    }
}

pub(super) fn family_handle(database: &DB, family: ColumnFamily) -> &Handle {
    database.cf_handle(family.name()).expect("every family was opened with the database")
}

/// Reads an integer property of `family`. Returns 0 if RocksDB has no value for it.
pub(super) fn int_property(
    database: &DB,
    family: ColumnFamily,
    name: impl CStrLike,
) -> Result<u64> {
    let value = database.property_int_value_cf(family_handle(database, family), name);
    let value = value.map_err(|error| Error::engine("a property", database.path(), error))?;
    Ok(value.unwrap_or(0))
}

/// What a read does when a block fails its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CorruptionPolicy {
    /// Return an error. Other keys stay readable.
    ReturnError,
    /// Terminate the process. Other replicas have the data, but clients won't ask them while this store leads.
    Terminate,
}

impl CorruptionPolicy {
    pub(super) fn handle_error(
        self,
        operation: &'static str,
        path: &Path,
        error: rocksdb::Error,
    ) -> Error {
        if error.kind() == ErrorKind::Incomplete && cache_only::is_enabled() {
            return cache_only::record_miss();
        }
        let error = Error::engine(operation, path, error);
        if self == CorruptionPolicy::Terminate && matches!(error, Error::Corrupted { .. }) {
            raise_alarm(&error);
            fatal(&format!("{error}; let the cluster replace this store by a new one"));
        }
        error
    }
}

/// Copies a value out of RocksDB: the one copy of a read.
pub(super) fn get(
    database: &DB,
    family: ColumnFamily,
    key: &[u8],
    options: &ReadOptions,
    corruption: CorruptionPolicy,
) -> Result<Option<Bytes>> {
    let value = database.get_pinned_cf_opt(family_handle(database, family), key, options);
    let value = value.map_err(|error| corruption.handle_error("get", database.path(), error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

/// A snapshot, and read options that name it.
struct Moment<'a> {
    /// Pins every value that was current at the moment.
    snapshot: Snapshot<'a>,
    /// They hold a plain pointer to the snapshot, so they must not leave this struct.
    options: GetOptions,
}

self_cell!(
    struct Pinned {
        owner: Arc<DB>,
        #[covariant]
        dependent: Moment,
    }
);

/// The state of one moment (contract, 5).
pub(super) struct RocksView {
    pinned: Pinned,
    empty_ranges: EmptyRangeView,
    /// The registry to leave on drop.
    open_views: Arc<OpenViews>,
    /// This view's id in the registry.
    view_id: u64,
    corruption: CorruptionPolicy,
}

impl RocksView {
    /// Takes a view. Registers it first, so that `close` cannot miss a view that is being created.
    pub(super) fn new(
        database: Arc<DB>,
        open_views: Arc<OpenViews>,
        empty_ranges: EmptyRangeView,
        corruption: CorruptionPolicy,
    ) -> RocksView {
        let view_id = open_views.register();
        let pinned = Pinned::new(database, |database| Moment {
            snapshot: database.snapshot(),
            options: GetOptions::default(),
        });
        RocksView { pinned, empty_ranges, open_views, view_id, corruption }
    }
}

impl Drop for RocksView {
    fn drop(&mut self) {
        self.open_views.unregister(self.view_id);
    }
}

impl View for RocksView {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        let Moment { snapshot, options } = self.pinned.borrow_dependent();
        get(
            self.pinned.borrow_owner(),
            family,
            key,
            options.for_snapshot(Some(snapshot)),
            self.corruption,
        )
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

/// What a cursor is for.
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
        walk: CursorMode,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Box<dyn Cursor + '_> {
        let database: &DB = self.pinned.borrow_owner();
        let mut options = read_options();
        options.set_total_order_seek(walk != CursorMode::Prefix);
        options.fill_cache(walk != CursorMode::Uncached);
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

/// RocksDB enforces the bounds, which lets it skip files and blocks outside them.
struct RocksCursor<'a> {
    /// Owns its read options, and with them the bytes of the bounds.
    iterator: DBRawIterator<'a>,
    /// For error messages.
    path: &'a Path,
    corruption: CorruptionPolicy,
}

impl RocksCursor<'_> {
    /// Whether the last movement ended on a pair; an invalid iterator may also mean a failed read.
    fn is_valid(&self) -> Result<bool> {
        if self.iterator.valid() {
            return Ok(true);
        }
        let status = self.iterator.status();
        status
            .map(|()| false)
            .map_err(|error| self.corruption.handle_error("scan", self.path, error))
    }

    /// The binding would silently ignore a move of an invalid iterator.
    fn assert_valid(&self) {
        assert!(self.iterator.valid(), "a cursor was moved that stands nowhere");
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
        self.iterator.key().expect("a cursor was read that stands nowhere")
    }

    fn value(&self) -> &[u8] {
        self.iterator.value().expect("a cursor was read that stands nowhere")
    }
}

/// The open views: a ticket for each, with the thread that took it. The mutex covers only a map operation, and is held
/// far more briefly than RocksDB's own mutex for the snapshot.
#[derive(Default)]
pub(super) struct OpenViews {
    registry: Mutex<ViewRegistry>,
    empty: Condvar,
}

#[derive(Default)]
struct ViewRegistry {
    /// The last ticket given out.
    last_id: u64,
    /// The thread that took each open view. Storing its handle avoids copying its name.
    held: BTreeMap<u64, Thread>,
    /// A notification is a system call even without a waiter.
    is_awaited: bool,
}

impl OpenViews {
    /// How many views are held.
    pub(super) fn count(&self) -> usize {
        self.registry.lock().held.len()
    }

    /// Waits until no view is held. After `timeout`, returns an error naming the threads that took the remaining ones.
    pub(super) fn wait_until_empty(&self, timeout: Duration) -> Result<()> {
        let mut tickets = self.registry.lock();
        tickets.is_awaited = true;
        self.empty.wait_while_for(&mut tickets, |tickets| !tickets.held.is_empty(), timeout);
        if tickets.held.is_empty() {
            return Ok(());
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for thread in tickets.held.values() {
            *counts.entry(thread.name().unwrap_or("without a name")).or_default() += 1;
        }
        let names: Vec<String> =
            counts.iter().map(|(thread, count)| format!("{count} by thread {thread}")).collect();
        let reason = format!("views are still held after {timeout:?}: {}", names.join(", "));
        Err(Error::Engine { operation: "closing the data engine", reason })
    }

    fn register(&self) -> u64 {
        let thread = std::thread::current();
        let mut tickets = self.registry.lock();
        tickets.last_id += 1;
        let ticket = tickets.last_id;
        tickets.held.insert(ticket, thread);
        ticket
    }

    fn unregister(&self, ticket: u64) {
        let mut tickets = self.registry.lock();
        tickets.held.remove(&ticket);
        if tickets.is_awaited && tickets.held.is_empty() {
            self.empty.notify_all();
        }
    }
}
