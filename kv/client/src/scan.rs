//! Walks a range of keys page by page and region by region, in either direction. Raw and transactional scans share it.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use skerry_proto::codec::next_prefix;
use skerry_proto::kvrpcpb::KvPair;
use skerry_proto::metapb::Region;
use skerry_proto::region::{compare_ends, is_before_end};

use crate::call::Target;
use crate::error::{Error, Result};
use crate::keys::KeyForm;

/// Pairs that one request asks for.
const PAGE_MAX: usize = 1_024;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// What to scan. The default is everything, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// The lowest key, in both directions.
    pub start: Vec<u8>,
    /// The first key above the range; empty for no end.
    pub end: Vec<u8>,
    /// Stop after this many pairs.
    pub limit: Option<usize>,
    /// Return the highest key first.
    pub reverse: bool,
    /// Return empty values.
    pub keys_only: bool,
}

impl Scan {
    /// Scans from `start` up to but not including `end`.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Scan {
        Scan { start: start.as_ref().to_vec(), end: end.as_ref().to_vec(), ..Scan::default() }
    }

    /// Scans the keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Scan {
        Scan::range(&prefix, next_prefix(prefix.as_ref()))
    }
}

/// The part of a scan that is still to be read.
#[derive(Clone)]
pub(crate) struct Cursor {
    form: KeyForm,
    /// Wire keys.
    start: Bytes,
    end: Bytes,
    /// Where the next page is, as a boundary.
    position: Vec<u8>,
    pub(crate) page: usize,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) is_done: bool,
}

impl Cursor {
    pub(crate) fn new(form: KeyForm, scan: &Scan) -> Cursor {
        let (start, end) = (form.wire(&scan.start), form.wire_end(&scan.end));
        let position = match scan.reverse {
            true if end.is_empty() => Vec::new(),
            true => form.boundary(&end).into_owned(),
            false => form.boundary(&start).into_owned(),
        };
        let page = scan.limit.unwrap_or(PAGE_MAX).min(PAGE_MAX);
        let (reverse, keys_only, is_done) =
            (scan.reverse, scan.keys_only, !is_before_end(&start, &end));
        Cursor { form, start, end, position, page, reverse, keys_only, is_done }
    }

    pub(crate) fn target(&self) -> Target<'_> {
        if self.reverse { Target::Below(&self.position) } else { Target::At(&self.position) }
    }

    /// Returns `start_key` and `end_key` for the next request. The protocol swaps them in a reverse scan.
    pub(crate) fn request_keys(&self) -> (Bytes, Bytes) {
        let (start, end) = (self.start.clone(), self.end.clone());
        if self.reverse { (end, start) } else { (start, end) }
    }

    /// Moves past a page that `region` returned. Returns the range of wire keys that the page covers.
    pub(crate) fn advance(
        &mut self,
        region: &Region,
        page: &[KvPair],
    ) -> (Bound<Bytes>, Bound<Bytes>) {
        // After a full page the region may have more. After a short one, go on in its neighbour.
        let last = page.last().filter(|_| page.len() >= self.page).map(|pair| &pair.key);
        let (mut low, mut high) = (self.start.clone(), self.end.clone());
        if self.reverse {
            self.position =
                last.map_or(region.start_key.to_vec(), |key| self.form.boundary(key).into_owned());
            low = self.form.first_key_from(&self.position).max(low);
            self.is_done = low == self.start;
            self.end = low.clone();
        } else {
            let next = match last {
                Some(key) => [key, &[0][..]].concat().into(),
                None => self.form.first_key_from(&region.end_key),
            };
            high = std::cmp::min_by(next, high, |one, other| compare_ends(one, other));
            self.is_done = high == self.end;
            self.position = self.form.boundary(&high).into_owned();
            self.start = high.clone();
        }
        (Included(low), if high.is_empty() { Unbounded } else { Excluded(high) })
    }
}

/// Reads pages, of raw pairs or of a transaction's snapshot.
pub(crate) trait Pages: Sync {
    /// Reads the next page and advances the cursor.
    fn page(&self, cursor: &mut Cursor) -> impl Future<Output = Result<Vec<Pair>>> + Send;
}

/// Returns the pairs of a scan, fetching each page when it is needed.
pub(crate) fn stream<'a>(
    source: &'a impl Pages,
    form: KeyForm,
    scan: &Scan,
) -> BoxStream<'a, Result<Pair>> {
    let pages = stream::try_unfold(Cursor::new(form, scan), move |mut cursor| async move {
        while !cursor.is_done {
            match source.page(&mut cursor).await {
                // A store refuses a response that would be too large. Any other refusal comes again with one pair.
                Err(Error::Invalid(_)) if cursor.page > 1 => cursor.page = cursor.page.div_ceil(8),
                page => return Ok(Some((stream::iter(page?).map(Ok), cursor))),
            }
        }
        Ok::<_, Error>(None)
    });
    pages.try_flatten().take(scan.limit.unwrap_or(usize::MAX)).boxed()
}
