//! A *listing*: the pairs that one operation returns. These are the result of a Range, or the previous pairs of a
//! write.
//!
//! 1. The first scan counts the keys, and adds up the encoded sizes of the pairs. Head rows record the sizes of values,
//!    so at the current revision no value is read for that.
//! 2. The same scan collects the pairs for as long as they fit into memory. If all do, the response is built from them.
//! 3. Otherwise a [`ListingCursor`] reads them again from the same view, while the response is sent.
//!
//! **Invariant.** Both ways give the same bytes. Checked by `a_streamed_response_equals_the_built_one`.

mod count_cache;
mod cursor;
mod lease_keys;
mod query;
mod window;

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdserverpb::{RangeRequest, RangeResponse};

pub(crate) use self::count_cache::CountCache;
use self::count_cache::PageKey;
pub(crate) use self::cursor::ListingCursor;
pub(crate) use self::lease_keys::LeaseKeys;
use self::query::RangeQuery;
pub(crate) use self::query::{PAIR_BYTES, has_filters, needs_sorting};
use self::window::SortWindow;
use crate::error::Result;
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, KeyVersion, STOP};
use crate::scan::{OwnWrites, Scan};

/// For each byte of one of [`Totals::checkpoints`], this many bytes of pairs lie between it and the previous one.
const CHECKPOINT_DISTANCE: usize = 32 << 10;

/// A query, and the progress of its first scan.
pub(crate) struct Listing {
    query: RangeQuery,
    scan: Scan,
    totals: Totals,
    /// The pairs collected so far, or `None` once they have exceeded the available memory.
    collected: Option<SortWindow>,
    /// The count cache and this listing's key in it, if the listing is a page of a paginated list.
    page: Option<(Arc<CountCache>, PageKey)>,
    /// The count that the previous page has cached. If it is known, the scan ends at the limit.
    known_count: Option<i64>,
}

/// The results of the first scan. The sizes cover all matching pairs if the query sorts, and otherwise only the pairs
/// within the limit.
#[derive(Default)]
struct Totals {
    /// The number of keys in the range, regardless of the limit and the filters.
    count: i64,
    /// The number of keys that pass the filters. Without a sort, counting stops at one more than the limit.
    matching: usize,
    encoded_bytes: usize,
    pair_encoded_bytes_max: usize,
    memory_bytes: usize,
    pair_memory_bytes_max: usize,
    /// The key with which `matching` has reached the limit.
    last_key: Bytes,
    /// For a sort by descending key: some matching keys, in ascending order. They split the range into short scans.
    checkpoints: Vec<Bytes>,
    /// The value of `memory_bytes` at the last checkpoint.
    checkpoint_bytes: usize,
}

/// The state of a listing after a [slice](crate::scan) of its first scan.
pub(crate) enum ListingProgress {
    /// The slice is used up.
    Paused,
    /// The pairs do not fit into memory.
    TooLarge,
    /// The response without its header, and its memory.
    Built(RangeResponse, usize),
}

impl Listing {
    /// Prepares the listing for `request`. A request without a revision also sees `own_writes`.
    pub(crate) fn new(
        reader: &TenantReader,
        request: RangeRequest,
        own_writes: &OwnWrites,
    ) -> Result<Listing> {
        let revision = reader.resolve_revision(request.revision)?;
        let mut query = RangeQuery { request, revision, own_writes: OwnWrites::default() };
        let range = query.range();
        if query.request.revision <= 0 {
            query.own_writes = own_writes.within(&range);
            reader.rows.count_read(query.own_writes.memory_bytes())?;
        }

        Ok(Listing {
            scan: Scan::new(range, revision),
            totals: Totals::default(),
            collected: Some(SortWindow::new(query.limit())),
            query,
            page: None,
            known_count: None,
        })
    }

    /// Lets the pages of a list share one count. The listing must see only committed writes.
    pub(crate) fn use_count_cache(&mut self, counts: &Arc<CountCache>, tenant: TenantId) {
        let request = &self.query.request;
        let is_page = request.limit > 0 && !request.range_end.is_empty();
        if is_page && !needs_sorting(request) && !has_filters(request) {
            let page = PageKey {
                tenant,
                revision: self.query.revision,
                key: request.key.to_vec(),
                range_end: request.range_end.to_vec(),
            };
            self.known_count = counts.get(&page);
            self.page = Some((counts.clone(), page));
        }
    }

    /// Runs a slice of the first scan, and builds the response at its end. `fits` returns whether the pairs may take
    /// this much memory.
    pub(crate) fn build(
        &mut self,
        reader: &TenantReader,
        fits: &dyn Fn(usize) -> bool,
    ) -> Result<ListingProgress> {
        self.scan_slice(reader, fits)?;
        if self.collected.is_some() && !self.scan.is_done() {
            return Ok(ListingProgress::Paused);
        }
        let Some(mut window) = self.collected.take() else { return Ok(ListingProgress::TooLarge) };

        let query = &self.query;
        window.trim(query, usize::MAX);

        // Values that were left unread during the scan need memory too.
        let mut memory_bytes = window.memory_bytes;
        if !query.holds_values() && !window.pairs.is_empty() {
            for pair in &window.pairs {
                memory_bytes += query.returned_value_bytes(&pair.entry.version);
            }
            if !fits(memory_bytes) {
                return Ok(ListingProgress::TooLarge);
            }
        }

        let mut kvs = Vec::with_capacity(window.pairs.len());
        for pair in window.pairs {
            kvs.push(query.key_value(reader, pair.key, &pair.entry)?);
        }

        // The count is saved last, because a failed attempt is repeated, and then needs the count of this page again.
        self.save_count();
        Ok(ListingProgress::Built(RangeResponse { kvs, ..self.summary() }, memory_bytes))
    }

    /// Gives up building the response, and returns the memory that the listing still takes.
    pub(crate) fn defer(&mut self) -> usize {
        self.collected = None;
        size_of::<Listing>() + size_of::<ListingCursor>() + self.query.own_writes.memory_bytes()
    }

    /// Runs a slice of the first scan of a deferred listing. Returns whether the scan has ended.
    pub(crate) fn count(&mut self, reader: &TenantReader) -> Result<bool> {
        self.scan_slice(reader, &|_| false)?;
        if self.scan.is_done() {
            self.save_count();
        }
        Ok(self.scan.is_done())
    }

    /// Adds the keys of one slice to the totals, and collects their pairs for as long as they fit.
    fn scan_slice(&mut self, reader: &TenantReader, fits: &dyn Fn(usize) -> bool) -> Result<()> {
        let Listing { query, scan, totals, collected, known_count, .. } = self;
        let was_collecting = collected.is_some();
        let mut is_complete = false;

        scan.advance(reader, &query.own_writes, |key, candidate| {
            // Pause once the pairs no longer fit: the caller may have no use for the totals of so large a response.
            if was_collecting && collected.is_none() {
                return STOP;
            }

            // Beyond the page only the count matters, which needs no old version of a key.
            if query.request.count_only || totals.is_beyond_page(query) {
                is_complete = known_count.is_some();
                totals.count += i64::from(candidate.exists()?);
                return if is_complete { STOP } else { CONTINUE };
            }

            let Some(entry) = candidate.entry()? else { return CONTINUE };
            if totals.add(query, key, &entry.version)
                && let Some(window) = collected
            {
                window.push(query, query.pair(reader, key, entry)?);
                if !fits(window.memory_bytes) {
                    *collected = None;
                }
            }
            CONTINUE
        })?;

        if is_complete {
            scan.finish();
        }
        Ok(())
    }

    /// Caches the count for the next page, if there is one.
    fn save_count(&self) {
        let RangeResponse { more, count, .. } = self.summary();
        if more && let Some((counts, page)) = &self.page {
            counts.advance(page, &self.totals.last_key, count - self.query.request.limit);
        }
    }

    /// Returns `more` and `count`, as far as the first scan has come.
    pub(crate) fn summary(&self) -> RangeResponse {
        RangeResponse {
            more: self.totals.matching > self.query.limit(),
            count: self.known_count.unwrap_or(self.totals.count),
            ..RangeResponse::default()
        }
    }

    /// Returns the size of the encoded pairs. It is unknown if a sort decides which pairs are within the limit.
    pub(crate) fn encoded_bytes(&self) -> Option<usize> {
        let is_unknown = self.query.is_sorted() && self.summary().more;
        if is_unknown { None } else { Some(self.totals.encoded_bytes) }
    }

    /// Returns an upper bound on the size of one encoded pair.
    pub(crate) fn pair_bytes_max(&self) -> usize {
        self.totals.pair_encoded_bytes_max
    }

    /// Returns the memory of a [`ListingCursor`] with this limit on its window.
    pub(crate) fn sort_bytes(&self, window_bytes_max: usize) -> usize {
        if !self.query.is_sorted() {
            return 0;
        }

        // A window holds up to twice the limit. The newest pair and the window's two bounds come on top.
        let pair_bytes = self.totals.pair_memory_bytes_max;
        let limit_bytes = self.query.limit().saturating_add(1).saturating_mul(2 * pair_bytes);
        (window_bytes_max.min(limit_bytes) + 3 * pair_bytes).min(self.totals.memory_bytes)
    }
}

impl Totals {
    /// Whether the scan has passed the last pair of the response. With a sort, any later key may still be part of it.
    fn is_beyond_page(&self, query: &RangeQuery) -> bool {
        self.matching > query.limit() && !query.is_sorted()
    }

    /// Counts a key that exists. Returns whether it may be in the response.
    fn add(&mut self, query: &RangeQuery, key: &[u8], version: &KeyVersion) -> bool {
        self.count += 1;
        if !query.passes_filters(version) {
            return false;
        }
        self.matching += 1;
        if self.is_beyond_page(query) {
            return false;
        }

        let encoded_bytes = query.encoded_bytes(key, version);
        self.encoded_bytes += encoded_bytes;
        self.pair_encoded_bytes_max = self.pair_encoded_bytes_max.max(encoded_bytes);
        let memory_bytes = query.memory_bytes(key, version);
        self.memory_bytes += memory_bytes;
        self.pair_memory_bytes_max = self.pair_memory_bytes_max.max(memory_bytes);

        if self.matching == query.limit() {
            self.last_key = Bytes::copy_from_slice(key);
        }
        let distance = CHECKPOINT_DISTANCE * (size_of::<Bytes>() + key.len());
        if query.is_by_descending_key() && self.memory_bytes - self.checkpoint_bytes > distance {
            self.checkpoints.push(Bytes::copy_from_slice(key));
            self.checkpoint_bytes = self.memory_bytes;
        }
        true
    }
}
