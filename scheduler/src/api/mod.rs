//! The JSON interface: HTTP/1.1 (or 2) under `/pd/api/v1` on the port of the gRPC services, for people,
//! scripts and the tools of clients.
//!
//! 1. A request is routed to a module by its path (`regions`, `stores`, `operators`, `schedulers`,
//!    `settings`, `rules`, `statistics`, `gc`; endpoints about the scheduler itself are here) and validated
//!    (`input`).
//! 2. Queries read the cluster. Changes are decisions, as with gRPC: the cluster validates them, and they are persisted
//!    before the response.
//! 3. Responses are `shapes` or strings. An error describes the problem in one sentence, and means that nothing
//!    changed.
//!
//! * `/metrics` is for Prometheus (`metrics`), and has no prefix.
//! * `/` and `/page` are the page for browsers (`page`).
//! * Paths and shapes are those that existing tools expect; hexadecimal keys are upper case.
//! * HEAD on a path that has GET is 405: clients' readiness probes rely on it.
//! * An unknown path gets 404 in JSON, or UNIMPLEMENTED for a gRPC request.
//!
//! To keep other requests fast, handlers format only short strings under the cluster's mutex, and build region lists
//! off the threads that serve connections.

mod absent;
mod activity;
mod gc;
mod hot;
mod input;
mod keyspaces;
mod members;
mod metrics;
mod operators;
pub(crate) mod page;
mod quotas;
mod regions;
mod repair;
mod resolved;
mod rules;
mod schedulers;
mod settings;
mod shapes;
mod statistics;
mod stores;
mod text;
mod timestamps;
mod upgrade;
mod verdict;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};
use skerry_security::Dialer;

pub(crate) use self::metrics::page_of_follower as metrics_of_follower;
pub(crate) use self::settings::overridden;
use self::text::calendar;
use crate::Error;
use crate::leader_state::LeaderState;
use crate::server::COMPATIBLE_VERSION;
use crate::server::gateway::is_grpc;

const PREFIX: &str = "/pd/api/v1";
const PREFIX_OF_KEYSPACES: &str = "/pd/api/v2";

/// State shared by all handlers.
#[derive(Clone)]
struct Api {
    leader_state: Arc<LeaderState>,
    /// The advertised address.
    address: Arc<str>,
    /// Has this node's certificates.
    dialer: Dialer,
}

/// A handler's result.
type Answer<T> = Result<Json<T>, Refusal>;

/// The router with its fallback, to which the gRPC services are added.
pub(crate) fn router(leader_state: Arc<LeaderState>, address: &str, dialer: Dialer) -> Router {
    let paths = Router::new()
        .route("/ping", get(async || ()))
        .route("/version", get(version))
        .route("/status", get(status))
        .route("/verdict", get(verdict::show))
        .route("/cluster", get(cluster))
        .route("/cluster/status", get(cluster_status))
        .merge(members::router())
        .merge(resolved::router())
        .merge(gc::router())
        .merge(quotas::router())
        .merge(regions::router())
        .merge(rules::router())
        .merge(stores::router())
        .merge(operators::router())
        .merge(schedulers::router())
        .merge(settings::router())
        .merge(statistics::router())
        .merge(hot::router())
        .merge(timestamps::router())
        .merge(repair::router())
        .merge(upgrade::router())
        .merge(absent::router())
        .route_layer(from_fn(refuse_head));
    Router::new()
        .nest(PREFIX, paths)
        .nest(PREFIX_OF_KEYSPACES, keyspaces::router())
        .merge(absent::root_router())
        .merge(page::router())
        // Always ready: requests are served only after all rows are loaded.
        .route("/pd/api/v2/ready", get(async || ()))
        .route("/pd/health", get(members::health))
        .route("/metrics", get(metrics::page))
        .route("/page/activity", get(activity::show))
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

/// A JSON response, indented to be readable with `curl`.
struct Json<T>(T);

impl<T: serde::Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_string_pretty(&self.0) {
            Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text + "\n").into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

/// An error status and its message, sent as JSON.
struct Refusal(StatusCode, String);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "error": self.1 }))).into_response()
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        let status = match error {
            Error::NoSuchStore(_) | Error::UnknownRegion(_) | Error::NoOperator(_) => {
                StatusCode::NOT_FOUND
            }
            Error::NotLeader => StatusCode::MISDIRECTED_REQUEST,
            Error::StoreTombstone(_) => StatusCode::GONE,
            Error::InvalidValue(_) | Error::Malformed(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refusal(status, error.to_string())
    }
}

// ---- The scheduler itself ---------------------------------------------------------------------------

async fn version() -> Json<Value> {
    let compatible = format!("v{COMPATIBLE_VERSION}");
    Json(json!({ "version": compatible, "skerry_version": env!("CARGO_PKG_VERSION") }))
}

async fn status(State(api): State<Api>) -> Json<Value> {
    let (now_ms, timestamp_lead) =
        (api.leader_state.wait_for_time().await, api.leader_state.cluster().timestamp_lead());
    let format = api.leader_state.cluster().format();
    let began_ms = api.leader_state.cluster().began().wall_ms;
    Json(json!({
        "version": format!("v{COMPATIBLE_VERSION}"),
        "skerry_version": env!("CARGO_PKG_VERSION"),
        "build_ts": "",
        "git_hash": "",
        "start_timestamp": began_ms / 1_000,
        "format": format,
        "now_ms": now_ms,
        "timestamp_lead": timestamp_lead,
    }))
}

async fn cluster(State(api): State<Api>) -> Answer<Value> {
    let settings = api.leader_state.cluster().settings()?;
    Ok(Json(json!({ "id": settings.id, "max_peer_count": settings.max_peer_count })))
}

/// `is_initialized` is true once the first region is fully replicated, or there is more than one region.
async fn cluster_status(State(api): State<Api>) -> Answer<Value> {
    let cluster = api.leader_state.cluster();
    let wanted = cluster.rules()?.voters_at(b"");
    let first = cluster.region_by_key(b"")?;
    let is_whole = first
        .is_some_and(|record| record.voters().count() >= wanted && record.pending_peers.is_empty());
    let is_initialized = is_whole || cluster.region_count()? > 1;
    let born = cluster.keyspace_by_id(0)?.created_at;
    let born_ms = u64::try_from(born).unwrap_or(0).saturating_mul(1_000);
    Ok(Json(json!({
        "raft_bootstrap_time": calendar(born_ms),
        "is_initialized": is_initialized,
        "replication_status": "",
    })))
}
