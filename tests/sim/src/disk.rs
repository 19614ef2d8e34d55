//! The simulated disk of one store. It has two in-memory engines, can lose power before any write, and tracks the
//! state that must survive a crash.
//!
//! 1. *Power loss* keeps all synced writes and a prefix of the rest, for each engine independently
//!    ([`Disk::lose_power`]). It may strike between two writes of one actor turn: from then on every write fails, the
//!    actor stops, and the store is dropped.
//! 2. A *process crash* keeps everything written.
//! 3. Every write is hashed into the trace.
//! 4. A *full disk* has no space for snapshot files; the engines have reserved space for themselves.
//! 5. The durable state of each region's log is tracked. Votes and acknowledgements are checked against it.
//!
//! Snapshot files live in a real directory, in memory if possible. Power loss truncates the temporary ones and leaves
//! the others intact, since they are synced before they are renamed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::eraftpb::Entry;
use skerry_base::random::Rng;
use skerry_proto::raft_serverpb::RaftLocalState;
use skerry_raftstore::apply::ingest::TABLE_PREFIX;
use skerry_raftstore::engine::log::memory::MemoryLog;
use skerry_raftstore::engine::log::{LogBounds, LogEngine, LogOperation};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{
    ColumnFamily, Durability, Engine, KeyRange, Operation, TableWriter, View, WriteBatch,
};
use skerry_raftstore::{Error, Result};

use super::trace::Digest;

/// The value of `writes_left` while no write failure is scheduled.
const UNLIMITED_WRITES: u64 = u64::MAX;

/// A store's data engine, raft log and snapshot files.
pub struct Disk {
    engine: Arc<FaultyEngine>,
    log: Arc<FaultyLog>,
    shared: Arc<DiskState>,
    snapshot_directory: tempfile::TempDir,
}

/// State shared by both engines of a disk.
#[derive(Debug)]
struct DiskState {
    /// How many more writes succeed before all writes fail.
    writes_left: AtomicU64,
    /// A hash of everything written.
    digest: Mutex<Digest>,
    writes: AtomicU64,
    /// Whether there is no space for another table file.
    is_full: AtomicBool,
    /// The number of table files for which there was no space.
    no_space_errors: AtomicU64,
    /// Writes to the transactional column families, if recording is on.
    recorded: Mutex<Option<Vec<Operation>>>,
    /// The commit records in the table file that is being built from a log entry. Ingestion moves them to `recorded`.
    pending_table_records: Mutex<Vec<Operation>>,
    /// The region id and index of each log entry that was applied as a table file.
    ingested: Mutex<BTreeSet<(u64, u64)>>,
}

/// A summary of one region's log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogState {
    /// The index of the last appended entry, if any.
    pub last: Option<u64>,
    /// The last written raft state, if any.
    pub state: Option<RaftLocalState>,
}

impl Disk {
    /// An empty disk.
    pub fn new() -> Disk {
        Disk::from_engines(MemoryEngine::new(), MemoryLog::new(), snapshot_directory())
    }

    fn from_engines(
        engine: MemoryEngine,
        log: MemoryLog,
        snapshot_directory: tempfile::TempDir,
    ) -> Disk {
        let shared = Arc::new(DiskState {
            writes_left: AtomicU64::new(UNLIMITED_WRITES),
            digest: Mutex::default(),
            writes: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            no_space_errors: AtomicU64::new(0),
            recorded: Mutex::default(),
            pending_table_records: Mutex::default(),
            ingested: Mutex::default(),
        });

        let engine = Arc::new(FaultyEngine { inner: engine, disk: shared.clone() });
        let tracker = Mutex::new(DurabilityTracker::from_log(&log));
        let log = Arc::new(FaultyLog { inner: log, disk: shared.clone(), tracker });
        Disk { engine, log, shared, snapshot_directory }
    }

    /// The data engine.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.engine.clone()
    }

    /// The raft log.
    pub fn log(&self) -> Arc<dyn LogEngine> {
        self.log.clone()
    }

    /// The directory that holds the snapshot files.
    pub fn snapshot_directory(&self) -> &Path {
        self.snapshot_directory.path()
    }

    /// Lets `writes` more writes succeed and fails all later ones. `u64::MAX` cancels the failure.
    pub fn fail_after_writes(&self, writes: u64) {
        self.shared.writes_left.store(writes, Ordering::Relaxed);
    }

    /// Whether the limit set by [`Disk::fail_after_writes`] has been reached.
    pub fn is_failing(&self) -> bool {
        self.shared.writes_left.load(Ordering::Relaxed) == 0
    }

    /// Makes the disk full, so that table files fail, or frees it again.
    pub fn set_full(&self, is_full: bool) {
        self.shared.is_full.store(is_full, Ordering::Relaxed);
    }

    pub fn is_full(&self) -> bool {
        self.shared.is_full.load(Ordering::Relaxed)
    }

    /// Returns how many table files failed for lack of space since the last call.
    pub fn take_no_space_errors(&self) -> u64 {
        self.shared.no_space_errors.swap(0, Ordering::Relaxed)
    }

    /// Returns the region id and index of the log entries that were applied as table files since the last call.
    pub fn take_ingested(&self) -> BTreeSet<(u64, u64)> {
        std::mem::take(&mut self.shared.ingested.lock())
    }

    /// Starts recording writes to the transactional column families.
    pub fn start_recording(&self) {
        *self.shared.recorded.lock() = Some(Vec::new());
    }

    /// Returns the writes recorded since the last call.
    pub fn take_recorded(&self) -> Vec<Operation> {
        self.shared.recorded.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the disk as a restart finds it after power loss. The store must have been dropped.
    pub fn lose_power(self, rng: &mut Rng) -> Disk {
        // The extremes, in which no or all unsynced batches survive, get extra weight.
        let draw_surviving = |rng: &mut Rng, unsynced: usize| match rng.below(4) {
            0 => 0,
            1 => unsynced,
            _ => rng.index(unsynced + 1),
        };
        let engine =
            self.engine.inner.crash(draw_surviving(rng, self.engine.inner.unsynced_batches()));
        self.log.inner.crash(draw_surviving(rng, self.log.inner.unsynced_batches()));
        self.tear_files(rng);

        let ingested = self.take_ingested();
        let Ok(log) = Arc::try_unwrap(self.log) else {
            panic!("the raft log is still in use after its store was dropped");
        };
        let disk = Disk::from_engines(engine, log.inner, self.snapshot_directory);
        *disk.shared.ingested.lock() = ingested;
        disk
    }

    /// Returns the temporary files of snapshots that are being written, sorted by name.
    pub fn unfinished_files(&self) -> Vec<PathBuf> {
        let entries =
            std::fs::read_dir(self.snapshot_directory.path()).expect("the directory exists");
        let mut paths: Vec<PathBuf> =
            entries.map(|entry| entry.expect("failed to list snapshot files").path()).collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "tmp"));
        paths.sort();
        paths
    }

    /// Truncates each unfinished file to a random length.
    fn tear_files(&self, rng: &mut Rng) {
        for path in self.unfinished_files() {
            let length = std::fs::metadata(&path).expect("the file exists").len();
            let file =
                std::fs::OpenOptions::new().write(true).open(&path).expect("the file exists");
            file.set_len(rng.below(length + 1)).expect("failed to truncate the file");
        }
    }

    /// Returns a hash of everything written.
    pub fn write_digest(&self) -> u64 {
        self.shared.digest.lock().value()
    }

    pub fn write_count(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Returns the value of a key in the data engine if all unsynced writes were lost now.
    pub fn get_durable(&self, family: ColumnFamily, key: &[u8]) -> Option<Bytes> {
        self.engine.inner.get_durable(family, key)
    }

    /// Returns the payload size of a region's log.
    pub fn log_bytes(&self, region: u64) -> u64 {
        let Some(bounds) = self.log.bounds(region).expect("in-memory reads succeed") else {
            return 0;
        };
        let entries = self.log.entries(region, bounds.first, bounds.last + 1, usize::MAX);
        entries.expect("in-memory reads succeed").iter().map(|entry| entry.data.len() as u64).sum()
    }

    /// Returns the durable state of a region's log.
    pub fn durable_log_state(&self, region: u64) -> LogState {
        let tracker = self.log.tracker.lock();
        tracker.durable.get(&region).cloned().unwrap_or_default()
    }
}

impl Default for Disk {
    fn default() -> Disk {
        Disk::new()
    }
}

/// Creates a temporary directory, on a memory file system if there is one, where syncing costs nothing.
pub(crate) fn snapshot_directory() -> tempfile::TempDir {
    let builder = tempfile::Builder::new();
    let in_memory = Path::new("/dev/shm");
    let directory =
        if in_memory.is_dir() { builder.tempdir_in(in_memory) } else { builder.tempdir() };
    directory.expect("failed to create a temporary directory")
}

/// Returns the region id and index of the log entry that a table file was built from, or `None` for other tables.
fn source_entry(table: &Path) -> Option<(u64, u64)> {
    let mut parts = table.file_name()?.to_str()?.strip_prefix(TABLE_PREFIX)?.split('-');
    let region_id = parts.next()?.parse().ok()?;
    let index = parts.next()?.parse().ok()?;
    Some((region_id, index))
}

impl DiskState {
    /// Counts a write, or fails it if the power is off.
    fn admit_write(&self) -> Result<()> {
        let remaining = self.writes_left.load(Ordering::Relaxed);
        if remaining == 0 {
            let reason = "the power is off".to_string();
            return Err(Error::Engine { operation: "a write", reason });
        }

        if remaining != UNLIMITED_WRITES {
            self.writes_left.store(remaining - 1, Ordering::Relaxed);
        }
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// A data engine whose writes are hashed, optionally recorded, and can be made to fail.
struct FaultyEngine {
    inner: MemoryEngine,
    disk: Arc<DiskState>,
}

impl Engine for FaultyEngine {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.inner.get(family, key)
    }

    fn view(&self) -> Arc<dyn View> {
        self.inner.view()
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        self.disk.admit_write()?;

        let mut digest = self.disk.digest.lock();
        digest.write_u64(u64::from(durability == Durability::Synced));
        for operation in batch.operations() {
            let (family, first, second) = match operation {
                Operation::Put(family, key, value) => (family, key, value),
                Operation::Delete(family, key) => (family, key, key),
                Operation::DeleteRange(family, range) => (family, &range.start, &range.end),
            };
            digest.write_u64(*family as u64);
            digest.write_bytes(first);
            digest.write_bytes(second);
        }
        drop(digest);

        if let Some(recorded) = &mut *self.disk.recorded.lock() {
            let is_transactional = |operation: &&Operation| {
                matches!(
                    operation,
                    Operation::Put(ColumnFamily::Lock | ColumnFamily::Write, ..)
                        | Operation::Delete(ColumnFamily::Write, _)
                )
            };
            recorded.extend(batch.operations().iter().filter(is_transactional).cloned());
        }

        self.inner.write(batch, durability)
    }

    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
        self.disk.admit_write()?;
        self.disk.digest.lock().write_bytes(&range.start);
        self.inner.destroy_range(family, range)
    }

    fn table_writer(&self, family: ColumnFamily, path: &Path) -> Result<Box<dyn TableWriter>> {
        let inner = self.inner.table_writer(family, path)?;
        self.disk.pending_table_records.lock().clear();
        self.disk.ingested.lock().extend(source_entry(path));
        let is_recorded = family == ColumnFamily::Write && source_entry(path).is_some();
        Ok(Box::new(FaultyTableWriter { inner, is_recorded, disk: self.disk.clone() }))
    }

    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> Result<()> {
        self.disk.admit_write()?;
        self.disk.digest.lock().write_u64(tables.len() as u64);
        if let Some(recorded) = &mut *self.disk.recorded.lock()
            && tables.iter().any(|path| source_entry(path).is_some())
        {
            recorded.append(&mut self.disk.pending_table_records.lock());
        }
        self.inner.ingest(family, tables)
    }

    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.inner.table_size(family, range)
    }

    fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.inner.memtable_size(family, range)
    }
}

/// A table writer that fails in `finish` if the disk is full.
struct FaultyTableWriter {
    inner: Box<dyn TableWriter>,
    /// Whether the pairs are commit records from a log entry, which are copied to `pending_table_records`.
    is_recorded: bool,
    disk: Arc<DiskState>,
}

impl TableWriter for FaultyTableWriter {
    fn delete_range(&mut self, range: &KeyRange) -> Result<()> {
        self.inner.delete_range(range)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        if self.is_recorded {
            let record = Operation::Put(
                ColumnFamily::Write,
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            );
            self.disk.pending_table_records.lock().push(record);
        }
        self.inner.put(key, value)
    }

    fn finish(self: Box<Self>) -> Result<u64> {
        if self.disk.is_full.load(Ordering::Relaxed) {
            self.disk.no_space_errors.fetch_add(1, Ordering::Relaxed);
            let reason = "no space left on device".to_string();
            return Err(Error::Engine { operation: "a table file", reason });
        }
        self.inner.finish()
    }
}

/// A raft log whose writes are hashed, tracked for durability, and can be made to fail.
struct FaultyLog {
    inner: MemoryLog,
    disk: Arc<DiskState>,
    tracker: Mutex<DurabilityTracker>,
}

/// Tracks, by region id, the log state that is certain to survive a power loss.
///
/// **Invariant.** `current` is `durable` plus the writes since the last sync.
#[derive(Debug, Default)]
struct DurabilityTracker {
    current: BTreeMap<u64, LogState>,
    durable: BTreeMap<u64, LogState>,
    /// The regions for which `current` and `durable` may differ.
    dirty_regions: Vec<u64>,
}

impl DurabilityTracker {
    /// Starts tracking a log after a restart, when all of its contents are durable.
    fn from_log(log: &MemoryLog) -> DurabilityTracker {
        let mut tracker = DurabilityTracker::default();
        for region in log.regions().expect("in-memory reads succeed") {
            let last =
                log.bounds(region).expect("in-memory reads succeed").map(|bounds| bounds.last);
            let state = log.state(region).expect("in-memory reads succeed");
            tracker.current.insert(region, LogState { last, state });
        }
        tracker.durable = tracker.current.clone();
        tracker
    }

    fn write(&mut self, batch: &[LogOperation], durability: Durability) {
        for operation in batch {
            let region = match operation {
                LogOperation::Append(region, entries) => {
                    if let Some(entry) = entries.last() {
                        self.current.entry(*region).or_default().last = Some(entry.index);
                    }
                    *region
                }
                LogOperation::State(region, state) => {
                    self.current.entry(*region).or_default().state = Some(state.clone());
                    *region
                }
                LogOperation::Clean(region) => {
                    self.current.remove(region);
                    *region
                }
                LogOperation::CompactTo(..) => continue,
            };
            self.dirty_regions.push(region);
        }

        // A sync also makes the earlier writes of all other regions durable.
        if durability == Durability::Synced {
            for region in self.dirty_regions.drain(..) {
                if let Some(state) = self.current.get(&region) {
                    self.durable.insert(region, state.clone());
                } else {
                    self.durable.remove(&region);
                }
            }
        }
    }
}

impl LogEngine for FaultyLog {
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64> {
        self.disk.admit_write()?;

        let mut digest = self.disk.digest.lock();
        digest.write_u64(u64::from(durability == Durability::Synced));
        for operation in &batch {
            match operation {
                LogOperation::Append(region, entries) => {
                    digest.write_u64(*region);
                    for entry in entries {
                        digest.write_u64(entry.index << 20 ^ entry.term);
                        digest.write_bytes(&entry.data);
                    }
                }
                LogOperation::State(region, state) => {
                    digest.write_u64(*region);
                    digest.write_bytes(&state.hard_state);
                    digest.write_u64(state.last_index);
                }
                LogOperation::CompactTo(region, index) => digest.write_u64(*region ^ *index << 20),
                LogOperation::Clean(region) => digest.write_u64(!*region),
            }
        }
        drop(digest);

        let mut tracker = self.tracker.lock();
        tracker.write(&batch, durability);
        self.inner.write(batch, durability)
    }

    fn state(&self, region: u64) -> Result<Option<RaftLocalState>> {
        self.inner.state(region)
    }

    fn bounds(&self, region: u64) -> Result<Option<LogBounds>> {
        self.inner.bounds(region)
    }

    fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>> {
        self.inner.entry(region, index)
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        self.inner.entries(region, low, high, bytes_max)
    }

    fn regions(&self) -> Result<Vec<u64>> {
        self.inner.regions()
    }

    fn purge(&self) -> Result<Vec<u64>> {
        self.inner.purge()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(disk: &Disk, key: &'static str, durability: Durability) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Raw, key, key);
        disk.engine().write(batch, durability)
    }

    fn append(disk: &Disk, index: u64, durability: Durability) {
        let entry = Entry { index, term: 1, ..Entry::default() };
        let batch = vec![LogOperation::Append(4, vec![entry])];
        disk.log().write(batch, durability).expect("the power is on");
    }

    #[test]
    fn power_loss_keeps_what_was_synced_and_a_prefix_of_the_rest() {
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let disk = Disk::new();
            put(&disk, "a", Durability::Synced).expect("the power is on");
            put(&disk, "b", Durability::Buffered).expect("the power is on");
            append(&disk, 1, Durability::Synced);
            append(&disk, 2, Durability::Buffered);
            assert_eq!(disk.durable_log_state(4).last, Some(1));

            let disk = disk.lose_power(&mut Rng::for_purpose(seed, "disk"));
            let has = |key: &str| disk.engine().get(ColumnFamily::Raw, key.as_bytes());
            assert!(has("a").expect("in-memory reads succeed").is_some());
            let last = disk
                .log()
                .bounds(4)
                .expect("in-memory reads succeed")
                .expect("one was synced")
                .last;
            outcomes.insert((has("b").expect("in-memory reads succeed").is_some(), last));
        }
        let every_combination = [(false, 1), (false, 2), (true, 1), (true, 2)];
        assert_eq!(outcomes, BTreeSet::from(every_combination));
    }

    #[test]
    fn without_power_nothing_is_written() {
        let disk = Disk::new();
        disk.fail_after_writes(1);
        put(&disk, "a", Durability::Buffered).expect("one write is left");
        assert!(disk.is_failing());
        let before = disk.write_digest();
        assert!(put(&disk, "b", Durability::Synced).is_err());
        assert_eq!(disk.write_digest(), before);
        assert_eq!(
            disk.engine().get(ColumnFamily::Raw, b"b").expect("in-memory reads succeed"),
            None
        );
    }
}
