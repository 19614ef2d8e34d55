//! The scheduler's HTTP API: JSON under `/pd/api/v1`, for administrators, scripts and PD's tools. It is served over
//! HTTP/1.1 or HTTP/2 on the same port as the gRPC services.
//!
//! 1. A request is routed to a module by its path (`regions`, `stores`, `operators`, `schedulers`,
//!    `settings`, `rules`, `gc`, `status` and others), which parses it with the help of `input`.
//! 2. A query reads the cluster state. A change goes through `LeaderState::decide`, as with gRPC: the cluster
//!    validates it, and it is persisted before the response is sent.
//! 3. The response is a type from `responses`, or a string. An error describes the problem in one sentence, and means
//!    that nothing has changed.
//!
//! * [`paths`], [`requests`] and [`responses`] describe the interface for both ends: `skerry ctl` uses them too.
//! * `/metrics` is for Prometheus (`metrics`), and has no prefix. `targets` lists all ports that serve it.
//! * `/` and `/page` are the web UI (`web_ui`).
//! * Paths and JSON formats are those that existing tools expect; hexadecimal keys are upper case.
//! * HEAD on a path that has GET is 405: clients' readiness probes rely on it.
//! * An unknown path gets 404 in JSON, or UNIMPLEMENTED for a gRPC request.
//!
//! To keep other requests fast, handlers format only short strings under the cluster's mutex, and build region lists
//! off the threads that serve connections.

mod backups;
pub mod etcd;
mod events;
mod gc;
mod handler;
mod health;
mod hot;
mod input;
mod keyspaces;
mod members;
mod metrics;
mod nodes;
mod operators;
pub mod paths;
mod regions;
pub mod requests;
pub mod responses;
mod restarts;
mod routing;
mod rules;
mod schedulers;
mod settings;
mod status;
mod stores;
mod targets;
mod text;
mod timestamps;
mod unsupported;
pub mod web_ui;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use skerry_net::{Security, is_grpc};

pub(crate) use self::events::record_events;
use self::handler::{Api, Refusal};
pub(crate) use self::metrics::follower_metrics;
use self::paths::{KEYSPACES_PREFIX, PREFIX};
use self::routing::get;
pub(crate) use self::settings::overridden_settings;
pub use self::text::format_rfc3339;
use crate::leader_state::LeaderState;

/// Builds the router of the whole HTTP API. The caller adds the gRPC services to it.
pub(crate) fn router(leader_state: Arc<LeaderState>, address: &str, security: &Security) -> Router {
    let v1_routes = Router::new()
        .route("/ping", get(async || ()))
        .route(paths::PROMETHEUS_TARGETS, get(targets::list))
        .route(paths::EVENTS, get(events::list))
        .merge(members::router())
        .merge(etcd::router())
        .merge(gc::router())
        .merge(backups::router(security.clone()))
        .merge(keyspaces::quota_router())
        .merge(regions::router())
        .merge(rules::router())
        .merge(stores::router())
        .merge(operators::router())
        .merge(schedulers::router())
        .merge(settings::router())
        .merge(hot::router())
        .merge(timestamps::router())
        .merge(health::router())
        .merge(restarts::router())
        .merge(status::router())
        .merge(unsupported::router())
        .route_layer(from_fn(refuse_head));

    Router::new()
        .nest(PREFIX, v1_routes)
        .nest(KEYSPACES_PREFIX, keyspaces::router())
        .merge(unsupported::root_router())
        .merge(web_ui::router())
        // Always ready: requests are served only after all rows are loaded.
        .route("/pd/api/v2/ready", get(async || ()))
        .route("/pd/health", get(members::health))
        .route("/metrics", get(metrics::leader_metrics))
        // etcd's health path, for probes that expect an etcd server.
        .route("/health", get(async || axum::Json(json!({ "health": "true" }))))
        .fallback(unknown_path)
        .with_state(Api { leader_state, address: address.into(), dialer: security.dialer() })
}

/// Rejects HEAD requests, which axum would otherwise serve on every GET route.
async fn refuse_head(request: Request, next: Next) -> Response {
    if request.method() == Method::HEAD {
        return (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET")]).into_response();
    }
    next.run(request).await
}

/// Handles a request that matches no route, responding in the caller's protocol.
async fn unknown_path(headers: HeaderMap, uri: Uri) -> Response {
    if is_grpc(&headers) {
        // Avoid "is not served": the Go client takes those words to mean that the leader has changed.
        let status = tonic::Status::unimplemented(format!("{} does not exist here", uri.path()));
        return status.into_http::<axum::body::Body>();
    }

    let message = format!("nothing is at {}; try /health, {PREFIX}/stores or /metrics", uri.path());
    Refusal(StatusCode::NOT_FOUND, message).into_response()
}
