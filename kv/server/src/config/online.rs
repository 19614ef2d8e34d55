//! The settings of a store that can change while it runs, by *overrides* of its file.
//!
//! 1. `skerry ctl config set` validates the change against each store's configuration ([`Config::apply_overrides`]).
//! 2. The scheduler saves it ([`skerry_scheduler::cluster::overrides`]), and sends a store all its overrides in the
//!    response to every heartbeat. This also reaches stores that were down, have restarted or are new.
//! 3. The store applies the overrides, passes the result to its components, and reports the values in effect
//!    (`kv/server/src/node/online_config.rs`).
//! 4. Each scheduler reads `log.level` from its own copy of the saved overrides.
//!
//! Overrides and reports use wire keys ([`super::keys`]), so that processes of different releases agree on them.
//!
//! **Invariant.** Whatever the overrides are, the result is valid and differs from the file only in online keys.
//! Checked by `a_store_refuses_overrides_that_ctl_has_not_checked`.
//!
//! A store saves no overrides, so it uses only its file until the scheduler first responds.

use serde_json::{Value, json};
use skerry_base::config::RemovedSetting;
use skerry_scheduler::cluster::overrides::SettingValues;

use super::Config;

/// The key of the log level, whose override also applies to schedulers.
pub const LOG_LEVEL: &str = "log.level";

/// The sections whose values a store reports. `[security]` is left out, because it contains user keys.
const STORE_SECTIONS: [&str; 7] =
    ["log", "server", "storage", "rocksdb", "raft-engine", "raftstore", "gc"];

/// The wire keys that can be overridden. Those of `[raftstore]` must also be listed in `RaftConfig::with_online`.
const ONLINE_KEYS: [&str; 20] = [
    LOG_LEVEL,
    "server.slow-request-ms",
    "storage.lock-wait-ms",
    "storage.resolved-ts-interval-ms",
    "storage.disk-free-min",
    "storage.disk-reserve-size",
    "storage.scrub-interval-seconds",
    "rocksdb.block-cache-size",
    "rocksdb.write-buffer-size",
    "raftstore.log-gc-count-max",
    "raftstore.log-gc-size-max",
    "raftstore.split-size",
    "raftstore.region-size-max",
    "raftstore.region-keys-max",
    "raftstore.raw-boundaries",
    "raftstore.report-ticks",
    "raftstore.hibernate-after-ticks",
    "raftstore.snapshot-bytes-per-second",
    "gc.poll-interval-ms",
    "gc.io-bytes-per-second",
];

/// A value that does not have the type of its setting.
#[derive(Debug, thiserror::Error)]
pub enum InvalidValue {
    #[error("{0:?} is not a whole number of 0 or more")]
    NotAWholeNumber(String),
    #[error(transparent)]
    Deserialize(#[from] serde_json::Error),
}

/// Whether the setting with this wire key can be overridden.
pub fn is_online(key: &str) -> bool {
    ONLINE_KEYS.contains(&key)
}

impl Config {
    /// Returns the settings of a store as text, by wire key.
    pub fn values(&self) -> SettingValues {
        let tree = json!(self);
        let mut values = SettingValues::new();
        for section in STORE_SECTIONS {
            for (name, value) in tree[section].as_object().into_iter().flatten() {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_string);
                values.insert(format!("{section}.{name}"), text);
            }
        }
        values
    }

    /// Returns a copy with `values` applied, which have the form of [`Config::values`]. Checks only types, and skips
    /// unknown keys.
    pub fn with_values(&self, values: &SettingValues) -> Result<Config, InvalidValue> {
        let tree = json!(self);
        let mut config = self.clone();
        for (key, text) in values {
            let Some(setting) = Config::setting_by_wire_key(key) else { continue };
            let old_value = &tree[setting.section][&setting.wire_name];

            // A string setting stays a string, even if its text looks like a number.
            let parsed = text
                .parse::<Value>()
                .ok()
                .filter(|value| value.is_string() || !old_value.is_string());
            // This is checked here because serde's error would name a Rust type.
            if old_value.is_u64() && !parsed.as_ref().is_some_and(Value::is_u64) {
                return Err(InvalidValue::NotAWholeNumber(text.clone()));
            }
            config.set(setting, parsed.unwrap_or_else(|| json!(text)))?;
        }
        Ok(config)
    }

    /// Returns the configuration with `overrides` applied, and the reason for each key that was refused. The overrides
    /// of one section depend on each other, so they are applied together or not at all.
    pub fn apply_overrides(&self, overrides: &SettingValues) -> (Config, SettingValues) {
        let mut config = self.clone();
        let mut refused = SettingValues::new();
        // Problems that exist without the overrides are no reason to refuse them.
        let existing_problems = self.problems();
        for key in overrides.keys().filter(|key| !is_online(key)) {
            let reason = match RemovedSetting::find(key) {
                Some(removed) => removed.to_string(),
                None => format!("this release cannot change {key} while it runs"),
            };
            refused.insert(key.clone(), reason);
        }

        for section in STORE_SECTIONS {
            let mut values = overrides.clone();
            values.retain(|key, _| is_online(key) && key.split('.').next() == Some(section));

            let reason = match config.with_values(&values) {
                Ok(changed) => {
                    let new_problem = changed
                        .problems()
                        .into_iter()
                        .find(|problem| !existing_problems.contains(problem));
                    let Some(problem) = new_problem else {
                        config = changed;
                        continue;
                    };
                    problem
                }
                Err(error) => error.to_string(),
            };
            refused.extend(values.into_keys().map(|key| (key, reason.clone())));
        }
        (config, refused)
    }
}
