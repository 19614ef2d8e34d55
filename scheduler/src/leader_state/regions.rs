//! Looks up regions for clients and the HTTP API.
//!
//! A large scan releases its lock between chunks, so that heartbeats and key lookups can proceed. The result is
//! therefore not a consistent view: a region that splits meanwhile may appear whole or in parts.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};

use super::LeaderState;
use crate::Result;
use crate::state::region_tree::{RegionRecord, RouteTable};

/// Regions per chunk: a few hundred microseconds of work.
const REGIONS_PER_CHUNK: usize = 2_048;

impl LeaderState {
    /// Runs `look_up` on the route table, without waiting for scheduling. Fails before bootstrap.
    pub(crate) fn with_routes<T>(&self, look_up: impl FnOnce(&RouteTable) -> T) -> Result<T> {
        // Release the table before locking the cluster: writers take the two in the other order.
        let is_empty = self.routes.read().is_empty();
        if is_empty {
            self.cluster().check_bootstrapped()?;
        }
        Ok(look_up(&self.routes.read()))
    }

    /// Returns at most `limit` regions of `range`, in key order.
    pub(crate) fn regions_in(
        &self,
        range: KeyBounds<'_>,
        limit: usize,
    ) -> Result<Vec<Arc<RegionRecord>>> {
        let mut regions = Vec::new();
        let mut start = Bytes::copy_from_slice(range.start);
        loop {
            let chunk_limit = (limit - regions.len()).min(REGIONS_PER_CHUNK);
            let chunk = self.with_routes(|routes| {
                routes.scan(KeyBounds::new(&start, range.end), chunk_limit)
            })?;
            let is_last = chunk.len() < chunk_limit || regions.len() + chunk.len() == limit;
            start = chunk.last().map(|last| last.region.end_key.clone()).unwrap_or_default();
            regions.extend(chunk);

            // An empty end key is the end of the key space.
            if is_last || start.is_empty() {
                return Ok(regions);
            }
        }
    }

    /// Returns the regions that have a replica on `store`, in id order. Fails if the store is unknown.
    pub(crate) fn regions_on(&self, store: StoreId) -> Result<Vec<Arc<RegionRecord>>> {
        let mut ids: Vec<RegionId> = {
            let cluster = self.cluster();
            cluster.placement.store(store)?;
            cluster.placement.store_totals(store)?.replicas.iter().collect()
        };
        ids.sort_unstable();

        let mut regions = Vec::new();
        for chunk in ids.chunks(REGIONS_PER_CHUNK) {
            let cluster = self.cluster();
            for id in chunk {
                regions.extend(cluster.placement.region_by_id(*id)?);
            }
        }
        Ok(regions)
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::time::ManualClock;
    use skerry_proto::metapb::{Peer, Region, RegionEpoch, Store};
    use skerry_proto::types::ClusterId;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use slog::{Discard, Logger, o};

    use super::*;
    use crate::config::SchedulerConfig;
    use crate::persist::{Change, Storage};

    /// Enough for several chunks and a partial one.
    const COUNT: u64 = 2 * REGIONS_PER_CHUNK as u64 + 9;

    fn key(number: u64) -> Bytes {
        match number {
            0 | COUNT => Bytes::new(),
            number => format!("{number:05}").into(),
        }
    }

    /// Region 1 is the first; every second one has a replica on store 1, the others on store 2.
    fn region(number: u64) -> Region {
        let peer = Peer { id: 1 + COUNT + number, store_id: 1 + number % 2, ..Peer::default() };
        Region {
            id: 1 + number,
            start_key: key(number),
            end_key: key(number + 1),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 2 }),
            peers: vec![peer],
        }
    }

    fn leader_state() -> LeaderState {
        let settings = skerry_proto::metapb::Cluster { id: 7, max_peer_count: 3 };
        let store = |id| Change::Store(Store { id, ..Store::default() });
        let regions = (0..COUNT).map(|number| Change::Region(region(number)));
        let rows = [Change::Cluster(settings), store(1), store(2)].into_iter().chain(regions);
        let storage = Storage::new(Arc::new(MemoryEngine::new()));
        let clock = ManualClock::at(0);
        let logger = Logger::root(Discard, o!());
        let config = SchedulerConfig::default();
        let id = ClusterId::new(7);
        LeaderState::new(
            config,
            id,
            rows.collect(),
            crate::leader_state::StorageBackend::Single(storage),
            Arc::new(clock),
            logger,
        )
    }

    #[test]
    fn a_scan_in_parts_returns_every_region_exactly_once() {
        let leader_state = leader_state();
        let numbers = |range: KeyBounds<'_>, limit| -> Vec<u64> {
            let regions = leader_state.regions_in(range, limit).expect("bootstrapped");
            regions.iter().map(|record| record.region.id - 1).collect()
        };
        let all: Vec<u64> = (0..COUNT).collect();
        assert_eq!(numbers(KeyBounds::ALL, usize::MAX), all);
        assert_eq!(numbers(KeyBounds::ALL, REGIONS_PER_CHUNK), all[..REGIONS_PER_CHUNK]);
        assert_eq!(numbers(KeyBounds::ALL, REGIONS_PER_CHUNK + 1), all[..=REGIONS_PER_CHUNK]);
        let start = key(5);
        let end = key(5 + REGIONS_PER_CHUNK as u64);
        assert_eq!(
            numbers(KeyBounds::new(&start, &end), usize::MAX),
            all[5..5 + REGIONS_PER_CHUNK]
        );
        assert!(numbers(KeyBounds::new(&end, &start), usize::MAX).is_empty());

        let on_store = leader_state.regions_on(StoreId::new(2)).expect("there is such a store");
        let on_store: Vec<u64> = on_store.iter().map(|record| record.region.id - 1).collect();
        assert_eq!(
            on_store,
            all.iter().copied().filter(|number| number % 2 == 1).collect::<Vec<_>>()
        );
    }
}
