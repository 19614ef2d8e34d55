//! Placement settings that can be changed at runtime. The configuration file gives the initial values; changes are
//! durable and override it (see [`crate::config::effective`]).
//!
//! The names are those of PD's `/config/schedule` and `/config/replicate`, so that its tools can set them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::SchedulerConfig;
use crate::{Error, Result};

/// The placement settings that can be changed at runtime. [`SchedulerConfig`] documents each one, and has its default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ScheduleSettings {
    pub leader_schedule_limit: u32,
    pub region_schedule_limit: u32,
    pub replica_schedule_limit: u32,
    pub hot_region_schedule_limit: u32,
    pub hot_region_seconds: u64,
    pub max_snapshot_count: u32,
    pub max_pending_peer_count: u32,
    pub store_limit: u32,
    pub max_store_down_time_ms: u64,
    pub high_space_ratio: f64,
    pub low_space_ratio: f64,
    pub max_merge_region_size: u64,
    pub max_merge_region_keys: u64,
    pub merge_schedule_limit: u32,
    pub split_merge_interval_ms: u64,
    pub location_labels: Vec<String>,
    pub isolation_level: String,
    /// Suspends checkers and balancers.
    pub halt_scheduling: bool,
}

impl Default for ScheduleSettings {
    fn default() -> ScheduleSettings {
        SchedulerConfig::default().settings()
    }
}

impl ScheduleSettings {
    /// Returns the settings as JSON values, by name.
    pub fn to_map(&self) -> Map<String, Value> {
        match serde_json::to_value(self).expect("settings can be serialised as JSON") {
            Value::Object(values) => values,
            _ => unreachable!("settings are an object"),
        }
    }

    /// Returns a copy with `change` applied. Fails if any name is unknown or any value invalid.
    pub fn with_changes<'a>(
        &self,
        change: impl IntoIterator<Item = (&'a String, &'a Value)>,
    ) -> Result<ScheduleSettings> {
        let mut settings = self.clone();
        // Apply one change at a time, so that an error can name the setting that has the wrong type.
        for (name, value) in change {
            let mut values = settings.to_map();
            let Some(old_value) = values.insert(name.clone(), value.clone()) else {
                return Err(Error::InvalidValue(format!("unknown setting {name:?}")));
            };

            let expected = match old_value {
                Value::Bool(_) => "true or false",
                Value::Number(old) if old.is_f64() => "a number",
                Value::Number(_) if value.is_number() => "a whole number in its range",
                Value::Number(_) => "a whole number",
                Value::Array(_) => "a list of names",
                _ => "a name",
            };
            settings = serde_json::from_value(values.into())
                .map_err(|_| Error::InvalidValue(format!("{name} is {value}, not {expected}")))?;
        }

        // Validate only at the end, because the allowed values of some settings depend on others.
        settings.validate()?;
        Ok(settings)
    }

    /// Rejects invalid values, naming each setting and its allowed range.
    pub fn validate(&self) -> Result<()> {
        let problems = self.problems();
        if problems.is_empty() { Ok(()) } else { Err(Error::InvalidValue(problems.join("; "))) }
    }

    /// Returns a message for each invalid value. Each message begins with the name of the setting.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let mut check_range = |name: &str, value: f64, low: f64, high: f64| {
            if !(low..=high).contains(&value) {
                problems.push(format!("{name} is {value}; it must be from {low} to {high}"));
            }
        };

        let counts = [
            ("leader-schedule-limit", self.leader_schedule_limit),
            ("region-schedule-limit", self.region_schedule_limit),
            ("replica-schedule-limit", self.replica_schedule_limit),
            ("hot-region-schedule-limit", self.hot_region_schedule_limit),
            ("merge-schedule-limit", self.merge_schedule_limit),
        ];
        // Tools use this value for "unlimited".
        let unlimited = f64::from(i32::MAX);
        for (name, count) in counts {
            check_range(name, f64::from(count), 0.0, unlimited);
        }
        check_range("max-snapshot-count", f64::from(self.max_snapshot_count), 1.0, unlimited);
        check_range(
            "max-pending-peer-count",
            f64::from(self.max_pending_peer_count),
            1.0,
            unlimited,
        );
        check_range("store-limit", f64::from(self.store_limit), 1.0, 1_000_000.0);

        let down_seconds = Duration::from_millis(self.max_store_down_time_ms).as_secs_f64();
        check_range("max-store-down-time in seconds", down_seconds, 1.0, 30.0 * 86_400.0);
        check_range("high-space-ratio", self.high_space_ratio, 0.0, self.low_space_ratio);
        check_range("low-space-ratio", self.low_space_ratio, 0.01, 1.0);

        problems.extend(self.label_problem());
        problems
    }

    /// Returns the first problem with `location-labels` and `isolation-level`, if there is one.
    fn label_problem(&self) -> Option<String> {
        let labels = &self.location_labels;
        for (index, label) in labels.iter().enumerate() {
            if labels[..index].contains(label) {
                return Some(format!("location-labels has {label} twice"));
            }
        }
        if labels.iter().any(String::is_empty) {
            return Some("location-labels has an empty label".to_string());
        }

        if !self.isolation_level.is_empty() && !labels.contains(&self.isolation_level) {
            let level = &self.isolation_level;
            let labels = labels.join(", ");
            return Some(format!(
                "isolation-level {level} is not one of location-labels ({labels})"
            ));
        }
        None
    }
}
