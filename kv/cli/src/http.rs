//! Requests to the schedulers and the stores' status pages, with the certificates of this process.

use axum::Json;
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse as _;
use bytes::Bytes;
pub use skerry_admin::http::{HttpClient, WithJson, decode_json};
use skerry_admin::http1::{self, HttpError};
use skerry_client_core::grpc::SchedulerClient;
use skerry_net::DialerExt as _;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::{ErrorResponse, MemberHealth};
use skerry_server::config::address::normalize_address;

use crate::error::{Error, Result};
use crate::security::dialer;

/// Returns a client of the schedulers at these addresses.
pub fn http_client(addresses: Vec<String>) -> HttpClient {
    HttpClient::new(addresses, dialer())
}

/// Connects to the gRPC API of the schedulers at these addresses.
pub(crate) async fn connect_scheduler(addresses: &[String]) -> Result<SchedulerClient> {
    Ok(SchedulerClient::connect_with(addresses, dialer()).await?)
}

/// Returns the body of a store's status page. It is empty if the port does not speak HTTP/1.
pub async fn get_body(address: &str, path: &str) -> std::io::Result<String> {
    match get_response(address, path).await {
        Ok(response) => Ok(String::from_utf8_lossy(response.body()).into_owned()),
        Err(HttpError::NotHttp) => Ok(String::new()),
        Err(HttpError::Io(error)) => Err(error),
    }
}

/// Like [`get_body`], but returns the exact bytes, and fails unless the status is 200.
pub(crate) async fn get_ok_bytes(address: &str, path: &str) -> Result<Bytes> {
    let response = get_response(address, path).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(Error(format!(
            "HTTP {}: {}",
            status.as_u16(),
            String::from_utf8_lossy(response.body()).trim()
        ))),
    }
}

async fn get_response(address: &str, path: &str) -> Result<Response<Bytes>, HttpError> {
    let connection = dialer().connect_http(address).await?;
    http1::send(connection, "GET", path, None).await
}

/// Describes what is missing for a healthy group of `count` members, if anything.
pub(crate) async fn missing_members(http: &HttpClient, count: usize) -> Option<String> {
    let members: Vec<MemberHealth> = http.get(paths::HEALTH).await.unwrap_or_default();
    let healthy = || members.iter().filter(|member| member.health);
    let healthy_count = healthy().count();
    let voters = healthy().filter(|member| member.role != "learner").count();

    // In a group with an even number of members, one stays a learner.
    let expected_voters = if count.is_multiple_of(2) { count.saturating_sub(1) } else { count };
    if healthy_count >= count && voters >= expected_voters {
        return None;
    }
    Some(format!("{healthy_count} of {count} schedulers are healthy, and {voters} vote"))
}

/// Returns a member's `host:port`.
pub(crate) fn member_address(client_urls: &[String]) -> String {
    normalize_address(client_urls.first().map_or("", String::as_str))
}

/// Returns an error response in the format of the scheduler's API.
pub(crate) fn error_response(status: StatusCode, reason: &str) -> axum::response::Response {
    (status, Json(ErrorResponse { error: reason.into() })).into_response()
}
