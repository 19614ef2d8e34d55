//! The output of a `ctl` command, as text and as JSON.

use serde_json::Value;

/// A command's output in both formats. `--json` chooses which to print.
pub(super) struct CommandOutput {
    pub(super) text: String,
    pub(super) json: Value,
}

/// Passes the scheduler's response through as the command's output.
pub(super) fn output_from_json(answer: Value) -> CommandOutput {
    CommandOutput { text: format_value(&answer) + "\n", json: answer }
}

/// Formats a table cell: strings without quotes, null as empty.
pub(super) fn format_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(super) fn text_row(heading: &[&str]) -> Vec<String> {
    heading.iter().map(ToString::to_string).collect()
}
