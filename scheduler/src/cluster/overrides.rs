//! The settings of stores that an operator has changed while the cluster runs (`kv/server/src/config/online.rs`).
//!
//! The scheduler forwards these *overrides* without validating them: a store may be of a newer release, and only the
//! store knows the configuration file that they must be consistent with.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skerry_proto::types::StoreId;

use super::{Cluster, Decision, invalid};
use crate::error::Result;
use crate::state::moment::Moment;
use crate::state::records::Record;
pub use crate::state::records::{Overrides, SettingValues};

/// The size limit for the names and values in one list of overrides. Every heartbeat and its response carry two lists.
const BYTES_MAX: usize = 8 << 10;

/// A request to set or remove overrides.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverridesChange {
    /// The store to change, or `None` for all stores.
    pub store: Option<u64>,
    /// The new values by setting name. `None` removes an override.
    pub values: BTreeMap<String, Option<String>>,
}

/// The overrides, and the settings that each store has reported.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OverridesStatus {
    pub overrides: Overrides,
    pub stores: Vec<StoreSettings>,
}

/// A store's last reported [`skerry_proto::nodepb::Settings`]. The lists are empty until it reports to this scheduler.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreSettings {
    pub id: u64,
    pub is_responding: bool,
    pub file: SettingValues,
    pub overrides: SettingValues,
    pub refused: SettingValues,
}

impl Overrides {
    /// Returns the overrides that apply to a store. Its own take precedence over those for all stores.
    pub fn for_store(&self, id: u64) -> SettingValues {
        let mut values = self.all.clone();
        values.extend(self.stores.get(&id).cloned().unwrap_or_default());
        values
    }

    /// Applies `change`, and returns the list that it has modified.
    pub fn apply(&mut self, change: &OverridesChange) -> &SettingValues {
        let values = match change.store {
            Some(id) => self.stores.entry(id).or_default(),
            None => &mut self.all,
        };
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

    /// Validates and saves a change. Also drops the overrides of stores that have been removed.
    pub fn change_overrides(&self, change: &OverridesChange) -> Result<Decision<()>> {
        let exists = |id: &u64| self.placement.registered_store(StoreId::new(*id)).is_some();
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
        let stores = self.placement.registered_stores().map(|record| {
            let settings = record.settings.as_deref().cloned().unwrap_or_default();
            StoreSettings {
                id: record.store.id,
                is_responding: record.heartbeat_age(now)
                    <= self.placement.store_timeouts().disconnected,
                file: settings.file,
                overrides: settings.overrides,
                refused: settings.refused,
            }
        });
        OverridesStatus { overrides: self.overrides(), stores: stores.collect() }
    }
}
