//! Translates between the two spellings of a duration setting.
//!
//! Users write `storage.lock-wait-timeout = "1s"`. Processes store and exchange the *wire key* with an integer,
//! `storage.lock-wait-ms = 1000`, which every release understands. All other keys pass through unchanged.

use skerry_base::config::{DEFAULT_TICK_MS, DurationField, Setting};
use skerry_scheduler::cluster::overrides::SettingValues;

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
