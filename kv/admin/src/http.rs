//! A client for the scheduler's JSON API, with one connection per request.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::{Response, StatusCode};
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use skerry_net::{ClientConnection, Dialer, DialerExt as _};
use skerry_scheduler::api::paths::{self, KEYSPACES_PREFIX, PREFIX};
use skerry_scheduler::api::requests::SplitRegionsBody;
use skerry_scheduler::api::responses::{ErrorResponse, SplitOutcome, StoreInfo, StoreList};

use crate::error::{Error, Result};
use crate::http1::{self, HttpError};

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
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
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(WithJson { decoded: decode_json(json.clone()).map_err(de::Error::custom)?, json })
    }
}

/// Decodes a JSON response. A null field counts as missing, because PD writes an empty list as null.
pub fn decode_json<T: DeserializeOwned>(mut json: Value) -> Result<T> {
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
/// A write goes to the first scheduler that accepts a connection. A query is hedged, and the first response wins.
#[derive(Clone)]
pub struct HttpClient {
    addresses: Vec<String>,
    dialer: Dialer,
    /// The index of the address that responded to the last query.
    preferred: Arc<AtomicUsize>,
    /// The id of the standby's writer, which is sent with every write; 0 for other clients.
    standby_writer: u64,
}

impl HttpClient {
    pub fn new(addresses: Vec<String>, dialer: Dialer) -> HttpClient {
        HttpClient { addresses, dialer, preferred: Arc::default(), standby_writer: 0 }
    }

    /// Returns a client whose writes identify it as the writer of a standby.
    pub(crate) fn as_standby_writer(&self, standby_writer: u64) -> HttpClient {
        HttpClient { standby_writer, ..self.clone() }
    }

    /// Sends a GET request to `path` in version 1 of the API, and decodes the response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        decode_json(self.query(&format!("{PREFIX}{path}")).await?)
    }

    /// Sends a POST request. Most responses are a message string; decode the others with [`decode_json`].
    pub async fn post(&self, path: &str, body: &impl Serialize) -> Result<Value> {
        self.send_write("POST", &format!("{PREFIX}{path}"), Some(&json!(body))).await
    }

    pub async fn delete(&self, path: &str) -> Result<Value> {
        self.send_write("DELETE", &format!("{PREFIX}{path}"), None).await
    }

    /// Like [`HttpClient::get`], for the paths of keyspaces, which are in version 2 of the API.
    pub async fn get_v2<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        decode_json(self.query(&format!("{KEYSPACES_PREFIX}{path}")).await?)
    }

    /// Sends a write to `path` in version 2 of the API, and discards the response.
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
        decode_json(self.query(path).await?)
    }

    /// Returns the stores, including tombstones.
    pub async fn all_stores(&self) -> Result<Vec<StoreInfo>> {
        let path = format!("{}?state=0&state=1&state=2", paths::STORES);
        Ok(self.get::<StoreList>(&path).await?.stores)
    }

    /// Splits regions at hexadecimal keys, and waits as long as the scheduler allows.
    pub async fn split_regions(&self, split_keys: Vec<String>) -> Result<WithJson<SplitOutcome>> {
        let body = SplitRegionsBody { split_keys, retry_limit: 100 };
        decode_json(self.post(paths::REGIONS_SPLIT, &body).await?)
    }

    async fn send_write(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = match self.standby_writer {
            0 => path.to_string(),
            writer => format!("{path}{separator}{}={writer}", paths::STANDBY_WRITER),
        };

        let connection = self.connect().await?;
        let response = HttpClient::round_trip(connection, method, &path, body).await?;
        parse_response(&response)
    }

    async fn query(&self, path: &str) -> Result<Value> {
        parse_response(&self.get_raw(path).await?)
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

    /// Sends a GET request to one scheduler. Status 503 is an error, so that the caller tries another scheduler.
    async fn get_from(&self, address: &str, path: &str) -> Result<Response<Bytes>> {
        let connection = self
            .dialer
            .connect_http(address)
            .await
            .map_err(|error| Error::Unavailable(error.to_string()))?;

        let response = HttpClient::round_trip(connection, "GET", path, None).await?;
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            parse_response(&response)?;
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

    async fn round_trip(
        connection: ClientConnection,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>> {
        let exchange = http1::send(connection, method, path, body);
        // A write, such as thousands of splits, may take long. A slow query means that the scheduler hangs.
        let limit = if method == "GET" { QUERY_TIMEOUT } else { Duration::MAX };
        let response = tokio::time::timeout(limit, exchange)
            .await
            .unwrap_or(Err(HttpError::Io(ErrorKind::TimedOut.into())));

        response.map_err(|error| match &error {
            // A store speaks HTTP/2 only.
            HttpError::NotHttp => Error::NoScheduler,
            HttpError::Io(cause) if cause.kind() == ErrorKind::ConnectionReset => {
                Error::NoScheduler
            }
            _ => Error::Unavailable(format!("the scheduler is not responding: {error}")),
        })
    }

    /// Connects to the first scheduler that accepts a connection.
    async fn connect(&self) -> Result<ClientConnection> {
        let mut failures = Vec::new();
        for (_, address) in self.ordered_addresses() {
            match self.dialer.connect_http(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        Err(unreachable_error(&failures))
    }
}

fn unreachable_error(failures: &[String]) -> Error {
    Error::Unavailable(format!("no scheduler can be reached: {}", failures.join("; ")))
}

/// Returns the JSON body of a successful response, or the scheduler's error message.
fn parse_response(response: &Response<Bytes>) -> Result<Value> {
    let status = response.status().as_u16();
    let body = String::from_utf8_lossy(response.body());
    let json = serde_json::from_str::<Value>(&body);

    if status == 200 {
        return json.map_err(|_| Error::NoScheduler);
    }
    if status == 404 && json.is_err() {
        return Err(Error::NoScheduler);
    }

    let message = json.ok().and_then(|json| Some(decode_json::<ErrorResponse>(json).ok()?.error));
    let reason = message.unwrap_or_else(|| format!("the scheduler returned {status}: {body}"));
    Err(match status {
        401 | 403 => Error::Denied(reason),
        421 | 429 | 502..=504 => Error::Unavailable(reason),
        _ => Error::Refused(reason),
    })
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

    #[test]
    fn answers_are_json_or_a_reason() {
        let parse = |status: u16, body: &'static str| {
            parse_response(&Response::builder().status(status).body(Bytes::from(body)).unwrap())
        };
        assert_eq!(parse(200, "[]").unwrap(), Value::Array(vec![]));
        assert!(
            matches!(parse(400, r#"{"error": "no"}"#), Err(Error::Refused(why)) if why == "no")
        );
        assert!(matches!(parse(502, "sorry"), Err(Error::Unavailable(why)) if why.contains("502")));
        assert!(matches!(parse(200, "what?"), Err(Error::NoScheduler)));
        assert!(matches!(parse(404, ""), Err(Error::NoScheduler)));
    }
}
