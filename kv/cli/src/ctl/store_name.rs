//! Lets users name a store by its id, its address or its host.

use std::convert::Infallible;
use std::str::FromStr;

use skerry_scheduler::api::responses::StoreInfo;
use skerry_scheduler::state::stores::Liveness;
use skerry_server::config::address::{host_of, normalize_address};

use crate::error::{Error, Result};
use crate::http::HttpClient;

/// A store as given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreName {
    Id(u64),
    /// Anything that is not a number: an address, a host, or the store's name.
    Address(String),
}

impl FromStr for StoreName {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<StoreName, Infallible> {
        match text.parse() {
            Ok(id) => Ok(StoreName::Id(id)),
            Err(_) => Ok(StoreName::Address(normalize_address(text))),
        }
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

/// Returns the id of the store with this address, host or name. Fails if none matches, or if stores at different
/// addresses do.
fn find_store_id(name: &str, stores: &[StoreInfo]) -> Result<u64> {
    let all_stores: Vec<_> = stores.iter().map(|info| &info.store).collect();
    let mut matches = all_stores.clone();
    matches.retain(|store| {
        !name.is_empty() && [&store.address, host_of(&store.address), &store.name].contains(&name)
    });

    // Removed stores are considered only if no other store matches.
    if matches.iter().any(|store| store.state_name != Liveness::Tombstone) {
        matches.retain(|store| store.state_name != Liveness::Tombstone);
    }

    // A replacement may have the address of a lost store. The newest one, with the highest id, is then meant.
    if let Some(newest) = matches.iter().max_by_key(|store| store.id)
        && matches.iter().all(|store| store.address == newest.address)
    {
        return Ok(newest.id);
    }

    let problem = if matches.is_empty() { "no store is" } else { "several stores are" };
    let choices = if matches.is_empty() { all_stores } else { matches };
    let choices: Vec<_> =
        choices.iter().map(|store| format!("{} at {}", store.id, store.address)).collect();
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
            let Ok(StoreName::Address(address)) = text.parse() else {
                panic!("{text} was parsed as an id")
            };
            assert_eq!(find_store_id(&address, &stores).expect(text), id);
        }

        assert_eq!("8".parse(), Ok(StoreName::Id(8)));

        let unknown = find_store_id("c:3", &stores).expect_err("no such store").to_string();
        assert!(unknown.contains("1 at a:1, 8 at b:2"), "{unknown}");
    }
}
