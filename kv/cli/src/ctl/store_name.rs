//! Lets users name a store by its id, its address or its host.

use std::convert::Infallible;
use std::str::FromStr;

use skerry_scheduler::api::responses::StoreInfo;
use skerry_scheduler::state::stores::Liveness;
use skerry_server::config::address::{host_of, normalize_address};

use crate::error::{Error, Result};
use crate::http::HttpClient;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreName {
    Id(u64),
    Address(String),
}

impl FromStr for StoreName {
    type Err = Infallible;

    fn from_str(text: &str) -> std::result::Result<StoreName, Infallible> {
        Ok(text.parse().map_or_else(|_| StoreName::Address(normalize_address(text)), StoreName::Id))
    }
}

impl StoreName {
    /// Returns the store's id, resolving an address through the scheduler.
    pub(super) async fn id(&self, http: &HttpClient) -> Result<u64> {
        match self {
            StoreName::Id(id) => Ok(*id),
            StoreName::Address(address) => find_store_id(address, &http.all_stores().await?),
        }
    }
}

/// Returns the id of the store with this address or host.
fn find_store_id(name: &str, stores: &[StoreInfo]) -> Result<u64> {
    let all: Vec<_> = stores.iter().map(|it| &it.store).collect();
    let mut found = all.clone();
    found.retain(|it| {
        !name.is_empty() && [&it.address, host_of(&it.address), &it.name].contains(&name)
    });
    if found.iter().any(|it| it.state_name != Liveness::Tombstone) {
        found.retain(|it| it.state_name != Liveness::Tombstone);
    }
    // A lost store may have had the same address, so the newest wins.
    let (problem, choices) = match found.iter().max_by_key(|it| it.id) {
        Some(newest) if found.iter().all(|it| it.address == newest.address) => return Ok(newest.id),
        Some(_) => ("several stores are", found),
        None => ("no store is", all),
    };
    let choices: Vec<_> = choices.iter().map(|it| format!("{} at {}", it.id, it.address)).collect();
    Err(Error(format!("{problem} called {name:?}; there are: {}", choices.join(", "))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_store_is_found_by_its_address_in_every_form() {
        let stores: Vec<StoreInfo> = serde_json::from_value(json!([
            { "store": { "id": 1, "address": "a:1" } }, { "store": { "id": 8, "address": "b:2" } },
            { "store": { "id": 11, "address": "a:1" } },
        ]))
        .unwrap();
        for (text, id) in [("http://b:2/", 8), ("a:1", 11)] {
            let Ok(StoreName::Address(address)) = text.parse() else { panic!("{text} is no id") };
            assert_eq!(find_store_id(&address, &stores).expect(text), id);
        }
        assert_eq!("8".parse(), Ok(StoreName::Id(8)));
        let unknown = find_store_id("c:3", &stores).expect_err("no such store").to_string();
        assert!(unknown.contains("1 at a:1, 8 at b:2"), "{unknown}");
    }
}
