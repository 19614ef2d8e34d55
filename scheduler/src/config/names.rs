//! Settings that have two names. The configuration file uses Skerry's; `/config` and `skerry ctl config` use PD's, so
//! that PD's tools work. Both places accept both names: [`ALIASES`] lists them, and [`SettingAlias`] converts values
//! between their units. A duration also has a wire name, which takes an integer: see [`OnlineDuration`].

use serde_json::Value;
use skerry_base::config::spelling::nearest;
use skerry_base::config::{DurationField, Setting};

use crate::config::SchedulerConfig;
use crate::config::settings::ScheduleSettings;
use crate::{Error, Result};

/// One setting with both of its names.
#[derive(Debug)]
pub struct SettingAlias {
    /// The name in section `[scheduler]` of the configuration file.
    pub file: &'static str,
    /// The name in `/config`, where the setting can be changed at runtime.
    pub online: &'static str,
    unit: Unit,
}

/// How the values of the two names differ.
#[derive(Clone, Copy, Debug)]
enum Unit {
    /// The same integer under both names.
    Count,
    /// A percentage in the file, a ratio in `/config`.
    Ratio,
}

/// The settings that PD calls by another name.
pub static ALIASES: [SettingAlias; 3] = [
    SettingAlias { file: "replicas-max", online: "max-replicas", unit: Unit::Count },
    SettingAlias { file: "high-space-percent", online: "high-space-ratio", unit: Unit::Ratio },
    SettingAlias { file: "low-space-percent", online: "low-space-ratio", unit: Unit::Ratio },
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

/// Whether `name` is a PD setting that is safe to ignore.
pub fn has_no_effect(name: &str) -> bool {
    IGNORED_SETTINGS.contains(&name)
}

impl SettingAlias {
    /// Finds the setting that has this name in the file.
    pub fn by_file_name(name: &str) -> Option<&'static SettingAlias> {
        ALIASES.iter().find(|alias| alias.file == name)
    }

    /// Finds the setting that has this name in `/config`.
    pub fn by_online_name(name: &str) -> Option<&'static SettingAlias> {
        ALIASES.iter().find(|alias| alias.online == name)
    }

    /// Converts a value from the file's unit to that of `/config`.
    pub fn to_online(&self, value: &Value) -> Result<Value> {
        let invalid =
            |expected| Error::InvalidValue(format!("{} is {value}, not {expected}", self.file));
        match self.unit {
            Unit::Count if value.is_u64() => Ok(value.clone()),
            Unit::Count => Err(invalid("a number")),
            Unit::Ratio => {
                let percent = value.as_f64().ok_or_else(|| invalid("a percentage"))?;
                Ok((percent / 100.0).into())
            }
        }
    }

    /// Converts a value from the unit of `/config` to that of the file.
    pub fn to_file(&self, value: &Value) -> Result<Value> {
        let invalid =
            |expected| Error::InvalidValue(format!("{} is {value}, not {expected}", self.online));
        match self.unit {
            Unit::Count if value.is_u64() => Ok(value.clone()),
            Unit::Count => Err(invalid("a number")),
            Unit::Ratio => {
                let percent =
                    value.as_f64().ok_or_else(|| invalid("a fraction like 0.75"))? * 100.0;
                let rounded = percent.round();
                // Allow for floating-point error: 0.29 * 100 is not exactly 29.
                let is_whole = (percent - rounded).abs() < 1e-6 && (0.0..=100.0).contains(&rounded);
                if is_whole {
                    Ok((rounded as u64).into())
                } else {
                    Err(invalid("a fraction in whole percent, like 0.75"))
                }
            }
        }
    }
}

/// The durations that can be changed at runtime: the name of each, and its key in [`ScheduleSettings`].
const ONLINE_DURATIONS: [(&str, &str); 3] = [
    ("max-store-down-time", "max-store-down-time-ms"),
    ("split-merge-interval", "split-merge-interval-ms"),
    ("hot-region-delay", "hot-region-seconds"),
];

/// A duration that can be changed at runtime.
#[derive(Debug)]
pub struct OnlineDuration {
    pub setting: Setting,
    pub field: DurationField,
    /// The key under which a change is stored.
    pub(crate) stored_name: &'static str,
}

impl OnlineDuration {
    /// Finds a duration by its name or its wire name.
    pub fn find(name: &str) -> Option<OnlineDuration> {
        let setting = find_setting(name)?;
        let &(_, stored_name) =
            ONLINE_DURATIONS.iter().find(|(online, _)| *online == setting.name)?;
        Some(OnlineDuration { field: setting.duration?, setting, stored_name })
    }

    /// Converts a value that was given under `name` to an integer. Null, which resets a setting, stays null.
    pub fn to_count(&self, name: &str, value: &Value) -> Result<Value> {
        let is_wire_name = name == self.setting.wire_name;
        if value.is_null() || (is_wire_name && value.is_u64()) {
            return Ok(value.clone());
        }
        if is_wire_name {
            return Err(Error::InvalidValue(format!(
                "{name} is {value}, not a whole number; {} takes a duration",
                self.setting.name
            )));
        }

        match self.field.parse_json(value) {
            Ok(count) => Ok(count.into()),
            Err(error) => Err(Error::InvalidValue(format!("{name}: {error}"))),
        }
    }
}

/// Finds a setting of `[scheduler]` by its name, its wire name or PD's name.
pub(crate) fn find_setting(name: &str) -> Option<Setting> {
    let name = SettingAlias::by_online_name(name).map_or(name, |alias| alias.file);
    SchedulerConfig::reference().settings.into_iter().find(|setting| setting.is_named(name))
}

/// The `/config` name of a file setting, if it can be changed at runtime.
pub fn to_online_name(file: &str) -> Option<&str> {
    if let Some(alias) = SettingAlias::by_file_name(file) {
        return Some(alias.online);
    }
    online_names().iter().any(|name| name == file).then_some(file)
}

/// The `/config` names of all runtime settings.
fn online_names() -> Vec<String> {
    let mut names: Vec<String> = ScheduleSettings::default().to_map().keys().cloned().collect();

    // Some aliases are keys of `ScheduleSettings` too, and must not be listed twice.
    names.retain(|name| SettingAlias::by_online_name(name).is_none());
    names.extend(ALIASES.iter().map(|alias| alias.online.to_string()));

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

    let online = online_names();
    let names = online.iter().map(String::as_str).chain(ALIASES.iter().map(|alias| alias.file));
    match nearest(name, names) {
        Some(suggestion) => format!("unknown setting {name:?}; did you mean {suggestion}?"),
        None => format!("unknown setting {name:?}; `skerry ctl config show` lists all settings"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_is_called_without_effect_that_can_be_set() {
        let online = online_names();
        assert!(!online.iter().any(|name| has_no_effect(name)));
    }

    #[test]
    fn a_value_survives_the_way_to_the_other_name_and_back() {
        let cases = [
            ("replicas-max", json!(5), json!(5)),
            ("high-space-percent", json!(29), json!(0.29)),
            ("low-space-percent", json!(100), json!(1.0)),
        ];
        for (name, file, online) in cases {
            let alias = SettingAlias::by_file_name(name).expect(name);
            assert_eq!(alias.to_online(&file).expect(name), online);
            assert_eq!(alias.to_file(&online).expect(name), file);
        }
    }

    #[test]
    fn a_value_in_a_wrong_unit_is_refused_by_the_name_that_was_used() {
        let refused = |name: &str, value: Value| match SettingAlias::by_file_name(name) {
            Some(alias) => alias.to_online(&value).expect_err(name).to_string(),
            None => SettingAlias::by_online_name(name)
                .expect(name)
                .to_file(&value)
                .expect_err(name)
                .to_string(),
        };
        for (name, value) in [("high-space-ratio", json!(75)), ("low-space-ratio", json!(0.755))] {
            let refused = refused(name, value);
            assert!(refused.starts_with(&format!("{name} is ")), "{refused}");
        }
    }

    /// A setting either has the same name everywhere or is listed in `ALIASES`.
    #[test]
    fn every_setting_that_can_be_changed_is_in_the_file_under_a_name_that_is_known() {
        let file = SchedulerConfig::reference().settings;
        for name in online_names().iter().filter(|name| *name != "halt-scheduling") {
            let in_file = SettingAlias::by_online_name(name).map_or(&name[..], |alias| alias.file);
            assert!(
                file.iter().any(|setting| setting.name == in_file),
                "{name} is not in the file"
            );
            assert_eq!(to_online_name(in_file), Some(&name[..]));
        }
        assert_eq!(to_online_name("gc-life-time"), None);
    }

    #[test]
    fn an_unknown_name_is_answered_with_what_was_meant() {
        assert!(unknown_setting_message("store-limits").ends_with("did you mean store-limit?"));
        assert!(unknown_setting_message("store-down-time").ends_with("mean max-store-down-time?"));
        assert!(unknown_setting_message("gc-life-time-ms").contains("configuration file"));
        assert_eq!(
            unknown_setting_message("moon-phase"),
            "unknown setting \"moon-phase\"; `skerry ctl config show` lists all settings"
        );
    }
}
