//! Placement settings that can be changed at runtime. The configuration file gives the initial values; changes are
//! durable and override it (see [`crate::config::effective`]).
//!
//! The names are those of PD's `/config/schedule` and `/config/replicate`, so that its tools can set them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Error, Result};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// Maximum concurrent leader transfers for balancing.
    pub leader_schedule_limit: u32,
    /// Maximum concurrent replica moves for balancing.
    pub region_schedule_limit: u32,
    /// Repairs that may be under way.
    pub replica_schedule_limit: u32,
    /// Maximum concurrent moves and splits of hot regions.
    pub hot_region_schedule_limit: u32,
    /// How long a region must be hot before it is moved or split; 0: never.
    pub hot_region_seconds: u64,
    /// Snapshots that one store may send, or take, at once.
    pub max_snapshot_count: u32,
    /// Replicas without data that one store may have.
    pub max_pending_peer_count: u32,
    /// Replicas of typical size that may be added to, or removed from, a store per minute.
    pub store_limit: u32,
    /// Time without a heartbeat after which a store's replicas are rebuilt elsewhere.
    pub max_store_down_time_ms: u64,
    /// Disk usage above which a store counts as filling up.
    pub high_space_ratio: f64,
    /// Disk usage above which a store gets no more replicas.
    pub low_space_ratio: f64,
    /// Difference between stores, in percent of their average, that is not worth a move.
    pub balance_tolerance_percent: u32,
    /// Size in MiB at which the scheduler requests a split; 0 leaves it to the stores.
    pub split_size_mib: u64,
    /// A region of at most this many MiB, and at most `max_merge_region_keys` keys, is merged into a neighbour.
    pub max_merge_region_size: u64,
    pub max_merge_region_keys: u64,
    /// Maximum concurrent merges.
    pub merge_schedule_limit: u32,
    /// For how long a region is not merged after its split, or after the scheduler has started.
    pub split_merge_interval_ms: u64,
    /// Labels that give a store's location, from the largest unit to the smallest.
    pub location_labels: Vec<String>,
    /// The label whose value no two replicas of a region may share. If empty, spreading is best effort.
    pub isolation_level: String,
    /// Suspends checkers and balancers.
    pub halt_scheduling: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            leader_schedule_limit: 16,
            region_schedule_limit: 64,
            replica_schedule_limit: 64,
            hot_region_schedule_limit: 4,
            hot_region_seconds: 300,
            max_snapshot_count: 16,
            max_pending_peer_count: 16,
            store_limit: 60,
            max_store_down_time_ms: 600_000,
            high_space_ratio: 0.75,
            low_space_ratio: 0.85,
            balance_tolerance_percent: 5,
            split_size_mib: 0,
            max_merge_region_size: 54,
            max_merge_region_keys: 540_000,
            merge_schedule_limit: 8,
            split_merge_interval_ms: 3_600_000,
            location_labels: Vec::new(),
            isolation_level: String::new(),
            halt_scheduling: false,
        }
    }
}

impl Settings {
    pub fn by_name(&self) -> Map<String, Value> {
        match serde_json::to_value(self).expect("numbers and strings") {
            Value::Object(all) => all,
            _ => unreachable!("settings are an object"),
        }
    }

    /// Returns a copy with `change` applied. Fails if any name is unknown or any value invalid.
    pub fn with<'a>(
        &self,
        change: impl IntoIterator<Item = (&'a String, &'a Value)>,
    ) -> Result<Settings> {
        let mut all = self.by_name();
        for (name, value) in change {
            let unknown = || Error::InvalidValue(format!("no setting is called {name:?}"));
            *all.get_mut(name).ok_or_else(unknown)? = value.clone();
        }
        let settings: Settings = serde_json::from_value(all.into())
            .map_err(|error| Error::InvalidValue(format!("not allowed: {error}")))?;
        settings.validate()?;
        Ok(settings)
    }

    /// Rejects invalid values, naming each setting and its allowed range.
    pub fn validate(&self) -> Result<()> {
        let problems = self.problems();
        if problems.is_empty() { Ok(()) } else { Err(Error::InvalidValue(problems.join("; "))) }
    }

    /// Everything that is wrong with these values, each as a sentence that begins with the name.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let mut within = |name: &str, value: f64, low: f64, high: f64| {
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
        let most = f64::from(i32::MAX);
        for (name, count) in counts {
            within(name, f64::from(count), 0.0, most);
        }
        within("max-snapshot-count", f64::from(self.max_snapshot_count), 1.0, most);
        within("max-pending-peer-count", f64::from(self.max_pending_peer_count), 1.0, most);
        within("store-limit", f64::from(self.store_limit), 1.0, 1_000_000.0);
        let down_seconds = Duration::from_millis(self.max_store_down_time_ms).as_secs_f64();
        within("max-store-down-time in seconds", down_seconds, 1.0, 30.0 * 86_400.0);
        within("high-space-ratio", self.high_space_ratio, 0.0, self.low_space_ratio);
        within("low-space-ratio", self.low_space_ratio, 0.01, 1.0);
        let tolerance = f64::from(self.balance_tolerance_percent);
        within("balance-tolerance-percent", tolerance, 1.0, 50.0);
        problems.extend(self.label_problem());
        problems
    }

    fn label_problem(&self) -> Option<String> {
        let labels = &self.location_labels;
        let repeats = (1..labels.len()).find(|at| labels[..*at].contains(&labels[*at]));
        if let Some(at) = repeats {
            return Some(format!("location-labels has {} twice", labels[at]));
        }
        if labels.iter().any(String::is_empty) {
            return Some("location-labels has an empty label".to_string());
        }
        if !self.isolation_level.is_empty() && !labels.contains(&self.isolation_level) {
            let (level, labels) = (&self.isolation_level, labels.join(", "));
            return Some(format!(
                "isolation-level {level} is not one of location-labels ({labels})"
            ));
        }
        None
    }
}
