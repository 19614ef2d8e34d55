//! Forwards the calls of a client that cannot reach a store, as TiKV does for the header `tikv-forwarded-host`.
//!
//! 1. `dispatch` admits the call like any other, so its messages count against the caller's memory here too.
//! 2. The target must be on the scheduler's list of stores. If that list is unavailable, the target must be an address
//!    that the raft transport knows.
//! 3. The messages are passed on undecoded, with the caller's identity ([`CALLER_HEADER`]). The target checks keys and
//!    quotas.
//! 4. Responses are passed back in chunks, as fast as the client reads them.
//!
//! Each connection of a client has its own [`Upstreams`]. So a client that does not read holds up no other client, and
//! when its certificate is revoked its streams end with its connection.
//!
//! **Invariant.** A call is forwarded only once, and only to a store of the cluster.
//! Checked by `calls_are_forwarded_once_and_only_to_stores`.
//!
//! **Invariant.** A forwarded call has the rights of its client.
//! Checked by `a_forwarded_call_has_the_rights_of_its_client_until_that_is_revoked`.
//!
//! The forwarder never retries or chooses a target. Health checks and the calls between nodes are served
//! here, whatever their headers.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use hyper::body::Body as _;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_client_core::grpc::endpoint;
use skerry_net::admission::{AdmittedCall, RequestReader, Reservation};
use skerry_net::pool::ConnectionPool;
use skerry_net::proxy::{self, ProxyError, ResponseChunks};
use skerry_net::{CALLER_HEADER, Dialer, DialerExt as _, Peer};
use skerry_proto::grpc::FORWARDED_HOST_HEADER;
use skerry_proto::method::Method;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;

use super::encoding;
use crate::transport::resolver::AddressResolver;

/// The only headers of the client that are passed on to the target.
const FORWARDED_HEADERS: [&str; 4] = ["content-type", "te", "grpc-timeout", "grpc-accept-encoding"];
/// The HTTP/2 window: how much a target may send that the client has not read yet. A connection reserves twice this
/// amount for its buffers.
const WINDOW_BYTES: u32 = 128 << 10;
/// How often the list of stores is fetched from the scheduler while calls are being forwarded.
const STORE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the address to which the client wants its call forwarded, if any.
pub(super) fn target(method: Method, head: &Parts) -> Option<&HeaderValue> {
    let target = head.headers.get(FORWARDED_HOST_HEADER)?;
    let is_forwarded = !target.is_empty() && matches!(method, Method::Store(_));
    is_forwarded.then_some(target)
}

/// The connections that carry the forwarded calls of one client's connection, by address.
pub(super) type Upstreams = ConnectionPool<String, (Channel, Reservation)>;

/// Forwards calls to other stores of the cluster.
pub(super) struct Forwarder {
    pub(super) resolver: Arc<AddressResolver>,
    pub(super) dialer: Dialer,
    /// Becomes true at shutdown, which ends all forwarded streams.
    pub(super) stopping: watch::Receiver<bool>,
    pub(super) stores: Arc<Mutex<StoreList>>,
}

/// A cached copy of the scheduler's list of stores.
#[derive(Default)]
pub(super) struct StoreList {
    /// The addresses of all stores. `None` before the first refresh, and after a refresh has failed.
    addresses: Option<Vec<String>>,
    /// When the list is due for a refresh, on the monotonic clock.
    next_refresh: MonotonicTime,
}

/// Why this store has stopped reading a client's stream. The client gets this status after the target's last response.
type AbortReason = Arc<OnceLock<Status>>;

impl Forwarder {
    /// Returns the channel to `target`, or why the call may not go there.
    pub(super) async fn channel(
        &self,
        target: &HeaderValue,
        peer: &Peer,
        call: &AdmittedCall,
        upstreams: &Upstreams,
    ) -> Result<Channel, Status> {
        if peer.is_impersonated() {
            return Err(Status::invalid_argument("a call is forwarded only once"));
        }

        let address = target.to_str().unwrap_or_default();
        let invalid_target = || {
            Status::invalid_argument(format!(
                "{FORWARDED_HOST_HEADER} names no store of this cluster"
            ))
        };
        if !self.is_store(address).await {
            return Err(invalid_target());
        }

        let pooled = upstreams.get_or_connect(address, address, |address| {
            let memory =
                call.reserve(2 * WINDOW_BYTES as usize, "a connection to another store")?;
            let endpoint = endpoint(address).map_err(|_| invalid_target())?;
            let channel =
                self.dialer.connect_lazy(&endpoint.initial_connection_window_size(WINDOW_BYTES));
            Ok::<_, Status>((channel, memory))
        })?;
        let (channel, _memory) = pooled.connection();
        Ok(channel.clone())
    }

    /// Whether `address` belongs to a store of this cluster. Waits for a refresh of the list only if the address is
    /// unknown, because clients give a forwarded call little time.
    async fn is_store(&self, address: &str) -> bool {
        let is_known = || match &self.stores.lock().addresses {
            Some(addresses) => addresses.iter().any(|known| known == address),
            None => self.resolver.has_address(address),
        };

        if let Some(refresh) = self.refresh_stores_if_due()
            && !is_known()
        {
            // The task fails only when the runtime stops.
            let _ = refresh.await;
        }
        is_known()
    }

    /// Spawns a task that refreshes the list of stores, unless one was spawned recently.
    fn refresh_stores_if_due(&self) -> Option<tokio::task::JoinHandle<()>> {
        let mut list = self.stores.lock();
        let now = SystemClock.monotonic();
        if now < list.next_refresh {
            return None;
        }
        list.next_refresh = now + STORE_REFRESH_INTERVAL;

        let resolver = self.resolver.clone();
        let stores = self.stores.clone();
        Some(tokio::spawn(async move {
            let addresses = resolver.fetch_all().await;
            stores.lock().addresses = addresses;
        }))
    }

    /// Sends a call over `channel` on behalf of `peer`, and returns a response that streams the target's response.
    pub(super) async fn forward(
        &self,
        channel: Channel,
        peer: &Peer,
        call: Arc<AdmittedCall>,
        head: &Parts,
        requests: RequestReader,
    ) -> Result<Response<Body>, Status> {
        let abort_reason = AbortReason::default();
        let body = if requests.is_stream() {
            self.streaming_body(call.clone(), requests, abort_reason.clone())
        } else {
            call.time_slices().run(pin!(requests.read_unary())).await?.body()
        };

        let mut request =
            Request::post(head.uri.path()).header(CALLER_HEADER, peer.identity().as_bytes());
        for name in FORWARDED_HEADERS {
            if let Some(value) = head.headers.get(name) {
                request = request.header(name, value);
            }
        }
        let request = request.body(body).expect("the parts come from a valid request");

        let response = proxy::send(channel, request).await.map_err(ProxyError::into_status)?;
        let response = response.map(|body| {
            if body.is_end_stream() {
                Body::empty()
            } else {
                encoding::body(Box::pin(response_chunks(body, abort_reason)))
            }
        });
        Ok(call.clone().track_response(response, call.response_memory()))
    }

    /// Returns a request body that carries the messages of a client's stream. The body always ends without an error, so
    /// that the target responds to everything it has received. An error is saved in `abort_reason` instead.
    fn streaming_body(
        &self,
        call: Arc<AdmittedCall>,
        requests: RequestReader,
        abort_reason: AbortReason,
    ) -> Body {
        let (sender, messages) = mpsc::channel(1);
        let mut stopping = self.stopping.clone();
        tokio::spawn(async move {
            let copy = pin!(async {
                let mut requests = pin!(requests.into_stream());
                while let Some(message) = requests.next().await {
                    // If the target has gone, `closed` ends this task.
                    let _ = sender.send(stream::iter(message?.framed())).await;
                }
                Ok(())
            });

            let result = tokio::select! {
                result = call.time_slices().run(copy) => result,
                () = sender.closed() => Ok(()),
                _ = stopping.wait_for(|stopping| *stopping) => Err(Status::unavailable("the store is stopping")),
            };
            if let Err(status) = result {
                abort_reason.get_or_init(|| status);
            }
        });

        Body::new(axum::body::Body::from_stream(ReceiverStream::new(messages).flatten()))
    }
}

/// Returns the bytes of the target's responses, and then the call's status unless it is OK.
fn response_chunks(
    body: Body,
    abort_reason: AbortReason,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let mut chunks = ResponseChunks::new(body);
    stream::poll_fn(move |context| {
        chunks.poll_chunk(context).map(|chunk| match chunk {
            Ok(Some(bytes)) => Some(Ok(bytes)),
            Ok(None) => abort_reason.get().cloned().map(Err),
            Err(error) => Some(Err(error.into_status())),
        })
    })
}
