//! Keeps other web sites away from the scheduler's port and the stores' status ports. A browser sends requests for any
//! site that its user visits, from inside the network and also to loopback, and with its user's TLS certificate.
//!
//! | a foreign site | is detected by |
//! | --- | --- |
//! | posts to the scheduler, or fetches from it | `Origin`, which a browser adds to every request but GET and HEAD |
//! | embeds a path as an image, a script or a frame | `Sec-Fetch-Site`; following a link is allowed |
//! | points its own name at the scheduler's address (DNS rebinding) | `Host`, which is then the site's name |
//!
//! Only requests from browsers are checked, because other clients reach a scheduler under names that it cannot know,
//! such as a container's or a Kubernetes service's. A browser is recognised by headers that a script cannot remove
//! ([`is_from_browser`]). An IP address and `localhost` cannot be rebound, so they are allowed with any port.
//!
//! Authentication is separate, in `skerry_net`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use skerry_net::is_grpc;
use skerry_proto::method::Method;

use crate::api::responses::ErrorResponse;

const FETCH_SITE: &str = "sec-fetch-site";
const FETCH_DESTINATION: &str = "sec-fetch-dest";

/// Headers that browsers send and other clients hardly ever do. A script can change the language, but not remove it.
const BROWSER_HEADERS: [&str; 3] = ["origin", "accept-language", FETCH_SITE];

/// The host names under which a browser may use this server.
struct CrossSiteGuard {
    /// The advertised address.
    address: String,
    /// Further host names, from the setting `scheduler.allowed-hosts`.
    allowed_hosts: Vec<String>,
}

/// Puts the check in front of `router`, for a server that advertises `address`. The check must run before a request is
/// forwarded to the leader, which sees another `Host`.
pub fn with_cross_site_guard(router: Router, address: &str, allowed_hosts: &[String]) -> Router {
    let guard =
        CrossSiteGuard { address: address.to_string(), allowed_hosts: allowed_hosts.to_vec() };
    router.layer(from_fn_with_state(Arc::new(guard), admit))
}

/// The middleware: rejects a cross-site request with 403, and passes any other request to `next`.
async fn admit(
    State(guard): State<Arc<CrossSiteGuard>>,
    mut request: Request,
    next: Next,
) -> Response {
    // A web page can post a message of any content, but not with gRPC's content type.
    if !is_grpc(request.headers()) && Method::from_path(request.uri().path()).is_some() {
        return StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response();
    }

    if is_from_browser(request.headers()) {
        if let Err(reason) = guard.check(request.uri(), request.headers()) {
            let body = ErrorResponse { error: reason.to_string() };
            return (StatusCode::FORBIDDEN, Json(body)).into_response();
        }

        // Otherwise the leader would check the request again, against its own names.
        for name in BROWSER_HEADERS.into_iter().chain(["user-agent"]) {
            request.headers_mut().remove(name);
        }
    }
    next.run(request).await
}

fn is_from_browser(headers: &HeaderMap) -> bool {
    // Node's `fetch` sends a language and a fetch mode. A browser sends the mode only together with `Sec-Fetch-Site`,
    // and no script can add it.
    let has_browser_language =
        headers.contains_key("accept-language") && !headers.contains_key("sec-fetch-mode");
    let has_browser_agent = headers
        .get(header::USER_AGENT)
        .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));

    headers.contains_key("origin")
        || headers.contains_key(FETCH_SITE)
        || has_browser_language
        || has_browser_agent
}

/// Why a browser's request is refused.
#[derive(Debug, thiserror::Error)]
enum CrossSiteError {
    #[error("the request has no valid Host header")]
    MissingHost,

    #[error(
        "browsers may not use this server under the name {0}; use its IP address, or add the name to \
         scheduler.allowed-hosts"
    )]
    UnknownHost(String),

    #[error("other web sites may not use this server")]
    ForeignOrigin,
}

impl CrossSiteGuard {
    /// Returns the reason to refuse a browser's request, if there is one.
    fn check(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), CrossSiteError> {
        let header_value = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        // HTTP/2 has no `Host`, but an authority in the URI.
        let target = uri.authority().cloned().or_else(|| header_value("host")?.parse().ok());
        let target = target.ok_or(CrossSiteError::MissingHost)?;
        if !self.is_own_host(target.host()) {
            return Err(CrossSiteError::UnknownHost(target.host().to_string()));
        }

        let is_foreign = match (header_value("origin"), header_value(FETCH_SITE)) {
            (Some(origin), _) => !self.is_own_origin(origin, &target),
            (None, Some("cross-site" | "same-site")) => {
                header_value(FETCH_DESTINATION) != Some("document")
            }
            (None, _) => false,
        };
        if is_foreign { Err(CrossSiteError::ForeignOrigin) } else { Ok(()) }
    }

    fn is_own_host(&self, host: &str) -> bool {
        let advertised = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || ["localhost", advertised].iter().any(|name| name.eq_ignore_ascii_case(host))
            || self.is_allowed_host(host)
    }

    /// Whether a page from `origin` may send requests to `target`. Another port of the same host counts as another
    /// site. An allowed host is accepted for any target, because a reverse proxy may have replaced `Host`.
    fn is_own_origin(&self, origin: &str, target: &Authority) -> bool {
        let origin =
            origin.split_once("://").and_then(|(_, authority)| authority.parse::<Authority>().ok());
        origin.is_some_and(|origin| origin == *target || self.is_allowed_host(origin.host()))
    }

    fn is_allowed_host(&self, host: &str) -> bool {
        self.allowed_hosts.iter().any(|name| name.eq_ignore_ascii_case(host))
    }
}
