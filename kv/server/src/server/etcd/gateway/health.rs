//! etcd's `/version`, `/health`, `/livez` and `/readyz`, for the gateway. The last three are about the caller's tenant.

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use skerry_etcd::{Request, Result, VERSION};
use skerry_proto::etcdserverpb::RangeRequest;

use super::{Caller, EtcdCall, NOT_FOUND, json_response};

/// The checks of `/readyz`, and whether they are serializable. `/livez` has only the first.
const CHECKS: [(&str, bool); 2] = [("serializable_read", true), ("linearizable_read", false)];

pub(super) async fn serve(caller: &Caller, head: &Parts) -> Result<Response> {
    let path = head.uri.path();
    let checks = match path {
        "/version" | "/health" => &[],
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
    let call = caller.open_call(head).await?;
    let has =
        |word: &str| head.uri.query().is_some_and(|query| query.split('&').any(|it| it == word));
    if path == "/health" {
        let reason = unhealthy_reason(&call, has).await.unwrap_or_default();
        let health = json!({"health": reason.is_empty().to_string(), "reason": reason});
        return Ok(health_response(reason.is_empty(), health.to_string()));
    }
    let mut is_well = true;
    let mut lines = String::new();
    for (name, serializable) in checks.iter().filter(|it| !has(&format!("exclude={}", it.0))) {
        let read = probe_read(&call, *serializable).await;
        is_well &= read.is_ok();
        lines += &match read {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(error) => format!("[-]{name} failed: {error}\n"),
        };
    }
    let text = match (is_well, has("verbose") || has("verbose=true")) {
        (true, true) => lines + "ok\n",
        (true, false) => "ok\n".into(),
        (false, _) => lines,
    };
    Ok(health_response(is_well, text))
}

/// Returns the reason why the tenant is not healthy. `has` looks for a parameter of the query.
async fn unhealthy_reason(call: &EtcdCall, has: impl Fn(&str) -> bool) -> Option<String> {
    let serializable = has("serializable=true");
    if !serializable && call.service.is_leaderless(call.tenant) {
        return Some("RAFT NO LEADER".into());
    }
    // Unlike the list of alarms, the status needs no leader.
    if let Ok((skerry_etcd::Response::Status(status), _)) =
        call.execute(Request::Status(Default::default())).await
        && let Some(alarm) = ["CORRUPT", "NOSPACE"].into_iter().find(|alarm| {
            status.errors.iter().any(|it| it.contains(alarm)) && !has(&format!("exclude={alarm}"))
        })
    {
        return Some(format!("ALARM {alarm}"));
    }
    probe_read(call, serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

async fn probe_read(call: &EtcdCall, serializable: bool) -> Result<()> {
    let range =
        RangeRequest { key: "\0".into(), count_only: true, serializable, ..Default::default() };
    call.execute(Request::Range(range)).await.map(drop)
}

fn health_response(is_well: bool, text: String) -> Response {
    (if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, text).into_response()
}
