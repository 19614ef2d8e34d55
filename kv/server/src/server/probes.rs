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

/// Strangers may take only a few files, and a single one cannot lock the supervisor out.
const CONNECTIONS_MAX: u32 = 256;
const CONNECTIONS_PER_ADDRESS_MAX: u32 = 8;

/// Serves until the future is dropped. `/livez` succeeds while the process responds.
pub async fn serve(listener: TcpListener, is_ready: watch::Receiver<bool>, logger: Logger) {
    let limits = SecurityConfig {
        connections_max: CONNECTIONS_MAX,
        connections_per_address_max: CONNECTIONS_PER_ADDRESS_MAX,
        ..SecurityConfig::default()
    };
    let plain = Security::open(&limits, &[], logger).expect("it names no file");
    let readyz = move || {
        std::future::ready(if *is_ready.borrow() {
            (StatusCode::OK, "ok\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not ready; the log says why\n")
        })
    };
    let router = Router::new().route("/livez", get(async || "ok\n")).route("/readyz", get(readyz));
    HttpServer::default()
        .serve(plain.accept(listener), Routes::from(router), std::future::pending())
        .await;
}
