//! The names of the scheduler's settings in `/config`. They are those of the configuration file, except that PD's
//! tools need `max-replicas` for `replicas-max`. Both places accept both of these.

use serde_json::Value;
use skerry_base::config::spelling::nearest;
use skerry_base::config::{DurationField, RemovedSetting, Setting};

use crate::config::SchedulerConfig;
use crate::config::settings::ScheduleSettings;
use crate::{Error, Result};

/// PD's name for the number of replicas that a region should have.
pub(crate) const MAX_REPLICAS: &str = "max-replicas";
/// The name of the same setting in the configuration file.
const REPLICAS_MAX: &str = "replicas-max";

/// The durations that can be changed at runtime: the name of each, and the key under which a change is stored, as an
/// integer, in [`ScheduleSettings`].
const ONLINE_DURATIONS: [(&str, &str); 3] = [
    ("max-store-down-time", "max-store-down-time-ms"),
    ("split-merge-interval", "split-merge-interval-ms"),
    ("hot-region-delay", "hot-region-seconds"),
];

/// PD settings for features that Skerry lacks. Tools set them along with others, and rejecting one would fail the whole
/// request. So they are accepted, and the response says that they have no effect.
const IGNORED_SETTINGS: [&str; 40] = [
    "affinity-schedule-limit",
    "dashboard-address",
    "enable-cross-table-merge",
    "enable-debug-metrics",
    "enable-diagnostic",
    "enable-gogc-tuner",
    "enable-heartbeat-breakdown-metrics",
    "enable-heartbeat-concurrent-runner",
    "enable-joint-consensus",
    "enable-location-replacement",
    "enable-one-way-merge",
    "enable-placement-rules-cache",
    "enable-tikv-split-region",
    "flow-round-by-digit",
    "gc-tuner-threshold",
    "hot-region-cache-hits-threshold",
    "hot-regions-reserved-days",
    "hot-regions-write-interval",
    "key-type",
    "leader-schedule-policy",
    "max-affinity-merge-region-size",
    "max-gap-reset-ts",
    "max-movable-hot-peer-size",
    "max-store-preparing-time",
    "metric-storage",
    "min-resolved-ts-persistence-interval",
    "patrol-region-interval",
    "patrol-region-worker-count",
    "region-score-formula-version",
    "runtime-services",
    "scheduler-max-waiting-operator",
    "server-memory-limit",
    "server-memory-limit-gc-trigger",
    "slow-store-evicting-affected-store-ratio-threshold",
    "store-limit-version",
    "switch-witness-interval",
    "tolerant-size-ratio",
    "trace-region-flow",
    "use-region-storage",
    "witness-schedule-limit",
];

const REPAIRS_MESSAGE: &str = "repairs can only be stopped as a whole, with halt-scheduling";

/// PD switches with a fixed value here, and the reason. Ignoring the other value would be harmful.
const FIXED_SETTINGS: [(&str, bool, &str); 8] = [
    ("block-safe-point-v1", false, "the older calls about safe points are always served"),
    ("enable-make-up-replica", true, REPAIRS_MESSAGE),
    ("enable-placement-rules", true, "delete the rules that are not wanted"),
    ("enable-remove-down-replica", true, REPAIRS_MESSAGE),
    ("enable-remove-extra-replica", true, REPAIRS_MESSAGE),
    ("enable-replace-offline-replica", true, REPAIRS_MESSAGE),
    ("enable-witness", false, "every replica has the data"),
    ("strictly-match-label", false, "a store may have any labels"),
];

/// Whether `name` is a fixed switch. Returns an error if `value` would change it.
pub fn is_fixed(name: &str, value: &Value) -> Result<bool> {
    let Some((_, is_on, reason)) = FIXED_SETTINGS.iter().find(|(fixed, ..)| *fixed == name) else {
        return Ok(false);
    };

    // PD's tools send booleans as strings.
    let requested: Option<bool> = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    if requested == Some(*is_on) {
        return Ok(true);
    }

    let state = if *is_on { "on" } else { "off" };
    Err(Error::InvalidValue(format!("{name} is always {state}: {reason}")))
}

/// Whether `name` is a PD setting that is safe to ignore, or a removed setting.
pub fn has_no_effect(name: &str) -> bool {
    IGNORED_SETTINGS.contains(&name) || find_removed(name).is_some()
}

/// Returns the name that a setting has in the configuration file.
pub fn file_name(name: &str) -> &str {
    if name == MAX_REPLICAS { REPLICAS_MAX } else { name }
}

/// Returns the name that a setting has in `/config`.
pub fn api_name(name: &str) -> &str {
    if name == REPLICAS_MAX { MAX_REPLICAS } else { name }
}

/// Returns the name, the stored name and the unit of each duration that can be changed at runtime.
pub(crate) fn online_durations() -> [(&'static str, &'static str, DurationField); 3] {
    ONLINE_DURATIONS.map(|(name, stored_name)| {
        let field = find_setting(name).and_then(|setting| setting.duration);
        (name, stored_name, field.expect("it is declared as a duration"))
    })
}

fn find_setting(name: &str) -> Option<Setting> {
    SchedulerConfig::reference().settings.into_iter().find(|setting| setting.name == name)
}

/// Finds a removed setting of `[scheduler]`.
pub(crate) fn find_removed(name: &str) -> Option<RemovedSetting> {
    RemovedSetting::find(&format!("{}.{name}", SchedulerConfig::SECTION))
}

/// Whether a setting can be changed at runtime.
pub fn is_online(name: &str) -> bool {
    online_names().iter().any(|online| online == api_name(name))
}

/// The `/config` names of all runtime settings.
fn online_names() -> Vec<String> {
    let mut names: Vec<String> = ScheduleSettings::default().to_map().keys().cloned().collect();
    names.push(MAX_REPLICAS.to_string());

    for (name, stored_name) in ONLINE_DURATIONS {
        names.retain(|other| other != stored_name);
        names.push(name.to_string());
    }
    names
}

/// The error text for a name that `/config` does not have, with a suggestion.
pub fn unknown_setting_message(name: &str) -> String {
    if find_setting(name).is_some() {
        return format!(
            "{name} needs a restart: change it in the configuration file of each scheduler"
        );
    }

    let settings = SchedulerConfig::reference().settings;
    let online = online_names();
    let by_wire_name = settings.iter().find(|setting| setting.wire_name == name);
    let by_spelling = nearest(name, online.iter().map(String::as_str));
    match by_wire_name.map(|setting| setting.name.as_str()).or(by_spelling) {
        Some(suggestion) => format!("unknown setting {name:?}; did you mean {suggestion}?"),
        None => format!("unknown setting {name:?}; `skerry ctl config show` lists all settings"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_online_setting_is_listed_as_having_no_effect() {
        let online = online_names();
        assert!(!online.iter().any(|name| has_no_effect(name)));
        assert!(has_no_effect("balance-tolerance-percent"), "it was removed");
    }

    #[test]
    fn every_setting_that_can_be_changed_is_in_the_file() {
        for name in online_names().iter().filter(|name| *name != "halt-scheduling") {
            assert!(find_setting(file_name(name)).is_some(), "{name} is not in the file");
            assert!(is_online(file_name(name)), "{name}");
        }
        assert!(!is_online("gc-life-time"));
    }

    #[test]
    fn an_unknown_setting_gets_a_suggestion() {
        assert!(unknown_setting_message("store-limits").ends_with("did you mean store-limit?"));
        assert!(unknown_setting_message("store-down-time").ends_with("mean max-store-down-time?"));
        assert!(unknown_setting_message("gc-life-time").contains("configuration file"));
        assert_eq!(
            unknown_setting_message("moon-phase"),
            "unknown setting \"moon-phase\"; `skerry ctl config show` lists all settings"
        );
    }
}
