//! Accounts for the memory of `cache`, `old_events` and `log_index`, which have one limit for all tenants of a store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The part of the store's memory for watches that one cache of one tenant holds.
pub(super) struct CacheShare {
    pub(super) bytes: usize,
    /// The sum of all shares.
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
}

impl CacheShare {
    pub(super) fn new(store_bytes: Arc<AtomicUsize>, store_bytes_max: usize) -> CacheShare {
        CacheShare { bytes: 0, store_bytes, store_bytes_max }
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.store_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.store_bytes_max.saturating_sub(self.store_bytes.load(Ordering::Relaxed))
    }

    /// Whether a cache of events must evict. It may hold a quarter of the free memory, so that some remains for others.
    pub(super) fn is_exceeded(&self) -> bool {
        4 * self.bytes + self.store_bytes.load(Ordering::Relaxed) > self.store_bytes_max
    }
}
