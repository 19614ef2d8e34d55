//! `skerry ctl page`: serves the scheduler's web UI on loopback, so that a browser needs no client certificate and need
//! not trust the cluster's CA. Each request is forwarded to a scheduler with the operator's certificate.
//!
//! | threat | defence |
//! | --- | --- |
//! | other machines | it listens only on 127.0.0.1 |
//! | other users of this machine | each path begins with a random token, which is printed and kept nowhere else |
//! | other web sites, DNS rebinding | the token, and the scheduler's own check of `Host` and `Origin` |
//! | a leaked token | only GET, and only the web UI's paths; no header or body is forwarded |
//!
//! **Invariant.** A request without the token, or for anything but the web UI, never reaches a scheduler.
//! Checked by `ctl_page_passes_on_only_reads_of_the_page_with_its_token`.
//!
//! The command sets no cookie, which a browser would send to every port of this machine, and it starts no
//! browser, whose arguments other users could read.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use skerry_base::time::entropy;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::ErrorResponse;
use skerry_scheduler::server::with_cross_site_guard;
use tokio::net::TcpListener;

use super::output::CommandOutput;
use crate::error::{Error, Result};
use crate::http::{HttpClient, http_client};
use crate::output::text::shell_quote;
use crate::process::{StopSignals, print_stdout};

/// The response header with the connection flags that the web UI adds to the `ctl` commands that it suggests.
const FLAGS_HEADER: &str = "skerry-ctl-flags";
/// The headers of the scheduler's response that are forwarded to the browser.
const FORWARDED_HEADERS: [&str; 3] =
    ["content-type", "content-security-policy", "x-content-type-options"];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The port on 127.0.0.1; default: any free port
    #[arg(long)]
    port: Option<u16>,
}

/// The state that all forwarded requests share.
struct Proxy {
    http: HttpClient,
    /// The prefix that every request path must have: a slash and the token.
    prefix: String,
    /// The value of [`FLAGS_HEADER`].
    flags: HeaderValue,
}

pub(super) async fn run(
    arguments: Arguments,
    addresses: &[String],
    tls_flags: &str,
    is_json: bool,
) -> Result<CommandOutput> {
    let http = http_client(addresses.to_vec());

    // Send one request now, so that a wrong address or role is reported in the terminal instead of the browser.
    http.get_unprefixed::<Value>(paths::WEB_UI_OVERVIEW).await?;
    let flags = format!("--scheduler-addr {}{tls_flags}", shell_quote(&addresses.join(",")));
    let flags = HeaderValue::try_from(flags)?;

    // Port 0 lets the operating system choose.
    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener =
        listener.map_err(|error| Error(format!("cannot listen on 127.0.0.1:{port}: {error}")))?;
    let address = listener.local_addr()?.to_string();
    let prefix = format!("/{:016x}{:016x}", entropy(), entropy());
    let url = format!("http://{address}{prefix}/");

    let mut signals = StopSignals::install()?;
    let banner = if is_json {
        format!("{}\n", json!({ "url": url }))
    } else {
        format!(
            "Ready: {url}\nOpen it in a browser, and keep it to yourself. Ctrl-C stops serving it.\n"
        )
    };
    print_stdout(&banner);

    let router =
        Router::new().fallback(forward_request).with_state(Arc::new(Proxy { http, prefix, flags }));
    tokio::select! {
        result = axum::serve(listener, with_cross_site_guard(router, &address, &[])) => result?,
        () = signals.next() => {}
    }

    // Exit instead of returning an output, because `--json` prints exactly one value, and that was the URL.
    std::process::exit(0)
}

async fn forward_request(State(proxy): State<Arc<Proxy>>, method: Method, uri: Uri) -> Response {
    let Some(path) = strip_token_prefix(&proxy.prefix, uri.path()) else {
        return error_response(
            StatusCode::FORBIDDEN,
            "open the full URL that `skerry ctl page` printed",
        );
    };
    if method != Method::GET || !is_web_ui_path(path) {
        return error_response(
            StatusCode::FORBIDDEN,
            "only GET requests for the web UI are allowed",
        );
    }

    let target = uri.query().map_or(path.to_string(), |query| format!("{path}?{query}"));
    match proxy.http.get_raw(&target).await {
        Ok(response) => proxy.convert_response(response),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, &error.to_string()),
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
    path == "/" || (path.starts_with("/page/") && is_plain && !path.contains(".."))
}

impl Proxy {
    /// Builds the browser's response from the scheduler's. Caching and referrers are disabled, because the URL contains
    /// the token.
    fn convert_response(&self, upstream: Response<Bytes>) -> Response {
        let (head, body) = upstream.into_parts();
        let mut response = Response::new(body.into());
        *response.status_mut() = head.status;

        let headers = response.headers_mut();
        headers.insert(FLAGS_HEADER, self.flags.clone());
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        for name in FORWARDED_HEADERS {
            if let Some(value) = head.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        response
    }
}

fn error_response(status: StatusCode, reason: &str) -> Response {
    (status, Json(ErrorResponse { error: reason.into() })).into_response()
}
