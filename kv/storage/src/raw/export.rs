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

use super::key::RawKeyCodec;
use super::{RawStore, value};
use crate::error::Result;
use crate::storage::RegionView;
use crate::storage::export_page::{ExportPage, pair_checksum};
use crate::storage::incremental::IncrementalExport;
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
        let codec = RawKeyCodec { space, ..self.codec };
        let now_seconds = self.now_seconds();
        self.read_pool
            .run(ExportJob {
                changes: self.storage.change_log(),
                view,
                codec,
                now_seconds,
                request,
            })
            .await
    }
}

struct ExportJob {
    changes: Arc<ChangeLog>,
    view: RegionView,
    codec: RawKeyCodec,
    now_seconds: u64,
    request: ExportRequest,
}

impl ReadJob for ExportJob {
    type Output = ExportResponse;

    fn run_slice(&mut self) -> Result<Option<ExportResponse>> {
        let mut page = ExportPage::default();
        let wanted = KeyBounds::new(&self.request.start, &self.request.end);
        let Some(inside) = self.view.region.bounds().clamp(&wanted) else {
            return Ok(Some(page.into_response(self.request.end.clone())));
        };
        let ExportRequest { start, spans, sum_only, .. } = &self.request;
        let incremental = IncrementalExport::new(
            &self.changes,
            &self.view,
            ColumnFamily::Raw,
            self.codec.space,
            self.now_seconds,
        )?;
        if let Some(skipped) = incremental.skip_unchanged(start, spans) {
            return Ok(Some(skipped));
        }
        let changed = spans.first().and_then(|span| incremental.changed_keys(start, span));
        let has_all_changes = changed.is_some();
        let mut changed = changed.unwrap_or_default();
        let mut position = incremental.position.unwrap_or_default();
        let (start, end) = self.codec.space.range(inside.start, inside.end);
        let mut cursor =
            self.view.view.uncached_cursor(ColumnFamily::Raw, &KeyRange { start, end })?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && !page.is_full() {
            let key = cursor.key();
            let stored = cursor.value();
            page.count_read(key.len() + stored.len());
            let (value, expiry) = value::split(stored)?;
            if self.is_live(expiry, &mut position)? {
                page.sum += pair_checksum(key, stored);
                if changed.remove(key) || !sum_only {
                    page.records.push(Record {
                        key: self.codec.decode_key(key)?,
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
                key: self.codec.decode_key(key)?,
                is_delete: true,
                ..Record::default()
            });
        }
        page.records.sort_by(|one, other| one.key.cmp(&other.key));
        let next = if is_valid {
            region_key(cursor.key()).expect("the range holds data keys")
        } else {
            inside.end
        };
        let position = incremental.position.and(Some(position));
        Ok(Some(ExportResponse {
            position,
            has_all_changes,
            ..page.into_response(Bytes::copy_from_slice(next))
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
