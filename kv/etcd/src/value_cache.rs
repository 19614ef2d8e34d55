//! The values that a store's ranges have read last, for `reader`. They lie scattered over the log, so each would cost a
//! lookup in the engine.
//!
//! **Invariant.** Nothing needs invalidating: a replica never has two values at one position. Checked by
//! `a_value_is_found_only_for_its_replica_and_while_there_is_room`.

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;

use crate::rows::LogPosition;

/// So that threads seldom wait for each other.
const SHARDS: usize = 16;
/// The memory of an entry, besides its row.
const ENTRY_BYTES: usize = 256;
/// Sending a larger value costs much more than looking it up.
const ROW_BYTES_MAX: usize = 16 << 10;

/// A tenant, and the id and term of its replica here. After a forced recovery, revisions come again with other values.
pub(crate) type ReplicaKey = (TenantId, u64, u64);

pub(crate) struct ValueCache {
    shards: [Mutex<Shard>; SHARDS],
    shard_bytes_max: usize,
}

struct Shard {
    /// Each with its memory.
    values: LruCache<(ReplicaKey, LogPosition), (Bytes, usize)>,
    bytes: usize,
}

impl ValueCache {
    pub(crate) fn new(bytes_max: usize) -> ValueCache {
        let shard = |_| Mutex::new(Shard { values: LruCache::unbounded(), bytes: 0 });
        ValueCache { shards: std::array::from_fn(shard), shard_bytes_max: bytes_max / SHARDS }
    }

    pub(crate) fn get(&self, replica: ReplicaKey, position: LogPosition) -> Option<Bytes> {
        Some(self.shard(position).lock().values.get(&(replica, position))?.0.clone())
    }

    /// `value` is a slice of its row, and keeps all `row_bytes`.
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
        let replaced = shard.values.put((replica, position), (value, bytes));
        shard.bytes = shard.bytes + bytes - replaced.map_or(0, |(_, bytes)| bytes);
        while shard.bytes > self.shard_bytes_max
            && let Some((_, (_, bytes))) = shard.values.pop_lru()
        {
            shard.bytes -= bytes;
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
        let replica = |tenant: u8| (TenantId(tenant.into()), 1, 1);
        for (tenant, more) in [(1, 0), (2, 0), (3, 0), (3, 0), (4, 1)] {
            cache.insert(replica(tenant), position, vec![tenant].into(), ROW_BYTES_MAX + more);
        }
        let found = [1, 2, 3, 4].map(|tenant| Some(cache.get(replica(tenant), position)?[0]));
        assert_eq!(found, [None, Some(2), Some(3), None]);
        assert_eq!(cache.get((TenantId(3), 2, 1), position), None);
    }
}
