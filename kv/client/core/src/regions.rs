//! The region cache: which region contains a key, and which of its replicas probably leads.
//!
//! A stale entry is harmless, because stores refuse a request that names the wrong replica or an old region version.
//! A failed request replaces its entry and never drops it, so the client keeps working while the scheduler is down.
//!
//! **Invariant.** Cached regions do not overlap. If a new region overlaps a cached one, the region with the higher
//! version stays. Checked by `a_region_from_before_a_split_replaces_none_of_its_parts`.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::{Peer, Region};

/// A region, and the replica to send its requests to.
#[derive(Clone, Debug)]
pub struct Route {
    /// The region as last seen.
    pub region: Arc<Region>,
    /// The region's leader, or a guess at it.
    pub peer: Peer,
    /// When the client last asked the scheduler for this route, or was redirected to it.
    pub(crate) checked_at: MonotonicTime,
}

impl Route {
    /// Creates a route to the leader. If the leader is unknown (`None`, or peer id 0), the route goes to the first
    /// replica, which redirects the client. A region without peers gets store id 0, so requests to it fail.
    pub fn new(region: Region, leader: Option<Peer>) -> Route {
        let peer = leader.filter(|leader| leader.id != 0).or(region.peers.first().copied());
        Route {
            region: Arc::new(region),
            peer: peer.unwrap_or_default(),
            checked_at: MonotonicTime::ZERO,
        }
    }

    /// Returns the route to the voter that is `steps` positions after this replica, wrapping around.
    pub(crate) fn rotated(&self, steps: usize) -> Route {
        let voters: Vec<_> = self.region.peers.iter().filter(|peer| !peer.is_learner()).collect();
        let index = voters.iter().position(|peer| peer.id == self.peer.id).unwrap_or(0);
        let next = voters.get(index.wrapping_add(steps) % voters.len().max(1));
        Route { peer: next.map_or(self.peer, |peer| **peer), ..self.clone() }
    }
}

/// Routes by the start of their region. Shared by all clones of a client.
#[derive(Debug, Default)]
pub struct RegionCache(RwLock<BTreeMap<Bytes, Route>>);

impl RegionCache {
    /// Returns the route to the region that contains `boundary`, which is any key in [boundary form](crate::keys).
    pub fn find(&self, boundary: &[u8]) -> Option<Route> {
        let routes = self.0.read();
        let (_, route) = routes.range::<[u8], _>((Unbounded, Included(boundary))).next_back()?;
        route.region.contains_key(boundary).then(|| route.clone())
    }

    /// Returns how many regions are cached.
    pub fn count(&self) -> usize {
        self.0.read().len()
    }

    /// Replaces the routes that overlap this one, unless one of them is newer.
    pub fn insert(&self, route: Route) {
        let mut routes = self.0.write();
        let bounds = route.region.bounds();
        // Only `version` changes with the key range, so `conf_ver` cannot order overlapping regions.
        let version = route.region.epoch().version;
        let overlapping: Vec<_> = starting_before(&routes, bounds.end)
            .take_while(|cached| cached.bounds().overlaps(&bounds))
            .cloned()
            .collect();
        if overlapping.iter().any(|cached| cached.epoch().version > version) {
            return;
        }

        for cached in overlapping {
            routes.remove(&cached.start_key);
        }
        routes.insert(route.region.start_key.clone(), route);
    }

    /// Forgets all routes. If the cluster's disks were rolled back to an earlier state, the cached regions may be newer
    /// than the real ones, and would never be replaced.
    pub(crate) fn clear(&self) {
        self.0.write().clear();
    }

    /// Returns the start of the last cached region that starts before `end`. An empty `end` is unbounded. If there is
    /// no such region, returns the empty key, at which the cluster's first region starts.
    pub(crate) fn last_start_before(&self, end: &[u8]) -> Bytes {
        let routes = self.0.read();
        let last = starting_before(&routes, end).next();
        last.map(|region| region.start_key.clone()).unwrap_or_default()
    }
}

/// Iterates backwards over the regions that start before `end`. An empty `end` is unbounded.
fn starting_before<'a>(
    routes: &'a BTreeMap<Bytes, Route>,
    end: &[u8],
) -> impl Iterator<Item = &'a Arc<Region>> {
    let end = if end.is_empty() { Unbounded } else { Excluded(end) };
    routes.range::<[u8], _>((Unbounded, end)).rev().map(|(_, route)| &route.region)
}
