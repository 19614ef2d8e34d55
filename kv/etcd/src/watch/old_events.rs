//! A cache of the events that watchers have recently read from a tenant's log while catching up. Watchers of the same
//! keys tend to resume together. The first one reads and encodes an event, and the others find it here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::rows::LogPosition;

/// The memory of an event besides its bytes.
const ENTRY_BYTES: usize = 160;
/// A tenant's old events may take only this fraction of the free memory, because segments and new events matter more.
const SHARE_DIVISOR: usize = 4;

/// Identifies one encoding of an event: with or without its `prev_kv`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventId {
    pub(super) position: LogPosition,
    pub(super) has_prev_kv: bool,
}

/// Encoded events of one tenant, which are evicted in the order of their insertion.
pub(super) struct OldEventCache {
    events: BTreeMap<EventId, Bytes>,
    /// The keys of `events`, the oldest first.
    eviction_order: VecDeque<EventId>,
    bytes: usize,
    /// The memory of the watch caches and indexes of all tenants.
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
}

impl OldEventCache {
    pub(super) fn new(store_bytes: Arc<AtomicUsize>, store_bytes_max: usize) -> OldEventCache {
        OldEventCache {
            events: BTreeMap::new(),
            eviction_order: VecDeque::new(),
            bytes: 0,
            store_bytes,
            store_bytes_max,
        }
    }

    pub(super) fn get(&self, id: EventId) -> Option<Bytes> {
        self.events.get(&id).cloned()
    }

    pub(super) fn insert(&mut self, id: EventId, event: Bytes) {
        if self.events.contains_key(&id) {
            return;
        }

        self.bytes += ENTRY_BYTES + event.len();
        self.store_bytes.fetch_add(ENTRY_BYTES + event.len(), Ordering::Relaxed);
        self.events.insert(id, event);
        self.eviction_order.push_back(id);

        while self.exceeds_share() && self.evict_oldest() {}
    }

    pub(super) fn clear(&mut self) {
        while self.evict_oldest() {}
        self.eviction_order.shrink_to_fit();
    }

    fn exceeds_share(&self) -> bool {
        SHARE_DIVISOR * self.bytes + self.store_bytes.load(Ordering::Relaxed) > self.store_bytes_max
    }

    /// Evicts the oldest event. Returns `false` if there is none.
    fn evict_oldest(&mut self) -> bool {
        let Some(id) = self.eviction_order.pop_front() else { return false };
        let event = self.events.remove(&id).expect("the eviction order lists only cached events");
        self.bytes -= ENTRY_BYTES + event.len();
        self.store_bytes.fetch_sub(ENTRY_BYTES + event.len(), Ordering::Relaxed);
        true
    }
}
