//! Structured logs on stderr: one line per event, as text or JSON.
//!
//! User keys and values are logged only if the operator changes `log.redact`: call sites wrap them in
//! [`Redacted`], which prints a question mark. The latest lines also stay in memory, for `skerry ctl diagnose`.
//!
//! The program assembles its logger from these parts, in `kv/cli/src/logging.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skerry_base::time::{Clock, SystemClock};
pub use skerry_proto::redaction::Redacted;
use slog::{Drain, KV, Key, Level, Never, OwnedKVList, Record};

/// How many lines of each level stay in memory, so that debug lines cannot displace warnings.
const RECENT_LINES_MAX: usize = 500;
/// The strings in a line that stays in memory are truncated to this length.
const RECENT_TEXT_CHARS_MAX: usize = 512;

/// The latest log lines as JSON, by level.
static RECENT_LINES: Mutex<BTreeMap<Level, VecDeque<String>>> = Mutex::new(BTreeMap::new());
/// The level that replaces the configured one, as [`Level::as_usize`]; 0 for none.
static LEVEL_OVERRIDE: AtomicUsize = AtomicUsize::new(0);

/// The lowest severity that is logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Needs an operator's attention.
    Error,
    /// Unexpected, but the process carried on.
    Warn,
    /// Changes of state.
    #[default]
    Info,
    /// Individual messages.
    Debug,
}

impl LogLevel {
    fn to_slog(self) -> Level {
        match self {
            LogLevel::Error => Level::Error,
            LogLevel::Warn => Level::Warning,
            LogLevel::Info => Level::Info,
            LogLevel::Debug => Level::Debug,
        }
    }

    /// Returns the level that the process logs at if this one is configured. The cluster may have overridden it.
    pub fn effective(self) -> Level {
        Level::from_usize(LEVEL_OVERRIDE.load(Ordering::Relaxed)).unwrap_or(self.to_slog())
    }
}

/// How log lines are formatted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Time, level, message, then `key: value` pairs; in colour on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The values of `log.redact`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected true, false or \"marker\"")]
pub enum Redact {
    /// `true` hides user keys and values, and `false` shows them.
    Hide(bool),
    /// `"marker"` shows them between markers.
    Marker(Marker),
}

/// The string `"marker"` as a type, so that serde accepts no other string for [`Redact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Marker {
    Marker,
}

skerry_base::section! {
    /// Logs go to stderr, one line per event.
    pub struct LogConfig in "log" {
        /// The minimum log level: `error`, `warn`, `info` or `debug`. A playground uses `warn` unless this or
        /// `--log-level` is given.
        stable level: LogLevel = LogLevel::default(),
        /// `text` for human-readable lines, or `json` for one object per line.
        stable format: LogFormat = LogFormat::default(),
        /// Hides keys and values of users in the log, in error texts and in `/status`. `false` shows them, and
        /// `"marker"` shows them between ‹ and ›, so that they can be removed before a log is passed on.
        stable redact: Redact = Redact::Hide(true),
    }
}

/// Sets or removes the override of `log.level` for a store or, with `None`, a scheduler. A process has one level: the
/// most detailed among the overrides of its stores, or else that of its scheduler.
pub(crate) fn override_level(store_id: Option<u64>, level: Option<LogLevel>) {
    static LEVELS: Mutex<BTreeMap<Option<u64>, Option<usize>>> = Mutex::new(BTreeMap::new());

    let mut levels = LEVELS.lock();
    levels.insert(store_id, level.map(|level| level.to_slog().as_usize()));

    // Stores sort after the scheduler, and more detailed levels have higher numbers.
    let winner =
        levels.iter().filter_map(|(store, level)| Some((store.is_some(), (*level)?))).max();
    LEVEL_OVERRIDE.store(winner.map_or(0, |(_, level)| level), Ordering::Relaxed);
}

/// Returns the lines that are still in memory, oldest first.
pub(crate) fn recent_lines() -> Vec<Value> {
    let lines = RECENT_LINES.lock().clone().into_values().flatten();
    let mut lines: Vec<Value> = lines.filter_map(|line| line.parse().ok()).collect();
    lines.sort_by_key(|line| line["time_ms"].as_u64());
    lines
}

/// Keeps the latest lines in memory.
pub struct RecentLinesDrain;

impl Drain for RecentLinesDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let mut line = json_fields(record, values);
        line.insert("line".to_string(), record.line().into());
        for value in line.values_mut() {
            if let Value::String(text) = value
                && let Some((end, _)) = text.char_indices().nth(RECENT_TEXT_CHARS_MAX)
            {
                text.truncate(end);
            }
        }

        let mut recent = RECENT_LINES.lock();
        let lines = recent.entry(record.level()).or_default();
        if lines.len() == RECENT_LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(Value::Object(line).to_string());
        Ok(())
    }
}

/// Displays bytes safely on a terminal: printable ASCII unchanged, backslashes doubled, everything else
/// as `\xNN`. Nothing in a key can move the cursor or break a line.
pub struct Escaped<'a>(pub &'a [u8]);

impl std::fmt::Display for Escaped<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for &byte in self.0 {
            match byte {
                b'\\' => formatter.write_str("\\\\")?,
                b' '..=b'~' => write!(formatter, "{}", char::from(byte))?,
                _ => write!(formatter, "\\x{byte:02x}")?,
            }
        }
        Ok(())
    }
}

/// Writes each record as one JSON object on a line. Numbers and booleans keep their JSON type.
pub struct JsonDrain<W: Write> {
    output: Mutex<W>,
}

// slog requires this of a root drain. After a panic, the output has at worst an incomplete line.
impl<W: Write> std::panic::RefUnwindSafe for JsonDrain<W> {}

impl<W: Write> JsonDrain<W> {
    pub fn new(output: W) -> JsonDrain<W> {
        JsonDrain { output: Mutex::new(output) }
    }
}

impl<W: Write> Drain for JsonDrain<W> {
    type Ok = ();
    type Err = Never;

    /// Ignores write errors: there is nowhere to report them.
    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let mut text = Value::Object(json_fields(record, values)).to_string();
        text.push('\n');
        let _ = self.output.lock().write_all(text.as_bytes());
        Ok(())
    }
}

/// Converts a log record and its logger's key-value pairs to the fields of a JSON object.
fn json_fields(record: &Record<'_>, values: &OwnedKVList) -> serde_json::Map<String, Value> {
    let mut fields = JsonFields(serde_json::Map::new());
    // The record's pairs go first, so they win over the logger's pairs of the same name.
    let _ = record.kv().serialize(record, &mut fields);
    let _ = values.serialize(record, &mut fields);

    let mut line = fields.0;
    line.insert("level".to_string(), record.level().as_str().into());
    line.insert("message".to_string(), record.msg().to_string().into());
    line.insert("module".to_string(), record.module().into());
    line.insert("time_ms".to_string(), SystemClock.wall_ms().into());
    line
}

/// Collects the key-value pairs of a record. The first value of a key wins.
struct JsonFields(serde_json::Map<String, Value>);

impl JsonFields {
    fn set(&mut self, key: Key, value: Value) -> slog::Result {
        self.0.entry(key.to_string()).or_insert(value);
        Ok(())
    }
}

impl slog::Serializer for JsonFields {
    fn emit_arguments(&mut self, key: Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        self.set(key, value.to_string().into())
    }

    fn emit_u64(&mut self, key: Key, value: u64) -> slog::Result {
        self.set(key, value.into())
    }

    fn emit_usize(&mut self, key: Key, value: usize) -> slog::Result {
        self.set(key, value.into())
    }

    fn emit_i64(&mut self, key: Key, value: i64) -> slog::Result {
        self.set(key, value.into())
    }

    fn emit_f64(&mut self, key: Key, value: f64) -> slog::Result {
        self.set(key, value.into())
    }

    fn emit_bool(&mut self, key: Key, value: bool) -> slog::Result {
        self.set(key, value.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_leaves_no_terminal_control_sequence() {
        let every_byte: Vec<u8> = (0..=255).collect();
        let escaped = Escaped(&every_byte).to_string();
        assert!(escaped.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{escaped}");
        assert_eq!(Escaped(b"a\\b\n\xff").to_string(), "a\\\\b\\x0a\\xff");
    }

    #[test]
    fn a_json_line_carries_level_message_and_typed_pairs() {
        let drain = std::sync::Arc::new(JsonDrain::new(Vec::new()));
        let logger =
            slog::Logger::root(std::sync::Arc::clone(&drain).fuse(), slog::o!("store" => 7u64));
        slog::warn!(logger, "two\nlines"; "key" => %Escaped(b"a\0"), "store" => 8u64);
        drop(logger);

        let text = String::from_utf8(drain.output.lock().clone()).unwrap();
        assert_eq!(
            text.matches('\n').count(),
            1,
            "a line break in a message stays inside the line"
        );

        let line: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(line["level"], "WARNING");
        assert_eq!(line["message"], "two\nlines");
        assert_eq!(line["key"], r"a\x00");
        assert_eq!(line["store"], 8, "the pair of the record wins over the logger's");
    }
}
