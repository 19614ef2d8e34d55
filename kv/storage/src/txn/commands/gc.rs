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

use std::sync::Arc;

use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange};

use crate::mvcc::key::split_version;
use crate::mvcc::{Changes, Key, RecordKind, RecordRef};
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::timestamps::concurrency::ConcurrencyManager;
use crate::txn::{RegionCommand, WriteCommand, WriteEffect, range_in_region};

/// The most records that one command drops, to keep its write small.
const COMMAND_RECORDS_MAX: usize = 4_096;
/// The batch size at which a command stops early, since keys may be long.
const COMMAND_BYTES_MAX: usize = 256 << 10;
/// Keys that one command latches.
const COMMAND_KEYS_MAX: usize = 512;
/// The most records that a search examines with one view.
const SEARCH_RECORDS_MAX: usize = 16_384;

/// Drops garbage of some keys.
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

    fn name(&self) -> &'static str {
        "collect_garbage"
    }

    fn keys(&self) -> Vec<Key> {
        self.keys.clone()
    }

    fn process(
        &self,
        view: &RegionView,
        _: &Arc<ConcurrencyManager>,
    ) -> Result<WriteEffect<GcResult>> {
        let mut changes = Changes::new();
        let mut collected = GcResult::default();
        let first = self.resume_at.map_or(0, |place| place.key_index);
        for key_index in first..self.keys.len() {
            let begin = ResumePoint {
                key_index,
                ts: self.safe_point,
                filter: GcFilter::default(),
                pending_delete_ts: None,
            };
            let place =
                self.resume_at.filter(|place| place.key_index == key_index).unwrap_or(begin);
            collected.resume_at = self.collect(view, place, &mut changes, &mut collected)?;
            if collected.resume_at.is_some() {
                break;
            }
        }
        let batch = changes.into_batch();
        collected.bytes = batch.byte_size();
        Ok(WriteEffect { batch, ..WriteEffect::output(collected) })
    }
}

impl GcKeys {
    /// Drops one key's garbage, starting at `place`. Returns where to resume if a limit is reached.
    fn collect(
        &self,
        view: &RegionView,
        place: ResumePoint,
        changes: &mut Changes,
        collected: &mut GcResult,
    ) -> Result<Option<ResumePoint>> {
        let key = &self.keys[place.key_index];
        let mut cursor = view.view.version_cursor(ColumnFamily::Write, &key.versions_range())?;
        let mut valid = cursor.seek(&key.with_ts(place.ts))?;
        let ResumePoint { mut filter, mut pending_delete_ts, .. } = place;
        while valid {
            let (_, ts) = split_version(cursor.key())?;
            assert!(ts <= self.safe_point, "{key:?}: garbage at {ts} above {}", self.safe_point);
            let write = RecordRef::decode(cursor.value())?;
            let before = filter;
            let verdict = filter.decide(write.kind);
            if verdict != GcDecision::Keep {
                if collected.records >= self.records_max || changes.byte_size() >= self.bytes_max {
                    return Ok(Some(ResumePoint {
                        ts,
                        filter: before,
                        pending_delete_ts,
                        ..place
                    }));
                }
                if verdict == GcDecision::RemoveLast {
                    pending_delete_ts = Some(ts);
                } else {
                    collected.records += 1;
                    changes.delete_record(key, ts);
                }
                if write.kind == RecordKind::Put && write.short_value.is_none() {
                    changes.delete_value(key, write.start_ts);
                }
            }
            valid = cursor.next()?;
        }
        if let Some(ts) = pending_delete_ts {
            collected.records += 1;
            changes.delete_record(key, ts);
        }
        Ok(None)
    }
}

/// Decides about the records of one key at or below the safe point, from new to old.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GcFilter {
    /// Whether the newest put or delete has been seen.
    has_seen_change: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GcDecision {
    Keep,
    Remove,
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
}

impl GcRegion {
    pub(crate) fn new(safe_point: Ts) -> GcRegion {
        GcRegion {
            safe_point,
            resume_key: None,
            is_done: false,
            bytes: 0,
            next_garbage_ts: Ts::MAX,
        }
    }

    /// Returns the bytes scanned since the last call.
    pub(crate) fn take_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.bytes)
    }

    /// Returns the next keys with garbage, and the key to resume at (`None` at the end of the region).
    fn search(&mut self, cursor: &mut dyn Cursor) -> Result<(Vec<Key>, Option<Key>)> {
        let mut keys = Vec::new();
        let mut current = None::<Key>;
        let mut judge = GcFilter::default();
        // The timestamp of the record above the current one, if that is of the same key and above the safe point.
        let mut newer = Ts::MAX;
        let mut valid = cursor.seek_to_first()?;
        let mut looked = 0;
        let mut dropped = 0;
        while valid {
            let (bytes, ts) = split_version(cursor.key())?;
            if current.as_ref().is_none_or(|key| key.as_bytes() != bytes) {
                let key = Key::from_encoded(bytes);
                let is_full = keys.len() >= COMMAND_KEYS_MAX || dropped >= COMMAND_RECORDS_MAX;
                if is_full || looked >= SEARCH_RECORDS_MAX {
                    return Ok((keys, Some(key)));
                }
                (current, judge, newer) = (Some(key), GcFilter::default(), Ts::MAX);
            }
            looked += 1;
            self.bytes += (cursor.key().len() + cursor.value().len()) as u64;
            let kind = RecordRef::decode(cursor.value())?.kind;
            // A put becomes garbage when the safe point reaches the record above it. Others need no record above.
            let own = if ts > self.safe_point { ts } else { Ts::MAX };
            self.next_garbage_ts =
                self.next_garbage_ts.min(if kind == RecordKind::Put { newer } else { own });
            newer = own;
            if ts <= self.safe_point && judge.decide(kind) != GcDecision::Keep {
                dropped += 1;
                let key = current.as_ref().expect("it was set for the first record of the key");
                if keys.last() != Some(key) {
                    keys.push(key.clone());
                }
            }
            valid = cursor.next()?;
        }
        Ok((keys, None))
    }
}

impl RegionCommand for GcRegion {
    type Command = GcKeys;

    fn next_command(&mut self, view: &RegionView) -> Result<Option<GcKeys>> {
        let region = if self.is_done { None } else { range_in_region(view, b"", b"") };
        let Some(mut range) = region else { return Ok(None) };
        if let Some(from) = &self.resume_key {
            range = KeyRange { start: from.to_bytes(), end: range.end };
        }
        let mut keys = Vec::new();
        if !range.is_empty() {
            let mut cursor = view.view.uncached_cursor(ColumnFamily::Write, &range)?;
            let (found, from) = self.search(&mut *cursor)?;
            (keys, self.resume_key) = (found, from);
        }
        self.is_done = range.is_empty() || self.resume_key.is_none();
        if self.is_done && keys.is_empty() {
            return Ok(None);
        }
        let safe_point = self.safe_point;
        let records_max = COMMAND_RECORDS_MAX;
        let bytes_max = COMMAND_BYTES_MAX;
        Ok(Some(GcKeys { keys, safe_point, records_max, bytes_max, resume_at: None }))
    }
}
