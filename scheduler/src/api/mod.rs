//! The JSON interface: HTTP/1.1 (or 2) under `/pd/api/v1` on the port of the gRPC services, for people,
//! scripts and the tools of clients.
//!
//! 1. A request is routed to a module by its path (`regions`, `stores`, `operators`, `schedulers`,
//!    `settings`, `rules`, `gc`, `status` and others) and validated
//!    (`input`).
//! 2. Queries read the cluster. Changes are decisions, as with gRPC: the cluster validates them, and they are persisted
//!    before the response.
//! 3. Responses are `responses` or strings. An error describes the problem in one sentence, and means that nothing
//!    changed.
//!
//! * [`paths`], [`requests`] and [`responses`] describe the interface for both ends: `skerry ctl` uses them too.
//! * `/metrics` is for Prometheus (`metrics`), and has no prefix. `targets` lists all ports that serve it.
//! * `/` and `/page` are the page for browsers (`web_ui`).
//! * Paths and shapes are those that existing tools expect; hexadecimal keys are upper case.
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
use skerry_net::Dialer;

pub(crate) use self::events::record_events;
use self::handler::{Api, Refusal};
pub(crate) use self::metrics::follower_metrics as metrics_of_follower;
use self::paths::{KEYSPACES_PREFIX, PREFIX};
use self::routing::get;
pub(crate) use self::settings::overridden_settings;
pub use self::text::format_rfc3339;
use crate::leader_state::LeaderState;

/// The router with its fallback, to which the gRPC services are added.
pub(crate) fn router(leader_state: Arc<LeaderState>, address: &str, dialer: Dialer) -> Router {
    let paths = Router::new()
        .route("/ping", get(async || ()))
        .route(paths::PROMETHEUS_TARGETS, get(targets::list))
        .route(paths::EVENTS, get(events::list))
        .merge(members::router())
        .merge(etcd::router())
        .merge(gc::router())
        .merge(backups::router())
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
        .nest(PREFIX, paths)
        .nest(KEYSPACES_PREFIX, keyspaces::router())
        .merge(unsupported::root_router())
        .merge(web_ui::router())
        // Always ready: requests are served only after all rows are loaded.
        .route("/pd/api/v2/ready", get(async || ()))
        .route("/pd/health", get(members::health))
        .route("/metrics", get(metrics::leader_metrics))
        // etcd's health path, for probes that know no other.
        .route("/health", get(async || axum::Json(json!({ "health": "true" }))))
        .fallback(unknown_path)
        .with_state(Api { leader_state, address: address.into(), dialer })
}

/// The router would answer HEAD wherever there is GET.
async fn refuse_head(request: Request, next: Next) -> Response {
    if request.method() == Method::HEAD {
        return (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET")]).into_response();
    }
    next.run(request).await
}

async fn unknown_path(headers: HeaderMap, uri: Uri) -> Response {
    if is_grpc(&headers) {
        // Avoid "is not served": the Go client takes those words to mean that the leader has changed.
        let status = tonic::Status::unimplemented(format!("{} does not exist here", uri.path()));
        return status.into_http::<axum::body::Body>();
    }
    let text = format!("nothing is at {}; try /health, {PREFIX}/stores or /metrics", uri.path());
    Refusal(StatusCode::NOT_FOUND, text).into_response()
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
