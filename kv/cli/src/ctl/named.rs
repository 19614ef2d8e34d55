//! Lets users name a store by its id or its address.

use std::convert::Infallible;
use std::str::FromStr;

use serde::{Serialize, Serializer};
use serde_json::Value;
use skerry_kv::config::address::plain;

use super::shown;
use crate::error::{Error, Result};
use crate::http::Http;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoreName {
    Id(u64),
    Address(String),
}

impl FromStr for StoreName {
    type Err = Infallible;

    fn from_str(text: &str) -> std::result::Result<StoreName, Infallible> {
        Ok(text.parse().map_or_else(|_| StoreName::Address(plain(text)), StoreName::Id))
    }
}

/// For request bodies. [`with_ids`] then replaces addresses with ids.
impl Serialize for StoreName {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        match self {
            StoreName::Id(id) => serializer.serialize_u64(*id),
            StoreName::Address(address) => serializer.serialize_str(address),
        }
    }
}

impl StoreName {
    /// Returns the store's id, resolving an address through the scheduler.
    pub(super) async fn id(&self, http: &Http) -> Result<u64> {
        match self {
            StoreName::Id(id) => Ok(*id),
            StoreName::Address(address) => id_at(address, &stores(http).await?),
        }
    }
}

/// Replaces the store addresses in a request body with ids.
pub(super) async fn with_ids(mut body: Value, http: &Http) -> Result<Value> {
    let fields = body.as_object_mut().into_iter().flatten();
    let of_stores = fields.filter(|(name, _)| name.contains("store_id")).map(|(_, value)| value);
    let mut known = None;
    for value in of_stores {
        let names = match value {
            Value::Array(names) => &mut names[..],
            name => std::slice::from_mut(name),
        };
        for name in names {
            let Value::String(address) = name else { continue };
            if known.is_none() {
                known = Some(stores(http).await?);
            }
            let id = id_at(address, known.as_ref().unwrap_or(&Value::Null))?;
            *name = id.into();
        }
    }
    Ok(body)
}

async fn stores(http: &Http) -> Result<Value> {
    http.get("/stores?state=0&state=1&state=2").await
}

/// Returns the id of the store at `address`. Removed stores may have had the same address, so the newest wins.
fn id_at(address: &str, stores: &Value) -> Result<u64> {
    let stores = stores["stores"].as_array().map(Vec::as_slice).unwrap_or_default();
    let at = stores.iter().map(|store| &store["store"]).filter(|store| store["address"] == address);
    if let Some(id) = at.filter_map(|store| store["id"].as_u64()).max() {
        return Ok(id);
    }
    let all = stores.iter().map(|store| &store["store"]);
    let all = all.map(|store| format!("{} at {}", shown(&store["id"]), shown(&store["address"])));
    let all = all.collect::<Vec<_>>().join(", ");
    Err(Error(format!("no store is called {address:?}; there are: {all}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_store_is_found_by_its_address_in_every_form() {
        let stores = json!({ "stores": [
            { "store": { "id": 1, "address": "a:1" } }, { "store": { "id": 8, "address": "b:2" } },
            { "store": { "id": 11, "address": "a:1" } },
        ] });
        for (text, id) in [("http://b:2/", 8), ("a:1", 11)] {
            let Ok(StoreName::Address(address)) = text.parse() else { panic!("{text} is no id") };
            assert_eq!(id_at(&address, &stores).expect(text), id);
        }
        assert_eq!("8".parse(), Ok(StoreName::Id(8)));
        let unknown = id_at("c:3", &stores).expect_err("no such store").to_string();
        assert!(unknown.contains("1 at a:1, 8 at b:2"), "{unknown}");
    }
}
