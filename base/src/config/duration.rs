//! Durations with units, as settings and flags write them: `250ms`, `10s`, `1h30m`, `7d`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde_json::Value;

/// The default of `raftstore.tick-interval`.
pub const DEFAULT_TICK_MS: u64 = 100;

/// Each unit in milliseconds, in the order in which they are printed.
const UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// A whole number of milliseconds that reads and prints like `1m30s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadableDuration(u64);

/// Why a text is not a valid duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseDurationError {
    #[error("{0} has no unit; write for example \"{0}ms\" or \"{0}s\"")]
    MissingUnit(u64),
    #[error("{0:?} is not a duration; write for example \"500ms\", \"10s\", \"1h30m\" or \"7d\"")]
    Malformed(String),
    #[error("{0:?} is too long")]
    TooLong(String),
}

impl ReadableDuration {
    pub const fn from_millis(millis: u64) -> ReadableDuration {
        ReadableDuration(millis)
    }

    pub const fn as_millis(self) -> u64 {
        self.0
    }
}

impl From<ReadableDuration> for Duration {
    fn from(duration: ReadableDuration) -> Duration {
        Duration::from_millis(duration.0)
    }
}

impl fmt::Display for ReadableDuration {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return formatter.write_str("0s");
        }

        let mut remaining = self.0;
        for (unit, millis) in UNITS {
            if remaining >= millis {
                write!(formatter, "{}{unit}", remaining / millis)?;
                remaining %= millis;
            }
        }
        Ok(())
    }
}

impl FromStr for ReadableDuration {
    type Err = ParseDurationError;

    /// Parses one or more numbers, each followed by its unit. 0 needs no unit.
    fn from_str(text: &str) -> Result<ReadableDuration, ParseDurationError> {
        match text.parse::<u64>() {
            Ok(0) => return Ok(ReadableDuration(0)),
            Ok(number) => return Err(ParseDurationError::MissingUnit(number)),
            Err(_) => {}
        }

        let duration =
            sum_components(text).ok_or_else(|| ParseDurationError::Malformed(text.to_string()))?;
        // Going through microseconds drops the error of the floating-point sum.
        u64::try_from(duration.as_micros().div_ceil(1_000))
            .map(ReadableDuration)
            .map_err(|_| ParseDurationError::TooLong(text.to_string()))
    }
}

/// Adds up the components of a text such as `1m0.5s`.
fn sum_components(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total_ms = 0.0;
    loop {
        let number_end = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let (number, after_number) = rest.split_at(number_end);
        rest = after_number.trim_start_matches(|letter: char| !letter.is_ascii_digit());
        let unit = after_number.strip_suffix(rest)?;

        let (_, unit_ms) = UNITS.iter().find(|(name, _)| *name == unit)?;
        total_ms += number.parse::<f64>().ok()? * *unit_ms as f64;
        if rest.is_empty() {
            return Duration::try_from_secs_f64(total_ms / 1_000.0).ok();
        }
    }
}

/// The unit of the integer field that holds a duration setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Milliseconds,
    Seconds,
    /// Raft ticks, whose length is itself a setting.
    Ticks {
        tick_ms: u64,
    },
}

impl TimeUnit {
    /// Returns the duration of `count` units.
    pub fn duration(self, count: u64) -> ReadableDuration {
        ReadableDuration(count.saturating_mul(self.as_millis()))
    }

    fn as_millis(self) -> u64 {
        match self {
            TimeUnit::Milliseconds => 1,
            TimeUnit::Seconds => 1_000,
            // Values are converted before a tick of 0 is rejected.
            TimeUnit::Ticks { tick_ms } => tick_ms.max(1),
        }
    }
}

/// Converts between the text of a duration setting and the integer in its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationField {
    pub unit: TimeUnit,
    /// The largest value of the field's type.
    pub count_max: u64,
}

impl DurationField {
    pub fn counts_ticks(self) -> bool {
        matches!(self.unit, TimeUnit::Ticks { .. })
    }

    /// Sets the length of a tick, if the field counts ticks.
    pub fn with_tick_ms(mut self, tick_ms: u64) -> DurationField {
        if self.counts_ticks() {
            self.unit = TimeUnit::Ticks { tick_ms };
        }
        self
    }

    /// Converts a text to the field's unit. Rounds up, because 0 often turns a feature off.
    pub fn parse(self, text: &str) -> Result<u64, ParseDurationError> {
        let duration: ReadableDuration = text.parse()?;
        let count = duration.as_millis().div_ceil(self.unit.as_millis());
        if count > self.count_max {
            return Err(ParseDurationError::TooLong(text.to_string()));
        }
        Ok(count)
    }

    /// Like [`DurationField::parse`], for a value of any type.
    pub fn parse_json(self, value: &Value) -> Result<u64, ParseDurationError> {
        match value {
            Value::String(text) => self.parse(text),
            other => self.parse(&other.to_string()),
        }
    }

    /// The inverse of [`DurationField::parse`].
    pub fn format(self, count: u64) -> String {
        self.unit.duration(count).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_they_are_printed() {
        let cases = [("0s", 0), ("1s1ms", 1_001), ("1m30s", 90_000), ("365d1ms", 31_536_000_001)];
        for (text, millis) in cases {
            assert_eq!(text.parse(), Ok(ReadableDuration(millis)));
            assert_eq!(ReadableDuration(millis).to_string(), text);
        }
        assert_eq!("1m0.3s".parse(), Ok(ReadableDuration(60_300)));
        assert_eq!("0".parse(), Ok(ReadableDuration(0)));
    }

    #[test]
    fn malformed_durations_are_refused() {
        assert_eq!("10".parse::<ReadableDuration>(), Err(ParseDurationError::MissingUnit(10)));
        for text in ["", "s", "1M", "1µs", "-1s", "1s2", "1..0s", "99999999999999999999999h"] {
            assert!(text.parse::<ReadableDuration>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_field_rounds_up_and_does_not_overflow() {
        let field = DurationField { unit: TimeUnit::Seconds, count_max: 60 };
        assert_eq!(field.parse("1ms"), Ok(1));
        assert_eq!(field.parse("1m"), Ok(60));
        assert_eq!(field.parse("61s"), Err(ParseDurationError::TooLong("61s".to_string())));
    }
}
