//! `[gc]`: garbage collection settings of a store. The life time of old versions is set in `[scheduler]`.

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check, Knob};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct GcConfig {
    /// The interval between polls of the scheduler.
    pub poll_interval_ms: u64,
    /// Bytes read and written per second; 0 means no limit.
    pub io_rate: ByteSize,
}

impl Default for GcConfig {
    fn default() -> GcConfig {
        GcConfig { poll_interval_ms: 10_000, io_rate: ByteSize::mib(16) }
    }
}

impl GcConfig {
    /// The TOML table.
    pub const SECTION: &'static str = "gc";

    /// Returns one sentence for each invalid value.
    pub fn problems(&self) -> Vec<String> {
        // A store trusts a safe point for five minutes, which must span many polls.
        let mut check = Check::of(Self::SECTION);
        check.within("poll-interval-ms", self.poll_interval_ms, 50..=15_000);
        check.problems
    }

    /// One line for every field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = GcConfig::default();
        let knob = |name, default, description| Knob {
            section: Self::SECTION,
            name,
            default,
            description,
        };
        vec![
            knob("poll-interval-ms", default.poll_interval_ms.to_string(), POLL_INTERVAL),
            knob("io-rate", format!("\"{}\"", default.io_rate), IO_RATE),
        ]
    }
}

const POLL_INTERVAL: &str = "How often the store asks the scheduler for GC work, in milliseconds.";
const IO_RATE: &str = "Bytes that GC may read and write per second. `\"0B\"` is no limit.";
