//! Serves etcd's `/version`, `/metrics`, `/health`, `/livez` and `/readyz`. They apply to the caller's tenant.

use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use skerry_etcd::{Request, Result, VERSION};
use skerry_proto::etcdserverpb::RangeRequest;

use super::{Caller, EtcdCall, NOT_FOUND, json_response};

/// A health check, which passes if a read succeeds.
struct ReadCheck {
    name: &'static str,
    serializable: bool,
}

/// The checks of `/readyz`. `/livez` runs only the first.
const CHECKS: [ReadCheck; 2] = [
    ReadCheck { name: "serializable_read", serializable: true },
    ReadCheck { name: "linearizable_read", serializable: false },
];

/// Serves a request whose path is not a method of the API.
pub(super) async fn serve(caller: &Caller, head: &Parts) -> Result<Response> {
    let path = head.uri.path();
    let checks = match path {
        "/version" | "/health" | "/metrics" => &[],
        "/livez" | "/livez/serializable_read" | "/readyz/serializable_read" => &CHECKS[..1],
        "/readyz/linearizable_read" => &CHECKS[1..],
        "/readyz" => &CHECKS,
        _ => return Err(NOT_FOUND),
    };
    if head.method != Method::GET {
        return Ok((StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n").into_response());
    }

    if path == "/version" {
        let versions = json!({"etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION});
        return Ok(json_response(StatusCode::OK, versions.to_string()));
    }

    let call = caller.open_call(None, head).await?;
    if path == "/metrics" {
        let page = call.metrics_page().await?;
        let memory = call.admitted.response_memory().resize(page.len()).await;
        let body = call.admitted.track_outgoing(page.into_bytes(), memory);
        return Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4")], body).into_response());
    }
    if path == "/health" {
        let reason = unhealthy_reason(&call, head).await.unwrap_or_default();
        let health = json!({"health": reason.is_empty().to_string(), "reason": reason});
        return Ok(health_response(reason.is_empty(), health.to_string()));
    }

    let mut is_healthy = true;
    let mut report = String::new();
    for ReadCheck { name, serializable } in checks {
        if has_parameter(head, &format!("exclude={name}")) {
            continue;
        }
        match probe_read(&call, *serializable).await {
            Ok(()) => report += &format!("[+]{name} ok\n"),
            Err(error) => {
                is_healthy = false;
                report += &format!("[-]{name} failed: {error}\n");
            }
        }
    }

    if is_healthy {
        let is_verbose = has_parameter(head, "verbose") || has_parameter(head, "verbose=true");
        if !is_verbose {
            report.clear();
        }
        report += "ok\n";
    }
    Ok(health_response(is_healthy, report))
}

/// Returns whether the query string contains exactly `parameter`, such as `verbose` or `exclude=NOSPACE`.
fn has_parameter(head: &Parts, parameter: &str) -> bool {
    head.uri.query().is_some_and(|query| query.split('&').any(|pair| pair == parameter))
}

/// Returns why the tenant is unhealthy, in etcd's words, or `None` if it is healthy.
async fn unhealthy_reason(call: &EtcdCall, head: &Parts) -> Option<String> {
    let serializable = has_parameter(head, "serializable=true");
    if !serializable && call.service.is_leaderless(call.tenant) {
        return Some("RAFT NO LEADER".into());
    }

    // Alarms are read from the status because, unlike the list of alarms, it needs no leader.
    if let Ok((skerry_etcd::Response::Status(status), _)) =
        call.execute_trusted(Request::Status(Default::default())).await
    {
        for alarm in ["CORRUPT", "NOSPACE"] {
            let is_raised = status.errors.iter().any(|error| error.contains(alarm));
            if is_raised && !has_parameter(head, &format!("exclude={alarm}")) {
                return Some(format!("ALARM {alarm}"));
            }
        }
    }

    probe_read(call, serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// Checks that the tenant can serve a minimal read.
async fn probe_read(call: &EtcdCall, serializable: bool) -> Result<()> {
    let range =
        RangeRequest { key: "\0".into(), count_only: true, serializable, ..Default::default() };
    call.execute_trusted(Request::Range(range)).await?;
    Ok(())
}

fn health_response(is_healthy: bool, text: String) -> Response {
    let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, text).into_response()
}
