//! The settings of stores that an operator has changed while the cluster runs (`kv/server/src/config/online.rs`).
//!
//! The scheduler passes them on unread: a store may be of a newer release, and only the store knows the file that they
//! must agree with.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skerry_proto::types::StoreId;

use super::{Cluster, Decision, invalid};
use crate::error::Result;
use crate::state::moment::Moment;
use crate::state::records::Record;
pub use crate::state::records::{Overrides, SettingValues};

/// The limit for the names and values of one list. Every heartbeat and its response carry two lists.
const BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverridesChange {
    /// `None` for all stores.
    pub store: Option<u64>,
    /// `None` removes an override.
    pub values: BTreeMap<String, Option<String>>,
}

/// The overrides, and how far they are in effect.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OverridesStatus {
    pub overrides: Overrides,
    pub stores: Vec<StoreSettings>,
}

/// A store's last [`skerry_proto::nodepb::Settings`]; empty if this scheduler has got none.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreSettings {
    pub id: u64,
    pub is_responding: bool,
    /// Whether its release ignores overrides.
    pub is_too_old: bool,
    pub file: SettingValues,
    pub overrides: SettingValues,
    pub refused: SettingValues,
}

impl Overrides {
    pub fn for_store(&self, id: u64) -> SettingValues {
        self.all
            .clone()
            .into_iter()
            .chain(self.stores.get(&id).cloned().unwrap_or_default())
            .collect()
    }

    /// Returns the list that has changed.
    pub fn apply(&mut self, change: &OverridesChange) -> &SettingValues {
        let values = change.store.map_or(&mut self.all, |id| self.stores.entry(id).or_default());
        for (key, value) in change.values.clone() {
            match value {
                Some(value) => values.insert(key, value),
                None => values.remove(&key),
            };
        }
        values
    }
}

impl Cluster {
    pub fn overrides(&self) -> Overrides {
        self.records.overrides.clone()
    }

    pub fn change_overrides(&self, change: &OverridesChange) -> Result<Decision<()>> {
        let exists =
            |id: &u64| self.stores.iter().any(|it| it.store.id == *id && !it.is_tombstone());
        if let Some(id) = change.store.filter(|id| !exists(id)) {
            return Err(invalid(format!("there is no {}", StoreId::new(id))));
        }
        let mut overrides = self.overrides();
        let lengths = overrides.apply(change).iter().map(|(key, value)| key.len() + value.len());
        if lengths.sum::<usize>() > BYTES_MAX {
            return Err(invalid(format!("the settings would be longer than {BYTES_MAX} bytes")));
        }
        overrides.stores.retain(|id, values| exists(id) && !values.is_empty());
        Ok(Decision::from_record(Record::Overrides(overrides)))
    }

    pub fn overrides_status(&self, now: Moment) -> OverridesStatus {
        let stores = self.stores.iter().filter(|it| !it.is_tombstone()).map(|record| {
            let settings = record.settings.as_deref().cloned().unwrap_or_default();
            StoreSettings {
                id: record.store.id,
                is_responding: record.heartbeat_age(now) <= self.disconnect_timeout,
                is_too_old: record.heartbeat.is_some() && record.settings.is_none(),
                file: settings.file,
                overrides: settings.overrides,
                refused: settings.refused,
            }
        });
        OverridesStatus { overrides: self.overrides(), stores: stores.collect() }
    }
}
