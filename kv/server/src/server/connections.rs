//! Serves HTTP/2 on the connections of a store's port.
//!
//! 1. Each connection has a task, and so has each call on it: the calls of a single connection can use all cores.
//! 2. [`Dispatch`] serves the call.
//! 3. At shutdown the port closes, and each connection ends once its calls are answered.
//!
//! tonic's own server is not used, because it clones and boxes all its layers for every call
//! (`docs/decisions/performance.md`).
//!
//! What it does not do: it tracks no deadlines. Handlers do, and a client resets the stream of a call that it gives up.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use futures_util::{Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use skerry_security::Connection;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::transport::server::Connected as _;

use super::dispatch::Dispatch;
use super::forwarding::Upstreams;
use crate::config::ServerConfig;

/// Serves connections until `stop` resolves. Then sets `stopping`, and waits for pending calls within the timeout.
pub(super) async fn serve<F: Future<Output = ()> + Send + 'static>(
    incoming: impl Stream<Item = io::Result<Connection>>,
    serve_one: impl Fn(Connection) -> F,
    config: &ServerConfig,
    stop: impl Future<Output = ()>,
    stopping: &watch::Sender<bool>,
) {
    let (mut incoming, mut connections) = (Box::pin(incoming.take_until(stop)), JoinSet::new());
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            accepted = incoming.next() => match accepted {
                Some(Ok(connection)) => drop(connections.spawn(serve_one(connection))),
                // One failed connection does not close the port.
                Some(Err(_)) => {}
                None => break,
            },
        }
    }
    drop(incoming);
    stopping.send_replace(true);
    let drained = async { while connections.join_next().await.is_some() {} };
    // After the timeout, dropping the tasks closes their connections.
    let _ =
        tokio::time::timeout(Duration::from_millis(config.stop_timeout_ms.into()), drained).await;
}

pub(super) fn http2(config: &ServerConfig) -> Builder<TokioExecutor> {
    let seconds = |count: u32| Duration::from_secs(count.into());
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(config.streams_per_connection_max)
        .keep_alive_interval(seconds(config.keepalive_interval_seconds))
        .keep_alive_timeout(seconds(config.keepalive_timeout_seconds))
        // The count never falls, so a limit would in the end break every long-lived connection.
        .max_local_error_reset_streams(None)
        // No gRPC client reads it.
        .auto_date_header(false);
    builder
}

/// Serves one connection of the store's port.
pub(super) fn serve_one(
    connection: Connection,
    http2: &Builder<TokioExecutor>,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) -> impl Future<Output = ()> + use<> {
    let caller = Arc::new((dispatch, connection.connect_info(), Upstreams::default()));
    let service = service_fn(move |request: Request<Incoming>| {
        let caller = Arc::clone(&caller);
        async move {
            let (dispatch, peer, upstreams) = &*caller;
            Ok::<_, Infallible>(dispatch.serve(peer, upstreams, request.map(Body::new)).await)
        }
    });
    let serving = Box::pin(http2.serve_connection(TokioIo::new(connection), service));
    until_closed(serving, |serving| serving.graceful_shutdown(), stopping)
}

/// Drives a connection. Its errors are the client's, and only end the connection.
pub(super) async fn until_closed<C: Future>(
    mut serving: Pin<Box<C>>,
    shut_down: fn(Pin<&mut C>),
    mut stopping: watch::Receiver<bool>,
) {
    tokio::select! {
        biased;
        _ = &mut serving => return,
        _ = stopping.wait_for(|it| *it) => {}
    }
    shut_down(serving.as_mut());
    let _ = serving.await;
}
