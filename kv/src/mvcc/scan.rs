//! Scans a range, forward or in reverse, and yields the visible version of each key.
//!
//! Both directions use one cursor over locks and one over records:
//!
//! 1. The next key is the nearer of the two cursors' keys. Both may be on the same key.
//! 2. If a lock blocks the read, the key is yielded as locked and the scan continues after it.
//! 3. Otherwise the scan finds the version at the read timestamp. A forward scan moves straight to it. A reverse scan
//!    steps up from the oldest version, and seeks if there are many.
//! 4. The record cursor skips the key's remaining versions, with a few steps or a seek.
//!
//! Keys without a value at the timestamp are skipped. Limits on count and size are up to the caller.

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};

use super::cursor::{STEPS_BEFORE_SEEK, Statistics, SteppingCursor};
use super::key::split_version;
use super::reader::{long_value, record_of, seek_data_from, value_of_lock};
use super::{Key, Lock, LockCheck, ReadRules, Record, RecordKind, Version};
use crate::error::Result;

/// One item of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// A key and the value that the read sees.
    Value(Key, Version),
    /// A key and the lock that blocks reading it.
    Locked(Key, Lock),
}

/// A key that a scan has passed, and its item.
pub type Step = (Key, Option<Found>);

fn first_item(mut step: impl FnMut() -> Result<Option<Step>>) -> Result<Option<Found>> {
    while let Some((_, found)) = step()? {
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The state shared by both scan directions.
struct Walk<'view> {
    view: &'view dyn View,
    locks: SteppingCursor<'view>,
    writes: SteppingCursor<'view>,
    rules: ReadRules,
    key_only: bool,
    processed: Statistics,
}

impl<'view> Walk<'view> {
    /// `range` is in data keys without timestamps, like region boundaries.
    fn new(
        view: &'view dyn View,
        range: &KeyRange,
        rules: ReadRules,
        key_only: bool,
    ) -> Result<Walk<'view>> {
        Ok(Walk {
            view,
            locks: SteppingCursor::new(view.cursor(ColumnFamily::Lock, range)?),
            writes: SteppingCursor::new(view.cursor(ColumnFamily::Write, range)?),
            rules,
            key_only,
            processed: Statistics::default(),
        })
    }

    /// Returns whichever of the two cursors' keys comes first.
    fn next_key(&self, comes_first: fn(&[u8], &[u8]) -> bool) -> Result<Option<Key>> {
        let written = self.writes.key().map(split_version).transpose()?.map(|(key, _)| key);
        let nearer = match (written, self.locks.key()) {
            (Some(written), Some(locked)) if comes_first(written, locked) => written,
            (_, Some(locked)) => locked,
            (Some(written), None) => written,
            (None, None) => return Ok(None),
        };
        Ok(Some(Key::from_engine(nearer)))
    }

    /// Checks the lock of `key`, if the lock cursor is on it.
    fn check_lock(&self, key: &Key) -> Result<Option<(LockCheck, Lock)>> {
        match self.locks.pair() {
            Some((locked, value)) if locked == key.as_bytes() => {
                let lock = Lock::decode(value)?;
                Ok(Some((self.rules.check_lock(key, &lock)?, lock)))
            }
            _ => Ok(None),
        }
    }

    /// Returns the item for a lock that cannot be ignored, or `None` for a committed delete.
    fn item_for_lock(&mut self, key: Key, check: LockCheck, lock: Lock) -> Result<Option<Found>> {
        if check == LockCheck::Blocked {
            return Ok(Some(Found::Locked(key, lock)));
        }
        self.processed.processed_versions += 1;
        let value = value_of_lock(self.view, &key, lock)?;
        let value = value.map(|value| if self.key_only { Bytes::new() } else { value });
        Ok(value.map(|value| Found::Value(key, Version { value, commit_ts: Ts::ZERO })))
    }

    /// Returns the item for the newest visible record, or `None` if that is missing or a delete.
    fn item_for_record(&mut self, key: Key, record: Option<(Ts, Record)>) -> Result<Option<Found>> {
        let Some((commit_ts, write)) = record else { return Ok(None) };
        self.processed.processed_versions += 1;
        if write.kind == RecordKind::Delete {
            return Ok(None);
        }
        let value = match write.short_value {
            _ if self.key_only => Bytes::new(),
            Some(value) => value,
            None => long_value(self.view, &key, write.start_ts)?,
        };
        self.processed.processed_bytes += (key.as_bytes().len() + value.len()) as u64;
        Ok(Some(Found::Value(key, Version { value, commit_ts })))
    }

    fn statistics(&self) -> Statistics {
        let mut total = self.processed;
        total.add(self.locks.statistics);
        total.add(self.writes.statistics);
        total
    }
}

/// A scan in ascending key order.
pub struct ForwardScan<'view> {
    walk: Walk<'view>,
}

impl<'view> ForwardScan<'view> {
    /// Starts at the lower end of `range`, given in data keys without timestamps.
    pub fn new(
        view: &'view dyn View,
        range: &KeyRange,
        rules: ReadRules,
        key_only: bool,
    ) -> Result<ForwardScan<'view>> {
        let mut walk = Walk::new(view, range, rules, key_only)?;
        walk.locks.seek_to_first()?;
        walk.writes.seek_to_first()?;
        Ok(ForwardScan { walk })
    }

    /// Returns the next item, or `None` at the end of the range.
    pub fn find_next(&mut self) -> Result<Option<Found>> {
        first_item(|| self.step())
    }

    /// Returns the next key with its item, if it has one, or `None` at the end of the range.
    pub fn step(&mut self) -> Result<Option<Step>> {
        let walk = &mut self.walk;
        let Some(key) = walk.next_key(|one, other| one < other)? else { return Ok(None) };
        let lock = walk.check_lock(&key)?;
        if lock.is_some() {
            walk.locks.forward()?;
        }
        let found = match lock {
            Some((check, lock)) if check != LockCheck::Pass => {
                walk.item_for_lock(key.clone(), check, lock)?
            }
            _ => {
                walk.writes.seek(&key.at(walk.rules.ts))?;
                let record = seek_data_from(&mut walk.writes, &key)?;
                walk.item_for_record(key.clone(), record)?
            }
        };
        walk.writes.seek(&key.versions_end())?;
        Ok(Some((key, found)))
    }

    /// Returns the cost so far.
    pub fn statistics(&self) -> Statistics {
        self.walk.statistics()
    }
}

/// A scan in descending key order.
pub struct ReverseScan<'view> {
    walk: Walk<'view>,
}

impl<'view> ReverseScan<'view> {
    /// Starts at the upper end of `range`, given in data keys without timestamps.
    pub fn new(
        view: &'view dyn View,
        range: &KeyRange,
        rules: ReadRules,
        key_only: bool,
    ) -> Result<ReverseScan<'view>> {
        let mut walk = Walk::new(view, range, rules, key_only)?;
        walk.locks.seek_to_last()?;
        walk.writes.seek_to_last()?;
        Ok(ReverseScan { walk })
    }

    /// Returns the next item, or `None` at the end of the range.
    pub fn find_next(&mut self) -> Result<Option<Found>> {
        first_item(|| self.step())
    }

    /// Returns the next key with its item, if it has one, or `None` at the end of the range.
    pub fn step(&mut self) -> Result<Option<Step>> {
        let Some(key) = self.walk.next_key(|one, other| one > other)? else { return Ok(None) };
        let lock = self.walk.check_lock(&key)?;
        if lock.is_some() {
            self.walk.locks.back()?;
        }
        let found = match lock {
            Some((check, lock)) if check != LockCheck::Pass => {
                self.walk.item_for_lock(key.clone(), check, lock)?
            }
            _ => {
                let record = self.visible(&key)?;
                self.walk.item_for_record(key.clone(), record)?
            }
        };
        // The bare key sorts before all its versions, so this lands on the previous key's oldest version.
        self.walk.writes.seek_for_previous(key.as_bytes())?;
        Ok(Some((key, found)))
    }

    /// Returns the cost so far.
    pub fn statistics(&self) -> Statistics {
        self.walk.statistics()
    }

    /// Returns the newest put or delete at or below the read timestamp. The cursor starts on the oldest version.
    fn visible(&mut self, key: &Key) -> Result<Option<(Ts, Record)>> {
        let (ts, writes) = (self.walk.rules.ts, &mut self.walk.writes);
        let mut newest = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            match record_of(writes, key)? {
                Some((commit_ts, write)) if commit_ts <= ts => {
                    if write.kind.changes_data() {
                        newest = Some((commit_ts, write.to_owned()));
                    }
                }
                _ => return Ok(newest),
            }
            writes.back()?;
        }
        writes.seek(&key.at(ts))?;
        seek_data_from(writes, key)
    }
}
