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

use serde::Deserialize;
use serde_json::{Value, json};
use skerry_raftstore::config::RaftConfig;
use skerry_scheduler::cluster::overrides::SettingValues;

use super::Config;

/// The key of the log level, whose override also applies to schedulers.
pub const LOG_LEVEL: &str = "log.level";

/// The sections whose values a store reports. `[security]` is left out, because it contains user keys.
const STORE_SECTIONS: [&str; 7] =
    ["log", "server", "storage", "rocksdb", "raft-engine", "raftstore", "gc"];

/// The wire keys that can be overridden, in addition to those in [`RaftConfig::ONLINE`].
const ONLINE_KEYS: [&str; 17] = [
    LOG_LEVEL,
    "server.slow-request-ms",
    "storage.lock-wait-ms",
    "storage.resolved-ts-interval-ms",
    "storage.disk-free-min",
    "storage.disk-reserve-size",
    "storage.scrub-interval-seconds",
    "rocksdb.block-cache-size",
    "rocksdb.write-buffer-size",
    "rocksdb.write-buffers-max",
    "rocksdb.write-buffers-total-size",
    "rocksdb.level0-slowdown-files",
    "rocksdb.level0-stop-files",
    "rocksdb.pending-compaction-slowdown-size",
    "rocksdb.pending-compaction-stop-size",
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
    match key.strip_prefix("raftstore.") {
        Some(name) => RaftConfig::ONLINE.iter().any(|field| field.replace('_', "-") == name),
        None => ONLINE_KEYS.contains(&key),
    }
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
    /// unknown keys. Fields that are not serialized are reset to their defaults.
    pub fn with_values(&self, values: &SettingValues) -> Result<Config, InvalidValue> {
        let mut tree = json!(self);
        for (key, text) in values {
            let pointer = format!("/{}", key.replace('.', "/"));
            let Some(slot) = tree.pointer_mut(&pointer) else { continue };

            // A string setting stays a string, even if its text looks like a number.
            let parsed =
                text.parse::<Value>().ok().filter(|value| value.is_string() || !slot.is_string());
            // This is checked here because serde's error would name a Rust type.
            if slot.is_u64() && !parsed.as_ref().is_some_and(Value::is_u64) {
                return Err(InvalidValue::NotAWholeNumber(text.clone()));
            }
            *slot = parsed.unwrap_or_else(|| json!(text));
        }
        Ok(Config::deserialize(tree)?)
    }

    /// Returns the configuration with `overrides` applied, and the reason for each key that was refused. The overrides
    /// of one section depend on each other, so they are applied together or not at all.
    pub fn apply_overrides(&self, overrides: &SettingValues) -> (Config, SettingValues) {
        let mut config = self.clone();
        let mut refused = SettingValues::new();
        // Problems that exist without the overrides are no reason to refuse them.
        let existing_problems = self.problems();
        for key in overrides.keys().filter(|key| !is_online(key)) {
            refused.insert(key.clone(), format!("this release cannot change {key} while it runs"));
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
