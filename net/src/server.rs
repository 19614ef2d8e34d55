//! The HTTP server of every port: gRPC, and plain HTTP/1.1 or HTTP/2.
//!
//! 1. Each connection has a task. Its first bytes decide its protocol, and HTTP/2 gets the policy of `http2`.
//! 2. Each HTTP/2 request has a task too, so the calls of a single connection can use all cores.
//! 3. A connection is dropped at once if another client needs what it holds.
//! 4. At shutdown the port closes, and each connection ends once its requests have completed.
//!
//! tonic's own server is not used, because it has no hook for that policy, and because it clones and boxes all its
//! layers for every call (`docs/decisions/performance.md`).
//!
//! Deadlines are left to the handlers. A client resets the stream of a call that it gives up.

use std::convert::Infallible;
use std::future::{pending, poll_fn, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use skerry_base::budget::Shortage;
use skerry_base::runtime::run_until;
use skerry_proto::grpc::RETRY_HEADER;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

use crate::admission::{RETRY_PUSHBACK_MS, attach_guard};
use crate::auth_layer;
use crate::calls::Access;
use crate::connection::Connection;
use crate::counters::RefusalReason;
use crate::http2::{ClientBuckets, StreamExecutor};
use crate::peer::Peer;

/// A client that reaches the announced stream limit queues its requests silently, and forever if the open streams are
/// watches. So the announced limit is this much higher than the real one, and the requests in between get an error.
const SPARE_STREAMS: u32 = 128;
/// The error responses whose bodies may wait for one client to accept them. No memory budget covers a refusal.
const UNSENT_ERRORS_MAX: usize = 1_024;
/// The request bytes that a connection may send per round trip.
const WINDOW_BYTES: u32 = 1 << 20;
/// The same for a node on another machine, which may be far away and passes on the requests of many clients.
const LARGE_WINDOW_BYTES: u32 = 4 << 20;

type HandlerResult = Result<Response<Body>, Infallible>;

/// The settings in which ports differ. The default suits a port that only has status pages.
#[derive(Clone, Copy, Debug)]
pub struct HttpServer {
    /// The requests that an HTTP/2 connection may have open.
    pub streams_max: u32,
    /// The buffer of an HTTP/1 connection, and so the longest head of a request. With `None`, only HTTP/2 is served.
    pub http1_buffer_bytes: Option<usize>,
    /// The limit for the sum of all large HTTP/2 windows. Further connections get the usual window.
    pub large_windows_bytes_max: usize,
    /// How long a client may be silent before it is pinged. HTTP/1 has no pings, so there an idle connection is closed.
    pub keepalive_interval: Duration,
    /// How long a client may take to respond to a ping.
    pub keepalive_timeout: Duration,
    /// How long shutdown waits for the requests in progress.
    pub stop_timeout: Duration,
}

impl Default for HttpServer {
    fn default() -> HttpServer {
        HttpServer {
            streams_max: 128,
            // This is hyper's default.
            http1_buffer_bytes: Some(408 << 10),
            large_windows_bytes_max: 0,
            keepalive_interval: Duration::from_secs(30),
            keepalive_timeout: Duration::from_secs(10),
            stop_timeout: Duration::from_secs(1),
        }
    }
}

impl HttpServer {
    /// Like [`HttpServer::serve_with`], for a `service` that finds the [`Peer`] in the extensions of each request.
    pub async fn serve<S>(
        self,
        incoming: impl Stream<Item = io::Result<Connection>>,
        service: S,
        stop: impl Future<Output = ()>,
    ) where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
    {
        let handler_for = move |connection: &Connection| {
            let peer = connection.peer().cloned();
            let service = service.clone();
            move |mut request: Request<Body>| {
                if let Some(peer) = &peer {
                    request.extensions_mut().insert(peer.clone());
                }
                // Boxed, because a stream's task keeps the space of this future for as long as it lives.
                service.clone().oneshot(request).boxed()
            }
        };
        self.serve_with(incoming, handler_for, stop).await;
    }

    /// Serves each connection with the handler that `handler_for` returns, until `stop` resolves. Then waits for the
    /// requests in progress, within the timeout.
    pub async fn serve_with<H, F>(
        self,
        incoming: impl Stream<Item = io::Result<Connection>>,
        handler_for: impl Fn(&Connection) -> H,
        stop: impl Future<Output = ()>,
    ) where
        H: Fn(Request<Body>) -> F + Send + 'static,
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        let port = Arc::new(PortState {
            settings: self,
            client_buckets: ClientBuckets::new(),
            large_windows: Arc::new(Semaphore::new(self.large_windows_bytes_max)),
            stopping: watch::Sender::new(false),
        });

        let mut incoming = Box::pin(incoming.take_until(stop));
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_ended) = connections.join_next() => {}
                accepted = incoming.next() => match accepted {
                    Some(Ok(connection)) => {
                        let handler = handler_for(&connection);
                        let evicted = until_evicted(connection.peer().cloned());
                        let serving = Box::pin(port.clone().serve(connection, handler));
                        connections.spawn(run_until(evicted, serving));
                    }
                    // One failed connection does not close the port.
                    Some(Err(_)) => {}
                    None => break,
                },
            }
        }

        drop(incoming);
        port.stopping.send_replace(true);
        let drained = async { while connections.join_next().await.is_some() {} };
        // After the timeout, dropping the tasks closes their connections.
        let _ = tokio::time::timeout(self.stop_timeout, drained).await;
    }

    /// Counts the refusal of a request beyond `streams_max`, and returns its response.
    fn too_many_streams(&self, request: &Request<Body>, peer: Option<&Peer>) -> Response<Body> {
        let message = format!(
            "this connection has {} open requests, which is the limit; end some, or use another connection",
            self.streams_max
        );
        if let Some(peer) = peer {
            peer.0.counters.record_refusal(RefusalReason::Streams, peer.0.address, &message);
        }

        let mut status = Status::resource_exhausted(message);
        status.metadata_mut().insert(RETRY_HEADER, RETRY_PUSHBACK_MS.into());
        auth_layer::refusal_response(status, request)
    }
}

/// Completes when another client needs what the connection of `peer` holds, and counts that.
async fn until_evicted(peer: Option<Peer>) {
    let Some(peer) = peer else { return pending().await };
    let shortage = peer.admission_client().eviction().requested().await;
    let reason = match shortage {
        Shortage::UnreadResponses => RefusalReason::SlowReader,
        Shortage::Memory | Shortage::Connections => RefusalReason::Evicted,
    };
    peer.0.counters.record_refusal(reason, peer.0.address, &format!("{}: {shortage}", peer.name()));
}

/// The state that the connections of a port share.
struct PortState {
    settings: HttpServer,
    client_buckets: ClientBuckets,
    /// Has a permit for each byte that is still available for large windows.
    large_windows: Arc<Semaphore>,
    stopping: watch::Sender<bool>,
}

impl PortState {
    /// Serves one connection until it ends. Most connections idle for days, so each protocol's state is boxed, and
    /// takes no space in a task that serves the other protocol.
    async fn serve<H, F>(self: Arc<Self>, mut connection: Connection, handler: H)
    where
        H: Fn(Request<Body>) -> F + Send + 'static,
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        let mut stopping = self.stopping.subscribe();
        let is_http2 = tokio::select! {
            is_http2 = connection.begins_with_http2() => is_http2,
            _ = stopping.wait_for(|is_stopping| *is_stopping) => return,
        };

        let serving = match (is_http2, self.settings.http1_buffer_bytes) {
            (Err(_), _) => return,
            (Ok(false), Some(buffer_bytes)) => self.serve_http1(connection, handler, buffer_bytes),
            (Ok(_), _) => self.serve_http2(connection, handler),
        };
        serving.await;
    }

    fn serve_http1<F: Future<Output = HandlerResult> + Send + 'static>(
        &self,
        connection: Connection,
        handler: impl Fn(Request<Body>) -> F + Send + 'static,
        buffer_bytes: usize,
    ) -> BoxFuture<'static, ()> {
        let service = service_fn(move |request: Request<Incoming>| handler(request.map(Body::new)));
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.settings.keepalive_interval)
            .max_buf_size(buffer_bytes)
            .serve_connection(TokioIo::new(connection), service);
        self.drive_connection(Box::pin(serving), http1::Connection::graceful_shutdown)
    }

    fn serve_http2<F: Future<Output = HandlerResult> + Send + 'static>(
        &self,
        connection: Connection,
        handler: impl Fn(Request<Body>) -> F + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let settings = self.settings;
        let streams = StreamExecutor::default();
        let connection = connection.into_http2(&streams, &self.client_buckets);

        let large_window = connection.peer().and_then(|peer| self.reserve_large_window(peer));
        let window_bytes = if large_window.is_some() { LARGE_WINDOW_BYTES } else { WINDOW_BYTES };
        connection.set_extra_window(window_bytes - WINDOW_BYTES);

        let peer = connection.peer().cloned();
        let service_streams = streams.clone();
        let unsent_errors = Arc::new(UnsentErrors::default());
        let service = service_fn(move |request: Request<Incoming>| {
            let request = request.map(Body::new);
            let response = if service_streams.open_count() < settings.streams_max as usize {
                Either::Left(handler(request))
            } else {
                Either::Right(ready(Ok(settings.too_many_streams(&request, peer.as_ref()))))
            };
            let unsent_errors = unsent_errors.clone();
            response.map_ok(move |response| unsent_errors.limit(response))
        });

        let serving = http2::Builder::new(streams.clone())
            .timer(TokioTimer::new())
            .max_concurrent_streams(settings.streams_max + SPARE_STREAMS)
            .initial_connection_window_size(window_bytes)
            .initial_stream_window_size(window_bytes)
            .keep_alive_interval(settings.keepalive_interval)
            .keep_alive_timeout(settings.keepalive_timeout)
            // The filter limits both kinds of reset by rate. These fixed counts would cut honest clients off.
            .max_local_error_reset_streams(None)
            .max_pending_accept_reset_streams(usize::MAX)
            // No gRPC client reads the date.
            .auto_date_header(false)
            .serve_connection(TokioIo::new(connection), service);

        let mut serving =
            self.drive_connection(Box::pin(serving), http2::Connection::graceful_shutdown);
        Box::pin(poll_fn(move |context| {
            let _held_until_closed = &large_window;
            streams.begin_poll();
            serving.poll_unpin(context)
        }))
    }

    /// Reserves a large window if `peer` may be a node on another machine, and the port has one left.
    fn reserve_large_window(&self, peer: &Peer) -> Option<OwnedSemaphorePermit> {
        if peer.0.address.ip().to_canonical().is_loopback() || !peer.has_access(Access::Node) {
            return None;
        }
        self.large_windows.clone().try_acquire_many_owned(LARGE_WINDOW_BYTES).ok()
    }

    /// Polls a connection until it ends, and calls `shut_down` when the port stops. Errors are ignored: they are caused
    /// by the client, and only end this connection.
    fn drive_connection<C: Future + Send + 'static>(
        &self,
        mut serving: Pin<Box<C>>,
        shut_down: fn(Pin<&mut C>),
    ) -> BoxFuture<'static, ()> {
        let mut stopping = self.stopping.subscribe();
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = &mut serving => return,
                _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
            }
            shut_down(serving.as_mut());
            let _ = serving.await;
        })
    }
}

/// Has a clone for each error response of a connection whose body is not sent yet.
#[derive(Default)]
struct UnsentErrors(Arc<()>);

impl UnsentErrors {
    /// Drops the body of an error response beyond [`UNSENT_ERRORS_MAX`]. Flow control cannot hold the head back.
    fn limit(&self, mut response: Response<Body>) -> Response<Body> {
        if response.status().is_success() {
            return response;
        }
        if Arc::strong_count(&self.0) > UNSENT_ERRORS_MAX {
            response.headers_mut().remove(CONTENT_LENGTH);
            return response.map(|_| Body::empty());
        }

        // All frames of the body share one clone, so that the response counts once.
        let unsent = Arc::new(self.0.clone());
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                frame.map_data(|bytes| attach_guard(bytes, unsent.clone()))
            }))
        })
    }
}
