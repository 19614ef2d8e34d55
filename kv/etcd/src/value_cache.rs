//! An LRU cache of the values that Range requests have read on a store. Values are scattered over the log, so without
//! the cache each would cost a lookup in the engine.
//!
//! **Invariant.** Nothing needs invalidating: a replica never has two values at one position. Checked by
//! `a_value_is_found_only_for_its_replica_and_while_there_is_room`.

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;

use crate::rows::LogPosition;

/// The cache is sharded so that threads seldom wait for each other.
const SHARDS: usize = 16;
/// The memory of an entry, besides its row.
const ENTRY_BYTES: usize = 256;
/// Larger rows are not cached, because sending their values costs much more than looking them up.
const ROW_BYTES_MAX: usize = 16 << 10;

/// A tenant's replica on this store, in one term. The tenant alone is not enough: after a forced recovery, revisions
/// are reused for other values.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ReplicaKey {
    pub(crate) tenant: TenantId,
    pub(crate) peer_id: u64,
    pub(crate) term: u64,
}

pub(crate) struct ValueCache {
    shards: [Mutex<Shard>; SHARDS],
    shard_bytes_max: usize,
}

struct Shard {
    values: LruCache<(ReplicaKey, LogPosition), CachedValue>,
    /// The memory of all values in the shard.
    bytes: usize,
}

struct CachedValue {
    value: Bytes,
    /// The memory of the entry, including the row that `value` is a slice of.
    bytes: usize,
}

impl ValueCache {
    pub(crate) fn new(bytes_max: usize) -> ValueCache {
        let shard = |_| Mutex::new(Shard { values: LruCache::unbounded(), bytes: 0 });
        ValueCache { shards: std::array::from_fn(shard), shard_bytes_max: bytes_max / SHARDS }
    }

    /// Returns the memory of all cached values.
    pub(crate) fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes).sum()
    }

    pub(crate) fn get(&self, replica: ReplicaKey, position: LogPosition) -> Option<Bytes> {
        let mut shard = self.shard(position).lock();
        shard.values.get(&(replica, position)).map(|cached| cached.value.clone())
    }

    /// Caches `value`. It is a slice of its row, and therefore keeps all `row_bytes` allocated.
    pub(crate) fn insert(
        &self,
        replica: ReplicaKey,
        position: LogPosition,
        value: Bytes,
        row_bytes: usize,
    ) {
        if row_bytes > ROW_BYTES_MAX {
            return;
        }

        let mut shard = self.shard(position).lock();
        let bytes = ENTRY_BYTES + row_bytes;
        let replaced = shard.values.put((replica, position), CachedValue { value, bytes });
        shard.bytes += bytes;
        shard.bytes -= replaced.map_or(0, |cached| cached.bytes);

        while shard.bytes > self.shard_bytes_max
            && let Some((_, evicted)) = shard.values.pop_lru()
        {
            shard.bytes -= evicted.bytes;
        }
    }

    fn shard(&self, position: LogPosition) -> &Mutex<Shard> {
        &self.shards[(position.revision as u64 ^ position.ordinal) as usize % SHARDS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_found_only_for_its_replica_and_while_there_is_room() {
        let cache = ValueCache::new(SHARDS * 3 * ROW_BYTES_MAX);
        let position = LogPosition::revision_start(2);
        let replica =
            |tenant: u8| ReplicaKey { tenant: TenantId(tenant.into()), peer_id: 1, term: 1 };
        for (tenant, more) in [(1, 0), (2, 0), (3, 0), (3, 0), (4, 1)] {
            cache.insert(replica(tenant), position, vec![tenant].into(), ROW_BYTES_MAX + more);
        }
        let found = [1, 2, 3, 4].map(|tenant| Some(cache.get(replica(tenant), position)?[0]));
        assert_eq!(found, [None, Some(2), Some(3), None]);
        assert_eq!(cache.get(ReplicaKey { peer_id: 2, ..replica(3) }, position), None);
    }
}
