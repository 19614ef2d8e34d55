//! Reads a page of stored pairs or versions. Each page has a view of its own, from whose position its keys go on in the
//! log. So no view is kept, and the region may split or move between two pages.

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_proto::watchpb::{Cursor, PageRequest, PageResponse, Position};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};
use skerry_raftstore::store::stored::StoredReplica;

use super::{ResponseBudget, WatchRange, commit_change, to_boundary};
use crate::mvcc::RecordRef;
use crate::mvcc::cursor::SteppingCursor;
use crate::mvcc::key::split_version;
use crate::mvcc::reader::{load_long_value, seek_change};
use crate::mvcc::{Key, RecordKind};
use crate::planted::planted;
use crate::raw::value;
use crate::txn::Result;

pub fn read(
    replica: &StoredReplica,
    keys: &WatchRange,
    request: &PageRequest,
    now_seconds: u64,
) -> Result<PageResponse> {
    let view = &*replica.view.view;
    let region = &replica.view.region;
    let bounds = keys.clamp(region, &request.start, &request.end)?;
    let range = keys.data_range(bounds);
    let size = ResponseBudget::new(request.bytes_max);
    let mut reader = PageReader { view, size, response: PageResponse::default() };
    let next = match keys.space {
        Space::Transactional => reader.read_versions(&range, request)?,
        _ => reader.read_raw_pairs(&range, keys, now_seconds)?,
    };
    let bounds = KeyBounds::new(bounds.start, next.as_deref().map_or(bounds.end, to_boundary));
    let position = Position::new(region, replica.applied_index);
    planted!(EntryAfterPageSkipped, let position = Position { index: position.index + 1, ..position });
    let cursor = Cursor::new(bounds, Some(position));
    Ok(PageResponse { cursor: Some(cursor), ..reader.response })
}

struct PageReader<'a> {
    view: &'a dyn View,
    size: ResponseBudget,
    response: PageResponse,
}

impl PageReader<'_> {
    /// Returns the data key at which the page is full.
    fn read_raw_pairs(
        &mut self,
        range: &KeyRange,
        keys: &WatchRange,
        now_seconds: u64,
    ) -> Result<Option<Bytes>> {
        let mut cursor = self.view.uncached_cursor(ColumnFamily::Raw, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && !self.size.is_full() {
            let key = cursor.key();
            let stored = cursor.value();
            self.size.count_read(key.len() + stored.len());
            if value::is_live(value::split(stored)?.1, now_seconds)? {
                let change = keys.raw_change(key, Some(Bytes::copy_from_slice(stored)))?;
                self.response.changes.push(self.size.count_sent(change));
            }
            is_valid = cursor.next()?;
        }
        Ok(is_valid.then(|| Bytes::copy_from_slice(cursor.key())))
    }

    /// Likewise.
    fn read_versions(&mut self, range: &KeyRange, request: &PageRequest) -> Result<Option<Bytes>> {
        let mut records =
            SteppingCursor::new(self.view.uncached_cursor(ColumnFamily::Write, range)?);
        records.seek_to_first()?;
        while let Some(version) = records.key() {
            let (key, newest) = split_version(version)?;
            let key = Key::from_encoded(key);
            let ts = Ts::from(request.ts);
            if self.size.is_full() {
                return Ok(Some(key.to_bytes()));
            }
            self.size.count_read(version.len());
            let resume = if key.as_bytes() == range.start { request.resume_ts } else { 0 };
            match request.after_ts.map(|after| Ts::from(after.max(resume))) {
                Some(after) if newest > after && ts > after => {
                    self.read_key_history(&key, after, ts)?;
                    if self.response.resume_ts != 0 {
                        return Ok(Some(key.to_bytes()));
                    }
                }
                Some(_) => {}
                None => {
                    records.seek(&key.with_ts(ts))?;
                    if let Some((ts, record)) = seek_change(&mut records, &key)?
                        && record.kind == RecordKind::Put
                    {
                        self.add(&key, ts, &record.encode())?;
                    }
                }
            }
            records.seek(&key.versions_end())?;
        }
        Ok(None)
    }

    /// Adds the versions of a key, the oldest first: the next page then also has those that are committed meanwhile.
    fn read_key_history(&mut self, key: &Key, after: Ts, up_to: Ts) -> Result<()> {
        let range = KeyRange::new(key.with_ts(up_to), key.with_ts(after));
        let mut cursor = self.view.uncached_cursor(ColumnFamily::Write, &range)?;
        let mut is_valid = cursor.seek_to_last()?;
        while is_valid {
            let ts = split_version(cursor.key())?.1;
            self.add(key, ts, cursor.value())?;
            is_valid = cursor.previous()?;
            if is_valid && self.size.is_full() {
                self.response.resume_ts = ts.get();
                break;
            }
        }
        Ok(())
    }

    fn add(&mut self, key: &Key, ts: Ts, record: &[u8]) -> Result<()> {
        self.size.count_read(key.as_bytes().len() + record.len());
        let record = RecordRef::decode(record)?;
        let Some((mut change, is_long)) = commit_change(key, ts, &record)? else { return Ok(()) };
        if is_long {
            change.value = load_long_value(self.view, key, record.start_ts)?;
        }
        self.response.changes.push(self.size.count_sent(change));
        Ok(())
    }
}
