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
//! Checked by `what_is_set_wins_over_the_file_until_it_is_taken_back`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::config::settings::ScheduleSettings;
use crate::state::moment::Moment;
use crate::{Error, Result};

/// The longest lifetime of a temporary override.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The three layers of settings. See the module docs.
#[derive(Debug)]
pub struct LayeredSettings {
    file: ScheduleSettings,
    /// Durable overrides, by name.
    overrides: Map<String, Value>,
    /// Why the overrides conflict with the file, if they do.
    conflict: Option<String>,
    /// The file plus durable overrides.
    durable: ScheduleSettings,
    /// Temporary overrides, with their expiry.
    temporary: BTreeMap<String, (Value, Moment)>,
    /// All three layers.
    current: ScheduleSettings,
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

    /// Why the overrides are ignored, if they conflict with the file.
    pub fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    /// Returns the overrides as they would be after `change`. Null resets a setting to the file's value.
    pub fn overrides_with(&self, change: &Map<String, Value>) -> Result<Map<String, Value>> {
        let file = self.file.to_map();
        let mut set = self.overrides.clone();
        for (name, value) in change {
            match value {
                Value::Null if file.contains_key(name) => set.remove(name),
                value => set.insert(name.clone(), value.clone()),
            };
        }
        let all = self.file.with_changes(&set)?.to_map();
        Ok(all.into_iter().filter(|(name, value)| file[name] != *value).collect())
    }

    /// The temporary overrides, with their remaining time.
    pub fn temporary(&self, now: Moment) -> impl Iterator<Item = (&str, &Value, Duration)> {
        self.temporary.iter().map(move |(name, (value, end))| (&name[..], value, end.since(now)))
    }

    /// Applies persisted overrides. The file may have changed since; if they conflict, only the file applies.
    pub fn install(&mut self, set: Map<String, Value>) {
        let together = self.file.with_changes(&set);
        self.conflict = together.as_ref().err().map(ToString::to_string);
        self.durable = together.unwrap_or_else(|_| self.file.clone());
        self.overrides = set;
        self.recompute();
    }

    /// Sets temporary overrides for `time`, or clears them if `time` is zero. All or nothing.
    pub fn set_temporary(
        &mut self,
        change: &Map<String, Value>,
        time: Duration,
        now: Moment,
    ) -> Result<()> {
        if time > TTL_MAX {
            let days = TTL_MAX.as_secs() / 86_400;
            return Err(Error::InvalidValue(format!(
                "a temporary setting must expire within {days} days"
            )));
        }
        let mut temporary = self.temporary.clone();
        let end = Moment { monotonic: now.monotonic + time, wall_ms: now.wall_ms };
        for (name, value) in change {
            if time.is_zero() {
                temporary.remove(name)
            } else {
                temporary.insert(name.clone(), (value.clone(), end))
            };
        }
        self.current = merge_layers(&self.durable, &temporary)?;
        self.temporary = temporary;
        Ok(())
    }

    /// Drops expired overrides.
    pub fn tick(&mut self, now: Moment) {
        let before = self.temporary.len();
        self.temporary.retain(|_, (_, end)| end.monotonic > now.monotonic);
        if self.temporary.len() < before {
            self.recompute();
        }
    }

    /// Recomputes `current`. Drops all temporary overrides if they conflict with the durable settings.
    fn recompute(&mut self) {
        self.current = merge_layers(&self.durable, &self.temporary).unwrap_or_else(|_| {
            self.temporary.clear();
            self.durable.clone()
        });
    }
}

fn merge_layers(
    durable: &ScheduleSettings,
    temporary: &BTreeMap<String, (Value, Moment)>,
) -> Result<ScheduleSettings> {
    if temporary.is_empty() {
        Ok(durable.clone())
    } else {
        durable.with_changes(temporary.iter().map(|(name, (value, _))| (name, value)))
    }
}
