//! The keys of settings: translates between the two spellings of a duration, and suggests a key for a misspelled one.
//!
//! Users write `storage.lock-wait-timeout = "1s"`. Processes store and exchange the *wire key* with an integer,
//! `storage.lock-wait-ms = 1000`, which every release understands. All other keys pass through unchanged.

use skerry_base::config::spelling::{edit_distance_max, edits};
use skerry_base::config::{DEFAULT_TICK_MS, DurationField, Setting};
use skerry_scheduler::cluster::overrides::SettingValues;
use skerry_scheduler::config::names::{ALIASES, to_online_name};

use super::Config;

/// The wire key of `raftstore.tick-interval`.
pub(super) const TICK_WIRE_KEY: &str = "raftstore.tick-ms";

/// Returns the spelling of `key` that processes store and exchange.
pub fn wire_key(key: &str) -> String {
    Config::setting(key).map_or_else(|| key.to_string(), Setting::wire_key)
}

/// Returns the spelling of `key` that is shown to users.
pub fn display_key(key: &str) -> String {
    Config::setting(key).map_or_else(|| key.to_string(), Setting::key)
}

/// Returns the unit conversion for a key that takes a duration such as `10s`. Returns `None` for a wire key.
pub fn duration_field(key: &str) -> Option<DurationField> {
    Config::setting(key).filter(|setting| setting.key() == key)?.duration
}

/// Returns the length of a tick from the values that a store has reported.
pub fn tick_ms(file: &SettingValues) -> Option<u64> {
    file.get(TICK_WIRE_KEY)?.parse().ok()
}

/// Formats a wire value as users write it under `key`. `file` holds the values that the store has reported, which
/// determine the length of a tick.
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
    let mut candidates: Vec<String> = Config::settings().iter().map(Setting::key).collect();
    candidates.extend(ALIASES.iter().map(|alias| format!("scheduler.{}", alias.online)));

    // Some scheduler settings exist only online, and have no key in the file.
    let has_name = |candidate: &String| candidate.ends_with(&format!(".{name}"));
    if to_online_name(name).is_some() && !candidates.iter().any(has_name) {
        return format!("; `skerry ctl config set {name} VALUE` sets it while the cluster runs");
    }

    let mut nearest: Option<(usize, String)> = None;
    for candidate in candidates {
        let (candidate_section, candidate_name) =
            candidate.rsplit_once('.').unwrap_or(("", &candidate));
        // The right name in the wrong section ranks above a similar name.
        let distance = if name == candidate_name {
            1
        } else if section == candidate_section {
            edits(name, candidate_name)
        } else if section.is_empty() {
            // Perhaps a misspelt section.
            edits(name, candidate_section)
        } else {
            edits(key, &candidate)
        };

        if nearest.as_ref().is_none_or(|(best_distance, _)| distance < *best_distance) {
            let suggested = if section.is_empty() && name != candidate_name {
                candidate_section
            } else {
                &candidate
            };
            nearest = Some((distance, suggested.to_string()));
        }
    }

    match nearest {
        Some((distance, candidate)) if distance <= edit_distance_max(name) => {
            format!("; did you mean {candidate}?")
        }
        _ => "; `skerry config reference` lists all keys".to_string(),
    }
}
