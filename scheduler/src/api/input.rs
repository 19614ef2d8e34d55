//! Parses and validates request input: ids in paths, query parameters and JSON bodies. Errors name the problem.
//!
//! Content-Type is ignored, because `curl -d` and PD's own tools send a wrong one.

use std::time::Duration;

use axum::body::Bytes;
use axum::http::{StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use skerry_proto::types::{RegionId, StoreId};

use super::handler::Refusal;
use super::text::{from_hex, percent_decode};

/// Parses a body that is a JSON object.
pub(super) fn parse_body<T: DeserializeOwned>(body: &Bytes) -> Result<T, Refusal> {
    // PD's tools send no body where everything has a default.
    let text: &[u8] = if body.is_empty() { b"{}" } else { body };
    // Insist on an object: serde would accept a list as a struct's fields in order.
    let object: Result<Map<String, Value>, _> = serde_json::from_slice(text);
    object
        .and_then(|object| serde_json::from_value(object.into()))
        .map_err(|error| bad_request(format!("invalid request body: {error}")))
}

/// Parses a body that is a JSON list.
pub(super) fn parse_list_body<T: DeserializeOwned>(body: &Bytes) -> Result<Vec<T>, Refusal> {
    serde_json::from_slice(body)
        .map_err(|error| bad_request(format!("the body is not the expected list: {error}")))
}

/// Builds an error with status 400.
pub(super) fn bad_request(reason: impl Into<String>) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, reason.into())
}

pub(super) fn parse_store_id(text: &str) -> Result<StoreId, Refusal> {
    Ok(StoreId::new(parse_id(text)?))
}

pub(super) fn parse_region_id(text: &str) -> Result<RegionId, Refusal> {
    Ok(RegionId::new(parse_id(text)?))
}

fn parse_id(text: &str) -> Result<u64, Refusal> {
    text.parse().map_err(|_| bad_request(format!("{text:?} is not an id")))
}

/// Returns the id by which a [standby's writer](crate::cluster::backups) identifies itself in a request, or 0 for any
/// other caller.
pub(super) fn standby_writer(uri: &Uri) -> Result<u64, Refusal> {
    QueryParameters::from_uri(uri).number(super::paths::STANDBY_WRITER, 0)
}

/// The decoded query parameters of a request. Values are bytes, because they may be keys.
pub(super) struct QueryParameters {
    pairs: Vec<(String, Vec<u8>)>,
}

impl QueryParameters {
    pub(super) fn from_uri(uri: &Uri) -> QueryParameters {
        let query = uri.query().unwrap_or("");
        let decode = |text: &str| percent_decode(&text.replace('+', " "));

        let mut pairs = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.push((String::from_utf8_lossy(&decode(name)).into_owned(), decode(value)));
        }
        QueryParameters { pairs }
    }

    /// Returns all values of the parameter `name` as text.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = String> {
        let pairs = self.pairs.iter().filter(move |(key, _)| key == name);
        pairs.map(|(_, value)| String::from_utf8_lossy(value).into_owned())
    }

    /// Whether a flag is present and not `false` or `0`.
    pub(super) fn is_enabled(&self, name: &str) -> bool {
        self.values(name).any(|value| value != "false" && value != "0")
    }

    /// Returns the raw bytes of a parameter, which are empty if it is absent.
    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        let pair = self.pairs.iter().find(|(key, _)| key == name);
        pair.map_or(&[], |(_, value)| value)
    }

    /// Parses the `limit` parameter. As in PD, 0 or less means no limit.
    pub(super) fn limit(&self, default: usize) -> Result<usize, Refusal> {
        let Some(text) = self.values("limit").next() else { return Ok(default) };
        let Ok(limit) = text.parse::<i64>() else {
            return Err(bad_request(format!("limit is {text:?}, not a number")));
        };
        Ok(usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX))
    }

    /// Parses an optional parameter as a duration in whole seconds.
    pub(super) fn seconds(&self, name: &str) -> Result<Option<Duration>, Refusal> {
        let Some(text) = self.values(name).next() else { return Ok(None) };
        match text.parse() {
            Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
            Err(_) => Err(bad_request(format!("{name} is {text:?}, not a number of seconds"))),
        }
    }

    /// Parses a parameter as a positive integer. Returns `default` if it is absent.
    pub(super) fn number(&self, name: &str, default: u64) -> Result<u64, Refusal> {
        let Some(text) = self.values(name).next() else { return Ok(default) };
        match text.parse::<u64>() {
            Ok(number) if number > 0 => Ok(number),
            _ => Err(bad_request(format!("{name} is {text:?}, not a positive number"))),
        }
    }
}

/// Decodes hexadecimal keys.
pub(super) fn parse_hex_keys(texts: &[String]) -> Result<Vec<bytes::Bytes>, Refusal> {
    texts.iter().map(|text| parse_hex_key(text)).collect()
}

/// Decodes a hexadecimal key.
pub(super) fn parse_hex_key(text: &str) -> Result<bytes::Bytes, Refusal> {
    from_hex(text)
        .map(bytes::Bytes::from)
        .ok_or_else(|| bad_request(format!("{text:?} is not a key in hexadecimal")))
}
