//! Reads the cluster's metadata from the status page of every store, so that a lost scheduler can be rebuilt
//! ([`skerry_scheduler::recovery::rebuild`]).

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use skerry_base::hex::unescape;
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::metapb::{Store, StoreLabel};
use skerry_scheduler::recovery::rebuild::StoreRecoveryInfo;
use skerry_scheduler::state::keyspace::VERSION_LABEL;

use crate::http1::{self, HttpError};

/// How long a store may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The status page of the store at `address` could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot query the store at {address}: {source}")]
pub struct QueryError {
    pub address: String,
    pub source: StatusError,
}

/// Why the status page of a store could not be read.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("it is not responding")]
    TimedOut,
    #[error("the response is not a store's status page; is it the port for clients?")]
    NotStatusPage,
}

/// Reads the status page of each store. All must respond.
pub async fn query_stores(
    addresses: &[String],
    dialer: &Dialer,
) -> Result<Vec<StoreRecoveryInfo>, QueryError> {
    let mut reports = Vec::new();
    for address in addresses {
        let report = tokio::time::timeout(RESPONSE_TIMEOUT, query_store(address, dialer))
            .await
            .unwrap_or(Err(StatusError::TimedOut))
            .map_err(|source| QueryError { address: address.clone(), source })?;
        reports.push(report);
    }
    Ok(reports)
}

async fn query_store(address: &str, dialer: &Dialer) -> Result<StoreRecoveryInfo, StatusError> {
    let connection = dialer.connect_http(address).await?;
    let response = match http1::send(connection, "GET", "/status", None).await {
        Ok(response) => response,
        Err(HttpError::Io(error)) => return Err(error.into()),
        Err(HttpError::NotHttp) => return Err(StatusError::NotStatusPage),
    };

    let status: Option<Value> = serde_json::from_slice(response.body()).ok();
    status.as_ref().and_then(parse_status).ok_or(StatusError::NotStatusPage)
}

/// Extracts the recovery information from a status page. Returns `None` if a required field is missing or invalid. A
/// missing timestamp, time, safe point or data format is reported as 0.
fn parse_status(status: &Value) -> Option<StoreRecoveryInfo> {
    let number = |name: &str| status[name].as_u64();
    let text = |name: &str| status[name].as_str().map(str::to_string);

    let regions = status["regions"].as_array()?;
    let peers = regions.iter().flat_map(|region| region["peers"].as_array().into_iter().flatten());
    let referenced_stores: BTreeSet<u64> =
        peers.clone().filter_map(|peer| peer["store_id"].as_u64()).collect();
    let ids = regions.iter().chain(peers).filter_map(|item| item["id"].as_u64());
    let keys = regions.iter().flat_map(|region| [&region["start_key"], &region["end_key"]]);

    let version_label =
        StoreLabel { key: VERSION_LABEL.to_string(), value: number("api_version")?.to_string() };
    let store = Store {
        id: number("store_id")?,
        address: text("address")?,
        version: text("protocol_version")?,
        labels: vec![version_label],
        ..Store::default()
    };

    Some(StoreRecoveryInfo {
        cluster_id: number("cluster_id")?,
        store,
        id_max: ids.chain(referenced_stores.iter().copied()).max().unwrap_or(0),
        referenced_stores,
        boundaries: keys.filter_map(Value::as_str).map(unescape).collect(),
        timestamp: number("newest_timestamp").unwrap_or(0),
        wall_ms: number("now_ms").unwrap_or(0),
        safe_point: number("gc_safe_point").unwrap_or(0),
        format: number("data_format").unwrap_or(0).try_into().ok()?,
        is_standby: status["is_standby"] == true,
        is_replaced: status["is_replaced"] == true,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_page_yields_the_highest_id_and_all_referenced_stores() {
        let peer = |id: u64, store: u64| json!({ "id": id, "store_id": store, "role": "Voter" });
        let status = json!({
            "cluster_id": 7, "store_id": 4, "address": "a:1", "now_ms": 9, "gc_safe_point": 5,
            "api_version": 1, "protocol_version": "8.5.5",
            "regions": [
                { "id": 2, "peers": [peer(3, 1), peer(88, 4)] },
                { "id": 60, "start_key": r"r\x00\\", "end_key": "", "peers": [peer(61, 4)] },
            ],
        });

        let info = parse_status(&status).expect("the status is complete");

        assert_eq!((info.id_max, info.referenced_stores), (88, [1, 4].into()));
        assert_eq!(info.boundaries, [vec![], b"r\0\\".to_vec()].into());
        assert_eq!((info.timestamp, info.wall_ms, info.safe_point), (0, 9, 5));

        assert_eq!(super::parse_status(&json!({ "cluster_id": 7 })), None);
    }
}
