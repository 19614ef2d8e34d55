//! The output of a `ctl` command, as text and as JSON.

use serde_json::Value;

/// A command's output in both formats. `--json` chooses which to print.
pub(super) struct Answer {
    pub(super) text: String,
    pub(super) json: Value,
}

/// Passes the scheduler's response through as the command's output.
pub(super) fn passed_through(answer: Value) -> Answer {
    Answer { text: shown(&answer) + "\n", json: answer }
}

/// Formats a table cell: strings without quotes, null as empty.
pub(super) fn shown(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(super) fn titled(heading: &[&str]) -> Vec<String> {
    heading.iter().map(ToString::to_string).collect()
}
