//! Reads a range from the stores page by page, and writes its files. Used by `export`.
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
/// It also ends after this many pages, so that no file takes long.
pub(crate) const FILE_PAGES_MAX: usize = 64;
/// Two full pages. A store reads this much for one changed key, and a manifest has about 80 bytes for it.
const SPAN_BYTES_MAX: u64 = 5 << 19;
/// The most spans in one request.
const REQUEST_SPANS_MAX: usize = 16;

/// How far a range has been read.
#[derive(Clone, prost::Message)]
pub(crate) struct ExportCursor {
    /// For the rest of the range.
    #[prost(message, required, tag = 1)]
    pub(crate) request: ExportRequest,
    #[prost(bool)]
    pub(crate) is_done: bool,
    /// What the pages so far add up to.
    #[prost(message, required)]
    pub(crate) sum: Sum,
    #[prost(message, required)]
    pub(crate) sum_since: Sum,
    #[prost(message, repeated)]
    pub(crate) spans: Vec<Span>,
    /// The previous backup's spans that are still to come, the next one last.
    #[prost(message, repeated)]
    old_spans: Vec<Span>,
    /// The sum so far of an old span that takes several pages, and whether only the sum can show its changes.
    #[prost(message, optional)]
    span_sum: Option<Sum>,
    #[prost(bool)]
    is_compared: bool,
    /// Raw pairs have changed, and the store does not know which. The rest was not read.
    #[prost(bool)]
    pub(crate) has_unknown_changes: bool,
}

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

    /// Reads only what `piece` lacks.
    pub(crate) fn incremental_from(mut self, piece: &Piece) -> ExportCursor {
        (self.request.since_ts, self.request.sum_only) = (piece.until, is_raw(piece.space));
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
            let page = match holder.filter(|_| is_raw(request.space())) {
                _ if skip_tenants(&request.start) != request.start => {
                    empty_page_of_tenants(&request)
                }
                Some((_, store)) => client.export_cut(StoreId::new(*store), request).await?,
                None => client.export_versions(request).await?,
            };
            meter.consume(page.read_bytes).await;
            let page = self.add_page(page);
            bytes += page.iter().map(|it| size_of_record(it) + RECORD_OVERHEAD_BYTES).sum::<u64>();
            records.extend(page);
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

    fn next_request(&self) -> ExportRequest {
        let mut request = self.request.clone();
        request.spans = self.old_spans.iter().rev().take(REQUEST_SPANS_MAX).cloned().collect();
        if let Some(first) = request.spans.first_mut() {
            request.end = first.end.clone();
            first.sum = first.sum.filter(|_| self.span_sum.is_none());
        }
        request
    }

    fn add_page(&mut self, page: ExportResponse) -> Vec<Record> {
        let ExportResponse { mut records, next, sum, position, read_bytes, .. } = page;
        // A slice of the response would keep all of it in memory for as long as the manifest.
        let next = Bytes::copy_from_slice(&next);
        for _ in 0..page.unchanged_spans {
            let Some(old) = self.old_spans.pop() else { break };
            let position = old
                .position
                .zip(position)
                .map(|(then, now)| Position { applied_index: now.applied_index, ..then });
            self.sum_since += old.sum.unwrap_or_default();
            self.push_span(Span { position, ..old });
        }
        if page.unchanged_spans == 0 {
            self.sum_since += page.sum_since.unwrap_or_default();
            self.push_span(Span { end: next.clone(), sum, position, read_bytes });
            self.compare_with_old_span(&next, sum.unwrap_or_default(), page.has_all_changes);
        }
        if self.request.sum_only {
            for record in records.iter_mut() {
                record.commit_ts = self.request.ts;
            }
        }
        self.is_done = next == self.request.end || self.has_unknown_changes;
        (self.request.start, self.request.resume_ts) = (next, page.resume_ts);
        records
    }

    /// Counts a page towards its old span.
    fn compare_with_old_span(&mut self, next: &Bytes, sum: Sum, has_all_changes: bool) {
        *self.span_sum.get_or_insert_default() += sum;
        self.is_compared |= self.request.sum_only && !has_all_changes;
        if let Some(old) = self.old_spans.pop_if(|old| old.end == next) {
            let differs = self.span_sum.take() != old.sum;
            self.has_unknown_changes = std::mem::take(&mut self.is_compared) && differs;
        }
    }

    fn push_span(&mut self, span: Span) {
        self.sum += span.sum.unwrap_or_default();
        let source = |span: &Span| span.position.map(|position| position.source);
        // No span ends amid the versions of a key.
        let joins = |last: &Span| {
            self.request.resume_ts != 0
                || source(last) == source(&span)
                    && last.read_bytes + span.read_bytes <= SPAN_BYTES_MAX
        };
        let Some(last) = self.spans.last_mut().filter(|last| joins(last)) else {
            return self.spans.push(span);
        };
        *last.sum.get_or_insert_default() += span.sum.unwrap_or_default();
        (last.end, last.read_bytes) = (span.end, last.read_bytes + span.read_bytes);
        let both =
            last.position.zip(span.position).filter(|(one, other)| one.source == other.source);
        last.position = both.map(|(one, other)| Position {
            source: one.source,
            applied_index: one.applied_index.min(other.applied_index),
            last_expiry: one.last_expiry.max(other.last_expiry),
            next_expiry: [one.next_expiry, other.next_expiry]
                .into_iter()
                .filter(|at| *at != 0)
                .min()
                .unwrap_or(0),
        });
    }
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
    fn a_span_holds_only_while_all_its_pages_do() {
        let at = |source, applied_index, last_expiry, next_expiry| Position {
            source,
            applied_index,
            last_expiry,
            next_expiry,
        };
        let mut pages = ExportCursor::default();
        pages.add_page(page("a", at(1, 7, 10, 0)));
        pages.add_page(page("b", at(1, 9, 0, 20)));
        pages.add_page(ExportResponse { resume_ts: 5, ..page("c", at(2, 9, 0, 0)) });
        pages.add_page(page("", at(3, 9, 0, 0)));
        assert_eq!(
            Vec::from_iter(pages.spans.iter().map(|span| span.position)),
            [Some(at(1, 7, 10, 20)), None]
        );
    }

    #[test]
    fn a_raw_span_is_compared_whole_unless_all_its_changes_are_known() {
        for (hash, has_all_changes, is_unknown) in
            [(2, false, false), (3, true, false), (3, false, true)]
        {
            let mut pages = ExportCursor::default().incremental_from(&Piece {
                space: Space::Raw,
                pairs: 2,
                hash,
                ..Piece::default()
            });
            pages.add_page(ExportResponse { has_all_changes, ..page("a", Position::default()) });
            assert_eq!(pages.next_request().spans[0].sum, None, "its rest cannot be skipped");
            pages.add_page(ExportResponse {
                has_all_changes: true,
                ..page("", Position::default())
            });
            assert_eq!(pages.has_unknown_changes, is_unknown);
        }
    }
}
