//! Finds what has changed since an earlier backup without reading pairs, for [`crate::raw::export`] and
//! [`crate::txn::commands::export`]. It asks the [`ChangeLog`], and adds the two changes that bypass raft: expiry and
//! `UnsafeDestroyRange`.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use skerry_base::time::{SystemClock, now_seconds, splitmix64};
use skerry_proto::backuppb::{ExportResponse, Position, Span};
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::Result;
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::shared::changes::ChangeLog;

use crate::storage::RegionView;
use crate::storage::destroyed_ranges::last_destroyed_at;

/// A destruction is noted before it begins. For this long, a view with the note may still have the destroyed keys.
const DESTRUCTION_SECONDS_MAX: u64 = 3_600;
/// A compaction takes expired pairs from views too, so none may expire while a page is read.
const PAGE_SECONDS_MAX: u64 = 60;
/// The most spans that one request skips.
const SPANS_MAX: usize = 64;

/// One view, as a backup reads it.
pub(crate) struct IncrementalExport<'a> {
    log: &'a ChangeLog,
    view: &'a RegionView,
    family: ColumnFamily,
    space: DataSpace,
    now_seconds: u64,
    pub(crate) position: Option<Position>,
}

impl<'a> IncrementalExport<'a> {
    /// `now_seconds` matters only for raw pairs.
    pub(crate) fn new(
        log: &'a ChangeLog,
        view: &'a RegionView,
        family: ColumnFamily,
        space: DataSpace,
        now_seconds: u64,
    ) -> Result<IncrementalExport<'a>> {
        Ok(IncrementalExport {
            log,
            view,
            family,
            space,
            now_seconds,
            position: view_position(log, view)?,
        })
    }

    /// Returns the page that skips the unchanged ones among the first `spans`, if there are any.
    pub(crate) fn skip_unchanged(&self, start: &Bytes, spans: &[Span]) -> Option<ExportResponse> {
        let mut page =
            ExportResponse { next: start.clone(), position: self.position, ..Default::default() };
        for span in spans.iter().take(SPANS_MAX) {
            if span.sum.is_none()
                || self.changed_keys(&page.next, span).is_none_or(|keys| !keys.is_empty())
            {
                break;
            }
            (page.next, page.unchanged_spans) = (span.end.clone(), page.unchanged_spans + 1);
        }
        (page.unchanged_spans > 0).then_some(page)
    }

    /// Returns the data keys that have changed in a span from `start` on, if all of them are known.
    pub(crate) fn changed_keys(&self, start: &[u8], span: &Span) -> Option<BTreeSet<Bytes>> {
        let then = span.position.filter(|then| {
            self.position.is_some_and(|now| is_continuation(&now, then, self.now_seconds))
        })?;
        let inside = self
            .view
            .region
            .bounds()
            .clamp(&KeyBounds::new(start, &span.end))
            .filter(|it| it.end == span.end)?;
        let (start, end) = self.space.range(inside.start, inside.end);
        self.log.keys_since(
            self.view.region.region_id(),
            then.applied_index,
            self.family,
            &KeyRange { start, end },
        )
    }
}

/// Whether only log entries lie between two positions.
fn is_continuation(now: &Position, then: &Position, now_seconds: u64) -> bool {
    now.source == then.source
        && now.applied_index >= then.applied_index
        && then.last_expiry <= now_seconds
        && (then.next_expiry == 0 || now_seconds + PAGE_SECONDS_MAX < then.next_expiry)
}

fn view_position(
    log: &ChangeLog,
    RegionView { view, region, .. }: &RegionView,
) -> Result<Option<Position>> {
    let destroyed_at = last_destroyed_at(&**view)?;
    if destroyed_at
        .is_some_and(|at| now_seconds(&SystemClock).abs_diff(at) < DESTRUCTION_SECONDS_MAX)
    {
        return Ok(None);
    }
    let state = view
        .get(ColumnFamily::Raft, &keys::apply_state(region.id))?
        .and_then(|it| RaftApplyState::decode(it).ok());
    Ok(log.log_id(region.region_id()).zip(state).map(|(id, state)| {
        let parts = [region.id, region.epoch().version, destroyed_at.unwrap_or(0)];
        let source = parts.into_iter().fold(id, |source, part| splitmix64(source ^ part));
        Position { source, applied_index: state.applied_index, ..Position::default() }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_source_an_older_view_and_expiry_are_changes() {
        let then = Position { source: 1, applied_index: 7, last_expiry: 100, next_expiry: 1_000 };
        assert_eq!(
            [99, 100, 939, 940].map(|seconds| is_continuation(&then, &then, seconds)),
            [false, true, true, false]
        );
        assert!(!is_continuation(&Position { source: 2, ..then }, &then, 100));
        assert!(!is_continuation(&Position { applied_index: 6, ..then }, &then, 100));
    }
}
