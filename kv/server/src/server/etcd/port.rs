//! The etcd port: gRPC, and HTTP/1.1 or HTTP/2 for the JSON gateway.
//!
//! Most connections idle for days, so their tasks keep nothing that only a request or another protocol needs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, Response, Version};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use skerry_proto::health::health_server::HealthServer;
use skerry_scheduler::server::health::Probe;
use skerry_scheduler::server::refusing_foreign_sites;
use skerry_security::{Admitting, Connection, Protocol, Security};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _};

use super::caller::Caller;
use super::{EtcdService, gateway, status_of};
use crate::config::Config;
use crate::server::connections::{self, until_closed};

/// The buffer of an HTTP/1 connection, and so the longest head of a request.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

struct Port {
    service: Arc<EtcdService>,
    http1: http1::Builder,
    http2: http2::Builder<TokioExecutor>,
    health: Admitting<HealthServer>,
    gateway: Router,
}

/// Serves `listener` until [`EtcdService::end_streams`], and then the calls in progress.
pub(crate) async fn serve(
    listener: TcpListener,
    security: Security,
    service: Arc<EtcdService>,
    config: Config,
) {
    let mut http1 = http1::Builder::new();
    // HTTP/1 has no pings, so an idle connection is closed.
    let idle = Duration::from_secs(config.server.keepalive_interval_seconds.into());
    http1.timer(TokioTimer::new()).header_read_timeout(idle).max_buf_size(HTTP1_BUFFER_BYTES);
    let health = HealthServer::new(Probe::new(&[], service.stopping.subscribe()));
    let (address, hosts) = (service.address.as_deref(), &config.scheduler.allowed_hosts);
    let port = Arc::new(Port {
        http1,
        http2: connections::http2(&config.server),
        health: service.admission.clone().layer().layer(health),
        gateway: refusing_foreign_sites(
            Router::new().fallback(gateway::serve),
            address.unwrap_or_default(),
            hosts,
        ),
        service: service.clone(),
    });
    let (incoming, serve_one) = (security.accept_etcd(listener), move |it| port.clone().serve(it));
    connections::serve(incoming, serve_one, &config.server, service.stopped(), &service.stopping)
        .await;
}

impl Port {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        let caller = Arc::new(Caller::new(self.service.clone(), connection.connect_info()));
        let (port, stopping) = (self.clone(), self.service.stopping.subscribe());
        let service = service_fn(move |request: Request<Incoming>| {
            port.route(caller.clone(), request.map(Body::new))
        });
        match (connection.protocol(), TokioIo::new(connection)) {
            (Protocol::Http2, io) => {
                let serving = Box::pin(self.http2.serve_connection(io, service));
                until_closed(serving, http2::Connection::graceful_shutdown, stopping).boxed()
            }
            (_, io) => {
                let serving = Box::pin(self.http1.serve_connection(io, service));
                until_closed(serving, http1::Connection::graceful_shutdown, stopping).boxed()
            }
        }
    }

    /// Boxed, because a stream's task keeps the space of this future for as long as it lives.
    fn route(
        &self,
        caller: Arc<Caller>,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let kind =
            request.headers().get(CONTENT_TYPE).filter(|_| request.version() == Version::HTTP_2);
        if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
            request.extensions_mut().insert(caller);
            return self
                .gateway
                .clone()
                .oneshot(request)
                .map(|response| Ok(response?.map(Body::new)))
                .boxed();
        }
        if request.uri().path().starts_with("/grpc.health.") {
            request.extensions_mut().insert(caller.peer.clone());
            return self.health.clone().oneshot(request).boxed();
        }
        let (head, body) = request.into_parts();
        let serving = async move { caller.open(&head).await?.serve_grpc(&head, body).await };
        serving
            .map(|response| Ok(response.unwrap_or_else(|error| status_of(error).into_http())))
            .boxed()
    }
}
