//! Sends a request to the leader of a region, and retries until it is served.
//!
//! 1. Find the region in the cache, or ask the scheduler.
//! 2. Build the request for that region and send it.
//! 3. If the store redirects or does not respond: correct the cache, back off, and go to 1. The request is built again,
//!    because the region may have split.
//!
//! **Invariant.** Once a write was sent and its response lost, the caller learns of it: by [`Error::Unknown`], or by
//! [`Reply::has_lost_attempt`]. Checked by `a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::runtime;
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::ApiVersion;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::region::compare_ends;
use skerry_proto::types::{StoreId, Ts};

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::forwarding::Proxies;
use crate::keys::KeyCodec;
use crate::message::{Request, Response, RetrySafety, StoreRequest};
use crate::regions::Route;
use crate::wire::region_error_details;

/// How long to wait for the scheduler when the cache has another replica to try.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The fastest of this many pings counts as the round trip to a store. The first may have to open the connection.
const PINGS_PER_PROBE: usize = 3;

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
                    let route = self.route(target, &mut backoff).await?;
                    // A request that cannot be sent twice gets all the time there is.
                    let timeout =
                        if may_repeat { backoff.attempt_timeout() } else { backoff.time_left() };
                    let reason = match self.attempt(&route, build(&route.region), timeout).await {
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

    /// Sends a request once. If that fails, corrects the cache for the next attempt.
    async fn attempt(
        &self,
        route: &Route,
        mut request: Request,
        timeout: Duration,
    ) -> Result<Response, AttemptError> {
        if request.returns_values() {
            request.context().response_bytes_max = self.response_bytes_max;
        }

        let context = request.context();
        let is_nearest_read =
            self.options.nearest_reads && (context.replica_read || context.stale_read);
        let peer = if is_nearest_read {
            self.nearest_replica(route)
        } else if context.replica_read {
            route.rotated(self.shared.replica_reads.fetch_add(1, Ordering::Relaxed)).peer
        } else {
            route.peer
        };
        context.peer = Some(peer);
        context.standby_writer = self.standby_writer;
        context.region_id = route.region.id;
        context.region_epoch = route.region.region_epoch;
        context.api_version = self.keyspace().map_or(ApiVersion::V1, |_| ApiVersion::V2).into();

        let mut result = self.send(peer.store(), request, timeout).await;
        if is_nearest_read && is_replica_failure(&mut result) {
            self.shared.latencies.lock().on_failure(peer.store(), self.runtime().now());
        }

        let failure = match result {
            Ok(mut response) => match response.region_error().take() {
                None => return Ok(response),
                // The route needs no lookup if the store is merely busy, or has named a better route.
                Some(error)
                    if error.server_is_busy.is_some() || self.apply_redirect(route, &error) =>
                {
                    return Err(AttemptError::Refused(region_error_details(error)));
                }
                Some(error) => region_failure(error),
            },
            Err(error) => AttemptError::from(error),
        };

        // With a timeout of zero nothing was sent, so the failure says nothing about the route.
        if !matches!(failure, AttemptError::Fatal(_)) && !timeout.is_zero() {
            // Boxed, so that the futures of all operations need no space for this rare step.
            Box::pin(self.reroute(route, peer.id)).await;
        }
        Err(failure)
    }

    /// Returns the nearest replica as far as is known, and starts the measurements that are due.
    fn nearest_replica(&self, route: &Route) -> Peer {
        let now = self.runtime().now();
        for peer in &route.region.peers {
            let is_due = self.shared.latencies.lock().begin_probe_if_due(peer.store(), now);
            if is_due {
                self.runtime().spawn(Box::pin(self.clone().probe(peer.store())));
            }
        }
        self.shared.latencies.lock().nearest(route)
    }

    /// Measures and records the round-trip time to a store.
    async fn probe(self, store: StoreId) {
        let mut fastest = Duration::MAX;
        for _ in 0..PINGS_PER_PROBE {
            let started_at = self.runtime().now();
            let ping = self.transport().ping(store);
            if self.run_with_timeout(self.options.attempt_timeout, ping).await.is_err() {
                self.shared.latencies.lock().on_failure(store, self.runtime().now());
                return;
            }
            fastest = fastest.min(self.runtime().now().saturating_sub(started_at));
        }
        self.shared.latencies.lock().record(store, fastest);
    }

    /// Sends a request to a store once, and waits for `timeout` at most.
    pub(crate) async fn send(
        &self,
        store: StoreId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response> {
        // A proxy may deliver a request late, so only requests for which that is safe are forwarded.
        let may_be_late = self.forwards_overwrites
            || matches!(request.retry_safety(), RetrySafety::Harmless | RetrySafety::Idempotent);
        let may_forward = may_be_late && !timeout.is_zero();
        match self.proxies.as_deref() {
            // Boxed, so that the futures of other clients need no space for it.
            Some(proxies) if may_forward => {
                Box::pin(self.send_or_forward(proxies, store, request, timeout)).await
            }
            _ => {
                self.run_with_timeout(timeout, async {
                    self.transport().send(store, request).await
                })
                .await
            }
        }
    }

    /// Sends a request through the store's current proxy, or directly if it has none. After a failure, selects another
    /// path for later requests.
    async fn send_or_forward(
        &self,
        proxies: &Mutex<Proxies>,
        store: StoreId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response> {
        let transport = self.transport();
        let proxy = proxies.lock().proxy_for(store, self.runtime().now());
        let response = match proxy {
            Some(proxy) => transport.forward(proxy, store, request),
            None => transport.send(store, request),
        };
        let result = self.run_with_timeout(timeout, response).await;

        if let Err(Error::Busy(_) | Error::Unknown(_)) = result {
            let is_refresh_due = proxies.lock().begin_refresh_if_due(self.runtime().now());
            if is_refresh_due
                && let Ok(stores) = self.run_with_timeout(REFRESH_TIMEOUT, transport.stores()).await
            {
                proxies.lock().stores = stores;
            }
            proxies.lock().on_failure(store, proxy, self.runtime().now());
        }
        result
    }

    /// Corrects the cache from a store's redirect. Returns `false` if the redirect did not replace the failed route.
    fn apply_redirect(&self, failed: &Route, error: &errorpb::Error) -> bool {
        if let Some(peer) = error.not_leader.as_ref().and_then(|hint| hint.leader) {
            self.region_cache().insert(Route { peer, ..failed.clone() });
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
        self.region_cache().insert(avoid_failed_peer(failed.clone()));

        let timeout = Backoff::new(self).time_left().min(REFRESH_TIMEOUT);
        let lookup =
            self.run_with_timeout(timeout, self.transport().region(&failed.region.start_key)).await;
        if let Ok((region, leader)) = lookup {
            let route = Route::new(region, leader.or(Some(failed.peer)));
            self.region_cache().insert(avoid_failed_peer(route));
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
                    let route = Route::new(region, leader);
                    self.region_cache().insert(route.clone());
                    return Ok(route);
                }
                Err(busy @ Error::Busy(_)) => backoff.delay(busy).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Gives up on `work` after `timeout`, with [`Error::Unknown`]. If the timeout is zero, `work` is not started and
    /// the error is [`Error::Busy`].
    pub(crate) async fn run_with_timeout<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if timeout.is_zero() {
            return Err(Error::Busy(ErrorDetails::new(
                ErrorKind::TimedOut,
                "the deadline has passed",
            )));
        }

        match runtime::timeout(self.runtime(), timeout, pin!(work)).await {
            Some(result) => result,
            None => {
                Err(Error::Unknown(ErrorDetails::new(ErrorKind::TimedOut, "no response in time")))
            }
        }
    }
}

/// Returns whether a read has failed in a way that another replica might not. An outdated epoch fails at all of them.
fn is_replica_failure(result: &mut Result<Response>) -> bool {
    match result {
        Ok(response) => {
            response.region_error().as_ref().is_some_and(|error| error.epoch_not_match.is_none())
        }
        Err(error) => matches!(error, Error::Busy(_) | Error::Unknown(_)),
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
