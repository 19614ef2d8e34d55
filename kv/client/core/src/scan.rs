//! Walks a range of keys page by page and region by region, in either direction. Raw and transactional scans share it.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::{
    Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use skerry_proto::codec::next_prefix;
use skerry_proto::kvrpcpb::KvPair;
use skerry_proto::metapb::Region;
use skerry_proto::region::{compare_ends, is_before_end};

use crate::call::RegionTarget;
use crate::error::{Error, Result};
use crate::keys::KeyCodec;

/// The most pairs that one request reads.
const PAGE_PAIRS_MAX: usize = 1_024;
/// When a store refuses a page as too large, the page size is divided by this factor.
pub(crate) const PAGE_SHRINK_FACTOR: usize = 8;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// What to scan. The default is everything, in ascending order.
///
/// Every Rust range of keys converts to a scan:
///
/// ```
/// # use skerry_client_core::Scan;
/// assert_eq!(Scan::from("a".."c"), Scan::range("a", "c"));
/// let last_ten = Scan::from(..="c").with_reverse(true).with_limit(10);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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
    /// Scans from `start` up to but not including `end`. Unlike in `start..end`, an empty `end` is unbounded.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Scan {
        Scan { start: start.as_ref().to_vec(), end: end.as_ref().to_vec(), ..Scan::default() }
    }

    /// Scans the keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Scan {
        Scan::range(&prefix, next_prefix(prefix.as_ref()))
    }

    /// Sets [`Scan::limit`].
    #[must_use]
    pub fn with_limit(self, limit: impl Into<Option<usize>>) -> Scan {
        Scan { limit: limit.into(), ..self }
    }

    /// Sets [`Scan::reverse`].
    #[must_use]
    pub fn with_reverse(self, reverse: bool) -> Scan {
        Scan { reverse, ..self }
    }

    /// Sets [`Scan::keys_only`].
    #[must_use]
    pub fn with_keys_only(self, keys_only: bool) -> Scan {
        Scan { keys_only, ..self }
    }

    /// Lowers the limit to `limit`.
    pub(crate) fn at_most(self, limit: usize) -> Scan {
        let lowest = self.limit.unwrap_or(limit).min(limit);
        self.with_limit(lowest)
    }

    fn empty() -> Scan {
        Scan::range([0], [0])
    }

    fn from_bounds<K: AsRef<[u8]>>(range: impl RangeBounds<K>) -> Scan {
        let successor = |key: &K| [key.as_ref(), &[0]].concat();
        let start = match range.start_bound() {
            Included(key) => key.as_ref().to_vec(),
            Excluded(key) => successor(key),
            Unbounded => Vec::new(),
        };
        let end = match range.end_bound() {
            Included(key) => successor(key),
            // No key is below the empty one. An empty `end` would mean the opposite.
            Excluded(key) if key.as_ref().is_empty() => return Scan::empty(),
            Excluded(key) => key.as_ref().to_vec(),
            Unbounded => Vec::new(),
        };
        Scan { start, end, ..Scan::default() }
    }
}

/// Converts ranges of the key type `K`. With one implementation for all `RangeBounds`, `..` would need an annotation.
macro_rules! scan_from_ranges {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> From<$range> for Scan {
            fn from(range: $range) -> Scan {
                Scan::from_bounds::<K>(range)
            }
        }
    )*};
}

scan_from_ranges!(
    Range<K>,
    RangeInclusive<K>,
    RangeFrom<K>,
    RangeTo<K>,
    RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

impl From<RangeFull> for Scan {
    fn from(_: RangeFull) -> Scan {
        Scan::default()
    }
}

impl From<&Scan> for Scan {
    fn from(scan: &Scan) -> Scan {
        scan.clone()
    }
}

/// The part of a scan that is still to be read.
#[derive(Clone)]
pub(crate) struct ScanCursor {
    codec: KeyCodec,
    /// The bounds of the remaining range, as [wire keys](crate::keys). An empty `end` is unbounded.
    start: Bytes,
    end: Bytes,
    /// The boundary that selects the region of the next page.
    position: Vec<u8>,
    pub(crate) page_size: usize,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) is_done: bool,
}

impl ScanCursor {
    pub(crate) fn new(codec: KeyCodec, scan: &Scan) -> ScanCursor {
        let start = codec.to_wire(&scan.start);
        let end = codec.to_wire_end(&scan.end);
        let position = if !scan.reverse {
            codec.to_boundary(&start).into_owned()
        } else if end.is_empty() {
            Vec::new()
        } else {
            codec.to_boundary(&end).into_owned()
        };

        ScanCursor {
            is_done: !is_before_end(&start, &end),
            codec,
            start,
            end,
            position,
            page_size: scan.limit.unwrap_or(PAGE_PAIRS_MAX).min(PAGE_PAIRS_MAX),
            reverse: scan.reverse,
            keys_only: scan.keys_only,
        }
    }

    /// Selects the region that holds the next page.
    pub(crate) fn target(&self) -> RegionTarget<'_> {
        if self.reverse {
            RegionTarget::Below(&self.position)
        } else {
            RegionTarget::At(&self.position)
        }
    }

    /// Returns `start_key` and `end_key` for the next request. The protocol swaps them in a reverse scan.
    pub(crate) fn request_keys(&self) -> (Bytes, Bytes) {
        let start = self.start.clone();
        let end = self.end.clone();
        if self.reverse { (end, start) } else { (start, end) }
    }

    /// Moves past a page that `region` returned. Returns the wire keys at which the page starts and ends. An
    /// empty end is unbounded.
    pub(crate) fn advance(&mut self, region: &Region, page: &[KvPair]) -> (Bytes, Bytes) {
        // After a full page, the region may have more pairs beyond the last key. After a short one, continue in the
        // adjacent region.
        let is_full = page.len() >= self.page_size;
        let resume_after = if is_full { page.last().map(|pair| &pair.key) } else { None };

        let mut low = self.start.clone();
        let mut high = self.end.clone();
        if self.reverse {
            self.position = match resume_after {
                Some(key) => self.codec.to_boundary(key).into_owned(),
                None => region.start_key.to_vec(),
            };
            low = self.codec.first_key_from(&self.position).max(low);
            self.is_done = low == self.start;
            self.end = low.clone();
        } else {
            let next = match resume_after {
                Some(key) => [key, &[0][..]].concat().into(),
                None => self.codec.first_key_from(&region.end_key),
            };
            high = std::cmp::min_by(next, high, |one, other| compare_ends(one, other));
            self.is_done = high == self.end;
            self.position = self.codec.to_boundary(&high).into_owned();
            self.start = high.clone();
        }

        (low, high)
    }

    /// Converts what [`ScanCursor::advance`] has returned to an ascending scan of user keys.
    pub(crate) fn to_scan(&self, (low, high): (Bytes, Bytes)) -> Scan {
        // The end of a keyspace is no key of that keyspace.
        let is_unbounded = high == self.codec.to_wire_end(b"");
        let end = if is_unbounded { Vec::new() } else { self.codec.to_user(&high) };

        let is_empty = !is_before_end(&low, &high) || (end.is_empty() && !is_unbounded);
        let range =
            if is_empty { Scan::empty() } else { Scan::range(self.codec.to_user(&low), end) };
        range.with_keys_only(self.keys_only)
    }
}

/// Reads pages, of raw pairs or of a transaction's snapshot.
pub(crate) trait PageSource: Send + Sync {
    /// Reads the next page and advances the cursor.
    fn next_page(&self, cursor: &mut ScanCursor) -> impl Future<Output = Result<Vec<Pair>>> + Send;
}

/// Returns the pairs of a scan, fetching each page when it is needed.
pub(crate) fn stream<'a>(
    source: impl PageSource + 'a,
    codec: KeyCodec,
    scan: &Scan,
) -> BoxStream<'a, Result<Pair>> {
    let limit = scan.limit.unwrap_or(usize::MAX);
    let state = (source, ScanCursor::new(codec, scan), limit);
    let pages = stream::try_unfold(state, |(source, mut cursor, pairs_left)| async move {
        // A transaction conflicts with changes anywhere in the pages that it has read, so read no more than needed.
        cursor.page_size = cursor.page_size.min(pairs_left);
        while !cursor.is_done {
            match source.next_page(&mut cursor).await {
                // A store refuses a response that would be too large, so retry with a smaller page. Any other refusal
                // recurs, and is returned once the page size is 1.
                Err(Error::Invalid(_)) if cursor.page_size > 1 => {
                    cursor.page_size = cursor.page_size.div_ceil(PAGE_SHRINK_FACTOR);
                }
                page => {
                    let page = page?;
                    let state = (source, cursor, pairs_left.saturating_sub(page.len()));
                    return Ok(Some((stream::iter(page).map(Ok), state)));
                }
            }
        }
        Ok::<_, Error>(None)
    });
    pages.try_flatten().take(limit).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_has_exactly_the_keys_of_its_rust_range() {
        let keys = ["", "\0", "a", "a\0", "b"];
        let mut bounds = vec![Unbounded];
        bounds.extend(keys.map(Included));
        bounds.extend(keys.map(Excluded));

        for &start in &bounds {
            for &end in &bounds {
                let range = (start, end);
                let scan = Scan::from(range);
                for key in keys {
                    let bytes = key.as_bytes();
                    let is_scanned = bytes >= &scan.start[..] && is_before_end(bytes, &scan.end);
                    let is_contained = RangeBounds::<&str>::contains(&range, &key);
                    assert_eq!(is_scanned, is_contained, "{key:?} in {range:?}");
                }
            }
        }
    }
}
