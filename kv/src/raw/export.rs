//! Export: reads the raw pairs of a [cut](super::cut) for a backup, a page at a time, with their expiry times.

use bytes::Bytes;
use skerry_proto::backuppb::{ExportRequest, ExportResponse, Record, Space};
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::keys::{DataSpace, region_key};

use super::key::KeyForm;
use super::{RawStore, value};
use crate::error::Result;
use crate::storage::RegionView;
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
        self.reads.run(ExportJob { view, keys, now_seconds, request }).await
    }
}

struct ExportJob {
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
        let (start, end) = self.keys.space.range(inside.start, inside.end);
        let mut cursor = self.view.view.cursor(ColumnFamily::Raw, &KeyRange { start, end })?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && !page.is_full() {
            self.add(&mut page, cursor.key(), cursor.value())?;
            is_valid = cursor.next()?;
        }
        let next = match is_valid {
            true => region_key(cursor.key()).expect("the range holds data keys"),
            false => inside.end,
        };
        Ok(Some(page.end_at(Bytes::copy_from_slice(next))))
    }
}

impl ExportJob {
    fn add(&self, page: &mut Page, data_key: &[u8], stored: &[u8]) -> Result<()> {
        page.count_read(data_key.len() + stored.len());
        let (value, expiry) = value::split(stored)?;
        if !value::is_live(expiry, self.now_seconds)? {
            return Ok(());
        }
        page.sum += sum_of(data_key, stored);
        if !self.request.sum_only {
            page.records.push(Record {
                key: self.keys.client_key(data_key)?,
                value: Bytes::copy_from_slice(value),
                expires_at: expiry.unwrap_or(0),
                ..Record::default()
            });
        }
        Ok(())
    }
}
