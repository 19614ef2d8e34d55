//! Reads a range from the stores page by page, and writes its files. Used by `export`.
//!
//! A *sum* is the count and the hash of some pairs. A *piece* is a key range of a backup, with the files that hold its
//! data. A *cut* is a consistent set of engine snapshots (*views*) of all regions.
//!
//! The pages are remembered as *spans*, each with its sum and the position of the replica that served it. The next
//! backup sends them along, and the store skips those that have not changed (`kv/storage/src/storage/incremental.rs`).

use bytes::Bytes;
use skerry_client::Client;
use skerry_client_core::BackupExt as _;
use skerry_proto::backuppb::{ExportRequest, ExportResponse, Position, Record, Span, Sum};
use skerry_proto::region::is_before_end;
use skerry_proto::types::StoreId;

use crate::error::Result;
use crate::manifest::{DataFile, Piece, is_raw};
use crate::meter::ProgressMeter;
use crate::range::skip_tenants;
use crate::repository::{Repository, size_of_record};

/// A file ends at the first page that reaches this size. Small enough to hold several in memory; large enough for an
/// object store.
const FILE_BYTES: u64 = 8 << 20;
/// The memory of a record besides its key and value.
pub(crate) const RECORD_OVERHEAD_BYTES: u64 = 128;
/// A file also ends after this many pages, which bounds the time to produce it.
pub(crate) const FILE_PAGES_MAX: usize = 64;
/// The size limit of a span: two full pages. A store reads a whole span again if one of its keys has changed, and each
/// span takes about 80 bytes in the manifest.
const SPAN_BYTES_MAX: u64 = 5 << 19;
/// The most spans in one request.
const REQUEST_SPANS_MAX: usize = 16;

/// The progress of reading a range. It is a protobuf message, so that a job can carry it to a store and back.
#[derive(Clone, prost::Message)]
pub(crate) struct ExportCursor {
    /// The request for the rest of the range.
    #[prost(message, required, tag = 1)]
    pub(crate) request: ExportRequest,
    #[prost(bool)]
    pub(crate) is_done: bool,
    /// The sum of the pairs in the pages so far, at the timestamp of the request.
    #[prost(message, required)]
    pub(crate) sum: Sum,
    /// The sum of the same key range at `request.since_ts`.
    #[prost(message, required)]
    pub(crate) sum_since: Sum,
    /// The spans of the pages so far, for the next backup.
    #[prost(message, repeated)]
    pub(crate) spans: Vec<Span>,
    /// The previous backup's spans for the rest of the range, in reverse order.
    #[prost(message, repeated)]
    old_spans: Vec<Span>,
    /// The sum of the pages so far within the current old span, if that span takes several pages.
    #[prost(message, optional)]
    span_sum: Option<Sum>,
    /// Whether only a comparison of sums can reveal changes in the current old span.
    #[prost(bool)]
    needs_comparison: bool,
    /// Whether raw pairs have changed and the store does not know which. The rest of the range is then not read.
    #[prost(bool)]
    pub(crate) has_unknown_changes: bool,
}

/// Returns an empty page that skips the key range of the etcd tenants.
fn empty_page_of_tenants(request: &ExportRequest) -> ExportResponse {
    let end = skip_tenants(&request.start);
    let next = if is_before_end(end, &request.end) {
        Bytes::copy_from_slice(end)
    } else {
        request.end.clone()
    };
    ExportResponse { next, sum: Some(Sum::default()), ..ExportResponse::default() }
}

impl ExportCursor {
    pub(crate) fn new(request: ExportRequest) -> ExportCursor {
        ExportCursor { request, ..ExportCursor::default() }
    }

    /// Makes the cursor read only the changes since `piece` was last updated.
    pub(crate) fn incremental_from(mut self, piece: &Piece) -> ExportCursor {
        self.request.since_ts = piece.until;
        self.request.sum_only = is_raw(piece.space);

        self.old_spans = piece.spans.iter().rev().cloned().collect();
        if self.old_spans.is_empty() {
            self.old_spans.push(Span {
                end: piece.end.clone(),
                sum: Some(piece.sum()),
                ..Span::default()
            });
        }
        self
    }

    /// Reads pages until they fill a file or the range ends. Returns the file, unless they were empty.
    ///
    /// `ts` is the backup's timestamp. `holders` are the start keys of the cut's next regions, with their stores.
    pub(crate) async fn next_file(
        &mut self,
        client: &Client,
        repository: &Repository,
        ts: u64,
        holders: &[(Vec<u8>, u64)],
        meter: &ProgressMeter<'_>,
    ) -> Result<Option<DataFile>> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for _ in 0..FILE_PAGES_MAX {
            let request = self.next_request();
            let holder = holders.iter().rfind(|(start, _)| *start <= request.start);
            let page = if skip_tenants(&request.start) != request.start {
                empty_page_of_tenants(&request)
            } else if is_raw(request.space())
                && let Some((_, store)) = holder
            {
                client.export_cut(StoreId::new(*store), request).await?
            } else {
                client.export_versions(request).await?
            };
            meter.consume(page.read_bytes).await;

            let page_records = self.add_page(page);
            for record in &page_records {
                bytes += size_of_record(record) + RECORD_OVERHEAD_BYTES;
            }
            records.extend(page_records);
            if self.is_done || bytes >= FILE_BYTES {
                break;
            }
        }

        if records.is_empty() || self.has_unknown_changes {
            Ok(None)
        } else {
            repository.write_records(ts, records).await.map(Some)
        }
    }

    /// Returns the request for the next page, with the old spans that the store may skip.
    fn next_request(&self) -> ExportRequest {
        let mut request = self.request.clone();
        request.spans = self.old_spans.iter().rev().take(REQUEST_SPANS_MAX).cloned().collect();
        if let Some(first) = request.spans.first_mut() {
            request.end = first.end.clone();
            // A span that was partly read cannot be skipped any more.
            if self.span_sum.is_some() {
                first.sum = None;
            }
        }
        request
    }

    /// Advances the cursor past a page, and returns the page's records.
    fn add_page(&mut self, page: ExportResponse) -> Vec<Record> {
        let ExportResponse { mut records, next, sum, position, read_bytes, .. } = page;
        // A slice of the response would keep all of it in memory for as long as the manifest.
        let next = Bytes::copy_from_slice(&next);

        // The store has either skipped some unchanged spans, which are carried over, or read one page.
        for _ in 0..page.unchanged_spans {
            let Some(old_span) = self.old_spans.pop() else { break };
            let position = old_span.position.zip(position).map(|(previous, current)| Position {
                applied_index: current.applied_index,
                ..previous
            });
            self.sum_since += old_span.sum.unwrap_or_default();
            self.push_span(Span { position, ..old_span });
        }
        if page.unchanged_spans == 0 {
            self.sum_since += page.sum_since.unwrap_or_default();
            self.push_span(Span { end: next.clone(), sum, position, read_bytes });
            self.compare_with_old_span(&next, sum.unwrap_or_default(), page.has_all_changes);
        }

        // Raw pairs have no commit timestamps. A change gets the backup's timestamp, which hides it from earlier
        // moments.
        if self.request.sum_only {
            for record in &mut records {
                record.commit_ts = self.request.ts;
            }
        }

        self.is_done = next == self.request.end || self.has_unknown_changes;
        self.request.start = next;
        self.request.resume_ts = page.resume_ts;
        records
    }

    /// Adds a page to the sum of the current old span. At the end of that span, checks for changes that the store could
    /// not list.
    fn compare_with_old_span(&mut self, next: &Bytes, sum: Sum, has_all_changes: bool) {
        *self.span_sum.get_or_insert_default() += sum;
        self.needs_comparison |= self.request.sum_only && !has_all_changes;

        if let Some(old) = self.old_spans.pop_if(|old| old.end == next) {
            let differs = self.span_sum.take() != old.sum;
            self.has_unknown_changes = std::mem::take(&mut self.needs_comparison) && differs;
        }
    }

    /// Appends a span, or merges it into the last one.
    fn push_span(&mut self, span: Span) {
        self.sum += span.sum.unwrap_or_default();

        let source = |span: &Span| span.position.map(|position| position.source);
        // A span must not end amid the versions of a key, whatever its size.
        let is_amid_key = self.request.resume_ts != 0;
        let should_merge = |last: &Span| {
            is_amid_key
                || (source(last) == source(&span)
                    && last.read_bytes + span.read_bytes <= SPAN_BYTES_MAX)
        };
        let Some(last) = self.spans.last_mut().filter(|last| should_merge(last)) else {
            self.spans.push(span);
            return;
        };

        *last.sum.get_or_insert_default() += span.sum.unwrap_or_default();
        last.end = span.end;
        last.read_bytes += span.read_bytes;
        last.position = merge_positions(last.position, span.position);
    }
}

/// Returns a position that is valid only as long as both given positions are. Returns `None` unless they have
/// the same source.
fn merge_positions(first: Option<Position>, second: Option<Position>) -> Option<Position> {
    let first = first?;
    let second = second?;
    if first.source != second.source {
        return None;
    }

    // An expiry time of 0 means that no pair expires.
    let next_expiry =
        [first.next_expiry, second.next_expiry].into_iter().filter(|time| *time != 0).min();
    Some(Position {
        source: first.source,
        applied_index: first.applied_index.min(second.applied_index),
        last_expiry: first.last_expiry.max(second.last_expiry),
        next_expiry: next_expiry.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use skerry_proto::backuppb::Space;

    use super::*;

    fn page(next: &'static str, position: Position) -> ExportResponse {
        ExportResponse {
            next: next.into(),
            sum: Some(Sum { pairs: 1, hash: 1 }),
            position: Some(position),
            ..Default::default()
        }
    }

    #[test]
    fn a_span_keeps_a_position_only_if_all_its_pages_agree() {
        let at = |source, applied_index, last_expiry, next_expiry| Position {
            source,
            applied_index,
            last_expiry,
            next_expiry,
        };
        let mut cursor = ExportCursor::default();

        cursor.add_page(page("a", at(1, 7, 10, 0)));
        cursor.add_page(page("b", at(1, 9, 0, 20)));
        cursor.add_page(ExportResponse { resume_ts: 5, ..page("c", at(2, 9, 0, 0)) });
        cursor.add_page(page("", at(3, 9, 0, 0)));

        let positions: Vec<_> = cursor.spans.iter().map(|span| span.position).collect();
        assert_eq!(positions, [Some(at(1, 7, 10, 20)), None]);
    }

    #[test]
    fn a_raw_span_needs_a_full_comparison_unless_all_its_changes_are_known() {
        for (hash, has_all_changes, is_unknown) in
            [(2, false, false), (3, true, false), (3, false, true)]
        {
            let mut cursor = ExportCursor::default().incremental_from(&Piece {
                space: Space::Raw,
                pairs: 2,
                hash,
                ..Piece::default()
            });

            cursor.add_page(ExportResponse { has_all_changes, ..page("a", Position::default()) });
            assert_eq!(cursor.next_request().spans[0].sum, None, "its rest cannot be skipped");

            cursor.add_page(ExportResponse {
                has_all_changes: true,
                ..page("", Position::default())
            });
            assert_eq!(cursor.has_unknown_changes, is_unknown);
        }
    }
}
