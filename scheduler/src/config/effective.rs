//! The effective settings, in three layers, each overriding the previous one:
//!
//! 1. the configuration file, or the defaults;
//! 2. durable overrides, which hold across restarts until they are reset;
//! 3. temporary overrides.
//!
//! A backup restore tool keeps renewing temporary limits, because it could not revert a durable change if it crashed.
//! Temporary overrides end when they expire or a single scheduler restarts. A durable override of the same setting is
//! kept, and applies afterwards.
//!
//! **Invariant.** Only values that differ from the file are stored as overrides. So a tool that writes back every
//! setting it has read does not mask later changes to the file.
//! Checked by `an_online_setting_overrides_the_file_until_it_is_reset`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};
use skerry_base::config::RemovedSetting;

use crate::config::names::find_removed;
use crate::config::settings::ScheduleSettings;
use crate::state::moment::Moment;
use crate::{Error, Result};

/// The longest lifetime of a temporary override.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The settings of the configuration file, with the durable and temporary overrides on top of them.
#[derive(Debug)]
pub struct LayeredSettings {
    file: ScheduleSettings,
    /// Durable overrides, by name.
    overrides: Map<String, Value>,
    /// Why the overrides conflict with the file, if they do.
    conflict: Option<String>,
    /// The file plus durable overrides.
    durable: ScheduleSettings,
    /// Temporary overrides, by name.
    temporary: BTreeMap<String, TemporaryOverride>,
    /// The result of all three layers.
    current: ScheduleSettings,
}

/// A value that overrides a setting until it expires.
#[derive(Clone, Debug)]
struct TemporaryOverride {
    value: Value,
    expires_at: Moment,
}

impl LayeredSettings {
    /// Starts without overrides.
    pub fn new(file: ScheduleSettings) -> LayeredSettings {
        LayeredSettings {
            overrides: Map::new(),
            conflict: None,
            durable: file.clone(),
            temporary: BTreeMap::new(),
            current: file.clone(),
            file,
        }
    }

    /// The settings in effect.
    pub fn current(&self) -> &ScheduleSettings {
        &self.current
    }

    /// The settings without temporary overrides.
    pub fn durable(&self) -> &ScheduleSettings {
        &self.durable
    }

    /// The settings of the configuration file.
    pub fn file(&self) -> &ScheduleSettings {
        &self.file
    }

    /// The durable overrides.
    pub fn overrides(&self) -> &Map<String, Value> {
        &self.overrides
    }

    /// The removed settings among the durable overrides. They are ignored, and dropped with the next change.
    pub fn removed_overrides(&self) -> impl Iterator<Item = RemovedSetting> {
        self.overrides.keys().filter_map(|name| find_removed(name))
    }

    /// Applies `overrides` to the file's settings, except those of removed settings.
    fn file_with(&self, overrides: &Map<String, Value>) -> Result<ScheduleSettings> {
        self.file.with_changes(overrides.iter().filter(|(name, _)| find_removed(name).is_none()))
    }

    /// Why the overrides are ignored, if they conflict with the file.
    pub fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    /// Returns the overrides as they would be after `change`. Null resets a setting to the file's value.
    pub fn overrides_with(&self, change: &Map<String, Value>) -> Result<Map<String, Value>> {
        let file = self.file.to_map();
        let mut overrides = self.overrides.clone();
        for (name, value) in change {
            if value.is_null() && file.contains_key(name) {
                overrides.remove(name);
            } else {
                overrides.insert(name.clone(), value.clone());
            }
        }

        // Validate the overrides together, and keep only those that differ from the file.
        let merged = self.file_with(&overrides)?.to_map();
        Ok(merged.into_iter().filter(|(name, value)| file[name] != *value).collect())
    }

    /// The temporary overrides, with their remaining time.
    pub fn temporary(&self, now: Moment) -> impl Iterator<Item = (&str, &Value, Duration)> {
        self.temporary
            .iter()
            .map(move |(name, entry)| (name.as_str(), &entry.value, entry.expires_at.since(now)))
    }

    /// Applies persisted overrides. The file may have changed since; if they conflict, only the file applies.
    pub fn install(&mut self, overrides: Map<String, Value>) {
        let merged = self.file_with(&overrides);
        self.conflict = merged.as_ref().err().map(ToString::to_string);
        self.durable = merged.unwrap_or_else(|_| self.file.clone());
        self.overrides = overrides;
        self.recompute();
    }

    /// Sets temporary overrides for `ttl`, or clears them if `ttl` is zero. On an error, nothing changes.
    pub fn set_temporary(
        &mut self,
        change: &Map<String, Value>,
        ttl: Duration,
        now: Moment,
    ) -> Result<()> {
        if ttl > TTL_MAX {
            let days = TTL_MAX.as_secs() / 86_400;
            return Err(Error::InvalidValue(format!(
                "a temporary setting must expire within {days} days"
            )));
        }

        // Work on a copy until the result has been validated.
        let mut temporary = self.temporary.clone();
        let expires_at = Moment { monotonic: now.monotonic + ttl, wall_ms: now.wall_ms };
        for (name, value) in change {
            if ttl.is_zero() {
                temporary.remove(name);
            } else {
                let entry = TemporaryOverride { value: value.clone(), expires_at };
                temporary.insert(name.clone(), entry);
            }
        }

        self.current = merge_layers(&self.durable, &temporary)?;
        self.temporary = temporary;
        Ok(())
    }

    /// Drops expired overrides.
    pub fn tick(&mut self, now: Moment) {
        let count_before = self.temporary.len();
        self.temporary.retain(|_, entry| entry.expires_at.monotonic > now.monotonic);
        if self.temporary.len() < count_before {
            self.recompute();
        }
    }

    /// Recomputes `current`. Drops all temporary overrides if they conflict with the durable settings.
    fn recompute(&mut self) {
        match merge_layers(&self.durable, &self.temporary) {
            Ok(settings) => self.current = settings,
            Err(_) => {
                self.temporary.clear();
                self.current = self.durable.clone();
            }
        }
    }
}

/// Applies the temporary overrides to the durable settings. Fails if the result is invalid.
fn merge_layers(
    durable: &ScheduleSettings,
    temporary: &BTreeMap<String, TemporaryOverride>,
) -> Result<ScheduleSettings> {
    if temporary.is_empty() {
        Ok(durable.clone())
    } else {
        durable.with_changes(temporary.iter().map(|(name, entry)| (name, &entry.value)))
    }
}
