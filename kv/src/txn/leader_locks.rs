//! Leader locks: pessimistic locks that stay in the leader's memory, which saves their replicated write.
//!
//! A pessimistic lock holds no data, and losing it is no worse than its expiry: the prewrite then checks that the key
//! was not written since the transaction began. They are off by default all the same, because a client that locks a key
//! *again* never notices the loss (`docs/transactions.md`).
//!
//! 1. A command latches its keys and takes their leader locks (`MemoryLocks`), which it sees as part of its view.
//! 2. The new locks of an exclusive lock request stay here, unless the table is full, the leader is leaving, or the
//!    engine has a lock on one of the keys.
//! 3. A command that only releases leader locks writes nothing. A prewrite, a heartbeat or a reader's push of
//!    `min_commit_ts` is replicated as usual, and the lock then leaves the table.
//! 4. They are written to the log before a search for locks, a stop, or a transfer or merge that the scheduler orders
//!    (`ReplicateLocks`).
//!
//! A lock is *trusted* only in the term and key range in which it was taken. Otherwise another store may have led the
//! key meanwhile, so the view must show that nothing has happened to the key:
//!
//! | since T locked `k` | the view shows | T's lock |
//! | --- | --- | --- |
//! | term and key range are the same | (not read) | counts |
//! | the region has split, or the leadership has left and returned | no lock, no new record | counts again |
//! | another leader has let U lock `k`, or commit it | U's lock or record | is dropped |
//! | T has prewritten `k`, committed it or rolled it back | T's lock or record | is dropped |
//! | T has released `k` at another leader | nothing | counts again, like a delayed request |
//!
//! **Invariants.** A key with a trusted leader lock has no lock in the engine. When a lock is dropped, its waiters are
//! woken: they would otherwise report a stale holder, and hide a deadlock.
//!
//! What it does not do: the locks are lost in a crash, an election, or a transfer that a leader starts by itself, as on
//! a slow disk. MvccGetByKey does not show them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange, Operation, View, WriteBatch};

use super::error::Result;
use super::lock_waits::LockWaits;
use super::planted::planted;
use super::timestamps::concurrency::Concurrency;
use super::timestamps::freshness::LeaderTerm;
use super::{Effect, SafePoints, WriteCommand};
use crate::mvcc::key::split_version;
use crate::mvcc::{Key, Lock, Mvcc, Reader, Record, RecordKind, State};
use crate::storage::{RegionView, check_key};

/// The memory that an entry takes besides the bytes of its key and its lock.
const ENTRY_BYTES: usize = 160;

/// The leader locks of one store.
#[derive(Default)]
pub struct LeaderLocks {
    /// 0 if all locks are replicated.
    bytes_max: usize,
    /// Never held across a read of the engine.
    table: Mutex<Table>,
    waits: Arc<LockWaits>,
}

#[derive(Default)]
struct Table {
    /// By the engine key of the lock.
    entries: BTreeMap<Bytes, Entry>,
    bytes: usize,
    /// By region id: until this timestamp, new locks are replicated.
    leaving: BTreeMap<u64, Ts>,
    /// The safe point below which locks were last dropped.
    safe_point: Ts,
}

#[derive(Clone)]
struct Entry {
    /// Encoded as in the engine.
    lock: Bytes,
    /// `None` from the start of a write that replaces the lock. That write may still be refused.
    trusted_in: Option<LeaderTerm>,
}

/// The leader locks on the keys of one command. Its latches keep other commands from changing them.
pub(super) struct MemoryLocks {
    leader_term: LeaderTerm,
    locks: BTreeMap<Bytes, Bytes>,
    /// Whether the command's own locks may stay in memory.
    may_keep: bool,
}

impl LeaderLocks {
    pub fn new(bytes_max: usize, waits: Arc<LockWaits>) -> LeaderLocks {
        LeaderLocks { bytes_max, table: Mutex::default(), waits }
    }

    pub fn is_enabled(&self) -> bool {
        self.bytes_max > 0
    }

    /// The memory that the locks take.
    pub fn bytes(&self) -> usize {
        self.table().bytes
    }

    /// Returns the transaction that holds a leader lock on `key`, as far as this store knows.
    pub fn holder(&self, key: &Key) -> Option<Ts> {
        let table = self.table();
        let entry = table.entries.get(key.as_bytes()).filter(|entry| entry.trusted_in.is_some());
        entry.map(|entry| entry.decode().start_ts)
    }

    /// Returns the commands that replicate the `wanted` locks in `range`. Each writes about `bytes_each`.
    pub(super) fn to_replicate(
        &self,
        range: &KeyRange,
        bytes_each: usize,
        wanted: impl Fn(&Lock) -> bool,
    ) -> Vec<ReplicateLocks> {
        let (table, mut commands, mut bytes) = (self.table(), Vec::new(), 0);
        let from_start = table.entries.range(range.start.clone()..);
        let inside = from_start.take_while(|(key, _)| range.contains(key));
        for (key, entry) in inside.filter(|(_, entry)| wanted(&entry.decode())) {
            if bytes >= commands.len() * bytes_each {
                commands.push(ReplicateLocks { keys: Vec::new() });
            }
            bytes += entry.bytes(key);
            commands.last_mut().expect("one was pushed").keys.push(Key::from_engine(key));
        }
        commands
    }

    /// Keeps no new locks of a region until `max_ts` has reached `until`.
    pub(super) fn close_region(&self, region_id: u64, max_ts: Ts, until: Ts) {
        let mut table = self.table();
        table.leaving.retain(|_, until| *until > max_ts);
        table.leaving.insert(region_id, until);
    }

    /// Step 1. The caller holds the latches of `keys`, and took them before `view`.
    pub(super) fn load(
        &self,
        keys: &[Key],
        view: &RegionView,
        may_keep: bool,
    ) -> Result<MemoryLocks> {
        let (leader_term, locks) = (LeaderTerm::of(view), BTreeMap::new());
        let mut latched =
            MemoryLocks { leader_term, locks, may_keep: may_keep && self.is_enabled() };
        if !self.is_enabled() {
            return Ok(latched);
        }
        // The view says nothing about keys outside its region. The command will refuse them.
        for key in keys.iter().filter(|key| check_key(&view.region, key.as_bytes()).is_ok()) {
            let entry = self.table().entries.get(key.as_bytes()).cloned();
            match entry {
                Some(entry) if self.revalidate(key, &entry, view)? => {
                    latched.locks.insert(key.to_bytes(), entry.lock);
                }
                _ if latched.may_keep => {
                    latched.may_keep = view.view.get(ColumnFamily::Lock, key.as_bytes())?.is_none();
                }
                _ => {}
            }
        }
        Ok(latched)
    }

    /// Trusts a lock or drops it, by the table in the module docs. Returns whether it counts.
    fn revalidate(&self, key: &Key, entry: &Entry, view: &RegionView) -> Result<bool> {
        let trusted_in = Some(LeaderTerm::of(view));
        planted!(LeaderLockOutlivesTerm if entry.trusted_in.is_some(), return Ok(true));
        if entry.trusted_in == trusted_in {
            return Ok(true);
        }
        let counts = is_untouched(&*view.view, key, &entry.decode())?;
        if counts {
            self.table().insert(key.to_bytes(), Entry { trusted_in, ..entry.clone() });
        } else {
            self.table().remove(key.as_bytes());
            self.waits.wake(key);
        }
        Ok(counts)
    }

    /// Step 2. Returns whether the locks that `batch` puts stay in memory, so that nothing is left to write.
    pub(super) fn keep_in_memory(
        &self,
        latched: &MemoryLocks,
        batch: &WriteBatch,
        concurrency: &Concurrency,
        safe_points: &SafePoints,
    ) -> bool {
        if !latched.may_keep {
            return false;
        }
        self.drop_below(safe_points.announced());
        let (mut table, max_ts) = (self.table(), concurrency.max_ts());
        let region_id = latched.leader_term.region_id();
        let is_leaving = table.leaving.get(&region_id).is_some_and(|until| *until > max_ts);
        let bytes = batch.byte_size() + batch.operations().len() * ENTRY_BYTES;
        if is_leaving || table.bytes + bytes > self.bytes_max {
            return false;
        }
        for operation in batch.operations() {
            let Operation::Put(ColumnFamily::Lock, key, lock) = operation else {
                panic!("a lock request only puts locks")
            };
            let entry = Entry { lock: lock.clone(), trusted_in: Some(latched.leader_term) };
            table.insert(key.clone(), entry);
        }
        true
    }

    /// Step 3, before the write. Returns what is left to write, and the keys for [`LeaderLocks::forget`].
    pub(super) fn release(
        &self,
        latched: &MemoryLocks,
        batch: WriteBatch,
    ) -> (WriteBatch, Vec<Bytes>) {
        if latched.locks.is_empty() {
            return (batch, Vec::new());
        }
        let recorded = keys_with_records(&batch);
        let (mut table, mut rest, mut replaced) = (self.table(), WriteBatch::new(), Vec::new());
        for operation in batch.into_operations() {
            match &operation {
                // The engine has no lock to delete.
                Operation::Delete(ColumnFamily::Lock, key) if latched.locks.contains_key(key) => {
                    match recorded.contains(key) {
                        true => replaced.push(key.clone()),
                        false => table.remove(key),
                    }
                    continue;
                }
                Operation::Put(ColumnFamily::Lock, key, _) if latched.locks.contains_key(key) => {
                    replaced.push(key.clone());
                }
                _ => {}
            }
            rest.push(operation);
        }
        // A split may refuse the write, and the transaction should not lose its locks by that. The next command on such
        // a key finds out from its view whether the write has happened.
        for key in &replaced {
            table.entries.entry(key.clone()).and_modify(|entry| entry.trusted_in = None);
        }
        (rest, replaced)
    }

    /// Step 3, after the write. Its latches are gone, so a trusted lock on one of these keys is a new one.
    pub(super) fn forget(&self, replaced: &[Bytes]) {
        for key in replaced {
            let mut table = self.table();
            if table.entries.get(key).is_some_and(|entry| entry.trusted_in.is_none()) {
                table.remove(key);
            }
        }
    }

    /// Drops all locks in a range that is being deleted.
    pub(crate) fn drop_range(&self, range: &KeyRange) {
        self.drop_if(|key, _| range.contains(key));
    }

    /// Drops the locks of transactions that can no longer commit. Nothing else removes those of a dead client, or of a
    /// region that is now led elsewhere.
    fn drop_below(&self, safe_point: Ts) {
        let before = std::mem::replace(&mut self.table().safe_point, safe_point);
        if safe_point > before {
            self.drop_if(|_, entry| entry.decode().start_ts < safe_point);
        }
    }

    fn drop_if(&self, is_dropped: impl Fn(&[u8], &Entry) -> bool) {
        let mut table = self.table();
        let dropped = table.entries.iter().filter(|(key, entry)| is_dropped(key, entry));
        let keys: Vec<Key> = dropped.map(|(key, _)| Key::from_engine(key)).collect();
        keys.iter().for_each(|key| table.remove(key.as_bytes()));
        drop(table);
        keys.iter().for_each(|key| self.waits.wake(key));
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn insert(&mut self, key: Bytes, entry: Entry) {
        self.remove(&key);
        self.bytes += entry.bytes(&key);
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.entries.remove(key).map_or(0, |entry| entry.bytes(key));
    }
}

impl Entry {
    fn decode(&self) -> Lock {
        Lock::decode(&self.lock).expect("this process has encoded it")
    }

    fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.lock.len() + ENTRY_BYTES
    }
}

/// Whether nothing has happened to `key` since `lock` was taken.
fn is_untouched(view: &dyn View, key: &Key, lock: &Lock) -> Result<bool> {
    let mut mvcc = Mvcc::new(Reader::of_key(view, key));
    let is_old = |(ts, record): (Ts, Record)| match record.kind {
        // Another transaction's rollback may have replaced this one's.
        RecordKind::Rollback => ts < lock.start_ts,
        _ => ts <= lock.for_update_ts,
    };
    Ok(mvcc.reader.locks(key)?.is_empty()
        && mvcc.reader.newest_record(key, Ts::MAX)?.is_none_or(is_old)
        && mvcc.recorded_state(key, lock.start_ts)? == State::Absent)
}

/// Returns the keys that get a commit or rollback record from `batch`.
fn keys_with_records(batch: &WriteBatch) -> BTreeSet<Bytes> {
    let key_of = |operation: &Operation| match operation {
        Operation::Put(ColumnFamily::Write, version, _) => {
            split_version(version).ok().map(|(key, _)| version.slice_ref(key))
        }
        _ => None,
    };
    batch.operations().iter().filter_map(key_of).collect()
}

impl MemoryLocks {
    /// Returns `view` with these locks added. Only point reads see them, which is all that a write command uses.
    pub(super) fn added_to(&self, view: RegionView) -> RegionView {
        if self.locks.is_empty() {
            return view;
        }
        let overlay = Overlay { engine: view.view, locks: self.locks.clone() };
        RegionView { view: Arc::new(overlay), ..view }
    }
}

struct Overlay {
    engine: Arc<dyn View>,
    locks: BTreeMap<Bytes, Bytes>,
}

type EngineResult<T> = skerry_raftstore::Result<T>;

impl View for Overlay {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> EngineResult<Option<Bytes>> {
        match self.locks.get(key).filter(|_| family == ColumnFamily::Lock) {
            Some(lock) => Ok(Some(lock.clone())),
            None => self.engine.get(family, key),
        }
    }

    fn cursor(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<Box<dyn Cursor + '_>> {
        assert_ne!(family, ColumnFamily::Lock, "a cursor would miss the leader locks");
        self.engine.cursor(family, range)
    }

    fn cursor_of_versions(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> EngineResult<Box<dyn Cursor + '_>> {
        self.engine.cursor_of_versions(family, range)
    }
}

/// Step 4: writes the pessimistic locks on `keys` again, unchanged, which moves them from memory to the log.
pub(super) struct ReplicateLocks {
    keys: Vec<Key>,
}

impl WriteCommand for ReplicateLocks {
    type Answer = ();

    fn name(&self) -> &'static str {
        "replicate_locks"
    }

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn decide(&self, view: &RegionView, _: &Arc<Concurrency>) -> Result<Effect<()>> {
        let mut mvcc = Mvcc::new(Reader::of_keys(&*view.view, &self.keys));
        for key in &self.keys {
            for lock in mvcc.reader.locks(key)?.iter().filter(|lock| lock.is_pessimistic()) {
                mvcc.changes.put_lock(key, lock);
            }
        }
        Effect::of(mvcc, ())
    }
}
