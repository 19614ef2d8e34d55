//! Caches the number of remaining keys of recent paginated lists. The response for each page includes that count, so
//! without this cache a list would take quadratic time.

use std::collections::VecDeque;

use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;

use crate::reader::key_after;

/// The number of lists whose counts a store remembers.
const COUNTS_MAX: usize = 1_024;
/// A count is not cached if the two keys of its range are longer than this together.
const KEY_BYTES_MAX: usize = 2 << 10;

#[derive(Default)]
pub(crate) struct CountCache {
    /// The expected next page of each list with its count, the most recent first.
    counts: Mutex<VecDeque<(PageKey, i64)>>,
}

/// Identifies the request for one page. It has copies of the keys, so that it keeps no request's memory.
#[derive(Clone, PartialEq)]
pub(super) struct PageKey {
    pub(super) tenant: TenantId,
    pub(super) revision: i64,
    pub(super) key: Vec<u8>,
    pub(super) range_end: Vec<u8>,
}

impl CountCache {
    /// Returns the number of keys from the start of `page` to the end of its range.
    pub(super) fn get(&self, page: &PageKey) -> Option<i64> {
        self.counts
            .lock()
            .iter()
            .find(|(cached_page, _)| cached_page == page)
            .map(|(_, count)| *count)
    }

    /// Replaces the count of `page`, which has ended with `last_key`, by that of the next page.
    pub(super) fn advance(&self, page: &PageKey, last_key: &[u8], next_count: i64) {
        if last_key.len() + page.range_end.len() > KEY_BYTES_MAX {
            return;
        }

        let mut counts = self.counts.lock();
        counts.retain(|(cached_page, _)| cached_page != page);
        counts.truncate(COUNTS_MAX - 1);
        let next_page = PageKey { key: key_after(last_key).into(), ..page.clone() };
        counts.push_front((next_page, next_count));
    }
}
