//! Iterates over the live pairs of a range, one bounded slice at a time. Used by scans and checksums.

use std::ops::ControlFlow;

use bytes::Bytes;
use skerry_raftstore::engine::empty_ranges::{SkippingCursor, Subject};
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange};

use super::key::KeyForm;
use super::value;
use crate::error::{Error, Refusal, Result};
use crate::storage::read_pool::{FIRST_SLICE_PAIRS, SLICE_BYTES, SLICE_PAIRS};
use crate::storage::{RegionView, clamp};

/// A walk through one range.
#[derive(Clone)]
pub(super) struct Walk {
    /// The data keys not yet visited.
    remaining: KeyRange,
    reverse: bool,
    /// The length of the next slice.
    pairs_max: usize,
}

impl Walk {
    /// Starts a walk over a request's range, clamped to the region. Returns `None` for an empty range. In a reverse
    /// walk, `start` is the upper bound.
    ///
    /// A forward walk must start in the region, because clients route it by its start. They route a reverse walk by
    /// either bound, so it only has to overlap the region.
    pub(super) fn over(
        view: &RegionView,
        keys: KeyForm,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Result<Option<Walk>> {
        let (low, high) = if reverse { (end, start) } else { (start, end) };
        let range = keys.range(low, high)?;
        if range.bounds().is_empty() {
            return Ok(None);
        }
        let begins_inside = reverse || view.region.contains_key(&range.start);
        match clamp(&view.region, keys.space, &range.bounds()) {
            Some(remaining) if begins_inside => {
                Ok(Some(Walk { remaining, reverse, pairs_max: FIRST_SLICE_PAIRS }))
            }
            _ => Err(Error::Refused(Refusal::KeyNotInRegion {
                key: range.start,
                region: view.region.clone(),
            })),
        }
    }

    /// Calls `visit` with the data key and user value of each live pair in the next slice. Returns `true` if the range
    /// is exhausted or `visit` stopped the walk.
    pub(super) fn slice(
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
            Subject::Keys(ColumnFamily::Raw),
            &self.remaining,
            now_seconds,
            self.reverse,
        );
        let mut valid = cursor.begin()?;
        let (mut pairs, mut bytes) = (0, 0);
        let is_over = loop {
            if !valid {
                break true;
            }
            let (user, expiry) = value::split(cursor.value())?;
            pairs += 1;
            bytes += cursor.key().len() + cursor.value().len();
            if value::is_live(expiry, now_seconds)? {
                let flow = visit(cursor.key(), user)?;
                cursor.live();
                if flow.is_break() {
                    break true;
                }
            } else {
                cursor.dead(expiry.expect("it has expired"));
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
        view.reads.count(pairs as u64, bytes as u64);
        Ok(is_over)
    }
}
