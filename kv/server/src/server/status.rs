//! A store's HTTP status pages: `/metrics` for Prometheus, `/status` for operators and probes, and `/config`, from
//! which clients and the scheduler read the region split settings. `/diagnostics` and CPU profiles are for
//! bug reports.
//!
//! The pages are read-only. Only GET is served; everything else is 404 or 405 in JSON.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use skerry_net::{HttpServer, Security};
use skerry_scheduler::api::paths;
use skerry_scheduler::server::with_cross_site_guard;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;
use tower::Layer as _;

use super::diagnostics::Diagnostics;
use super::hooks;
use crate::config::Config;
use crate::metrics::Metrics;

/// The state from which the status pages are built.
#[derive(Clone)]
pub(crate) struct StatusState {
    /// The metrics that `/metrics` exports.
    pub metrics: Arc<Metrics>,
    /// Authorizes requests to the port. Its own metrics are appended to `/metrics`.
    pub security: Security,
    /// Builds `/status` on demand.
    pub status: Arc<dyn Fn() -> Value + Send + Sync>,
    /// The current configuration, for `/config`.
    pub config: watch::Receiver<Config>,
    /// The advertised address of the pages.
    pub address: String,
    /// Additional host names under which browsers may read the pages.
    pub allowed_hosts: Vec<String>,
}

impl StatusState {
    /// Returns the configuration with the roles that were last reloaded.
    fn effective_config(&self) -> Config {
        let mut config = self.config.borrow().clone();
        config.security =
            config.security.with_roles_from(Arc::unwrap_or_clone(self.security.current_config()));
        config
    }
}

/// Returns the effective configuration, plus the TiKV keys that clients and a real PD read: the split settings, the
/// engine type and TTL support.
pub(crate) fn config_json(config: &Config) -> Value {
    let mut page = serde_json::to_value(config).expect("a configuration is plain data");
    let raftstore = &config.raftstore;
    page["coprocessor"] = json!({
        "region-max-size": raftstore.region_size_max,
        "region-split-size": raftstore.split_size,
        "region-max-keys": raftstore.region_keys_max,
        "region-split-keys": raftstore.split_keys,
        "enable-region-bucket": false,
    });

    // Show only the number of clients that are limited to key ranges, because those ranges contain user keys.
    page["security"]["limited-clients"] = json!(config.security.limited_clients.len());
    page["storage"]["engine"] = json!("raft-kv");
    page["storage"]["enable-ttl"] = json!(true);
    page
}

/// Serves the pages on `listener` until `stop` is ready.
pub(crate) async fn serve(
    listener: TcpListener,
    state: StatusState,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let security = state.security.clone();
    let service = security.auth_layer().layer(Routes::from(router(state)));
    HttpServer::default().serve(security.accept_status(listener), service, stop).await;
}

fn router(state: StatusState) -> Router {
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/config", get(config))
        .route(paths::DIAGNOSTICS, get(diagnostics))
        .route(hooks::PROFILE_PATH, get(hooks::serve_profile))
        .fallback(not_found)
        .with_state(state.clone());
    with_cross_site_guard(router, &state.address, &state.allowed_hosts)
}

async fn metrics(State(state): State<StatusState>) -> Response {
    let content_type = (header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8");
    ([content_type], state.metrics.render() + &state.security.metrics()).into_response()
}

async fn status(State(state): State<StatusState>) -> Json<Value> {
    Json((state.status)())
}

async fn config(State(state): State<StatusState>) -> Json<Value> {
    Json(config_json(&state.effective_config()))
}

async fn diagnostics(State(state): State<StatusState>) -> Json<Diagnostics> {
    let config = config_json(&state.effective_config());
    Json(Diagnostics::new(config))
}

async fn not_found() -> Response {
    let body = json!({ "error": "no such page; try /metrics, /status and /config" });
    (StatusCode::NOT_FOUND, Json(body)).into_response()
}
