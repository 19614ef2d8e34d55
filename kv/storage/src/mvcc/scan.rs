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

/// A key that a scan has visited, with its item unless the key has no value at the read timestamp.
pub(crate) type ScannedKey = (Key, Option<ScanItem>);

/// The put or delete that a read sees, if any, with its commit timestamp.
type VisibleRecord = Option<(Ts, WriteRecord)>;

/// A scan in either direction.
pub struct Scanner<'view> {
    view: &'view dyn View,
    rules: ReadRules,
    reverse: bool,
    key_only: bool,
    /// The cursor over the write records of the whole range.
    writes: SteppingCursor<'view, Box<SkippingCursor<'view>>>,
    /// The last key whose records were read. The cursor leaves it only if another key is needed.
    last_key: Option<Key>,
    /// The keys after the current batch; `None` at the end.
    remaining: Option<KeyRange>,
    /// The keys whose records have been read, but which have not been returned yet.
    batch: VecDeque<(Key, VisibleRecord)>,
    /// A cursor on the batch's next lock; `None` if the batch has no more locks.
    locks: Option<SkippingCursor<'view>>,
    /// The cost so far, excluding that of `writes`.
    processed: Statistics,
}

impl<'view> Scanner<'view> {
    /// Starts a scan of `range`, whose bounds are data keys without timestamps.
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

    /// Returns the next item, or `None` at the end of the range. Reads ahead by at most `read_ahead` values.
    pub fn next_item(&mut self, read_ahead: usize) -> Result<Option<ScanItem>> {
        while let Some((_, item)) = self.step(read_ahead)? {
            if item.is_some() {
                return Ok(item);
            }
        }
        Ok(None)
    }

    /// Returns the next key with its item, if it has one, or `None` at the end of the range. Reads ahead by at most
    /// `read_ahead` values.
    pub fn step(&mut self, read_ahead: usize) -> Result<Option<ScannedKey>> {
        if self.batch.is_empty() && self.locks.is_none() {
            self.read_batch(read_ahead)?;
        }

        let (key, change) = match self.next_lock()? {
            Some((key, lock)) => {
                // A locked key may also have records. Take them now, so that the key is returned only once.
                let has_records = self.batch.front().is_some_and(|(next_key, _)| *next_key == key);
                let change = if has_records {
                    self.batch.pop_front().and_then(|(_, change)| change)
                } else {
                    None
                };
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

    /// Reads the records of the next keys until `values_needed` of them have a value or the batch is full. Then opens a
    /// cursor over the locks in the range that the batch covers.
    fn read_batch(&mut self, mut values_needed: usize) -> Result<()> {
        let Some(mut batch_range) = self.remaining.take() else { return Ok(()) };

        while let Some(key) = self.next_key()? {
            let (change, unchanged_since) = if self.reverse {
                self.read_from_oldest(&key)?
            } else {
                self.read_from_newest(&key)?
            };
            let has_value =
                change.as_ref().is_some_and(|(_, record)| record.kind == RecordKind::Put);
            values_needed = values_needed.saturating_sub(has_value.into());

            // Let later scans skip a key that has had no value since its newest record.
            match unchanged_since {
                Some(ts) if !has_value => self.writes.inner.mark_dead(ts.get()),
                _ => self.writes.inner.mark_live_at(key.as_bytes()),
            }

            self.batch.push_back((key.clone(), change));
            let key = self.last_key.insert(key);
            if values_needed == 0 || self.batch.len() == BATCH_KEYS_MAX {
                // The caller may never request another batch.
                self.writes.inner.pause_after(key.as_bytes());
                let rest = self.remaining.insert(batch_range.clone());
                if self.reverse {
                    batch_range.start = key.to_bytes();
                    rest.end = key.to_bytes();
                } else {
                    batch_range.end = key.versions_end();
                    rest.start = key.versions_end();
                }
                break;
            }
        }

        // At time 0 the cursor skips only tombstones, and so visits every lock.
        let mut locks = SkippingCursor::new(
            self.view,
            ScanTarget::Keys(ColumnFamily::Lock),
            &batch_range,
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
        let (key, _) = split_version(version)?;
        Ok(Some(Key::from_encoded(key)))
    }

    /// Returns the visible change of `key`. The cursor must be on the key's newest version.
    ///
    /// Also returns the timestamp of that version, unless it is above the read timestamp. All reads at or above the
    /// returned timestamp see the same change.
    fn read_from_newest(&mut self, key: &Key) -> Result<(VisibleRecord, Option<Ts>)> {
        let newest_ts = self
            .writes
            .key()
            .and_then(|version| key.version_ts(version))
            .filter(|ts| *ts <= self.rules.ts);
        if newest_ts.is_none() {
            self.writes.seek(&key.with_ts(self.rules.ts))?;
        }
        Ok((seek_change_skipping(self.view, &mut self.writes, key)?, newest_ts))
    }

    /// Like [`Scanner::read_from_newest`], for a cursor that is on the key's oldest version.
    fn read_from_oldest(&mut self, key: &Key) -> Result<(VisibleRecord, Option<Ts>)> {
        let mut change = None;
        let mut newest_ts = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            let Some((ts, record)) = current_record(&self.writes, key)? else {
                return Ok((change, newest_ts));
            };
            if ts > self.rules.ts {
                return Ok((change, None));
            }
            if record.kind.changes_data() {
                change = Some((ts, record.to_owned()));
            }
            newest_ts = Some(ts);
            self.writes.step_back()?;
        }

        // The key has many versions, so seek instead of stepping through them all.
        self.writes.seek(&key.with_ts(Ts::MAX))?;
        self.read_from_newest(key)
    }

    /// Takes the next lock, unless a key of the batch comes before it.
    fn next_lock(&mut self) -> Result<Option<(Key, Lock)>> {
        let Some(locks) = &mut self.locks else { return Ok(None) };
        if let Some((next_key, _)) = self.batch.front() {
            let next_key = next_key.as_bytes();
            let precedes_lock =
                if self.reverse { next_key > locks.key() } else { next_key < locks.key() };
            if precedes_lock {
                return Ok(None);
            }
        }

        let key = Key::from_encoded(locks.key());
        let lock = Lock::decode(locks.value())?;
        locks.mark_live();
        self.processed.steps += 1;
        if !locks.advance()? {
            self.locks = None;
        }
        Ok(Some((key, lock)))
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
        let Some(value) = load_lock_value(self.view, &key, lock)? else { return Ok(None) };
        let value = if self.key_only { Bytes::new() } else { value };
        Ok(Some(ScanItem::Value(key, Version { value, commit_ts: Ts::ZERO })))
    }

    /// Returns the item for the newest visible record, or `None` if the record is missing or a delete.
    fn item_for_record(&mut self, key: Key, record: VisibleRecord) -> Result<Option<ScanItem>> {
        let Some((commit_ts, record)) = record else { return Ok(None) };
        self.processed.processed_versions += 1;
        if record.kind == RecordKind::Delete {
            return Ok(None);
        }

        let value = match record.short_value {
            _ if self.key_only => Bytes::new(),
            Some(value) => value,
            None => load_long_value(self.view, &key, record.start_ts)?,
        };
        self.processed.processed_bytes += (key.as_bytes().len() + value.len()) as u64;
        Ok(Some(ScanItem::Value(key, Version { value, commit_ts })))
    }
}
