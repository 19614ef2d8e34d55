//! What a client and its clones know about each store. [`send`](crate::send) records it, and acts on it.
//!
//! A store *fails* when a request to it times out, or its connection cannot be opened or breaks. From then on it is
//! *down*, until a *probe* succeeds. A probe is a ping, which proves only that the store can be reached: its disk may
//! still hang. So after a failure, each route to the store is also checked with the scheduler before its next use.
//!
//! A frozen store closes no connection, and a client may be idle or give up too early to see a failure. So a store that
//! has served nothing for [`SILENCE_MAX`] is not trusted either: routes to it are checked, and writes wait for a probe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::Shared;
use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use crate::error::{ErrorDetails, Result};
use crate::planted::planted_bug;
use crate::regions::Route;

/// For how long a store is trusted after it has served a request. The next request after that costs one more round
/// trip. Most stores that go silent have lost their leaders by then.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// For how long a route to a silent store is used after a check, so that a retry reaches the replica it has chosen.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a store is measured for replica reads. A store that has failed is not measured for this long, so requests
/// that have another replica or a proxy avoid it.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);

/// A probe, which yields its round-trip time to all requests that wait for it.
pub(crate) type Probe = Shared<oneshot::Receiver<Result<Duration>>>;

/// The state of one store. All times start at zero.
#[derive(Default)]
pub(crate) struct StoreState {
    /// Why the store is down, or `None` if it is up.
    pub(crate) failure: Option<ErrorDetails>,
    failed_at: MonotonicTime,
    /// When the store last served a request as a leader. A refusal does not count, because it needs no disk.
    pub(crate) served_at: MonotonicTime,
    /// When a probe last succeeded.
    probed_at: MonotonicTime,
    /// The latest probe, which may have ended.
    pub(crate) probe: Option<Probe>,
    /// `None` until the store is measured, and after it has failed a read.
    pub(crate) round_trip: Option<Duration>,
    next_measurement_at: MonotonicTime,
    /// The last proxy through which a request has failed.
    failed_proxy: Option<StoreId>,
}

impl StoreState {
    /// Returns whether the scheduler must be asked before `route`, which leads to this store, is used.
    pub(crate) fn needs_route_check(&self, route: &Route, now: MonotonicTime) -> bool {
        let is_silent = now > self.served_at + SILENCE_MAX;
        route.checked_at < self.failed_at
            || (is_silent && now > route.checked_at + ROUTE_CHECK_INTERVAL)
    }

    /// Returns whether the store has lately served a request or responded to a probe.
    pub(crate) fn has_responded(&self, now: MonotonicTime) -> bool {
        now <= self.served_at.max(self.probed_at) + SILENCE_MAX
    }

    /// Records the failure of a request that was sent directly at `sent_at`.
    pub(crate) fn on_failure(
        &mut self,
        reason: &ErrorDetails,
        sent_at: MonotonicTime,
        now: MonotonicTime,
    ) {
        planted_bug!(StoreFailureForgotten, return);
        // Requests that were waiting together count once. Otherwise each would have all routes checked again.
        if sent_at < self.failed_at {
            return;
        }

        self.failure = Some(reason.clone());
        self.failed_at = now;
        self.round_trip = None;
        self.postpone_measurement(now);
    }

    pub(crate) fn on_probe_success(&mut self, now: MonotonicTime) {
        self.failure = None;
        self.probed_at = now;
    }

    /// Keeps nearest reads away from the store until its next measurement.
    pub(crate) fn on_refused_read(&mut self, now: MonotonicTime) {
        // A store that is already avoided keeps its time, or steady refusals would postpone its measurement forever.
        if self.round_trip.take().is_some() {
            self.postpone_measurement(now);
        }
    }

    pub(crate) fn is_measurement_due(&self, now: MonotonicTime) -> bool {
        now >= self.next_measurement_at
    }

    pub(crate) fn postpone_measurement(&mut self, now: MonotonicTime) {
        self.next_measurement_at = now + MEASURE_INTERVAL;
    }
}

/// The states of all stores that a client has used.
#[derive(Default)]
pub(crate) struct StoreStates {
    states: BTreeMap<StoreId, StoreState>,
    /// The state of every store that has not been used.
    unused: StoreState,
    /// The candidates for proxies: all stores, as the scheduler last listed them.
    pub(crate) proxies: BTreeSet<StoreId>,
    /// When `proxies` may be fetched again.
    pub(crate) next_listing_at: MonotonicTime,
}

impl StoreStates {
    pub(crate) fn get(&self, store: StoreId) -> &StoreState {
        self.states.get(&store).unwrap_or(&self.unused)
    }

    pub(crate) fn get_mut(&mut self, store: StoreId) -> &mut StoreState {
        self.states.entry(store).or_default()
    }

    pub(crate) fn is_down(&self, store: StoreId) -> bool {
        self.get(store).failure.is_some()
    }

    /// Returns the replica with the shortest round trip. The leader wins ties, so it is the fallback.
    pub(crate) fn nearest(&self, route: &Route) -> Peer {
        let rank = |peer: &Peer| {
            let round_trip = self.get(peer.store()).round_trip.unwrap_or(Duration::MAX);
            (self.is_down(peer.store()), round_trip, peer.id != route.peer.id)
        };
        route.region.peers.iter().copied().min_by_key(rank).unwrap_or(route.peer)
    }

    /// Returns the voter whose `turn` it is, or the next one that is not down. The leader is the fallback.
    pub(crate) fn replica_in_turn(&self, route: &Route, turn: usize) -> Peer {
        let voter = |step| route.rotated(turn.wrapping_add(step)).peer;
        let mut voters = (0..route.region.peers.len()).map(voter);
        voters.find(|peer| !self.is_down(peer.store())).unwrap_or(route.peer)
    }

    /// Returns the store through which to reach `store`: the next in the list after the one that has failed last.
    pub(crate) fn proxy_for(&self, store: StoreId) -> Option<StoreId> {
        let failed_proxy = self.get(store).failed_proxy;
        let mut others = self.proxies.iter().copied().filter(|proxy| *proxy != store);
        others.clone().find(|proxy| Some(*proxy) > failed_proxy).or_else(|| others.next())
    }

    /// Moves on to the next proxy for `store`, and has the direct link probed again.
    pub(crate) fn on_proxy_failure(&mut self, store: StoreId, proxy: StoreId) {
        // Requests that fail together count once.
        if self.proxy_for(store) == Some(proxy) {
            let state = self.get_mut(store);
            state.failed_proxy = Some(proxy);
            state.next_measurement_at = MonotonicTime::ZERO;
        }
    }
}
