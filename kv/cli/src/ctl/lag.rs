//! Finds the stores whose replicas lag far behind, and estimates when they will have caught up. Every store is queried,
//! because each knows the lag only in the regions that it leads.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use serde_json::Value;
use skerry_proto::metapb::Store;

use crate::http::get_body;

/// Bounds the wait for a hung store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The total lag of one store's replicas.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct StoreLag {
    /// The number of lagging replicas.
    replicas: u64,
    /// How much data these replicas still have to receive.
    bytes: u64,
    /// The estimated time until the slowest replica has caught up. `None` if one waits for a snapshot, or is stuck.
    seconds_left: Option<u64>,
}

/// Returns the lag of each lagging store, by id.
pub(super) async fn lag_by_store(stores: &[Store]) -> BTreeMap<u64, StoreLag> {
    let reports =
        join_all(stores.iter().map(|store| fetch_lagging_replicas(&store.status_address))).await;
    sum_by_store(reports.iter().flat_map(|report| report.as_array().into_iter().flatten()))
}

/// Returns the lagging replicas listed on a store's status page, or null if the store does not respond.
async fn fetch_lagging_replicas(address: &str) -> Value {
    let Ok(Ok(body)) = tokio::time::timeout(RESPONSE_TIMEOUT, get_body(address, "/status")).await
    else {
        return Value::Null;
    };
    match serde_json::from_str::<Value>(&body) {
        Ok(mut status) => status["replicas_behind"].take(),
        Err(_) => Value::Null,
    }
}

fn sum_by_store<'a>(replicas: impl Iterator<Item = &'a Value>) -> BTreeMap<u64, StoreLag> {
    let mut stores = BTreeMap::<u64, StoreLag>::new();
    for replica in replicas {
        let store_id = replica["store"].as_u64().unwrap_or(0);
        let seconds_left = replica["seconds_left"].as_u64();

        let lag = stores.entry(store_id).or_default();
        lag.seconds_left = if lag.replicas == 0 {
            seconds_left
        } else {
            lag.seconds_left.zip(seconds_left).map(|(slowest, seconds)| slowest.max(seconds))
        };
        lag.replicas += 1;
        lag.bytes += replica["bytes"].as_u64().unwrap_or(0);
    }
    stores
}

impl StoreLag {
    /// Describes the lag, for example as `12 replicas lack 340 MiB, about 9 s`.
    pub(super) fn describe(&self) -> String {
        let replicas_lack = if self.replicas == 1 { "replica lacks" } else { "replicas lack" };
        let mib = self.bytes >> 20;
        let estimate = match self.seconds_left {
            Some(seconds) => format!("about {seconds} s"),
            None => "time left unknown".to_string(),
        };
        format!("{} {replicas_lack} {mib} MiB, {estimate}", self.replicas)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_store_is_as_far_behind_as_all_its_replicas_and_takes_as_long_as_the_slowest() {
        fn replica(store: u64, mib: u64, seconds_left: Option<u64>) -> Value {
            json!({ "store": store, "bytes": mib << 20, "seconds_left": seconds_left })
        }

        let reported = [replica(2, 40, Some(3)), replica(3, 5, None), replica(2, 60, Some(9))];
        let stores = sum_by_store(reported.iter());
        assert_eq!(stores[&2].describe(), "2 replicas lack 100 MiB, about 9 s");
        assert_eq!(stores[&3].describe(), "1 replica lacks 5 MiB, time left unknown");
        let stuck = [replica(2, 1, Some(3)), replica(2, 1, None)];
        assert_eq!(sum_by_store(stuck.iter())[&2].seconds_left, None);
    }
}
