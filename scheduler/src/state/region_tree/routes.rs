//! The part of the [region tree](super) that clients look up. It has a lock of its own, so that a lookup does not wait
//! for the cluster's mutex, which scheduling holds for milliseconds. Only the tree writes to it, one region at a time.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::RegionId;

use super::RegionRecord;

/// The regions by id and by key.
#[derive(Debug, Default, PartialEq)]
pub struct RouteTable {
    pub(super) by_id: BTreeMap<RegionId, Arc<RegionRecord>>,
    /// The regions by start key. Ranges do not overlap, so this is enough to find the region of any key.
    pub(super) by_start: BTreeMap<Bytes, RegionId>,
}

impl RouteTable {
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionRecord>> {
        self.by_id.get(&id)
    }

    /// The region that contains `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionRecord>> {
        let (_, id) = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        // The nearest region may end before the key, because the table can have holes.
        Some(&self.by_id[id]).filter(|record| record.region.contains_key(key))
    }

    /// The region that ends where the one containing `key` begins.
    pub fn previous(&self, key: &[u8]) -> Option<&Arc<RegionRecord>> {
        let start = &self.by_key(key)?.region.start_key;
        let before = (Unbounded, Excluded(&start[..]));
        let (_, id) = self.by_start.range::<[u8], _>(before).next_back()?;
        Some(&self.by_id[id]).filter(|record| record.region.end_key == start)
    }

    /// The regions that overlap `range`, in the order of their keys, at most `limit`. Holes are skipped.
    pub fn scan(&self, range: KeyBounds<'_>, limit: usize) -> Vec<Arc<RegionRecord>> {
        if range.is_empty() {
            return Vec::new();
        }

        // The first region may start before the range.
        let first = self.by_key(range.start).into_iter();
        let later = self.by_start.range::<[u8], _>((Excluded(range.start), Unbounded));
        let later = later.take_while(|(start, _)| is_before_end(start, range.end));
        first.chain(later.map(|(_, id)| &self.by_id[id])).take(limit).cloned().collect()
    }

    /// Adds a region that overlaps no other.
    pub(super) fn insert(&mut self, record: Arc<RegionRecord>) {
        self.by_start.insert(record.region.start_key.clone(), record.id());
        self.by_id.insert(record.id(), record);
        assert_eq!(self.by_id.len(), self.by_start.len(), "two regions begin at one key");
    }

    /// Removes a region, if it is known.
    pub(super) fn remove(&mut self, id: RegionId) {
        if let Some(record) = self.by_id.remove(&id) {
            let removed = self.by_start.remove(&record.region.start_key);
            assert_eq!(removed, Some(id), "the indexes by id and by key disagree about {id}");
        }
    }
}
