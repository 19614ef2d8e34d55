//! Export: reads the raw pairs of a [cut](super::cut) for a backup, a page at a time, with their expiry times.
//!
//! An incremental export skips the spans that have not changed. It sums up the others, and returns their changed pairs.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::backuppb::{ExportRequest, ExportResponse, Position, Record, Space};
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::keys::{DataSpace, region_key};
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::shared::changes::ChangeLog;

use super::key::KeyForm;
use super::{RawStore, value};
use crate::error::Result;
use crate::storage::RegionView;
use crate::storage::incremental::Incremental;
use crate::storage::page::{Page, sum_of};
use crate::storage::read_pool::ReadJob;

impl RawStore {
    /// Returns the next page of the request's range.
    pub async fn export(&self, request: ExportRequest) -> Result<ExportResponse> {
        let space = match request.space() {
            Space::RawLock => DataSpace::RawLock,
            Space::RawWrite => DataSpace::RawWrite,
            Space::Raw | Space::Transactional => DataSpace::Main,
        };
        let view = self.pinned_view(request.cut, &request.start)?;
        let (keys, now_seconds) = (KeyForm { space, ..self.keys }, self.now_seconds());
        self.reads
            .run(ExportJob { changes: self.storage.changes(), view, keys, now_seconds, request })
            .await
    }
}

struct ExportJob {
    changes: Arc<ChangeLog>,
    view: RegionView,
    keys: KeyForm,
    now_seconds: u64,
    request: ExportRequest,
}

impl ReadJob for ExportJob {
    type Output = ExportResponse;

    fn slice(&mut self) -> Result<Option<ExportResponse>> {
        let mut page = Page::default();
        let wanted = KeyBounds::new(&self.request.start, &self.request.end);
        let Some(inside) = self.view.region.bounds().clamp(&wanted) else {
            return Ok(Some(page.end_at(self.request.end.clone())));
        };
        let ExportRequest { start, spans, sum_only, .. } = &self.request;
        let incremental = Incremental::new(
            &self.changes,
            &self.view,
            ColumnFamily::Raw,
            self.keys.space,
            self.now_seconds,
        )?;
        if let Some(skipped) = incremental.skip(start, spans) {
            return Ok(Some(skipped));
        }
        let changed = spans.first().and_then(|span| incremental.changed_keys(start, span));
        let (has_all_changes, mut changed) = (changed.is_some(), changed.unwrap_or_default());
        let mut position = incremental.position.unwrap_or_default();
        let (start, end) = self.keys.space.range(inside.start, inside.end);
        let mut cursor = self.view.view.cursor_once(ColumnFamily::Raw, &KeyRange { start, end })?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && !page.is_full() {
            let (key, stored) = (cursor.key(), cursor.value());
            page.count_read(key.len() + stored.len());
            let (value, expiry) = value::split(stored)?;
            if self.is_live(expiry, &mut position)? {
                page.sum += sum_of(key, stored);
                if changed.remove(key) || !sum_only {
                    page.records.push(Record {
                        key: self.keys.client_key(key)?,
                        value: Bytes::copy_from_slice(value),
                        expires_at: expiry.unwrap_or(0),
                        ..Record::default()
                    });
                }
            }
            is_valid = cursor.next()?;
        }
        // The changed keys that the cursor has passed without finding them are gone.
        for key in changed.iter().take_while(|key| !is_valid || &key[..] < cursor.key()) {
            page.records.push(Record {
                key: self.keys.client_key(key)?,
                is_delete: true,
                ..Record::default()
            });
        }
        page.records.sort_by(|one, other| one.key.cmp(&other.key));
        let next = match is_valid {
            true => region_key(cursor.key()).expect("the range holds data keys"),
            false => inside.end,
        };
        let position = incremental.position.and(Some(position));
        Ok(Some(ExportResponse {
            position,
            has_all_changes,
            ..page.end_at(Bytes::copy_from_slice(next))
        }))
    }
}

impl ExportJob {
    /// Also notes in `position` for how long the result holds.
    fn is_live(&self, expiry: Option<u64>, position: &mut Position) -> Result<bool> {
        let is_live = value::is_live(expiry, self.now_seconds)?;
        match expiry {
            Some(at) if !is_live => position.last_expiry = position.last_expiry.max(at),
            Some(at) if !(1..at).contains(&position.next_expiry) => position.next_expiry = at,
            _ => {}
        }
        Ok(is_live)
    }
}
