//! Sends a request to the leader of a region, and retries until it is served.
//!
//! 1. Find the region in the cache, or ask the scheduler. Ask it as well if the [store](crate::stores) in the cache has
//!    failed since the route was checked, or is silent.
//! 2. Build the request for that region and send it. If the store is down, send nothing unless a probe succeeds.
//! 3. If the store redirects or does not respond: correct the cache, back off, and go to 1. The request is built again,
//!    because the region may have split.
//!
//! **Invariant.** A store that has failed gets no request for any region until a probe succeeds, unless it is
//! forwarded. Checked by `one_timeout_steers_all_regions_away_from_a_store`.
//!
//! **Invariant.** Once a write was sent and its response lost, the caller learns of it: by [`Error::Unknown`], or by
//! [`Reply::has_lost_attempt`]. Checked by `a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::ApiVersion;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::region::compare_ends;
use skerry_proto::types::{StoreId, Ts};

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, ErrorDetails, Result};
use crate::keys::KeyCodec;
use crate::message::{Request, Response, RetrySafety, StoreRequest};
use crate::regions::Route;
use crate::wire::region_error_details;

/// How long a request waits for a probe, before it looks for another leader.
const PROBE_WAIT: Duration = Duration::from_secs(1);
/// The precision with which a store's last service is recorded, so that few responses need a write lock.
const SERVED_AT_PRECISION: Duration = Duration::from_millis(500);

/// Selects a region by a [boundary](crate::keys): any key, in the form in which regions store their ranges.
#[derive(Clone, Copy)]
pub(crate) enum RegionTarget<'a> {
    /// The region that contains the boundary.
    At(&'a [u8]),
    /// The region that contains the keys just below the boundary.
    Below(&'a [u8]),
}

/// The response to a request, with the circumstances under which it was served.
pub(crate) struct Reply<T> {
    pub(crate) response: T,
    /// The region that served the request.
    pub(crate) region: Arc<Region>,
    /// The response to an earlier attempt was lost. That attempt may have been executed, or may still be.
    pub(crate) has_lost_attempt: bool,
}

/// Why an attempt failed.
enum AttemptError {
    /// The request was not executed, and another attempt may succeed.
    Refused(ErrorDetails),
    /// The request may have been executed.
    Lost(ErrorDetails),
    /// The request was not executed, and another attempt would fail too.
    Fatal(Error),
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> AttemptError {
        match error {
            Error::Busy(reason) => AttemptError::Refused(reason),
            Error::Unknown(reason) => AttemptError::Lost(reason),
            fatal => AttemptError::Fatal(fatal),
        }
    }
}

impl Client {
    /// Returns a timestamp above all that the cluster has issued before.
    pub async fn timestamp(&self) -> Result<Ts> {
        let mut backoff = Backoff::new(self);
        loop {
            let result = self
                .run_with_timeout(backoff.attempt_timeout(), self.transport().timestamp())
                .await;
            match result.map_err(Error::unknown_to_busy) {
                Err(Error::Busy(reason)) => {
                    backoff.delay(Error::Busy(reason.with_context("no timestamp"))).await?
                }
                result => return result,
            }
        }
    }

    /// Sends the request that `build` makes for the target's region.
    pub(crate) async fn call<R: StoreRequest>(
        &self,
        target: RegionTarget<'_>,
        mut build: impl FnMut(&Region) -> R + Send,
    ) -> Result<Reply<R::Response>> {
        let mut build = |region: &Region| build(region).into();
        let Reply { response, region, has_lost_attempt } =
            self.call_with_retries(target, R::RETRY_SAFETY, &mut build).await?;
        Ok(Reply { response: response.try_into()?, region, has_lost_attempt })
    }

    /// Sends a request about one wire key.
    pub(crate) async fn call_for_key<R: StoreRequest + Clone + Sync>(
        &self,
        codec: KeyCodec,
        key: &[u8],
        request: &R,
    ) -> Result<R::Response> {
        Ok(self
            .call(RegionTarget::At(&codec.to_boundary(key)), |_| request.clone())
            .await?
            .response)
    }

    /// Runs the retry loop for any type of request. The future is boxed so that it is compiled once, and not in every
    /// crate that awaits it.
    fn call_with_retries<'a>(
        &'a self,
        target: RegionTarget<'a>,
        retry_safety: RetrySafety,
        build: &'a mut (dyn FnMut(&Region) -> Request + Send),
    ) -> BoxFuture<'a, Result<Reply<Response>>> {
        Box::pin(async move {
            let may_repeat = match retry_safety {
                RetrySafety::Harmless | RetrySafety::Idempotent => true,
                RetrySafety::Overwrites => self.options.repeat_raw_writes,
                RetrySafety::Swaps => false,
            };
            let mut backoff = Backoff::new(self);
            let mut has_lost_attempt = false;

            let attempts = async {
                loop {
                    let mut route = self.route(target, &mut backoff).await?;
                    let mut request = build(&route.region);
                    if self.needs_route_check(&route, &mut request) {
                        // Boxed, so that the futures of all operations need no space for this rare step.
                        Box::pin(self.check_route(route, retry_safety, &backoff)).await;
                        route = self.route(target, &mut backoff).await?;
                        request = build(&route.region);
                    }

                    let reason = match self.attempt(&route, request, may_repeat, &backoff).await {
                        Ok(response) => {
                            return Ok(Reply { response, region: route.region, has_lost_attempt });
                        }
                        Err(AttemptError::Fatal(error)) => return Err(error),
                        Err(AttemptError::Refused(reason)) => reason,
                        Err(AttemptError::Lost(reason)) if !may_repeat => {
                            return Err(Error::Unknown(reason));
                        }
                        Err(AttemptError::Lost(reason)) => {
                            has_lost_attempt |= retry_safety != RetrySafety::Harmless;
                            reason
                        }
                    };

                    let region_id = route.region.id;
                    let reason =
                        reason.with_context(format_args!("region {region_id} is unavailable"));
                    backoff.delay(Error::Busy(reason)).await?;
                }
            };

            match attempts.await {
                // Whatever stopped the later attempts, the lost one may have been executed.
                Err(error) if has_lost_attempt => Err(error.into_unknown()),
                result => result,
            }
        })
    }

    /// Returns whether `request` depends on `route`, and its store gives reason to doubt that route.
    fn needs_route_check(&self, route: &Route, request: &mut Request) -> bool {
        let now = self.runtime().now();
        let stores = self.shared.stores.read();
        !self.is_replica_read(request)
            && stores.get(route.peer.store()).needs_route_check(route, now)
    }

    /// Returns whether any replica may be chosen for `request`.
    fn is_replica_read(&self, request: &mut Request) -> bool {
        let context = request.context();
        context.replica_read || (context.stale_read && self.options.nearest_reads)
    }

    /// Replaces a cached route with the scheduler's. The route stays if the scheduler knows no leader, or is down.
    async fn check_route(&self, route: Route, retry_safety: RetrySafety, backoff: &Backoff<'_>) {
        // Usually the route is right, so a probe that the request will need runs meanwhile.
        self.probe_if_needed(route.peer.store(), retry_safety);

        // A silent scheduler must leave the request some of its time.
        let found = self.look_up_route(&route, backoff.time_left() / 2).await;

        // Renew the old route first, because the cache ignores the scheduler's region if the cached region is newer.
        self.cache_route(route);
        if let Some(route) = found {
            self.cache_route(route);
        }
    }

    /// Sends a request once. If that fails, corrects the cache for the next attempt.
    async fn attempt(
        &self,
        route: &Route,
        mut request: Request,
        may_repeat: bool,
        backoff: &Backoff<'_>,
    ) -> Result<Response, AttemptError> {
        if request.returns_values() {
            request.context().response_bytes_max = self.response_bytes_max;
        }

        let is_replica_read = self.is_replica_read(&mut request);
        let peer = if is_replica_read { self.select_replica(route) } else { route.peer };
        let context = request.context();
        context.peer = Some(peer);
        context.standby_writer = self.standby_writer;
        context.region_id = route.region.id;
        context.region_epoch = route.region.region_epoch;
        context.api_version = self.keyspace().map_or(ApiVersion::V1, |_| ApiVersion::V2).into();

        // With no time left nothing is sent, so the failure says nothing about the route.
        let has_time = !backoff.time_left().is_zero();
        let failure = match self.deliver(route, peer.store(), request, may_repeat, backoff).await {
            Ok(mut response) => {
                let Some(error) = response.region_error().take() else {
                    // A store that has lost all its leaders may still serve replica reads.
                    if !is_replica_read {
                        self.record_service(peer.store());
                    }
                    return Ok(response);
                };

                // Another replica might serve the read, but an outdated epoch fails at all of them.
                if is_replica_read && error.epoch_not_match.is_none() {
                    let now = self.runtime().now();
                    self.shared.stores.write().get_mut(peer.store()).on_refused_read(now);
                }

                // The route needs no lookup if the store is merely busy, or has named a better route.
                if error.server_is_busy.is_some() || self.apply_redirect(route, &error) {
                    return Err(AttemptError::Refused(region_error_details(error)));
                }
                region_failure(error)
            }
            Err(error) => AttemptError::from(error),
        };

        if has_time && !matches!(failure, AttemptError::Fatal(_)) {
            // Boxed, so that the futures of all operations need no space for this rare step.
            Box::pin(self.reroute(route, peer.id)).await;
        }
        Err(failure)
    }

    /// Sends a request to `store`, after a probe if it needs one, and waits for the response.
    async fn deliver(
        &self,
        route: &Route,
        store: StoreId,
        request: Request,
        may_repeat: bool,
        backoff: &Backoff<'_>,
    ) -> Result<Response> {
        if let Some(probe) = self.probe_if_needed(store, request.retry_safety()) {
            let timeout = backoff.time_left().min(PROBE_WAIT);
            Box::pin(self.wait_for_probe(store, probe, timeout)).await?;
        }

        // A request that cannot be sent twice gets all the time there is, as long as its store leads the region.
        let timeout = if may_repeat { backoff.attempt_timeout() } else { backoff.time_left() };
        self.send(store, request, timeout, (!may_repeat).then_some(route)).await
    }

    /// Records that `store` has served a request.
    fn record_service(&self, store: StoreId) {
        let now = self.runtime().now();
        if now > self.shared.stores.read().get(store).served_at + SERVED_AT_PRECISION {
            self.shared.stores.write().get_mut(store).served_at = now;
        }
    }

    /// Returns the replica for a read that any may serve, and starts the measurements that are due.
    fn select_replica(&self, route: &Route) -> Peer {
        for peer in &route.region.peers {
            self.measure_if_due(peer.store());
        }

        let stores = self.shared.stores.read();
        if self.options.nearest_reads {
            stores.nearest(route)
        } else {
            stores.replica_in_turn(route, self.shared.replica_reads.fetch_add(1, Ordering::Relaxed))
        }
    }

    /// Caches a route that was just checked.
    fn cache_route(&self, route: Route) {
        self.region_cache().insert(Route { checked_at: self.runtime().now(), ..route });
    }

    /// Corrects the cache from a store's redirect. Returns `false` if the redirect did not replace the failed route.
    fn apply_redirect(&self, failed: &Route, error: &errorpb::Error) -> bool {
        if let Some(peer) = error.not_leader.as_ref().and_then(|hint| hint.leader) {
            self.cache_route(Route { peer, ..failed.clone() });
            return true;
        }

        let current_regions = error.epoch_not_match.iter().flat_map(|hint| &hint.current_regions);
        let version = failed.region.epoch().version;
        for region in current_regions.filter(|region| region.epoch().version > version) {
            // After a split, the parts are usually led from the same store.
            let leader = region.peer_on_store(failed.peer.store()).copied();
            self.region_cache().insert(Route::new(region.clone(), leader));
        }

        // After a merge and a split, the region with this id may have none of its former keys.
        let cached = self.region_cache().find(&failed.region.start_key);
        error.epoch_not_match.is_some()
            && cached.is_none_or(|route| route.region.epoch().version > version)
    }

    /// Asks the scheduler for a better route. If it has none, or is down, moves on to the next replica.
    async fn reroute(&self, failed: &Route, failed_peer: u64) {
        // After a read at a follower, the route to the leader is as good as before.
        let avoid_failed_peer =
            |route: Route| if route.peer.id == failed_peer { route.rotated(1) } else { route };

        // Insert the fallback first, because the cache ignores the scheduler's region if the cached region is newer.
        self.cache_route(avoid_failed_peer(failed.clone()));

        if let Some(route) = self.look_up_route(failed, Backoff::new(self).time_left()).await {
            self.cache_route(avoid_failed_peer(route));
        }
    }

    /// Returns the route to the region that `target` selects.
    async fn route(&self, target: RegionTarget<'_>, backoff: &mut Backoff<'_>) -> Result<Route> {
        let end = match target {
            RegionTarget::At(boundary) => return self.route_at(boundary, backoff).await,
            RegionTarget::Below(end) => end,
        };

        // Regions are looked up by a key inside them, so walk up from the nearest known one.
        let mut boundary = self.region_cache().last_start_before(end);
        loop {
            let route = self.route_at(&boundary, backoff).await?;
            if compare_ends(&route.region.end_key, end).is_ge() {
                return Ok(route);
            }
            boundary = route.region.end_key.clone();
        }
    }

    /// Returns the route to the region that contains `boundary`, from the cache or else from the scheduler.
    pub(crate) async fn route_at(
        &self,
        boundary: &[u8],
        backoff: &mut Backoff<'_>,
    ) -> Result<Route> {
        loop {
            if let Some(route) = self.region_cache().find(boundary) {
                return Ok(route);
            }

            let lookup = self
                .run_with_timeout(backoff.attempt_timeout(), self.transport().region(boundary))
                .await;
            match lookup.map_err(Error::unknown_to_busy) {
                Ok((region, leader)) => {
                    let checked_at = self.runtime().now();
                    let route = Route { checked_at, ..Route::new(region, leader) };
                    self.region_cache().insert(route.clone());
                    return Ok(route);
                }
                Err(busy @ Error::Busy(_)) => backoff.delay(busy).await?,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Classifies a region error by whether the request may have been executed, and whether a retry can help.
fn region_failure(error: errorpb::Error) -> AttemptError {
    if error.raft_entry_too_large.is_some() {
        AttemptError::Fatal(Error::Invalid(region_error_details(error)))
    } else if error.disk_full.is_some() {
        AttemptError::Fatal(Error::Busy(region_error_details(error)))
    } else if error.undetermined_result.is_some() {
        AttemptError::Lost(region_error_details(error))
    } else {
        AttemptError::Refused(region_error_details(error))
    }
}
