//! Reads a page of stored pairs or versions for a watch.
//!
//! Each page is read from its own view, and carries that view's position in the raft log. The client follows the page's
//! keys in the log from there. So no view is kept, and the region may split or move between two pages.

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_proto::watchpb::{Cursor, PageRequest, PageResponse, Position};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};
use skerry_raftstore::store::stored::StoredReplica;

use super::{ResponseBudget, WatchRange, commit_change, has_long_value, to_boundary};
use crate::mvcc::cursor::SteppingCursor;
use crate::mvcc::key::split_version;
use crate::mvcc::reader::{load_long_value, seek_change};
use crate::mvcc::{Key, RecordKind, RecordRef};
use crate::planted::planted_bug;
use crate::raw::value;
use crate::txn::Result;

/// Returns the first page of the request's range. The response's cursor names the keys that the page covers.
pub fn read(
    replica: &StoredReplica,
    watch: &WatchRange,
    request: &PageRequest,
    now_seconds: u64,
) -> Result<PageResponse> {
    let view = &*replica.view.data;
    let region = &replica.view.region;
    let bounds = watch.clamp(region, &request.start, &request.end)?;
    let range = watch.data_range(bounds);

    let budget = ResponseBudget::new(request.bytes_max);
    let mut reader = PageReader { view, budget, response: PageResponse::default() };
    let next_key = match watch.space {
        Space::Transactional => reader.read_versions(&range, request)?,
        _ => reader.read_raw_pairs(&range, watch, now_seconds)?,
    };

    let bounds = KeyBounds::new(bounds.start, next_key.as_deref().map_or(bounds.end, to_boundary));
    let position = Position::new(region, replica.applied_index);
    planted_bug!(EntryAfterPageSkipped, let position = Position { index: position.index + 1, ..position });
    let cursor = Cursor::new(bounds, Some(position));
    Ok(PageResponse { cursor: Some(cursor), ..reader.response })
}

/// Fills one page from a view.
struct PageReader<'a> {
    view: &'a dyn View,
    budget: ResponseBudget,
    response: PageResponse,
}

impl PageReader<'_> {
    /// Adds the live raw pairs of `range`. Returns the data key at which the next page starts, or `None` at the end.
    fn read_raw_pairs(
        &mut self,
        range: &KeyRange,
        watch: &WatchRange,
        now_seconds: u64,
    ) -> Result<Option<Bytes>> {
        let mut cursor = self.view.uncached_cursor(ColumnFamily::Raw, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && !self.budget.is_full() {
            let key = cursor.key();
            let stored = cursor.value();
            self.budget.count_read(key.len() + stored.len());
            let (_, expiry) = value::split(stored)?;
            if value::is_live(expiry, now_seconds)? {
                let change = watch.raw_change(key, Some(Bytes::copy_from_slice(stored)))?;
                self.response.changes.push(self.budget.count_sent(change));
            }
            is_valid = cursor.next()?;
        }
        Ok(is_valid.then(|| Bytes::copy_from_slice(cursor.key())))
    }

    /// Adds the transactional versions of `range`: all those after the request's `after_ts` if it has one, and
    /// otherwise the values visible at its `ts`. Returns the data key at which the next page starts, or `None` at the
    /// end.
    fn read_versions(&mut self, range: &KeyRange, request: &PageRequest) -> Result<Option<Bytes>> {
        let mut records =
            SteppingCursor::new(self.view.uncached_cursor(ColumnFamily::Write, range)?);
        records.seek_to_first()?;

        while let Some(version) = records.key() {
            let (key, newest_ts) = split_version(version)?;
            let key = Key::from_encoded(key);
            let ts = Ts::from(request.ts);
            if self.budget.is_full() {
                return Ok(Some(key.to_bytes()));
            }
            self.budget.count_read(version.len());

            // The previous page may have ended in the middle of the first key's history. A `resume_ts` of 0 skips
            // nothing.
            let resume_ts = if key.as_bytes() == range.start { request.resume_ts } else { 0 };
            match request.after_ts.map(|after_ts| Ts::from(after_ts.max(resume_ts))) {
                Some(after_ts) if newest_ts > after_ts && ts > after_ts => {
                    self.read_key_history(&key, after_ts, ts)?;
                    if self.response.resume_ts != 0 {
                        return Ok(Some(key.to_bytes()));
                    }
                }
                // The key has no version in the requested interval.
                Some(_) => {}
                None => {
                    records.seek(&key.with_ts(ts))?;
                    if let Some((ts, record)) = seek_change(&mut records, &key)?
                        && record.kind == RecordKind::Put
                    {
                        self.add_version(&key, ts, &record.encode())?;
                    }
                }
            }

            records.seek(&key.versions_end())?;
        }
        Ok(None)
    }

    /// Adds the versions of `key` in `(after_ts, up_to]`, and sets the response's `resume_ts` if they do not all fit.
    /// The oldest comes first, so that the next page also includes versions that are committed in the meantime.
    fn read_key_history(&mut self, key: &Key, after_ts: Ts, up_to: Ts) -> Result<()> {
        let range = KeyRange::new(key.with_ts(up_to), key.with_ts(after_ts));
        let mut cursor = self.view.uncached_cursor(ColumnFamily::Write, &range)?;
        let mut is_valid = cursor.seek_to_last()?;
        while is_valid {
            let (_, ts) = split_version(cursor.key())?;
            self.add_version(key, ts, cursor.value())?;
            is_valid = cursor.previous()?;
            if is_valid && self.budget.is_full() {
                self.response.resume_ts = ts.get();
                break;
            }
        }
        Ok(())
    }

    /// Adds the change that an encoded write record makes, if it is a put or a delete.
    fn add_version(&mut self, key: &Key, ts: Ts, record: &[u8]) -> Result<()> {
        self.budget.count_read(key.as_bytes().len() + record.len());
        let record = RecordRef::decode(record)?;
        let Some(mut change) = commit_change(key, ts, &record)? else {
            return Ok(());
        };
        if has_long_value(&record) {
            change.value = load_long_value(self.view, key, record.start_ts)?;
        }
        self.response.changes.push(self.budget.count_sent(change));
        Ok(())
    }
}
