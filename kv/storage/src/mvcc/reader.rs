//! Fetches locks, records and values of single keys. [The parent module](super) decides what they mean.
//!
//! A reader serves one request on one view, and tracks the cost of its reads. Its cursor covers the records of one key
//! at a time, so that it never steps over the tombstones of other keys. Locks and long values are point lookups.

use std::ops::DerefMut;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::empty_ranges::{ScanTarget, SkippingCursor};
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange, View};
use skerry_raftstore::message::RegionView;
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;

use super::cursor::{STEPS_BEFORE_SEEK, Statistics, SteppingCursor};
use super::key::split_version;
use super::{Key, Lock, LockKind, RecordKind, RecordRef, WriteRecord};
use crate::account;
use crate::error::Result;
use crate::planted::planted_bug;

/// Locks up to this size are not charged: they fit into the memory that the request has reserved for their keys.
const UNCHARGED_BYTES_MAX: usize = 512;

/// Point reads on one view.
pub struct MvccReader<'view> {
    view: &'view dyn View,
    pessimistic_locks: Option<&'view PessimisticLocks>,
    /// The cursor over the records of the key that was read last.
    write_cursor: Option<(Key, SteppingCursor<'view>)>,
    /// The cost so far, excluding that of the current `write_cursor`.
    processed: Statistics,
}

impl<'view> MvccReader<'view> {
    /// Creates a reader of the stored data. That is enough to read values, because pessimistic locks block no read.
    pub fn new(view: &'view dyn View) -> MvccReader<'view> {
        MvccReader {
            view,
            pessimistic_locks: None,
            write_cursor: None,
            processed: Statistics::default(),
        }
    }

    /// Creates a reader that also sees the pessimistic locks in the leader's memory.
    pub fn for_leader(view: &'view RegionView) -> MvccReader<'view> {
        let pessimistic_locks = view.pessimistic_locks.as_deref();
        MvccReader { pessimistic_locks, ..MvccReader::new(&*view.data) }
    }

    /// Returns the cost so far.
    pub fn statistics(&self) -> Statistics {
        let mut total = self.processed;
        if let Some((_, writes)) = &self.write_cursor {
            total.add(writes.statistics);
        }
        total
    }

    /// Returns the locks on `key`, the oldest transaction first.
    pub fn locks(&self, key: &Key) -> Result<Vec<Lock>> {
        self.read_locks(key, usize::MAX)
    }

    /// Like [`MvccReader::locks`], but omits secondary keys that exceed [`Lock::BYTES_MAX`], and does not charge for
    /// them. Lock resolution reads hundreds of locks at once, and must not fail because of their size.
    pub fn locks_without_large_secondaries(&self, key: &Key) -> Result<Vec<Lock>> {
        self.read_locks(key, Lock::BYTES_MAX)
    }

    /// Returns the encoded locks on `key`.
    pub(crate) fn lock_entry(&self, key: &Key) -> Result<Option<Bytes>> {
        let stored = self.view.get(ColumnFamily::Lock, key.as_bytes())?;
        Ok(stored.or_else(|| self.pessimistic_locks?.get(key.as_bytes())))
    }

    fn read_locks(&self, key: &Key, bytes_max: usize) -> Result<Vec<Lock>> {
        let Some(bytes) = self.lock_entry(key)? else { return Ok(Vec::new()) };
        let locks = Lock::decode_entry(&bytes, bytes_max)?;

        // Charge even if the command does not keep the locks. This also bounds the running time of a request that names
        // the same key many times.
        let size = bytes.len().max(locks[0].key_bytes()).min(bytes_max);
        if size > UNCHARGED_BYTES_MAX {
            account::charge(size)?;
        }
        Ok(locks)
    }

    /// Returns the lock that transaction `start_ts` has on `key`.
    pub fn txn_lock(&self, key: &Key, start_ts: Ts) -> Result<Option<Lock>> {
        let (own_lock, _) = self.own_and_other_locks(key, start_ts)?;
        Ok(own_lock)
    }

    /// Returns the lock that transaction `start_ts` has on `key`, and those of other transactions.
    pub fn own_and_other_locks(
        &self,
        key: &Key,
        start_ts: Ts,
    ) -> Result<(Option<Lock>, Vec<Lock>)> {
        let mut locks = self.locks(key)?;
        let own_index = locks.iter().position(|lock| lock.start_ts == start_ts);
        let own_lock = own_index.map(|index| locks.remove(index));
        Ok((own_lock, locks))
    }

    /// Returns the newest record of `key` at or below `ts` that satisfies `predicate`, with its timestamp.
    pub(super) fn newest_record_where(
        &mut self,
        key: &Key,
        ts: Ts,
        predicate: impl Fn(Ts, &RecordRef<'_>) -> bool,
    ) -> Result<Option<(Ts, WriteRecord)>> {
        let writes = self.write_cursor(key)?;
        writes.seek(&key.with_ts(ts))?;
        seek_record_where(writes, key, predicate)
    }

    /// Returns the newest record of `key` at or below `ts`, with its timestamp.
    pub fn newest_record(&mut self, key: &Key, ts: Ts) -> Result<Option<(Ts, WriteRecord)>> {
        self.newest_record_where(key, ts, |_, _| true)
    }

    /// Whether `key` has a record above `ts`.
    pub fn has_newer_record(&mut self, key: &Key, ts: Ts) -> Result<bool> {
        planted_bug!(OlderRecordTakenAsNewer if self.locks(key)?.is_empty(), let ts = Ts::ZERO);
        Ok(self.newest_record(key, Ts::MAX)?.is_some_and(|(newest_ts, _)| newest_ts > ts))
    }

    /// Returns the record of `key` at exactly `ts`.
    pub fn record_at(&self, key: &Key, ts: Ts) -> Result<Option<WriteRecord>> {
        let bytes = self.view.get(ColumnFamily::Write, &key.with_ts(ts))?;
        bytes.map(|bytes| RecordRef::decode(&bytes).map(RecordRef::to_owned)).transpose()
    }

    /// Returns the newest put or delete of `key` at or below `ts`.
    pub fn newest_change(&mut self, key: &Key, ts: Ts) -> Result<Option<(Ts, WriteRecord)>> {
        let view = self.view;
        let writes = self.write_cursor(key)?;
        writes.seek(&key.with_ts(ts))?;
        seek_change_skipping(view, writes, key)
    }

    /// Returns the put that a read at `ts` sees, or `None` if the key has no value then.
    pub fn visible_put(&mut self, key: &Key, ts: Ts) -> Result<Option<(Ts, WriteRecord)>> {
        Ok(self.newest_change(key, ts)?.filter(|(_, record)| record.kind == RecordKind::Put))
    }

    /// Returns the value of a put record.
    pub fn load_value(&mut self, key: &Key, record: WriteRecord) -> Result<Bytes> {
        assert_eq!(record.kind, RecordKind::Put, "only puts have values");
        let value = match record.short_value {
            Some(value) => value,
            None => load_long_value(self.view, key, record.start_ts)?,
        };

        self.processed.processed_versions += 1;
        self.processed.processed_bytes += (key.as_bytes().len() + value.len()) as u64;
        Ok(value)
    }

    /// Returns the value that the owner of `lock` has prewritten, if any.
    pub fn load_prewritten_value(&mut self, key: &Key, lock: Lock) -> Result<Option<Bytes>> {
        self.processed.processed_versions += 1;
        load_lock_value(self.view, key, lock)
    }

    /// Returns a cursor over the records of `key`. Reuses the previous cursor if it covers the same key.
    fn write_cursor(&mut self, key: &Key) -> Result<&mut SteppingCursor<'view>> {
        if let Some((_, previous)) = self.write_cursor.take_if(|(cursor_key, _)| cursor_key != key)
        {
            self.processed.add(previous.statistics);
        }
        if self.write_cursor.is_none() {
            let cursor = self.view.version_cursor(ColumnFamily::Write, &key.versions_range())?;
            self.write_cursor = Some((key.clone(), SteppingCursor::new(cursor)));
        }

        let (_, cursor) = self.write_cursor.as_mut().expect("the cursor was created above");
        Ok(cursor)
    }
}

/// Returns the record under the cursor, if it belongs to `key`.
pub(super) fn current_record<'a>(
    writes: &'a SteppingCursor<'_, impl DerefMut<Target: Cursor>>,
    key: &Key,
) -> Result<Option<(Ts, RecordRef<'a>)>> {
    let Some((version, value)) = writes.pair() else { return Ok(None) };
    let Some(ts) = key.version_ts(version) else { return Ok(None) };
    Ok(Some((ts, RecordRef::decode(value)?)))
}

/// Returns the first put or delete of `key` at or after the cursor.
pub(crate) fn seek_change(
    writes: &mut SteppingCursor<'_>,
    key: &Key,
) -> Result<Option<(Ts, WriteRecord)>> {
    seek_record_where(writes, key, |_, record| record.kind.changes_data())
}

/// Like [`seek_change`], but may leave the cursor on any version of the key.
///
/// A key that is often locked and seldom changed has a long run of lock and rollback records above its value. This
/// function reports such a run to a [`SkippingCursor`], which jumps over it from the third read on.
pub(super) fn seek_change_skipping(
    view: &dyn View,
    writes: &mut SteppingCursor<'_, impl DerefMut<Target: Cursor>>,
    key: &Key,
) -> Result<Option<(Ts, WriteRecord)>> {
    // Usually the change is only a few records away.
    for _ in 0..STEPS_BEFORE_SEEK {
        let Some((ts, record)) = current_record(writes, key)? else { return Ok(None) };
        if record.kind.changes_data() {
            return Ok(Some((ts, record.to_owned())));
        }
        writes.step_forward()?;
    }

    let Some((ts, _)) = current_record(writes, key)? else { return Ok(None) };
    let older = KeyRange { start: key.with_ts(ts), end: key.versions_end() };
    let reverse = false;
    let mut cursor = SkippingCursor::new(view, ScanTarget::Changes, &older, u64::MAX, reverse);
    let mut is_valid = cursor.seek_to_start()?;
    while is_valid {
        let record = RecordRef::decode(cursor.value())?;
        if record.kind.changes_data() {
            let (_, commit_ts) = split_version(cursor.key())?;
            let record = record.to_owned();
            cursor.mark_live();
            return Ok(Some((commit_ts, record)));
        }

        // No read needs this record, whatever its timestamp.
        cursor.mark_dead(0);
        writes.statistics.steps += 1;
        is_valid = cursor.advance()?;
    }
    Ok(None)
}

/// Steps to the first record of `key`, at or after the cursor, that satisfies `predicate`.
fn seek_record_where(
    writes: &mut SteppingCursor<'_>,
    key: &Key,
    predicate: impl Fn(Ts, &RecordRef<'_>) -> bool,
) -> Result<Option<(Ts, WriteRecord)>> {
    while let Some((ts, record)) = current_record(writes, key)? {
        if predicate(ts, &record) {
            return Ok(Some((ts, record.to_owned())));
        }
        writes.step_forward()?;
    }
    Ok(None)
}

/// Loads a value that is too long to be inlined.
pub(crate) fn load_long_value(view: &dyn View, key: &Key, start_ts: Ts) -> Result<Bytes> {
    view.get(ColumnFamily::Default, &key.with_ts(start_ts))?.ok_or_else(|| {
        let subject = format!("the value of {key:?} written at {start_ts}");
        skerry_raftstore::Error::corrupted(CorruptionKind::Record, subject, "it is missing").into()
    })
}

/// Returns the value that the owner of `lock` has prewritten, if any.
pub(super) fn load_lock_value(view: &dyn View, key: &Key, lock: Lock) -> Result<Option<Bytes>> {
    match (lock.kind, lock.short_value) {
        (LockKind::Put, Some(value)) => Ok(Some(value)),
        (LockKind::Put, None) => load_long_value(view, key, lock.start_ts).map(Some),
        _ => Ok(None),
    }
}
