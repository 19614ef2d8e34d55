//! A hash map by region id, for the lookups that every request and every message makes.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use skerry_base::time::splitmix64;
use skerry_proto::types::RegionId;

/// A hash map by region id. Its iteration order differs between platforms, so loop over [`sorted_ids`] instead.
pub type RegionMap<V> = HashMap<RegionId, V, BuildIdHasher>;

/// Returns the keys of `map` in ascending order.
pub fn sorted_ids<V>(map: &RegionMap<V>) -> Vec<RegionId> {
    let mut region_ids: Vec<RegionId> = map.keys().copied().collect();
    region_ids.sort_unstable();
    region_ids
}

/// Makes a map use [`IdHasher`].
pub type BuildIdHasher = BuildHasherDefault<IdHasher>;

/// A fast hasher without a random seed. The scheduler allocates all ids, so no client can provoke collisions.
#[derive(Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write_u64(&mut self, id: u64) {
        self.0 = splitmix64(self.0 ^ id);
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    #[inline]
    fn finish(&self) -> u64 {
        // The low bits choose a region's worker, so they are the same for all regions in a worker's map.
        self.0.rotate_left(32)
    }
}
