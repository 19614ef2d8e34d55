//! `skerry ctl page`: serves the scheduler's web UI on loopback, so that a browser needs no client certificate and need
//! not trust the cluster's CA. Each request is forwarded to a scheduler with the operator's certificate.
//!
//! | threat | defence |
//! | --- | --- |
//! | other machines | it listens only on 127.0.0.1 |
//! | other users of this machine | each path begins with a random token, which is printed and kept nowhere else |
//! | other web sites, DNS rebinding | the token, and the scheduler's own check of `Host` and `Origin` |
//! | a leaked token | only the web UI's paths; data only as far as `--data` allows |
//! | a forged identity | no header is forwarded, except for the conditions of a write |
//!
//! **Invariant.** A request without the token, or for anything but the web UI, never reaches a scheduler.
//! Checked by `ctl_page_passes_on_only_reads_of_the_page_with_its_token`.
//!
//! The command sets no cookie, which a browser would send to every port of this machine, and it starts no
//! browser, whose arguments other users could read.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use skerry_base::time::entropy;
use skerry_scheduler::api::paths;
use skerry_scheduler::server::with_cross_site_guard;
use tokio::net::TcpListener;

use super::globals::Globals;
use super::output::CommandOutput;
use crate::error::{Error, Result};
use crate::http::{HttpClient, error_response};
use crate::output::text::shell_quote;
use crate::process::{StopSignals, print_stdout};
use crate::tls_flags::TlsFiles;

/// The response header with the connection flags that the web UI adds to the `ctl` commands that it suggests.
const FLAGS_HEADER: &str = "skerry-ctl-flags";
/// The headers of the scheduler's response that are forwarded to the browser.
const FORWARDED_HEADERS: [&str; 6] = [
    "content-type",
    "content-security-policy",
    "cross-origin-resource-policy",
    "x-content-type-options",
    "etag",
    "skerry-ttl",
];
/// The response header that makes the Data view hide its controls for writing.
const READ_ONLY_HEADER: &str = "skerry-read-only";

/// The paths at which the Data view reads and writes one key, which is a query parameter.
const KEY_PATHS: [&str; 2] = ["/kv/raw/", "/kv/txn/"];
/// The paths whose responses never end.
const WATCH_PATHS: [&str; 2] = ["/kv/watch/raw", "/kv/watch/txn"];
/// The other paths that the Data view reads.
const QUERY_PATHS: [&str; 7] = [
    "/kv/raw",
    "/kv/txn",
    "/kv/inspect/raw",
    "/kv/inspect/txn",
    "/kv/ranges/raw",
    "/kv/ranges/txn",
    "/pd/api/v2/keyspaces",
];
/// The largest body that the HTTP API accepts.
const BODY_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The port on 127.0.0.1; default: any free port
    #[arg(long)]
    port: Option<u16>,
    /// Let the Data view use the keys that the certificate allows; default: no access
    #[arg(long, value_name = "ACCESS")]
    data: Option<DataAccess>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DataAccess {
    /// Browse keys and values
    Read,
    /// Also create, edit and delete them
    Write,
}

/// Why a request with the right token is not forwarded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("only GET requests for the web UI are allowed")]
    OutsideWebUi,
    #[error("to see data, restart `skerry ctl page` with --data read or --data write")]
    NoDataAccess,
    #[error("to change data, restart `skerry ctl page` with --data write")]
    ReadOnly,
}

/// The state that all forwarded requests share.
struct Proxy {
    http: HttpClient,
    /// The prefix that every request path must have: a slash and the token.
    prefix: String,
    /// The value of [`FLAGS_HEADER`].
    flags: HeaderValue,
    data: Option<DataAccess>,
}

pub(super) async fn run(
    arguments: Arguments,
    globals: &Globals,
    tls_files: &TlsFiles,
) -> Result<CommandOutput> {
    let tls_flags = tls_files.to_command_line(globals.certs.as_deref())?;
    let http = globals.http.clone();
    let data = arguments.data;
    let (view, probe_path) =
        if data.is_some() { ("data", "/kv/ranges/raw") } else { ("", paths::WEB_UI_OVERVIEW) };

    // Send one request now, so that a wrong address or role is reported in the terminal instead of the browser.
    http.get_unprefixed::<Value>(probe_path).await?;
    let flags =
        format!("--scheduler-addr {}{tls_flags}", shell_quote(&globals.schedulers.join(",")));
    let flags = HeaderValue::try_from(flags)?;

    // Port 0 lets the operating system choose.
    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener =
        listener.map_err(|error| Error(format!("cannot listen on 127.0.0.1:{port}: {error}")))?;
    let address = listener.local_addr()?.to_string();
    let prefix = format!("/{:016x}{:016x}", entropy(), entropy());
    let url = format!("http://{address}{prefix}/{view}");

    let mut signals = StopSignals::install()?;
    let banner = if globals.is_json {
        format!("{}\n", json!({ "url": url }))
    } else {
        format!(
            "Ready: {url}\nOpen it in a browser, and keep it to yourself. Ctrl-C stops serving it.\n"
        )
    };
    print_stdout(&banner);

    let proxy = Arc::new(Proxy { http, prefix, flags, data });
    let router = Router::new().fallback(forward_request).with_state(proxy);
    tokio::select! {
        result = axum::serve(listener, with_cross_site_guard(router, &address, &[])) => result?,
        () = signals.next() => {}
    }

    // Exit instead of returning an output, because `--json` prints exactly one value, and that was the URL.
    std::process::exit(0)
}

async fn forward_request(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    let uri = request.uri().clone();
    let Some(path) = strip_token_prefix(&proxy.prefix, uri.path()) else {
        return error_response(
            StatusCode::FORBIDDEN,
            "open the full URL that `skerry ctl page` printed",
        );
    };
    if let Err(refusal) = check_request(request.method(), path, proxy.data) {
        return error_response(StatusCode::FORBIDDEN, &refusal.to_string());
    }

    let target = uri.query().map_or(path.to_string(), |query| format!("{path}?{query}"));
    if request.method() != Method::GET || WATCH_PATHS.contains(&path) {
        return proxy.forward_once(&target, request).await;
    }
    match proxy.http.get_raw(&target).await {
        Ok(response) => proxy.convert_response(response.map(Body::from)),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, &error.to_string()),
    }
}

/// Fails unless the web UI needs this request, and `--data` allows it.
fn check_request(method: &Method, path: &str, data: Option<DataAccess>) -> Result<(), Refusal> {
    let is_key = KEY_PATHS.contains(&path);
    let is_data = is_key || WATCH_PATHS.contains(&path) || QUERY_PATHS.contains(&path);
    match (method.as_str(), data) {
        ("GET", _) if is_web_ui_path(path) => Ok(()),
        ("GET", Some(_)) if is_data => Ok(()),
        ("GET", None) if is_data => Err(Refusal::NoDataAccess),
        ("PUT" | "DELETE", Some(DataAccess::Write)) if is_key => Ok(()),
        ("PUT" | "DELETE", _) if is_key => Err(Refusal::ReadOnly),
        _ => Err(Refusal::OutsideWebUi),
    }
}

/// Strips `prefix` from `path`. The comparison takes constant time, so that timing does not reveal the token. A slash
/// must follow, because the web UI's links are relative.
fn strip_token_prefix<'a>(prefix: &str, path: &'a str) -> Option<&'a str> {
    let (candidate, rest) = path.split_at_checked(prefix.len())?;

    let mut difference = 0;
    for (actual, expected) in candidate.bytes().zip(prefix.bytes()) {
        difference |= actual ^ expected;
    }
    let has_token = std::hint::black_box(difference) == 0;

    if has_token && rest.starts_with('/') { Some(rest) } else { None }
}

/// Returns whether `path` belongs to the web UI. Percent escapes and `..` are rejected, because a reverse proxy in
/// front of the scheduler might resolve them.
fn is_web_ui_path(path: &str) -> bool {
    let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "/.-_".contains(c));
    matches!(path, "/" | "/data")
        || (path.starts_with("/page/") && is_plain && !path.contains(".."))
}

impl Proxy {
    /// Forwards a write or a watch. Unlike other requests, it goes to only one scheduler, and its response is streamed.
    async fn forward_once(&self, target: &str, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else {
            return error_response(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the value is incomplete or over 4 MiB",
            );
        };

        let mut upstream = axum::http::Request::builder().method(head.method).uri(target);
        for name in ["if-match", "if-none-match"] {
            for value in head.headers.get_all(name) {
                upstream = upstream.header(name, value);
            }
        }
        let Ok(upstream) = upstream.body(body) else {
            return error_response(StatusCode::BAD_REQUEST, "the URL is invalid");
        };

        match self.http.send_streaming(upstream).await {
            Ok(response) => self.convert_response(response.map(Body::new)),
            // In the HTTP API, every other status promises that nothing was written.
            Err(error) => error_response(StatusCode::GATEWAY_TIMEOUT, &error.to_string()),
        }
    }

    /// Builds the browser's response from the scheduler's. Caching and referrers are disabled, because the URL contains
    /// the token.
    fn convert_response(&self, upstream: Response) -> Response {
        let (head, body) = upstream.into_parts();
        let mut response = Response::new(body);
        *response.status_mut() = head.status;

        let headers = response.headers_mut();
        headers.insert(FLAGS_HEADER, self.flags.clone());
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        if self.data != Some(DataAccess::Write) {
            headers.insert(READ_ONLY_HEADER, HeaderValue::from_static("true"));
        }
        for name in FORWARDED_HEADERS {
            if let Some(value) = head.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_forwarded_only_as_far_as_the_flag_allows() {
        let read = Some(DataAccess::Read);
        let write = Some(DataAccess::Write);

        for (method, path, data, expected) in [
            (Method::GET, "/kv/raw", None, Err(Refusal::NoDataAccess)),
            (Method::GET, "/kv/watch/txn", read, Ok(())),
            (Method::PUT, "/kv/raw/", None, Err(Refusal::ReadOnly)),
            (Method::DELETE, "/kv/txn/", read, Err(Refusal::ReadOnly)),
            (Method::DELETE, "/kv/txn/", write, Ok(())),
            (Method::POST, "/kv/txn", read, Err(Refusal::OutsideWebUi)),
            (Method::PUT, "/pd/api/v2/keyspaces", write, Err(Refusal::OutsideWebUi)),
            (Method::GET, "/kv/raw/../../metrics", write, Err(Refusal::OutsideWebUi)),
        ] {
            assert_eq!(check_request(&method, path, data), expected, "{method} {path}");
        }
    }
}
