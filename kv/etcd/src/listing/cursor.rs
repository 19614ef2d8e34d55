//! Reads the pairs of a counted [`Listing`] for `large_response`, in the order of the response and within
//! bounded memory.
//!
//! The order of keys needs one scan. Any other order takes *passes*: each scans the range, and selects the next pairs
//! that fit into a [`SortWindow`].

use std::collections::VecDeque;

use bytes::Bytes;

use super::Listing;
use super::query::Pair;
use super::window::SortWindow;
use crate::error::Result;
use crate::reader::{Entry, TenantReader};
use crate::rows::{CONTINUE, STOP, VisitResult};
use crate::scan::Scan;

/// A position among the pairs of a listing.
pub(crate) struct ListingCursor {
    /// The number of pairs that were not visited yet.
    remaining: usize,
    scan: Scan,
    window_bytes_max: usize,
    /// The selection of the pass in progress.
    window: Option<SortWindow>,
    /// The pairs of the previous pass that were not visited yet.
    sorted: VecDeque<Pair>,
    /// The last pair of the previous pass. The next pass selects only pairs that sort after it.
    last: Option<Pair>,
}

impl ListingCursor {
    pub(crate) fn new(listing: &Listing, window_bytes_max: usize) -> ListingCursor {
        let Listing { query, totals, .. } = listing;
        ListingCursor {
            remaining: totals.matching.min(query.limit()),
            scan: Scan::new(query.range(), query.revision),
            window_bytes_max,
            window: None,
            sorted: VecDeque::new(),
            last: None,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.remaining == 0
    }

    /// Advances over the pairs of one [slice](crate::scan), and returns their encoded size.
    pub(crate) fn measure(&mut self, listing: &Listing, reader: &TenantReader) -> Result<usize> {
        let mut bytes = 0;
        self.advance(listing, reader, |key, entry| {
            bytes += listing.query.encoded_bytes(key, &entry.version);
            CONTINUE
        })?;
        Ok(bytes)
    }

    /// Appends the pairs of one slice as fields with `tag`, as far as they fit into the capacity of `out`.
    pub(crate) fn encode(
        &mut self,
        listing: &Listing,
        reader: &TenantReader,
        tag: u32,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let query = &listing.query;
        self.advance(listing, reader, |key, entry| {
            let fits = out.len() + query.encoded_bytes(key, &entry.version) <= out.capacity();
            if !fits && !out.is_empty() {
                return STOP;
            }
            let pair = query.key_value(reader, Bytes::copy_from_slice(key), entry)?;
            prost::encoding::message::encode(tag, &pair, out);
            CONTINUE
        })
    }

    /// Visits the pairs of one slice. If `visit` stops at a pair, the next call visits that pair again.
    fn advance(
        &mut self,
        listing: &Listing,
        reader: &TenantReader,
        mut visit: impl FnMut(&[u8], &Entry) -> VisitResult,
    ) -> Result<()> {
        let query = &listing.query;
        if self.is_done() {
            return Ok(());
        }

        if query.is_sorted() {
            if self.sorted.is_empty() {
                self.select(listing, reader)?;
            }
            while let Some(pair) = self.sorted.front()
                && visit(&pair.key, &pair.entry)?.is_continue()
            {
                self.sorted.pop_front();
                self.remaining -= 1;
            }
            return Ok(());
        }

        if self.scan.is_done() {
            return Err(reader.rows.corrupted("a counted key is missing".into()));
        }
        self.scan.advance(reader, &query.own_writes, |key, candidate| {
            if self.remaining == 0 {
                return STOP;
            }
            let entry = candidate.entry()?.filter(|entry| query.passes_filters(&entry.version));
            let Some(entry) = entry else { return CONTINUE };
            let flow = visit(key, &entry)?;
            if flow.is_continue() {
                self.remaining -= 1;
            }
            Ok(flow)
        })
    }

    /// Runs a slice of a pass. At its end, the selected pairs are in `sorted`.
    fn select(&mut self, listing: &Listing, reader: &TenantReader) -> Result<()> {
        let query = &listing.query;
        let mut window = self.window.take().unwrap_or_else(|| self.begin_pass(listing));

        self.scan.advance(reader, &query.own_writes, |key, candidate| {
            let entry = candidate.entry()?.filter(|entry| query.passes_filters(&entry.version));
            let Some(entry) = entry else { return CONTINUE };
            let pair = query.pair(reader, key, entry)?;
            if self.last.as_ref().is_none_or(|last| query.compare(&pair, last).is_gt()) {
                window.push(query, pair);
            }

            if window.memory_bytes > self.window_bytes_max {
                // A quarter is left free, so that the window is not sorted again for each further pair.
                window.trim(query, self.window_bytes_max / 4 * 3);
            }
            CONTINUE
        })?;
        if !self.scan.is_done() {
            self.window = Some(window);
            return Ok(());
        }

        window.trim(query, usize::MAX);
        let Some(last) = window.pairs.last() else {
            return Err(reader.rows.corrupted("a counted key is missing".into()));
        };
        self.last = Some(last.clone());
        self.sorted = window.pairs.into();
        Ok(())
    }

    /// Restarts the scan for the next pass, and returns an empty window for it.
    fn begin_pass(&mut self, listing: &Listing) -> SortWindow {
        let mut range = listing.query.range();

        // In descending key order, the next pairs lie between the nearest checkpoint and the last pair.
        if listing.query.is_by_descending_key() {
            if let Some(last) = &self.last {
                range.end = last.key.clone();
            }
            if let Some(start) = listing.totals.checkpoints.iter().rfind(|key| range.contains(key))
            {
                range.start = start.clone();
            }
        }

        self.scan = Scan::new(range, listing.query.revision);
        self.sorted.shrink_to_fit();
        SortWindow::new(self.remaining)
    }
}
