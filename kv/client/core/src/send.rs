//! Sends one request to one store, and keeps the [state of the store](crate::stores) up to date.
//!
//! A store is probed only when a request needs it, with one ping at a time. So nothing goes on for a store that is no
//! longer used, or after the client is dropped.
//!
//! A client with forwarding reaches a store that is down through another store, the *proxy*. Nodes use this for work
//! that no other machine can do in their place: to look up the transaction behind a lock, and for backups.
//!
//! **Invariant.** A raw write is never forwarded. A proxy that hangs could deliver it after the client's next write.
//! The exception is `UnsafeDestroyRange`, which fails if a response is lost, and whose caller has given the range up.
//! Checked by `a_raw_write_is_never_forwarded`.

use std::pin::pin;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::FutureExt as _;
use skerry_base::runtime;
use skerry_proto::types::StoreId;

use crate::client::{Client, ClientExt as _};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::message::{Request, Response, RetrySafety};
use crate::regions::Route;
use crate::stores::{Probe, SILENCE_MAX};

/// How long to wait for the scheduler when the client can do without its response.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// A shorter timeout is the caller's haste, and does not count against the store. This exceeds the longest lock wait.
const FAILURE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// A store that needs longer for a ping gets no requests. A ping may wait behind data on a slow link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The fastest of this many probes counts as the round trip to a store. The first may have to open the connection.
const PROBES_PER_MEASUREMENT: usize = 3;
/// While a store is down, the list of proxies is fetched from the scheduler at this interval.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Sends a request to a store once, and waits for `timeout` at most. Given the `route` by which the store was
    /// chosen, it gives up earlier if the store hangs and another one takes over.
    pub(crate) async fn send(
        &self,
        store: StoreId,
        request: Request,
        timeout: Duration,
        route: Option<&Route>,
    ) -> Result<Response> {
        if timeout.is_zero() {
            return Err(deadline_passed());
        }

        let proxy = if self.is_forwarded(store, request.retry_safety()) {
            // Boxed, so that the futures of all requests need no space for this rare step.
            Box::pin(self.select_proxy(store)).await
        } else {
            None
        };

        let sent_at = self.runtime().now();
        let response = match proxy {
            Some(proxy) => self.transport().forward(proxy, store, request),
            None => self.transport().send(store, request),
        };
        let give_up = async {
            match route {
                Some(route) => self.wait_while_leader(route, timeout).await,
                None => self.runtime().sleep(timeout).await,
            }
        };
        let result = runtime::run_until(pin!(give_up), response).await;
        let result = result.unwrap_or_else(|| Err(Error::Unknown(no_response())));

        if let Err(Error::Busy(reason) | Error::Unknown(reason)) = &result
            && is_store_failure(reason, timeout)
        {
            let mut stores = self.shared.stores.write();
            match proxy {
                Some(proxy) => stores.on_proxy_failure(store, proxy),
                None => stores.get_mut(store).on_failure(reason, sent_at, self.runtime().now()),
            }
        }
        result
    }

    /// Runs beside a request that was just sent along `route`. Resolves after `timeout`, or once the request is overdue
    /// and the scheduler names another leader.
    async fn wait_while_leader(&self, route: &Route, timeout: Duration) {
        let store = route.peer.store();
        let sent_at = self.runtime().now();
        let time_left = || timeout.saturating_sub(self.runtime().now().saturating_sub(sent_at));
        let interval = self.options.attempt_timeout.max(SILENCE_MAX);

        while time_left() > interval {
            self.runtime().sleep(interval).await;

            // Other requests should not follow this one until it finally times out.
            let now = self.runtime().now();
            self.shared.stores.write().get_mut(store).on_failure(&no_response(), sent_at, now);

            let current = Box::pin(self.look_up_route(route, time_left())).await;
            if current.is_some_and(|current| current.peer.store() != store) {
                return;
            }
        }
        self.runtime().sleep(time_left()).await;
    }

    /// Asks the scheduler briefly for the route to the start of a `known` region. If the scheduler knows no leader, the
    /// known replica stays.
    pub(crate) async fn look_up_route(&self, known: &Route, time_left: Duration) -> Option<Route> {
        let lookup = self.transport().region(&known.region.start_key);
        let timeout = time_left.min(REFRESH_TIMEOUT);
        let (region, leader) = self.run_with_timeout(timeout, lookup).await.ok()?;
        Some(Route::new(region, leader.or(Some(known.peer))))
    }

    /// Returns whether a request to `store` goes through a proxy now, if there is one.
    fn is_forwarded(&self, store: StoreId, retry_safety: RetrySafety) -> bool {
        // A proxy may deliver a request late, so only requests for which that is safe are forwarded.
        let may_be_late = self.forwards_overwrites
            || matches!(retry_safety, RetrySafety::Harmless | RetrySafety::Idempotent);
        self.has_forwarding && may_be_late && self.shared.stores.read().is_down(store)
    }

    /// Returns the proxy for a store that is down. Probes the direct link in the background if that is due.
    async fn select_proxy(&self, store: StoreId) -> Option<StoreId> {
        self.measure_if_due(store);

        let now = self.runtime().now();
        if now >= self.shared.stores.read().next_listing_at {
            self.shared.stores.write().next_listing_at = now + LISTING_INTERVAL;
            let listing = self.run_with_timeout(REFRESH_TIMEOUT, self.transport().stores());
            if let Ok(stores) = listing.await {
                self.shared.stores.write().proxies = stores;
            }
        }
        self.shared.stores.read().proxy_for(store)
    }

    /// Returns the probe that must succeed before a request is sent to `store`, if it needs one.
    ///
    /// Once a write is handed to the transport, a timeout leaves its outcome unknown. So the probe takes its place in
    /// waiting for a connection, and in finding out whether a silent store is still there.
    pub(crate) fn probe_if_needed(
        &self,
        store: StoreId,
        retry_safety: RetrySafety,
    ) -> Option<Probe> {
        let stores = self.shared.stores.read();
        let is_down = stores.is_down(store);
        let has_responded = stores.get(store).has_responded(self.runtime().now());
        drop(stores);

        let is_needed = if is_down {
            !self.is_forwarded(store, retry_safety)
        } else {
            retry_safety != RetrySafety::Harmless
                && !(has_responded && self.transport().is_connected(store))
        };
        is_needed.then(|| self.probe(store))
    }

    /// Waits for a probe of `store`, which goes on after `timeout`. Never fails with [`Error::Unknown`].
    pub(crate) async fn wait_for_probe(
        &self,
        store: StoreId,
        probe: Probe,
        timeout: Duration,
    ) -> Result<()> {
        match runtime::timeout(self.runtime(), timeout, probe).await {
            // A probe is cancelled if the runtime has stopped. The request itself then gets the error that says why.
            Some(Ok(Ok(_)) | Err(oneshot::Canceled)) => Ok(()),
            Some(Ok(Err(error))) => Err(error.unknown_to_busy()),
            None => {
                let failure = self.shared.stores.read().get(store).failure.clone();
                Err(Error::Busy(failure.unwrap_or_else(no_response)))
            }
        }
    }

    /// Returns the running probe of `store`. If there is none, starts one in the background.
    fn probe(&self, store: StoreId) -> Probe {
        let mut stores = self.shared.stores.write();
        let state = stores.get_mut(store);
        if let Some(probe) = &state.probe
            && probe.clone().now_or_never().is_none()
        {
            return probe.clone();
        }

        let (sender, receiver) = oneshot::channel();
        let probe = state.probe.insert(receiver.shared()).clone();
        drop(stores);

        let client = self.clone();
        self.runtime().spawn(Box::pin(async move {
            let _ = sender.send(client.ping(store).await);
        }));
        probe
    }

    /// Pings a store, records the outcome, and returns the round-trip time.
    async fn ping(&self, store: StoreId) -> Result<Duration> {
        let sent_at = self.runtime().now();
        let result = self.run_with_timeout(PROBE_TIMEOUT, self.transport().ping(store)).await;

        let now = self.runtime().now();
        let mut stores = self.shared.stores.write();
        match &result {
            Ok(()) => stores.get_mut(store).on_probe_success(now),
            // For a store that is down already, this is no reason to check its routes again.
            Err(Error::Busy(reason) | Error::Unknown(reason)) if !stores.is_down(store) => {
                stores.get_mut(store).on_failure(reason, sent_at, now);
            }
            Err(_) => {}
        }
        result.map(|()| now.saturating_sub(sent_at))
    }

    /// Measures the round-trip time to a store in the background, if that is due.
    pub(crate) fn measure_if_due(&self, store: StoreId) {
        let now = self.runtime().now();
        if !self.shared.stores.read().get(store).is_measurement_due(now) {
            return;
        }
        self.shared.stores.write().get_mut(store).postpone_measurement(now);

        let client = self.clone();
        self.runtime().spawn(Box::pin(async move {
            let mut fastest = Duration::MAX;
            for _ in 0..PROBES_PER_MEASUREMENT {
                let Ok(Ok(round_trip)) = client.probe(store).await else { return };
                fastest = fastest.min(round_trip);
            }
            client.shared.stores.write().get_mut(store).round_trip = Some(fastest);
        }));
    }

    /// Gives up on `work` after `timeout`, with [`Error::Unknown`]. If the timeout is zero, `work` is not started and
    /// the error is [`Error::Busy`].
    pub(crate) async fn run_with_timeout<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if timeout.is_zero() {
            return Err(deadline_passed());
        }

        let result = runtime::timeout(self.runtime(), timeout, pin!(work)).await;
        result.unwrap_or_else(|| Err(Error::Unknown(no_response())))
    }
}

/// Returns whether a request that had `timeout` has failed through the fault of its store, or of the link to it.
fn is_store_failure(reason: &ErrorDetails, timeout: Duration) -> bool {
    match reason.kind() {
        ErrorKind::TimedOut => timeout >= FAILURE_TIMEOUT_MIN,
        ErrorKind::Overloaded => false,
        _ => true,
    }
}

fn no_response() -> ErrorDetails {
    ErrorDetails::new(ErrorKind::TimedOut, "no response in time")
}

/// Returns the error of a request that was not sent for lack of time.
fn deadline_passed() -> Error {
    Error::Busy(ErrorDetails::new(ErrorKind::TimedOut, "the deadline has passed"))
}
