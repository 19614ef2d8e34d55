//! The number of keys after the last page of recent paginated lists, for `listing`. Each page has that count, so
//! without this cache a list would take quadratic time.

use std::collections::VecDeque;

use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;

use crate::reader::key_after;

/// The lists whose counts a store remembers, and the most bytes of their two keys.
const COUNTS_MAX: usize = 1_024;
const KEY_BYTES_MAX: usize = 2 << 10;

#[derive(Default)]
pub(crate) struct CountCache(Mutex<VecDeque<(PageKey, i64)>>);

/// Identifies the request for one page. It has copies of the keys, so that it keeps no request's memory.
#[derive(Clone, PartialEq)]
pub(super) struct PageKey {
    pub(super) tenant: TenantId,
    pub(super) revision: i64,
    pub(super) key: Vec<u8>,
    pub(super) range_end: Vec<u8>,
}

impl CountCache {
    pub(super) fn get(&self, page: &PageKey) -> Option<i64> {
        self.0.lock().iter().find(|(known, _)| known == page).map(|(_, count)| *count)
    }

    /// Replaces the count of `page`, which has ended with `last_key`, by that of the next page.
    pub(super) fn advance(&self, page: &PageKey, last_key: &[u8], next_count: i64) {
        if last_key.len() + page.range_end.len() > KEY_BYTES_MAX {
            return;
        }

        let mut counts = self.0.lock();
        counts.retain(|(known, _)| known != page);
        counts.truncate(COUNTS_MAX - 1);
        counts
            .push_front((PageKey { key: key_after(last_key).into(), ..page.clone() }, next_count));
    }
}
