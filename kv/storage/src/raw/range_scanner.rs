//! Iterates over the live pairs of a range, one bounded slice at a time. Used by scans and checksums.

use std::ops::ControlFlow;

use bytes::Bytes;
use skerry_raftstore::engine::empty_ranges::{ScanTarget, SkippingCursor};
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange};

use super::key::RawKeyCodec;
use super::value;
use crate::error::{Error, Refusal, Result};
use crate::storage::read_pool::{FIRST_SLICE_PAIRS, SLICE_BYTES, SLICE_PAIRS};
use crate::storage::{RegionView, clamp_to_region};

/// A walk through one range.
#[derive(Clone)]
pub(super) struct RangeScanner {
    /// The data keys not yet visited.
    remaining: KeyRange,
    reverse: bool,
    /// The length of the next slice.
    pairs_max: usize,
}

impl RangeScanner {
    /// Starts a walk over a request's range, clamped to the region. Returns `None` for an empty range. In a reverse
    /// walk, `start` is the upper bound.
    ///
    /// A forward walk must start in the region, because clients route it by its start. They route a reverse walk by
    /// either bound, so it only has to overlap the region.
    pub(super) fn new(
        view: &RegionView,
        keys: RawKeyCodec,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Result<Option<RangeScanner>> {
        let (low, high) = if reverse { (end, start) } else { (start, end) };
        let range = keys.encode_range(low, high)?;
        if range.bounds().is_empty() {
            return Ok(None);
        }
        let begins_inside = reverse || view.region.contains_key(&range.start);
        match clamp_to_region(&view.region, keys.space, &range.bounds()) {
            Some(remaining) if begins_inside => {
                Ok(Some(RangeScanner { remaining, reverse, pairs_max: FIRST_SLICE_PAIRS }))
            }
            _ => Err(Error::Refused(Refusal::KeyNotInRegion {
                key: range.start,
                region: view.region.clone(),
            })),
        }
    }

    /// Calls `visit` with the data key and user value of each live pair in the next slice. Returns `true` if the range
    /// is exhausted or `visit` stopped the walk.
    pub(super) fn scan_slice(
        &mut self,
        view: &RegionView,
        now_seconds: u64,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<bool> {
        if self.remaining.is_empty() {
            return Ok(true);
        }
        let mut cursor = SkippingCursor::new(
            &*view.view,
            ScanTarget::Keys(ColumnFamily::Raw),
            &self.remaining,
            now_seconds,
            self.reverse,
        );
        let mut valid = cursor.seek_to_start()?;
        let mut pairs = 0;
        let mut bytes = 0;
        let is_over = loop {
            if !valid {
                break true;
            }
            let (user, expiry) = value::split(cursor.value())?;
            pairs += 1;
            bytes += cursor.key().len() + cursor.value().len();
            if value::is_live(expiry, now_seconds)? {
                let flow = visit(cursor.key(), user)?;
                cursor.mark_live();
                if flow.is_break() {
                    break true;
                }
            } else {
                cursor.mark_dead(expiry.expect("it has expired"));
            }
            if pairs >= self.pairs_max || bytes >= SLICE_BYTES {
                self.pairs_max = SLICE_PAIRS;
                cursor.pause_after(cursor.key());
                let last = cursor.key();
                if self.reverse {
                    self.remaining.end = Bytes::copy_from_slice(last);
                } else {
                    // The first key after `last`.
                    self.remaining.start = [last, &[0]].concat().into();
                }
                break false;
            }
            valid = cursor.advance()?;
        };
        view.reads.record(pairs as u64, bytes as u64);
        Ok(is_over)
    }
}
