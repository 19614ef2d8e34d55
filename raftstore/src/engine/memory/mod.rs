//! An in-memory data engine, for crash simulations and as the reference model for RocksDB.
//!
//! How it works:
//!
//! 1. The newest state is one `OrderedMap` per family. A view clones the five maps, which only increments five
//!    reference counts.
//! 2. The engine also keeps the *durable* state as of the last sync, and the batches written since. A sync copies the
//!    newest state to the durable one and drops the batches.
//! 3. [`MemoryEngine::crash`] replays a prefix of those batches, chosen by the caller, over the durable state, and
//!    returns the engine that a restart would find.
//!
//! **Invariant.** The newest state equals the durable state plus all unsynced batches, except for destroyed ranges (see
//! [`MemoryEngine::crash`]). Checked by `power_loss_drops_a_suffix_of_writes_from_the_memory_engine`.
//!
//! The engine has no memory limit, and only table files outlive the process.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use self::ordered_map::{OrderedMap, Position};
use self::table_file::{MemoryTableWriter, Table};
use super::empty_ranges::{EmptyRangeCache, EmptyRangeView};
use super::{
    ColumnFamily, Cursor, Durability, Engine, KeyRange, Operation, TableWriter, View, WriteBatch,
};
use crate::Result;

mod ordered_map;
mod table_file;

/// Beyond this many unsynced bytes the engine syncs by itself, as RocksDB flushes a full memtable. This bounds the
/// memory of a run that never syncs.
const UNSYNCED_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
thread_local! {
    /// The bytes of all values that this thread has read through cursors.
    pub(crate) static VALUE_BYTES_READ: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// The data engine in memory.
#[derive(Default)]
pub struct MemoryEngine {
    state: RwLock<State>,
    /// Caches even the range of a single dead key, so that small simulations exercise the cache.
    empty_ranges: Arc<EmptyRangeCache>,
}

#[derive(Default)]
struct State {
    /// The state that readers see.
    newest: Families,
    /// The state that survives any crash.
    durable: Families,
    /// The batches since the last sync, oldest first.
    unsynced: Vec<WriteBatch>,
    unsynced_bytes: usize,
    #[cfg(test)]
    simulated: Option<SimulatedCondition>,
}

/// A condition of a real engine that tests can make this one report.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SimulatedCondition {
    BehindWithCompaction,
    LargerThanAnyDisk,
}

/// One map for each column family.
#[derive(Clone, Default)]
struct Families([OrderedMap; ColumnFamily::ALL.len()]);

impl MemoryEngine {
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// How many batches a crash could lose.
    pub fn unsynced_batches(&self) -> usize {
        self.state.read().unsynced.len()
    }

    /// Returns the value that a key would have if all unsynced batches were lost.
    pub fn get_durable(&self, family: ColumnFamily, key: &[u8]) -> Option<Bytes> {
        self.state.read().durable.get(family, key)
    }

    /// Returns the engine as it would be after a power loss that kept the first `surviving` unsynced batches. A torn
    /// batch fails its checksum and counts as lost, so no other outcomes exist. `self` is unchanged.
    ///
    /// A range destroyed since the last sync may partly reappear. As in RocksDB, whole chunks are dropped at once and
    /// durably, and the rest by a batch that can be lost.
    pub fn crash(&self, surviving: usize) -> MemoryEngine {
        let state = self.state.read();
        let batches = state.unsynced.len();
        assert!(surviving <= batches, "{surviving} of {batches} unsynced batches cannot survive");

        let mut families = state.durable.clone();
        for batch in &state.unsynced[..surviving] {
            families.apply(batch);
        }
        MemoryEngine::from_families(families)
    }

    /// Returns the engine as it would be after a kill and restart, which loses no writes.
    pub fn reopen(&self) -> MemoryEngine {
        MemoryEngine::from_families(self.state.read().newest.clone())
    }

    /// Makes the engine report `condition`, or behave normally again if it is `None`.
    #[cfg(test)]
    pub(crate) fn simulate(&self, condition: Option<SimulatedCondition>) {
        self.state.write().simulated = condition;
    }

    fn from_families(families: Families) -> MemoryEngine {
        let state = State { newest: families.clone(), durable: families, ..State::default() };
        MemoryEngine { state: RwLock::new(state), empty_ranges: Arc::default() }
    }
}

impl State {
    /// Makes all writes so far durable.
    fn sync(&mut self) {
        self.durable = self.newest.clone();
        self.unsynced.clear();
        self.unsynced_bytes = 0;
    }
}

impl Families {
    fn family(&self, family: ColumnFamily) -> &OrderedMap {
        &self.0[family as usize]
    }

    fn family_mut(&mut self, family: ColumnFamily) -> &mut OrderedMap {
        &mut self.0[family as usize]
    }

    fn get(&self, family: ColumnFamily, key: &[u8]) -> Option<Bytes> {
        self.family(family).get(key).cloned()
    }

    fn apply(&mut self, batch: &WriteBatch) {
        for operation in batch.operations() {
            match operation {
                Operation::Put(family, key, value) => {
                    self.family_mut(*family).insert(key.clone(), value.clone());
                }
                Operation::Delete(family, key) => self.family_mut(*family).remove(key),
                Operation::DeleteRange(family, range) => self.delete_range(*family, range),
            }
        }
    }

    fn delete_range(&mut self, family: ColumnFamily, range: &KeyRange) {
        let (start, end) = self.bounds(family, range);
        self.family_mut(family).remove_range(start, end);
    }

    fn ingest(&mut self, family: ColumnFamily, table: Table) {
        if let Some(range) = &table.deleted {
            self.delete_range(family, range);
        }
        let map = self.family_mut(family);
        for (key, value) in table.pairs {
            map.insert(key, value);
        }
    }

    /// Returns the positions of the first pair in `range` and the first pair after it. If the range holds no pairs,
    /// `end <= start`.
    fn bounds(&self, family: ColumnFamily, range: &KeyRange) -> (Position, Position) {
        let map = self.family(family);
        let end = if range.end.is_empty() { map.end() } else { map.at_or_after(&range.end) };
        (map.at_or_after(&range.start), end)
    }
}

impl Engine for MemoryEngine {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.state.read().newest.get(family, key))
    }

    fn view(&self) -> Arc<dyn View> {
        let empty_ranges = self.empty_ranges.for_view();
        Arc::new(MemoryView { families: self.state.read().newest.clone(), empty_ranges })
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        let _write_guard = self.empty_ranges.begin_write(&batch);
        let mut state = self.state.write();
        state.newest.apply(&batch);

        if durability == Durability::Synced {
            state.sync();
        } else if !batch.is_empty() {
            state.unsynced_bytes += batch.byte_size();
            state.unsynced.push(batch);
            if state.unsynced_bytes > UNSYNCED_BYTES_MAX {
                state.sync();
            }
        }
        Ok(())
    }

    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> Result<()> {
        let mut batch = WriteBatch::new();
        batch.delete_range(family, range.clone());
        let _write_guard = self.empty_ranges.begin_write(&batch);
        let mut state = self.state.write();

        // Like RocksDB's files, whole chunks are dropped durably. The deletion of the rest can be lost in a crash.
        let (start, end) = state.durable.bounds(family, range);
        state.durable.family_mut(family).remove_whole_chunks(start, end);

        state.newest.apply(&batch);
        state.unsynced.push(batch);
        Ok(())
    }

    fn table_writer(&self, _: ColumnFamily, path: &Path) -> Result<Box<dyn TableWriter>> {
        Ok(Box::new(MemoryTableWriter::create(path)?))
    }

    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> Result<()> {
        let _write_guard = self.empty_ranges.begin_ingest(family, &[KeyRange::default()]);

        // Read all tables before adding any, so that a corrupted one leaves the engine unchanged.
        let tables = tables.iter().map(|path| Table::read(path)).collect::<Result<Vec<_>>>()?;

        let mut state = self.state.write();
        for table in tables {
            state.newest.ingest(family, table);
        }
        state.sync();
        Ok(())
    }

    #[cfg(test)]
    fn is_behind_with_compaction(&self, _: ColumnFamily) -> Result<bool> {
        Ok(self.state.read().simulated == Some(SimulatedCondition::BehindWithCompaction))
    }

    /// This engine has no files, so all pairs count as table data, at their actual size.
    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> Result<u64> {
        #[cfg(test)]
        if self.state.read().simulated == Some(SimulatedCondition::LargerThanAnyDisk) {
            return Ok(1 << 50);
        }

        let families = self.state.read().newest.clone();
        let (start, end) = families.bounds(family, range);
        let pairs = families.family(family).range(start, end);
        Ok(pairs.map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }

    fn memtable_size(&self, _: ColumnFamily, _: &KeyRange) -> Result<u64> {
        Ok(0)
    }
}

/// A view of a [`MemoryEngine`]: a copy-on-write clone of its maps.
struct MemoryView {
    empty_ranges: EmptyRangeView,
    families: Families,
}

impl View for MemoryView {
    fn empty_ranges(&self) -> Option<&EmptyRangeView> {
        Some(&self.empty_ranges)
    }

    fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.families.get(family, key))
    }

    fn cursor(&self, family: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        let (start, end) = self.families.bounds(family, range);
        Ok(Box::new(MemoryCursor { map: self.families.family(family), start, end, current: None }))
    }
}

/// A cursor over a range of one family in a [`MemoryView`].
struct MemoryCursor<'a> {
    map: &'a OrderedMap,
    /// The first pair of the range.
    start: Position,
    /// The first pair after the range.
    end: Position,
    /// A position in the range, or `None` if the cursor is invalid.
    current: Option<Position>,
}

impl MemoryCursor<'_> {
    /// Moves to `position`, if it is before the end.
    fn move_to(&mut self, position: Position) -> Result<bool> {
        self.current = (position < self.end).then_some(position);
        Ok(self.current.is_some())
    }

    /// Moves to the pair before `position`, if that is in the range.
    fn move_before(&mut self, position: Position) -> Result<bool> {
        self.current = (position > self.start).then(|| self.map.previous(position));
        Ok(self.current.is_some())
    }

    fn position(&self) -> Position {
        self.current.expect("the cursor is not positioned on a key")
    }

    fn pair(&self) -> &(Bytes, Bytes) {
        self.map.pair(self.position()).expect("a valid cursor points to a pair")
    }
}

impl Cursor for MemoryCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.move_to(self.map.at_or_after(key).max(self.start))
    }

    fn seek_for_previous(&mut self, key: &[u8]) -> Result<bool> {
        self.move_before(self.map.after(key).min(self.end))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.move_to(self.start)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.move_before(self.end)
    }

    fn next(&mut self) -> Result<bool> {
        self.move_to(self.map.next(self.position()))
    }

    fn previous(&mut self) -> Result<bool> {
        self.move_before(self.position())
    }

    fn key(&self) -> &[u8] {
        let (key, _) = self.pair();
        key
    }

    fn value(&self) -> &[u8] {
        let (_, value) = self.pair();
        #[cfg(test)]
        VALUE_BYTES_READ.set(VALUE_BYTES_READ.get() + value.len() as u64);
        value
    }
}
