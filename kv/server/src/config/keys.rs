//! The keys of settings: translates them to and from the wire format, and suggests a key for a misspelled one.
//!
//! Users write `storage.lock-wait-timeout = "1s"`. Processes store and exchange the *wire key* with an integer,
//! `storage.lock-wait-ms = 1000`. The wire key of a setting that is not a duration is its key.

use skerry_base::config::spelling::nearest;
use skerry_base::config::{DEFAULT_TICK_MS, DurationField, RemovedSetting, Setting};
use skerry_scheduler::cluster::overrides::SettingValues;
use skerry_scheduler::config::names;

use super::Config;

/// The wire key of `raftstore.tick-interval`.
const TICK_WIRE_KEY: &str = "raftstore.tick-ms";

/// Returns the key under which processes store and exchange the setting `key`.
pub fn wire_key(key: &str) -> String {
    Config::setting(key).map_or_else(|| key.to_string(), Setting::wire_key)
}

/// The inverse of [`wire_key`].
pub fn display_key(wire_key: &str) -> String {
    Config::setting_by_wire_key(wire_key).map_or_else(|| wire_key.to_string(), Setting::key)
}

/// Returns the unit conversion for a key that takes a duration such as `10s`.
pub fn duration_field(key: &str) -> Option<DurationField> {
    Config::setting(key)?.duration
}

/// Returns the length of a tick from the values that a store has reported.
pub fn tick_ms(file: &SettingValues) -> Option<u64> {
    file.get(TICK_WIRE_KEY)?.parse().ok()
}

/// Formats a wire value of the setting `key` as users write it. `file` holds the values that the store has reported,
/// which determine the length of a tick.
pub fn display_value(key: &str, wire_value: &str, file: &SettingValues) -> String {
    let tick_ms = tick_ms(file).unwrap_or(DEFAULT_TICK_MS);
    match (duration_field(key), wire_value.parse::<u64>()) {
        (Some(field), Ok(count)) => field.with_tick_ms(tick_ms).format(count),
        _ => wire_value.to_string(),
    }
}

/// Returns a hint to append to the error for an unknown key, such as `; did you mean server.addr?`.
pub(super) fn suggestion(key: &str) -> String {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    let settings = Config::settings();

    if let Some(setting) = settings.iter().find(|setting| setting.name == names::file_name(name)) {
        return format!("; did you mean {}?", setting.key());
    }
    if let Some(removed) = RemovedSetting::find(key) {
        return format!("; {removed}");
    }
    // Release 0.2.0 accepted these names. Ignoring one would silently change a setting that still exists.
    if let Some(setting) = settings.iter().find(|setting| setting.wire_name == name) {
        return format!("; set {} to a duration such as \"10s\" instead", setting.key());
    }
    // Some scheduler settings exist only online, and have no key in the file.
    if names::is_online(name) {
        return format!("; `skerry ctl config set {name} VALUE` sets it while the cluster runs");
    }

    // A name without a section may be a misspelled section.
    let similar = if section.is_empty() {
        nearest(name, settings.iter().map(|setting| setting.section)).map(str::to_string)
    } else {
        let in_section = settings.iter().filter(|setting| setting.section == section);
        let similar_name = nearest(name, in_section.map(|setting| setting.name.as_str()));
        similar_name.map(|name| format!("{section}.{name}"))
    };
    match similar {
        Some(similar) => format!("; did you mean {similar}?"),
        None => "; `skerry config reference` lists all keys".to_string(),
    }
}
