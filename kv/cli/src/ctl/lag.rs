//! Finds stores that lag far behind, and their time to catch up. Queries every store, because each knows the lag only
//! in the regions it leads.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use skerry_proto::metapb::Store;

use crate::http::get_body;

/// Bounds the wait for a hung store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The total lag of one store's replicas.
#[derive(Debug, Default, PartialEq)]
pub(super) struct StoreLag {
    replicas: u64,
    bytes: u64,
    /// `None` if one of the replicas is not catching up.
    seconds_left: Option<u64>,
}

/// Returns the lag of each lagging store, by id.
pub(super) async fn lag_by_store(stores: &[Store]) -> BTreeMap<u64, StoreLag> {
    let pages =
        join_all(stores.iter().map(|store| fetch_lagging_replicas(&store.status_address))).await;
    sum_by_store(pages.iter().flat_map(|page| page.as_array().into_iter().flatten()))
}

/// Returns the lagging replicas listed on a store's status page, or null if the store does not respond.
async fn fetch_lagging_replicas(address: &str) -> Value {
    let asked = tokio::time::timeout(RESPONSE_TIMEOUT, get_body(address, "/status")).await;
    let body = asked.ok().and_then(Result::ok);
    let json = body.and_then(|body| serde_json::from_str::<Value>(&body).ok());
    json.map_or(Value::Null, |mut json| json["replicas_behind"].take())
}

fn sum_by_store<'a>(replicas: impl Iterator<Item = &'a Value>) -> BTreeMap<u64, StoreLag> {
    let mut stores = BTreeMap::<u64, StoreLag>::new();
    for replica in replicas {
        let number = |name: &str| replica[name].as_u64();
        let store = stores.entry(number("store").unwrap_or(0)).or_default();
        let left = number("seconds_left");
        store.seconds_left = match store.replicas {
            0 => left,
            _ => store.seconds_left.zip(left).map(|(one, other)| one.max(other)),
        };
        store.replicas += 1;
        store.bytes += number("bytes").unwrap_or(0);
    }
    stores
}

impl StoreLag {
    /// `12 replicas lack 340 MiB, about 9 s`.
    pub(super) fn describe(&self) -> String {
        let (replicas, lack) = match self.replicas {
            1 => ("replica", "lacks"),
            _ => ("replicas", "lack"),
        };
        let left = self
            .seconds_left
            .map_or("no end in sight".to_string(), |left| format!("about {left} s"));
        format!("{} {replicas} {lack} {} MiB, {left}", self.replicas, self.bytes >> 20)
    }

    pub(super) fn to_json(&self) -> Value {
        json!({ "replicas": self.replicas, "bytes": self.bytes, "seconds_left": self.seconds_left })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_as_far_behind_as_all_its_replicas_and_takes_as_long_as_the_slowest() {
        let replica = |store: u64, mib: u64, left: Option<u64>| json!({ "store": store, "bytes": mib << 20, "seconds_left": left });
        let reported = [replica(2, 40, Some(3)), replica(3, 5, None), replica(2, 60, Some(9))];
        let stores = sum_by_store(reported.iter());
        assert_eq!(stores[&2].describe(), "2 replicas lack 100 MiB, about 9 s");
        assert_eq!(stores[&3].describe(), "1 replica lacks 5 MiB, no end in sight");
        let stuck = [replica(2, 1, Some(3)), replica(2, 1, None)];
        assert_eq!(sum_by_store(stuck.iter())[&2].seconds_left, None);
    }
}
