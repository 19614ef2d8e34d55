//! Finds what has changed since an earlier backup without reading pairs, for [`crate::raw::export`] and
//! [`crate::txn::commands::export`]. It consults the [`ChangeLog`], and accounts for the two changes that bypass raft:
//! expiry and `UnsafeDestroyRange`.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use skerry_base::time::{SystemClock, now_seconds, splitmix64};
use skerry_proto::backuppb::{ExportResponse, Position, Span};
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::Result;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::shared::changes::ChangeLog;

use crate::storage::RegionView;
use crate::storage::destroyed_ranges::last_destroyed_at;

/// A range is recorded as destroyed before its keys are removed. For this long afterwards, a view may still have them.
const DESTRUCTION_SECONDS_MAX: u64 = 3_600;
/// The time allowed for reading a page. Compaction removes expired pairs even from open views, so a span counts as
/// changed if one of its pairs expires within this time.
const PAGE_SECONDS_MAX: u64 = 60;
/// The most spans that one request skips.
const SPANS_MAX: usize = 64;

/// Compares one view of a region with the *spans* of an earlier backup: key ranges of a page or two each.
pub(crate) struct IncrementalExport<'a> {
    log: &'a ChangeLog,
    view: &'a RegionView,
    family: ColumnFamily,
    space: DataSpace,
    now_seconds: u64,
    /// The view's position in the region's history; `None` if changes cannot be tracked for this view.
    pub(crate) position: Option<Position>,
}

impl<'a> IncrementalExport<'a> {
    /// Prepares the comparison for `view`. `now_seconds` matters only for raw pairs, which can expire.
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

    /// Returns a page that skips the leading unchanged `spans`, or `None` if the first span must be read.
    pub(crate) fn skip_unchanged(&self, start: &Bytes, spans: &[Span]) -> Option<ExportResponse> {
        let mut page =
            ExportResponse { next: start.clone(), position: self.position, ..Default::default() };
        for span in spans.iter().take(SPANS_MAX) {
            let is_unchanged = span.sum.is_some()
                && self.changed_keys(&page.next, span).is_some_and(|keys| keys.is_empty());
            if !is_unchanged {
                break;
            }

            page.next = span.end.clone();
            page.unchanged_spans += 1;
        }
        (page.unchanged_spans > 0).then_some(page)
    }

    /// Returns the data keys that have changed in a span from `start` on, if all of them are known.
    pub(crate) fn changed_keys(&self, start: &[u8], span: &Span) -> Option<BTreeSet<Bytes>> {
        let earlier = span.position?;
        let current = self.position?;
        if !is_continuation(&current, &earlier, self.now_seconds) {
            return None;
        }

        // The region's log cannot vouch for a span that extends beyond the region.
        let region = &self.view.region;
        let bounds = region.bounds().clamp(&KeyBounds::new(start, &span.end))?;
        if bounds.end != span.end {
            return None;
        }

        let range = self.space.range(bounds.start, bounds.end);
        self.log.keys_since(region.region_id(), earlier.applied_index, self.family, &range)
    }
}

/// Whether log entries account for all changes between two positions: both belong to the same history, and no pair has
/// expired or been revived by a clock change since the earlier one.
fn is_continuation(current: &Position, earlier: &Position, now_seconds: u64) -> bool {
    current.source == earlier.source
        && current.applied_index >= earlier.applied_index
        && earlier.last_expiry <= now_seconds
        && (earlier.next_expiry == 0 || now_seconds + PAGE_SECONDS_MAX < earlier.next_expiry)
}

/// Returns the position of a view, or `None` if a range may still be being destroyed or the region is not tracked.
fn view_position(
    log: &ChangeLog,
    RegionView { data: view, region, .. }: &RegionView,
) -> Result<Option<Position>> {
    let destroyed_at = last_destroyed_at(&**view)?;
    if destroyed_at
        .is_some_and(|at| now_seconds(&SystemClock).abs_diff(at) < DESTRUCTION_SECONDS_MAX)
    {
        return Ok(None);
    }

    let state = view
        .get(ColumnFamily::Raft, &keys::apply_state(region.id))?
        .and_then(|bytes| RaftApplyState::decode(bytes).ok());
    let (Some(log_id), Some(state)) = (log.log_id(region.region_id()), state) else {
        return Ok(None);
    };

    // Positions are comparable only while all of these stay the same.
    let parts = [region.id, region.epoch().version, destroyed_at.unwrap_or(0)];
    let source = parts.into_iter().fold(log_id, |source, part| splitmix64(source ^ part));
    Ok(Some(Position { source, applied_index: state.applied_index, ..Position::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_source_an_older_view_or_an_expiry_counts_as_a_change() {
        let then = Position { source: 1, applied_index: 7, last_expiry: 100, next_expiry: 1_000 };
        assert_eq!(
            [99, 100, 939, 940].map(|seconds| is_continuation(&then, &then, seconds)),
            [false, true, true, false]
        );
        assert!(!is_continuation(&Position { source: 2, ..then }, &then, 100));
        assert!(!is_continuation(&Position { applied_index: 6, ..then }, &then, 100));
    }
}
