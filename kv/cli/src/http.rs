//! The scheduler's JSON interface and the stores' status pages, with the certificates of this process.

pub use skerry_admin::http::{HttpClient, WithJson, decode_json};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::MemberHealth;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::{Error, Result};
use crate::security::dialer;

/// Returns a client of the schedulers at these addresses.
pub fn http_client(addresses: Vec<String>) -> HttpClient {
    HttpClient::new(addresses, dialer())
}

/// The body of a store's status page.
pub async fn get_body(address: &str, path: &str) -> std::io::Result<String> {
    Ok(get_response(address, path).await?.1)
}

/// Like [`get_body`], but an error's body is an error.
pub(crate) async fn get_ok_body(address: &str, path: &str) -> Result<String> {
    let (head, body) = get_response(address, path).await?;
    match head.split(' ').nth(1) {
        Some("200") => Ok(body),
        Some(status) => Err(Error(format!("HTTP {status}: {}", body.trim()))),
        None => Err(Error("the response is not HTTP".to_string())),
    }
}

/// Returns the head and the body.
async fn get_response(address: &str, path: &str) -> std::io::Result<(String, String)> {
    let mut connection = dialer().connect_http(address).await?;
    connection.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    Ok((head.to_string(), body.to_string()))
}

/// Describes what is missing for a healthy group of `count` members, if anything.
pub(crate) async fn missing_members(http: &HttpClient, count: usize) -> Option<String> {
    let members: Vec<MemberHealth> = http.get(paths::HEALTH).await.unwrap_or_default();
    let healthy = || members.iter().filter(|member| member.health);
    let all = healthy().count();
    let voters = healthy().filter(|member| member.role != "learner").count();
    // Of an even number, one stays a learner.
    (all < count || voters + 1 < count + count % 2)
        .then(|| format!("{all} of {count} schedulers are healthy, and {voters} vote"))
}

/// Returns a member's `host:port`.
pub(crate) fn member_address(client_urls: &[String]) -> String {
    skerry_server::config::address::normalize_address(
        client_urls.first().map_or("", String::as_str),
    )
}
