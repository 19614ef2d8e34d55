//! Reads the changes after a position from the raft log.
//!
//! Commit records and raw writes are changes. Prewrites and rollbacks are not, and neither is the deletion of a record,
//! which is garbage collection. A read stops where its region's epoch version ends, at a split or merge, and returns
//! the positions at which the history of its keys continues.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, Ts};
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::log_request::Read;
use skerry_proto::watchpb::log_response::Batch;
use skerry_proto::watchpb::{Change, Cursor, LogRequest, LogResponse, Position};
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange, Operation};
use skerry_raftstore::shared::replica_table::{RegionTransition, space_of};
use skerry_raftstore::store::stored::StoredReplicas;

use super::{
    ITEM_BYTES, READ_BYTES_MAX, ResponseBudget, WatchRange, commit_change, has_long_value,
    to_boundary,
};
use crate::mvcc::key::split_version;
use crate::mvcc::{Key, RecordRef};
use crate::txn::commands::delete_range::parse_range_deletion;
use crate::txn::{Error, Result};

/// The most entries before a commit that are searched for its value, if a range deletion has removed the value.
const SEARCHED_ENTRIES_MAX: u64 = 256;
/// The search for a value gives up once the request has read this many bytes.
const SEARCHED_BYTES_MAX: usize = 4 * READ_BYTES_MAX;

/// Serves the request's reads in order, with one batch for each, until the response is full.
pub fn read(
    replicas: &dyn StoredReplicas,
    engine: &dyn Engine,
    watch: &WatchRange,
    request: &LogRequest,
) -> Result<LogResponse> {
    let mut reader = LogReader {
        replicas,
        engine,
        watch,
        after_ts: request.after_ts.into(),
        long_values: BTreeMap::new(),
        budget: ResponseBudget::new(request.bytes_max),
    };

    let mut batches = Vec::new();
    for read in &request.reads {
        if reader.budget.is_full() {
            break;
        }
        batches.push(reader.read_batch(read)?);
    }
    Ok(LogResponse { batches, ..Default::default() })
}

/// The state of one log request.
struct LogReader<'a> {
    replicas: &'a dyn StoredReplicas,
    engine: &'a dyn Engine,
    watch: &'a WatchRange,
    /// Long values are loaded only for commits above this timestamp.
    after_ts: Ts,
    /// The long values in the entries read so far, by their keys in the engine.
    long_values: BTreeMap<Bytes, Bytes>,
    budget: ResponseBudget,
}

impl LogReader<'_> {
    /// Reads the changes after one cursor. Returns them with the cursors from which the client continues. A returned
    /// cursor without a position means that the log cannot serve its range, which must be scanned instead.
    fn read_batch(&mut self, read: &Read) -> Result<Batch> {
        let cursor = read.cursor.as_ref();
        let (range, mut position) = cursor
            .and_then(|cursor| cursor.bounds().clamp(&self.watch.bounds()).zip(cursor.position))
            .ok_or_else(|| {
                Error::Invalid(
                    "a log read needs a position and a range within the watch".to_string(),
                )
            })?;

        // A pipelined transaction can replace a value, and another read may begin after that entry.
        self.long_values.clear();

        let mut changes = Vec::new();
        let end = self.readable_end(position);
        let last_write_index = end.as_ref().map(|end| end.written[self.watch.space as usize]);
        let has_unread_writes =
            |position: Position| last_write_index.is_some_and(|index| position.index < index);
        let mut is_lost = end.is_none();
        while !is_lost && has_unread_writes(position) && !self.budget.is_full() {
            is_lost = !self.read_entry(&mut position, range, &mut changes)?;
        }

        let cursors = match end {
            Some(end) if !has_unread_writes(position) => {
                let clamp_to_range = |successor: &Cursor| {
                    Some(Cursor::new(successor.bounds().clamp(&range)?, successor.position))
                };
                end.successors.iter().filter_map(clamp_to_range).collect()
            }
            _ => {
                // Only a leader declares the position lost. If leadership has moved, the new leader may have the
                // entries.
                let replica = self.replicas.table().get(RegionId::new(read.region_id));
                let is_leader =
                    replica.and_then(|(_, role)| role).is_some_and(|role| role.is_leader);
                let position = if is_lost && is_leader { None } else { Some(position) };
                vec![Cursor::new(range, position)]
            }
        };

        for cursor in &cursors {
            self.budget.sent_bytes += ITEM_BYTES + cursor.start.len() + cursor.end.len();
        }
        Ok(Batch { changes, cursors })
    }

    /// Returns how far the log can be read in the epoch version of `position`, and where the history of its keys
    /// continues afterwards. Returns `None` if this store cannot serve the position.
    fn readable_end(&self, position: Position) -> Option<RegionTransition> {
        let table = self.replicas.table();
        let applied = table.get(RegionId::new(position.region_id)).map(|(applied, _)| applied);
        if let Some(applied) = &applied
            && applied.region.epoch().version == position.version
        {
            // The replica lags, or its log was rolled back and will have other entries at these indexes.
            if position.index > applied.index {
                return None;
            }

            let end = Cursor::new(
                applied.region.bounds(),
                Some(Position::new(&applied.region, applied.index).max(position)),
            );
            return Some(RegionTransition { written: applied.written, successors: [end].into() });
        }

        // The replica may have been replaced since, and only applied entries are certain to be committed.
        let readable_index = applied.map_or(0, |applied| applied.index).max(position.index);
        table
            .transition(&position)
            .filter(|end| end.written[self.watch.space as usize] <= readable_index)
    }

    /// Reads the entry after `position`, or as much of it as fits, and advances `position`. Returns `false` if the
    /// entry or one of its values is no longer available.
    fn read_entry(
        &mut self,
        position: &mut Position,
        range: KeyBounds<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let next = Position { index: position.index + 1, offset: 0, ..*position };
        let Some(operations) = self.replicas.operations(&next)? else { return Ok(false) };
        self.cache_long_values(&operations);

        let data_range = self.watch.data_range(range);
        for (offset, operation) in operations.iter().enumerate().skip(position.offset as usize) {
            // One entry can commit gigabytes of values, so a response may end in the middle of it.
            position.offset = offset as u64;
            if self.budget.sent_bytes >= self.budget.sent_bytes_max {
                return Ok(true);
            }

            let change = match operation {
                _ if space_of(operation) != Some(self.watch.space) => None,
                Operation::Put(ColumnFamily::Write, version, record)
                    if data_range.contains(version) =>
                {
                    let (key, ts) = split_version(version)?;
                    let record = RecordRef::decode(record)?;
                    let key = Key::from_encoded(key);
                    match commit_change(&key, ts, &record)? {
                        Some(change) if has_long_value(&record) && ts > self.after_ts => {
                            let Some(value) =
                                self.load_value(&key.with_ts(record.start_ts), next)?
                            else {
                                return Ok(false);
                            };
                            Some(Change { value, ..change })
                        }
                        other => other,
                    }
                }
                Operation::Put(ColumnFamily::Raw, key, value) if data_range.contains(key) => {
                    Some(self.watch.raw_change(key, Some(value.clone()))?)
                }
                Operation::Delete(ColumnFamily::Raw, key) if data_range.contains(key) => {
                    Some(self.watch.raw_change(key, None)?)
                }
                Operation::DeleteRange(ColumnFamily::Raw, deleted) => {
                    delete_range_change(deleted, range, Ts::ZERO)
                }
                // The client orders a transactional range deletion by its timestamp, and so needs it only once. It is
                // therefore clamped to the whole watch, and not to this read's range.
                _ => parse_range_deletion(&operations[offset..]).and_then(|(deleted, ts)| {
                    delete_range_change(deleted, self.watch.bounds(), ts)
                }),
            };
            if let Some(change) = change {
                changes.push(self.budget.count_sent(change));
            }
        }

        *position = next;
        Ok(true)
    }

    /// Counts an entry as read, and remembers the long values that it prewrites for the commits that follow.
    fn cache_long_values(&mut self, operations: &[Operation]) {
        self.budget.read_bytes += ITEM_BYTES * (1 + operations.len());
        for operation in operations {
            let Operation::Put(family, key, value) = operation else { continue };
            self.budget.read_bytes += key.len() + value.len();
            let is_long_value =
                *family == ColumnFamily::Default && self.watch.space == Space::Transactional;
            if is_long_value && self.watch.bounds().contains(to_boundary(key)) {
                self.long_values.insert(key.clone(), value.clone());
            }
        }
    }

    /// Returns the long value of a commit in the entry at `position`.
    fn load_value(&mut self, key: &Bytes, position: Position) -> Result<Option<Bytes>> {
        if let Some(value) = self.long_values.get(key) {
            return Ok(Some(value.clone()));
        }
        if let Some(value) = self.engine.get(ColumnFamily::Default, key)? {
            return Ok(Some(value));
        }

        // The value has been removed from the engine, but its prewrite may still be in the log.
        for index in (position.index.saturating_sub(SEARCHED_ENTRIES_MAX)..position.index).rev() {
            let Some(operations) = self.replicas.operations(&Position { index, ..position })?
            else {
                break;
            };
            for operation in operations.iter().rev() {
                match operation {
                    Operation::Put(ColumnFamily::Default, written_key, value)
                        if written_key == key =>
                    {
                        return Ok(Some(value.clone()));
                    }
                    Operation::Put(_, _, value) => {
                        self.budget.read_bytes += ITEM_BYTES + value.len();
                    }
                    _ => {}
                }
            }
            if self.budget.read_bytes > SEARCHED_BYTES_MAX {
                break;
            }
        }
        Ok(None)
    }
}

/// Returns the change for the part of the `deleted` data keys that lies `within` the given boundaries, if any.
fn delete_range_change(deleted: &KeyRange, within: KeyBounds<'_>, ts: Ts) -> Option<Change> {
    let range =
        KeyBounds::new(to_boundary(&deleted.start), to_boundary(&deleted.end)).clamp(&within)?;
    let [key, value] = [range.start, range.end].map(Bytes::copy_from_slice);
    Some(Change { kind: Kind::DeleteRange.into(), key, value, ts: ts.get(), ..Change::default() })
}
