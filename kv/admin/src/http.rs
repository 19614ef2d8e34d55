//! A client for the scheduler's JSON API.

use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use skerry_net::{ClientConnection, Dialer, DialerExt as _};
use skerry_scheduler::api::paths::{self, KEYSPACES_PREFIX, PREFIX};
use skerry_scheduler::api::requests::SplitRegionsBody;
use skerry_scheduler::api::responses::{ErrorResponse, SplitOutcome, StoreInfo, StoreList};

use crate::error::{Error, Result};
use crate::http1::{self, HttpError};
use crate::http2::SharedConnection;

/// The most times that the scheduler polls for the result of a split. It caps larger values at this one.
const SPLIT_POLLS_MAX: u64 = 100;
/// How long one scheduler may take to respond to a GET request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a scheduler may take to respond to a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a request to split, which may name thousands of keys.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How long a connection may take to open. A frozen scheduler never completes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A query that has no response after this time is also sent to the next scheduler.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// A response together with its JSON, so that `--json` also prints the fields that this release does not know.
#[derive(Default, Serialize)]
#[serde(transparent)]
pub struct WithJson<T> {
    /// The decoded response.
    #[serde(skip)]
    pub decoded: T,
    /// The response as it was received.
    pub json: Value,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(WithJson { decoded: decode_json(json.clone()).map_err(de::Error::custom)?, json })
    }
}

/// Decodes a JSON response. A null field counts as missing, because PD writes an empty list as null.
pub fn decode_json<T: DeserializeOwned>(mut json: Value) -> Result<T> {
    // Try the unchanged JSON first, so that a `T` that accepts nulls, such as `Value`, keeps them.
    if let Ok(decoded) = T::deserialize(&json) {
        return Ok(decoded);
    }

    remove_nulls(&mut json);
    Ok(T::deserialize(&json)?)
}

fn remove_nulls(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            for value in fields.values_mut() {
                remove_nulls(value);
            }
        }
        Value::Array(items) => {
            for item in items {
                remove_nulls(item);
            }
        }
        _ => {}
    }
}

/// A client for the JSON API of a group of schedulers.
///
/// A write goes to the first scheduler that accepts a connection. If it times out, it is not repeated, because it
/// may still take effect. A slow query (GET) is also sent to the other schedulers, and the
/// first response wins.
///
/// Each request opens its own connection, because that reveals a dead scheduler while a write can still go to another.
/// The exception is a scheduler's client of its own port, which has no other to choose.
#[derive(Clone)]
pub struct HttpClient {
    addresses: Vec<String>,
    dialer: Dialer,
    /// The index of the address that responded to the last query.
    preferred: Arc<AtomicUsize>,
    /// The id of the one client that may change a standby cluster, if this is that client. Every write carries it.
    standby_writer: Option<NonZeroU64>,
    /// If set, it carries all requests whose responses are not streamed.
    shared: Option<Arc<SharedConnection>>,
}

impl HttpClient {
    /// Creates a client. An address is `HOST:PORT`, optionally after `http://`. Only `dialer` decides whether TLS is
    /// used.
    pub fn new(addresses: Vec<String>, dialer: Dialer) -> HttpClient {
        HttpClient {
            addresses,
            dialer,
            preferred: Arc::default(),
            standby_writer: None,
            shared: None,
        }
    }

    /// Creates a client of the scheduler in this process. The client and its clones share one connection.
    pub(crate) fn local(address: String, dialer: Dialer) -> HttpClient {
        let shared = Arc::new(SharedConnection::new(&address, dialer.clone()));
        HttpClient { shared: Some(shared), ..HttpClient::new(vec![address], dialer) }
    }

    /// Returns a clone whose writes carry this writer id. With 0, they carry none.
    pub(crate) fn with_standby_writer(&self, standby_writer: u64) -> HttpClient {
        HttpClient { standby_writer: NonZeroU64::new(standby_writer), ..self.clone() }
    }

    /// Sends a GET request to `path` below `/pd/api/v1`, and decodes the response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.get_unprefixed(&format!("{PREFIX}{path}")).await
    }

    /// Sends a POST request. Most responses are a message string; decode the others with
    /// [`decode_json`].
    pub async fn post(&self, path: &str, body: &impl Serialize) -> Result<Value> {
        self.send_write("POST", &format!("{PREFIX}{path}"), Some(&json!(body))).await
    }

    /// Sends a DELETE request.
    pub async fn delete(&self, path: &str) -> Result<Value> {
        self.send_write("DELETE", &format!("{PREFIX}{path}"), None).await
    }

    /// Like [`HttpClient::get`], for the paths of keyspaces, which are below `/pd/api/v2`.
    pub async fn query_keyspaces<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.get_unprefixed(&format!("{KEYSPACES_PREFIX}{path}")).await
    }

    /// Sends a write to `path` below `/pd/api/v2`, and discards the response.
    pub async fn change_keyspace(
        &self,
        method: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<()> {
        self.send_write(method, &format!("{KEYSPACES_PREFIX}{path}"), Some(&json!(body))).await?;
        Ok(())
    }

    /// Like [`HttpClient::get`], for a path outside the versioned API, such as the data of the web UI.
    pub async fn get_unprefixed<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        decode_json(parse_response(&self.get_raw(path).await?)?)
    }

    /// Like [`HttpClient::post`], for a path outside the versioned API.
    pub async fn post_unprefixed(&self, path: &str, body: &impl Serialize) -> Result<Value> {
        self.send_write("POST", path, Some(&json!(body))).await
    }

    /// Returns the stores, including tombstones.
    pub async fn all_stores(&self) -> Result<Vec<StoreInfo>> {
        // These are the values of `metapb::StoreState`: Up, Offline and Tombstone.
        let path = format!("{}?state=0&state=1&state=2", paths::STORES);
        Ok(self.get::<StoreList>(&path).await?.stores)
    }

    /// Splits regions at hexadecimal keys, and waits as long as the scheduler allows.
    pub async fn split_regions(&self, split_keys: Vec<String>) -> Result<WithJson<SplitOutcome>> {
        let body = SplitRegionsBody { split_keys, retry_limit: SPLIT_POLLS_MAX };
        decode_json(self.post(paths::REGIONS_SPLIT, &body).await?)
    }

    async fn send_write(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = match self.standby_writer {
            None => path.to_string(),
            Some(writer) => format!("{path}{separator}{}={writer}", paths::STANDBY_WRITER),
        };

        let response = if let Some(shared) = &self.shared {
            wait_for_response(shared.send(method, &path, body), method, &path).await?
        } else {
            let connection = self.connect().await?;
            wait_for_response(http1::send(connection, method, &path, body), method, &path).await?
        };
        parse_response(&response)
    }

    /// Returns the undecoded response to a GET request, with its status and headers.
    ///
    /// Tries the schedulers in turn, without waiting long for one that is frozen or cut off from the leader.
    pub async fn get_raw(&self, path: &str) -> Result<Response<Bytes>> {
        let attempt =
            async |(index, address): (usize, &str)| match self.get_from(address, path).await {
                Ok(response) => Ok((index, response)),
                Err(error) => Err(format!("{address}: {error}")),
            };

        let mut untried = self.ordered_addresses().into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            // Each failure or delay adds one scheduler. Slow requests stay in flight, and may still win.
            if let Some(next) = untried.next() {
                in_flight.push(attempt(next));
            }

            match tokio::time::timeout(HEDGE_DELAY, in_flight.next()).await {
                Ok(Some(Ok((index, response)))) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(Some(Err(failure))) => failures.push(failure),
                Ok(None) => return Err(unreachable_error(&failures)),
                Err(_elapsed) => {}
            }
        }
    }

    /// Sends a request once, without a timeout, and streams the response. After an error, a write may still have been
    /// executed.
    pub async fn send_streaming(&self, request: Request<Bytes>) -> Result<Response<Incoming>> {
        let response = http1::send_streaming(self.connect().await?, request).await;
        response.map_err(|error| {
            Error::Unavailable(format!("the scheduler is not responding: {error}"))
        })
    }

    /// Sends a GET request to one scheduler. Status 503 is an error, so that the caller tries another scheduler.
    async fn get_from(&self, address: &str, path: &str) -> Result<Response<Bytes>> {
        let response = if let Some(shared) = &self.shared {
            wait_for_response(shared.send("GET", path, None), "GET", path).await?
        } else {
            let connection = self
                .connect_to(address)
                .await
                .map_err(|error| Error::Unavailable(error.to_string()))?;
            wait_for_response(http1::send(connection, "GET", path, None), "GET", path).await?
        };

        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Err(response_error(&response));
        }
        Ok(response)
    }

    /// Returns the addresses with their indexes, the preferred one first.
    fn ordered_addresses(&self) -> Vec<(usize, &str)> {
        let mut addresses: Vec<_> = self
            .addresses
            .iter()
            .map(|address| address.trim_start_matches("http://"))
            .enumerate()
            .collect();
        addresses.rotate_left(self.preferred.load(Ordering::Relaxed));
        addresses
    }

    async fn connect_to(&self, address: &str) -> std::io::Result<ClientConnection> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.dialer.connect_http(address)).await?
    }

    /// Connects to the first scheduler that accepts a connection.
    async fn connect(&self) -> Result<ClientConnection> {
        let mut failures = Vec::new();
        for (_, address) in self.ordered_addresses() {
            match self.connect_to(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        Err(unreachable_error(&failures))
    }
}

/// Runs `exchange` within the timeout for its kind of request, and explains a failure.
async fn wait_for_response(
    exchange: impl Future<Output = Result<Response<Bytes>, HttpError>>,
    method: &str,
    path: &str,
) -> Result<Response<Bytes>> {
    let limit = if method == "GET" {
        QUERY_TIMEOUT
    } else if path.contains(paths::REGIONS_SPLIT) {
        SPLIT_TIMEOUT
    } else {
        WRITE_TIMEOUT
    };
    let response = tokio::time::timeout(limit, exchange)
        .await
        .unwrap_or(Err(HttpError::Io(ErrorKind::TimedOut.into())));

    response.map_err(|error| match &error {
        // The user has probably given a store's port, which speaks only HTTP/2. A scheduler that dies during the
        // request looks the same, so a write may still have been executed.
        HttpError::NotHttp => Error::NotAScheduler,
        HttpError::Io(cause) if cause.kind() == ErrorKind::ConnectionReset => Error::NotAScheduler,
        HttpError::Io(cause) if cause.kind() == ErrorKind::TimedOut && method != "GET" => {
            let reason = "the scheduler is not responding; the change may still take effect";
            Error::Unavailable(reason.to_string())
        }
        _ => Error::Unavailable(format!("the scheduler is not responding: {error}")),
    })
}

fn unreachable_error(failures: &[String]) -> Error {
    Error::Unavailable(format!("no scheduler can be reached: {}", failures.join("; ")))
}

/// Returns the JSON body of a successful response, or the scheduler's error message.
fn parse_response(response: &Response<Bytes>) -> Result<Value> {
    if response.status() != StatusCode::OK {
        return Err(response_error(response));
    }

    let body = String::from_utf8_lossy(response.body());
    serde_json::from_str(&body).map_err(|_| Error::NotAScheduler)
}

/// Converts a response whose status is not 200 to an error.
fn response_error(response: &Response<Bytes>) -> Error {
    let status = response.status().as_u16();
    let body = String::from_utf8_lossy(response.body());
    let json = serde_json::from_str::<Value>(&body);

    if status == 404 && json.is_err() {
        return Error::NotAScheduler;
    }

    let message = json.ok().and_then(|json| Some(decode_json::<ErrorResponse>(json).ok()?.error));
    let reason = message.unwrap_or_else(|| format!("the scheduler returned {status}: {body}"));
    match status {
        401 | 403 => Error::Denied(reason),
        421 | 429 | 502..=504 => Error::Unavailable(reason),
        _ => Error::Refused(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_missing_null_or_unknown() {
        let store = json!({ "store": { "id": 4, "labels": null, "new": 1 } });
        let list: StoreList<WithJson<StoreInfo>> =
            decode_json(json!({ "stores": [store] })).unwrap();
        assert_eq!((list.count, list.stores[0].decoded.store.id), (0, 4));
        assert_eq!(json!(list.stores), json!([store]));
    }

    #[tokio::test]
    async fn a_write_to_a_frozen_scheduler_times_out() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connection = Dialer::default().connect_http(&address).await.unwrap();

        tokio::time::pause();
        let write = wait_for_response(http1::send(connection, "POST", "/", None), "POST", "/");
        let result = tokio::time::timeout(2 * WRITE_TIMEOUT, write).await;
        assert!(matches!(result, Ok(Err(Error::Unavailable(_)))));
    }

    #[test]
    fn a_response_is_json_or_an_error_with_its_reason() {
        let parse = |status: u16, body: &'static str| {
            parse_response(&Response::builder().status(status).body(Bytes::from(body)).unwrap())
        };
        assert_eq!(parse(200, "[]").unwrap(), Value::Array(vec![]));
        assert!(
            matches!(parse(400, r#"{"error": "no"}"#), Err(Error::Refused(why)) if why == "no")
        );
        assert!(matches!(parse(502, "sorry"), Err(Error::Unavailable(why)) if why.contains("502")));
        assert!(matches!(parse(200, "what?"), Err(Error::NotAScheduler)));
        assert!(matches!(parse(404, ""), Err(Error::NotAScheduler)));
    }
}
