//! GC: drops versions that no read at or above the safe point can see.
//!
//! For each key, the records at or below the safe point are handled from newest to oldest:
//!
//! 1. Records that changed nothing are dropped. That includes rollbacks: a transaction this old can no longer write.
//! 2. If the newest change is a put, it stays, because reads at the safe point see it. All older records and their
//!    values are dropped.
//! 3. If it is a delete, it is dropped too, but last: otherwise an older put would become visible again.
//!
//! [`GcRegion`] searches for keys with garbage, without latches, and yields [`GcKeys`] commands. Each is
//! rerun with a new view until nothing is left. It resumes where it stopped, because iterating over the already deleted
//! records would get slower with every run.
//!
//! **Beforehand**, all locks of transactions that started at or below the safe point must be resolved, in all regions.
//! An unfinished transaction could still need an older version or a rollback record.
//!
//! GC runs under latches and is replicated, like any other write. So a record cannot vanish while a rollback is being
//! flagged in it, and records need no fence against being written back.

use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Cursor};

use crate::mvcc::key::split_version;
use crate::mvcc::{Changes, Key, Mvcc, RecordKind, RecordRef};
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::{RegionCommand, WriteCommand, WriteContext, range_in_region};

/// The most records that one command drops, to keep its write small.
const COMMAND_RECORDS_MAX: usize = 4_096;
/// The batch size at which a command stops early, since keys may be long.
const COMMAND_BYTES_MAX: usize = 256 << 10;
/// The most keys that one command latches.
const COMMAND_KEYS_MAX: usize = 512;
/// The most records that a search examines with one view.
const SEARCH_RECORDS_MAX: usize = 16_384;

/// Drops the obsolete versions of some keys.
#[derive(Clone, Debug)]
pub(crate) struct GcKeys {
    pub keys: Vec<Key>,
    /// Reads below it are refused everywhere.
    pub safe_point: Ts,
    /// Stop after dropping this many records.
    pub records_max: usize,
    /// Stop when the batch reaches this size.
    pub bytes_max: usize,
    /// Where the previous run stopped.
    pub resume_at: Option<ResumePoint>,
}

/// The record at which a command stopped, and the state needed to resume there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    /// An index into the command's keys.
    key_index: usize,
    ts: Ts,
    filter: GcFilter,
    /// The delete that hides the older records, and must be dropped after them.
    pending_delete_ts: Option<Ts>,
}

/// The result of one run of [`GcKeys`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GcResult {
    /// Records that were dropped.
    pub records: usize,
    /// The size of the batch.
    pub bytes: usize,
    /// Where to resume; `None` if the keys have no more garbage.
    pub resume_at: Option<ResumePoint>,
}

impl WriteCommand for GcKeys {
    type Output = GcResult;

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn process(&self, mvcc: &mut Mvcc<'_>, context: &mut WriteContext<'_>) -> Result<GcResult> {
        let mut result = GcResult::default();
        let first_index = self.resume_at.map_or(0, |start| start.key_index);
        for key_index in first_index..self.keys.len() {
            let start = match self.resume_at {
                Some(point) if point.key_index == key_index => point,
                _ => ResumePoint {
                    key_index,
                    ts: self.safe_point,
                    filter: GcFilter::default(),
                    pending_delete_ts: None,
                },
            };
            result.resume_at = self.collect(context.view, start, &mut mvcc.changes, &mut result)?;
            if result.resume_at.is_some() {
                break;
            }
        }

        result.bytes = mvcc.changes.byte_size();
        Ok(result)
    }
}

impl GcKeys {
    /// Drops one key's garbage, starting at `start`. Returns where to resume if a limit is reached.
    fn collect(
        &self,
        view: &RegionView,
        start: ResumePoint,
        changes: &mut Changes,
        result: &mut GcResult,
    ) -> Result<Option<ResumePoint>> {
        let key = &self.keys[start.key_index];
        let mut cursor = view.data.version_cursor(ColumnFamily::Write, &key.versions_range())?;
        let mut is_valid = cursor.seek(&key.with_ts(start.ts))?;
        let ResumePoint { mut filter, mut pending_delete_ts, .. } = start;

        while is_valid {
            let (_, ts) = split_version(cursor.key())?;
            assert!(ts <= self.safe_point, "{key:?}: garbage at {ts} above {}", self.safe_point);
            let record = RecordRef::decode(cursor.value())?;

            let filter_before = filter;
            let decision = filter.decide(record.kind);
            if decision != GcDecision::Keep {
                if result.records >= self.records_max || changes.byte_size() >= self.bytes_max {
                    // The next run examines this record again, so it needs the filter's state from before it.
                    return Ok(Some(ResumePoint {
                        ts,
                        filter: filter_before,
                        pending_delete_ts,
                        ..start
                    }));
                }

                if decision == GcDecision::RemoveLast {
                    pending_delete_ts = Some(ts);
                } else {
                    result.records += 1;
                    changes.delete_record(key, ts);
                }
                if record.kind == RecordKind::Put && record.short_value.is_none() {
                    changes.delete_value(key, record.start_ts);
                }
            }
            is_valid = cursor.next()?;
        }

        // All older records are gone, so removing the delete cannot make a put visible again.
        if let Some(ts) = pending_delete_ts {
            result.records += 1;
            changes.delete_record(key, ts);
        }
        Ok(None)
    }
}

/// Decides which records of one key are garbage. It must see those at or below the safe point, newest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GcFilter {
    /// Whether the newest put or delete has been seen.
    has_seen_change: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GcDecision {
    Keep,
    Remove,
    /// Remove this delete only after all the older records that it hides.
    RemoveLast,
}

impl GcFilter {
    fn decide(&mut self, kind: RecordKind) -> GcDecision {
        if self.has_seen_change || !kind.changes_data() {
            return GcDecision::Remove;
        }
        self.has_seen_change = true;
        if kind == RecordKind::Put { GcDecision::Keep } else { GcDecision::RemoveLast }
    }
}

/// Searches a region for garbage.
#[derive(Clone, Debug)]
pub(crate) struct GcRegion {
    safe_point: Ts,
    /// Where to resume; `None` at the start.
    resume_key: Option<Key>,
    is_done: bool,
    /// Bytes scanned since the last `take_bytes`.
    bytes: u64,
    /// The lowest safe point at which the records seen so far will have more garbage.
    pub next_garbage_ts: Ts,
    /// The keys seen so far that exist at the safe point.
    pub live_keys: u64,
}

impl GcRegion {
    pub(crate) fn new(safe_point: Ts) -> GcRegion {
        GcRegion {
            safe_point,
            resume_key: None,
            is_done: false,
            bytes: 0,
            next_garbage_ts: Ts::MAX,
            live_keys: 0,
        }
    }

    /// Returns the bytes scanned since the last call.
    pub(crate) fn take_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.bytes)
    }

    /// Returns the next keys with garbage, and the key to resume at (`None` at the end of the region).
    fn search(&mut self, cursor: &mut dyn Cursor) -> Result<(Vec<Key>, Option<Key>)> {
        let mut keys = Vec::new();
        let mut current_key: Option<Key> = None;
        let mut filter = GcFilter::default();
        // The timestamp of the record before the current one, if it has the same key and is above the safe point.
        // Otherwise `Ts::MAX`.
        let mut newer_ts = Ts::MAX;
        let mut is_valid = cursor.seek_to_first()?;
        let mut scanned_records = 0;
        let mut garbage_records = 0;

        while is_valid {
            let (encoded_key, ts) = split_version(cursor.key())?;
            if current_key.as_ref().is_none_or(|key| key.as_bytes() != encoded_key) {
                let key = Key::from_encoded(encoded_key);
                let is_full =
                    keys.len() >= COMMAND_KEYS_MAX || garbage_records >= COMMAND_RECORDS_MAX;
                if is_full || scanned_records >= SEARCH_RECORDS_MAX {
                    return Ok((keys, Some(key)));
                }
                current_key = Some(key);
                filter = GcFilter::default();
                newer_ts = Ts::MAX;
            }

            scanned_records += 1;
            self.bytes += (cursor.key().len() + cursor.value().len()) as u64;
            let kind = RecordRef::decode(cursor.value())?.kind;

            // A put becomes garbage when the safe point reaches the next newer record. Any other record becomes garbage
            // when the safe point reaches the record itself.
            let unreached_ts = if ts > self.safe_point { ts } else { Ts::MAX };
            let garbage_ts = if kind == RecordKind::Put { newer_ts } else { unreached_ts };
            self.next_garbage_ts = self.next_garbage_ts.min(garbage_ts);
            newer_ts = unreached_ts;

            let decision = (ts <= self.safe_point).then(|| filter.decide(kind));
            if decision == Some(GcDecision::Keep) {
                self.live_keys += 1;
            } else if decision.is_some() {
                garbage_records += 1;
                let key =
                    current_key.as_ref().expect("the first record of a key sets the current key");
                if keys.last() != Some(key) {
                    keys.push(key.clone());
                }
            }
            is_valid = cursor.next()?;
        }
        Ok((keys, None))
    }
}

impl RegionCommand for GcRegion {
    type Command = GcKeys;

    fn next_command(&mut self, view: &RegionView) -> Result<Option<GcKeys>> {
        if self.is_done {
            return Ok(None);
        }
        let Some(mut range) = range_in_region(view, b"", b"") else { return Ok(None) };
        if let Some(resume_key) = &self.resume_key {
            range.start = resume_key.to_bytes();
        }
        if range.is_empty() {
            self.is_done = true;
            return Ok(None);
        }

        let mut cursor = view.data.uncached_cursor(ColumnFamily::Write, &range)?;
        let (keys, resume_key) = self.search(&mut *cursor)?;
        self.is_done = resume_key.is_none();
        self.resume_key = resume_key;
        if self.is_done && keys.is_empty() {
            return Ok(None);
        }

        Ok(Some(GcKeys {
            keys,
            safe_point: self.safe_point,
            records_max: COMMAND_RECORDS_MAX,
            bytes_max: COMMAND_BYTES_MAX,
            resume_at: None,
        }))
    }
}
