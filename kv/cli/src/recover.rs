//! `skerry scheduler --recover`: asks every store what it knows of its cluster
//! ([`skerry_scheduler::recovery::rebuild`]).

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use skerry_proto::metapb::{Store, StoreLabel};
use skerry_scheduler::recovery::rebuild::StoreRecoveryInfo;
use skerry_scheduler::state::keyspace::VERSION_LABEL;

use super::http::get_body;
use super::text::unescape;
use crate::error::{Error, Result};

/// How long a store may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the status page of each store. All must respond.
pub(super) async fn query_stores(addresses: &[String]) -> Result<Vec<StoreRecoveryInfo>> {
    let mut witnesses = Vec::new();
    for address in addresses {
        let asked = tokio::time::timeout(RESPONSE_TIMEOUT, get_body(address, "/status")).await;
        let reason = match asked {
            Ok(Ok(body)) => match serde_json::from_str(&body).ok().and_then(|it| parse_status(&it))
            {
                Some(witness) => {
                    witnesses.push(witness);
                    continue;
                }
                None => "the response is not a store's status page; is it the port for clients?"
                    .to_string(),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it is not responding".to_string(),
        };
        return Err(Error(format!("cannot ask the store at {address}: {reason}")));
    }
    Ok(witnesses)
}

fn parse_status(status: &Value) -> Option<StoreRecoveryInfo> {
    let number = |name: &str| status[name].as_u64();
    let regions = status["regions"].as_array()?;
    let peers = regions.iter().flat_map(|region| region["peers"].as_array().into_iter().flatten());
    let referenced_stores: BTreeSet<u64> =
        peers.clone().filter_map(|peer| peer["store_id"].as_u64()).collect();
    let ids = regions.iter().chain(peers).filter_map(|item| item["id"].as_u64());
    let keys = regions.iter().flat_map(|region| [&region["start_key"], &region["end_key"]]);
    let text = |name: &str| status[name].as_str().map(str::to_string);
    let key = VERSION_LABEL.to_string();
    let value = number("api_version")?.to_string();
    let store = Store {
        id: number("store_id")?,
        address: text("address")?,
        version: text("protocol_version")?,
        labels: vec![StoreLabel { key, value }],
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
    fn a_status_page_tells_the_highest_id_and_all_stores() {
        let peer = |id: u64, store: u64| json!({ "id": id, "store_id": store, "role": "Voter" });
        let status = json!({
            "cluster_id": 7, "store_id": 4, "address": "a:1", "now_ms": 9, "gc_safe_point": 5,
            "api_version": 1, "protocol_version": "8.5.5",
            "regions": [
                { "id": 2, "peers": [peer(3, 1), peer(88, 4)] },
                { "id": 60, "start_key": r"r\x00\\", "end_key": "", "peers": [peer(61, 4)] },
            ],
        });
        let witness = parse_status(&status).expect("it is whole");
        assert_eq!((witness.id_max, witness.referenced_stores), (88, [1, 4].into()));
        assert_eq!(witness.boundaries, [vec![], b"r\0\\".to_vec()].into());
        assert_eq!((witness.timestamp, witness.wall_ms, witness.safe_point), (0, 9, 5));
        assert_eq!(super::parse_status(&json!({ "cluster_id": 7 })), None);
    }
}
