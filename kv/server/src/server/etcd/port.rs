//! The etcd port: gRPC, and HTTP/1.1 or HTTP/2 for the JSON gateway.
//!
//! Most connections are idle for days, so a connection's task holds no state that only a request or another protocol
//! needs.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::http::{Request, Response, Version};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use skerry_net::etcd_clients::EtcdPort;
use skerry_net::{AdmissionLayer, Connection, HttpServer, Security, TenantChoice, with_reflection};
use skerry_proto::health::health_server::HealthServer;
use skerry_proto::method::EtcdMethod;
use skerry_scheduler::server::health::HealthService;
use skerry_scheduler::server::with_cross_site_guard;
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _};

use super::caller::Caller;
use super::{EtcdService, gateway, to_status};
use crate::config::Config;
use crate::config::address::host_of;
use crate::server::http_server;

/// The services that gRPC reflection lists on this port.
const LISTED_SERVICES: &[&str] = &[
    "etcdserverpb.Auth",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Watch",
    "grpc.health.v1.Health",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

/// The buffer size of an HTTP/1 connection, which also limits the size of a request's headers.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// Routes each request to the JSON gateway, gRPC's standard services, or etcd's gRPC API.
struct EtcdRouter {
    /// Health checks and reflection.
    standard_services: AdmissionLayer<Routes>,
    gateway: Router,
}

/// Serves `listener` until [`EtcdService::begin_shutdown`] is called, and then finishes the calls in progress.
/// `declared` is the tenant of the connections that name none.
pub(crate) async fn serve(
    listener: TcpListener,
    declared: TenantChoice,
    security: Security,
    service: Arc<EtcdService>,
    config: Config,
) {
    let health = HealthServer::new(HealthService::new(&[], service.stopping.subscribe()));
    let routes = with_reflection(Routes::new(health), LISTED_SERVICES).prepare();
    let address = &service.addresses.etcd_address;
    let hosts = &config.scheduler.allowed_hosts;
    let router = Arc::new(EtcdRouter {
        standard_services: service.unauthenticated.clone().layer().layer(routes),
        gateway: with_cross_site_guard(Router::new().fallback(gateway::serve), address, hosts),
    });

    let tenants = service.tenants.clone();
    let port = Arc::new(EtcdPort {
        trust: tenants.trust(),
        declared,
        own_hosts: vec![host_of(address).into(), host_of(config.server.advertised()).into()],
        refresh: Box::new(move || tenants.clone().refresh().boxed()),
    });

    let handler_for = |connection: &Connection| {
        let caller =
            Arc::new(Caller::new(service.clone(), port.clone(), connection.connect_info()));
        let router = router.clone();
        move |request| router.route(caller.clone(), request)
    };
    let server = HttpServer {
        http1_buffer_bytes: Some(HTTP1_BUFFER_BYTES),
        large_windows_bytes_max: 0,
        ..http_server(&config.server)
    };
    let incoming = security.accept_etcd(listener, port.clone());
    server.serve_with(incoming, handler_for, service.shutdown_begun()).await;
}

impl EtcdRouter {
    /// Serves one request. The future is boxed, because a stream's task would otherwise hold its space for as long as
    /// the stream is open.
    fn route(
        &self,
        caller: Arc<Caller>,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        if !is_grpc_call(&request) {
            request.extensions_mut().insert(caller);
            let serving = self.gateway.clone().oneshot(request);
            return serving.map(|response| Ok(response?.map(Body::new))).boxed();
        }

        if request.uri().path().starts_with("/grpc.") {
            request.extensions_mut().insert(caller.peer.clone());
            return self.standard_services.clone().oneshot(request).boxed();
        }

        let (head, body) = request.into_parts();
        let method = EtcdMethod::from_path(head.uri.path());
        let serving = async move {
            caller.open_call(method, &head).await?.serve_grpc(method, &head, body).await
        };
        serving
            .map(|response| Ok(response.unwrap_or_else(|error| to_status(error).into_http())))
            .boxed()
    }
}

/// Whether a request has gRPC's protocol and content type.
pub(crate) fn is_grpc_call(request: &Request<Body>) -> bool {
    request.version() == Version::HTTP_2 && skerry_net::is_grpc(request.headers())
}
