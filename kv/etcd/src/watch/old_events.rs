//! A cache of the events that watchers have recently read from a tenant's log while catching up. Watchers of the same
//! keys tend to resume together. The first one reads and encodes an event, and the others find it here.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::share::CacheShare;
use crate::rows::LogPosition;

/// The memory of an event besides its bytes.
const ENTRY_BYTES: usize = 160;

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
    share: CacheShare,
}

impl OldEventCache {
    pub(super) fn new(share: CacheShare) -> OldEventCache {
        OldEventCache { events: BTreeMap::new(), eviction_order: VecDeque::new(), share }
    }

    pub(super) fn get(&self, id: EventId) -> Option<Bytes> {
        self.events.get(&id).cloned()
    }

    pub(super) fn insert(&mut self, id: EventId, event: Bytes) {
        if self.events.contains_key(&id) {
            return;
        }

        self.share.add(ENTRY_BYTES + event.len());
        self.events.insert(id, event);
        self.eviction_order.push_back(id);

        while self.share.is_exceeded() && self.evict_oldest() {}
    }

    pub(super) fn clear(&mut self) {
        while self.evict_oldest() {}
        self.eviction_order.shrink_to_fit();
    }

    /// Evicts the oldest event. Returns `false` if there is none.
    fn evict_oldest(&mut self) -> bool {
        let Some(id) = self.eviction_order.pop_front() else { return false };
        let event = self.events.remove(&id).expect("the eviction order lists only cached events");
        self.share.release(ENTRY_BYTES + event.len());
        true
    }
}
