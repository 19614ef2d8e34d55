//! Reads the changes after a position from the raft log.
//!
//! A commit record or a raw write is a change. Prewrites and rollbacks are none, and a deleted record is garbage
//! collection. A read ends with the version of its region, and returns the positions at which its keys go on.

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

use super::{ITEM_BYTES, READ_BYTES_MAX, ResponseBudget, WatchRange, commit_change, to_boundary};
use crate::mvcc::Key;
use crate::mvcc::RecordRef;
use crate::mvcc::key::split_version;
use crate::txn::commands::delete_range::parse_range_deletion;
use crate::txn::{Error, Result};

/// How many entries before a commit are searched for its value, if a range deletion has removed that.
const SEARCHED_ENTRIES_MAX: u64 = 256;

pub fn read(
    replicas: &dyn StoredReplicas,
    engine: &dyn Engine,
    keys: &WatchRange,
    request: &LogRequest,
) -> Result<LogResponse> {
    let after_ts = request.after_ts.into();
    let values = BTreeMap::new();
    let mut reader = LogReader {
        replicas,
        engine,
        keys,
        after_ts,
        values,
        size: ResponseBudget::new(request.bytes_max),
    };
    let mut batches = Vec::new();
    for read in &request.reads {
        if reader.size.is_full() {
            break;
        }
        batches.push(reader.read_batch(read)?);
    }
    Ok(LogResponse { batches, ..Default::default() })
}

struct LogReader<'a> {
    replicas: &'a dyn StoredReplicas,
    engine: &'a dyn Engine,
    keys: &'a WatchRange,
    after_ts: Ts,
    /// The long values in the entries read so far.
    values: BTreeMap<Bytes, Bytes>,
    size: ResponseBudget,
}

impl LogReader<'_> {
    fn read_batch(&mut self, read: &Read) -> Result<Batch> {
        let cursor = read.cursor.as_ref();
        let (range, mut position) = cursor
            .and_then(|it| it.bounds().clamp(&self.keys.bounds()).zip(it.position))
            .ok_or_else(|| {
                Error::Invalid("a read needs a position and keys of its watch".to_string())
            })?;
        // A pipelined transaction can replace a value, and another read may begin after that entry.
        self.values.clear();
        let mut changes = Vec::new();
        let end = self.readable_end(position);
        let written = end.as_ref().map(|end| end.written[self.keys.space as usize]);
        let mut is_lost = end.is_none();
        while !is_lost && Some(position.index) < written && !self.size.is_full() {
            is_lost = !self.read_entry(&mut position, range, &mut changes)?;
        }
        let cursors = match end.filter(|_| Some(position.index) >= written) {
            Some(end) => {
                let inside =
                    |it: &Cursor| Some(Cursor::new(it.bounds().clamp(&range)?, it.position));
                end.successors.iter().filter_map(inside).collect()
            }
            None => {
                // If the leader has moved, the new one may have the entries.
                let role =
                    self.replicas.table().get(RegionId::new(read.region_id)).and_then(|it| it.1);
                let is_lost = is_lost && role.is_some_and(|role| role.is_leader);
                vec![Cursor::new(range, (!is_lost).then_some(position))]
            }
        };
        self.size.sent_bytes +=
            cursors.iter().map(|it| ITEM_BYTES + it.start.len() + it.end.len()).sum::<usize>();
        Ok(Batch { changes, cursors })
    }

    /// Returns how far a position's version can be read, and where its keys then go on.
    fn readable_end(&self, position: Position) -> Option<RegionTransition> {
        let table = self.replicas.table();
        let applied = table.get(RegionId::new(position.region_id)).map(|(applied, _)| applied);
        if let Some(it) =
            applied.as_ref().filter(|it| it.region.epoch().version == position.version)
        {
            // The replica lags, or its log was rolled back and will have other entries at these indexes.
            if position.index > it.index {
                return None;
            }
            let end = Cursor::new(
                it.region.bounds(),
                Some(Position::new(&it.region, it.index).max(position)),
            );
            return Some(RegionTransition { written: it.written, successors: [end].into() });
        }
        // The replica may have been replaced since, and only applied entries are certain to be committed.
        let readable = applied.map_or(0, |it| it.index).max(position.index);
        table.transition(&position).filter(|end| end.written[self.keys.space as usize] <= readable)
    }

    /// Reads the next entry, or a part of it. Returns `false` if the entry or one of its values is gone.
    fn read_entry(
        &mut self,
        position: &mut Position,
        range: KeyBounds<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let next = Position { index: position.index + 1, offset: 0, ..*position };
        let Some(operations) = self.replicas.operations(&next)? else { return Ok(false) };
        self.cache_long_values(&operations);
        let inside = self.keys.data_range(range);
        for (offset, operation) in operations.iter().enumerate().skip(position.offset as usize) {
            // One entry can commit gigabytes of values.
            position.offset = offset as u64;
            if self.size.sent_bytes >= self.size.sent_bytes_max {
                return Ok(true);
            }
            let change = match operation {
                _ if space_of(operation) != Some(self.keys.space) => None,
                Operation::Put(ColumnFamily::Write, version, record)
                    if inside.contains(version) =>
                {
                    let (key, ts) = split_version(version)?;
                    let record = RecordRef::decode(record)?;
                    let key = Key::from_encoded(key);
                    match commit_change(&key, ts, &record)? {
                        Some((change, true)) if ts > self.after_ts => {
                            let Some(value) =
                                self.load_value(&key.with_ts(record.start_ts), next)?
                            else {
                                return Ok(false);
                            };
                            Some(Change { value, ..change })
                        }
                        other => other.map(|(change, _)| change),
                    }
                }
                Operation::Put(ColumnFamily::Raw, key, value) if inside.contains(key) => {
                    Some(self.keys.raw_change(key, Some(value.clone()))?)
                }
                Operation::Delete(ColumnFamily::Raw, key) if inside.contains(key) => {
                    Some(self.keys.raw_change(key, None)?)
                }
                Operation::DeleteRange(ColumnFamily::Raw, deleted) => {
                    delete_range_change(deleted, range, Ts::ZERO)
                }
                // The client orders it by its timestamp, and so needs it only once.
                _ => parse_range_deletion(&operations[offset..])
                    .and_then(|(it, ts)| delete_range_change(it, self.keys.bounds(), ts)),
            };
            changes.extend(change.map(|it| self.size.count_sent(it)));
        }
        *position = next;
        Ok(true)
    }

    fn cache_long_values(&mut self, operations: &[Operation]) {
        self.size.read_bytes += ITEM_BYTES * (1 + operations.len());
        for operation in operations {
            let Operation::Put(family, key, value) = operation else { continue };
            self.size.read_bytes += key.len() + value.len();
            let is_wanted =
                *family == ColumnFamily::Default && self.keys.space == Space::Transactional;
            if is_wanted && self.keys.bounds().contains(to_boundary(key)) {
                self.values.insert(key.clone(), value.clone());
            }
        }
    }

    /// Returns the long value of a commit in the entry at `position`.
    fn load_value(&mut self, key: &Bytes, position: Position) -> Result<Option<Bytes>> {
        if let Some(value) = self.values.get(key) {
            return Ok(Some(value.clone()));
        }
        if let Some(value) = self.engine.get(ColumnFamily::Default, key)? {
            return Ok(Some(value));
        }
        for index in (position.index.saturating_sub(SEARCHED_ENTRIES_MAX)..position.index).rev() {
            let Some(operations) = self.replicas.operations(&Position { index, ..position })?
            else {
                break;
            };
            for operation in operations.iter().rev() {
                match operation {
                    Operation::Put(ColumnFamily::Default, found, value) if found == key => {
                        return Ok(Some(value.clone()));
                    }
                    Operation::Put(_, _, value) => self.size.read_bytes += ITEM_BYTES + value.len(),
                    _ => {}
                }
            }
            if self.size.read_bytes > 4 * READ_BYTES_MAX {
                break;
            }
        }
        Ok(None)
    }
}

fn delete_range_change(deleted: &KeyRange, within: KeyBounds<'_>, ts: Ts) -> Option<Change> {
    let range =
        KeyBounds::new(to_boundary(&deleted.start), to_boundary(&deleted.end)).clamp(&within)?;
    let [key, value] = [range.start, range.end].map(Bytes::copy_from_slice);
    Some(Change { kind: Kind::DeleteRange.into(), key, value, ts: ts.get(), ..Change::default() })
}
