//! The port for a supervisor's probes: `/livez` and `/readyz`. It has no TLS, because a kubelet has no client
//! certificate. So it serves nothing else, and its connections do not count against those of the other ports.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use skerry_net::{HttpServer, Security, SecurityConfig};
use slog::Logger;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

/// Limits the file descriptors that unauthenticated clients can use up.
const CONNECTIONS_MAX: u32 = 256;
/// Keeps a single client from taking all connections and locking the supervisor out.
const CONNECTIONS_PER_ADDRESS_MAX: u32 = 8;

/// Serves probes until the future is dropped. `/livez` succeeds as long as the process responds, and `/readyz` while
/// `is_ready` is true.
pub async fn serve(listener: TcpListener, is_ready: watch::Receiver<bool>, logger: Logger) {
    let limits = SecurityConfig {
        connections_max: CONNECTIONS_MAX,
        connections_per_address_max: CONNECTIONS_PER_ADDRESS_MAX,
        ..SecurityConfig::default()
    };
    let security = Security::open(&limits, &[], logger).expect("there are no TLS files to load");

    let readyz = move || {
        std::future::ready(if *is_ready.borrow() {
            (StatusCode::OK, "ok\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not ready; the log says why\n")
        })
    };
    let router = Router::new().route("/livez", get(async || "ok\n")).route("/readyz", get(readyz));

    HttpServer::default()
        .serve(security.accept(listener), Routes::from(router), std::future::pending())
        .await;
}
