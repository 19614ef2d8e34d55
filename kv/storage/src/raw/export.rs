//! Export: reads the raw pairs of a [cut](super::cut) for a backup, a page at a time, with their expiry times.
//!
//! An incremental export skips the *spans* (key ranges of the earlier backup) that have not changed. For the other
//! spans, it returns a checksum and the pairs that have changed.

use bytes::Bytes;
use skerry_proto::backuppb::{ExportRequest, ExportResponse, Position, Record};
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::shared::changes::ChangeLog;

use super::key::{RawKeyCodec, data_space};
use super::{RawStore, value};
use crate::error::Result;
use crate::storage::RegionView;
use crate::storage::export_page::{ExportPage, pair_checksum};
use crate::storage::incremental::IncrementalExport;

impl RawStore {
    /// Returns the next page of the request's range.
    pub async fn export(&self, request: ExportRequest) -> Result<ExportResponse> {
        let view = self.pinned_view(request.cut, &request.start)?;
        let codec = RawKeyCodec { space: data_space(request.space()), ..self.codec };
        let now_seconds = self.now_seconds();
        let changes = self.storage.change_log();
        let read = move || read_page(&request, &view, &changes, codec, now_seconds).map(Some);
        self.read_pool.run(read).await
    }
}

fn read_page(
    request: &ExportRequest,
    view: &RegionView,
    changes: &ChangeLog,
    codec: RawKeyCodec,
    now_seconds: u64,
) -> Result<ExportResponse> {
    let mut page = ExportPage::default();
    let request_bounds = KeyBounds::new(&request.start, &request.end);
    let Some(bounds) = view.region.bounds().clamp(&request_bounds) else {
        return Ok(page.into_response(request.end.clone()));
    };

    let ExportRequest { start, spans, sum_only, .. } = request;
    let incremental =
        IncrementalExport::new(changes, view, ColumnFamily::Raw, codec.space, now_seconds)?;
    if let Some(response) = incremental.skip_unchanged(start, spans) {
        return Ok(response);
    }

    let changed_keys = spans.first().and_then(|span| incremental.changed_keys(start, span));
    let has_all_changes = changed_keys.is_some();
    let mut changed_keys = changed_keys.unwrap_or_default();
    let mut position = incremental.position.unwrap_or_default();

    let range = codec.space.range(bounds.start, bounds.end);
    let mut cursor = view.data.uncached_cursor(ColumnFamily::Raw, &range)?;
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid && !page.is_full() {
        let key = cursor.key();
        let stored = cursor.value();
        page.count_read(key.len() + stored.len());
        let (value, expiry) = value::split(stored)?;
        if is_live(expiry, now_seconds, &mut position)? {
            page.sum += pair_checksum(key, stored);
            if changed_keys.remove(key) || !sum_only {
                page.records.push(Record {
                    key: codec.decode_key(key)?,
                    value: Bytes::copy_from_slice(value),
                    expires_at: expiry.unwrap_or(0),
                    ..Record::default()
                });
            }
        }
        is_valid = cursor.next()?;
    }

    // The changed keys that the cursor has passed without finding them are gone.
    for key in changed_keys.iter().take_while(|key| !is_valid || &key[..] < cursor.key()) {
        page.records.push(Record {
            key: codec.decode_key(key)?,
            is_delete: true,
            ..Record::default()
        });
    }
    page.records.sort_by(|one, other| one.key.cmp(&other.key));

    let next = if is_valid {
        region_key(cursor.key()).expect("the range holds data keys")
    } else {
        bounds.end
    };
    // Without a position for the view, the expiry times alone are of no use to the next backup.
    let position = incremental.position.and(Some(position));
    Ok(ExportResponse {
        position,
        has_all_changes,
        ..page.into_response(Bytes::copy_from_slice(next))
    })
}

/// Whether a pair with this `expiry` is live. Also records in `position` the latest expiry that has passed and the
/// earliest that has not. Between those two times, the page stays the same.
fn is_live(expiry: Option<u64>, now_seconds: u64, position: &mut Position) -> Result<bool> {
    let is_live = value::is_live(expiry, now_seconds)?;
    let Some(expiry) = expiry else { return Ok(is_live) };

    if !is_live {
        position.last_expiry = position.last_expiry.max(expiry);
    } else if position.next_expiry == 0 || expiry < position.next_expiry {
        position.next_expiry = expiry;
    }
    Ok(is_live)
}
