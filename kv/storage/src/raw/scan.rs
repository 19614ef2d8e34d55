//! RawScan and RawBatchScan: the first pairs of one or more ranges, forward or in reverse.
//!
//! A range that ends outside the region is clamped, and the client continues in the next region. Each range yields
//! `limit` pairs, or fewer only if it has no more. As in TiKV, an open-ended range stops at the start of the next
//! range, if that lies ahead of it.

use std::collections::VecDeque;
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use skerry_proto::kvrpcpb::KvPair;

use super::RawStore;
use super::get::BoundedPairs;
use super::key::KeyForm;
use super::walk::Walk;
use crate::error::Result;
use crate::storage::account::ReplySize;
use crate::storage::read_pool::ReadJob;
use crate::storage::{RegionView, RequestContext};

/// A scan request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// The start and end of each range. A reverse range starts at its exclusive upper bound and ends at its inclusive
    /// lower bound.
    pub ranges: Vec<(Bytes, Bytes)>,
    /// The most pairs per range; 0 returns nothing.
    pub limit: u32,
    /// Leaves the values empty.
    pub key_only: bool,
    pub reverse: bool,
}

impl Scan {
    /// Returns the effective end of the range at index `at`.
    fn end_of(&self, at: usize) -> &[u8] {
        let (start, end) = &self.ranges[at];
        let Some((next, _)) = self.ranges.get(at + 1).filter(|_| end.is_empty()) else {
            return end;
        };
        let comes_after = match self.reverse {
            // A reverse range without a start begins above all keys.
            true => !next.is_empty() && (start.is_empty() || next < start),
            false => start < next,
        };
        if comes_after { next } else { end }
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
        let keys = self.admit(context, family)?;
        let now_seconds = self.now_seconds();
        let view = self.storage.async_snapshot(context).await?;
        let mut walks = VecDeque::with_capacity(scan.ranges.len());
        for (at, (start, _)) in scan.ranges.iter().enumerate() {
            walks.extend(Walk::over(&view, keys, start, scan.end_of(at), scan.reverse)?);
        }
        if walks.is_empty() || scan.limit == 0 {
            return Ok(Vec::new());
        }
        let size = ReplySize::new(self.limits.reply_bytes_max);
        let job = ScanJob {
            view,
            walks,
            keys,
            now_seconds,
            limit: scan.limit,
            key_only: scan.key_only,
            taken: 0,
            reply: BoundedPairs { pairs: Vec::new(), size },
        };
        match job.walks.len() {
            1 => self.reads.run_short_first(move || job.clone()).await,
            _ => self.reads.run(job).await,
        }
    }
}

#[derive(Clone)]
struct ScanJob {
    view: RegionView,
    /// The unfinished ranges. The first is in progress.
    walks: VecDeque<Walk>,
    keys: KeyForm,
    now_seconds: u64,
    limit: u32,
    key_only: bool,
    /// Pairs taken from the current range.
    taken: u32,
    reply: BoundedPairs,
}

impl ReadJob for ScanJob {
    type Output = Vec<KvPair>;

    fn slice(&mut self) -> Result<Option<Vec<KvPair>>> {
        let Some(walk) = self.walks.front_mut() else {
            return Ok(Some(mem::take(&mut self.reply.pairs)));
        };
        let finished = walk.slice(&self.view, self.now_seconds, |key, user| {
            let value = if self.key_only { Bytes::new() } else { Bytes::copy_from_slice(user) };
            self.reply.push(self.keys.client_key(key)?, value)?;
            self.taken += 1;
            let enough = self.taken == self.limit;
            Ok(if enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if finished {
            self.walks.pop_front();
            self.taken = 0;
        }
        Ok(self.walks.is_empty().then(|| mem::take(&mut self.reply.pairs)))
    }
}
