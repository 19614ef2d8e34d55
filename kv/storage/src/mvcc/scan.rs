//! Scans a range, forward or in reverse, and yields the visible version of each key.
//!
//! A scan proceeds in batches:
//!
//! 1. It reads the records of the next keys, and finds the version of each at the read timestamp. A forward scan moves
//!    straight to it. A reverse scan steps up from the oldest version, and seeks if there are many.
//! 2. It reads the locks up to the last of those keys. Without that bound, the search for the first lock would pass
//!    the tombstones of all locks that the range has had.
//! 3. It merges the two. If a lock blocks the read, the key is yielded as locked and the scan continues after it.
//!
//! Both cursors jump over ranges that earlier scans have found empty ([`skerry_raftstore::engine::empty_ranges`]).
//!
//! Keys without a value at the timestamp are skipped. Limits on count and size are up to the caller.

use std::collections::VecDeque;

use bytes::Bytes;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::empty_ranges::{ScanTarget, SkippingCursor};
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange, View};

use super::cursor::{STEPS_BEFORE_SEEK, Statistics, SteppingCursor};
use super::key::split_version;
use super::reader::{current_record, load_lock_value, load_long_value, seek_change_skipping};
use super::{Key, Lock, LockCheck, ReadRules, RecordKind, Version, WriteRecord};
use crate::error::Result;

/// The most keys in a batch.
const BATCH_KEYS_MAX: usize = 256;

/// One item of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanItem {
    /// A key and the value that the read sees.
    Value(Key, Version),
    /// A key and the lock that blocks reading it.
    Locked(Key, Lock),
}

/// A key that a scan has passed, and its item.
pub(crate) type ScannedKey = (Key, Option<ScanItem>);

/// A put or delete, with its commit timestamp.
type VisibleRecord = Option<(Ts, WriteRecord)>;

/// A scan in either direction.
pub struct Scanner<'view> {
    view: &'view dyn View,
    rules: ReadRules,
    reverse: bool,
    key_only: bool,
    writes: SteppingCursor<'view, Box<SkippingCursor<'view>>>,
    /// The last key whose records were read. The cursor leaves it only if another key is needed.
    last_key: Option<Key>,
    /// The keys after the current batch; `None` at the end.
    remaining: Option<KeyRange>,
    batch: VecDeque<(Key, VisibleRecord)>,
    /// On the batch's next lock, if it has one.
    locks: Option<SkippingCursor<'view>>,
    processed: Statistics,
}

impl<'view> Scanner<'view> {
    /// `range` is in data keys without timestamps, like region boundaries.
    pub fn new(
        view: &'view dyn View,
        range: &KeyRange,
        rules: ReadRules,
        reverse: bool,
        key_only: bool,
    ) -> Scanner<'view> {
        let writes = SkippingCursor::new(
            view,
            ScanTarget::Keys(ColumnFamily::Write),
            range,
            rules.ts.get(),
            reverse,
        );
        Scanner {
            view,
            rules,
            reverse,
            key_only,
            writes: SteppingCursor::new(Box::new(writes)),
            last_key: None,
            remaining: Some(range.clone()),
            batch: VecDeque::new(),
            locks: None,
            processed: Statistics::default(),
        }
    }

    /// Returns the next item, or `None` at the end of the range. `wanted` is as for [`Scanner::step`].
    pub fn next_item(&mut self, wanted: usize) -> Result<Option<ScanItem>> {
        while let Some((_, found)) = self.step(wanted)? {
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Returns the next key with its item, if it has one, or `None` at the end of the range. Reads ahead by at most
    /// `wanted` values.
    pub fn step(&mut self, wanted: usize) -> Result<Option<ScannedKey>> {
        if self.batch.is_empty() && self.locks.is_none() {
            self.read_batch(wanted)?;
        }
        let (key, change) = match self.next_lock()? {
            Some((key, lock)) => {
                let has_records = self.batch.front().is_some_and(|(written, _)| *written == key);
                let change =
                    if has_records { self.batch.pop_front().and_then(|it| it.1) } else { None };
                match self.rules.check_lock(&key, &lock)? {
                    LockCheck::Ignore => (key, change),
                    check => return Ok(Some((key.clone(), self.item_for_lock(key, check, lock)?))),
                }
            }
            None => match self.batch.pop_front() {
                Some(next) => next,
                None => return Ok(None),
            },
        };
        Ok(Some((key.clone(), self.item_for_record(key, change)?)))
    }

    /// Returns the cost so far.
    pub fn statistics(&self) -> Statistics {
        let mut total = self.processed;
        total.add(self.writes.statistics);
        total
    }

    /// Steps 1 and 2.
    fn read_batch(&mut self, mut wanted: usize) -> Result<()> {
        let Some(mut covered) = self.remaining.take() else { return Ok(()) };
        while let Some(key) = self.next_key()? {
            let (change, dead_from) = if self.reverse {
                self.read_from_oldest(&key)?
            } else {
                self.read_from_newest(&key)?
            };
            let has_value = change.as_ref().is_some_and(|(_, it)| it.kind == RecordKind::Put);
            wanted = wanted.saturating_sub(has_value.into());
            match dead_from.filter(|_| !has_value) {
                Some(ts) => self.writes.inner.mark_dead(ts.get()),
                None => self.writes.inner.mark_live_at(key.as_bytes()),
            }
            self.batch.push_back((key.clone(), change));
            let key = self.last_key.insert(key);
            if wanted == 0 || self.batch.len() == BATCH_KEYS_MAX {
                // The scan may end here.
                self.writes.inner.pause_after(key.as_bytes());
                let rest = self.remaining.insert(covered.clone());
                if self.reverse {
                    (covered.start, rest.end) = (key.to_bytes(), key.to_bytes());
                } else {
                    (covered.end, rest.start) = (key.versions_end(), key.versions_end());
                }
                break;
            }
        }
        let mut locks = SkippingCursor::new(
            self.view,
            ScanTarget::Keys(ColumnFamily::Lock),
            &covered,
            0,
            self.reverse,
        );
        self.processed.seeks += 1;
        self.locks = locks.seek_to_start()?.then_some(locks);
        Ok(())
    }

    /// Moves the record cursor to the next key, past the remaining versions of the last one.
    fn next_key(&mut self) -> Result<Option<Key>> {
        match (&self.last_key, self.reverse) {
            (None, false) => self.writes.seek_to_first()?,
            (None, true) => self.writes.seek_to_last()?,
            (Some(last), false) => self.writes.seek(&last.versions_end())?,
            // The bare key sorts before all its versions, so this lands on the previous key's oldest version.
            (Some(last), true) => self.writes.seek_for_previous(last.as_bytes())?,
        };
        let Some(version) = self.writes.key() else {
            self.writes.inner.mark_exhausted();
            return Ok(None);
        };
        Ok(Some(Key::from_encoded(split_version(version)?.0)))
    }

    /// Returns the visible change of `key`, starting on its newest version. Also returns a timestamp from which on all
    /// reads see the same, unless the key has records above the read.
    fn read_from_newest(&mut self, key: &Key) -> Result<(VisibleRecord, Option<Ts>)> {
        let newest = self
            .writes
            .key()
            .and_then(|version| key.version_ts(version))
            .filter(|ts| *ts <= self.rules.ts);
        if newest.is_none() {
            self.writes.seek(&key.with_ts(self.rules.ts))?;
        }
        Ok((seek_change_skipping(self.view, &mut self.writes, key)?, newest))
    }

    /// Like `read_from_newest`, starting on the oldest version.
    fn read_from_oldest(&mut self, key: &Key) -> Result<(VisibleRecord, Option<Ts>)> {
        let mut change = None;
        let mut newest = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            let Some((ts, record)) = current_record(&self.writes, key)? else {
                return Ok((change, newest));
            };
            if ts > self.rules.ts {
                return Ok((change, None));
            }
            if record.kind.changes_data() {
                change = Some((ts, record.to_owned()));
            }
            newest = Some(ts);
            self.writes.step_back()?;
        }
        self.writes.seek(&key.with_ts(Ts::MAX))?;
        self.read_from_newest(key)
    }

    /// Takes the next lock, unless a key of the batch comes before it.
    fn next_lock(&mut self) -> Result<Option<(Key, Lock)>> {
        let Some(locks) = &mut self.locks else { return Ok(None) };
        let comes_first = |written: &[u8]| {
            if self.reverse { written > locks.key() } else { written < locks.key() }
        };
        if self.batch.front().is_some_and(|(written, _)| comes_first(written.as_bytes())) {
            return Ok(None);
        }
        let found = (Key::from_encoded(locks.key()), Lock::decode(locks.value())?);
        locks.mark_live();
        self.processed.steps += 1;
        if !locks.advance()? {
            self.locks = None;
        }
        Ok(Some(found))
    }

    /// Returns the item for a lock that cannot be ignored, or `None` for a committed delete.
    fn item_for_lock(
        &mut self,
        key: Key,
        check: LockCheck,
        lock: Lock,
    ) -> Result<Option<ScanItem>> {
        if check == LockCheck::Blocked {
            return Ok(Some(ScanItem::Locked(key, lock)));
        }
        self.processed.processed_versions += 1;
        let value = load_lock_value(self.view, &key, lock)?;
        let value = value.map(|value| if self.key_only { Bytes::new() } else { value });
        Ok(value.map(|value| ScanItem::Value(key, Version { value, commit_ts: Ts::ZERO })))
    }

    /// Returns the item for the newest visible record, or `None` if that is missing or a delete.
    fn item_for_record(
        &mut self,
        key: Key,
        record: Option<(Ts, WriteRecord)>,
    ) -> Result<Option<ScanItem>> {
        let Some((commit_ts, write)) = record else { return Ok(None) };
        self.processed.processed_versions += 1;
        if write.kind == RecordKind::Delete {
            return Ok(None);
        }
        let value = match write.short_value {
            _ if self.key_only => Bytes::new(),
            Some(value) => value,
            None => load_long_value(self.view, &key, write.start_ts)?,
        };
        self.processed.processed_bytes += (key.as_bytes().len() + value.len()) as u64;
        Ok(Some(ScanItem::Value(key, Version { value, commit_ts })))
    }
}
