//! RawScan and RawBatchScan: the first pairs of one or more ranges, forward or in reverse.
//!
//! A range that ends outside the region is clamped, and the client continues in the next region. Each range yields
//! `limit` pairs, or fewer only if it has no more. As in TiKV, an open-ended range stops at the start of the next
//! range, if that lies ahead of it.

use std::collections::VecDeque;
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use skerry_proto::kvrpcpb::{KeyRange, KvPair};

use super::RawStore;
use super::get::BoundedPairs;
use super::key::RawKeyCodec;
use super::range_scanner::RangeScanner;
use crate::account::ResponseSize;
use crate::error::Result;
use crate::storage::read_pool::ReadJob;
use crate::storage::{RegionView, RequestContext};

/// A scan request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// A reverse range starts at its exclusive upper bound, and ends at its inclusive lower bound.
    pub ranges: Vec<KeyRange>,
    /// The most pairs per range; 0 returns nothing.
    pub limit: u32,
    /// Leaves the values empty.
    pub key_only: bool,
    pub reverse: bool,
}

impl Scan {
    /// Returns the effective end of the range at `index`: an open-ended range stops where the next one starts.
    fn range_end(&self, index: usize) -> &[u8] {
        let KeyRange { start_key: start, end_key: end } = &self.ranges[index];
        if !end.is_empty() {
            return end;
        }
        let Some(KeyRange { start_key: next_start, .. }) = self.ranges.get(index + 1) else {
            return end;
        };

        let is_next_ahead = if self.reverse {
            // A reverse range without a start begins above all keys.
            !next_start.is_empty() && (start.is_empty() || next_start < start)
        } else {
            start < next_start
        };
        if is_next_ahead { next_start } else { end }
    }
}

impl RawStore {
    /// Returns the pairs of each range in turn, all from one view.
    pub async fn scan(
        &self,
        context: &RequestContext,
        family: &str,
        scan: Scan,
    ) -> Result<Vec<KvPair>> {
        let codec = self.check_request(context, family)?;
        let now_seconds = self.now_seconds();
        let view = self.storage.async_snapshot(context).await?;

        let mut scanners = VecDeque::with_capacity(scan.ranges.len());
        for (index, range) in scan.ranges.iter().enumerate() {
            let end = scan.range_end(index);
            scanners.extend(RangeScanner::new(&view, codec, &range.start_key, end, scan.reverse)?);
        }
        if scanners.is_empty() || scan.limit == 0 {
            return Ok(Vec::new());
        }

        let size = ResponseSize::new(self.limits.response_bytes_max);
        let job = ScanJob {
            view,
            scanners,
            codec,
            now_seconds,
            limit: scan.limit,
            key_only: scan.key_only,
            pairs_in_range: 0,
            response: BoundedPairs { pairs: Vec::new(), size },
        };
        if job.scanners.len() == 1 {
            self.read_pool.run_short_first(move || job.clone()).await
        } else {
            self.read_pool.run(job).await
        }
    }
}

/// Scans the ranges of a request, one slice at a time.
#[derive(Clone)]
struct ScanJob {
    view: RegionView,
    /// The unfinished ranges. The first is in progress.
    scanners: VecDeque<RangeScanner>,
    codec: RawKeyCodec,
    now_seconds: u64,
    limit: u32,
    key_only: bool,
    /// The number of pairs in the response that come from the current range.
    pairs_in_range: u32,
    response: BoundedPairs,
}

impl ReadJob for ScanJob {
    type Output = Vec<KvPair>;

    fn run_slice(&mut self) -> Result<Option<Vec<KvPair>>> {
        let Some(scanner) = self.scanners.front_mut() else {
            return Ok(Some(mem::take(&mut self.response.pairs)));
        };

        let is_finished = scanner.scan_slice(&self.view, self.now_seconds, |key, user_value| {
            let value =
                if self.key_only { Bytes::new() } else { Bytes::copy_from_slice(user_value) };
            self.response.push(self.codec.decode_key(key)?, value)?;
            self.pairs_in_range += 1;
            let is_at_limit = self.pairs_in_range == self.limit;
            Ok(if is_at_limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;

        if is_finished {
            self.scanners.pop_front();
            self.pairs_in_range = 0;
        }
        Ok(self.scanners.is_empty().then(|| mem::take(&mut self.response.pairs)))
    }
}
