//! Selects the nearest replica of a region, by the measured round-trip time to its store.
//!
//! Stores are pinged in the background, and only while reads need them. Until a store has responded, and for a while
//! after it has failed a read, it counts as infinitely far away. The leader wins ties, so it is the fallback.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use crate::regions::Route;

/// How often a store is measured again, and for how long it is avoided after a failure.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The round-trip times from one client to the stores.
#[derive(Default)]
pub(crate) struct StoreLatencies {
    round_trips: BTreeMap<StoreId, Duration>,
    next_probes: BTreeMap<StoreId, MonotonicTime>,
}

impl StoreLatencies {
    /// Returns the replica with the shortest round trip.
    pub(crate) fn nearest(&self, route: &Route) -> Peer {
        let rank = |peer: &Peer| {
            let round_trip = self.round_trips.get(&peer.store()).copied();
            (round_trip.unwrap_or(Duration::MAX), peer.id != route.peer.id)
        };
        route.region.peers.iter().copied().min_by_key(rank).unwrap_or(route.peer)
    }

    /// Returns whether the caller should measure `store` now. If so, schedules the next measurement.
    pub(crate) fn begin_probe_if_due(&mut self, store: StoreId, now: MonotonicTime) -> bool {
        let next_probe = self.next_probes.entry(store).or_default();
        let is_due = now >= *next_probe;
        if is_due {
            *next_probe = now + PROBE_INTERVAL;
        }
        is_due
    }

    pub(crate) fn record(&mut self, store: StoreId, round_trip: Duration) {
        self.round_trips.insert(store, round_trip);
    }

    /// Avoids `store` until its next measurement.
    pub(crate) fn on_failure(&mut self, store: StoreId, now: MonotonicTime) {
        // A store that is already avoided keeps its time, or steady failures would postpone its measurement forever.
        if self.round_trips.remove(&store).is_some() {
            self.next_probes.insert(store, now + PROBE_INTERVAL);
        }
    }
}
