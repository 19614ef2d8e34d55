//! Iterates over the live pairs of a range, one bounded slice at a time. Used by scans and checksums.

use std::ops::ControlFlow;

use bytes::Bytes;
use skerry_raftstore::engine::empty_ranges::{ScanTarget, SkippingCursor};
use skerry_raftstore::engine::{ColumnFamily, Cursor, KeyRange};

use super::key::RawKeyCodec;
use super::value;
use crate::error::Result;
use crate::storage::RegionView;
use crate::storage::read_pool::{FIRST_SLICE_PAIRS, SLICE_BYTES, SLICE_PAIRS};

/// The progress of a scan through one range.
#[derive(Clone)]
pub(super) struct RangeScanner {
    /// The data keys not yet visited.
    remaining: KeyRange,
    reverse: bool,
    /// The most pairs that the next slice may read.
    pairs_max: usize,
}

impl RangeScanner {
    /// Starts a scan of a request's range, clamped to the region. Returns `None` for an empty range. In a reverse scan,
    /// `start` is the upper bound.
    ///
    /// A forward scan must start in the region, because clients route it by its start. They route a reverse scan by
    /// either bound, so it only has to overlap the region.
    pub(super) fn new(
        view: &RegionView,
        codec: RawKeyCodec,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Result<Option<RangeScanner>> {
        let (low, high) = if reverse { (end, start) } else { (start, end) };
        let range = codec.encode_range(low, high)?.clamp(&view.region, codec.space, !reverse)?;
        Ok(range.map(|remaining| RangeScanner { remaining, reverse, pairs_max: FIRST_SLICE_PAIRS }))
    }

    /// Calls `visit` with the data key and user value of each live pair in the next slice. Returns `true` if the range
    /// is exhausted or `visit` stopped the scan.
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
            &*view.data,
            ScanTarget::Keys(ColumnFamily::Raw),
            &self.remaining,
            now_seconds,
            self.reverse,
        );
        let mut is_valid = cursor.seek_to_start()?;
        let mut pairs_read = 0;
        let mut bytes_read = 0;
        let is_finished = loop {
            if !is_valid {
                break true;
            }

            let (user_value, expiry) = value::split(cursor.value())?;
            pairs_read += 1;
            bytes_read += cursor.key().len() + cursor.value().len();
            if value::is_live(expiry, now_seconds)? {
                let flow = visit(cursor.key(), user_value)?;
                cursor.mark_live();
                if flow.is_break() {
                    break true;
                }
            } else {
                // Let later scans skip the expired pair.
                cursor.mark_dead(expiry.expect("an expired pair has an expiry time"));
            }

            // The next slice opens a new cursor, so remember where it must resume.
            if pairs_read >= self.pairs_max || bytes_read >= SLICE_BYTES {
                self.pairs_max = SLICE_PAIRS;
                cursor.pause_after(cursor.key());
                let last_key = cursor.key();
                if self.reverse {
                    self.remaining.end = Bytes::copy_from_slice(last_key);
                } else {
                    // The first key after `last_key`.
                    self.remaining.start = [last_key, &[0]].concat().into();
                }
                break false;
            }
            is_valid = cursor.advance()?;
        };

        view.reads.record(pairs_read as u64, bytes_read as u64);
        Ok(is_finished)
    }
}
